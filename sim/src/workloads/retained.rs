//! The retained-topic workload. Every client publishes, changes the retention and moves cursors. It also reads from
//! various starts, through a cursor of its own, and through one that all clients take from each other.
//!
//! After the faults, a client's reader must reach each message that the client publishes.

use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use futures::future::{Either, select, try_join};
use rand::RngExt;
use restante_client::{Client, Error, Producer, Topic, TopicEvent as ReaderEvent, TopicReader};
use restante_proto::retention::{Retention, Start};
use restante_proto::{ErrorCode, Offset, Timestamp};
use restante_runtime as runtime;

use super::calls::{AMPLE, LATER_STAGES, draw_pause_ms, id_in, new_message, outcome_of, producer};
use super::client::{IdleTracker, backoff_or_fail, chance, fork_context, sleep_in_faults, until_leaving};
use crate::history::{CallOutcome, Observation, ReadFrom, TopicEvent, TopicRequest};
use crate::scenario::{ClientContext, Stage};

const TOPIC: &str = "ledger.events";
const KEY_COUNT: u8 = 4;
/// The cursor that all clients use during the faults. A client's own has its number.
const SHARED_CURSOR: u8 = 0;
/// The most messages that are published together.
const BURST_MAX: u64 = 5;
/// How often a client looks whether its reader has caught up.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(super) async fn run(mut ctx: ClientContext, client: Client, idle: Arc<IdleTracker>) -> Result<(), String> {
    let (topic, progress) = (client.topic(TOPIC), Arc::new(Progress::default()));
    let reader = Workload { ctx: fork_context(&mut ctx), topic: topic.clone(), progress: progress.clone() };
    let mut publisher = Workload { ctx, topic, progress };
    while !publisher.is_retained().await? {
        publisher.change_retention().await;
    }
    try_join(publisher.publish(client, &idle), reader.read()).await.map(drop)
}

/// What a client's two tasks tell each other.
#[derive(Default)]
struct Progress {
    /// The offset of the last message that the client has published.
    published: AtomicU64,
    /// The position of its reader.
    read: AtomicU64,
}

struct Workload {
    ctx: ClientContext,
    topic: Topic,
    progress: Arc<Progress>,
}

impl Workload {
    fn write(&self, event: TopicEvent) {
        self.ctx.journal.write(&self.ctx.process, Observation::Topic(event));
    }

    fn start(&self, request: TopicRequest) -> u64 {
        let call = self.ctx.journal.next_request();
        self.write(TopicEvent::Calling { call, request });
        call
    }

    fn finish<T>(&self, call: u64, result: &Result<T, Error>, value: impl FnOnce(&T) -> Option<u64>) {
        self.write(TopicEvent::Returned {
            call,
            outcome: outcome_of(result),
            value: result.as_ref().ok().and_then(value),
        });
    }

    async fn is_retained(&self) -> Result<bool, String> {
        loop {
            match self.topic.info().await {
                Ok(info) => return Ok(info.log.is_some()),
                Err(Error::Rejected(ErrorCode::NoSuchTopic)) => return Ok(false),
                Err(error) => backoff_or_fail("describing a topic", error).await?,
            }
        }
    }

    async fn change_retention(&mut self) {
        let rng = &mut self.ctx.rng;
        let retention = Retention {
            max_age_ms: chance(rng, 30).then(|| rng.random_range(200..4000)),
            max_messages: Some(if chance(rng, 40) { rng.random_range(1..20) } else { AMPLE }),
            max_bytes: Some(AMPLE),
            last_per_key: chance(rng, 30),
        };
        let call = self.start(TopicRequest::Retain(retention));
        self.finish(call, &self.topic.retain(retention).await, |()| None);
    }

