//! Annotations: what a log records about one of its messages, and the chains of messages with the same key.
//!
//! Only a message that has a key or a history is annotated, so other messages cost nothing here.
//!
//! The messages of one key form a doubly linked list in offset order. In a queue, only the first of them can be leased.
//! Every change is a constant number of lookups, so a blocked key costs other keys nothing, however long its chain is.

use std::borrow::Cow;
use std::io;

use restante_proto::Time;
use restante_proto::command::message_key;
use restante_proto::queue::History;
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_128;

use super::StateMachine;
use super::log::{Located, LogId};
use super::messages::Messages;
use super::records::Kind;
use super::registry::Destination;
use super::store::inconsistent;
use super::table::Row;
use super::timers::TimerKey;

/// The hash of a message's key.
pub(super) type KeyHash = u128;

/// What a log records about a message. Its row key is the log and the message's offset.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Annotation {
    pub link: Option<KeyLink>,
    pub history: Option<Box<History>>,
    /// In a queue, the time before which the message is not leased again.
    pub retry_at: Option<Time>,
    /// When the message was dead-lettered or redriven into this log.
    pub moved_at: Option<Time>,
}

impl Row for Annotation {
    const KIND: Kind = Kind::Annotation;
    const ORDERED: bool = false;
}

impl Annotation {
    /// Whether an earlier message with the same key is still in the log.
    pub fn is_blocked(&self) -> bool {
        self.link.is_some_and(|link| link.previous != 0)
    }
}

/// A message's place in the chain of its key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct KeyLink {
    #[serde(with = "postcard::fixint::le")]
    pub hash: KeyHash,
    /// The offsets of its neighbours, or 0.
    pub previous: u64,
    pub next: u64,
    /// The message's priority, which it needs when it becomes the first of its chain.
    pub priority: u8,
}

/// The offset of the last message with a key. Its row key is the log and the key's hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ChainEnd(pub u64);

impl Row for ChainEnd {
    const KIND: Kind = Kind::Chain;
    const ORDERED: bool = false;
}

/// A summary of one log's annotations, by which most lookups are skipped.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Annotated {
    pub count: u64,
    /// No higher offset is annotated.
    pub last: u64,
    /// No higher offset has a history.
    pub last_history: u64,
}

fn chain_key(log: LogId, hash: KeyHash) -> [u64; 3] {
    [log.0, (hash >> 64) as u64, hash as u64]
}

/// The key of each message in a run. Empty if none has one.
pub(super) fn key_hashes(sizes: &[u32], mut contents: &[u8]) -> Vec<Option<KeyHash>> {
    let mut hashes = Vec::new();
    for (index, size) in sizes.iter().enumerate() {
        let content;
        (content, contents) = contents.split_at(*size as usize);
        if let Some(key) = message_key(content) {
            hashes.resize(sizes.len(), None);
            hashes[index] = Some(xxh3_128(key));
        }
    }
    hashes
}

impl Messages {
    fn link_mut(&mut self, log: LogId, offset: u64) -> io::Result<&mut KeyLink> {
        let annotation = self.annotations.get_mut([log.0, offset])?;
        annotation.and_then(|annotation| annotation.link.as_mut()).ok_or_else(|| inconsistent("a key chain is broken"))
    }

    /// Removes a message's annotation and its retry timer, and joins its neighbours in the chain of its key.
    pub fn remove_annotation(&mut self, log: LogId, offset: u64) -> io::Result<Option<Annotation>> {
        let Some(annotation) = self.annotations.remove([log.0, offset])? else { return Ok(None) };
        if let Some(at) = annotation.retry_at {
            self.timers.remove(TimerKey::retry(at, log, offset))?;
        }
        let Some(KeyLink { hash, previous, next, .. }) = annotation.link else { return Ok(Some(annotation)) };
        if previous != 0 {
            self.link_mut(log, previous)?.next = next;
        }
        if next != 0 {
            self.link_mut(log, next)?.previous = previous;
        } else if self.chains.remove(chain_key(log, hash))?.is_some() && previous != 0 {
            self.chains.insert(chain_key(log, hash), ChainEnd(previous));
        }
        Ok(Some(annotation))
    }
}

