//! Turns random numbers into commands. There are few names and small limits, so that the commands collide. References
//! to existing objects are resolved against the model.

use std::sync::Arc;

use bytes::Bytes;
use restante_proto::command::{Command, MESSAGE_KEY, encode_content};
use restante_proto::consumer::{Attach, ConsumerSource, Link, Transport};
use restante_proto::limits::MESSAGE_OVERHEAD_BYTES;
use restante_proto::operation::Operation;
use restante_proto::queue::{Nack, QueueSetting, RetrySetting, Settlement, Tags};
use restante_proto::quota::ClusterQuota;
use restante_proto::retention::{Bookmark, OpenCursor, Retention, Start};
use restante_proto::sharing::{
    AckAndSend, Address, Delivered, InboxSettings, Overflow, ResultHeader, SendOptions, Target, WhenFull,
};
use restante_proto::{Epoch, Id, Name, Offset, RequestId, Sequence, Tag, Time, Timestamp, samples};

use super::commands::name;
use super::consumers::Consumer;
use super::model::Model;

pub const CLIENTS: [&str; 2] = ["a", "b"];
pub const TOPICS: [&str; 2] = ["t.x", "t.y"];
const QUEUES: [&str; 8] = ["p", "p", "p", "p", "q", "q", "p.dlq", "a.inbox.dlq"];
const FILTERS: [&str; 3] = ["t.x", "t.y", "t.*"];
const CURSORS: [&str; 2] = ["c", "d"];
const SERVER: &str = "server";

/// A source of choices. Once it is used up, every choice is the first one.
#[derive(Debug, Clone, Copy)]
pub struct Dice(pub u128);

impl Dice {
    /// A number below `limit`.
    pub fn below(&mut self, limit: u64) -> u64 {
        let choice = self.0 % u128::from(limit);
        self.0 /= u128::from(limit);
        choice as u64
    }

    pub fn one_in(&mut self, times: u64) -> bool {
        self.below(times) == times - 1
    }

    pub fn pick<T: Clone>(&mut self, choices: &[T]) -> T {
        choices[self.below(choices.len() as u64) as usize].clone()
    }

    fn millis(&mut self) -> u64 {
        self.pick(&[1, 10, 30, 100])
    }

    fn sometimes<T>(&mut self, one_in: u64, value: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.one_in(one_in).then(|| value(self))
    }

    fn queue(&mut self) -> Name {
        name(self.pick(&QUEUES))
    }

    fn topic(&mut self) -> Name {
        name(TOPICS[usize::from(self.one_in(4))])
    }

    fn target(&mut self) -> Target<'static> {
        match self.below(8) {
            0..=3 => Target::Queue(self.pick(&QUEUES)),
            4 => Target::Client(self.pick(&CLIENTS)),
            _ => Target::Topic(TOPICS[usize::from(self.one_in(4))]),
        }
    }

    fn address(&mut self) -> Address {
        match self.target() {
            Target::Queue(queue) => Address::Queue(name(queue)),
            Target::Client(client) => Address::Inbox(name(client)),
            _ => Address::Topic(self.topic()),
        }
    }

    fn content(&mut self, is_keyed: bool) -> Bytes {
        let key = self.pick(&[None, Some("k"), Some("k"), Some("l")]).filter(|_| is_keyed);
        let headers = Vec::from_iter(key.map(|key| (MESSAGE_KEY.to_owned(), key.to_owned())));
        encode_content(&headers, self.pick(&["", "x", "yz", "a longer payload"]).as_bytes())
    }

    fn options(&mut self, now: u64) -> SendOptions {
        SendOptions {
            ttl_ms: self.sometimes(4, Self::millis).unwrap_or(0),
            delay_ms: self.sometimes(4, Self::millis).unwrap_or(0),
            deadline: self.sometimes(16, |dice| Time(now + dice.pick(&[0, 20]))),
            priority: self.pick(&[0, 0, 1, 3]),
            mandatory: self.one_in(4),
            ..SendOptions::default()
        }
    }

    fn nack(&mut self) -> Nack {
        match self.below(6) {
            0 => Nack::Release,
            1 => Nack::DeadLetter { reason: "poison".into() },
            _ => Nack::Retry {
                delay_ms: self.pick(&[None, None, Some(0), Some(20)]),
                error: self.sometimes(2, |_| "failed".into()),
            },
        }
    }

    fn overflow(&mut self) -> Overflow {
        self.pick(&[Overflow::Reject, Overflow::DropOldest])
    }

    fn when_full(&mut self) -> WhenFull {
        self.pick(&[WhenFull::Skip, WhenFull::Skip, WhenFull::Reject])
    }

    fn max_messages(&mut self) -> Option<u64> {
        self.sometimes(2, |dice| 1 + dice.below(12))
    }

    /// A limit at which the contents decide whether the last message fits.
    fn max_bytes(&mut self) -> Option<u64> {
        self.sometimes(2, |dice| (1 + dice.below(12)) * (MESSAGE_OVERHEAD_BYTES + 12))
    }

    fn retry_setting(&mut self) -> RetrySetting {
        match self.below(5) {
            0 | 1 => RetrySetting::MaxAttempts(self.pick(&[None, Some(1), Some(2), Some(3)])),
            2 => RetrySetting::BackoffMs(self.pick(&[0, 5, 20])),
            3 => RetrySetting::MaxBackoffMs(self.millis()),
            _ => RetrySetting::DeadLetterQueue(self.sometimes(2, Self::queue)),
        }
    }

    fn queue_settings(&mut self) -> Vec<QueueSetting> {
        let setting = |dice: &mut Self| match dice.below(10) {
            0 => QueueSetting::LeaseMs(dice.pick(&[0, 10, 50, 5000])),
            1 => QueueSetting::GraceMs(dice.pick(&[0, 20, 5000])),
            2 => QueueSetting::TtlMs(dice.sometimes(2, |dice| 2 * dice.millis())),
            3 => QueueSetting::MaxMessages(dice.max_messages()),
            4 => QueueSetting::MaxBytes(dice.max_bytes()),
            5 => QueueSetting::Overflow(dice.overflow()),
            6 => QueueSetting::Paused(dice.one_in(3)),
            _ => QueueSetting::Retry(dice.retry_setting()),
        };
        (0..self.below(4)).map(|_| setting(self)).collect()
    }
}

