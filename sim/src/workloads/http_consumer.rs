//! Consumes a client's inbox over HTTP with a series of consumers. Some are replaced while active and must be told that
//! they are fenced.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Instant};
use serde_json::{Value, json};

use super::client::{Profile, fork_context, sleep_in_run};
use super::http::{HttpClient, next_request_id};
use super::sse::EventSource;
use super::websocket_consumer::SocketConsumer;
use crate::history::{Observation, SendKey};
use crate::scenario::{ClientContext, Stage};

/// The `wait` parameter of a long poll. `POLL_TIMEOUT` bounds the whole request.
const POLL_WAIT: Duration = Duration::from_secs(2);
const POLL_TIMEOUT: Duration = Duration::from_millis(3500);
/// Delay after a poll without a response.
const RETRY_INTERVAL: Duration = Duration::from_millis(40);

pub(super) async fn run(mut ctx: ClientContext, profile: Arc<Profile>) -> Result<(), String> {
    let started = runtime::now();
    let changes = ctx.rng.random_range(0..=if profile.is_contended { 8 } else { 3 });
    let mut moments: Vec<u64> = (0..changes).map(|_| ctx.rng.random_range(0..=ctx.plan.duration.0)).collect();
    moments.sort_unstable();
    let mut moments = moments.into_iter().map(|at| started + Duration::from_millis(at));
    let mut tasks = Vec::new();
    loop {
        let attached = match profile.uses_websockets && ctx.rng.random_bool(0.5) {
            true => SocketConsumer::attach(&mut ctx, &profile).await?.map(Attached::Socket),
            false => HttpConsumer::attach(&mut ctx, &profile).await?.map(Attached::Polling),
        };
        let Some(consumer) = attached else { break };
        let Some(moment) = moments.next() else {
            // The last consumer runs until the end, reattaching when necessary.
            match consumer.boxed(None, false).await? {
                Exit::Reattach => continue,
                Exit::Done => break,
            }
        };
        if ctx.rng.random_bool(0.4) {
            consumer.boxed(Some(moment), false).await?;
            continue;
        }
        // The next consumer attaches while this one is still active.
        tasks.push(runtime::spawn(consumer.boxed(None, true)));
        if sleep_in_run(&ctx.stages, moment).await {
            break;
        }
    }
    for task in tasks {
        task.await.map_err(|error| error.to_string())??;
    }
    Ok(())
}

/// Why a consumer stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Exit {
    /// It left, or was replaced.
    Done,
    /// The inbox needs a new consumer, because the registration changed or the attachment was lost.
    Reattach,
}

/// A polling or WebSocket consumer.
enum Attached {
    Polling(HttpConsumer),
    Socket(SocketConsumer),
}

impl Attached {
    /// Consumes until `leaves`, or until the consumer is replaced.
    fn boxed(self, leaves: Option<Instant>, replaced: bool) -> BoxFuture<'static, Result<Exit, String>> {
        match self {
            Self::Polling(consumer) => Box::pin(consumer.read(leaves, replaced)),
            Self::Socket(consumer) => Box::pin(consumer.read(leaves, replaced)),
        }
    }
}

/// A consumer that uses long polling or server-sent events.
pub(super) struct HttpConsumer {
    pub(super) http: HttpClient,
    profile: Arc<Profile>,
    pub(super) session: u64,
    pub(super) registration: u64,
    pub(super) epoch: u64,
    /// The last offset received.
    pub(super) last_offset: u64,
    /// Offsets received since the last ack. `up_to` is the ack floor.
    pub(super) seen: Vec<u64>,
    pub(super) up_to: u64,
    /// Whether an ack was confirmed after the last delivery.
    all_acked: bool,
    /// Probability of acking after a poll.
    ack_probability: f64,
    /// The open event stream, if the consumer currently uses one instead of polling.
    pub(super) events: Option<EventSource>,
    /// Whether the consumer only streams, and keeps a quiet stream open.
    pub(super) keeps_stream: bool,
}

