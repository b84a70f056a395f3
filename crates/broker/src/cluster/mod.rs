//! Cluster membership: how servers bootstrap, join, move and leave.

pub(crate) mod admin;
pub(crate) mod announcer;
pub(crate) mod bootstrap;
mod earlier;
pub(crate) mod features;
pub(crate) mod join;
pub(crate) mod leader;
pub(crate) mod membership;
pub(crate) mod reassignment;
pub(crate) mod takeover;
mod voters;
