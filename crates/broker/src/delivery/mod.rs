//! Delivers messages from the applied state to the consumers attached to this server.
//!
//! Applying an entry only marks consumers as ready. Each session then pulls its own deliveries, on its own task, when
//! its connection can take more, and encodes them after the locks are released.
//!
//! A queue consumer receives the leases that the state has granted it, in tag order. An inbox's consumer has at most
//! `prefetch` unacked messages, counting only applied acks, so that the next consumer's redelivery marks cover
//! everything this one may have seen.
//!
//! The unit of work is the run: one header and one slice of contents. Contents that are only in the checkpoint are read
//! in the background, through a small cache. A message larger than a frame first reserves its size from the shared
//! outbox pool.

mod cache;
pub(crate) mod contents;
pub(crate) mod dispatcher;
pub(crate) mod expiry;
pub(crate) mod failure;
pub(crate) mod fetch;
pub(crate) mod pull;
