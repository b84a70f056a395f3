//! The rules of MQTT: sessions, wills and last values.

mod last_values;
mod offline;
mod session_changes;
mod sessions;
mod wills;
