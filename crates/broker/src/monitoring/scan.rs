//! Ranks any number of queues, topics or clients without holding the state's lock for long.

use std::ops::Bound;

use restante_proto::overview::Listing;
use restante_proto::permission::Grants;
use restante_proto::{Name, Time};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::Summary;

use crate::delivery::failure::ReadFailure;
use crate::replica::Replica;

/// A scan lets other tasks run after this many items, which take well under a millisecond. By default that is one step.
const SCANNED_PER_YIELD: usize = 2048;
/// Number of items whose age may be read from the checkpoint under one hold of the lock.
pub(crate) const READ_PER_STEP: usize = 16;

/// Calls `visit`, with the state locked, for each item that `grants` may monitor.
pub(crate) async fn scan_all(
    replica: &Replica,
    grants: &Grants,
    listing: Listing,
    now: Time,
    visit: &mut (dyn FnMut(Summary<'_>) + Send),
) -> Result<(), ReadFailure> {
    let mut after: Option<Name> = None;
    let (rows, mut scanned) = (replica.settings.batch_limits.scanned_rows, 0);
    loop {
        let from = after.as_ref().map_or(Bound::Unbounded, Bound::Excluded);
        after = scan_step(replica, grants, listing, from, rows, now, visit)?;
        if after.is_none() {
            return Ok(());
        }
        runtime::probe(Probe::ScanContinued);
        scanned += rows;
        if scanned >= SCANNED_PER_YIELD {
            scanned = 0;
            tokio::task::yield_now().await;
        }
    }
}

/// Calls [`restante_state::StateMachine::scan`] once, and records a failure to read.
pub(crate) fn scan_step(
    replica: &Replica,
    grants: &Grants,
    listing: Listing,
    from: Bound<&Name>,
    budget: usize,
    now: Time,
    visit: &mut dyn FnMut(Summary<'_>),
) -> Result<Option<Name>, ReadFailure> {
    let state = replica.store.state_machine.lock();
    let scanned = state.scan(grants, listing, from, budget, now, visit);
    scanned.map_err(|error| ReadFailure::record_query(&replica.store, &state, &error))
}

/// Keeps the smallest of the values that it is given, in memory proportional to their number.
#[derive(Debug)]
pub(crate) struct Smallest<T> {
    values: Vec<T>,
    count: usize,
}

impl<T: Ord> Smallest<T> {
    pub fn new(count: usize) -> Self {
        Self { values: Vec::new(), count }
    }

    /// Adds a value, and passes those that can no longer be among the smallest to `rejected`.
    pub fn push_or(&mut self, value: T, rejected: impl FnMut(T)) {
        self.values.push(value);
        if self.values.len() > 2 * self.count {
            self.shrink(rejected);
        }
    }

    pub fn push(&mut self, value: T) {
        self.push_or(value, drop);
    }

    /// Passes all but the smallest values to `rejected`.
    pub fn shrink(&mut self, rejected: impl FnMut(T)) {
        if self.values.len() > self.count {
            self.values.select_nth_unstable(self.count);
            self.values.drain(self.count..).for_each(rejected);
        }
    }

    /// The smallest values in ascending order.
    pub fn into_sorted(mut self) -> Vec<T> {
        self.shrink(drop);
        self.values.sort_unstable();
        self.values
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn keeps_the_smallest_and_rejects_the_rest(mut values in prop::collection::vec(any::<u8>(), 0..60), count in 0..9usize) {
            let (mut smallest, mut rejected) = (Smallest::new(count), Vec::new());
            values.iter().for_each(|value| smallest.push_or(*value, |value| rejected.push(value)));
            smallest.shrink(|value| rejected.push(value));
            rejected.sort_unstable();
            values.sort_unstable();
            let kept = smallest.into_sorted();
            prop_assert_eq!(kept.len(), count.min(values.len()));
            prop_assert_eq!([kept, rejected].concat(), values);
        }
    }
}
