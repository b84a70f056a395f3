//! The `restante` command.

mod cli;
mod commands;
mod common;
mod local;

fn main() -> std::process::ExitCode {
    cli::main()
}
