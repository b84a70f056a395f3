//! Who a caller is, and what it may do.

pub(crate) mod access;
#[cfg(test)]
mod access_tests;
pub(crate) mod caller;
pub(crate) mod checker;
pub(crate) mod credentials;
pub(crate) mod follow_up;
mod late_namespace;
