//! The formats of log entries, checkpoint records and backup files.

pub mod backup;
pub mod batch;
pub mod records;
