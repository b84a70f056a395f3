//! Code shared by the subcommands: connecting, argument values, output and errors.

pub mod build;
pub mod certificates;
pub mod cluster_directory;
pub mod confirm;
pub mod connection;
pub mod contexts;
pub mod failure;
pub mod files;
pub mod interrupt;
pub mod lines;
pub mod logging;
pub mod memory;
pub mod object_store;
pub mod output;
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub mod resolver;
pub mod secrets;
pub mod settings;
pub mod stats;
pub mod status_query;
pub mod system;
pub mod table;
pub mod values;
