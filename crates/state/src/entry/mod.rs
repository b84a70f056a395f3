//! What goes into a log entry and what comes out of it: actors, valid commands, effects and errors.

pub(crate) mod actor;
pub(crate) mod context;
pub(crate) mod effect;
pub(crate) mod unsupported;
pub(crate) mod validate;
