//! Checks what a retained topic keeps, and what its readers get.
//!
//! * Ordered: publishers and readers agree on the message at each offset, and a producer's messages keep their order.
//! * Deduplicated: a message has one offset, and a reader gets it once.
//! * Honest: a reader starts where it asked to. It skips a message only if it is told that it missed it, or if a later
//!   one with the same key replaced it.
//! * Durable: no message is removed before a limit requires it.
//! * Bounded: no message is kept after that.

use std::collections::BTreeMap;

use restante_proto::retention::Retention;

use super::{Found, Guarantee, Read, Request, Topic};
use crate::checkers::calls::{Call, Moment, Register};
use crate::checkers::tolerance::Tolerance;
use crate::history::{ReadFrom, TopicRequest};
use crate::plan::EPOCH_MS;

struct Log {
    messages: BTreeMap<u64, Message>,
    /// The id of the message at each offset that a publisher or a reader has seen.
    offsets: BTreeMap<u64, u64>,
    retention: Register<Retention>,
    tolerance: Tolerance,
}

#[derive(Clone, Copy)]
struct Message {
    call: Call,
    producer: u64,
    key: Option<u8>,
    offset: Option<u64>,
}

pub(super) fn check(topic: &Topic, found: &mut Found) {
    let log = Log::read(topic, found);
    let mut last_offsets = BTreeMap::new();
    for (id, message) in &log.messages {
        if let Some(offset) = message.offset
            && last_offsets.insert(message.producer, offset).is_some_and(|last| last > offset)
        {
            found.push((Guarantee::Ordered, format!("message {id} at offset {offset} overtook one of its producer")));
        }
    }
    let removed: BTreeMap<u64, Moment> = log.offsets.keys().map(|offset| (*offset, log.removed_by(*offset))).collect();
    for (id, request) in &topic.requests {
        if let (TopicRequest::Count, Some(count)) = (request.kind, request.value) {
            let mut possible = log.retention.possible(request.call.invoked, request.call.confirmed);
            if possible.all(|retention| retention.max_messages.is_some_and(|max| count > max)) {
                let text = format!("the topic holds {count} messages at {}, over its limit", request.call.confirmed);
                found.push((Guarantee::Bounded, text));
            }
        }
        log.check_reader(*id, request, found);
        if let Some(read) = request.reads.iter().find(|read| removed[&read.offset] < request.call.invoked) {
            let (offset, at) = (read.offset, removed[&read.offset]);
            let text = format!("reader {id} got offset {offset}, which had to be removed at {at}, before it opened");
            found.push((Guarantee::Bounded, text));
        }
    }
}

impl Log {
    fn read(topic: &Topic, found: &mut Found) -> Self {
        let (retention, tolerance) = (Register::new(Retention::default()), topic.tolerance);
        let mut log = Self { messages: BTreeMap::new(), offsets: BTreeMap::new(), retention, tolerance };
        for (id, Request { kind, call, value, .. }) in &topic.requests {
            match *kind {
                TopicRequest::Retain(retention) => log.retention.write(*call, retention),
                TopicRequest::Publish { producer, key } if !call.is_rejected => {
                    log.messages.insert(*id, Message { call: *call, producer, key, offset: None });
                    value.iter().for_each(|offset| log.place(*id, *offset, found));
                }
                _ => {}
            }
        }
        for read in topic.requests.values().flat_map(|request| &request.reads) {
            log.place(read.message, read.offset, found);
        }
        log
    }

    /// Records that a publisher or a reader saw the message `id` at `offset`.
    fn place(&mut self, id: u64, offset: u64, found: &mut Found) {
        let other = *self.offsets.entry(offset).or_insert(id);
        if other != id {
            found.push((Guarantee::Ordered, format!("offset {offset} holds both message {other} and message {id}")));
        }
        match self.messages.get_mut(&id).map(|message| *message.offset.get_or_insert(offset)) {
            None => {
                found.push((Guarantee::Honest, format!("offset {offset} holds message {id}, which was not stored")))
            }
            Some(other) if other != offset => {
                found.push((Guarantee::Deduplicated, format!("message {id} is at both offset {other} and {offset}")));
            }
            Some(_) => {}
        }
    }

    fn at(&self, offset: u64) -> Option<&Message> {
        self.messages.get(self.offsets.get(&offset)?)
    }

    /// The messages that may have been stored after `offset` by the moment `now`.
    fn after(&self, offset: u64, now: Moment) -> impl Iterator<Item = &Message> {
        self.messages.values().filter(move |it| it.call.may_precede(now) && it.offset.is_none_or(|it| it > offset))
    }

