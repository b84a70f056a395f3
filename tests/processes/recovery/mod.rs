//! Backups and restores, with files and with an object store.

mod backup;
mod bucket;
mod cursors;
mod object_store;
mod offline_backup;
