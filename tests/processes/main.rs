//! End-to-end tests that run servers and clients as real processes, with real sockets and disks.
//!
//! `tests/slow` runs them. They form one test binary to save link time. Filter by module, as in
//! `cargo test --profile checked --test processes corruption`.
#![expect(clippy::disallowed_methods, reason = "these tests observe real processes in real time")]

mod bridges;
mod cli;
mod client;
mod cluster;
mod http;
mod limits;
mod operations;
mod protocols;
mod recovery;
mod security;
mod storage;
#[path = "../support/mod.rs"]
mod support;
#[path = "../smoke/unoptimized.rs"]
mod unoptimized;
mod upgrade;
