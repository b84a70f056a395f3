//! Credentials, permissions, and the management of users and namespaces.

pub mod access;
pub mod auth;
pub mod ownership;
pub mod password_hash;
pub mod permission;
