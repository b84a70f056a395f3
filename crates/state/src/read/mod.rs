//! [`Reader`]: answers the queries that need both the catalog and the index.

mod access;
mod answers;
pub(crate) mod bridges;
mod connections;
mod contents;
mod dry_run;
mod jobs;
mod listings;
pub(crate) mod overdue;
pub(crate) mod overview;
mod ownership;
mod pages;
mod policies;
mod routing;
pub(crate) mod scan;
pub(crate) mod schedules;
mod search;
mod sessions;
pub(crate) mod standstills;
pub(crate) mod subscribers;
mod subscriptions;
pub(crate) mod tiers;
mod usage;
pub(crate) mod views;
mod why;

pub(crate) use self::pages::{Reader, is_visible};
