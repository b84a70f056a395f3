//! The message store.
//!
//! Contents are never copied: they stay in the log entry that carried them. An entry is held while any of its messages
//! is live, and can be evicted as a whole once it is checkpointed. Memory is therefore accounted per entry.

use std::collections::VecDeque;

use bytes::Bytes;
use slab::Slab;

use super::deadline::Deadline;
use super::serialize::at_or_after;
use restante_proto::sharing::DeliveryReceipt;
use restante_proto::{MessageId, Name, ProducerId, Sequence, Timestamp};

/// The entry key of a message whose content is only in the checkpoint.
pub(super) const NOT_HELD: u32 = u32::MAX;
/// Prefetching more messages than this would evict the first ones from the CPU cache.
const PREFETCH_MAX: usize = 4096;

/// A pending, delayed or retained message.
#[derive(Debug)]
pub(super) struct Message {
    pub id: MessageId,
    pub producer: ProducerId,
    pub sequence: Sequence,
    /// When the message was accepted.
    pub timestamp: Timestamp,
    pub from: Name,
    pub digest: u64,
    pub content_bytes: u32,
    /// Byte offset of the content within its entry.
    pub content_start: u32,
    /// Key of the entry that holds the content, or [`NOT_HELD`].
    pub entry: u32,
    /// Number of inboxes in which the message is pending.
    pub inboxes: u32,
    pub extra: Option<Box<Extra>>,
}

/// Fields that most messages do not need.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub(super) struct Extra {
    /// The topic that the message was published to.
    pub topic: Option<Name>,
    /// Whether the sender requested a delivery receipt.
    pub wants_receipt: bool,
    /// Set if this message is itself a delivery receipt.
    pub receipt: Option<DeliveryReceipt>,
    /// When the TTL ends.
    pub expires_at: Option<Deadline>,
    /// Number of inboxes that retain the message.
    pub retained: u32,
    /// When the delay ends. For metrics only: it is not reloaded once the message is in the inboxes.
    pub due: Option<Timestamp>,
}

/// The result of releasing one reference to a message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Released {
    pub id: MessageId,
    pub bytes: u32,
    /// Number of inboxes in which the message is still pending.
    pub remaining: u32,
    /// The message is no longer pending anywhere.
    pub drained: bool,
    /// The message was removed from the store.
    pub removed: bool,
    /// Whether the sender requested a delivery receipt.
    pub wants_receipt: bool,
    pub expires_at: Option<Deadline>,
}

impl Message {
    pub fn topic(&self) -> Option<&Name> {
        self.extra.as_ref()?.topic.as_ref()
    }

    pub fn receipt(&self) -> Option<DeliveryReceipt> {
        self.extra.as_ref()?.receipt
    }

    pub fn expires_at(&self) -> Option<Deadline> {
        self.extra.as_ref()?.expires_at
    }

    pub fn wants_receipt(&self) -> bool {
        self.extra.as_ref().is_some_and(|extra| extra.wants_receipt)
    }

    /// When the message entered the inboxes.
    pub fn visible_since(&self) -> Timestamp {
        self.extra.as_ref().and_then(|extra| extra.due).unwrap_or(self.timestamp)
    }

    /// Number of inboxes that retain the message.
    pub fn retained(&self) -> u32 {
        self.extra.as_ref().map_or(0, |extra| extra.retained)
    }
}

#[derive(Debug)]
struct Entry {
    index: u64,
    /// `None` after eviction.
    bytes: Option<Bytes>,
    /// Number of live messages in the entry, plus one while it is being applied.
    messages: u32,
}

/// All live messages.
#[derive(Debug, Default)]
pub(super) struct Messages {
    messages: Slab<Message>,
    entries: Slab<Entry>,
    /// Log index and key of each entry, oldest first. Stale items are removed lazily.
    order: VecDeque<(u64, u32)>,
    /// The entry being applied, once it has a message.
    open: Option<u32>,
    held_bytes: u64,
    /// Total size of all contents, in memory or not.
    content_bytes: u64,
}

impl Messages {
    pub fn get(&self, key: u32) -> &Message {
        &self.messages[key as usize]
    }

    pub fn get_mut(&mut self, key: u32) -> &mut Message {
        &mut self.messages[key as usize]
    }

    /// Scans for a message from a slab index. See [`at_or_after`].
    pub fn at_or_after(&self, index: usize) -> Option<(usize, Option<&Message>)> {
        at_or_after(&self.messages, index)
    }

