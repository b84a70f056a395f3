//! Server configuration.

pub(crate) mod auth;
pub(crate) mod batch_limits;
pub(crate) mod jwt;
pub(crate) mod jwt_keys;
pub(crate) mod listener;
pub(crate) mod mqtt;
pub(crate) mod object_store;
pub(crate) mod proxy;
pub(crate) mod remote;
pub(crate) mod security;
pub(crate) mod settings;
