//! What protocol adapters share in using a [`Pipeline`](crate::Pipeline), which takes encoded commands and returns replies.
//!
//! [`publisher`], [`consumer`] and [`consumers`] are pure: they take messages, settlements and replies, and yield commands and
//! typed results. [`driver`] waits for backpressure and memory on behalf of a connection's task.

pub(crate) mod consumer;
pub(crate) mod consumers;
pub(crate) mod driver;
pub(crate) mod publisher;
#[cfg(test)]
mod tests;
