//! Retained topics and their named cursors.
//!
//! A retained topic has a log that gets a copy of every publish, like one more subscriber. Readers do not change it:
//! only its limits remove messages (see [`crate::review`]).

use std::collections::BTreeMap;
use std::io;

use restante_proto::consumer::{Attach, Attached};
use restante_proto::limits::CURSORS_MAX;
use restante_proto::operation::Outcome;
use restante_proto::retention::{Bookmark, OpenCursor, Retention, Start};
use restante_proto::{Epoch, ErrorCode, Name, NamespaceId, Offset, Time, Timestamp};
use serde::{Deserialize, Serialize};

use super::StateMachine;
use super::actor::{Acting, Principal};
use super::annotations::KeyHash;
use super::apply::{CommandContext, EffectSink, RequestError};
use super::attachment::{Admission, Attachment};
use super::checkpoint::DirtyKey;
use super::effect::Effect;
use super::log::{Located, LogId};
use super::meter::Meter;
use super::receipts::ReleaseReason;
use super::registry::{Destination, Role};

/// What a retained topic has in addition to its log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct RetainedTopic {
    pub retention: Retention,
    /// The highest offset that the age limit, a size limit or a purge has removed.
    pub trimmed: u64,
    /// Messages from this offset on may still be replaced ones, because `last_per_key` was just turned on.
    pub compact_from: Option<u64>,
}

/// A named position in a retained topic.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct Cursor {
    /// Its consumers have processed the offsets up to and including this one.
    pub position: u64,
    /// The id of the command that last opened or moved it, without the cluster's id base. So no epoch is used twice,
    /// even if the cursor is deleted or restored.
    pub epoch: u64,
    /// The consumer that has attached under `epoch`, until it closes the cursor.
    pub consumer: Option<Attachment>,
    /// The first user who opened it. No other can.
    pub owner: Option<Principal>,
    pub last_seen: Time,
    pub meter: Meter,
}

impl Cursor {
    /// Number of messages in `topic` after the cursor, or an upper bound if some were replaced or have expired.
    pub fn lag(&self, topic: &Destination) -> u64 {
        let log = &topic.inbox.log;
        log.end().saturating_sub(self.position.max(log.floor())).min(log.len())
    }
}

/// All cursors, by their topic's log and their name.
#[derive(Debug, Default)]
pub(super) struct Cursors {
    pub by_log: BTreeMap<LogId, BTreeMap<Name, Cursor>>,
    pub count: u64,
}

impl Cursors {
    pub fn get(&self, log: LogId, name: &str) -> Option<&Cursor> {
        self.by_log.get(&log)?.get(name)
    }

    /// Returns a cursor, which is added if it is missing.
    pub fn entry(&mut self, log: LogId, name: &Name) -> &mut Cursor {
        self.by_log.entry(log).or_default().entry(name.clone()).or_insert_with(|| {
            self.count += 1;
            Cursor::default()
        })
    }

    fn remove(&mut self, log: LogId, name: &str) -> Option<Cursor> {
        let cursors = self.by_log.get_mut(&log)?;
        let removed = cursors.remove(name)?;
        if cursors.is_empty() {
            self.by_log.remove(&log);
        }
        self.count -= 1;
        Some(removed)
    }
}

impl Destination {
    pub fn topic(&self) -> Option<&RetainedTopic> {
        self.details().topic.as_ref()
    }
}

impl StateMachine {
    pub(super) fn topic_log(&self, namespace: NamespaceId, topic: &str) -> Result<u32, ErrorCode> {
        self.registry.topic_key(namespace, topic).ok_or(ErrorCode::NotRetained)
    }

    pub(super) fn set_retention(
        &mut self,
        context: CommandContext<'_>,
        name: &Name,
        retention: Option<Retention>,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let namespace = context.namespace();
        let Some(retention) = retention else {
            self.topics.id_of(namespace, name).ok_or(ErrorCode::NoSuchTopic)?;
            self.remove_topic_log(namespace, name, emit)?;
            return Ok(Outcome::Done);
        };
        retention.check()?;
        if self.registry.topic_key(namespace, name).is_none() {
            self.check_storage(namespace)?;
        }
        self.ensure_topic(context, name)?;
        let key = self
            .registry
            .topic_key(namespace, name)
            .unwrap_or_else(|| self.add_destination(context.id, Role::Topic, namespace, name.clone()));
        let topic = self.destination_mut(key).details_mut().topic.get_or_insert_default();
        if retention.last_per_key != topic.retention.last_per_key {
            topic.compact_from = retention.last_per_key.then_some(0);
        }
        topic.retention = retention;
        self.review_later(key);
        Ok(Outcome::Done)
    }

