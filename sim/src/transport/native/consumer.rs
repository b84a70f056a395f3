//! Consumers. Each has a task that resumes it on every new socket.

use std::convert::Infallible;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicBool, AtomicU64};

use parking_lot::Mutex;
use restante_proto::messaging::consumer::{
    ATTACH_RETRIES_MAX, Attach, Attached, ConsumerLink, ConsumerSource, Transport,
};
use restante_proto::messaging::retention::{OpenCursor, Start};
use restante_proto::messaging::sharing::Delivered;
use restante_proto::queue::{PrefetchChange, Settlement};
use restante_proto::request::command::Command;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Answer, Query};
use restante_proto::wire::client::{self as wire, Request};
use restante_proto::{ConsumerId, Epoch, ErrorCode, Name, Offset, RequestId, Tag};
use restante_runtime::{self as runtime, JoinHandle};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::attempts::{answers, unexpected};
use super::socket::{Replies, Socket, command_frame, request_frame};
use super::{Native, unpack};
use crate::history::{CallId, DeliveryId, Failure, Known, Outcome, Received, Reply, Settle, Source};
use crate::transport::{closed, rejected};

/// The duration of a topic reader's long polls, in milliseconds.
const READ_WAIT_MS: u32 = 2000;

pub(super) struct NativeConsumer {
    source: Source,
    /// Its first link. A reader without a cursor has none.
    link: ConsumerLink,
    received: tokio::sync::Mutex<UnboundedReceiver<Received>>,
    /// The last offset or tag that the application was given.
    delivered: AtomicU64,
    /// Number of changes to its prefetch.
    revisions: AtomicU64,
    /// Number of its acks that have started, and that have ended.
    acks: (AtomicU64, AtomicU64),
    is_stopped: AtomicBool,
    task: Mutex<JoinHandle<()>>,
}

impl NativeConsumer {
    pub async fn receive(self: Arc<Self>) -> Received {
        let received = self.received.lock().await.recv().await.filter(|_| !self.is_stopped.load(Relaxed));
        if let Some(Received::Message(DeliveryId::Offset { offset: Offset(n), .. } | DeliveryId::Lease(_, Tag(n)), _)) =
            received
        {
            self.delivered.store(n, Relaxed);
        }
        received.unwrap_or_else(|| Received::Ended(closed()))
    }

    pub fn stop(&self) {
        self.is_stopped.store(true, Relaxed);
        self.task.lock().abort();
    }

    /// Whether its deliveries can be settled in this way.
    pub fn can(&self, settle: &Settle) -> bool {
        crate::transport::can_settle(&self.source, settle)
    }
}

fn open_cursor(source: &Source, epoch: Epoch) -> Option<OpenCursor> {
    let Source::Topic { topic, cursor, .. } = source.clone() else { return None };
    Some(OpenCursor { topic, name: cursor?, epoch })
}

/// What a consumer's task needs to attach again.
struct Attachment {
    native: Arc<Native>,
    request_id: RequestId,
    source: Source,
    /// The latest link, once there is one.
    link: Option<ConsumerLink>,
    /// Number of copies of the attach command so far.
    copies: u32,
    output: UnboundedSender<Received>,
}

impl Attachment {
    fn frame(
        &mut self,
        socket: &Socket,
        (inbox, expected): (Option<restante_proto::RegistrationId>, Epoch),
    ) -> bytes::BytesMut {
        let id = self.request_id;
        let resumes = self.link.map(|it| it.consumer);
        let push = Transport::Push(&socket.server);
        let attach = match &self.source {
            Source::Inbox { client, prefetch } => {
                Attach::new(id, client, ConsumerSource::Inbox { registration: resumes.or(inbox) }, push, *prefetch)
            }
            Source::Queue { queue, prefetch, lease_ms, label, .. } => Attach::new(
                id,
                queue,
                ConsumerSource::Queue {
                    lease_ms: *lease_ms,
                    reports_starts: false,
                    shares_process: false,
                    // Only the workers of the client library settle every cancelled lease.
                    confirms_stops: false,
                    label: label.clone(),
                },
                push,
                *prefetch,
            ),
            Source::Topic { topic, cursor: Some(cursor), start } => Attach::cursor(id, topic, cursor.clone(), *start),
            other => unreachable!("{other:?} does not attach"),
        };
        // As in the client library, only a copy that names its inbox's registration can succeed.
        let is_lookup = attach.source == ConsumerSource::Inbox { registration: None };
        let expected = if is_lookup { Epoch(u64::MAX) } else { expected };
        self.copies += 1;
        command_frame(&Attach { resumes, connection: self.copies, ..attach }.at(expected), &[])
    }

