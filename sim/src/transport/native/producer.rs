//! Producers. Every copy of a send groups its messages differently, so that copies overlap.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use parking_lot::Mutex;
use rand::RngExt as _;
use restante_proto::messaging::sharing::{
    AckAndSend, Address, Delivered, Recipients, ResultHeader, SendOptions, Target,
};
use restante_proto::request::command::{Command, encode_content};
use restante_proto::request::operation::{self, Operation};
use restante_proto::request::run::RunBuilder;
use restante_proto::wire::client::{self as wire, SendFailure};
use restante_proto::{Name, ProducerId, SendAck, SendOutcome, SendRejection, Sequence, limits};
use restante_runtime as runtime;

use super::socket::command_frame;
use super::{Copies, Native};
use crate::history::{Failure, Known, Label, Message, Observation, Outcome, Reply};
use crate::transport::closed;

/// How often a producer asks for the receipts that it waits for.
const RECEIPT_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// Removes what would make a send malformed, because that closes the socket under the other calls.
pub(super) fn restrict(Message { options, qos, .. }: &mut Message) {
    *qos = None;
    options.priority = options.priority.min(limits::PRIORITY_MAX);
    options.receipt &= options.idempotency_key.is_none();
    options.deliver_at.take_if(|_| options.delay_ms > 0);
}

pub(super) struct Producer {
    id: ProducerId,
    /// The last sequence that has an outcome.
    last: u64,
    /// The last sequence whose publish ack is confirmed.
    confirmed: u64,
    /// The quota of unconfirmed sends, once a send has exceeded it.
    max_in_flight: Option<u64>,
    /// Whether a send has failed, after which the next sequence is unknown.
    is_broken: bool,
    receipts: Arc<Mutex<Receipts>>,
}

#[derive(Default)]
struct Receipts {
    /// The labels of the sends that asked for one, by sequence.
    awaited: BTreeMap<u64, Label>,
    /// The index of the last one that was received.
    last: u64,
}

/// The sends of one call.
struct Sends<'a> {
    producer: ProducerId,
    first: u64,
    to: Target<'a>,
    messages: Vec<(SendOptions, Bytes)>,
}

impl Sends<'_> {
    fn end(&self) -> u64 {
        self.first + self.messages.len() as u64
    }

    /// The sends before the sequence `end`.
    fn before(&self, end: u64) -> Self {
        let messages = self.messages[..(end.min(self.end()) - self.first) as usize].to_vec();
        Self { to: self.to.clone(), messages, ..*self }
    }

    /// Records the outcomes in `reply`. Returns whether it is about the last of these sends, or is a failure.
    fn record(&self, reply: &wire::Reply, outcomes: &mut BTreeMap<u64, SendAck>) -> bool {
        match reply {
            wire::Reply::PublishAcks { producer, first, outcomes: runs } if *producer == self.producer => {
                outcomes.extend((first.0..).zip(runs.iter().flat_map(|run| run.iter())));
                outcomes.contains_key(&(self.end() - 1))
            }
            // A gap follows from an earlier failure, and other failures may be those of an earlier copy.
            wire::Reply::SendFailed { producer, sequence, reason } if *producer == self.producer => {
                sequence.0 >= self.first
                    && (!outcomes.contains_key(&sequence.0) || matches!(reason, SendFailure::Unavailable(_)))
                    && !matches!(reason, SendFailure::Gap { .. })
            }
            _ => false,
        }
    }
}

impl Native {
    pub(super) async fn open_producer(&self, name: Name, copies: Copies) -> Result<Producer, Failure> {
        match self.operate_with(Operation::OpenProducer { name }, copies).await? {
            operation::Outcome::ProducerOpened { producer: id, .. } => Ok(Producer {
                id,
                last: 0,
                confirmed: 0,
                max_in_flight: None,
                is_broken: false,
                receipts: Arc::default(),
            }),
            other => Err(Failure::Malformed(format!("opening a producer returned {other:?}"))),
        }
    }

    pub(super) async fn close_producer(&self, producer: Producer) -> Outcome {
        producer.receipts.lock().awaited.clear();
        self.operate(Operation::CloseProducer { producer: producer.id }).await.map(|_| Reply::Done)
    }