    /// Deletes a topic's retained messages and cursors, if it has any.
    pub(super) fn remove_topic_log(
        &mut self,
        namespace: NamespaceId,
        name: &str,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let Some(key) = self.registry.topic_key(namespace, name) else { return Ok(()) };
        let log = self.registry.get(key).log_id();
        for name in self.cursors.by_log.remove(&log).unwrap_or_default().into_keys() {
            self.cursors.count -= 1;
            self.changes.touch(DirtyKey::Cursor(log, name));
        }
        self.remove_destination(key, emit).map(drop)
    }

    /// Links messages that were just appended to a topic's log to their keys. They are linked even if the topic keeps
    /// every message, so that it can change to keeping the last of each key.
    pub(super) fn retain_published(&mut self, key: u32, new: Located, keys: &[Option<KeyHash>]) -> io::Result<()> {
        let replaces = self.registry.get(key).topic().is_some_and(|topic| topic.retention.last_per_key);
        for (offset, hash) in new.offsets().zip(keys) {
            let previous = hash.map_or(Ok(0), |hash| self.link(key, offset, hash, 0))?;
            if replaces && previous != 0 {
                self.remove_first(key, previous, previous, Some(ReleaseReason::Replaced))?;
            }
        }
        self.review_later(key);
        Ok(())
    }

    /// The offset after which a read from `start` begins.
    pub(super) fn resolve_start(&self, key: u32, start: Start) -> Result<u64, RequestError> {
        let Destination { id, inbox, .. } = self.registry.get(key);
        let after = match start {
            Start::Earliest => inbox.log.floor(),
            Start::Latest => inbox.end(),
            Start::Offset(offset) => offset.0.saturating_sub(1),
            Start::Time(instant) => self.last_offset_before(key, instant)?,
            Start::Bookmark(Bookmark { log, after }) if log == *id => after.0,
            Start::Bookmark(_) => return Err(ErrorCode::LogReplaced.into()),
        };
        if after > inbox.end() {
            return Err(ErrorCode::OffsetOutOfRange { end: Offset(inbox.end()) }.into());
        }
        Ok(after)
    }

    /// Finds where the messages from `instant` on begin, by binary search. If UTC was stepped back over `instant`, there
    /// are two such places, and it finds one of them.
    fn last_offset_before(&self, key: u32, instant: Timestamp) -> io::Result<u64> {
        let log = &self.registry.get(key).inbox.log;
        let (mut low, mut high) = (log.floor(), log.end());
        while low < high {
            let middle = low + (high - low) / 2;
            match log.first(&self.messages.spans, middle + 1, high)? {
                Some(found) if self.messages.runs.get(found.span.run)?.visible_since() < instant => low = found.last(),
                _ => high = middle,
            }
        }
        Ok(low)
    }

    /// Attaches the consumer of a cursor, which is created at `start` if it is missing.
    pub(super) fn attach_cursor(
        &mut self,
        context: CommandContext<'_>,
        attach: &Attach<'_>,
        new: Attachment,
        (name, start): (&Name, Start),
        emit: EffectSink<'_>,
    ) -> Result<Attached, RequestError> {
        let key = self.topic_log(context.namespace(), attach.name)?;
        let topic = self.registry.get(key);
        let cursor = self.cursors.get(topic.log_id(), name);
        if !context.acting.may_use(cursor.and_then(|cursor| cursor.owner)) {
            return Err(ErrorCode::NotOwner.into());
        }
        let epoch = Epoch(cursor.map_or(0, |cursor| self.id_base.apply(restante_proto::Id(cursor.epoch)).0));
        match (new.admit(attach, epoch, cursor.and_then(|cursor| cursor.consumer.as_ref()))?, cursor) {
            (Admission::Resumed, Some(cursor)) => Ok(Attached::exclusive(topic.id, epoch, 0, Offset(cursor.position))),
            _ => self.place_cursor(context, key, (name, start), Some(new), emit),
        }
    }

