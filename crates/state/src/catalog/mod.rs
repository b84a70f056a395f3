//! The [`Catalog`]: everything that is kept in memory.
//!
//! Each kind of object has a table that maintains its own indexes. `Catalog` has the rules that span several tables,
//! and records what the next checkpoint must write. It may read the index, but never changes it.

pub(crate) mod accounting;
pub(crate) mod amqp;
pub(crate) mod attachment;
pub(crate) mod changes;
pub(crate) mod destination;
mod destinations;
pub(crate) mod holders;
pub(crate) mod messaging;
pub(crate) mod mqtt;
mod objects;
pub(crate) mod queuing;
pub(crate) mod router;
pub(crate) mod security;
pub(crate) mod servers;
mod slabs;
pub(crate) mod waiting;

pub(crate) use self::objects::{Catalog, LastRestore, Turns};
