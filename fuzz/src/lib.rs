//! What the fuzz targets do: one function each, from bytes to nothing. A panic is a finding.
//!
//! The functions are here, and not in `fuzz_targets/`, so that ordinary tests run them over the corpus, too
//! (`tests/corpus.rs`).

// Some modules are included by path from other crates. Their unit tests run there, not here.
#![cfg(not(test))]

mod targets;

pub use self::targets::*;
