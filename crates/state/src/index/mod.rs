//! The [`Index`]: the message state, which grows with the backlog and so stays in the checkpoint.
//!
//! It knows logs only by their ids, and nothing of clients, queues or topics.

pub(crate) mod annotations;
pub(crate) mod cancelled;
mod copies;
pub(crate) mod deadline;
pub(crate) mod delays;
mod held;
pub(crate) mod held_copies;
pub(crate) mod inline;
pub(crate) mod jobs;
pub(crate) mod keys;
pub(crate) mod letters;
pub(crate) mod log;
pub(crate) mod ranks;
pub(crate) mod ready;
pub(crate) mod reason;
pub(crate) mod records;
pub(crate) mod relations;
pub(crate) mod remembered;
pub(crate) mod results;
mod run_store;
pub(crate) mod runs;
pub(crate) mod store;
pub(crate) mod summaries;
pub(crate) mod survivors;
pub(crate) mod table;
pub(crate) mod tables;
pub(crate) mod tiered;
pub(crate) mod timers;

pub(crate) use self::tables::Index;
