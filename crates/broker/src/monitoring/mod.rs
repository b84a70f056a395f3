//! What a server reports about itself.

pub(crate) mod prometheus;
pub(crate) mod status;
pub(crate) mod usage;
