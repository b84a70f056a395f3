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
    /// The receives that wait for a message, by queue id. They are woken one at a time, in the order of their arrival.
    receivers: BTreeMap<Id, Watched>,
    /// How many messages the receives in progress have asked for, by queue id.
    pub receiving: BTreeMap<Id, u64>,
}

#[derive(Debug, Default)]
struct Watched {
    wake: Arc<Notify>,
    watchers: usize,
}

fn add_watcher(all: &mut BTreeMap<Id, Watched>, id: Id) -> Arc<Notify> {
    let watched = all.entry(id).or_default();
    watched.watchers += 1;
    watched.wake.clone()
}

fn remove_watcher(all: &mut BTreeMap<Id, Watched>, id: Id) {
    if let Some(watched) = all.get_mut(&id) {
        watched.watchers -= 1;
        if watched.watchers == 0 {
            all.remove(&id);
        }
    }
}

impl Watchers {
    /// Returns a notifier for changes to a log, or for a producer's delivery receipts. Pair with [`Self::unwatch`].
    pub fn watch(&mut self, id: Id) -> Arc<Notify> {
        add_watcher(&mut self.watched, id)
    }

    pub fn unwatch(&mut self, id: Id) {
        remove_watcher(&mut self.watched, id);
    }

    /// Returns the notifier that the receives of a queue share. Pair with [`Self::remove_receiver`].
    pub fn add_receiver(&mut self, queue: Id) -> Arc<Notify> {
        add_watcher(&mut self.receivers, queue)
    }

    /// Removes a receive that waits no longer, and wakes the next. The queue may have more messages, or have been deleted.
    pub fn remove_receiver(&mut self, queue: Id) {
        remove_watcher(&mut self.receivers, queue);
        self.wake_receiver(queue);
    }

    /// Wakes the receive that has waited longest for a message of the queue.
    pub fn wake_receiver(&self, queue: Id) {
        if let Some(receivers) = self.receivers.get(&queue) {
            receivers.wake.notify_one();
        }
    }

    /// Wakes the watchers of a log or producer, and one receive if it is a queue.
    pub fn wake(&self, id: Id) {
        if let Some(watched) = self.watched.get(&id) {
            watched.wake.notify_waiters();
        }
        self.wake_receiver(id);
    }

    /// Wakes the watchers of the jobs with these ids.
    pub fn wake_jobs(&self, ids: &Range<u64>) {
        self.watched.range(Id(ids.start)..Id(ids.end)).for_each(|(_, watched)| watched.wake.notify_waiters());
    }

    pub fn watched(&self) -> usize {
        self.watched.len() + self.receivers.len() + self.receiving.len()
    }

    /// Wakes all watchers.
    pub fn wake_all(&self) {
        self.watched.values().chain(self.receivers.values()).for_each(|watched| watched.wake.notify_waiters());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn change_of_a_queue_wakes_one_receive_however_many_wait() {
        for receives in [2, 1000] {
            let mut watchers = Watchers::default();
            let wakes = Vec::from_iter((0..receives).map(|_| watchers.add_receiver(Id(1))));
            let mut waits = Vec::from_iter(wakes.iter().map(|wake| Box::pin(wake.notified())));
            let mut woken = || waits.iter_mut().map(|wait| wait.as_mut().enable()).filter(|it| *it).count();
            assert_eq!(woken(), 0);
            watchers.wake(Id(1));
            assert_eq!(woken(), 1);
            watchers.remove_receiver(Id(1));
            assert_eq!(woken(), 2, "the next receive looks for a further message");
        }
    }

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
