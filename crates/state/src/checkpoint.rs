//! Tracks the changes since the last checkpoint.
//!
//! Only clients and producers are listed when they change. New messages are found through the new slots of dirty
//! inboxes, and an object's id shows whether it can be in the checkpoint. A message that is sent and acked between two
//! checkpoints is never written.
//!
//! A failed flush may still have taken effect. Anything that was taken *may* be stored and needs an explicit removal;
//! only what [`StateMachine::changes_durable`] confirmed *is* stored.

use std::collections::BTreeSet;

pub use restante_proto::records::Change;
use rustc_hash::FxHashSet;

use super::deadline::Deadline;
use super::inbox::Stored;
use super::messages::Released;
use super::producers::Producer;
use super::records::{self, Kind};
use super::registry::Client;
use super::topics::{Filter, TopicId};
use super::{StateMachine, serialize};
use restante_proto::{IdBase, MessageId, ProducerId, RegistrationId};

/// Removed objects that may still be in the checkpoint.
#[derive(Debug, Default)]
struct Removed {
    registrations: Vec<RegistrationId>,
    producers: Vec<ProducerId>,
    messages: Vec<MessageId>,
}

/// What the current flush covers, so that it can be repeated if it fails.
#[derive(Debug)]
struct PendingFlush {
    applied: u64,
    clients: Vec<(RegistrationId, Stored)>,
    producers: Vec<ProducerId>,
    ack_gaps: Vec<(RegistrationId, u64)>,
    dirty_keys: BTreeSet<DirtyKey>,
    removed: Removed,
    /// Whether the flush includes the server records.
    membership: bool,
}

/// A rarely changing record that is dirty. The next flush writes it if it exists and removes it otherwise.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum DirtyKey {
    Topic(TopicId),
    Subscriber(TopicId, RegistrationId),
    Subscription(RegistrationId, Filter),
    Tracked(MessageId),
    Scheduled(Deadline, MessageId),
    Settings(RegistrationId),
    Retained(RegistrationId, u64),
}

/// Everything that changed since the last flush started.
#[derive(Debug, Default)]
pub(super) struct Changes {
    /// Keys of dirty clients. A key may have been freed or reused since.
    clients: Vec<u32>,
    producers: Vec<u32>,
    /// Offsets acked out of order whose slots may be in the checkpoint.
    pub ack_gaps: Vec<(RegistrationId, u64)>,
    dirty_keys: BTreeSet<DirtyKey>,
    /// Inbox slots filled by fan-out since the last flush.
    pub fanout_slots: u64,
    removed: Removed,
    pending_flush: Option<PendingFlush>,
    /// Objects created after this log index cannot be in the checkpoint.
    taken_up_to: u64,
    /// Live objects created up to this log index are in the checkpoint.
    pub durable_up_to: u64,
}

impl Changes {
    /// The empty change set of a freshly loaded state.
    pub fn stored(applied: u64) -> Self {
        Self { taken_up_to: applied, durable_up_to: applied, ..Self::default() }
    }

    pub fn touch(&mut self, dirty_key: DirtyKey) {
        self.dirty_keys.insert(dirty_key);
    }

    /// A receipt's id derives from its message, so it may look checkpointed when it is not. Removing an absent key is
    /// harmless.
    pub fn message_removed(&mut self, message: Released) {
        if message.removed && message.id.index() <= self.taken_up_to {
            self.removed.messages.push(message.id);
        }
    }

    pub fn producer_removed(&mut self, producer: ProducerId, base: IdBase) {
        self.removed.producers.extend(Some(producer).filter(|id| base.strip(*id).index() <= self.taken_up_to));
    }

    pub fn registration_removed(&mut self, registration: RegistrationId, base: IdBase) {
        self.removed.registrations.extend(Some(registration).filter(|id| base.strip(*id).index() <= self.taken_up_to));
    }
}

/// Marks a client dirty.
pub(super) fn touch_client(changes: &mut Changes, key: u32, client: &mut Client) {
    if !client.dirty {
        client.dirty = true;
        changes.clients.push(key);
    }
}

/// Marks a producer dirty.
pub(super) fn touch_producer(changes: &mut Changes, key: u32, producer: &mut Producer) {
    if !producer.dirty {
        producer.dirty = true;
        changes.producers.push(key);
    }
}