/// The kinds of command in a history, with their usual weights.
pub const KINDS: [(Kind, u64); 13] = [
    (Kind::Run, 6),
    (Kind::Send, 8),
    (Kind::KeyedSend, 1),
    (Kind::AckAndSend, 3),
    (Kind::Settle, 8),
    (Kind::Consumer, 4),
    (Kind::Configure, 4),
    (Kind::Remove, 2),
    (Kind::Delete, 1),
    (Kind::Inbox, 4),
    (Kind::Topic, 2),
    (Kind::Cursor, 2),
    (Kind::Repeat, 1),
];

#[derive(Debug, Clone, Copy)]
pub enum Kind {
    Run,
    Send,
    KeyedSend,
    AckAndSend,
    Settle,
    Consumer,
    Configure,
    Remove,
    Delete,
    Inbox,
    Topic,
    Cursor,
    Repeat,
}

/// What the clients of a history remember.
#[derive(Debug, Default)]
pub struct Clients {
    /// The id of their only producer, without the cluster's id base, and its last sequence.
    pub producer: Id,
    pub sequence: u64,
    last_request: RequestId,
    operations: Vec<Command<'static>>,
}

impl Clients {
    pub fn request_id(&mut self) -> RequestId {
        self.last_request += 1;
        self.last_request
    }

