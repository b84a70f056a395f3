//! The long polls that wait for a change to a log, for a delivery receipt or for the end of a job.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use restante_proto::Id;
use tokio::sync::Notify;

/// Everything that long polls are waiting for.
#[derive(Debug, Default)]
pub(crate) struct Watchers {
    /// Watchers of an inbox, a queue or a topic's log by its id, of delivery receipts by producer id, and of a job by its
    /// id. If two of these have the same id, a watcher only looks once more.
    watched: BTreeMap<Id, Watched>,
    /// How many messages the receives in progress have asked for, by queue id.
    pub receiving: BTreeMap<Id, u64>,
}

#[derive(Debug, Default)]
struct Watched {
    wake: Arc<Notify>,
    watchers: usize,
}

impl Watchers {
    /// Returns a notifier for changes to a log, or for a producer's delivery receipts. Pair with [`Self::unwatch`].
    pub fn watch(&mut self, id: Id) -> Arc<Notify> {
        let watched = self.watched.entry(id).or_default();
        watched.watchers += 1;
        watched.wake.clone()
    }

    pub fn unwatch(&mut self, id: Id) {
        if let Some(watched) = self.watched.get_mut(&id) {
            watched.watchers -= 1;
            if watched.watchers == 0 {
                self.watched.remove(&id);
            }
        }
    }

    /// Wakes the watchers of a log or producer.
    pub fn wake(&self, id: Id) {
        if let Some(watched) = self.watched.get(&id) {
            watched.wake.notify_waiters();
        }
    }

    /// Wakes the watchers of the jobs with these ids.
    pub fn wake_jobs(&self, ids: &Range<u64>) {
        self.watched.range(Id(ids.start)..Id(ids.end)).for_each(|(_, watched)| watched.wake.notify_waiters());
    }

    pub fn watched(&self) -> usize {
        self.watched.len() + self.receiving.len()
    }

    /// Wakes all watchers.
    pub fn wake_all(&self) {
        self.watched.values().for_each(|watched| watched.wake.notify_waiters());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unwatch_removes_the_last_watcher() {
        let mut watchers = Watchers::default();
        let wakes = [watchers.watch(Id(1)), watchers.watch(Id(1))];
        assert!(Arc::ptr_eq(&wakes[0], &wakes[1]));
        watchers.unwatch(Id(1));
        assert_eq!(watchers.watched.len(), 1);
        watchers.unwatch(Id(1));
        assert!(watchers.watched.is_empty());
    }
}