    /// Whether a later message may have replaced the one at `offset` by `now`. Any may replace an unknown message.
    fn may_be_replaced(&self, offset: u64, now: Moment) -> bool {
        let (key, since) = self.at(offset).map_or((None, Moment::START), |it| (Some(it.key), it.call.invoked));
        self.retention.possible(since, now).any(|retention| retention.last_per_key)
            && self.after(offset, now).any(|later| later.key.is_some() && key.is_none_or(|key| key == later.key))
    }

    /// Whether a limit may have removed or replaced the message at `offset` by `now`.
    fn may_be_gone(&self, offset: u64, now: Moment) -> bool {
        let since = self.at(offset).map_or(Moment::START, |message| message.call.invoked);
        let age_ms = now.ms.saturating_sub(since.ms).saturating_add(self.tolerance.early_ms);
        let later = self.after(offset, now).count() as u64;
        let exceeds = |limits: Retention| {
            limits.max_age_ms.is_some_and(|max| age_ms >= max) || limits.max_messages.is_some_and(|max| later >= max)
        };
        self.retention.possible(since, now).any(exceeds) || self.may_be_replaced(offset, now)
    }

    /// When the message at `offset` was certainly gone: each publish enforces the age limit, and replaces its key.
    fn removed_by(&self, offset: u64) -> Moment {
        let Some(message) = self.at(offset) else { return Moment::NEVER };
        let removes = |later: &&Message| {
            let stored_ms = message.call.confirmed.ms.saturating_add(self.tolerance.late_ms);
            let age_ms = later.call.invoked.ms.saturating_sub(stored_ms);
            self.retention.possible(later.call.invoked, later.call.confirmed).all(|limits| {
                limits.max_age_ms.is_some_and(|max| age_ms > max)
                    || limits.last_per_key && message.key.is_some() && message.key == later.key
            })
        };
        let later = self.after(offset, Moment::NEVER).filter(|later| later.call.is_done());
        later.filter(removes).map(|later| later.call.confirmed).min().unwrap_or(Moment::NEVER)
    }

    fn check_reader(&self, id: u64, reader: &Request, found: &mut Found) {
        let Some(first) = reader.reads.first() else { return };
        let mut position = match (reader.kind, reader.value) {
            (TopicRequest::Read(ReadFrom::Offset(offset)), _) => offset - 1,
            (TopicRequest::OpenCursor(_), Some(after)) => after,
            (TopicRequest::Read(from), _) => {
                self.check_start(id, from, reader.call, *first, found);
                first.offset.saturating_sub(1 + first.missed)
            }
            _ => return,
        };
        for Read { at, offset, missed, .. } in &reader.reads {
            let Some(gap) = offset.checked_sub(position + 1) else {
                return found
                    .push((Guarantee::Deduplicated, format!("reader {id} got offset {offset} after {position}")));
            };
            if *missed > gap {
                let text =
                    format!("reader {id} is told that it missed {missed} offsets between {position} and {offset}");
                return found.push((Guarantee::Honest, text));
            }
            if let Some(silent) = (position + 1 + missed..*offset).find(|it| !self.may_be_replaced(*it, *at)) {
                found.push((
                    Guarantee::Honest,
                    format!("reader {id} skipped offset {silent} at {at} without being told"),
                ));
            }
            if let Some(early) = (position + 1..=position + missed).find(|it| !self.may_be_gone(*it, *at)) {
                found.push((
                    Guarantee::Durable,
                    format!("offset {early} was removed by {at}, before any limit applied"),
                ));
            }
            position = *offset;
        }
    }