    /// Attaches or resumes. A new consumer follows a mismatch to the current epoch.
    async fn attach(&mut self) -> Result<(Attached, Replies), Failure> {
        let native = self.native.clone();
        let id = self.request_id;
        let mut attempts = native.attempts();
        let mut expected = (None, self.link.unwrap_or_default().epoch);
        loop {
            match attempts.exchange(&mut |socket| self.frame(socket, expected), &mut |it| answers(it, id)).await? {
                (wire::Reply::Attached { attached, .. }, _, replies) => {
                    self.link = Some(attached.link);
                    return Ok((attached, replies));
                }
                (wire::Reply::Rejected { error_code, .. }, ..) => match error_code {
                    _ if self.link.is_some() => return Err(rejected(&error_code)),
                    ErrorCode::EpochMismatch { current } if self.copies < ATTACH_RETRIES_MAX => expected.1 = current,
                    ErrorCode::StaleAttach { registration, current } if self.copies < ATTACH_RETRIES_MAX => {
                        expected = (Some(registration), current)
                    }
                    ErrorCode::RegistrationEnded if expected.0.is_some() => expected = (None, Epoch(0)),
                    _ => return Err(attempts.doubt(rejected(&error_code))),
                },
                (other, ..) => return Err(unexpected(&other)),
            }
        }
    }

    /// Passes on pushed messages. After resuming, it drops those that it has passed on before.
    async fn follow(mut self, mut replies: Replies) -> Result<Infallible, Failure> {
        let mut last = 0;
        let mut known = 0;
        loop {
            let link = self.link.unwrap_or_default();
            let mut messages = Vec::new();
            let is_own = |consumer, epoch| (consumer, epoch) == (link.consumer, link.epoch);
            let (reply, mut contents) =
                replies.next().await.unwrap_or((wire::Reply::ConsumerDetached(link), Default::default()));
            match reply {
                wire::Reply::Deliver { registration, epoch, deliveries } if is_own(registration, epoch) => {
                    let id = |offset| DeliveryId::Offset { log: Some(registration), epoch: Some(epoch), offset };
                    messages.extend(unpack(&deliveries, &mut contents)?.into_iter().map(|(at, it)| (at.0, id(at), it)));
                }
                wire::Reply::Leased { consumer, deliveries, .. } if consumer == link.consumer => {
                    for (first, run) in deliveries {
                        let tagged = (first.0..).zip(unpack(&[run], &mut contents)?);
                        messages.extend(tagged.map(|(tag, (_, it))| (tag, DeliveryId::Lease(consumer, Tag(tag)), it)));
                    }
                }
                wire::Reply::Fenced { registration, epoch, by } if is_own(registration, epoch) => {
                    return Err(rejected(
                        &by.map_or(ErrorCode::RegistrationEnded, |current| ErrorCode::EpochMismatch { current }),
                    ));
                }
                wire::Reply::ConsumerDetached(lost) if lost == link => {
                    replies = self.attach().await?.1;
                    known = last;
                }
                _ => {}
            }
            for (number, id, message) in messages.into_iter().filter(|(number, ..)| *number > known) {
                last = number;
                let _ = self.output.send(Received::Message(id, message));
            }
        }
    }