    pub fn operate(&mut self, operation: Operation) -> Command<'static> {
        self.operations.push(Command::Operate { request_id: self.last_request + 1, operation: operation.clone() });
        Command::Operate { request_id: self.request_id(), operation }
    }

    /// The commands with which every history starts.
    pub fn opening(&mut self) -> Vec<Command<'static>> {
        let settings =
            vec![QueueSetting::LeaseMs(60), QueueSetting::GraceMs(20), QueueSetting::Retry(RetrySetting::BackoffMs(5))];
        let mut operations = Vec::from(
            ["p", "q"].map(|queue| Operation::CreateQueue { queue: name(queue), settings: settings.clone() }),
        );
        operations.push(Operation::Subscribe {
            subscriber: Address::Queue(name("q")),
            filter: name("t.*"),
            when_full: WhenFull::Skip,
        });
        operations.push(Operation::SetRetention { topic: name(TOPICS[0]), retention: Some(Retention::default()) });
        let clients = CLIENTS.map(|name| samples::register(self.request_id(), name, SERVER));
        operations.into_iter().map(|operation| self.operate(operation)).chain(clients).collect()
    }

    /// A command of this kind with its content, unless the model has nothing that it could refer to.
    pub fn command(&mut self, kind: Kind, dice: &mut Dice, model: &Model) -> Option<(Command<'static>, Bytes)> {
        let command = match kind {
            Kind::Run | Kind::Send | Kind::KeyedSend | Kind::AckAndSend => return self.send(kind, dice, model),
            Kind::Settle => self.settle(dice, model)?,
            Kind::Consumer => self.consumer(dice, model)?,
            Kind::Configure => self.operate(match dice.below(8) {
                0 | 1 => Operation::CreateQueue { queue: dice.queue(), settings: dice.queue_settings() },
                2 => Operation::Subscribe {
                    subscriber: Address::Queue(dice.queue()),
                    filter: name(dice.pick(&FILTERS)),
                    when_full: dice.when_full(),
                },
                3 if dice.one_in(2) => Operation::Unsubscribe {
                    subscriber: Address::Queue(dice.queue()),
                    filter: name(dice.pick(&FILTERS)),
                },
                3 => Operation::UpdateQuotas(vec![ClusterQuota::IdempotencyWindowMs(dice.pick(&[20, 1000]))]),
                _ => Operation::UpdateQueue { queue: dice.queue(), settings: dice.queue_settings() },
            }),
            Kind::Remove => self.operate(removal(dice, model)),
            Kind::Delete => match dice.below(4) {
                0 => self.operate(Operation::DeleteQueue { queue: dice.queue() }),
                1 => self.operate(Operation::SetRetention { topic: dice.topic(), retention: None }),
                2 => samples::delete_topic(self.request_id(), dice.pick(&TOPICS)),
                _ => samples::deregister(self.request_id(), dice.pick(&CLIENTS), None),
            },
            Kind::Inbox => self.inbox(dice, model),
            Kind::Topic => {
                let (max_age_ms, last_per_key) = (dice.sometimes(3, |dice| 2 * dice.millis()), dice.one_in(2));
                let retention = Retention {
                    max_age_ms,
                    max_messages: dice.max_messages(),
                    max_bytes: dice.max_bytes(),
                    last_per_key,
                };
                self.operate(Operation::SetRetention { topic: dice.topic(), retention: Some(retention) })
            }
            Kind::Cursor => cursor_command(dice, model, |operation| self.operate(operation)),
            Kind::Repeat => self.operations.iter().rev().nth(dice.below(8) as usize)?.clone(),
        };
        Some((command, Bytes::new()))
    }

    fn send(&mut self, kind: Kind, dice: &mut Dice, model: &Model) -> Option<(Command<'static>, Bytes)> {
        let (producer, sequence, confirmed) =
            (model.base.apply(self.producer), Sequence(self.sequence + 1), Sequence(self.sequence));
        let (to, options, contents) = match kind {
            Kind::Run => {
                let (to, is_keyed) = (dice.target(), dice.one_in(2));
                let contents: Vec<Bytes> = (0..=dice.below(6)).map(|_| dice.content(is_keyed)).collect();
                let sizes: Vec<u32> = contents.iter().map(|content| content.len() as u32).collect();
                self.sequence += sizes.len() as u64;
                return Some((
                    Command::SendBatch { producer, sequence, confirmed, to, sizes },
                    contents.concat().into(),
                ));
            }
            Kind::KeyedSend => {
                let options = SendOptions { idempotency_key: Some(dice.below(3).into()), ..SendOptions::default() };
                (Target::Queue(if dice.one_in(4) { "q" } else { "p" }), options, vec![Dice(0).content(false)])
            }
            Kind::AckAndSend => {
                let (ack, mut results, mut contents) = (delivered(dice, model)?, Vec::new(), Vec::new());
                for _ in 0..dice.below(4) {
                    let (to, options, content) = (dice.address(), dice.options(model.time), dice.content(true));
                    results.push(ResultHeader { to, options, content_bytes: content.len() as u32 });
                    contents.push(content);
                }
                (Target::AckAndSend(Arc::new(AckAndSend { ack, results })), SendOptions::default(), contents)
            }
            _ => {
                let to = if dice.one_in(16) { Target::Broadcast } else { dice.target() };
                (to, SendOptions { receipt: dice.one_in(2), ..dice.options(model.time) }, vec![dice.content(true)])
            }
        };
        self.sequence += 1;
        Some((Command::SendWithOptions { producer, sequence, confirmed, to, options }, contents.concat().into()))
    }

    fn settle(&mut self, dice: &mut Dice, model: &Model) -> Option<Command<'static>> {
        let (consumer, mut first) = lease(dice, model)?;
        let mut settlements = Vec::new();
        for _ in 0..=dice.below(3) {
            let tags = Tags { first: Tag(first), last: Tag(first + dice.pick(&[0, 0, 1, 4])) };
            first = tags.last.0 + 1 + dice.below(2);
            let settlement = match dice.below(8) {
                0..=2 => Settlement::Ack,
                3 => Settlement::Extend { lease_ms: dice.pick(&[None, Some(0), Some(200)]) },
                _ => Settlement::Nack(dice.nack()),
            };
            settlements.push((tags, settlement));
        }
        let (consumer, started) = (model.base.apply(consumer.id), Tag(dice.below(first + 1)));
        Some(Command::Settle { request_id: self.request_id(), consumer, started, settlements })
    }

    fn consumer(&mut self, dice: &mut Dice, model: &Model) -> Option<Command<'static>> {
        let (choice, queue, prefetch) = (dice.below(12), dice.pick(&QUEUES), dice.pick(&[1, 1, 2, 3, 8]));
        let (request_id, server, lease_ms) = (self.request_id(), SERVER, dice.sometimes(3, |dice| 3 * dice.millis()));
        let consume = |request_id, connection, resumes, reports_starts| {
            Command::Attach(Attach {
                resumes,
                connection,
                ..Attach::new(
                    request_id,
                    queue,
                    ConsumerSource::Queue { lease_ms, reports_starts },
                    Transport::Push(server),
                    prefetch,
                )
            })
        };
        let receive =
            |request_id, max_bytes| Command::Receive { request_id, queue, max_messages: prefetch, max_bytes, lease_ms };
        match choice {
            0..=2 => return Some(consume(request_id, 1, None, !dice.one_in(3))),
            3 | 4 => return Some(receive(request_id, dice.pick(&[0, 40, 1000]))),
            5 if dice.one_in(2) => {
                return Some(Command::ReassignClients { from: server, to: vec!["other"], until: Time(u64::MAX) });
            }
            _ => {}
        }
        let (known, tag) = lease(dice, model)?;
        let (consumer, connection) = (model.base.apply(known.id), known.connection);
        Some(match choice {
            5 => receive(known.request_id, 1000),
            6 | 7 => {
                consume(known.request_id, connection + dice.pick(&[1, 1, 0]), dice.sometimes(2, |_| consumer), true)
            }
            8 | 9 => Command::Detach { request_id, consumer, epoch: Epoch(0), delivered: Some(dice.below(tag + 2)) },
            _ => {
                let connection = connection.saturating_sub(dice.one_in(4).into());
                Command::ConsumerLost {
                    link: Link { consumer, epoch: Epoch(0), connection },
                    server,
                    closed_by_client: dice.one_in(2),
                }
            }
        })
    }

    fn inbox(&mut self, dice: &mut Dice, model: &Model) -> Command<'static> {
        let (client, request_id) = (dice.pick(&CLIENTS), self.request_id());
        let Some(log) = model.logs.get(&Address::Inbox(name(client))) else {
            return samples::register(self.request_id(), client, SERVER);
        };
        let (registration, epoch) = (model.base.apply(log.id), Epoch(log.epoch + u64::from(dice.one_in(16))));
        let offset = Offset(log.floor() + dice.pick(&[1, 1, 2, 3]));
        match dice.below(12) {
            0 => samples::set_inbox(
                request_id,
                client,
                InboxSettings { overflow: dice.overflow(), max_bytes: dice.max_bytes(), ..InboxSettings::default() },
            ),
            1 => samples::subscribe(request_id, client, dice.pick(&FILTERS), dice.when_full()),
            2 | 3 => {
                self.operate(Operation::UpdateInboxRetry { client: name(client), settings: vec![dice.retry_setting()] })
            }
            4 | 5 => Attach::new(request_id, client, ConsumerSource::Inbox { registration: None }, Transport::Poll, 2)
                .at(Epoch(log.epoch)),
            6 => Command::Detach { request_id, consumer: registration, epoch, delivered: Some(offset.0 - 1) },
            7 => Command::Ack {
                registration,
                epoch,
                up_to: offset,
                ranges: Vec::new(),
                request_id: Some(request_id),
                name: Some(client),
            },
            _ => self.operate(Operation::NackInbox {
                client: name(client),
                registration,
                epoch,
                offset,
                nack: dice.nack(),
            }),
        }
    }
}

