//! The API that every protocol adapter uses.
//!
//! [`Broker`](broker::Broker) turns credentials into a [`Caller`](caller::Caller), which opens a
//! [`Session`](session::Session) for one request, or a [`Pipeline`](pipeline::Pipeline) for a long-lived connection.
//! Every operation of either passes the [`gate`].

pub(crate) mod access;
#[cfg(test)]
mod access_tests;
pub(crate) mod admin;
pub(crate) mod admission;
pub(crate) mod bound;
pub(crate) mod broker;
pub(crate) mod caller;
pub(crate) mod checker;
pub(crate) mod clients;
pub(crate) mod connections;
pub(crate) mod credentials;
pub(crate) mod decision;
pub(crate) mod gate;
pub(crate) mod inbox;
mod late_namespace;
pub(crate) mod monitoring;
pub(crate) mod overview;
pub(crate) mod pipeline;
pub(crate) mod presence;
pub(crate) mod query;
pub(crate) mod queues;
pub(crate) mod quotas;
mod relay;
pub(crate) mod request_reply;
mod resend;
pub(crate) mod send;
pub(crate) mod session;
pub(crate) mod space;
pub(crate) mod streams;
pub(crate) mod supervisor;
#[cfg(test)]
mod tests;
mod tiered;
mod topics;
pub(crate) mod transfer;
pub(crate) mod validate;
pub(crate) mod watch;
