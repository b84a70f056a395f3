//! What a server reports about itself and its cluster.

pub(crate) mod accounts;
pub(crate) mod bridges;
pub(crate) mod certificates;
mod exchanges;
pub(crate) mod explanation;
pub(crate) mod fork;
pub(crate) mod health;
pub(crate) mod history;
mod object_store;
pub(crate) mod pollers;
pub(crate) mod prometheus;
mod resources;
pub(crate) mod scan;
mod schedules;
pub(crate) mod server_limits;
mod standstills;
pub(crate) mod status;
mod subscribers;
mod tasks;
pub(crate) mod usage;
pub(crate) mod view;
