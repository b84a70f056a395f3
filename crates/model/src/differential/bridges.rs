//! Draws bridges, what their runners do, and the traffic and the operations that meet their ends.

use std::sync::Arc;

use bytes::Bytes;
use restante_proto::bridge::{
    Advance, Bridge, BridgeChange, BridgeIncident, BridgeReport, BridgeSource, BridgeTarget, BridgeWait,
    BridgeWaitReason, BufferPolicy, DestinationStatus, Direction, END_PREFIX, IncidentKind, Position, SourceStatus,
};
use restante_proto::messaging::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::messaging::sharing::{Address, LastValue, SendOptions, Target};
use restante_proto::queue::{Nack, QueueSetting, RateLimit};
use restante_proto::request::command::{Command, encode_content};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::request::run::SendGroup;
use restante_proto::security::access::AccessChange;
use restante_proto::security::ownership::SharedObject;
use restante_proto::{Id, Name, Offset, ProducerId, Sequence};

use super::commands::{DrawCommand, encode};
use super::draw::Draw;
use crate::state::valid_name;
use crate::{Destination, Owner, Role};

/// The kinds of command in a history with bridges, with their weights.
pub(super) const KINDS: [(usize, DrawCommand); 11] = [
    (4, |draw| draw.operate(draw.put_bridge(draw.bridge_name()))),
    (6, |draw| draw.operate(draw.change_bridge()?)),
    (5, |draw| draw.attach_buffer()),
    (5, |draw| draw.ack_buffer()),
    (4, |draw| draw.operate(draw.end_operation()?)),
    (4, |draw| draw.advance()),
    (6, |draw| draw.send_forwarded()),
    (6, |draw| draw.publish_value()),
    (6, |draw| draw.send_jobs()),
    (8, |draw| draw.flow_command()),
    (2, |draw| draw.operate(draw.source_operation())),
];

fn change(name: Name, change: BridgeChange) -> Operation {
    Operation::Bridge { name, change: Box::new(change) }
}

fn name_of(end: &Destination) -> Name {
    valid_name(&end.name[END_PREFIX.len()..])
}

