//! Authentication, permissions, TLS and safe defaults.

pub(super) mod authentication;
mod permissions;
mod safe_defaults;
pub(super) mod tls;
