//! The layout of the help: a short `--help`, and the global options only in `restante help`.

use std::ffi::OsString;

use clap::{Arg, Command};

pub const QUICK_START: &str = "\
Quick start, in two terminals:
  restante cluster                              run three servers until Ctrl-C
  restante queue create jobs --keep-results 1h  in the second terminal
  restante queue send jobs --task shout hello   print the job's id
  restante work jobs --count 1 -- tr a-z A-Z    run a program for the job
  restante job show ID                          show how it went, and its result
  restante job list                             list the jobs of all queues
  restante status                               show health, servers and problems";

/// The end of `restante help`.
pub const REFERENCE: &str = "\
Flags marked [env: …] can also be set in a config file; see `restante config --help`.

Exit codes:
  0    success
  1    other failure
  2    invalid arguments, or --yes is required
  3    rejected by the cluster
  4    cluster unreachable, or timeout
  5    address in use
  6    data directory in use, not empty, or not prepared
  7    data is damaged, from another version or cluster, or no longer at its path
  8    demo or benchmark verification failed
  9    disk failure
  10   the server was removed from its cluster, or its disk was replaced
  11   not authenticated: credentials are missing, wrong, expired or revoked
  12   permission denied
  13   TLS is required, or a certificate was not accepted
  14   the awaited job was dead-lettered, was cancelled, has expired or was forwarded
  130  interrupted";

/// The headings of the list of commands, in order, and the commands below each.
const GROUPS: [(&str, &[&str]); 7] = [
    ("Jobs", &["queue", "send", "work", "job", "why", "schedule", "release", "delayed"]),
    (
        "Topics and routing",
        &["publish", "topic", "replay", "cursor", "mqtt", "exchange", "binding", "policy", "amqp", "bridge"],
    ),
    ("Inboxes", &["register", "deregister", "clients", "consume", "peek", "inbox", "request", "reply", "chat"]),
    ("Running servers", &["serve", "cluster", "init", "prepare", "cert", "config", "health", "quarantine"]),
    (
        "Operating a cluster",
        &[
            "status",
            "top",
            "worker",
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
    ("Users and access", &["login", "logout", "context", "auth", "app", "user", "role", "token", "namespace"]),
    ("Other", &["demo", "bench", "completions", "man"]),
];

/// Prepares the help that `arguments`, which do not include the program's name, can ask for. Parsing is not affected.
pub fn arrange(root: Command, arguments: impl Iterator<Item = OsString>) -> Command {
    let arguments: Vec<OsString> = arguments.collect();
    match arguments.iter().find_map(|argument| Some(root.find_subcommand(argument)?.get_name().to_owned())) {
        Some(name) => for_command(root, &name),
        None => overview(root, arguments.iter().any(|argument| argument == "help")),
    }
}

/// Lists the commands by group, after the quick start. Unless the help `is_complete`, it describes only the first group.
fn overview(root: Command, is_complete: bool) -> Command {
    let header = root.get_styles().get_header();
    let literal = root.get_styles().get_literal();
    let about = root.get_about().filter(|_| !is_complete).map_or("{about}".to_owned(), ToString::to_string);
    let mut template = format!("{about}\n\n{QUICK_START}\n\n{{usage-heading}} {{usage}}\n\n");
    let (described, named) = GROUPS.split_at(if is_complete { GROUPS.len() } else { 1 });
    for (heading, names) in described {
        template.push_str(&format!("{header}{heading}:{header:#}\n"));
        for command in names.iter().filter_map(|name| root.find_subcommand(name)) {
            let name = command.get_name();
            let about = command.get_about().cloned().unwrap_or_default();
            template.push_str(&format!("  {literal}{name:<12}{literal:#} {about}\n"));
        }
        template.push('\n');
    }
    for (heading, names) in named {
        let gap = " ".repeat(20 - heading.len());
        let names = names.join(" ");
        template.push_str(&format!("{header}{heading}:{header:#}{gap}{literal}{names}{literal:#}\n"));
    }
    template.push_str(match is_complete {
        true => "{all-args}{after-help}",
        false => {
            "\n`restante COMMAND --help` describes a command.\n\
             `restante help` describes all commands, options such as --servers and --version, and the exit codes."
        }
    });
    root.help_template(template)
        .override_usage("restante [OPTIONS] <COMMAND>")
        .after_long_help(REFERENCE)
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
         `restante help` lists the options of all commands, such as --servers and --timeout.{after-help}",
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
