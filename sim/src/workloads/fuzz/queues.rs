//! The fuzzer's frames for queues, retained topics, cursors and scheduled messages.
//!
//! All durations are short, so that their timers fire within a run and the cluster becomes idle afterwards.

use std::sync::Arc;

use bytes::BytesMut;
use rand::RngExt;
use rand::seq::IndexedRandom;
use restante_proto::client::{REQUEST_KIND, Reply, Request};
use restante_proto::command::Command;
use restante_proto::consumer::{Attach, ConsumerSource, Transport};
use restante_proto::operation::Operation;
use restante_proto::query::{Answer, Query};
use restante_proto::queue::{Nack, QueueSetting, RetrySetting, Settlement, Tags};
use restante_proto::retention::{Bookmark, OpenCursor, Retention, Start};
use restante_proto::sharing::{AckAndSend, Address, Delivered, Overflow, ResultHeader, SendOptions, Target};
use restante_proto::{ConsumerId, Epoch, ErrorCode, Id, Name, Offset, RequestId, Tag, Timestamp, frame};
use restante_runtime as runtime;

use super::{FILTERS, KnownClient, NAMES, TOPICS, pick, push_recent, random_options, when_full};
use crate::rng::SeededRng;

/// The first is listed twice, so that it is busy. The last is its default dead-letter queue.
pub(super) const QUEUES: [&str; 4] = ["fuzz1", "fuzz1", "fuzz.jobs", "fuzz1.dlq"];
const CURSORS: [&str; 2] = ["one", "two"];
/// Offsets are drawn up to this one.
const OFFSET_MAX: u64 = 6;

/// Recently seen ids of queue consumers, cursors and scheduled messages, newest last.
#[derive(Debug, Default)]
pub(super) struct Queues {
    /// Each consumer with the request that added it and its last tag.
    consumers: Vec<(ConsumerId, RequestId, u64)>,
    /// Counts the `Attach` commands.
    connection: u32,
    /// The cursors that were requested, with epoch 0 until the request is answered.
    cursors: Vec<(RequestId, OpenCursor)>,
    bookmarks: Vec<Bookmark>,
    scheduled: Vec<(Address, Id)>,
}

impl Queues {
    pub fn take(&mut self, reply: &Reply) {
        match reply {
            Reply::Attached { request_id, attached } if attached.link.is_queue() => {
                push_recent(&mut self.consumers, (attached.link.consumer, *request_id, 0))
            }
            Reply::Leased { consumer, deliveries, .. } => {
                let last = deliveries.last().map_or(0, |(tag, run)| tag.0 + run.count() as u64 - 1);
                self.consumers.iter_mut().filter(|known| known.0 == *consumer).for_each(|known| known.2 = last);
            }
            Reply::Attached { request_id, attached } => {
                for (_, cursor) in self.cursors.iter_mut().filter(|(asked, _)| asked == request_id) {
                    cursor.epoch = attached.link.epoch;
                    push_recent(&mut self.bookmarks, attached.bookmark());
                }
            }
            Reply::Rejected { request_id: Some(request_id), error_code: ErrorCode::EpochMismatch { current } } => {
                self.cursors
                    .iter_mut()
                    .filter(|(asked, _)| asked == request_id)
                    .for_each(|(_, it)| it.epoch = *current);
            }
            Reply::Answer { answer, .. } => match &**answer {
                Answer::Read { next, .. } => push_recent(&mut self.bookmarks, *next),
                Answer::Scheduled { items, .. } => {
                    items.iter().for_each(|item| push_recent(&mut self.scheduled, (item.to.clone(), item.id)));
                }
                _ => {}
            },
            _ => {}
        }
    }

    /// Appends a command of a queue consumer that is connected to `server`.
    pub fn put_consumer_command(
        &mut self,
        random: &mut SeededRng,
        new_id: RequestId,
        server: &str,
        frames: &mut BytesMut,
    ) {
        let (consumer, first_id, last_tag) = self.consumer(random);
        let (request_id, started) = (new_id, Tag(random.random_range(0..=last_tag + 1)));
        let command = match random.random_range(0..10) {
            choice if choice < 3 || self.consumers.is_empty() => {
                self.connection += 1;
                let resumes = Some(consumer).filter(|_| random.random_bool(0.3));
                Command::Attach(Attach {
                    resumes,
                    connection: if random.random_bool(0.9) { self.connection } else { 1 },
                    ..Attach::new(
                        if resumes.is_some() { first_id } else { new_id },
                        pick(random, &QUEUES),
                        ConsumerSource::Queue {
                            lease_ms: random.random_bool(0.8).then(|| random.random_range(300..3000)),
                            reports_starts: random.random(),
                        },
                        Transport::Push(server),
                        random.random_range(1..5),
                    )
                })
            }
            3 => Command::Detach { request_id, consumer, epoch: Epoch(0), delivered: Some(started.0) },
            _ => {
                let mut below = last_tag.saturating_sub(random.random_range(1..5));
                let settlements = (0..random.random_range(0..3)).map(|_| {
                    let first = below + random.random_range(1..=2);
                    below = first + random.random_range(0..2);
                    let settlement = match random.random_range(0..5) {
                        0 | 1 => Settlement::Ack,
                        2 | 3 => Settlement::Nack(nack(random)),
                        _ => Settlement::Extend { lease_ms: maybe(random, 3000) },
                    };
                    (Tags { first: Tag(first), last: Tag(below) }, settlement)
                });
                Command::Settle { request_id, consumer, started, settlements: settlements.collect() }
            }
        };
        command.put(frames, &[]);
    }