    pub(super) async fn send(
        self: &Arc<Self>,
        producer: &mut Producer,
        to: &Recipients,
        messages: &[Message],
    ) -> Vec<Result<Known<SendAck>, Failure>> {
        let first = producer.last + 1;
        let contents = messages.iter().map(|it| (it.options, encode_content(&it.headers, &it.payload)));
        // A receipt can arrive before the last of these messages has its outcome.
        let tracked = (first..).zip(messages).filter(|(_, message)| message.options.receipt);
        let labels = tracked.filter_map(|(sequence, message)| Some((sequence, Label::of(&message.payload)?)));
        producer.receipts.lock().awaited.extend(labels);
        let outcomes = self.send_all(producer, to, contents.collect()).await;
        for (sequence, outcome) in (first..).zip(&outcomes) {
            if matches!(outcome, Err(_) | Ok(SendAck { outcome: SendOutcome::Rejected(_), .. })) {
                producer.receipts.lock().awaited.remove(&sequence);
            }
        }
        if !producer.receipts.lock().awaited.is_empty() && Arc::strong_count(&producer.receipts) == 1 {
            runtime::spawn(self.clone().collect_receipts(producer.id, producer.receipts.clone()));
        }
        outcomes.into_iter().map(|outcome| outcome.map(|outcome| Known::exactly(&outcome))).collect()
    }

    /// Makes the ack-and-send through a producer of its own.
    pub(super) async fn ack_and_send(&self, ack: Delivered, from: Name, results: Vec<(Address, Message)>) -> Outcome {
        let mut operation = AckAndSend { ack, results: Vec::new() };
        let mut contents = BytesMut::new();
        for (to, Message { headers, payload, options, .. }) in results {
            let content = encode_content(&headers, &payload);
            operation.results.push(ResultHeader { to, options, content_bytes: content.len() as u32 });
            contents.extend_from_slice(&content);
        }
        let mut producer = self.open_producer(from, Copies::UntilAnswered).await?;
        let to = Recipients::AckAndSend(operation.into());
        let outcome =
            self.send_all(&mut producer, &to, vec![(SendOptions::default(), contents.freeze())]).await.remove(0);
        let _ = self.operate_with(Operation::CloseProducer { producer: producer.id }, Copies::UntilAnswered).await;
        Ok(match outcome?.outcome {
            SendOutcome::Rejected(SendRejection::DeliveryEnded(status)) => {
                Reply::DeliveryEnded(Known::exactly(&status))
            }
            rejection @ SendOutcome::Rejected(_) => Reply::Sent(vec![Ok(Known::exactly(&rejection).into())]),
            _ => Reply::Done,
        })
    }

    async fn send_all(
        &self,
        producer: &mut Producer,
        to: &Recipients,
        messages: Vec<(SendOptions, Bytes)>,
    ) -> Vec<Result<SendAck, Failure>> {
        let sends = Sends { producer: producer.id, first: producer.last + 1, to: to.target(), messages };
        let mut outcomes = BTreeMap::new();
        let mut result = if producer.is_broken { Err(closed()) } else { Ok(()) };
        // A prefix that goes ahead makes the next copy start with duplicates and end with new messages.
        if result.is_ok() && sends.messages.len() > 1 && self.misbehaves(0.4) {
            let count = self.rng.lock().random_range(1..sends.messages.len());
            result = self.transmit(producer, &sends.before(sends.first + count as u64), &mut outcomes).await;
        }
        if result.is_ok() {
            result = self.transmit(producer, &sends, &mut outcomes).await;
        }
        producer.is_broken = result.is_err();
        let failure = result.err().unwrap_or_else(|| Failure::Malformed("a publish ack was skipped".to_owned()));
        (sends.first..sends.end()).map(|sequence| outcomes.remove(&sequence).ok_or_else(|| failure.clone())).collect()
    }