impl Draw<'_> {
    /// An end of each kind, and a queue that some messages can never fit.
    pub(super) fn bridge_opening(&self) -> Vec<Operation> {
        let put = |name, direction, source, target| {
            change(valid_name(name), BridgeChange::Put(Bridge::new(valid_name("hub"), direction, source, target)))
        };
        let jobs = valid_name("jobs");
        let topics = BridgeSource::Topics(vec![self.filter(), self.filter()]);
        let mut operations = vec![
            put("out", Direction::Outbound, BridgeSource::Queue(jobs.clone()), BridgeTarget::Queue(jobs.clone())),
            put("up", Direction::Outbound, topics, BridgeTarget::Topics { strip: None, prefix: None }),
            change(valid_name("in@1"), BridgeChange::OpenEnd(None)),
            Operation::OpenProducer { name: valid_name("$bridge/in@1") },
            Operation::CreateQueue { queue: valid_name("small"), settings: vec![QueueSetting::MaxBytes(Some(800))] },
        ];
        operations.retain(|_| !self.dice.one_in(6));
        operations
    }

    fn bridge_name(&self) -> Name {
        self.dice.name(if self.dice.one_in(20) {
            &["no name", "a@b@c"]
        } else {
            &["out", "up", "down", "in@1", "out@2"]
        })
    }

    /// An end that satisfies `condition`.
    pub(super) fn end(&self, condition: impl Fn(&Destination) -> bool) -> Option<&Destination> {
        let mut ends = self.model.all(self.actor.namespace, Role::Client).filter(|it| it.bridge.is_some()).peekable();
        ends.peek()?;
        self.dice.choose(ends.filter(|it| condition(it)))
    }

    fn bridge_source(&self) -> BridgeSource {
        match self.dice.below(6) {
            0 => BridgeSource::Retained(self.log()),
            1..4 => BridgeSource::Queue(self.queue()),
            _ => BridgeSource::Topics(self.dice.some(|| self.filter())),
        }
    }

    /// Often a variation of the definition or the feed that the end has.
    fn put_bridge(&self, name: Name) -> Operation {
        let dice = self.dice;
        let end = self.model.bridge_end(self.actor.namespace, &name).and_then(|it| it.bridge.as_ref());
        let end = end.filter(|_| !dice.one_in(8));
        let old = end.and_then(|it| Some(&it.run.as_ref()?.definition));
        let feed = end.and_then(|it| Some(&it.source.as_ref()?.feed));
        let kept = old.map(|it| &it.source).or(feed.map(|it| &it.source));
        let source = match kept {
            Some(BridgeSource::Topics(_)) if self.flag() => BridgeSource::Topics(dice.some(|| self.filter())),
            kept => kept.cloned().unwrap_or_else(|| self.bridge_source()),
        };
        let has_topics = matches!(source, BridgeSource::Topics(_)) != dice.one_in(8);
        let target = match dice.below(6) {
            2.. if has_topics => BridgeTarget::Topics {
                strip: dice.one_in(10).then(|| valid_name("a")),
                prefix: dice.rarely(|| self.topic()),
            },
            0 => BridgeTarget::Topic(self.topic()),
            _ => BridgeTarget::Queue(self.queue()),
        };
        let is_outbound = end.map_or(!dice.one_in(3), |it| it.source.is_some());
        let direction = if is_outbound { Direction::Outbound } else { Direction::Inbound };
        let remote = valid_name(if dice.one_in(12) { "other" } else { "hub" });
        let new = Bridge {
            max_bytes: self.max_bytes(),
            when_full: if has_topics { dice.pick(&BufferPolicy::ALL) } else { BufferPolicy::Reject },
            ..Bridge::new(remote, direction, source, target)
        };
        let bridge = old.filter(|_| dice.one_in(4)).cloned().unwrap_or(new);
        if name.contains('@') != dice.one_in(20) {
            let feed = feed.filter(|_| dice.one_in(4)).cloned().unwrap_or_else(|| bridge.feed());
            return change(name, BridgeChange::OpenEnd(is_outbound.then_some(feed)));
        }
        change(name, BridgeChange::Put(bridge))
    }

    fn change_bridge(&self) -> Option<Operation> {
        let dice = self.dice;
        if let Some(end) = self.end(|it| it.source_end().is_some_and(|it| !it.uncopied.is_empty()))
            && dice.one_in(3)
        {
            return Some(change(name_of(end), BridgeChange::CopyLastValues));
        }
        if let Some(end) = self.end(|it| it.source_end().is_some_and(|it| it.reads_topic()))
            && dice.one_in(3)
        {
            return Some(change(name_of(end), self.commit()?));
        }
        let drawn = match dice.below(20) {
            0 => BridgeChange::Delete { force: false },
            1..4 => BridgeChange::Delete { force: true },
            4 => BridgeChange::StopFeed,
            5..9 => BridgeChange::SetPaused(self.flag()),
            9 => BridgeChange::CopyLastValues,
            10 => self.commit()?,
            _ => BridgeChange::Report(self.report()),
        };
        Some(change(self.bridge_name(), drawn))
    }

    fn commit(&self) -> Option<BridgeChange> {
        let log = self.existing(Role::Topic)?;
        Some(BridgeChange::Commit {
            up_to: Bookmark { log: log.id, after: self.offset(log) },
            missed: self.dice.below(3),
        })
    }

    fn report(&self) -> BridgeReport {
        let dice = self.dice;
        let count = || dice.below(4);
        let reason = dice.pick(&[BridgeWaitReason::Full, BridgeWaitReason::Unreachable]);
        BridgeReport {
            wait: dice.maybe(|| BridgeWait { reason, text: dice.pick(&["waits", "waits", "waits", "\n"]).to_owned() }),
            source: dice.maybe(|| SourceStatus {
                unsent: count(),
                oldest_age_ms: dice.maybe(count),
                ..Default::default()
            }),
            destination: dice.maybe(|| DestinationStatus { accepted: count(), ..Default::default() }),
            incident: dice.maybe(|| BridgeIncident { kind: IncidentKind::SourceReset, messages: count() }),
            gaps: count(),
        }
    }

    fn attach_buffer(&self) -> Option<Bytes> {
        let is_wanted = |end: &Destination| end.source_end().is_some() && end.connected_to().is_none();
        let end = self.end(|it| is_wanted(it) || self.dice.one_in(8))?;
        let source = ConsumerSource::Inbox { registration: None };
        let attach = Attach::new(self.request_id(), &end.name, source, Transport::Push(self.server()), 3);
        encode(attach.at(self.epoch(end)), &[])
    }

    fn ack_buffer(&self) -> Option<Bytes> {
        let end = self.end(|it| !it.messages.is_empty())?;
        let up_to = if self.flag() { self.offset(end) } else { end.end };
        let epoch = self.epoch(end);
        encode(Command::Ack { registration: end.id, epoch, up_to, ranges: vec![], request_id: None, name: None }, &[])
    }

    /// An operation that the other kinds of command would rarely aim at an end.
    fn end_operation(&self) -> Option<Operation> {
        let dice = self.dice;
        let end = self.end(|it| !it.messages.is_empty() || dice.one_in(3))?;
        let client = end.name.clone();
        Some(match dice.below(10) {
            0 => Operation::Purge(Address::Inbox(client)),
            1..3 => {
                Operation::Redrive { queue: self.model.dead_letter_queue(end), to: None, from: Offset(0), up_to: None }
            }
            3 => {
                let from = end.account.user.as_ref().map_or_else(|| self.user(), |it| it.name.clone());
                let objects = vec![SharedObject::Bridge(name_of(end))];
                Operation::Access(AccessChange::HandOver { from, to: self.user(), objects })
            }
            _ => {
                let nack = if self.flag() { self.nack() } else { Nack::DeadLetter { reason: "too large".to_owned() } };
                Operation::NackInbox {
                    client,
                    registration: end.id,
                    epoch: self.epoch(end),
                    offset: self.offset(end),
                    nack,
                }
            }
        })
    }

    /// Deletes last values, or changes the limits of a queue.
    fn source_operation(&self) -> Operation {
        let setting = match self.dice.below(6) {
            0..3 => return Operation::DeleteLastValues { filter: self.dice.name(&["a", "a.>", ">"]) },
            3 => QueueSetting::MaxBytes(self.dice.maybe(|| self.dice.pick(&[260, 270, 800]))),
            _ => QueueSetting::RateLimit(self.dice.maybe(|| RateLimit { count: 2, per_ms: 20, burst: 3 })),
        };
        Operation::UpdateQueue { queue: self.queue(), settings: vec![setting] }
    }

    /// A producer of an end, with a sequence to send and one to confirm.
    fn end_numbering(&self, condition: impl Fn(ProducerId) -> bool) -> Option<(ProducerId, Sequence, Sequence)> {
        let own = self.model.producers.iter().filter(|(id, it)| {
            it.owner == Owner::of(self.actor) && self.model.destinations[&it.sender].bridge.is_some() && condition(**id)
        });
        self.dice.choose(own).map(|(id, it)| (*id, Sequence(self.dice.mostly(it.last.0 + 1)), it.last))
    }

    /// Opens a producer of an end, or lets one take the position. A few are those of other clients.
    fn advance(&self) -> Option<Bytes> {
        let dice = self.dice;
        let numbering = if dice.one_in(12) { self.numbering() } else { self.end_numbering(|_| true) };
        let Some((producer, sequence, confirmed)) = numbering.filter(|_| !dice.one_in(6)) else {
            let end = self.end(|it| it.destination_end().is_some() || dice.one_in(8))?;
            return self.operate(Operation::OpenProducer { name: end.name.clone() });
        };
        let end = self.model.destinations[&self.model.producers[&producer].sender].destination_end();
        let current = end.and_then(|it| it.position).map(|it| it.bookmark);
        let bookmark = || Bookmark { log: Id(dice.below(2)), after: Offset(dice.below(4)) };
        let from = if dice.one_in(5) { dice.maybe(bookmark) } else { current };
        let bookmark = current.filter(|_| self.flag()).unwrap_or_else(bookmark);
        let position = Position { bookmark, newest: self.instant(), repeats_until: self.instant() };
        let to = Target::Position(Arc::new(Advance { from, to: position }));
        let options = if dice.one_in(20) { self.options() } else { SendOptions::default() };
        encode(Command::SendWithOptions { producer, sequence, confirmed, to, options }, &[])
    }

    /// A run from a destination end. Any of its messages may be rejected.
    fn send_forwarded(&self) -> Option<Bytes> {
        let dice = self.dice;
        let (producer, sequence, confirmed) =
            self.end_numbering(|id| !self.model.lacks_position(id) || dice.one_in(8))?;
        let limited =
            self.model.all(self.actor.namespace, Role::Queue).filter(|it| it.queue.settings.max_bytes.is_some());
        let queue = dice.choose(limited).map_or_else(|| self.queue(), |it| it.name.clone());
        let address = || if self.flag() { Address::Queue(queue.clone()) } else { Address::Topic(self.topic()) };
        let addresses = Vec::from_iter((0..dice.pick(&[1, 2, 3])).map(|_| address()));
        let options = || dice.rarely(|| Box::new(self.options()));
        let groups = Vec::from_iter(addresses.iter().map(|to| SendGroup {
            to: to.target(),
            count: dice.pick(&[1, 1, 3]),
            options: options(),
            keys: Vec::new(),
        }));
        let content = |_| if dice.one_in(4) { encode_content(&self.headers(), &[b'x'; 2000]) } else { self.content() };
        let contents = Vec::from_iter(groups.iter().flat_map(|group| 0..group.count).map(content));
        let sizes = contents.iter().map(|content| content.len() as u32).collect();
        encode(Command::SendBatch { producer, sequence, confirmed, groups, sizes }, &contents)
    }

    fn publish_value(&self) -> Option<Bytes> {
        let (producer, sequence, confirmed) = self.numbering()?;
        let topic = self.topic();
        let last_value = self.dice.maybe(|| LastValue::Set);
        let options = SendOptions { last_value, ..self.dice.rarely(|| self.options()).unwrap_or_default() };
        let to = Target::Topic(&topic);
        encode(Command::SendWithOptions { producer, sequence, confirmed, to, options }, &[self.content()])
    }

    pub(super) fn bridge_queries(&self) -> [Query; 2] {
        let after = self.dice.rarely(|| self.bridge_name());
        [Query::Bridge(self.bridge_name()), Query::Bridges { after, limit: self.limit() }]
    }
}
