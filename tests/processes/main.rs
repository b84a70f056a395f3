//! End-to-end tests that run servers and clients as real processes, with real sockets and disks.
//!
//! They form one test binary to save link time. Filter by module, as in `cargo test --test processes damage`.
#![expect(clippy::disallowed_methods, reason = "these tests observe real processes in real time")]

mod api;
mod api_inbox;
mod backup;
mod bench;
mod chat;
mod cli;
mod cli_cluster;
mod cli_going;
mod clients;
mod console;
mod damage;
mod disk_faults;
mod examples;
mod failover;
mod faults;
mod full_disk;
mod http;
mod keeping;
mod membership;
mod operating;
mod rescue;
mod sharing;
mod support;
mod watching;
