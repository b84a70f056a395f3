//! Runs many plans, then classifies, shrinks and saves those that fail.

pub mod check;
pub mod failure;
pub mod failure_kind;
pub mod parallel;
pub mod shrink;
pub mod stats;
pub mod strategy;
