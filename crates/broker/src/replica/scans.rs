//! Decides whose scan of the state runs next, and leaves time for all other work between scans.

use std::time::Duration;

use restante_runtime as runtime;
use restante_state::WorkBudget;
use tokio::sync::{Mutex, MutexGuard};

use crate::pool::{Account, Turn, Turns};

/// No scan runs for this long after each [`WorkBudget::STEP`]. A mere yield would let a send advance by only one of its
/// several wakeups and locks per step.
const PAUSE: Duration = Duration::from_millis(1);

/// Lets one scan run at a time: round-robin among namespaces, and within each among its users.
#[derive(Default)]
pub(crate) struct ScanTurns {
    turns: Turns,
    /// The units that all scans have spent since the last pause.
    since_pause: Mutex<u64>,
}

/// The right to scan, until it is dropped.
pub(crate) struct ScanTurn<'a> {
    since_pause: MutexGuard<'a, u64>,
    spent: u64,
    _turns: [Turn<'a>; 2],
}

impl ScanTurns {
    /// Waits for the turn of `account`. Cancel-safe.
    pub async fn take(&self, account: Account) -> ScanTurn<'_> {
        let _turns = self.turns.take(account).await;
        let mut since_pause = self.since_pause.lock().await;
        if *since_pause >= WorkBudget::STEP {
            runtime::sleep(PAUSE).await;
            *since_pause = 0;
        }
        ScanTurn { since_pause, spent: 0, _turns }
    }
}

impl ScanTurn<'_> {
    pub fn spend(&mut self, units: u64) {
        self.spent += units;
        *self.since_pause += units;
    }

    /// The units that may still be spent in this turn.
    pub fn left(&self) -> u64 {
        WorkBudget::STEP.saturating_sub(self.spent)
    }
}

#[cfg(test)]
mod tests {
    use restante_storage::testing::TestRuntime;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn many_scans_of_one_namespace_delay_another_by_one_turn() {
        TestRuntime::install(1);
        let turns = ScanTurns::default();
        let order = parking_lot::Mutex::new(Vec::new());
        let scan = async |(namespace, user)| {
            turns.take(Account::numbered(namespace, user)).await.spend(WorkBudget::STEP);
            order.lock().push(namespace);
        };
        futures::future::join_all((0..20).map(|user| (1, user)).chain([(2, 0)]).map(&scan)).await;
        assert_eq!(order.lock()[..4], [1, 1, 2, 1]);
    }
}
