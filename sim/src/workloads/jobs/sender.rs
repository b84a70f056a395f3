//! Sends the pipeline's jobs and requests.

use std::time::Duration;

use rand::RngExt;
use restante_client::{Client, Error, Message, Producer, Recipients, RequestError, Requester};
use restante_proto::limits::PRIORITY_MAX;

use super::{INTAKE_TOPIC, PARKED_HEADER, Recorder};
use crate::history::{JobEvent, JobMessage, JobSource, Place};
use crate::scenario::{ClientContext, Stage};
use crate::workloads::calls::{draw_pause_ms, id_in, name, new_message, outcome_of, persist, producer};
use crate::workloads::client::{chance, fork_context, sleep_in_faults};

/// Few enough that jobs often wait for their key.
const KEY_COUNT: u8 = 4;
/// The most jobs that are sent together.
const BURST_MAX: u64 = 5;
/// Number of requests during the faults.
const REQUEST_COUNT: u64 = 8;
/// The delay of a parked job. No generated clock fault makes a timer this early.
const PARKED_MS: u64 = 24 * 3_600_000;

pub(super) struct Sender {
    ctx: ClientContext,
    client: Client,
    open: Option<(Producer, u64)>,
}

impl Sender {
    /// Returns a sender of jobs and, if `sends_requests`, one of requests.
    pub(super) fn new(mut ctx: ClientContext, client: Client, sends_requests: bool) -> (Self, Option<Requests>) {
        let requests =
            sends_requests.then(|| Requests { ctx: fork_context(&mut ctx), client: client.clone(), open: None });
        (Self { ctx, client, open: None }, requests)
    }

    pub(super) async fn send_during_faults(&mut self) -> Result<(), String> {
        let (total, mut sent) = (self.ctx.plan.mix.jobs, 0);
        while sent < total && !self.ctx.stages.have_reached(Stage::Core) {
            let count = self.ctx.rng.random_range(1..=BURST_MAX).min(total - sent);
            self.send_some(count).await?;
            sent += count;
            let pause_ms = draw_pause_ms(&mut self.ctx, total / count + 2);
            sleep_in_faults(&self.ctx.stages, Duration::from_millis(pause_ms)).await;
        }
        Ok(())
    }

    /// Sends `count` jobs to one destination without waiting in between, so that those without options form runs.
    pub(super) async fn send_some(&mut self, count: u64) -> Result<(), String> {
        let (producer, producer_id) = producer(&self.ctx, &self.client, self.open.take()).await?;
        let (place, to) = match self.ctx.rng.random_range(0..10) {
            0..2 => (Place::Inbox, Recipients::Client(name(Place::Inbox.name()))),
            2..5 => (Place::Jobs, Recipients::Topic(name(INTAKE_TOPIC))),
            _ => (Place::Jobs, Recipients::Queue(name(Place::Jobs.name()))),
        };
        let (recorder, has_options) = (Recorder::new(&self.ctx), place == Place::Jobs && chance(&mut self.ctx.rng, 50));
        let mut acks = Vec::new();
        for _ in 0..count {
            let (sent, message) = self.draw_job(place, producer_id, has_options);
            let id = sent.id;
            recorder.write(JobEvent::Sending(sent));
            acks.push((id, producer.send_to(to.clone(), message).await));
        }
        let mut is_usable = true;
        for (id, ack) in acks {
            let result = async { Ok(ack?.await?) }.await;
            is_usable &= recorder.finish(id, &result);
        }
        if is_usable {
            self.open = Some((producer, producer_id));
        } else {
            // Closing waits for the sends that timed out, so that none is stored after the operator found the queues empty.
            outcome_of(&producer.close().await);
        }
        Ok(())
    }

    fn draw_job(&mut self, to: Place, producer: u64, has_options: bool) -> (JobMessage, Message) {
        let (id, mut message) = new_message(&mut self.ctx);
        let mut sent = JobMessage { id, to, source: JobSource::Producer(producer), key: None, ttl_ms: 0, delay_ms: 0 };
        let rng = &mut self.ctx.rng;
        if chance(rng, 50) {
            let key = rng.random_range(0..KEY_COUNT);
            (sent.key, message) = (Some(key), message.key(key.to_string()));
        }
        if !has_options {
            return (sent, message);
        }
        if chance(rng, 20) {
            sent.ttl_ms = rng.random_range(1..2000);
            message = message.ttl(Duration::from_millis(sent.ttl_ms));
        }
        match rng.random_range(0..10) {
            0 => (sent.delay_ms, message) = (PARKED_MS, message.header(PARKED_HEADER, "")),
            1..4 => sent.delay_ms = rng.random_range(1..2000),
            _ => {}
        }
        let message = message.delay(Duration::from_millis(sent.delay_ms)).priority(rng.random_range(0..=PRIORITY_MAX));
        (sent, message)
    }
}

/// Sends requests to [`Place::Responders`], one at a time.
pub(super) struct Requests {
    ctx: ClientContext,
    client: Client,
    /// The requester and its id in the journal.
    open: Option<(Requester, u64)>,
}

impl Requests {
    pub(super) async fn send_during_faults(&mut self) -> Result<(), String> {
        while !self.ctx.stages.have_reached(Stage::Core) {
            let timeout_ms = self.ctx.rng.random_range(50..2000);
            self.request(timeout_ms).await?;
            let pause_ms = draw_pause_ms(&mut self.ctx, REQUEST_COUNT);
            sleep_in_faults(&self.ctx.stages, Duration::from_millis(pause_ms)).await;
        }
        Ok(())
    }

    pub(super) async fn send_until_answered(&mut self) -> Result<(), String> {
        while !self.request(self.ctx.plan.service_timeout.0).await? {}
        Ok(())
    }

    /// Returns whether the request got a reply.
    async fn request(&mut self, ttl_ms: u64) -> Result<bool, String> {
        let (requester, producer) = match &mut self.open {
            Some(open) => open,
            None => {
                let client = &self.client;
                let requester = persist("opening a requester", || Requester::open_anonymous(client)).await?;
                self.open.insert((requester, self.ctx.journal.next_producer()))
            }
        };
        let (recorder, (id, message)) = (Recorder::new(&self.ctx), new_message(&mut self.ctx));
        let (to, source) = (Place::Responders, JobSource::Producer(*producer));
        recorder.write(JobEvent::Sending(JobMessage { id, to, source, key: None, ttl_ms, delay_ms: 0 }));
        let result = match requester.request_queue(to.name(), message, Duration::from_millis(ttl_ms)).await {
            Ok(reply) => Ok(Some(id_in(&reply.payload))),
            Err(RequestError::NoReply { .. }) => Ok(None),
            Err(RequestError::Send(error)) => Err(Error::Send(error)),
            Err(RequestError::Client(error)) => Err(error),
            Err(error) => return Err(format!("request {id}: {error}")),
        };
        recorder.finish(id, &result);
        let Ok(Some(reply)) = result else { return Ok(false) };
        recorder.write(JobEvent::Replied { request: id, reply });
        Ok(true)
    }
}