    /// An operation. It leaves the idempotency window alone, which the other workloads rely on.
    pub fn operation(&mut self, random: &mut SeededRng, request_id: RequestId, known: KnownClient) -> Command<'static> {
        let (queue, topic, name) = (named(random, &QUEUES), named(random, &TOPICS), named(random, &CURSORS));
        let filter = if random.random() { topic.clone() } else { named(random, &FILTERS) };
        let (client, registration, epoch) = (named(random, &[known.name]), known.registration, Epoch(known.epoch));
        let operation = match random.random_range(0..30) {
            0..7 => Operation::CreateQueue { queue, settings: several(random, queue_setting) },
            7..10 => Operation::UpdateQueue { queue, settings: several(random, queue_setting) },
            10 => Operation::DeleteQueue { queue },
            11 => Operation::Purge(address(random)),
            12 => {
                Operation::DeleteMessage { queue, id: random.random_bool(0.1).then_some(Id(7)), offset: offset(random) }
            }
            13 | 14 => {
                let to = random.random_bool(0.5).then(|| named(random, &QUEUES));
                let up_to = random.random_bool(0.5).then(|| offset(random));
                Operation::Redrive { queue, to, from: Offset(random.random_range(0..3)), up_to }
            }
            15 | 16 => Operation::Subscribe { subscriber: Address::Queue(queue), filter, when_full: when_full(random) },
            17 => Operation::Unsubscribe { subscriber: Address::Queue(queue), filter },
            18 => Operation::UpdateInboxRetry { client, settings: several(random, retry_setting) },
            19 | 20 => {
                let offset = Offset(random.random_range(0..=known.offset + 1));
                Operation::NackInbox { client, registration, epoch, offset, nack: nack(random) }
            }
            21..24 => {
                let retention = Retention {
                    max_age_ms: maybe(random, 3000),
                    max_messages: maybe(random, 5),
                    max_bytes: maybe(random, 2000),
                    last_per_key: random.random(),
                };
                Operation::SetRetention { topic, retention: random.random_bool(0.9).then_some(retention) }
            }
            24 | 25 => {
                let topic = pick(random, &TOPICS);
                let known = self.cursors.iter().rfind(|(_, it)| *it.topic == *topic && it.name == name);
                let epoch = known.map_or(Epoch(0), |(_, it)| it.epoch);
                let cursor = OpenCursor { topic: named(random, &[topic]), name: name.clone(), epoch };
                push_recent(&mut self.cursors, (request_id, cursor));
                return Attach::cursor(request_id, topic, name, self.start(random)).at(epoch);
            }
            26 if random.random() => Operation::MoveCursor { topic, name, to: self.start(random) },
            26 => Operation::DeleteCursor { topic, name },
            27 => {
                Operation::CommitCursor { cursor: self.cursor(random), up_to: offset(random), close: random.random() }
            }
            _ => match self.scheduled.choose(random).filter(|(to, _)| is_own(to) && random.random()) {
                Some((to, id)) => Operation::CancelScheduled { to: to.clone(), id: Some(*id) },
                None => Operation::CancelScheduled { to: address(random), id: None },
            },
        };
        Command::Operate { request_id, operation }
    }

    /// Appends a query.
    pub fn put_query(&self, random: &mut SeededRng, request_id: RequestId, frames: &mut BytesMut) {
        let (queue, topic, limit) = (named(random, &QUEUES), named(random, &TOPICS), random.random_range(0..4));
        let query = match random.random_range(0..14) {
            0 => Query::Queues { after: Some(queue).filter(|_| random.random()), limit },
            1 => Query::Queue(queue),
            2 => Query::Consumers { queue, after: Some(self.consumer(random).0).filter(|_| random.random()), limit },
            3 => Query::Peek { queue, after: offset(random), limit },
            4 => Query::Inbox(named(random, &NAMES)),
            5 => Query::Topic(topic),
            6 => Query::Subscriptions { of: address(random), after: None, limit },
            7 | 8 => {
                let cursor = random.random_bool(0.3).then(|| self.cursor(random));
                Query::Read { topic, start: self.start(random), cursor, limit }
            }
            9 => Query::Cursors { topic, after: None, limit },
            10 => Query::Cursor { topic, name: named(random, &CURSORS) },
            11 | 12 => Query::Scheduled { to: random.random_bool(0.5).then(|| address(random)), after: None, limit },
            _ => Query::Totals,
        };
        let wait_ms = random.random_range(0..3) * 200;
        frame::put(frames, REQUEST_KIND, &Request::Query { request_id, query, wait_ms }, &[]);
    }

    /// An ack-and-send with this many results, each of `content_bytes` bytes.
    pub fn ack_and_send(
        &self,
        random: &mut SeededRng,
        known: KnownClient,
        results: usize,
        content_bytes: u32,
    ) -> Target<'static> {
        let ack = match random.random_range(0..4) {
            0 => {
                let offset = Offset(random.random_range(0..=known.offset + 1));
                Delivered::Inbox {
                    client: named(random, &[known.name]),
                    registration: known.registration,
                    epoch: Epoch(known.epoch),
                    offset,
                }
            }
            1 => Delivered::Cursor { cursor: self.cursor(random), offset: offset(random) },
            _ => {
                let (consumer, _, last_tag) = self.consumer(random);
                Delivered::Lease { consumer, tag: Tag(last_tag.saturating_sub(random.random_range(0..2))) }
            }
        };
        let results = (0..results).map(|_| {
            let options = SendOptions { receipt: false, idempotency_key: None, ..random_options(random) };
            ResultHeader { to: address(random), options, content_bytes }
        });
        Target::AckAndSend(Arc::new(AckAndSend { ack, results: results.collect() }))
    }

    /// Picks a consumer, usually the latest.
    fn consumer(&self, random: &mut SeededRng) -> (ConsumerId, RequestId, u64) {
        let known = self.consumers.last().filter(|_| random.random_bool(0.7)).or_else(|| self.consumers.choose(random));
        known.copied().unwrap_or((Id(7), 7, 0))
    }

    fn cursor(&self, random: &mut SeededRng) -> OpenCursor {
        match self.cursors.choose(random) {
            Some((_, cursor)) => cursor.clone(),
            None => OpenCursor { topic: named(random, &TOPICS), name: named(random, &CURSORS), epoch: Epoch(7) },
        }
    }

    fn start(&self, random: &mut SeededRng) -> Start {
        match random.random_range(0..5) {
            0 => Start::Latest,
            1 => Start::Offset(offset(random)),
            2 => Start::Time(Timestamp(runtime::unix_millis() - random.random_range(0..3000))),
            3 => self.bookmarks.choose(random).copied().map_or(Start::Earliest, Start::Bookmark),
            _ => Start::Earliest,
        }
    }
}

