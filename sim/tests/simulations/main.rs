//! End-to-end simulation tests.
//!
//! They share one binary to save link time and to keep all cores busy. `cargo test -p restante-sim --test simulations
//! damage` runs only those in `damage.rs`.

mod backup;
mod cluster;
mod cluster_determinism;
mod cost;
mod damage;
mod determinism;
mod environment;
mod known_incidents;
mod membership;
mod random_plans;
mod report;
mod rules;
mod shrink;
mod suite;
mod time;
mod timeline;
mod toy_bugs;

/// Simulations make many small allocations, so the tests use the same allocator as the `restante-sim` binary.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
