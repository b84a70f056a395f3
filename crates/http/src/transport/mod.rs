//! The parts of HTTP handling that do not depend on the route.

pub(crate) mod base_path;
pub(crate) mod body;
pub(crate) mod budget;
pub(crate) mod context;
pub(crate) mod forwarded;
pub(crate) mod guard;
pub(crate) mod io;
pub(crate) mod link;
pub(crate) mod request_id;

/// 2^53. JSON numbers written as floats lose digits from here on.
pub(crate) const F64_EXACT_MAX: f64 = 9_007_199_254_740_992.0;
