//! Checks that servers stay within their limits, and that clients cannot crowd each other out.

pub(super) mod bounded;
pub(crate) mod bystanders;
pub(crate) mod isolated;
pub(super) mod quotas;
pub(crate) mod storage;
pub(super) mod tenants;
