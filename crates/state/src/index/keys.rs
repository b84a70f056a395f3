//! The idempotency keys.
//!
//! A key has the time at which it was stored, and counts as absent once that precedes [`KeysRecord::expired_before`]. So
//! an expiry neither reads nor writes the key, and when a server frees its space has no influence on any outcome. The
//! keys that one sender has stored in one millisecond share a timer, which has their number and their checksum.

use std::collections::BTreeMap;
use std::io;
use std::ops::ControlFlow;

use restante_proto::storage::records::{Change, PackedRecords};
use restante_proto::{MessageId, SendOutcome, Time};
use serde::{Deserialize, Serialize};

use super::records::{self, Kind, RowKey};
use super::store::SharedStore;
use super::table::{CHANGED_ROW_BYTES, hash_row, unreadable};

/// The sender's log, how often its keys were deleted before, and the two halves of a hash of the destination and the key.
pub(crate) type KeyId = [u64; 4];

/// The send that first used an idempotency key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyedSend {
    /// It must come first: see [`restante_proto::storage::records::stored_at`].
    pub stored_at: Time,
    #[serde(with = "postcard::fixint::le")]
    pub digest: u64,
    pub outcome: SendOutcome,
    pub message: MessageId,
}

impl KeyedSend {
    /// What the key contributes to the checksum in its timer.
    pub fn hash(&self, id: KeyId, scratch: &mut Vec<u8>) -> u64 {
        hash_row(Kind::IdempotencyKey, id, self, scratch)
    }
}

/// What the checkpoint records about all keys.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeysRecord {
    /// Number of keys that have not expired.
    pub count: u64,
    pub expired_before: Time,
}

/// All keys. Like a [`Table`](super::table::Table), it keeps only the recent changes in memory.
///
/// Senders choose the hashes, so the maps are ordered ones, which no choice can slow down.
#[derive(Debug, Default)]
pub(crate) struct Keys {
    store: SharedStore,
    record: KeysRecord,
    /// The changes since the last flush began. `None` stands for a removal.
    changed: BTreeMap<KeyId, Option<KeyedSend>>,
    /// The changes of the flushes that are not durable yet.
    taken: BTreeMap<KeyId, Option<KeyedSend>>,
}

impl Keys {
    pub fn open(store: SharedStore, record: KeysRecord) -> Self {
        Self { store, record, ..Self::default() }
    }

    pub fn record(&self) -> KeysRecord {
        self.record
    }

    /// Approximate memory that a flush would free, in bytes.
    pub fn changed_bytes(&self) -> u64 {
        (self.changed.len() + self.taken.len()) as u64 * CHANGED_ROW_BYTES
    }

    fn unless_expired(&self, send: Option<KeyedSend>) -> Option<KeyedSend> {
        send.filter(|send| send.stored_at >= self.record.expired_before)
    }

    fn in_memory(&self, id: &KeyId) -> Option<Option<KeyedSend>> {
        self.changed.get(id).or_else(|| self.taken.get(id)).copied()
    }

    pub fn get(&self, id: KeyId) -> io::Result<Option<KeyedSend>> {
        let send = match self.in_memory(&id) {
            Some(send) => send,
            None => {
                let stored = self.store.get(&RowKey::new(Kind::IdempotencyKey, id))?;
                stored.map(|value| records::decode_all(&value)).transpose().map_err(unreadable)?
            }
        };
        Ok(self.unless_expired(send))
    }

    /// Adds a key for which [`Self::get`] returns `None`.
    pub fn insert(&mut self, id: KeyId, send: KeyedSend) {
        self.changed.insert(id, Some(send));
        self.record.count = self.record.count.saturating_add(1);
    }

    /// Removes a key that exists.
    pub fn remove(&mut self, id: KeyId) {
        self.changed.insert(id, None);
        self.record.count = self.record.count.saturating_sub(1);
    }

    /// Expires the keys that were stored up to `time`, of which `count` were not counted as expired before.
    pub fn expire(&mut self, time: Time, count: u64) {
        self.record.expired_before = self.record.expired_before.max(Time(time.0.saturating_add(1)));
        self.record.count = self.record.count.saturating_sub(count);
    }

    /// The first key in `from..=to`.
    pub fn first(&self, from: KeyId, to: KeyId) -> io::Result<Option<(KeyId, KeyedSend)>> {
        if from > to {
            return Ok(None);
        }
        let first_of = |changes: &BTreeMap<KeyId, _>| {
            changes.range(from..=to).find_map(|(id, _)| Some((*id, self.unless_expired(self.in_memory(id)?)?)))
        };
        let in_memory = [&self.changed, &self.taken].into_iter().filter_map(first_of).min_by_key(|(id, _)| *id);
        let [from, to] = [from, in_memory.map_or(to, |(id, _)| id)].map(|id| RowKey::new(Kind::IdempotencyKey, id));
        let mut stored = Ok(None);
        self.store.scan(&from, &to, &mut |key, value| {
            stored = records::ids_of(key).and_then(|id| match self.in_memory(&id) {
                Some(_) => Ok(None),
                None => Ok(self.unless_expired(Some(records::decode_all(value)?)).map(|send| (id, send))),
            });
            if matches!(stored, Ok(None)) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        })?;
        Ok(stored.map_err(unreadable)?.or(in_memory))
    }

    /// Appends the changes since the last durable flush, in key order.
    pub fn take_changes(&mut self, out: &mut Vec<Change>) -> KeysRecord {
        let before = self.record.expired_before;
        out.extend((before > Time(0)).then_some(Change::Expire { before }));
        self.taken.append(&mut self.changed);
        for (id, send) in self.taken.iter().filter(|(_, send)| send.is_none_or(|send| send.stored_at >= before)) {
            let key = RowKey::new(Kind::IdempotencyKey, *id);
            PackedRecords::push(out, &key, |value| send.iter().for_each(|send| records::put(value, send)));
        }
        self.record
    }

    /// Drops what was last taken from memory.
    pub fn changes_durable(&mut self) {
        self.taken.clear();
    }
}