fn named(random: &mut SeededRng, of: &[&'static str]) -> Name {
    Name::new(pick(random, of)).expect("the fuzzer's names are valid")
}

/// Whether a destination belongs to the fuzzer. A listing also shows those of the other workloads.
fn is_own(address: &Address) -> bool {
    address.name().is_some_and(|name| name.starts_with("fuzz"))
}

fn address(random: &mut SeededRng) -> Address {
    match random.random_range(0..3) {
        0 => Address::Inbox(named(random, &NAMES)),
        1 => Address::Queue(named(random, &QUEUES)),
        _ => Address::Topic(named(random, &TOPICS)),
    }
}

fn offset(random: &mut SeededRng) -> Offset {
    Offset(random.random_range(0..=OFFSET_MAX))
}

/// Sometimes a number below `end`. That may be 0, which most settings reject.
fn maybe(random: &mut SeededRng, end: u64) -> Option<u64> {
    random.random_bool(0.5).then(|| random.random_range(0..end))
}

fn several<T>(random: &mut SeededRng, one: fn(&mut SeededRng) -> T) -> Vec<T> {
    (0..random.random_range(0..3)).map(|_| one(random)).collect()
}

fn nack(random: &mut SeededRng) -> Nack {
    match random.random_range(0..4) {
        0 => Nack::Release,
        1 => Nack::DeadLetter { reason: "é".repeat(random.random_range(0..200)) },
        _ => Nack::Retry { delay_ms: maybe(random, 1000), error: random.random_bool(0.5).then(|| "failed".to_owned()) },
    }
}

fn retry_setting(random: &mut SeededRng) -> RetrySetting {
    match random.random_range(0..4) {
        0 => RetrySetting::MaxAttempts(maybe(random, 4).map(|attempts| attempts as u32)),
        1 => RetrySetting::BackoffMs(random.random_range(0..500)),
        2 => RetrySetting::MaxBackoffMs(random.random_range(0..1000)),
        _ => RetrySetting::DeadLetterQueue(random.random_bool(0.7).then(|| named(random, &QUEUES))),
    }
}

fn queue_setting(random: &mut SeededRng) -> QueueSetting {
    match random.random_range(0..10) {
        0 => QueueSetting::LeaseMs(random.random_range(0..10) * 300),
        1 => QueueSetting::GraceMs(random.random_range(0..3000)),
        2 => QueueSetting::TtlMs(maybe(random, 3000)),
        3 => QueueSetting::MaxMessages(maybe(random, 5)),
        4 => QueueSetting::MaxBytes(maybe(random, 2000)),
        5 => QueueSetting::Overflow(if random.random() { Overflow::Reject } else { Overflow::DropOldest }),
        6 => QueueSetting::Paused(random.random_bool(0.4)),
        _ => QueueSetting::Retry(retry_setting(random)),
    }
}
