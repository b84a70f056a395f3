//! Checks that clients make progress, and that a healthy cluster is stable.

pub(super) mod available;
pub(super) mod idle;
pub(super) mod stable_leader;