impl StateMachine {
    /// Returns the changes since the last durable flush, sorted by key and consistent as of [`Self::applied`]. Contents
    /// are shared, not copied.
    ///
    /// Report the flush's result with [`Self::changes_durable`] or [`Self::changes_lost`]. An unreported flush counts
    /// as lost.
    pub fn take_changes(&mut self) -> Vec<Change> {
        self.changes_lost();
        let mut out = Vec::new();
        // Bootstrap changes the servers and quotas without advancing `applied`.
        if self.applied == self.changes.durable_up_to && !self.servers.dirty {
            return out;
        }
        serialize::meta(self, &mut out);
        let membership = std::mem::take(&mut self.servers.dirty);
        let mut taken = PendingFlush {
            applied: self.applied,
            clients: Vec::with_capacity(self.changes.clients.len()),
            producers: Vec::with_capacity(self.changes.producers.len()),
            ack_gaps: std::mem::take(&mut self.changes.ack_gaps),
            dirty_keys: std::mem::take(&mut self.changes.dirty_keys),
            removed: std::mem::take(&mut self.changes.removed),
            membership,
        };
        for (replica_id, progress) in &mut self.servers.progress {
            if std::mem::take(&mut progress.dirty) {
                serialize::progress(*replica_id, progress, &mut out);
            }
        }
        if membership {
            serialize::membership(&self.servers, &mut out);
        }
        let remove = |kind: Kind, id: u64| Change::Remove { key: records::key(kind, &[id]) };
        // Messages and slots dominate the changes. Emit them in key order to make the final sort cheap.
        let (messages, mut slots) = self.take_clients(&mut taken, &mut out);
        self.take_producers(&mut taken, &mut out);
        taken.removed.messages.sort_unstable();
        out.extend(taken.removed.messages.iter().map(|id| remove(Kind::Message, id.0)));
        for (_, key) in messages {
            let message = self.messages.get(key);
            // Only durable contents are evicted, so this one is in memory.
            let content = self.messages.content(message).expect("contents stay in memory until they are durable");
            serialize::message(message, content, &mut out);
        }
        out.append(&mut slots);
        taken.dirty_keys.iter().for_each(|dirty_key| serialize::dirty_key(self, dirty_key, &mut out));
        for id in &taken.removed.registrations {
            out.push(remove(Kind::Registration, id.0));
            out.push(remove(Kind::Inbox, id.0));
            let [from, to] = [id.0, id.0 + 1].map(|id| records::key(Kind::Slot, &[id, 0]));
            out.push(Change::RemoveRange { from, to });
        }
        out.extend(taken.removed.producers.iter().map(|id| remove(Kind::Producer, id.0)));
        self.changes.taken_up_to = self.applied;
        self.changes.fanout_slots = 0;
        self.changes.pending_flush = Some(taken);
        out.sort_by(|a, b| a.key().cmp(b.key()));
        debug_assert!(out.is_sorted_by(|a, b| a.key() < b.key()), "no key is changed twice");
        out
    }

    /// Records that the last changes taken are durable, which allows their contents to be evicted.
    pub fn changes_durable(&mut self) {
        if let Some(taken) = self.changes.pending_flush.take() {
            self.changes.durable_up_to = taken.applied;
        }
    }

    /// Records that the last flush failed, whether or not it took effect. The next [`Self::take_changes`] includes its
    /// changes again.
    pub fn changes_lost(&mut self) {
        let Some(taken) = self.changes.pending_flush.take() else { return };
        let PendingFlush { clients, producers, ack_gaps, dirty_keys: touched, removed: gone, membership, .. } = taken;
        for (id, before) in clients {
            if let Some(key) = self.registry.key(id) {
                let client = self.registry.get_mut(key);
                client.inbox.stored = Stored { written_up_to: client.inbox.stored.written_up_to, ..before };
                touch_client(&mut self.changes, key, client);
            }
        }
        for id in producers {
            if let Some(key) = self.producers.key(id) {
                touch_producer(&mut self.changes, key, self.producers.get_mut(key));
            }
        }
        self.changes.ack_gaps.extend(ack_gaps);
        self.changes.dirty_keys.extend(touched);
        self.changes.removed.registrations.extend(gone.registrations);
        self.changes.removed.producers.extend(gone.producers);
        self.changes.removed.messages.extend(gone.messages);
        self.servers.progress.values_mut().for_each(|progress| progress.dirty = true);
        self.servers.dirty |= membership;
    }