    async fn publish(mut self, client: Client, idle: &IdleTracker) -> Result<(), String> {
        let (stages, total, mut sent, mut open) = (self.ctx.stages.clone(), self.ctx.plan.mix.retained, 0, None);
        while sent < total && !stages.have_reached(Stage::Core) {
            let count = self.ctx.rng.random_range(1..=BURST_MAX).min(total - sent);
            open = self.publish_some(producer(&self.ctx, &client, open).await?, count).await;
            sent += count;
            self.manage().await;
            sleep_in_faults(&stages, Duration::from_millis(draw_pause_ms(&mut self.ctx, total / count + 2))).await;
        }
        for stage in LATER_STAGES {
            stages.reached(stage).await;
            if stages.current() == stage {
                if stage.is_service() {
                    open = self.publish_some(producer(&self.ctx, &client, open).await?, 1).await;
                }
                while self.progress.read.load(Relaxed) < self.progress.published.load(Relaxed) {
                    runtime::sleep(POLL_INTERVAL).await;
                }
            }
            idle.mark_idle(stage);
        }
        Ok(())
    }

    /// Publishes `count` messages without waiting in between. Returns the producer unless one of them failed.
    async fn publish_some(&mut self, (producer, id): (Producer, u64), count: u64) -> Option<(Producer, u64)> {
        let mut acks = Vec::new();
        for _ in 0..count {
            let (call, mut message) = new_message(&mut self.ctx);
            let key = chance(&mut self.ctx.rng, 60).then(|| self.ctx.rng.random_range(0..KEY_COUNT));
            if let Some(key) = key {
                message = message.key(key.to_string());
            }
            self.write(TopicEvent::Calling { call, request: TopicRequest::Publish { producer: id, key } });
            acks.push((call, producer.publish(TOPIC, message).await));
        }
        let mut is_usable = true;
        for (call, ack) in acks {
            let offset = async { Ok(ack?.await?.offset.0) }.await;
            self.finish(call, &offset, |offset| Some(*offset));
            is_usable &= offset.is_ok();
            self.progress.published.fetch_max(offset.unwrap_or(0), Relaxed);
        }
        is_usable.then_some((producer, id))
    }

    /// Sometimes changes the retention, moves a cursor or counts the messages.
    async fn manage(&mut self) {
        match self.ctx.rng.random_range(0..10) {
            0 | 1 => self.change_retention().await,
            2 => {
                let cursor = self.ctx.rng.random_range(0..=self.ctx.plan.clients) as u8;
                let after = self.draw_offset() - 1;
                let call = self.start(TopicRequest::MoveCursor { cursor, after });
                let moved = self.topic.move_cursor(&cursor_name(cursor), Start::Offset(Offset(after + 1))).await;
                self.finish(call, &moved, |_| None);
            }
            3..6 => {
                let call = self.start(TopicRequest::Count);
                self.finish(call, &self.topic.info().await, |info| Some(info.log.as_ref()?.stats.ready));
            }
            _ => {}
        }
    }

    /// An offset at which a read can start.
    fn draw_offset(&mut self) -> u64 {
        self.ctx.rng.random_range(1..=self.progress.published.load(Relaxed) + 1)
    }

