//! Turns the catalog and the index into checkpoint records and back.

pub(crate) mod digest;
pub(crate) mod flush;
pub(crate) mod load;
pub(crate) mod restore;
mod serialize;
pub(crate) mod values;
pub(crate) mod verify;
