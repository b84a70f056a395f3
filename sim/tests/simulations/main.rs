//! Whole simulated runs.
//!
//! One program, since linking fifteen takes minutes, and since runs of one file then use the cores that another one leaves
//! idle. `cargo test -p restante-sim --test simulations damage` runs those of `damage.rs`.

mod backup;
mod cluster;
mod cluster_determinism;
mod cost;
mod damage;
mod determinism;
mod fresh;
mod losses_of_others;
mod membership;
mod report;
mod shrink;
mod story;
mod suite;
mod teeth;
mod world;

/// As in the command: a run makes and drops small things all the time.
#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;
