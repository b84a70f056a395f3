//! The layout of `--help`: the commands in groups, and the global options in one place.

use std::ffi::OsString;

use clap::{Arg, Command};

/// The headings of the list of commands, in order, and the commands below each.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Jobs", &["queue", "send", "work", "job", "schedule", "release", "delayed"]),
    ("Topics", &["publish", "topic", "replay", "cursor", "mqtt"]),
    (
        "Clients and inboxes",
        &["register", "deregister", "clients", "consume", "peek", "inbox", "request", "reply", "chat"],
    ),
    ("Running servers", &["serve", "cluster", "init", "cert", "config", "health"]),
    (
        "Operating a cluster",
        &[
            "status",
            "top",
            "server",
            "quota",
            "usage",
            "backup",
            "restore",
            "resume",
            "export",
            "import",
            "object-store",
        ],
    ),
    ("Users and access", &["login", "logout", "context", "auth", "user", "role", "token", "namespace"]),
    ("Other", &["demo", "bench", "completions", "man"]),
];

/// Prepares the help that `arguments`, which do not include the program's name, can ask for. Parsing is not affected.
pub fn arrange(root: Command, mut arguments: impl Iterator<Item = OsString>) -> Command {
    match arguments.find_map(|argument| Some(root.find_subcommand(argument)?.get_name().to_owned())) {
        Some(name) => for_command(root, &name),
        None => overview(root),
    }
}

/// Lists the commands by group. Only the long help has the global options.
fn overview(root: Command) -> Command {
    let (header, literal) = (root.get_styles().get_header(), root.get_styles().get_literal());
    let mut template = "{about-with-newline}\n{usage-heading} {usage}\n\n".to_owned();
    for (heading, names) in GROUPS {
        template.push_str(&format!("{header}{heading}:{header:#}\n"));
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let (name, about) = (command.get_name(), command.get_about().cloned().unwrap_or_default());
            template.push_str(&format!("  {literal}{name:<12}{literal:#} {about}\n"));
        }
        template.push('\n');
    }
    root.help_template(template + "{all-args}{after-help}")
        .override_usage("restante [OPTIONS] <COMMAND>")
        .after_help(
            "`restante COMMAND --help` describes a command. `restante --help` adds the options of all commands.",
        )
        .mut_args(|arg| if arg.is_global_set() { arg.hide_short_help(true) } else { arg })
        .mut_subcommands(|command| command.hide(true))
}

/// Replaces the global options in the help of the command `name` with a pointer to them. A server keeps those that
/// configure it.
fn for_command(root: Command, name: &str) -> Command {
    let is_server = matches!(name, "serve" | "cluster");
    let is_for_clients = |arg: &Arg| arg.get_help_heading().is_some_and(|heading| heading.starts_with("Connection"));
    let root = root.mut_args(|arg| match arg.is_global_set() && (!is_server || is_for_clients(&arg)) {
        true => arg.hide_short_help(true).hide_long_help(true),
        false => arg,
    });
    if is_server { root } else { root.mut_subcommand(name, with_pointer) }
}

fn with_pointer(command: Command) -> Command {
    command.mut_subcommands(with_pointer).help_template(
        "{about-with-newline}\n{usage-heading} {usage}\n\n{all-args}\n\n\
         `restante --help` lists the options of all commands, such as --servers and --timeout.{after-help}",
    )
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory as _;

    use super::*;
    use crate::cli::Arguments;

    #[test]
    fn every_command_is_in_one_group() {
        let root = Arguments::command();
        let mut commands: Vec<&str> = root.get_subcommands().map(Command::get_name).collect();
        let mut grouped: Vec<&str> = GROUPS.iter().flat_map(|(_, names)| names.iter().copied()).collect();
        commands.sort_unstable();
        grouped.sort_unstable();
        assert_eq!(grouped, commands);
    }
}
