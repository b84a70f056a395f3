//! Messaging through the Rust client library and the native protocol.

mod job_search;
mod jobs;
mod queues;
mod retention;
mod runs;
mod rust_examples;
mod subscriptions;
mod topics;
mod two_clusters;
