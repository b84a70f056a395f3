//! Checks the cluster's clock, and the leases, schedules and sessions that follow it.

pub(super) mod clock;
pub(super) mod outages;
pub(crate) mod schedules;
pub(super) mod sessions;
pub(super) mod tolerance;
