//! The tests with real servers that `cargo test` runs. The others are in `tests/processes`.
//!
//! These must pass unoptimized, on a busy machine, as an ordinary user, and while the default ports are in use.
#![expect(clippy::disallowed_methods, reason = "these tests observe real processes in real time")]

mod failover;
mod http_legacy;
#[expect(dead_code, reason = "`tests/processes` uses the rest")]
#[path = "../support/mod.rs"]
mod support;
mod unoptimized;