impl HttpConsumer {
    /// Attaches as the inbox's consumer. Returns `None` if the run ends first.
    async fn attach(ctx: &mut ClientContext, profile: &Arc<Profile>) -> Result<Option<Self>, String> {
        let prefetch = [2u32, 8, 64, 1024][ctx.rng.random_range(0..4)];
        let all = ctx.rng.random_range(0.2..1.0);
        let mut http = HttpClient::new(fork_context(ctx));
        let inbox_path = if profile.consumes_v1 {
            format!("/v1/clients/{}/inbox", profile.name)
        } else {
            format!("/inbox/{}", profile.name)
        };
        let consumer_path = format!("/v1/clients/{}/inbox/consumer", profile.name);
        loop {
            let (session, inbox) = (ctx.journal.next_session(), profile.name.to_string());
            http.write(Observation::Attaching { session, inbox: inbox.clone(), prefetch });
            // Attach conditionally on the current epoch, so that a delayed copy of the request cannot fence a later
            // consumer.
            let (status, response) =
                http.request_with_retry("GET", &format!("{inbox_path}?limit=1"), &Value::Null).await;
            let (status, response) = match (status, response["epoch"].as_u64()) {
                (200, Some(epoch)) => {
                    let registration = response["registration"].clone();
                    let request_id = next_request_id(&http.ctx);
                    let body = json!({ "prefetch": prefetch, "request_id": request_id, "epoch": epoch, "registration": registration });
                    http.request_with_retry("POST", &consumer_path, &body).await
                }
                _ => (status, response),
            };
            let number = |field: &str| response[field].as_u64();
            if let (200, Some(registration), Some(epoch)) = (status, number("registration"), number("epoch")) {
                http.write(Observation::Attached { session, inbox, registration });
                let (profile, taken) = (profile.clone(), number("acked").unwrap_or(0));
                let (seen, up_to, settled) = (Vec::new(), taken, true);
                return Ok(Some(Self {
                    http,
                    profile,
                    session,
                    registration,
                    epoch,
                    last_offset: taken,
                    seen,
                    up_to,
                    all_acked: settled,
                    ack_probability: all,
                    events: None,
                    keeps_stream: false,
                }));
            }
            http.write(Observation::Ended { session, inbox });
            match (status, reason(&response)) {
                // An earlier process of this client may have attached in between.
                (409, Some("fenced" | "epoch_mismatch")) => {}
                (404, _) | (409, Some("registration_ended")) if profile.reregisters => {}
                _ => return Err(format!("attaching returned {status} {response}")),
            }
            if ctx.stages.have_reached(Stage::Stop) {
                return Ok(None);
            }
            runtime::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Consumes until it is replaced, `leaves` is reached or the run ends.
    async fn read(mut self, leaves: Option<Instant>, replaced: bool) -> Result<Exit, String> {
        let stages = self.http.ctx.stages.clone();
        // Reading ahead needs a backlog, which is largest right after attaching.
        if leaves.is_some() && self.profile.consumes_v1 && self.http.ctx.rng.random_bool(0.3) {
            self.read_ahead().await?;
            self.ended();
            return Ok(Exit::Done);
        }
        loop {
            if stages.have_reached(Stage::Stop) || leaves.is_some_and(|moment| runtime::now() >= moment) {
                if self.profile.consumes_v1 && !stages.have_reached(Stage::Core) && self.http.ctx.rng.random_bool(0.5) {
                    self.read_ahead().await?;
                }
                self.ended();
                if self.profile.consumes_v1 && self.http.ctx.rng.random_bool(0.5) {
                    self.detach().await;
                }
                return Ok(Exit::Done);
            }
            let (status, response) = match self.poll(leaves).await {
                Some(response) => response,
                None => {
                    runtime::sleep(RETRY_INTERVAL).await;
                    continue;
                }
            };
            if status != 200 {
                return self.handle_rejection(status, &response, replaced);
            }
            self.take(&response)?;
            let calm = stages.have_reached(Stage::Core);
            if self.all_acked || !(calm || self.http.ctx.rng.random_bool(self.ack_probability)) {
                continue;
            }
            let (status, response) = match self.profile.consumes_v1 {
                true => self.ack_ranges(calm).await,
                false => self.ack().await,
            };
            if status != 200 {
                return self.handle_rejection(status, &response, replaced);
            }
            let to = if self.profile.consumes_v1 { self.up_to } else { self.last_offset };
            self.http.write(Observation::Confirmed { session: self.session, inbox: self.name(), to });
            self.all_acked = true;
        }
    }

    async fn poll(&mut self, leaves: Option<Instant>) -> Option<(u64, Value)> {
        // Unacked messages may have filled the prefetch, and then a long wait would return nothing.
        let max_wait = if self.all_acked { POLL_WAIT } else { Duration::from_millis(200) };
        let mut wait = leaves.map_or(max_wait, |moment| moment.saturating_duration_since(runtime::now()).min(max_wait));
        // Opening and closing a stream changes presence, which writes to the log, so it stops when the faults end.
        let may_stream = self.profile.consumes_v1 && !self.http.ctx.stages.have_reached(Stage::Core);
        // Before an idle period, half of the consumers open one last stream and keep it. An older one may be half open.
        let is_idle = self.http.ctx.plan.mix.idle_period_ms > 0 && self.http.ctx.stages.have_reached(Stage::Heal);
        if is_idle && self.profile.consumes_v1 && self.session.is_multiple_of(2) && !self.keeps_stream {
            (self.keeps_stream, self.events) = (true, None);
        }
        if self.keeps_stream || self.events.is_some() || may_stream && self.http.ctx.rng.random_bool(0.1) {
            let event = self.next_event(wait).await;
            if event.is_some() || self.events.is_some() || !self.keeps_stream {
                return event;
            }
            // The stream failed. One poll shows whether the consumer was fenced or must use another server.
            wait = Duration::ZERO;
        }
        let (registration, epoch, after) = (self.registration, self.epoch, self.last_offset);
        let target = match self.profile.consumes_v1 {
            true => format!("/v1/clients/{}/inbox?consumer={registration}:{epoch}&after={after}", self.name()),
            false => format!("/inbox/{}?registration={registration}&epoch={epoch}&after={after}", self.name()),
        };
        let limit = self.http.ctx.rng.random_bool(0.3).then(|| self.http.ctx.rng.random_range(1..=3));
        let limited = limit.map(|limit: usize| format!("&limit={limit}")).unwrap_or_default();
        let target = format!("{target}&wait={}{limited}", wait.as_secs_f64());
        let (status, response) = self.http.request("GET", &target, None, POLL_TIMEOUT).await?;
        let shown = response["messages"].as_array().map_or(0, Vec::len);
        assert!(limit.is_none_or(|limit| shown <= limit), "{target} returned {shown} messages, more than its limit");
        (status != 503 && status != 504).then_some((status, response))
    }

    pub(super) fn take(&mut self, response: &Value) -> Result<(), String> {
        for message in response["messages"].as_array().into_iter().flatten() {
            let (offset, delivered) = delivered(self.session, self.name(), message)?;
            self.last_offset = offset;
            self.seen.push(offset);
            self.all_acked = false;
            self.http.write(delivered);
        }
        Ok(())
    }

    async fn ack(&mut self) -> (u64, Value) {
        let (session, inbox, to) = (self.session, self.name(), self.last_offset);
        self.http.write(Observation::Acked { session, inbox, from: 1, to });
        let body = json!({ "registration": self.registration, "epoch": self.epoch, "up_to": to });
        let target = format!("/inbox/{}/ack", self.name());
        self.http.request_with_retry("POST", &target, &body).await
    }

    /// Records the end of the attachment after an error response, and fails if the error was unexpected.
    fn handle_rejection(&self, status: u64, response: &Value, replaced: bool) -> Result<Exit, String> {
        self.ended();
        exit_for(&self.profile, replaced, status, response)
            .ok_or(format!("attachment {} got the unexpected response {status} {response}", self.session))
    }

    fn ended(&self) {
        self.http.write(Observation::Ended { session: self.session, inbox: self.name() });
    }

    pub(super) fn name(&self) -> String {
        self.profile.name.to_string()
    }
}

/// Maps an error response to an [`Exit`]. Returns `None` if nothing in the run justifies the error.
pub(super) fn exit_for(profile: &Profile, replaced: bool, status: u64, response: &Value) -> Option<Exit> {
    match (status, reason(response).unwrap_or_default()) {
        (409, "fenced" | "epoch_mismatch" | "attached_by_session") if replaced => Some(Exit::Done),
        (409, "fenced" | "epoch_mismatch") if profile.uses_websockets => Some(Exit::Reattach),
        (409, "registration_ended") | (404, _) if profile.reregisters => Some(Exit::Reattach),
        _ => None,
    }
}

/// Converts a delivered message into its offset and journal record.
pub(super) fn delivered(session: u64, inbox: String, message: &Value) -> Result<(u64, Observation), String> {
    let (send, digest) = SendKey::from_payload(&payload_of(message)?);
    let number = |field: &str| message[field].as_u64().unwrap_or(0);
    let offset = number("offset");
    let timestamp = message["timestamp"].as_str().unwrap_or_default().parse::<restante_proto::Timestamp>();
    let timestamp = timestamp.map_err(|error| error.to_string())?;
    let delivered = Observation::Delivered {
        session,
        inbox,
        offset,
        redelivered: message["redelivered"] == true,
        from: message["sender_id"].as_str().or(message["from"].as_str()).unwrap_or_default().to_owned(),
        sequence: number("sequence"),
        send,
        digest,
        message: number("message_id"),
        topic: message["topic"].as_str().map(str::to_owned),
        receipt: message["receipt"]["acked"].as_u64().map(|acked| {
            let ended = message["receipt"]["ended"].as_u64().unwrap_or(0);
            (acked as u32, ended as u32)
        }),
        time: timestamp.0,
    };
    Ok((offset, delivered))
}

/// Extracts a message's payload from a legacy or `/v1` response.
pub(super) fn payload_of(message: &Value) -> Result<Vec<u8>, String> {
    use base64::Engine as _;
    if let Some(text) = message["message"].as_str().or(message["payload"].as_str()) {
        return Ok(text.as_bytes().to_vec());
    }
    let text = message["message_base64"].as_str().or(message["payload_base64"].as_str()).unwrap_or_default();
    base64::engine::general_purpose::STANDARD.decode(text).map_err(|error| error.to_string())
}

/// Extracts the error code from a legacy or `/v1` response.
fn reason(response: &Value) -> Option<&str> {
    response["reason"].as_str().or(response["code"].as_str())
}
