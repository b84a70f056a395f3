//! The limits on connections, send rates and stored state.

pub(crate) mod admission;
pub(crate) mod connections;
pub(crate) mod quotas;
pub(crate) mod space;
