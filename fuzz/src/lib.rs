//! Fuzz target bodies. Each is a function that takes arbitrary bytes; a panic is a finding.
//!
//! They live here rather than in `fuzz_targets/` so that `tests/corpus.rs` can run them without libFuzzer.

// Some modules are included by path from other crates. Their unit tests run there, not here.
#![cfg(not(test))]

mod targets;

pub use self::targets::*;