/// A consumer and one of its tags. The lease is usually running.
fn lease<'a>(dice: &mut Dice, model: &'a Model) -> Option<(&'a Consumer, u64)> {
    let mut consumers: Vec<&Consumer> =
        model.consumers.iter().filter(|consumer| consumer.is_remembered(model.time)).collect();
    let is_stale = dice.one_in(5);
    consumers.retain(|consumer| is_stale || !consumer.running().is_empty());
    let consumer = (!consumers.is_empty()).then(|| dice.pick(&consumers))?;
    Some((
        consumer,
        if is_stale { 1 + dice.below(consumer.leases.len() as u64 + 1) } else { dice.pick(&consumer.running()).0 },
    ))
}

/// A cursor, usually under its current epoch, and an offset near its position.
fn open_cursor(dice: &mut Dice, model: &Model) -> (OpenCursor, Offset) {
    let (topic, name) = (dice.topic(), name(dice.pick(&CURSORS)));
    let cursor = model
        .logs
        .get(&Address::Topic(topic.clone()))
        .and_then(|log| log.cursors.get(&name))
        .copied()
        .unwrap_or_default();
    let epoch = Epoch(model.base.apply(cursor.epoch).0 + u64::from(dice.one_in(8)));
    (OpenCursor { topic, name, epoch }, Offset(cursor.position + dice.below(3)))
}

