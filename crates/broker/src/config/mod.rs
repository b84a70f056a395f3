//! Server configuration.

pub(crate) mod batch_limits;
pub(crate) mod mqtt;
pub(crate) mod proxy;
pub(crate) mod security;
pub(crate) mod settings;