    /// Number of pending, retained and delayed messages.
    pub fn count(&self) -> u64 {
        self.messages.len() as u64
    }

    pub fn iter(&self) -> impl Iterator<Item = &Message> {
        self.messages.iter().map(|(_, message)| message)
    }

    /// Total size of the log entries held in memory.
    pub fn held_bytes(&self) -> u64 {
        self.held_bytes
    }

    /// Total size of all contents, each counted once.
    pub fn content_bytes(&self) -> u64 {
        self.content_bytes
    }

    /// Adds a message whose content is in `entry`, the one that is being applied.
    pub fn insert(&mut self, entry: &Bytes, message: Message) -> u32 {
        let open = match self.open {
            Some(open) => open,
            None => self.open_entry(message.id.index(), entry),
        };
        self.entries[open as usize].messages += 1;
        self.add(Message { entry: open, ..message })
    }

    /// Adds a message without holding an entry for it.
    pub fn add(&mut self, message: Message) -> u32 {
        self.content_bytes += u64::from(message.content_bytes);
        let key = self.messages.insert(message);
        assert!(key < u32::MAX as usize, "too many messages for a 32-bit key");
        key as u32
    }

    /// Ends the entry being applied.
    pub fn close_entry(&mut self) {
        if let Some(open) = self.open.take() {
            self.release_entry(open);
        }
    }

    /// Loads messages into the CPU cache before they are released. A tight loop lets the cache misses overlap.
    pub fn prefetch(&self, keys: impl Iterator<Item = u32>) {
        std::hint::black_box(keys.take(PREFETCH_MAX).fold(0, |seen, key| seen | self.get(key).inboxes));
    }

    /// Releases one inbox's pending reference.
    pub fn release(&mut self, key: u32) -> Released {
        self.messages[key as usize].inboxes -= 1;
        self.remove_if_unused(key)
    }

    /// Converts one inbox's pending reference into a retention reference.
    pub fn retain(&mut self, key: u32) -> Released {
        let message = &mut self.messages[key as usize];
        message.extra.get_or_insert_default().retained += 1;
        message.inboxes -= 1;
        self.remove_if_unused(key)
    }

    /// Releases one retention reference.
    pub fn release_retained(&mut self, key: u32) -> Released {
        if let Some(extra) = &mut self.messages[key as usize].extra {
            extra.retained -= 1;
        }
        self.remove_if_unused(key)
    }

    /// Removes the message if it is neither pending nor retained.
    fn remove_if_unused(&mut self, key: u32) -> Released {
        let message = &self.messages[key as usize];
        let left = message.inboxes;
        let gone = left == 0;
        let removed = gone && message.retained() == 0;
        let (wants_receipt, expires_at) = (message.wants_receipt(), message.expires_at());
        let (id, bytes) = (message.id, message.content_bytes);
        let released = Released { id, bytes, remaining: left, drained: gone, removed, wants_receipt, expires_at };
        if removed {
            let message = self.messages.remove(key as usize);
            self.content_bytes -= u64::from(message.content_bytes);
            if message.entry != NOT_HELD {
                self.release_entry(message.entry);
            }
        }
        released
    }

    /// A message's content, if it is in memory.
    pub fn content(&self, message: &Message) -> Option<Bytes> {
        if message.content_bytes == 0 {
            return Some(Bytes::new());
        }
        let bytes = self.entries.get(message.entry as usize)?.bytes.as_ref()?;
        Some(
            bytes
                .slice(message.content_start as usize..message.content_start as usize + message.content_bytes as usize),
        )
    }

    /// Evicts entries up to log index `up_to`, oldest first, until at most `max_bytes` are held.
    pub fn evict(&mut self, max_bytes: u64, up_to: u64) {
        while self.held_bytes > max_bytes
            && let Some((index, key)) = self.order.front().copied()
            && index <= up_to
        {
            self.order.pop_front();
            if let Some(entry) = self.entries.get_mut(key as usize)
                && entry.index == index
                && let Some(bytes) = entry.bytes.take()
            {
                self.held_bytes -= bytes.len() as u64;
            }
        }
    }

