//! Checks the cluster's clock, and the leases and schedules that follow it.

pub(super) mod clock;
pub(super) mod outages;
pub(crate) mod schedules;
pub(super) mod tolerance;
