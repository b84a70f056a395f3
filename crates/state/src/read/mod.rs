//! [`Reader`]: answers the queries that need both the catalog and the index.

mod access;
mod answers;
mod connections;
mod contents;
mod jobs;
mod listings;
pub(crate) mod overdue;
pub(crate) mod overview;
mod ownership;
mod pages;
mod routing;
pub(crate) mod scan;
pub(crate) mod schedules;
mod search;
mod sessions;
mod subscriptions;
pub(crate) mod tiers;
mod usage;
pub(crate) mod views;

pub(crate) use self::pages::Reader;
