//! Runs reads of any size without holding the state's lock or a thread for long.

use std::io;

use restante_proto::security::permission::Grants;
use restante_proto::{ErrorCode, NamespaceId};
use restante_runtime as runtime;
use restante_runtime::{Event, Probe};
use restante_state::{Principal, RequestError, Scan, ScanStep, ScanStop, StateMachine, WorkLimits};

use crate::delivery::failure::ReadFailure;
use crate::pool::Account;
use crate::replica::Replica;
use crate::replica::scans::ScanTurn;

/// Why a scan has no result.
#[derive(Debug)]
pub(crate) enum ScanError {
    Rejected(ErrorCode),
    /// The failure is already recorded.
    Read(ReadFailure),
}

/// Runs the scans of one request in steps, taking turns with those of others.
///
/// It keeps its turn from one scan to the next, so that small scans share one budget. Its owner must therefore drop it
/// before it waits for anything else. A scan has no timeout, because every step makes progress.
pub(crate) struct Scanner<'a> {
    pub replica: &'a Replica,
    account: Account,
    turn: Option<ScanTurn<'a>>,
}

impl<'a> Scanner<'a> {
    /// A scanner that uses the turns of the holder of `grants`.
    pub fn new(replica: &'a Replica, grants: &Grants) -> Self {
        let account = Account { namespace: grants.namespace(), user: Principal::of(grants.actor()) };
        Self { replica, account, turn: None }
    }

    /// A scanner for the server's own reports.
    pub fn for_server(replica: &'a Replica) -> Self {
        Self::new(replica, &Grants::unrestricted(NamespaceId::DEFAULT))
    }

    /// Runs `scan` to its end.
    pub async fn run<T: 'static>(&mut self, mut scan: Scan<'_, T>) -> Result<T, ScanError> {
        self.steps(&mut |state, step| state.advance(&mut scan, step)).await
    }

    /// Calls `read` with the state locked, as one item of a scan. It counts its work in the step that it is given.
    pub async fn item<T>(
        &mut self,
        mut read: impl FnMut(&mut StateMachine, &mut ScanStep) -> io::Result<T> + Send,
    ) -> Result<T, ScanError> {
        self.steps(&mut |state, step| step.begin_item().and_then(|()| Ok(read(state, step)?))).await
    }

    async fn steps<T>(
        &mut self,
        advance: &mut (dyn FnMut(&mut StateMachine, &mut ScanStep) -> Result<T, ScanStop> + Send),
    ) -> Result<T, ScanError> {
        let Replica { store, scans, .. } = self.replica;
        loop {
            if self.turn.take_if(|turn| turn.left() == 0).is_some() && !self.replica.is_running() {
                return Err(ScanError::Read(ReadFailure::Permanent));
            }
            let turn = match &mut self.turn {
                Some(turn) => turn,
                none => none.insert(scans.take(self.account).await),
            };
            let read = {
                let mut state = store.state_machine.lock();
                let budget = state.work_limits().budget().left().min(turn.left());
                let mut step = ScanStep::new(WorkLimits::capped_at(budget).budget());
                let result = advance(&mut state, &mut step);
                turn.spend(step.spent().max(1));
                runtime::observe(|| Event::ScanStep { spent: step.spent(), last_item: step.last_item(), budget });
                match result {
                    Ok(result) => return Ok(result),
                    Err(ScanStop::Spent) => {
                        runtime::probe(Probe::ScanContinued);
                        continue;
                    }
                    Err(ScanStop::Read(read)) => read,
                    Err(ScanStop::Failed(RequestError::Rejected(code))) => return Err(ScanError::Rejected(code)),
                    Err(ScanStop::Failed(RequestError::Read(error))) => {
                        return Err(ScanError::Read(ReadFailure::record_query(store, &state, &error)));
                    }
                }
            };
            // The read keeps the turn, so that only one runs at a time, and then ends it.
            runtime::probe(Probe::ScanReadUnlocked);
            runtime::blocking(|| read.run()).await;
            turn.spend(turn.left());
        }
    }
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
    pub fn into_sorted(self) -> Vec<T> {
        self.into_sorted_from(0)
    }

    /// Like [`Self::into_sorted`], without the first `offset` values, which it does not sort.
    pub fn into_sorted_from(mut self, offset: usize) -> Vec<T> {
        self.shrink(drop);
        if offset >= self.values.len() {
            return Vec::new();
        }
        self.values.select_nth_unstable(offset);
        self.values.drain(..offset);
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
            let mut smallest = Smallest::new(count);
            let mut rejected = Vec::new();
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
