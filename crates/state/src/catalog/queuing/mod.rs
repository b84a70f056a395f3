//! Queues with their consumers and jobs, and the schedules and releases of applications.

pub(crate) mod causes;
pub(crate) mod consumers;
pub(crate) mod jobs;
pub(crate) mod leases;
pub(super) mod limiter;
pub(crate) mod queues;
pub(crate) mod releases;
pub(crate) mod schedules;
pub(crate) mod watch;
