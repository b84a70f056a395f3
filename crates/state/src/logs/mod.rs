//! [`Logs`]: moves messages into, between and out of logs while one entry is applied.
//!
//! A log's counters are in the catalog and its messages are in the index. This layer keeps the two consistent, and
//! bounds the work that one entry does.

mod annotations;
pub(crate) mod append;
mod attempts;
mod cancelled;
mod compaction;
mod connections;
mod continuations;
mod declined;
mod default_limit;
mod delayed;
mod dependencies;
mod dispatch;
mod endings;
mod forwarding;
mod gaps;
mod heads;
mod held;
mod holding;
mod keys;
pub(crate) mod last_values;
pub(crate) mod leases;
mod letters;
mod nodes;
mod overflow;
mod parked;
mod pauses;
mod ready;
mod receipts;
mod regrouping;
pub(crate) mod release;
mod rerouting;
mod results;
mod retention;
mod retries;
mod review;
mod schedule;
mod settings;
mod slots;
mod stops;
mod suspects;
mod tiers;
mod timers;
pub(crate) mod unique;
mod unstored;
mod withheld;
pub(crate) mod work;

pub(crate) use self::work::Logs;
