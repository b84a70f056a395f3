//! The `restante` command.

mod cli;
mod commands;
mod common;
mod help;
mod local;

fn main() -> std::process::ExitCode {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    if cfg!(target_feature = "crt-static") {
        common::resolver::use_built_in_sources();
    }
    cli::main()
}