    fn open_entry(&mut self, index: u64, bytes: &Bytes) -> u32 {
        let key = self.entries.insert(Entry { index, bytes: Some(bytes.clone()), messages: 1 }) as u32;
        self.held_bytes += bytes.len() as u64;
        if self.order.len() > 64 + 2 * self.entries.len() {
            let entries = &self.entries;
            self.order.retain(|(index, key)| entries.get(*key as usize).is_some_and(|e| e.index == *index));
        }
        self.order.push_back((index, key));
        self.open = Some(key);
        key
    }

    fn release_entry(&mut self, key: u32) {
        let entry = &mut self.entries[key as usize];
        entry.messages -= 1;
        if entry.messages == 0 {
            let entry = self.entries.remove(key as usize);
            self.held_bytes -= entry.bytes.map_or(0, |bytes| bytes.len() as u64);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::Id;

    fn message(index: u64, offset: u32, content_bytes: u32) -> Message {
        let from = Name::new("a").expect("a name");
        Message {
            id: Id::at(index, 0),
            producer: Id(1),
            sequence: Sequence(1),
            timestamp: Timestamp(0),
            from,
            digest: 0,
            content_bytes,
            content_start: offset,
            entry: NOT_HELD,
            inboxes: 1,
            extra: None,
        }
    }

    fn release(messages: &mut Messages, key: u32) -> (u32, Option<MessageId>) {
        let Released { id, bytes, drained: gone, .. } = messages.release(key);
        (bytes, gone.then_some(id))
    }

    #[test]
    fn entry_is_held_while_it_has_pending_messages() {
        let mut messages = Messages::default();
        let entry = Bytes::from_static(b"0123456789");
        let first = messages.insert(&entry, message(1, 2, 3));
        let second = messages.insert(&entry, message(1, 5, 1));
        assert_eq!(release(&mut messages, first), (3, Some(Id::at(1, 0))));
        assert_eq!(messages.release(second).bytes, 1);
        let third = messages.insert(&entry, message(1, 9, 1));
        messages.close_entry();
        assert_eq!(messages.held_bytes(), 10);
        assert_eq!(messages.content(messages.get(third)).as_deref(), Some(&b"9"[..]));
        messages.release(third);
        assert_eq!(messages.held_bytes(), 0);
        assert!(messages.entries.is_empty());
    }

    #[test]
    fn eviction_takes_oldest_durable_entries_first() {
        let mut messages = Messages::default();
        let keys: Vec<u32> = (1..=3)
            .map(|index| {
                let key = messages.insert(&Bytes::from(vec![0; 10]), message(index, 0, 5));
                messages.close_entry();
                key
            })
            .collect();
        let held = |m: &Messages| keys.iter().map(|k| m.content(m.get(*k)).is_some()).collect::<Vec<_>>();
        messages.evict(20, 3);
        assert_eq!(held(&messages), [false, true, true]);
        messages.evict(0, 2);
        assert_eq!(held(&messages), [false, false, true]);
        assert_eq!(messages.held_bytes(), 10);
        keys.iter().for_each(|key| {
            messages.release(*key);
        });
        assert_eq!(messages.held_bytes(), 0);
    }

    #[test]
    fn shared_message_is_removed_on_last_release() {
        let mut messages = Messages::default();
        let key = messages.insert(&Bytes::from_static(b"x"), message(1, 0, 1));
        messages.close_entry();
        messages.get_mut(key).inboxes += 1;
        assert_eq!(release(&mut messages, key), (1, None));
        assert_eq!(release(&mut messages, key), (1, Some(Id::at(1, 0))));
    }

    #[test]
    fn content_counts_once_while_pending_or_retained() {
        let mut messages = Messages::default();
        let key = messages.insert(&Bytes::from_static(b"content"), message(1, 0, 7));
        messages.close_entry();
        messages.get_mut(key).inboxes += 1;
        messages.retain(key);
        messages.release(key);
        assert_eq!((messages.content_bytes(), messages.count()), (7, 1), "retained but no longer pending");
        messages.release_retained(key);
        assert_eq!((messages.content_bytes(), messages.count()), (0, 0));
    }

    #[test]
    fn eviction_order_is_compacted() {
        let mut messages = Messages::default();
        messages.insert(&Bytes::from_static(b"x"), message(1, 0, 1));
        messages.close_entry();
        for index in 2..10_000 {
            let key = messages.insert(&Bytes::from_static(b"x"), message(index, 0, 1));
            messages.close_entry();
            messages.release(key);
        }
        assert!(messages.order.len() < 100, "{}", messages.order.len());
    }
}
