//! The subcommands. Each module defines its flags, help text and output.

pub mod backup;
pub mod bench;
pub mod chat;
pub mod clients;
pub mod cluster;
pub mod config;
pub mod consume;
pub mod cursor;
pub mod demo;
pub mod deregister;
pub mod generate;
pub mod idempotency;
pub mod inbox;
mod offline_backup;
pub mod queue;
pub mod register;
pub mod request;
pub mod restore;
pub mod scheduled;
pub mod send;
pub mod serve;
pub mod server;
pub mod status;
pub mod top;
pub mod topic;
pub mod work;
