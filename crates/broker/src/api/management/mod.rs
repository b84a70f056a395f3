//! Administering and monitoring the cluster and its clients.

pub(crate) mod admin;
pub(crate) mod clients;
pub(crate) mod monitoring;
pub(crate) mod overview;
pub(crate) mod presence;
