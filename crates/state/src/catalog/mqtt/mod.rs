//! The objects of MQTT: sessions, wills and last values.

mod eviction;
pub(crate) mod last_values;
mod offline;
mod relay;
pub(crate) mod sessions;
mod will_changes;
pub(crate) mod wills;
