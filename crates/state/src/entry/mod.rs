//! What goes into a log entry and what comes out of it: actors, valid commands, effects, errors and the rules of
//! earlier releases.

pub(crate) mod actor;
pub(crate) mod budget;
pub(crate) mod context;
pub(crate) mod effect;
pub(crate) mod effect_hash;
pub(crate) mod previous;
pub(crate) mod unsupported;
pub(crate) mod validate;
pub(crate) mod work;
