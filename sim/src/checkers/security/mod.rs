//! Checks logins, permissions and the decisions of the gate.

pub(super) mod authorized;
pub(super) mod gate;
pub(crate) mod logins;
