//! What a server reports about itself.

pub(crate) mod history;
pub(crate) mod prometheus;
mod resources;
pub(crate) mod scan;
pub(crate) mod status;
pub(crate) mod usage;