    /// Passes on one page of a topic, and returns where the next starts.
    async fn read(&self, topic: &Name, start: Start, wait_ms: u32) -> Result<Start, Failure> {
        let epoch = self.link.map(|link| link.epoch);
        let limit = if self.native.chance(0.3) { 2 } else { 100 };
        let query = Query::Read {
            topic: topic.clone(),
            start,
            cursor: epoch.and_then(|it| open_cursor(&self.source, it)),
            limit,
        };
        let (Answer::Read { next, missed, .. }, messages) = self.native.query(query, wait_ms).await? else {
            return Err(Failure::Malformed("the answer does not match the read".to_owned()));
        };
        let id = |offset| DeliveryId::Offset { log: Some(next.log), epoch, offset };
        let messages = messages.into_iter().map(|(offset, message)| Received::Message(id(offset), message));
        (missed > 0)
            .then_some(Received::Missed(missed))
            .into_iter()
            .chain(messages)
            .for_each(|it| drop(self.output.send(it)));
        Ok(Start::Bookmark(next))
    }

    async fn poll(self, topic: Name, mut start: Start) -> Result<Infallible, Failure> {
        loop {
            start = self.read(&topic, start, READ_WAIT_MS).await?;
        }
    }
}

impl Native {
    pub(super) async fn consume(self: Arc<Self>, id: CallId, source: Source) -> Outcome {
        let (ending, received) = unbounded_channel();
        let request_id = self.request_id();
        let mut attachment = Attachment {
            native: self.clone(),
            request_id,
            source: source.clone(),
            link: None,
            copies: 0,
            output: ending.clone(),
        };
        let (link, work): (_, runtime::BoxFuture<'static, _>) = match source.clone() {
            Source::Topic { topic, cursor: None, start } => {
                let next = attachment.read(&topic, start, 0).await?;
                (ConsumerLink::default(), Box::pin(attachment.poll(topic, next)))
            }
            Source::Topic { topic, .. } => {
                let (attached, _) = attachment.attach().await?;
                (attached.link, Box::pin(attachment.poll(topic, Start::Bookmark(attached.bookmark()))))
            }
            _ => {
                let (attached, replies) = attachment.attach().await?;
                (attached.link, Box::pin(attachment.follow(replies)))
            }
        };
        let task = runtime::spawn(async move {
            let Err(failure) = work.await;
            let _ = ending.send(Received::Ended(failure));
        });
        let consumer = NativeConsumer {
            source,
            link,
            received: received.into(),
            delivered: 0.into(),
            revisions: 0.into(),
            acks: Default::default(),
            is_stopped: false.into(),
            task: task.into(),
        };
        self.consumers.lock().insert(id, Arc::new(consumer));
        Ok(Reply::Done)
    }

    pub(super) async fn detach(&self, consumer: &NativeConsumer) -> Outcome {
        consumer.stop();
        let ConsumerLink { consumer: id, epoch, .. } = consumer.link;
        if let Some(cursor) = open_cursor(&consumer.source, epoch) {
            self.operate(Operation::CommitCursor { cursor, up_to: Offset(0), close: true }).await?;
        } else if !matches!(consumer.source, Source::Topic { .. }) {
            let request_id = self.request_id();
            let delivered = Some(consumer.delivered.load(Relaxed));
            let frame = command_frame(&Command::Detach { request_id, consumer: id, epoch, delivered }, &[]);
            self.attempts().request(request_id, || frame.clone(), false).await?;
        }
        Ok(Reply::Done)
    }

