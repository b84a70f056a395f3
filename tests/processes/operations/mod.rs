//! Running and monitoring servers.

mod incidents;
mod observability;
mod overview;
mod proxies;
mod routine;
mod serve;
