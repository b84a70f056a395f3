//! The [`Catalog`]: everything that is kept in memory.
//!
//! Each kind of object has a table that maintains its own indexes. `Catalog` has the rules that span several tables,
//! and records what the next checkpoint must write. It may read the index, but never changes it.

pub(crate) mod access;
mod access_changes;
pub(crate) mod activity;
pub(crate) mod attachment;
pub(crate) mod changes;
mod clients;
pub(crate) mod consumers;
pub(crate) mod cursors;
pub(crate) mod destination;
mod destinations;
pub(crate) mod inbox;
mod last_values;
pub(crate) mod logins;
pub(crate) mod meter;
mod objects;
pub(crate) mod producers;
pub(crate) mod queues;
pub(crate) mod servers;
pub(crate) mod sessions;
mod slabs;
mod subscriptions;
pub(crate) mod topics;
mod usage;

pub(crate) use self::objects::Catalog;
