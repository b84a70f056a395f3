//! `restante config`, and the loading of the config file for every command.

mod environment;
mod example;
mod file;
mod schema;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use clap::{ArgMatches, Args, Command, FromArgMatches as _, Subcommand};
use serde::Serialize;

pub use self::environment::unknown_variables;
use self::file::File;
use self::schema::Setting;
use crate::commands::serve::Serve;
use crate::commands::serve::reload::Values;
use crate::common::failure::{Exit, Failure};
use crate::common::output::{self, Output};
use crate::common::table::{Align, render};

/// Validate a config file, show the effective settings, or print an example.
///
/// Every flag that has an environment variable can also be set in a TOML file, using the flag's name as the key. Flags
/// override environment variables, which override the file, which overrides the defaults. A path in the file is
/// relative to the file.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  restante config example > restante.toml
  restante config check restante.toml
  restante serve --config restante.toml
  RESTANTE_CONFIG=restante.toml restante serve --name b

Sample file:
  name = \"a\"
  data = \"/var/lib/restante\"
  heartbeat = \"50ms\"
  insecure = true        # only on a trusted network
  servers = [\"10.0.0.1:8080\", \"10.0.0.2:8080\", \"10.0.0.3:8080\"]
  [cluster]
  a = \"10.0.0.1:8080\"
  b = \"10.0.0.2:8080\"
  c = \"10.0.0.3:8080\"")]
pub struct Config {
    #[command(subcommand)]
    command: ConfigCommand,
}

#[derive(Debug, Subcommand)]
enum ConfigCommand {
    /// Validate a config file, and show the settings that would apply and their sources
    Check {
        /// Path of the config file
        file: PathBuf,
        #[command(flatten)]
        output: Output,
    },
    /// Show the effective settings from --config and the environment, and their sources
    Show {
        #[command(flatten)]
        output: Output,
    },
    /// Print a config file with every setting, its description and its default
    Example,
}

/// Matches the process arguments against `command`, using the config file's values as defaults.
///
/// Fails if the config file is unreadable or invalid. The inner error is clap's, which also stands for `--help`.
pub fn matches(command: Command) -> Result<Result<ArgMatches, clap::Error>, Failure> {
    let command = schema::with_lenient_switches(command);
    let given: Vec<_> = std::env::args_os().collect();
    // Parse without the config file first, so that `restante config` and `--help` work even if it is invalid.
    let parsed = command.clone().try_get_matches_from(&given);
    let is_final = match &parsed {
        Ok(matches) => !matches.contains_id("config") || matches.subcommand_name() == Some("config"),
        Err(error) => !error.use_stderr(),
    };
    let Some(path) = config_path(&given).filter(|_| !is_final) else { return Ok(parsed) };
    let file = File::read(&path, &schema::settings(&command))?;
    Ok(schema::with_defaults(command, &file.values()).try_get_matches_from(&given))
}

/// Rejects a client's connection flag on a command that would ignore it. In `serve --tls --cert FILE`, for example, both
/// flags look as if they secured the server.
pub fn check_connection_flags(command: &Command, matches: &ArgMatches) -> Result<(), Failure> {
    let Some(name @ ("serve" | "cluster" | "health")) = matches.subcommand_name() else { return Ok(()) };
    let is_ignored = |setting: &Setting| {
        setting.is_for_clients() && setting.is_given(matches) && (name, setting.name.as_str()) != ("health", "timeout")
    };
    let Some(setting) = schema::settings(command).into_iter().find(is_ignored) else { return Ok(()) };
    let failure = Failure::new(Exit::Usage, format!("--{} has no effect on `restante {name}`", setting.name));
    Err(failure.hint(match name {
        "serve" => "It is for client commands. A server has --cluster, --tls-cert, --tls-key and --client-ca.",
        "cluster" => "It is for client commands. A local cluster has --ports.",
        _ => "It needs no credentials and detects TLS. To check another server, pass --address.",
    }))
}

/// Returns the values of the settings of `serve`, or none if `matches` are of another command.
pub fn serve_values(command: &Command, matches: &ArgMatches) -> Values {
    let Some(serve) = matches.subcommand_matches("serve") else { return Values::new() };
    let is_used = |setting: &Setting| match setting.commands.as_slice() {
        [] => !setting.is_for_clients(),
        commands => commands.iter().any(|command| command == "serve"),
    };
    let settings = schema::settings(command).into_iter().filter(is_used);
    settings.filter_map(|setting| setting.value(serve).map(|value| (setting.name, value))).collect()
}

/// Returns the data directory that the config file names, whatever overrides it.
pub fn data_in(file: &Path, command: &Command) -> Option<PathBuf> {
    File::read(file, &schema::settings(command)).ok()?.values().remove("data").map(PathBuf::from)
}

