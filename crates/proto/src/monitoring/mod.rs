//! What servers report about themselves, the cluster and its traffic.

pub mod cluster;
pub mod explanation;
pub mod health;
pub mod history;
pub(super) mod impairment;
pub mod overview;
pub(super) mod status;