    /// Gives a cursor of the topic at `key` a new epoch. It moves to `start` if it is new or gets no `consumer`.
    pub(super) fn place_cursor(
        &mut self,
        context: CommandContext<'_>,
        key: u32,
        (name, start): (&Name, Start),
        consumer: Option<Attachment>,
        emit: EffectSink<'_>,
    ) -> Result<Attached, RequestError> {
        let opens = consumer.is_some();
        let (id, log) = (self.registry.get(key).id, self.registry.get(key).log_id());
        let position = match self.cursors.get(log, name) {
            Some(cursor) if opens => cursor.position,
            None if self.cursors.count >= CURSORS_MAX => {
                return Err(ErrorCode::TooManyCursors { limit: CURSORS_MAX }.into());
            }
            _ => self.resolve_start(key, start)?,
        };
        let cursor = self.cursors.entry(log, name);
        (cursor.position, cursor.epoch, cursor.consumer, cursor.last_seen) =
            (position, context.id.0, consumer, self.time);
        cursor.owner = cursor.owner.or(context.acting.as_owner().filter(|_| opens));
        self.changes.touch(DirtyKey::Cursor(log, name.clone()));
        emit(Effect::Changed { id });
        let epoch = Epoch(self.id_base.apply(context.id).0);
        Ok(Attached::exclusive(id, epoch, 0, Offset(position)))
    }

    /// The user who owns a cursor, if it exists and has an owner.
    pub fn cursor_owner(&self, namespace: NamespaceId, topic: &str, name: &str) -> Option<Principal> {
        self.cursors.get(self.registry.get(self.registry.topic_key(namespace, topic)?).log_id(), name)?.owner
    }

    /// Checks that a cursor is the actor's and has not been fenced. Returns its topic's key and its position.
    pub(super) fn check_cursor(&self, acting: &Acting, open: &OpenCursor) -> Result<(u32, u64), ErrorCode> {
        let key = self.topic_log(acting.actor.namespace, &open.topic)?;
        let cursor = self.cursors.get(self.registry.get(key).log_id(), &open.name).ok_or(ErrorCode::NoSuchCursor)?;
        match cursor.epoch == self.id_base.strip(restante_proto::Id(open.epoch.0)).0 {
            _ if !acting.may_use(cursor.owner) => Err(ErrorCode::NotOwner),
            true => Ok((key, cursor.position)),
            false if cursor.consumer.is_some() => Err(ErrorCode::CursorTaken),
            false => Err(ErrorCode::CursorMoved),
        }
    }

    pub(super) fn commit_cursor(
        &mut self,
        context: CommandContext<'_>,
        open: &OpenCursor,
        up_to: Offset,
        close: bool,
    ) -> Result<Outcome, ErrorCode> {
        let (key, position) = self.check_cursor(context.acting, open)?;
        let (log, end) = (self.registry.get(key).log_id(), Offset(self.registry.get(key).inbox.end()));
        if up_to > end {
            return Err(ErrorCode::OffsetOutOfRange { end });
        }
        let cursor = self.cursors.entry(log, &open.name);
        cursor.meter.end(self.time, ReleaseReason::Acked, up_to.0.saturating_sub(position));
        (cursor.position, cursor.last_seen) = (position.max(up_to.0), self.time);
        cursor.consumer.take_if(|_| close);
        self.changes.touch(DirtyKey::Cursor(log, open.name.clone()));
        Ok(Outcome::Done)
    }

    pub(super) fn delete_cursor(
        &mut self,
        namespace: NamespaceId,
        topic: &str,
        name: &Name,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, ErrorCode> {
        let destination = self.registry.get(self.topic_log(namespace, topic)?);
        self.cursors.remove(destination.log_id(), name).ok_or(ErrorCode::NoSuchCursor)?;
        self.changes.touch(DirtyKey::Cursor(destination.log_id(), name.clone()));
        emit(Effect::Changed { id: destination.id });
        Ok(Outcome::Done)
    }
}
