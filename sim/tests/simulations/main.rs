//! End-to-end simulation tests.
//!
//! `tests/slow` runs them. They share one binary to save link time and to keep all cores busy.
//! `cargo test --profile checked --test simulations damage` runs only those in `damage.rs`.

mod amqp_checker;
mod backup;
mod bridges;
mod bystanders;
mod checkers;
mod cluster;
mod cost;
mod coverage;
mod damage;
mod dependencies;
mod determinism;
mod environment;
mod failover;
mod jobs;
mod known_incidents;
mod ledger_checkers;
mod liveness;
mod membership;
mod mqtt_checker;
mod object_store;
mod random_plans;
mod report;
mod rules;
mod shrink;
mod shutdown;
mod suite;
#[path = "../support/mod.rs"]
mod support;
mod time;
mod timeline;
mod voters;

/// Simulations make many small allocations, so the tests use the same allocator as the `restante-sim` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
