//! The API that every protocol adapter uses.
//!
//! [`Broker`](broker::Broker) turns credentials into a [`Caller`](security::caller::Caller), which opens a
//! [`RequestSession`](session::RequestSession) for one request, or a [`Pipeline`](pipeline::Pipeline) for a long-lived connection.
//! Every operation of either passes the [`gate`].

pub(crate) mod bound;
pub(crate) mod bridges;
pub(crate) mod broker;
pub(crate) mod decision;
pub(crate) mod gate;
pub(crate) mod limits;
pub(crate) mod management;
pub(crate) mod pipeline;
pub(crate) mod query;
pub(crate) mod receiving;
pub(crate) mod security;
pub(crate) mod sending;
pub(crate) mod session;
pub(crate) mod supervisor;
#[cfg(test)]
mod tests;
pub(crate) mod validate;
