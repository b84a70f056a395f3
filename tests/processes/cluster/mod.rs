//! Clusters whose servers fail, join and leave under traffic.

mod failover;
mod join_failover;
mod membership;
mod queue_failover;
mod schedules;
mod voters;
