//! Random values, drawn from the runtime so that simulations are reproducible.

use restante_proto::RequestId;
use restante_runtime as runtime;

/// Returns a uniformly random number in `0.0..=1.0`.
pub(crate) fn random_fraction() -> f64 {
    f64::from(rand::Rng::next_u32(&mut runtime::rng())) / f64::from(u32::MAX)
}

/// Returns a new random request id.
pub(crate) fn new_request_id() -> RequestId {
    rand::RngExt::random(&mut runtime::rng())
}