    pub(super) async fn settle(&self, consumer: &NativeConsumer, delivery: DeliveryId, settle: Settle) -> Outcome {
        let ConsumerLink { consumer: registration, epoch, .. } = consumer.link;
        let delivered = match (delivery, consumer.source.clone(), open_cursor(&consumer.source, epoch)) {
            (DeliveryId::Lease(consumer, tag), ..) => Delivered::Lease { consumer, tag },
            (DeliveryId::Offset { offset, .. }, _, Some(cursor)) => Delivered::Cursor { cursor, offset },
            (DeliveryId::Offset { offset, .. }, Source::Inbox { client, .. }, _) => {
                Delivered::Inbox { client, registration, epoch, offset }
            }
            other => unreachable!("{other:?} cannot be settled"),
        };
        let operation = match (delivered, settle) {
            (ack, Settle::AckAndSend { from, results }) => return self.ack_and_send(ack, from, results).await,
            (Delivered::Lease { consumer: holder, tag }, settle) => {
                return self.settle_lease(consumer, (holder, tag), settle).await;
            }
            (Delivered::Cursor { cursor, offset }, _) => {
                Operation::CommitCursor { cursor, up_to: offset, close: false }
            }
            (Delivered::Inbox { client, offset, .. }, Settle::Nack(nack)) => {
                Operation::NackInbox { client, registration, epoch, offset, nack }
            }
            (Delivered::Inbox { offset, .. }, settle) => {
                return self.ack(consumer, offset, settle == Settle::AckUpTo).await;
            }
        };
        self.operate(operation).await.map(|_| Reply::Done)
    }

    async fn ack(&self, consumer: &NativeConsumer, offset: Offset, is_cumulative: bool) -> Outcome {
        let (up_to, ranges) = if is_cumulative { (offset, Vec::new()) } else { (Offset(0), vec![(offset, offset)]) };
        let id = self.request_id();
        let ConsumerLink { consumer: registration, epoch, .. } = consumer.link;
        let mut frames =
            command_frame(&Command::Ack { registration, epoch, up_to, ranges, request_id: Some(id), name: None }, &[]);
        if self.chance(0.5) {
            frames.unsplit(request_frame(&Request::Flush));
        }
        let is_denial = |reply: &wire::Reply| {
            matches!(reply, wire::Reply::AckDenied { registration: of, epoch: at, .. }
                if (*of, *at) == (registration, epoch))
        };
        let mut attempts = self.attempts();
        let (started, ended) = &consumer.acks;
        let ended_before = ended.load(Relaxed);
        started.fetch_add(1, Relaxed);
        let answer = attempts.exchange(&mut |_| frames.clone(), &mut |it| answers(it, id) || is_denial(it)).await;
        ended.fetch_add(1, Relaxed);
        match answer?.0 {
            wire::Reply::Done { .. } => Ok(Reply::Done),
            wire::Reply::Rejected { error_code, .. } => Err(attempts.doubt(rejected(&error_code))),
            // A denial names only the consumer, so it may be that of an overlapping ack.
            _ if started.load(Relaxed) > ended_before + 1 => Ok(Reply::Unconfirmed),
            _ => Err(attempts.doubt(Failure::Rejected(Known::partly("PermissionDenied".into())))),
        }
    }

    async fn settle_lease(
        &self,
        through: &NativeConsumer,
        (consumer, tag): (ConsumerId, Tag),
        settle: Settle,
    ) -> Outcome {
        let prefetch = if let Settle::Return { prefetch } = settle { prefetch } else { None };
        let prefetch =
            prefetch.map(|prefetch| PrefetchChange { revision: through.revisions.fetch_add(1, Relaxed) + 1, prefetch });
        let settlement = match settle {
            Settle::Complete(result) => Settlement::Complete(result),
            Settle::Progress(progress) => Settlement::Progress(progress),
            Settle::Return { .. } => Settlement::Return,
            Settle::Nack(nack) => Settlement::Nack(nack),
            Settle::Extend(lease_ms) => Settlement::Extend { lease_ms },
            _ => Settlement::Ack,
        };
        let request_id = self.request_id();
        let settlements = vec![(tag.into(), settlement.clone())];
        let frame = command_frame(&Command::Settle { request_id, consumer, started: tag, settlements, prefetch }, &[]);
        match self.attempts().request(request_id, || frame.clone(), false).await?.0 {
            wire::Reply::Settled { statuses, .. } if statuses.len() == 1 => Ok(match statuses[0].1 {
                status if settlement.leads_to(status) => Reply::Done,
                status => Reply::DeliveryEnded(Known::exactly(&status)),
            }),
            other => Err(unexpected(&other)),
        }
    }
}
