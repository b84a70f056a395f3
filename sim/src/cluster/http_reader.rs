//! Consumes a client's inbox over HTTP with a series of consumers. Some are replaced while active and must be told that
//! they are fenced.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Instant};
use serde_json::{EffectiveValue, json};

use super::client::{LocalServer, branch, sleep_in_run};
use super::feed::Feed;
use super::http::{Browser, nonce};
use super::socket_reader::SocketReader;
use crate::history::{ScenarioName, SendKey};
use crate::scenario::{ClientContext, Stage};

/// The `wait` parameter of a long poll. `POLL_TIMEOUT` bounds the whole request.
const WAIT: Duration = Duration::from_secs(2);
const STATUS_TIMEOUT: Duration = Duration::from_millis(3500);
/// Delay after a poll without a response.
const RESTART_DELAY: Duration = Duration::from_millis(40);

pub(super) async fn run(mut seat: ClientContext, me: Arc<LocalServer>) -> Result<(), String> {
    let begun = runtime::now();
    let changes = seat.random.random_range(0..=if me.is_stolen_from { 8 } else { 3 });
    let mut moments: Vec<u64> = (0..changes).map(|_| seat.random.random_range(0..=seat.plan.duration.0)).collect();
    moments.sort_unstable();
    let mut moments = moments.into_iter().map(|at| begun + Duration::from_millis(at));
    let mut tasks = Vec::new();
    loop {
        let attached = match me.opens_sockets && seat.random.random_bool(0.5) {
            true => SocketReader::attach(&mut seat, &me).await?.map(Attached::Socket),
            false => Reader::attach(&mut seat, &me).await?.map(Attached::Looking),
        };
        let Some(reader) = attached else { break };
        let Some(moment) = moments.next() else {
            // The last consumer runs until the end, reattaching when necessary.
            match reader.boxed(None, false).await? {
                Recovered::Continue => continue,
                Recovered::Done => break,
            }
        };
        if seat.random.random_bool(0.4) {
            reader.boxed(Some(moment), false).await?;
            continue;
        }
        // The next consumer attaches while this one is still active.
        tasks.push(runtime::spawn(reader.boxed(None, true)));
        if sleep_in_run(&seat.stages, moment).await {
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
pub(super) enum Recovered {
    /// It left, or was replaced.
    Done,
    /// The inbox needs a new consumer, because the registration changed or the attachment was lost.
    Continue,
}

/// A polling or WebSocket consumer.
enum Attached {
    Looking(Reader),
    Socket(SocketReader),
}

impl Attached {
    /// Consumes until `leaves`, or until the consumer is replaced.
    fn boxed(self, leaves: Option<Instant>, replaced: bool) -> BoxFuture<'static, Result<Recovered, String>> {
        match self {
            Self::Looking(reader) => Box::pin(reader.read(leaves, replaced)),
            Self::Socket(reader) => Box::pin(reader.read(leaves, replaced)),
        }
    }
}

/// A consumer that uses long polling or server-sent events.
pub(super) struct Reader {
    pub(super) browser: Browser,
    me: Arc<LocalServer>,
    pub(super) session: u64,
    pub(super) registration: u64,
    pub(super) epoch: u64,
    /// The last offset received.
    pub(super) taken: u64,
    /// Offsets received since the last ack. `up_to` is the ack floor.
    pub(super) seen: Vec<u64>,
    pub(super) up_to: u64,
    /// Whether an ack was confirmed after the last delivery.
    settled: bool,
    /// Probability of acking after a poll.
    all: f64,
    /// The open event stream, if the consumer currently uses one instead of polling.
    pub(super) feed: Option<Feed>,
}

impl Reader {
    /// Attaches as the inbox's consumer. Returns `None` if the run ends first.
    async fn attach(seat: &mut ClientContext, me: &Arc<LocalServer>) -> Result<Option<Self>, String> {
        let window = [2u32, 8, 64, 1024][seat.random.random_range(0..4)];
        let all = seat.random.random_range(0.2..1.0);
        let mut browser = Browser::new(branch(seat));
        let inbox_at =
            if me.reads_v1 { format!("/v1/clients/{}/inbox", me.name) } else { format!("/inbox/{}", me.name) };
        let reader_at = if me.reads_v1 { format!("{inbox_at}/consumer") } else { format!("{inbox_at}/attach") };
        loop {
            let (session, inbox) = (seat.journal.next_session(), me.name.to_string());
            browser.write(ScenarioName::Attaching { session, inbox: inbox.clone(), window });
            // Attach conditionally on the current epoch, so that a delayed copy of the request cannot fence a later
            // consumer.
            let (status, answer) = browser.insist("GET", &format!("{inbox_at}?limit=1"), &EffectiveValue::Null).await;
            let (status, answer) = match (status, answer["epoch"].as_u64()) {
                (200, Some(epoch)) => {
                    let registration = answer["registration"].clone();
                    let nonce = nonce(&browser.seat);
                    let body = json!({ "prefetch": window, "request_id": nonce, "epoch": epoch, "registration": registration });
                    browser.insist("POST", &reader_at, &body).await
                }
                _ => (status, answer),
            };
            let number = |field: &str| answer[field].as_u64();
            if let (200, Some(registration), Some(epoch)) = (status, number("registration"), number("epoch")) {
                browser.write(ScenarioName::Attached { session, inbox, registration });
                let (me, taken) = (me.clone(), number("acked").unwrap_or(0));
                let (seen, up_to, settled) = (Vec::new(), taken, true);
                return Ok(Some(Self {
                    browser,
                    me,
                    session,
                    registration,
                    epoch,
                    taken,
                    seen,
                    up_to,
                    settled,
                    all,
                    feed: None,
                }));
            }
            browser.write(ScenarioName::Ended { session, inbox });
            match (status, reason(&answer)) {
                // An earlier process of this client may have attached in between.
                (409, Some("fenced" | "epoch_mismatch")) => {}
                (404, _) | (409, Some("registration_ended")) if me.renews => {}
                _ => return Err(format!("attaching returned {status} {answer}")),
            }
            if seat.stages.have_reached(Stage::Stop) {
                return Ok(None);
            }
            runtime::sleep(RESTART_DELAY).await;
        }
    }

    /// Consumes until it is replaced, `leaves` is reached or the run ends.
    async fn read(mut self, leaves: Option<Instant>, replaced: bool) -> Result<Recovered, String> {
        let stages = self.browser.seat.stages.clone();
        // Reading ahead needs a backlog, which is largest right after attaching.
        if leaves.is_some() && self.me.reads_v1 && self.browser.seat.random.random_bool(0.3) {
            self.read_ahead().await?;
            self.ended();
            return Ok(Recovered::Done);
        }
        loop {
            if stages.have_reached(Stage::Stop) || leaves.is_some_and(|moment| runtime::now() >= moment) {
                if self.me.reads_v1 && !stages.have_reached(Stage::Core) && self.browser.seat.random.random_bool(0.5) {
                    self.read_ahead().await?;
                }
                self.ended();
                if self.me.reads_v1 && self.browser.seat.random.random_bool(0.5) {
                    self.detach().await;
                }
                return Ok(Recovered::Done);
            }
            let (status, answer) = match self.look(leaves).await {
                Some(answer) => answer,
                None => {
                    runtime::sleep(RESTART_DELAY).await;
                    continue;
                }
            };
            if status != 200 {
                return self.over(status, &answer, replaced);
            }
            self.take(&answer)?;
            let calm = stages.have_reached(Stage::Core);
            if self.settled || !(calm || self.browser.seat.random.random_bool(self.all)) {
                continue;
            }
            let (status, answer) = match self.me.reads_v1 {
                true => self.acknowledge_some(calm).await,
                false => self.acknowledge().await,
            };
            if status != 200 {
                return self.over(status, &answer, replaced);
            }
            let to = if self.me.reads_v1 { self.up_to } else { self.taken };
            self.browser.write(ScenarioName::Confirmed { session: self.session, inbox: self.name(), to });
            self.settled = true;
        }
    }

    async fn look(&mut self, leaves: Option<Instant>) -> Option<(u64, EffectiveValue)> {
        // Unacked messages may have filled the prefetch, and then a long wait would return nothing.
        let most = if self.settled { WAIT } else { Duration::from_millis(200) };
        let wait = leaves.map_or(most, |moment| moment.saturating_duration_since(runtime::now()).min(most));
        if self.feed.is_some() || self.me.reads_v1 && self.browser.seat.random.random_bool(0.1) {
            return self.listen(wait).await;
        }
        let (registration, epoch, after) = (self.registration, self.epoch, self.taken);
        let target = match self.me.reads_v1 {
            true => format!("/v1/clients/{}/inbox?consumer={registration}:{epoch}&after={after}", self.name()),
            false => format!("/inbox/{}?registration={registration}&epoch={epoch}&after={after}", self.name()),
        };
        let limit = self.browser.seat.random.random_bool(0.3).then(|| self.browser.seat.random.random_range(1..=3));
        let limited = limit.map(|limit: usize| format!("&limit={limit}")).unwrap_or_default();
        let target = format!("{target}&wait={}{limited}", wait.as_secs_f64());
        let (status, answer) = self.browser.ask("GET", &target, None, STATUS_TIMEOUT).await?;
        let shown = answer["messages"].as_array().map_or(0, Vec::len);
        assert!(limit.is_none_or(|limit| shown <= limit), "{target} returned {shown} messages, more than its limit");
        (status != 503 && status != 504).then_some((status, answer))
    }

    pub(super) fn take(&mut self, answer: &EffectiveValue) -> Result<(), String> {
        for message in answer["messages"].as_array().into_iter().flatten() {
            let (position, delivered) = delivered(self.session, self.name(), message)?;
            self.taken = position;
            self.seen.push(position);
            self.settled = false;
            self.browser.write(delivered);
        }
        Ok(())
    }

    async fn acknowledge(&mut self) -> (u64, EffectiveValue) {
        let (session, inbox, to) = (self.session, self.name(), self.taken);
        self.browser.write(ScenarioName::Acked { session, inbox, from: 1, to });
        let body = json!({ "registration": self.registration, "epoch": self.epoch, "up_to": to });
        let target = format!("/inbox/{}/ack", self.name());
        self.browser.insist("POST", &target, &body).await
    }

    /// Records the end of the attachment after an error response, and fails if the error was unexpected.
    fn over(&self, status: u64, answer: &EffectiveValue, replaced: bool) -> Result<Recovered, String> {
        self.ended();
        left(&self.me, replaced, status, answer)
            .ok_or(format!("attachment {} got the unexpected response {status} {answer}", self.session))
    }

    fn ended(&self) {
        self.browser.write(ScenarioName::Ended { session: self.session, inbox: self.name() });
    }

    pub(super) fn name(&self) -> String {
        self.me.name.to_string()
    }
}

/// Maps an error response to an [`Exit`]. Returns `None` if nothing in the run justifies the error.
pub(super) fn left(me: &LocalServer, replaced: bool, status: u64, answer: &EffectiveValue) -> Option<Recovered> {
    match (status, reason(answer).unwrap_or_default()) {
        (409, "fenced" | "epoch_mismatch" | "attached_by_session") if replaced => Some(Recovered::Done),
        (409, "fenced" | "epoch_mismatch") if me.opens_sockets => Some(Recovered::Continue),
        (409, "registration_ended") | (404, _) if me.renews => Some(Recovered::Continue),
        _ => None,
    }
}

/// Converts a delivered message into its offset and journal record.
pub(super) fn delivered(session: u64, inbox: String, message: &EffectiveValue) -> Result<(u64, ScenarioName), String> {
    let (send, digest) = SendKey::of_body(&body_of(message)?);
    let number = |field: &str| message[field].as_u64().unwrap_or(0);
    let position = number("offset");
    let delivered = ScenarioName::Delivered {
        session,
        inbox,
        position,
        redelivered: message["redelivered"] == true,
        from: message["sender_id"].as_str().or(message["from"].as_str()).unwrap_or_default().to_owned(),
        number: number("sequence"),
        send,
        digest,
        message: number("message_id"),
        channel: message["topic"].as_str().map(str::to_owned),
        notice: message["receipt"]["acked"].as_u64().map(|acknowledged| {
            let ended = message["receipt"]["ended"].as_u64().unwrap_or(0);
            (acknowledged as u32, ended as u32)
        }),
        time: number("time"),
    };
    Ok((position, delivered))
}

/// Extracts a message's payload from a legacy or `/v1` response.
pub(super) fn body_of(message: &EffectiveValue) -> Result<Vec<u8>, String> {
    use base64::Engine as _;
    if let Some(text) = message["message"].as_str().or(message["payload"].as_str()) {
        return Ok(text.as_bytes().to_vec());
    }
    let text = message["message_base64"].as_str().or(message["payload_base64"].as_str()).unwrap_or_default();
    base64::engine::general_purpose::STANDARD.decode(text).map_err(|error| error.to_string())
}

/// Extracts the error code from a legacy or `/v1` response.
fn reason(answer: &EffectiveValue) -> Option<&str> {
    answer["reason"].as_str().or(answer["code"].as_str())
}
