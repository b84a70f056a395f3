//! What clients cost, and how servers limit slow, greedy and misbehaving ones.

mod isolation;
pub(super) mod log_cost;
mod misbehaving_clients;
mod slow_links;
pub(super) mod usage;
