//! The `restante` command line.

mod access;
mod bench;
mod bridges;
mod chat;
mod cluster;
mod confirmation;
mod counts;
mod documents;
mod export;
mod incidents;
mod job_search;
mod jobs;
mod json;
mod long_running;
mod operations;
pub(super) mod queues;
mod routing;
pub(super) mod standalone;
mod workers;
