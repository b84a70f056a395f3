//! The config schema: every flag that has an environment variable is a setting.
//!
//! The schema is derived from the clap definition, so names, defaults, validation and help cannot diverge.

use std::collections::BTreeMap;
use std::path::PathBuf;

use clap::builder::{BoolishValueParser, TypedValueParser as _};
use clap::parser::ValueSource;
use clap::{Arg, ArgAction, ArgMatches, Command};

/// A flag that can also be set in the environment or the config file.
#[derive(Debug, Clone)]
pub struct Setting {
    /// The long flag without `--`, which is also the key in the config file.
    pub name: String,
    /// The name of the environment variable.
    pub variable: String,
    /// The commands that use the setting. Empty for global settings.
    pub commands: Vec<String>,
    /// The `--help` section that lists the flag.
    pub heading: String,
    /// The flag's short help text.
    pub help: String,
    pub default: Option<String>,
    /// Whether the flag is a boolean.
    pub is_switch: bool,
    /// Whether the value is a path, which a config file gives relative to itself.
    pub is_path: bool,
    /// Whether the value must not be printed.
    pub is_secret: bool,
    arg: Arg,
}

/// Returns all settings of `command` and its subcommands, in help order.
pub fn settings(command: &Command) -> Vec<Setting> {
    let mut all = Vec::new();
    collect(command, None, &mut all);
    // Merge flags that several subcommands share into one setting.
    let mut indexes: BTreeMap<String, usize> = BTreeMap::new();
    let mut settings: Vec<Setting> = Vec::new();
    for setting in all {
        match indexes.get(&setting.name) {
            Some(index) => settings[*index].commands.extend(setting.commands),
            None => {
                indexes.insert(setting.name.clone(), settings.len());
                settings.push(setting);
            }
        }
    }
    settings
}

fn collect(command: &Command, parent: Option<&str>, into: &mut Vec<Setting>) {
    for arg in command.get_arguments().filter(|arg| is_setting(arg)) {
        let (Some(name), Some(variable)) = (arg.get_long(), arg.get_env()) else { continue };
        let defaults: Vec<_> = arg.get_default_values().iter().map(|value| value.to_string_lossy()).collect();
        let is_switch = matches!(arg.get_action(), ArgAction::SetTrue)
            || arg.get_value_parser().type_id() == clap::value_parser!(bool).type_id();
        let default =
            if is_switch { Some("false".to_owned()) } else { (!defaults.is_empty()).then(|| defaults.join(",")) };
        into.push(Setting {
            name: name.to_owned(),
            variable: variable.to_string_lossy().into_owned(),
            commands: parent.into_iter().map(str::to_owned).collect(),
            heading: arg.get_help_heading().unwrap_or("Server").to_owned(),
            help: arg.get_help().map(ToString::to_string).unwrap_or_default(),
            default,
            is_switch,
            is_path: arg.get_value_parser().type_id() == clap::value_parser!(PathBuf).type_id(),
            is_secret: arg.is_hide_env_values_set(),
            arg: arg.clone(),
        });
    }
    for subcommand in command.get_subcommands() {
        let name = parent
            .map_or_else(|| subcommand.get_name().to_owned(), |parent| format!("{parent} {}", subcommand.get_name()));
        collect(subcommand, Some(&name), into);
    }
}

/// Excludes hidden flags, and `--config`, which a config file cannot set.
fn is_setting(arg: &Arg) -> bool {
    arg.get_env().is_some() && !arg.is_hide_set() && arg.get_long() != Some("config")
}

impl Setting {
    /// Whether it tells a client command how to connect.
    pub fn is_for_clients(&self) -> bool {
        self.heading.starts_with("Connection")
    }

    /// Whether the command line of `matches` has this flag.
    pub fn is_given(&self, matches: &ArgMatches) -> bool {
        matches.value_source(self.arg.get_id().as_str()) == Some(ValueSource::CommandLine)
    }

    /// Returns the value in `matches`, from whichever source, or `None` if its command has no such flag or it is unset.
    pub fn value(&self, matches: &ArgMatches) -> Option<String> {
        let values = matches.try_get_raw(self.arg.get_id().as_str()).ok()??;
        Some(values.map(|value| value.to_string_lossy()).collect::<Vec<_>>().join(","))
    }

    /// Validates `value` with the flag's own parser, and returns clap's message on error.
    pub fn check(&self, value: &str) -> Result<(), String> {
        if self.is_switch {
            let parsed = BoolishValueParser::new().parse_ref(&Command::new("restante"), None, value.as_ref());
            return parsed.map(drop).map_err(|_| format!("{} must be true or false, not {value:?}", self.name));
        }
        let arg = self.arg.clone().required(false).global(false);
        let command = Command::new("restante").no_binary_name(true).disable_help_flag(true).arg(arg);
        let tried = command.try_get_matches_from([format!("--{}={value}", self.name)]);
        tried.map(drop).map_err(|error| {
            let text = error.to_string();
            let lines = text.lines().take_while(|line| !line.trim().is_empty() || line.contains("possible"));
            let text = lines.map(str::trim).collect::<Vec<_>>().join(" ");
            text.trim_start_matches("error: ").to_owned()
        })
    }
}

/// Makes the variables of all boolean flags accept `1`, `yes` and `on`, and `0`, `no` and `off`.
pub fn with_lenient_switches(command: Command) -> Command {
    let command = command.mut_args(|arg| match (arg.get_action(), arg.get_env()) {
        (ArgAction::SetTrue, Some(_)) => arg.value_parser(BoolishValueParser::new()),
        _ => arg,
    });
    command.mut_subcommands(with_lenient_switches)
}

/// Replaces the defaults of `command` with `values`. Flags and environment variables still take precedence.
pub fn with_defaults(command: Command, values: &BTreeMap<String, String>) -> Command {
    let command = command.mut_args(|arg| match arg.get_long().and_then(|name| values.get(name)) {
        Some(value) if is_setting(&arg) => arg.required(false).default_value(value.clone()),
        _ => arg,
    });
    command.mut_subcommands(|subcommand| with_defaults(subcommand, values))
}
