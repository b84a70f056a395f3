//! Keeps the watched wills and their marks up to date.

use restante_proto::{MessageId, NamespaceId, Origin, ProducerId, Time};

use super::wills::{LAST_VALUE, Mark, MarkKey, PROCESS, QUICK_HASH, SAME_WILL, WITHOUT_WILL, WatchedWill};
use crate::catalog::changes::DirtyKey;
use crate::catalog::objects::Catalog;
use crate::entry::context::CommandContext;
use crate::index::delays::topic_schedule;

fn quick_hash(namespace: NamespaceId, topic: &str) -> u64 {
    xxhash_rust::xxh3::xxh3_64_with_seed(topic.as_bytes(), namespace.0.into())
}

impl Catalog {
    /// The id base tells the processes of a restored cluster from those of the original.
    fn process_key(&self, origin: Origin) -> MarkKey {
        [PROCESS, origin.replica_id, origin.boot, self.id_base.0]
    }

    /// Starts to watch the will of the connection that `context` opens.
    pub(crate) fn watch_will(&mut self, context: CommandContext<'_>, topic: &str, digest: u64) {
        if self.rules().watches_wills() {
            let quick_hash = quick_hash(context.namespace(), topic);
            let topic = topic_schedule(context.namespace(), Some(topic));
            let process = self.process_key(context.origin);
            self.put_will(
                context.id,
                WatchedWill { topic, quick_hash, digest, process, connected_at: self.time, counts_at_loss: None },
            );
        }
    }

    fn put_will(&mut self, id: MessageId, will: WatchedWill) {
        match self.wills.by_id.get_mut(&id) {
            Some(existing) => *existing = will,
            None => self.wills.insert(id, will),
        }
        self.changes.dirty_keys.insert(DirtyKey::Will(id));
    }

    /// Stops watching the message `id`, if it is a watched will.
    pub(crate) fn forget_will(&mut self, id: MessageId) {
        if let Some(marks) = self.wills.remove(id) {
            self.changes.dirty_keys.extend(marks.into_iter().map(DirtyKey::WillMark).chain([DirtyKey::Will(id)]));
        }
    }

    /// The watched will of the client at `key`, unless its connection is lost.
    fn connected_will(&self, key: u32) -> Option<(MessageId, WatchedWill)> {
        let id = self.session(key)?.held_will()?;
        Some((id, *self.wills.by_id.get(&id).filter(|will| will.counts_at_loss.is_none())?))
    }

    /// Makes the will of the client at `key` unconditional, unless its connection was lost with its server.
    pub(crate) fn unwatch_will(&mut self, key: u32) {
        if let Some((id, _)) = self.connected_will(key) {
            self.forget_will(id);
        }
    }

    /// Records that the connection of the client at `key` ends because of its server, which may know when it failed.
    pub(crate) fn blame_server(&mut self, key: u32, failed_at: Option<Time>) {
        let Some((id, will)) = self.connected_will(key) else { return };
        let alive_at = self.wills.mark(will.process).at.min(failed_at.unwrap_or(self.time)).max(will.connected_at);
        let counts = will.publishes().map(|key| {
            let mark = self.wills.mark(key);
            mark.count.saturating_sub(u64::from(mark.last_outside(will.process) > alive_at))
        });
        self.put_will(id, WatchedWill { counts_at_loss: Some(counts), ..will });
    }

    /// A client that returns through another process may have noticed a failure before the cluster has. But unless the first server
    /// has restarted, it may as well be working, so only the publishes from now on count.
    pub(crate) fn blame_server_if_moved(&mut self, key: u32, to: Origin) {
        let Some((id, will)) = self.connected_will(key) else { return };
        let [_, replica_id, _, id_base] = will.process;
        if replica_id != to.replica_id && id_base == self.id_base.0 {
            let counts = will.publishes().map(|key| self.wills.mark(key).count);
            self.put_will(id, WatchedWill { counts_at_loss: Some(counts), ..will });
        } else if will.process != self.process_key(to) {
            self.blame_server(key, None);
        }
    }

    /// Records a publish that is not a will. A delayed one has no `sender`.
    pub(crate) fn mark_publish(
        &mut self,
        (namespace, topic): (NamespaceId, &str),
        sender: Option<(Origin, ProducerId)>,
        changes_last_value: bool,
    ) {
        let Some((topic, wills)) = self.wills_on(namespace, topic) else { return };
        let now = self.time;
        let via = sender.map(|(origin, _)| self.process_key(origin));
        // One command creates the producer of a connection and its will, so they have the same id.
        let own = sender.and_then(|(_, producer)| self.wills.by_id.get(&self.id_base.strip(producer)));
        let own = own.copied().filter(|will| will.topic == topic);
        // A device that reports its own status needs no mark.
        if wills == 1 && own.is_some_and(|will| Some(will.process) == via && will.counts_at_loss.is_none()) {
            return;
        }
        let key = own.map_or([WITHOUT_WILL, topic, 0, 0], |will| [SAME_WILL, topic, will.digest, 0]);
        self.mark_mut(key).record(now, via);
        if changes_last_value {
            self.mark_mut([LAST_VALUE, topic, 0, 0]).record(now, via);
        }
        self.wills.all_publishes.record(now, via);
    }

    /// The hash of a topic and the number of its watched wills, if it has any.
    pub(super) fn wills_on(&self, namespace: NamespaceId, topic: &str) -> Option<(u64, u32)> {
        let is_candidate = self.wills.users([QUICK_HASH, quick_hash(namespace, topic), 0, 0]) > 0;
        let topic = is_candidate.then(|| topic_schedule(namespace, Some(topic)))?;
        let wills = self.wills.users([WITHOUT_WILL, topic, 0, 0]);
        (wills > 0).then_some((topic, wills))
    }

    /// Records that `origin` was running after it had applied the entries up to `formed_at`.
    pub(crate) fn mark_alive(&mut self, origin: Origin, formed_at: Time) {
        let key = self.process_key(origin);
        let at = formed_at.min(self.time);
        if self.wills.users(key) > 0 && at > self.wills.mark(key).at {
            self.mark_mut(key).at = at;
        }
    }

    /// See [`crate::StateMachine::wills_await_tick`].
    pub(crate) fn wills_await_tick(&self, origin: Origin) -> bool {
        let key = self.process_key(origin);
        self.wills.users(key) > 0 && self.wills.all_publishes.last_outside(key) > self.wills.mark(key).at
    }

    fn mark_mut(&mut self, key: MarkKey) -> &mut Mark {
        self.changes.dirty_keys.insert(DirtyKey::WillMark(key));
        self.wills.marks.entry(key).or_default()
    }
}