    /// Runs one reader after the other until the run ends.
    async fn read(mut self) -> Result<(), String> {
        let clients = self.ctx.plan.client_names();
        let own_cursor = clients.iter().position(|client| *client == self.ctx.process.client).unwrap_or(0) as u8 + 1;
        while !self.ctx.stages.have_reached(Stage::Stop) {
            let has_faults = !self.ctx.stages.have_reached(Stage::Core);
            let request = match self.ctx.rng.random_range(0..if has_faults { 10 } else { 7 }) {
                0 => TopicRequest::Read(ReadFrom::Earliest),
                1 => TopicRequest::Read(ReadFrom::Latest),
                2 => TopicRequest::Read(ReadFrom::Offset(self.draw_offset())),
                3 => TopicRequest::Read(ReadFrom::Time(runtime::unix_millis() - self.ctx.rng.random_range(0..4000u64))),
                4..7 => TopicRequest::OpenCursor(own_cursor),
                _ => TopicRequest::OpenCursor(SHARED_CURSOR),
            };
            let call = self.start(request);
            let opened = match request {
                TopicRequest::OpenCursor(cursor) => {
                    self.topic.cursor(&cursor_name(cursor), Start::Offset(Offset(1))).await
                }
                TopicRequest::Read(ReadFrom::Latest) => self.topic.read(Start::Latest).await,
                TopicRequest::Read(ReadFrom::Offset(offset)) => self.topic.read(Start::Offset(Offset(offset))).await,
                TopicRequest::Read(ReadFrom::Time(unix_ms)) => self.topic.read(Start::Time(Timestamp(unix_ms))).await,
                _ => self.topic.read(Start::Earliest).await,
            };
            self.finish(call, &opened, |reader| Some(reader.bookmark().after.0));
            match opened {
                Ok(reader) => self.follow(reader, call, request, has_faults).await?,
                Err(error) => backoff_or_fail("opening a reader", error).await?,
            }
        }
        Ok(())
    }

    /// Reads until it is time to leave, or the cursor is taken.
    async fn follow(
        &mut self,
        mut reader: TopicReader,
        mut id: u64,
        opened_by: TopicRequest,
        has_faults: bool,
    ) -> Result<(), String> {
        let (stages, has_cursor) = (self.ctx.stages.clone(), matches!(opened_by, TopicRequest::OpenCursor(_)));
        // Some readers stay through all faults.
        let stays =
            !has_faults || opened_by != TopicRequest::OpenCursor(SHARED_CURSOR) && chance(&mut self.ctx.rng, 10);
        let leaves = (!stays).then(|| runtime::now() + Duration::from_millis(self.ctx.rng.random_range(100..3000)));
        loop {
            self.progress.read.store(reader.bookmark().after.0, Relaxed);
            let event = match select(pin!(until_leaving(&stages, leaves)), pin!(reader.next())).await {
                Either::Left(_) | Either::Right((Some(Err(Error::Rejected(ErrorCode::CursorTaken))), _)) => break,
                Either::Right((Some(Ok(event)), _)) => event,
                Either::Right((end, _)) => return Err(format!("reader {id} ended: {end:?}")),
            };
            let message = match event {
                ReaderEvent::Message(message) => message,
                ReaderEvent::Missed(count) => {
                    self.write(TopicEvent::Missed { reader: id, count });
                    continue;
                }
                ReaderEvent::Moved(to) => {
                    let previous = std::mem::replace(&mut id, self.ctx.journal.next_request());
                    self.write(TopicEvent::Reopened { previous, reader: id, after: to.after.0 });
                    continue;
                }
            };
            self.write(TopicEvent::Read { reader: id, offset: message.offset.0, message: id_in(&message.payload) });
            if chance(&mut self.ctx.rng, 6) {
                // Retention may overtake the reader meanwhile, or another client may take its cursor.
                sleep_in_faults(&stages, Duration::from_millis(self.ctx.rng.random_range(0..2500))).await;
            }
            match self.ctx.rng.random_range(0..10) {
                0..3 if has_cursor => {
                    let call = self.start(TopicRequest::Commit { reader: id, up_to: reader.bookmark().after.0 });
                    // A commit is not deduplicated, so one that was rejected may have been applied before it was resent.
                    if outcome_of(&reader.commit().await) == CallOutcome::Done {
                        self.finish(call, &Ok(()), |()| None);
                    }
                }
                3 if has_cursor => {
                    self.start(TopicRequest::Commit { reader: id, up_to: message.offset.0 });
                    message.ack();
                }
                _ => {}
            }
        }
        if chance(&mut self.ctx.rng, 50) {
            outcome_of(&reader.close().await);
        }
        Ok(())
    }
}

fn cursor_name(number: u8) -> String {
    format!("cursor{number}")
}
