//! Draws commands.

use std::sync::Arc;

use bytes::Bytes;
use restante_proto::messaging::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::messaging::internal::internal_request_id;
use restante_proto::messaging::retention::TieredObject;
use restante_proto::messaging::session::{QOS_HEADER, Replay, SessionChange, SessionSubscription, Source, Will};
use restante_proto::messaging::sharing::{
    AckAndSend, Address, Delivered, LastValue, ResultHeader, SendOptions, Target,
};
use restante_proto::queue::{PrefetchChange, Settlement, Tags};
use restante_proto::request::command::{Command, Headers, MESSAGE_GROUP, MESSAGE_KEY, TASK, encode_content};
use restante_proto::request::operation::Operation;
use restante_proto::request::run::{KeyHash, SendGroup};
use restante_proto::wire::frame;
use restante_proto::{Epoch, FeatureLevel, Name, Offset, ProducerId, Sequence, Tag, Time};

use super::draw::Draw;
use crate::state::{later, valid_name};
use crate::{Producer, Role};

/// Draws the payload of a command, unless what it refers to does not exist.
pub(super) type DrawCommand = fn(&Draw<'_>) -> Option<Bytes>;

/// The kinds of command, with their usual weights.
pub(super) const KINDS: [(usize, DrawCommand); 28] = [
    (14, |draw| draw.send_with_options()),
    (6, |draw| draw.send_plain()),
    (3, |draw| draw.ack_and_send()),
    (2, |draw| draw.producer_command()),
    (4, |draw| draw.ack()),
    (12, |draw| draw.settle()),
    (6, |draw| draw.send_jobs()),
    (2, |draw| draw.attach_worker()),
    (12, |draw| draw.flow_command()),
    (4, |draw| draw.operate(draw.job_operation())),
    (12, |draw| draw.operate(draw.incident_operation()?)),
    (3, |draw| draw.operate(draw.schedule_operation())),
    (6, |draw| draw.operate(draw.release_operation())),
    (4, |draw| encode(Command::AdvanceSchedule(draw.step()?), &[])),
    (7, |draw| draw.attach()),
    (2, |draw| draw.receive()),
    (4, |draw| draw.change_link()),
    (3, |draw| draw.open_session()),
    (7, |draw| draw.update_session()),
    (1, |draw| draw.server_command()),
    (6, |draw| draw.operate(draw.client_operation()?)),
    (3, |draw| draw.operate(draw.nack_inbox()?)),
    (6, |draw| draw.operate(draw.queue_operation()?)),
    (6, |draw| draw.operate(draw.topic_operation()?)),
    (3, |draw| draw.tier_messages()),
    (12, |draw| draw.suspension_command()),
    (1, |draw| draw.operate(draw.cluster_operation())),
    (4, |draw| draw.operate(Operation::Access(draw.access_change()))),
];

pub(super) fn encode(command: Command<'_>, contents: &[Bytes]) -> Option<Bytes> {
    Some([&frame::encode(&command)[..], &contents.concat()].concat().into())
}

impl Draw<'_> {
    pub(super) fn operate(&self, operation: Operation) -> Option<Bytes> {
        let id = self.request_id();
        encode(operation.command(if self.dice.one_in(5) { internal_request_id(id) } else { id }), &[])
    }

    fn tier_messages(&self) -> Option<Bytes> {
        let topics = self.model.destinations.values().filter(|it| it.role == Role::Topic);
        let topic = self.dice.choose(topics.filter(|it| it.tiered().count() < it.messages.size()))?;
        let local = Vec::from_iter(topic.messages.keys().skip(topic.tiered().count()).map(|offset| offset.0));
        let first = self.dice.mostly(local[0]);
        let last = self.dice.mostly(self.dice.pick(&local));
        let object = TieredObject { first: Offset(first), last: Offset(last), nonce: self.dice.below(1000) };
        encode(Command::TierMessages { log: self.model.id_base.strip(topic.id), object }, &[])
    }

    pub(super) fn headers(&self) -> Headers {
        let header = |name: &str| (name.to_owned(), self.dice.pick(&["x", "y"]).to_owned());
        let qos = self.dice.rarely(|| (QOS_HEADER.to_owned(), self.dice.pick(&["0", "0", "1"]).to_owned()));
        let group = self.dice.one_in(3).then(|| (MESSAGE_GROUP.to_owned(), self.dice.below(3).to_string()));
        let headers = [qos, self.dice.rarely(|| header("traceparent")), self.dice.maybe(|| header(MESSAGE_KEY)), group];
        headers.into_iter().flatten().chain(self.dice.rarely(|| self.task_header())).collect()
    }

    pub(super) fn content(&self) -> Bytes {
        encode_content(&self.headers(), self.dice.pick(&["1", "1", "22"]).as_bytes())
    }

    fn task_header(&self) -> (String, String) {
        (TASK.to_owned(), self.task().to_owned())
    }

    /// Few jobs have a key, so that many are ready together. A long payload is cut within a character in records and listings.
    pub(super) fn job_content(&self, is_plain: bool) -> Bytes {
        let mut headers = self.headers();
        headers.extend(self.dice.rarely(|| (MESSAGE_GROUP.to_owned(), "0".to_owned())));
        headers.retain(|(name, _)| !is_plain && (name == MESSAGE_GROUP || self.dice.one_in(4)));
        headers.extend(self.dice.maybe(|| self.task_header()));
        let payload = if self.dice.one_in(30) { "€".repeat(400) + "end" } else { "job".to_owned() };
        encode_content(&headers, payload.as_bytes())
    }

    /// A run for a queue.
    pub(super) fn send_jobs(&self) -> Option<Bytes> {
        let (producer, sequence, confirmed) = self.numbering()?;
        let queue = self.existing(Role::Queue)?;
        let count = self.dice.pick(&[1, 2, 5]);
        let is_plain = self.flag();
        let contents = Vec::from_iter((0..count).map(|_| self.job_content(is_plain)));
        let options = self.dice.rarely(|| Box::new(self.options()));
        let groups = vec![SendGroup { to: Target::Queue(&queue.name), count, options, keys: Vec::new() }];
        let sizes = contents.iter().map(|content| content.len() as u32).collect();
        encode(Command::SendBatch { producer, sequence, confirmed, groups, sizes }, &contents)
    }

    fn attach_worker(&self) -> Option<Bytes> {
        let queue = self.existing(Role::Queue)?;
        let transport = Transport::Push(self.server());
        let attach =
            Attach::new(self.request_id(), &queue.name, self.queue_source(), transport, self.dice.pick(&[1, 2, 4]));
        encode(attach.at(Epoch(0)), &[])
    }

    /// A producer with a sequence to send and one to confirm.
    pub(super) fn numbering(&self) -> Option<(ProducerId, Sequence, Sequence)> {
        let (id, Producer { last, .. }) = self.producer()?;
        Some((id, Sequence(self.dice.mostly(last.0 + 1)), Sequence(last.0.saturating_sub(self.dice.below(4)))))
    }

    fn last_value(&self) -> Option<LastValue> {
        self.dice.maybe(|| self.dice.pick(&[LastValue::Set, LastValue::Set, LastValue::Set, LastValue::Clear]))
    }

    /// The options that a result of an ack-and-send may have too.
    pub(super) fn options(&self) -> SendOptions {
        let dice = self.dice;
        let delay_ms = self.dice.rarely(|| self.millis()).unwrap_or(0);
        SendOptions {
            delay_ms,
            ttl_ms: dice.rarely(|| self.millis()).unwrap_or(0),
            deliver_at: (delay_ms == 0 && dice.one_in(8)).then(|| self.instant()),
            deadline: dice.one_in(10).then(|| later(self.model.now.elapsed, self.millis())),
            priority: dice.pick(&[0, 0, 0, 1, 3]),
            mandatory: dice.one_in(8),
            ..SendOptions::default()
        }
    }

    fn send_with_options(&self) -> Option<Bytes> {
        let (producer, sequence, confirmed) = self.numbering()?;
        let dice = self.dice;
        let address = self.address();
        let clients = dice.some(|| self.client());
        let mut options = self.options();
        let to =
            if dice.one_in(8) { Target::Clients(clients.iter().map(Name::as_str).collect()) } else { address.target() };
        options.last_value = self.last_value().filter(|_| matches!(to, Target::Topic(_)));
        options.idempotency_key = dice.rarely(|| dice.below(12).into());
        options.receipt = options.last_value.is_none() && options.idempotency_key.is_none() && self.flag();
        options.packet_id = dice.rarely(|| self.packet_id());
        encode(Command::SendWithOptions { producer, sequence, confirmed, to, options }, &[self.content()])
    }

    fn send_plain(&self) -> Option<Bytes> {
        let (producer, sequence, confirmed) = self.numbering()?;
        let dice = self.dice;
        let addresses = if self.flag() { vec![self.address()] } else { dice.some(|| self.address()) };
        if let [Address::Inbox(to)] = &addresses[..]
            && self.flag()
        {
            return encode(Command::Send { producer, sequence, confirmed, to }, &[self.content()]);
        }
        let mut groups = Vec::new();
        let mut contents = Vec::new();
        for address in &addresses {
            let count = dice.mostly(dice.pick(&[1, 1, 2, 3])) as usize % 8;
            let options = dice.rarely(|| Box::new(SendOptions { receipt: dice.one_in(4), ..self.options() }));
            let keys = dice.rarely(|| (0..count).map(|_| KeyHash(dice.below(12).into())).collect()).unwrap_or_default();
            groups.push(SendGroup { to: address.target(), count: count as u32, options, keys });
            contents.extend((0..count).map(|_| self.content()));
        }
        let sizes = contents.iter().map(|content| content.len() as u32).collect();
        encode(Command::SendBatch { producer, sequence, confirmed, groups, sizes }, &contents)
    }

    fn ack_and_send(&self) -> Option<Bytes> {
        let (producer, sequence, confirmed) = self.numbering()?;
        let ack = match self.dice.below(3) {
            0 => self.lease().map(|(consumer, tag)| Delivered::Lease { consumer, tag })?,
            1 => self.open_cursor().map(|(cursor, offset)| Delivered::Cursor { cursor, offset })?,
            _ => self.inbox().map(|it| Delivered::Inbox {
                client: it.name.clone(),
                registration: it.id,
                epoch: self.epoch(it),
                offset: self.offset(it),
            })?,
        };
        let contents = self.dice.some(|| self.content());
        let result = |content: &Bytes| ResultHeader {
            to: self.address(),
            options: self.options(),
            content_bytes: content.len() as u32,
        };
        let to = Target::AckAndSend(Arc::new(AckAndSend { ack, results: contents.iter().map(result).collect() }));
        let options = SendOptions { idempotency_key: self.dice.rarely(|| 0), ..SendOptions::default() };
        encode(Command::SendWithOptions { producer, sequence, confirmed, to, options }, &contents)
    }

    fn producer_command(&self) -> Option<Bytes> {
        let (producer, sequence, confirmed) = self.numbering()?;
        let command = match self.dice.below(6) {
            0 => Command::Confirm { producer, confirmed },
            1 => Command::DenySends {
                producer,
                sequence,
                confirmed,
                count: self.dice.below(3) as u32,
                rejection: restante_proto::SendRejection::PermissionDenied,
            },
            2 => Command::Tick,
            3 => {
                // The same send every time, so that its idempotency key finds a duplicate.
                let options = SendOptions { idempotency_key: Some(99), ..SendOptions::default() };
                let send = Command::SendWithOptions { producer, sequence, confirmed, to: Target::Broadcast, options };
                return encode(send, &[encode_content(&Headers::new(), b"")]);
            }
            _ => Command::CollectReceipts {
                producer,
                up_to: self.dice.near(self.model.producers[&producer].last_receipt),
            },
        };
        encode(command, &[])
    }

    fn ack(&self) -> Option<Bytes> {
        let client = self.inbox()?;
        let registration = client.id;
        let epoch = self.epoch(client);
        let first = self.offset(client);
        let (up_to, ranges) = self.dice.pick(&[(first, vec![]), (Offset(0), vec![(first, Offset(first.0 + 1))])]);
        let request_id = self.dice.maybe(|| self.request_id());
        let name = self.dice.maybe(|| client.name.as_str());
        encode(Command::Ack { registration, epoch, up_to, ranges, request_id, name }, &[])
    }

    fn settle(&self) -> Option<Bytes> {
        let (consumer, mut first) = self.lease()?;
        let mut settlements = Vec::new();
        let started = Tag(self.dice.near(first.0));
        for _ in 0..self.dice.pick(&[1, 1, 2]) {
            let settlement = self.settlement();
            let is_single = matches!(settlement, Settlement::Complete(_) | Settlement::Progress(_));
            let last = Tag(if is_single { self.dice.mostly(first.0) } else { first.0 + self.dice.pick(&[0, 0, 2]) });
            settlements.push((Tags { first, last }, settlement));
            first = Tag(last.0 + 1);
        }
        let revision = self.dice.near(self.model.consumers[&consumer].prefetch_revision.saturating_add(1));
        let prefetch = self.dice.rarely(|| PrefetchChange { revision, prefetch: self.limit() });
        encode(Command::Settle { request_id: self.request_id(), consumer, started, settlements, prefetch }, &[])
    }

    fn receive(&self) -> Option<Bytes> {
        let request_id = self.request_id();
        let queue = &self.queue();
        let lease_ms = self.dice.maybe(|| self.millis());
        let max_messages = self.limit();
        let max_bytes = self.dice.pick(&[0, 18, 1000]);
        encode(
            Command::Receive {
                request_id,
                queue,
                max_messages,
                max_bytes,
                lease_ms,
                label: self.label(),
                connection: None,
            },
            &[],
        )
    }

    fn queue_source(&self) -> ConsumerSource {
        let lease_ms = self.dice.maybe(|| self.millis());
        ConsumerSource::Queue {
            lease_ms,
            reports_starts: self.flag(),
            shares_process: self.flag(),
            label: self.label(),
            confirms_stops: self.flag(),
        }
    }

    fn transport(&self) -> Transport<'static> {
        let server = self.server();
        self.dice.pick(&[Transport::Push(server), Transport::Push(server), Transport::Poll, Transport::Stream(server)])
    }

    fn attach(&self) -> Option<Bytes> {
        let (name, source, transport, epoch) = match self.dice.below(3) {
            0 => (self.queue(), self.queue_source(), Transport::Push(self.server()), Epoch(0)),
            1 => {
                let client = self.inbox()?;
                let source = ConsumerSource::Inbox { registration: self.dice.maybe(|| client.id) };
                (client.name.clone(), source, self.transport(), self.epoch(client))
            }
            _ => {
                let log = self.existing(Role::Topic)?;
                let cursor = self.cursor();
                let epoch = log.topic.cursors.get(&cursor).map_or(Epoch(0), |cursor| cursor.epoch);
                (log.name.clone(), ConsumerSource::Cursor { cursor, start: self.start() }, Transport::Poll, epoch)
            }
        };
        encode(Attach::new(self.request_id(), &name, source, transport, self.dice.below(4) as u32).at(epoch), &[])
    }

    /// Loses, detaches or resumes a consumer.
    fn change_link(&self) -> Option<Bytes> {
        let (consumer, progress, source) = match self.flag() {
            true => self.lease().map(|(consumer, tag)| (consumer, tag.0, self.queue_source()))?,
            false => self.inbox().map(|it| (it.id, self.offset(it).0, ConsumerSource::Inbox { registration: None }))?,
        };
        let (place, link, attachment) = self.model.link(consumer)?;
        let command = match self.dice.below(3) {
            0 => Command::ConsumerLost { link, server: attachment.server.as_ref()?, closed_by_client: self.flag() },
            1 => Command::Detach {
                request_id: self.request_id(),
                consumer,
                epoch: link.epoch,
                delivered: self.dice.maybe(|| progress),
            },
            _ => Command::Attach(Attach {
                expected: link.epoch,
                resumes: self.dice.maybe(|| consumer),
                connection: self.dice.near(link.connection.into()) as u32,
                ..Attach::new(attachment.request.as_ref()?.id, place.address.name()?, source, self.transport(), 2)
            }),
        };
        encode(command, &[])
    }

    fn open_session(&self) -> Option<Bytes> {
        let name = self.client();
        let expiry_ms = self.dice.maybe(|| self.millis());
        let session = self.model.inbox(self.actor.namespace, &name).and_then(|it| self.model.sessions.get(&it.id));
        let will =
            Will { topic: self.topic(), last_value: self.last_value(), ttl_ms: self.millis(), delay_ms: self.millis() };
        let (will, content) = self.dice.maybe(|| (Box::new(will), self.content())).unzip();
        let source = ConsumerSource::Session { is_clean: self.dice.one_in(4), expiry_ms, will };
        let attach = Attach::new(self.request_id(), &name, source, Transport::Push(self.server()), self.limit());
        encode(attach.at(Epoch(session.map_or(0, |session| session.producer.0))), content.as_slice())
    }

    fn packet_id(&self) -> u16 {
        self.dice.below(3) as u16
    }

    fn update_session(&self) -> Option<Bytes> {
        let dice = self.dice;
        let client = self.inbox()?;
        let session = self.model.sessions.get(&client.id)?;
        let source = match dice.below(6) {
            0 => Source::Queue(self.queue()),
            1 | 2 => Source::Group { name: valid_name("g"), filter: dice.name(&["a", "a.>"]) },
            _ => Source::Topics(self.filter()),
        };
        let change = match dice.below(10) {
            0 => SessionChange::Unsubscribe(dice.choose(session.subscriptions.keys().cloned()).unwrap_or(source)),
            1 => {
                let includes_parent = self.flag();
                let other = (valid_name("a.>"), self.topic());
                let unfinished = session.replays.iter().next().filter(|_| !dice.one_in(4));
                let (filter, from) = unfinished.map_or(other, |(filter, from)| (filter.clone(), from.clone()));
                SessionChange::ContinueReplay { filter, includes_parent, from }
            }
            2 => SessionChange::Progress {
                released: dice.some(|| self.packet_id()),
                delivered: dice.some(|| (self.offset(client), self.packet_id())),
                completed: dice.some(|| self.packet_id()),
            },
            3 => SessionChange::Close {
                expiry_ms: dice.maybe(|| self.millis()),
                publishes_will: self.flag(),
                failed_at: self.flag().then(|| Time(self.model.now.elapsed.0.saturating_sub(self.millis()))),
                delivered: self.offset(client),
            },
            4 | 5 => self.lease().map(|(consumer, tag)| SessionChange::Claim { source, consumer, tag })?,
            _ => SessionChange::Subscribe {
                source,
                subscription: SessionSubscription {
                    includes_parent: self.flag(),
                    when_full: self.when_full(),
                    is_at_most_once: dice.one_in(4),
                    options: dice.below(3),
                },
                replay: dice.pick(&[Replay::Always, Replay::IfNew, Replay::Never]),
            },
        };
        encode(Command::UpdateSession { request_id: self.request_id(), producer: session.producer, change }, &[])
    }

    fn server_command(&self) -> Option<Bytes> {
        let level = self.dice.pick(&[FeatureLevel::OLDEST_SERVED, FeatureLevel::SUPPORTED]);
        let until = Time(self.dice.near(self.model.now.elapsed.0));
        let command = match self.dice.below(8) {
            7 => Command::DeclareKey(self.dice.pick(&[[1; 32], [2; 32]])),
            6 => Command::DeclareZone { zone: self.dice.pick(&[None, Some("east"), Some("west"), Some("no zone")]) },
            0 => Command::DeclareFeatureLevel { supported: level },
            1 => Command::RaiseFeatureLevel { level },
            2 | 3 => Command::Join {
                server: self.server(),
                address: self.dice.pick(&["a:1", "b:1", ""]),
                disk: self.dice.below(3).into(),
            },
            _ => Command::ReassignClients { from: self.server(), to: self.dice.some(|| self.server()), until },
        };
        encode(command, &[])
    }
}
