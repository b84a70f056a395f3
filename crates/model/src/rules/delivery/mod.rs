//! How messages reach consumers, and what happens when an attempt fails.

mod attachments;
mod cursors;
mod dispatch;
mod inboxes;
pub(super) mod leases;
pub(super) mod retries;
mod stops;