impl StateMachine {
    pub(super) fn annotation(&self, of: &Destination, offset: u64) -> io::Result<Option<Cow<'_, Annotation>>> {
        if offset > of.details().annotated.last {
            return Ok(None);
        }
        self.messages.annotations.get([of.log_id().0, offset])
    }

    pub(super) fn history(&self, of: &Destination, offset: u64) -> io::Result<Option<Box<History>>> {
        if offset > of.details().annotated.last_history {
            return Ok(None);
        }
        Ok(self.annotation(of, offset)?.and_then(|annotation| annotation.history.clone()))
    }

    /// Returns a message's annotation, which is added if it has none.
    pub(super) fn annotate(&mut self, key: u32, offset: u64) -> io::Result<&mut Annotation> {
        let log = self.registry.get(key).log_id();
        if self.annotation(self.registry.get(key), offset)?.is_none() {
            self.insert_annotation(key, offset, Annotation::default());
        }
        self.messages.annotations.get_mut([log.0, offset])?.ok_or_else(|| inconsistent("an annotation is missing"))
    }

    /// Returns a message's history, which is added if it has none.
    pub(super) fn history_mut(&mut self, key: u32, offset: u64) -> io::Result<&mut History> {
        let annotated = &mut self.destination_mut(key).details_mut().annotated;
        annotated.last_history = annotated.last_history.max(offset);
        Ok(self.annotate(key, offset)?.history.get_or_insert_default())
    }

    fn insert_annotation(&mut self, key: u32, offset: u64, annotation: Annotation) {
        let destination = self.destination_mut(key);
        let log = destination.log_id();
        let annotated = &mut destination.details_mut().annotated;
        (annotated.count, annotated.last) = (annotated.count.saturating_add(1), annotated.last.max(offset));
        self.messages.annotations.insert([log.0, offset], annotation);
    }

    /// Adds a message that was just appended to the chain of its key. Returns the offset of its predecessor, or 0.
    pub(super) fn link(&mut self, key: u32, offset: u64, hash: KeyHash, priority: u8) -> io::Result<u64> {
        let log = self.registry.get(key).log_id();
        let previous = match self.messages.chains.get_mut(chain_key(log, hash))? {
            Some(ChainEnd(last)) => std::mem::replace(last, offset),
            None => {
                self.messages.chains.insert(chain_key(log, hash), ChainEnd(offset));
                0
            }
        };
        if previous != 0 {
            self.messages.link_mut(log, previous)?.next = offset;
        }
        let link = Some(KeyLink { hash, previous, next: 0, priority });
        self.insert_annotation(key, offset, Annotation { link, ..Annotation::default() });
        Ok(previous)
    }

    /// Removes the annotations of messages that have left their log. In a queue, that releases their keys.
    pub(super) fn remove_annotations(&mut self, key: u32, removed: Located) -> io::Result<()> {
        let destination = self.registry.get(key);
        let (log, last) = (destination.log_id(), removed.last().min(destination.details().annotated.last));
        for offset in removed.first..=last {
            let Some(annotation) = self.messages.remove_annotation(log, offset)? else { continue };
            let details = self.destination_mut(key).details_mut();
            details.retrying = details.retrying.saturating_sub(annotation.retry_at.is_some().into());
            details.annotated.count = details.annotated.count.saturating_sub(1);
            if details.annotated.count == 0 {
                details.annotated = Annotated::default();
            }
            if let (Some(queue), Some(KeyLink { previous, next, .. })) = (&mut details.queue, annotation.link) {
                queue.blocked = queue.blocked.saturating_sub((previous != 0 || next != 0).into());
                if previous == 0 && next != 0 {
                    let priority = self.messages.link_mut(log, next)?.priority;
                    self.make_ready(key, priority, next..next + 1)?;
                }
            }
        }
        Ok(())
    }
}
