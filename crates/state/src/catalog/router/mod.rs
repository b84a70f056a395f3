//! The routing step: decides which inboxes and queues get a message that has no single destination.
//!
//! Subscriptions, bindings and dead-letter routes differ only in how they match. Each match is a [`Target`], and from there on they
//! share one path:
//!
//! | step | interface | decides |
//! |---|---|---|
//! | match | [`for_topic`], [`for_exchange`], [`for_dead_letter`] | the targets, and the work that it took to find them |
//! | permit | [`permissions`] | whether a route may deliver, and whether it may make publishers wait |
//! | judge | [`Target::verdict`], [`Found::plan`] | what happens at a full target |
//! | count | [`Route::skipped`] | who has missed the message, which `Logs::distribute` counts and reports as a gap |
//! | release | [`for_held`] | what becomes of a copy that was held for a suspended route |
//!
//! The router changes no replicated state. Its caller charges [`Found::units`] to the work budget, and stores the copies.

mod bindings;
mod find;
pub(crate) mod permissions;
pub(crate) mod policy;
mod subscriptions;
mod targets;
pub(crate) mod trace;

pub(crate) use self::find::{
    Routed, crosses, crosses_to_bindings, for_dead_letter, for_delayed, for_exchange, for_held, for_topic,
    matches_binding,
};
pub(crate) use self::policy::Handling;
pub(crate) use self::subscriptions::PublishChecks;
pub(crate) use self::targets::{Found, Load, Route, Target, Traced, Verdict};
