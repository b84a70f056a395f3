//! Checks that the clients' calls, their results and the commands in the log agree.

pub(super) mod causes;
pub(super) mod failures;
pub(super) mod links;
pub(crate) mod listings;
pub(super) mod queries;
pub(super) mod results;
mod searches;