/// Finds the config path in `--config` or `RESTANTE_CONFIG`. Scans the arguments by hand, because clap would reject
/// them if the file supplies a required flag.
fn config_path(given: &[std::ffi::OsString]) -> Option<PathBuf> {
    let mut rest = given.iter().skip(1).take_while(|argument| *argument != "--");
    while let Some(argument) = rest.next() {
        if argument == "--config" {
            return rest.next().map(PathBuf::from);
        }
        if let Some(path) = argument.to_str().and_then(|text| text.strip_prefix("--config=")) {
            return Some(PathBuf::from(path));
        }
    }
    std::env::var_os("RESTANTE_CONFIG").filter(|path| !path.is_empty()).map(PathBuf::from)
}

/// The output of `config check` and `config show`.
#[derive(Serialize)]
struct EffectiveConfig {
    file: Option<String>,
    settings: Vec<EffectiveValue>,
}

#[derive(Serialize)]
struct EffectiveValue {
    name: String,
    /// `None` if the setting is unset and has no default.
    value: Option<String>,
    /// `environment`, `file` or `default`; `None` if unset.
    source: Option<&'static str>,
    /// The environment variable's name, or `path:line`.
    location: Option<String>,
    /// The commands that use the setting. Empty for global settings.
    commands: Vec<String>,
}

impl Config {
    pub fn run(&self, command: Command, config_file: Option<&Path>) -> Result<(), Failure> {
        let settings = schema::settings(&command);
        match &self.command {
            ConfigCommand::Example => output::print(&example::example(&settings)),
            ConfigCommand::Check { file, output } => show(command, &settings, Some(file), *output),
            ConfigCommand::Show { output } => show(command, &settings, config_file, *output),
        }
    }
}

fn show(command: Command, settings: &[Setting], path: Option<&Path>, output: Output) -> Result<(), Failure> {
    let file = path.map(|path| File::read(path, settings)).transpose()?;
    let mut values = Vec::new();
    let mut given = BTreeMap::new();
    for setting in settings {
        let variable = std::env::var(&setting.variable).ok();
        let in_file = file.as_ref().and_then(|file| Some((file, file.values.get(&setting.name)?)));
        let (value, source, location) = match (variable, in_file) {
            (Some(value), _) => {
                let wrong = |what: String| Failure::new(Exit::Usage, format!("{}: {what}", setting.variable));
                setting.check(&value).map_err(wrong)?;
                (Some(value), Some("environment"), Some(setting.variable.clone()))
            }
            (None, Some((file, (value, line)))) => {
                (Some(value.clone()), Some("file"), Some(format!("{}:{line}", file.path)))
            }
            (None, None) => (setting.default.clone(), setting.default.as_ref().map(|_| "default"), None),
        };
        if source != Some("default")
            && let Some(value) = &value
        {
            given.insert(setting.name.clone(), value.clone());
        }
        values.push(EffectiveValue {
            name: setting.name.clone(),
            value: value.map(|value| if setting.is_secret { "<hidden>".to_owned() } else { value }),
            source,
            location,
            commands: setting.commands.clone(),
        });
    }
    validate_serve_settings(command, &given)?;
    let effective = EffectiveConfig { file: file.map(|file| file.path), settings: values };
    output.print(&effective, text)
}

/// Checks that the `serve` settings are consistent with each other.
fn validate_serve_settings(command: Command, given: &BTreeMap<String, String>) -> Result<(), Failure> {
    let command = schema::with_defaults(schema::with_lenient_switches(command), given);
    let Ok(matches) = command.try_get_matches_from(["restante", "serve"]) else { return Ok(()) };
    match matches.subcommand_matches("serve").map(Serve::from_arg_matches) {
        Some(Ok(serve)) => serve.check(),
        _ => Ok(()),
    }
}

fn text(effective: &EffectiveConfig) -> String {
    let rows: Vec<_> = effective
        .settings
        .iter()
        .map(|value| {
            let source = match (&value.location, value.source) {
                (Some(location), _) => location.clone(),
                (None, Some(source)) => source.to_owned(),
                (None, None) => "not set".to_owned(),
            };
            let commands = if value.commands.is_empty() { "all".to_owned() } else { value.commands.join(", ") };
            [value.name.clone(), value.value.clone().unwrap_or_else(|| "-".to_owned()), source, commands]
        })
        .collect();
    let columns =
        [("SETTING", Align::Left), ("VALUE", Align::Left), ("SOURCE", Align::Left), ("COMMANDS", Align::Left)];
    let head = effective.file.as_ref().map_or_else(
        || "No config file. Set one with --config or RESTANTE_CONFIG.\n\n".to_owned(),
        |file| format!("{file} is valid. Command-line flags override these values.\n\n"),
    );
    head + &render(columns, &rows)
}
