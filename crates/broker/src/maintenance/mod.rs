//! Background maintenance: periodic checks, checkpoints, scrubbing and cleanup.

pub(crate) mod admin_token;
pub(crate) mod checkpoints;
mod divergence;
mod ignored_flags;
pub(crate) mod reply_inboxes;
pub(crate) mod schedules;
pub(crate) mod scrub;
pub(crate) mod space;
mod stale_connections;
pub(crate) mod stale_consumers;
pub(crate) mod ticker;