    /// Sends copies until `all` sends have `outcomes`, and sometimes one more, whose outcomes replace those.
    async fn transmit(
        &self,
        producer: &mut Producer,
        all: &Sends<'_>,
        outcomes: &mut BTreeMap<u64, SendAck>,
    ) -> Result<(), Failure> {
        let mut attempts = self.attempts();
        if self.chance(0.5) {
            producer.confirmed = producer.last;
        }
        loop {
            // Sends beyond the quota would fail again, and only fill the link.
            if producer.max_in_flight.is_some() {
                producer.confirmed = producer.last;
            }
            let confirmed = producer.confirmed;
            let sends = &all.before(producer.max_in_flight.map_or(u64::MAX, |max| confirmed + 1 + max));
            let (reply, _, replies) =
                attempts.exchange(&mut |_| self.copy(sends, confirmed), &mut |it| sends.record(it, outcomes)).await?;
            producer.last = outcomes.keys().fold(producer.last, |last, sequence| last.max(*sequence));
            match reply {
                wire::Reply::SendFailed { reason: SendFailure::TooManyInFlight { max_in_flight }, .. } => {
                    producer.max_in_flight = Some(max_in_flight.max(1).into())
                }
                wire::Reply::SendFailed { reason: SendFailure::ProducerClosed, .. } => {
                    return Err(attempts.doubt(closed()));
                }
                wire::Reply::SendFailed { reason, .. } => {
                    return Err(Failure::Malformed(format!("a send failed: {reason}")));
                }
                _ if sends.end() < all.end() => {}
                _ => {
                    let mut again = BTreeMap::new();
                    self.repeat(&replies.socket, self.copy(sends, confirmed), &mut |it| sends.record(it, &mut again))
                        .await;
                    outcomes.append(&mut again);
                    replies.socket.send(self.trailing_commands(producer));
                    return Ok(());
                }
            }
        }
    }

    /// The frames of the sends after `confirmed`. They form runs of random lengths.
    fn copy(&self, sends: &Sends<'_>, confirmed: u64) -> BytesMut {
        let mut frames = BytesMut::new();
        let mut next = sends.first.max(confirmed + 1);
        let producer = sends.producer;
        let confirmed = Sequence(confirmed);
        while let rest @ [(options, content), ..] = &sends.messages[(next - sends.first) as usize..] {
            let sequence = Sequence(next);
            let to = sends.to.clone();
            let longest = self.rng.lock().random_range(0..=rest.len());
            let mut builder = RunBuilder::new(limits::RUN_BYTES_MAX);
            let fitting =
                rest.iter().take(longest).take_while(|it| builder.try_push(to.clone(), Some(&it.0), it.1.len()));
            let run: Vec<&[u8]> = fitting.map(|it| &it.1[..]).collect();
            match to {
                _ if !run.is_empty() => builder.finish(producer, sequence, confirmed).put(&mut frames, &run.concat()),
                Target::Client(to) if *options == SendOptions::default() => {
                    Command::Send { producer, sequence, confirmed, to }.put(&mut frames, content);
                }
                _ => Command::SendWithOptions { producer, sequence, confirmed, to, options: *options }
                    .put(&mut frames, content),
            }
            next += run.len().max(1) as u64;
        }
        frames
    }

    /// What may follow a send: a confirmation, and other content under its sequence, which must not be stored.
    fn trailing_commands(&self, producer: &mut Producer) -> BytesMut {
        let mut frames = BytesMut::new();
        let id = producer.id;
        let last = Sequence(producer.last);
        if self.chance(0.1) {
            producer.confirmed = producer.last;
            Command::Confirm { producer: id, confirmed: last }.put(&mut frames, &[]);
        }
        if self.misbehaves(0.1) {
            let send = Command::Send { producer: id, sequence: last, confirmed: Sequence(0), to: "ann" };
            send.put(&mut frames, &encode_content(&Vec::new(), b"a reused sequence"));
        }
        frames
    }

    /// Journals a producer's receipts in order, while some are awaited.
    async fn collect_receipts(self: Arc<Self>, id: ProducerId, receipts: Arc<Mutex<Receipts>>) {
        let collect = |up_to| command_frame(&Command::CollectReceipts { producer: id, up_to }, &[]);
        let is_waiting = || !receipts.lock().awaited.is_empty();
        while is_waiting()
            && let Ok(socket) = self.socket().await
        {
            let mut replies = socket.send(collect(receipts.lock().last));
            let listen = async {
                while is_waiting()
                    && let Some((reply, _)) = replies.next().await
                {
                    let mut receipts = receipts.lock();
                    match reply {
                        wire::Reply::DeliveryReceipt { producer, receipt_index, sequence, outcome }
                            if producer == id && receipt_index == receipts.last + 1 =>
                        {
                            let Some(label) = receipts.awaited.remove(&sequence.0) else { continue };
                            self.ctx.journal.write(&self.ctx.process, Observation::Receipt(label, outcome));
                            receipts.last = receipt_index;
                            socket.send(collect(receipt_index));
                        }
                        wire::Reply::SendFailed { producer, reason: SendFailure::ProducerClosed, .. }
                            if producer == id =>
                        {
                            receipts.awaited.clear()
                        }
                        _ => {}
                    }
                }
            };
            let _ = runtime::timeout(RECEIPT_POLL_INTERVAL, listen).await;
        }
    }
}
