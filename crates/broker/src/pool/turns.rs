//! A queue in which users and namespaces take turns, however many connections each has.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use restante_proto::NamespaceId;
use restante_state::Principal;
use tokio::sync::OwnedMutexGuard;

use super::shares::Account;

/// Identifies the queue of a user, or without one that of a namespace.
type Key = (NamespaceId, Option<Principal>);

/// Lets one task per namespace proceed, round-robin among its users. Placed before a FIFO queue, it makes that
/// round-robin among namespaces.
#[derive(Default)]
pub(crate) struct Turns(Mutex<BTreeMap<Key, Queue>>);

#[derive(Default)]
struct Queue {
    tasks: usize,
    lock: Arc<tokio::sync::Mutex<()>>,
}

/// A task's place in one queue, which it leaves on drop.
pub(crate) struct Turn<'a> {
    turns: &'a Turns,
    key: Key,
    _guard: Option<OwnedMutexGuard<()>>,
}

impl Turns {
    /// Whether no task has or awaits a turn.
    pub fn is_idle(&self) -> bool {
        self.0.lock().is_empty()
    }

    /// Waits for the turn of `account`, which lasts until the result is dropped. Cancel-safe.
    pub async fn take(&self, Account { namespace, user }: Account) -> [Turn<'_>; 2] {
        [self.enter((namespace, Some(user))).await, self.enter((namespace, None)).await]
    }

    async fn enter(&self, key: Key) -> Turn<'_> {
        let lock = {
            let mut queues = self.0.lock();
            let queue = queues.entry(key).or_default();
            queue.tasks += 1;
            queue.lock.clone()
        };
        let mut turn = Turn { turns: self, key, _guard: None };
        turn._guard = Some(lock.lock_owned().await);
        turn
    }
}

impl Drop for Turn<'_> {
    fn drop(&mut self) {
        let mut queues = self.turns.0.lock();
        match queues.get_mut(&self.key) {
            Some(queue) if queue.tasks > 1 => queue.tasks -= 1,
            _ => drop(queues.remove(&self.key)),
        }
    }
}