    /// Checks the `first` message of a reader whose start the cluster resolved during the call `open`.
    fn check_start(&self, id: u64, from: ReadFrom, open: Call, first: Read, found: &mut Found) {
        // Whether a message is certainly before the start, and whether it is certainly after it.
        let sides = |message: &Message| match from {
            ReadFrom::Latest => (message.call.confirmed < open.invoked, open.confirmed < message.call.invoked),
            ReadFrom::Time(unix_ms) => {
                let (Tolerance { early_ms, late_ms }, start_ms) = (self.tolerance, unix_ms.saturating_sub(EPOCH_MS));
                let is_older = message.call.confirmed.ms.saturating_add(early_ms) < start_ms;
                let is_newer = start_ms.saturating_add(late_ms) < message.call.invoked.ms;
                (is_older && message.call.confirmed < open.invoked, is_newer)
            }
            _ => (false, true),
        };
        if self.at(first.offset).is_some_and(|message| sides(message).0) {
            found.push((
                Guarantee::Honest,
                format!("reader {id} got offset {}, which is before {from:?}", first.offset),
            ));
        }
        let is_due = |offset: &u64| self.at(*offset).is_some_and(|message| sides(message).1);
        if let Some(offset) = (1..first.offset).filter(is_due).find(|offset| !self.may_be_gone(*offset, first.at)) {
            let text = format!("reader {id} started at {from:?}, but did not get offset {offset} by {}", first.at);
            found.push((Guarantee::Durable, text));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::Script;
    use super::*;
    use crate::history::TopicEvent;

    const NONE: Retention = Retention { max_age_ms: None, max_messages: None, max_bytes: None, last_per_key: false };
    const TWO: Retention = Retention { max_messages: Some(2), ..NONE };
    const YOUNG: Retention = Retention { max_age_ms: Some(1500), ..NONE };
    const COMPACTED: Retention = Retention { last_per_key: true, ..NONE };

    /// Publishes offsets 1 to 3 with the keys 1, 2 and 1, a second apart. A reader then is told that it missed
    /// `missed`, and gets `offsets`.
    fn reads(retention: Retention, from: ReadFrom, missed: u64, offsets: &[u64]) -> Script {
        let mut script = Script::new(check);
        script.call(TopicRequest::Retain(retention), None);
        let messages = [(1, 1), (2, 2), (3, 1)].map(|(offset, key)| {
            script.wait(1000).call(TopicRequest::Publish { producer: 0, key: Some(key) }, Some(offset))
        });
        let reader = script.call(TopicRequest::Read(from), None);
        script.write(TopicEvent::Missed { reader, count: missed });
        for offset in offsets {
            script.write(TopicEvent::Read { reader, offset: *offset, message: messages[*offset as usize - 1] });
        }
        script
    }

    #[test]
    fn reader_has_no_duplicate_and_no_unexplained_gap() {
        let from = ReadFrom::Offset(1);
        reads(NONE, from, 0, &[1, 2, 3]).expect(None);
        reads(NONE, from, 0, &[1, 2, 2]).expect(Some("got offset 2 after 2"));
        reads(TWO, from, 1, &[2, 3]).expect(None);
        reads(TWO, from, 0, &[2, 3]).expect(Some("without being told"));
        reads(TWO, from, 2, &[2, 3]).expect(Some("missed 2 offsets"));
        reads(COMPACTED, from, 0, &[2, 3]).expect(None);
        reads(COMPACTED, from, 0, &[3]).expect(Some("skipped offset 2"));
    }

    #[test]
    fn nothing_is_removed_early() {
        reads(YOUNG, ReadFrom::Earliest, 0, &[2, 3]).expect(None);
        reads(YOUNG, ReadFrom::Earliest, 0, &[3]).expect(Some("did not get offset 2"));
        reads(TWO, ReadFrom::Offset(1), 2, &[3]).expect(Some("offset 2 was removed"));
    }

    #[test]
    fn limits_are_enforced() {
        for retention in [YOUNG, COMPACTED] {
            reads(retention, ReadFrom::Earliest, 0, &[1]).expect(Some("had to be removed"));
        }
        let mut script = reads(TWO, ReadFrom::Latest, 0, &[]);
        script.call(TopicRequest::Count, Some(3));
        script.expect(Some("over its limit"));
    }

    #[test]
    fn reader_starts_where_it_asked_to() {
        let time = ReadFrom::Time(EPOCH_MS + 1500);
        reads(NONE, time, 0, &[2, 3]).expect(None);
        reads(NONE, time, 0, &[1]).expect(Some("which is before"));
        reads(NONE, time, 0, &[3]).expect(Some("did not get offset 2"));
        reads(NONE, ReadFrom::Latest, 0, &[3]).expect(Some("which is before"));
    }

    #[test]
    fn readers_agree_on_offsets() {
        let mut script = reads(NONE, ReadFrom::Latest, 0, &[]);
        let message = script.call(TopicRequest::Publish { producer: 1, key: None }, Some(3));
        script.expect(Some("holds both"));
        let reader = script.call(TopicRequest::Read(ReadFrom::Offset(4)), None);
        script.write(TopicEvent::Read { reader, offset: 4, message });
        script.expect(Some("at both offset"));
    }
}