    /// Evicts checkpointed contents from memory, oldest first, until at most `max_bytes` remain. Contents that are not
    /// yet durable always stay.
    pub fn release_contents(&mut self, max_bytes: u64) {
        self.messages.evict(max_bytes, self.changes.durable_up_to);
    }

    /// Writes dirty registrations and inboxes to `out`. Returns the ids and keys of new messages, and the slot changes.
    fn take_clients(
        &mut self,
        taken: &mut PendingFlush,
        out: &mut Vec<Change>,
    ) -> (Vec<(MessageId, u32)>, Vec<Change>) {
        let durable_up_to = self.changes.durable_up_to;
        let (mut inboxes, mut slots) = (Vec::new(), Vec::new());
        let mut messages: Vec<(MessageId, u32)> = Vec::new();
        // A message that is pending or retained in several inboxes is encountered once per inbox.
        let mut seen: FxHashSet<MessageId> = FxHashSet::default();
        let mut clients = std::mem::take(&mut self.changes.clients);
        clients.sort_by_cached_key(|key| self.registry.try_get(*key).map(|client| client.id));
        for key in clients {
            let Some(client) = self.registry.try_get_mut(key) else { continue };
            if !std::mem::take(&mut client.dirty) {
                continue;
            }
            if self.id_base.strip(client.id).index() > durable_up_to {
                serialize::registration(client, out);
            }
            serialize::inbox(client, &mut inboxes);
            let inbox = &mut client.inbox;
            let (ack_floor, end) = (inbox.ack_floor().0, inbox.end());
            let stored = inbox.stored;
            let removed_to = ack_floor.min(stored.written_up_to);
            if removed_to > stored.removed_up_to {
                let [from, to] =
                    [stored.removed_up_to, removed_to].map(|p| records::key(Kind::Slot, &[client.id.0, p + 1]));
                slots.push(Change::RemoveRange { from, to });
            }
            for (offset, slot) in inbox.messages_from(stored.durable_up_to + 1) {
                let message = self.messages.get(slot);
                serialize::slot(client.id, offset, message.id, &mut slots);
                // A receipt is newer than its id suggests, so it is always written with its slot.
                let is_new = message.id.index() > durable_up_to || message.receipt().is_some();
                let has_one_reference = message.inboxes == 1 && message.retained() == 0;
                if is_new && (has_one_reference || seen.insert(message.id)) {
                    messages.push((message.id, slot));
                }
            }
            inbox.stored = Stored { removed_up_to: ack_floor, durable_up_to: end, written_up_to: end };
            taken.clients.push((client.id, stored));
        }
        for dirty_key in &taken.dirty_keys {
            let key = match dirty_key {
                DirtyKey::Scheduled(due, id) => self.scheduled.get(&(*due, *id)).map(|scheduled| scheduled.key),
                DirtyKey::Retained(registration, offset) => self
                    .registry
                    .find(*registration)
                    .and_then(|client| client.retained(*offset))
                    .map(|retained| retained.key),
                _ => None,
            };
            let Some(key) = key else { continue };
            let id = self.messages.get(key).id;
            if id.index() > durable_up_to && seen.insert(id) {
                messages.push((id, key));
            }
        }
        messages.sort_unstable();
        out.append(&mut inboxes);
        for (registration, offset) in &taken.ack_gaps {
            // Offsets below the ack floor and inboxes of deregistered clients are already covered by range removals.
            if self.registry.find(*registration).is_some_and(|client| client.inbox.ack_floor().0 < *offset) {
                out.push(Change::Remove { key: records::key(Kind::Slot, &[registration.0, *offset]) });
            }
        }
        (messages, slots)
    }

    fn take_producers(&mut self, taken: &mut PendingFlush, out: &mut Vec<Change>) {
        for key in std::mem::take(&mut self.changes.producers) {
            let Some(producer) = self.producers.try_get_mut(key) else { continue };
            if std::mem::take(&mut producer.dirty) {
                serialize::producer(producer, out);
                taken.producers.push(producer.id);
            }
        }
    }
}
