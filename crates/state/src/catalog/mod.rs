//! The [`Catalog`]: everything that is kept in memory.
//!
//! Each kind of object has a table that maintains its own indexes. `Catalog` has the rules that span several tables,
//! and records what the next checkpoint must write. It may read the index, but never changes it.

pub(crate) mod access;
mod access_changes;
pub(crate) mod accounts;
pub(crate) mod activity;
pub(crate) mod attachment;
mod binding_keys;
pub(crate) mod changes;
pub(crate) mod charges;
mod clients;
pub(crate) mod connections;
pub(crate) mod consumers;
pub(crate) mod cursors;
pub(crate) mod declared;
mod declarers;
pub(crate) mod destination;
mod destinations;
mod exchange_changes;
pub(crate) mod exchanges;
pub(crate) mod inbox;
pub(crate) mod jobs;
pub(crate) mod last_values;
pub(crate) mod lengths;
mod limiter;
pub(crate) mod logins;
pub(crate) mod matching;
pub(crate) mod meter;
mod objects;
mod offline;
mod owners;
pub(crate) mod producers;
mod queue_use;
pub(crate) mod queues;
mod relay;
pub(crate) mod releases;
pub(crate) mod schedules;
pub(crate) mod servers;
pub(crate) mod sessions;
pub(crate) mod shares;
mod slabs;
pub(crate) mod subscriptions;
mod tombstones;
pub(crate) mod topics;
mod usage;
mod will_changes;
pub(crate) mod wills;

pub(crate) use self::objects::{Catalog, LastRestore, Turns};
