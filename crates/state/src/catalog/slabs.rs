//! Scans a slab in steps of bounded length.

use slab::Slab;

/// Number of vacant slab slots that count as one record of digest work. A slab that has shrunk can have millions.
const SCAN_SLOTS_MAX: usize = 16;

/// Scans up to [`SCAN_SLOTS_MAX`] slab slots from `index`. Returns the first occupied slot and its value, or else the
/// index to continue from. Returns `None` past the end.
pub(crate) fn at_or_after<T>(slab: &Slab<T>, slot: usize) -> Option<(usize, Option<&T>)> {
    let end = slab.capacity().min(slot + SCAN_SLOTS_MAX);
    let found = (slot..end).find_map(|key| Some((key, Some(slab.get(key)?))));
    found.or((slot < end).then_some((end, None)))
}
