//! Faults of the object store. Each affects all servers.

use super::super::Millis;
use super::Rate;
use super::syntax::family;

family! {
    /// A fault of the object store.
    StoreFault {
        /// Every request fails and has no effect.
        "store-down" => Down,
        /// New objects are rejected for lack of space.
        "store-full" => Full,
        /// The store is a directory, and each server sees a mount point of its own that holds only another cluster's marker.
        /// Has no effect before the first upload, because a cluster rightly takes any store for its first.
        "store-unmounted" => Unmounted,
        /// Each request takes up to this long, and takes effect even if its server has died meanwhile.
        "store-slow" => Slow(time: Millis),
        /// This share of the requests fails. Half of those still take effect, up to a second after their failure.
        "store-errors" => Errors(rate: Rate),
    }
}
