//! What a client can ask of the replicated state: commands, operations and queries.

pub mod command;
pub mod operation;
pub mod query;
pub mod run;
#[doc(hidden)]
pub mod samples;
