//! Applies commands. Each handler is a function over [`Logs`](crate::logs::Logs) that checks its command, makes the
//! change and returns the response. This layer has no data of its own.
//!
//! Start at [`batches`], which dispatches to all the others.

mod accounts;
mod ack_and_send;
mod attach;
pub(crate) mod batches;
mod bridges;
mod budget;
mod clients;
mod connections;
mod consumers;
mod declarations;
mod deletion;
mod exchange_sends;
mod fanout;
mod inboxes;
mod jobs;
mod operations;
mod policies;
mod producers;
mod queues;
mod relations;
mod releases;
pub(crate) mod remembered;
mod requests;
mod routing;
mod schedules;
pub(crate) mod send;
mod servers;
mod session_changes;
mod sessions;
mod topics;
mod wills;