fn delivered(dice: &mut Dice, model: &Model) -> Option<Delivered> {
    Some(match dice.below(4) {
        0 => {
            let client = name(dice.pick(&CLIENTS));
            let log = model.logs.get(&Address::Inbox(client.clone()))?;
            let (epoch, offset) =
                (Epoch(log.epoch + u64::from(dice.one_in(8))), Offset((log.floor() + dice.below(3)).max(1)));
            Delivered::Inbox { client, registration: model.base.apply(log.id), epoch, offset }
        }
        1 => {
            let (cursor, offset) = open_cursor(dice, model);
            Delivered::Cursor { cursor, offset }
        }
        _ => lease(dice, model)
            .map(|(consumer, tag)| Delivered::Lease { consumer: model.base.apply(consumer.id), tag: Tag(tag) })?,
    })
}

fn removal(dice: &mut Dice, model: &Model) -> Operation {
    let queue = dice.queue();
    let floor = model.logs.get(&Address::Queue(queue.clone())).map_or(0, |log| log.floor());
    match dice.below(8) {
        0 => Operation::Purge(dice.address()),
        1 | 2 => Operation::DeleteMessage { queue, id: None, offset: Offset(floor + dice.below(8)) },
        3 => Operation::CancelScheduled { to: dice.address(), id: None },
        4 if !model.delayed.is_empty() => {
            let delayed = dice.pick(&model.delayed);
            let id = Id(delayed.message.id.0 + u64::from(dice.one_in(4)));
            Operation::CancelScheduled { to: delayed.to, id: Some(model.base.apply(id)) }
        }
        5 => {
            let to = Some(dice.queue()).filter(|to| *to != queue);
            Operation::Redrive {
                queue,
                to,
                from: Offset(floor + dice.below(4)),
                up_to: Some(Offset(floor + dice.below(8))),
            }
        }
        _ => Operation::Redrive {
            queue: name(dice.pick(&["p.dlq", "q.dlq", "a.inbox.dlq", "q"])),
            to: None,
            from: Offset(0),
            up_to: None,
        },
    }
}

fn cursor_command(
    dice: &mut Dice,
    model: &Model,
    operate: impl FnOnce(Operation) -> Command<'static>,
) -> Command<'static> {
    let (cursor, offset) = open_cursor(dice, model);
    let log = model.logs.get(&Address::Topic(cursor.topic.clone())).map_or(Id(0), |log| model.base.apply(log.id));
    let start = match dice.below(5) {
        0 => Start::Earliest,
        1 => Start::Latest,
        2 => Start::Offset(offset),
        3 => Start::Time(Timestamp(model.time.saturating_sub(dice.below(200)))),
        _ => Start::Bookmark(Bookmark { log: Id(log.0 + u64::from(dice.one_in(4))), after: offset }),
    };
    operate(match dice.below(8) {
        0..=2 => {
            let topic = TOPICS.into_iter().find(|topic| **topic == *cursor.topic).expect("it was drawn from these");
            let expected = dice.pick(&[cursor.epoch, cursor.epoch, Epoch(0)]);
            // The ids repeat for a while, and are apart from those of other requests.
            let request_id = u64::MAX - model.requests.len() as u64 / 16 - dice.below(3);
            return Attach::cursor(request_id.into(), topic, cursor.name, start).at(expected);
        }
        3 | 4 => Operation::MoveCursor { topic: cursor.topic, name: cursor.name, to: start },
        5 => Operation::DeleteCursor { topic: cursor.topic, name: cursor.name },
        _ => Operation::CommitCursor { cursor, up_to: offset, close: dice.one_in(4) },
    })
}
