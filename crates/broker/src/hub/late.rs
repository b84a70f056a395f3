//! What must not come late.
//!
//! A home that is cut off keeps what its clients asked for until it is back, however long that is. They have asked
//! again elsewhere by then, and may have ended what came of it, or have given it up. So the home takes back what would
//! make that anew, or take something from others for nobody (`batches::comes_back`).

use super::{Books, Hub, Waiter};
use restante_proto::Nonce;

impl Hub {
    /// Whoever asked with this nonce waits no more.
    pub fn take_back(&self, nonce: Nonce) {
        let mut books = self.lock();
        if !books.batches.take_back(|asked| asked == nonce).is_empty() {
            books.nonces.remove(&nonce);
        }
    }
}

impl Books {
    /// All sessions are sent elsewhere, and ask again there. Whoever waits without one may still be answered in time.
    pub(super) fn take_back_from_sessions(&mut self) {
        let Self { batches, nonces, .. } = self;
        let taken = batches.take_back(|nonce| !matches!(nonces.get(&nonce), Some(Waiter::Server(_))));
        taken.iter().for_each(|nonce| drop(nonces.remove(nonce)));
    }
}
