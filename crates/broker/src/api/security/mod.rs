//! Who a caller is, and what it may do.

pub(crate) mod access;
#[cfg(test)]
mod access_tests;
pub(crate) mod caller;
pub(crate) mod checker;
pub(crate) mod credentials;
mod late_namespace;
