//! Lets `cargo run` and `cargo test` share one build. This crate has no code, and nothing depends on it.
//!
//! Cargo enables the features of dev-dependencies only for tests, and a changed feature recompiles its crate and all that
//! depend on it. This crate's manifest enables those features for every command that selects the whole workspace.
//! `cargo install` and `cargo build -p restante` select one package, so their binaries do not have them.
