//! [`Reader`]: answers the queries that need both the catalog and the index.

mod access;
mod answers;
pub(crate) mod overview;
mod pages;
mod sessions;
pub(crate) mod tiers;
mod usage;
pub(crate) mod views;

pub(crate) use self::pages::Reader;
