//! Reads a client's inbox by HTTP, with one reader after another: some are replaced while they read, and learn so.

use std::sync::Arc;
use std::time::Duration;

use rand::RngExt;
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Instant};
use serde_json::{Value, json};

use super::client::{Me, branch, sleep_in_run};
use super::feed::Feed;
use super::http::{Browser, nonce};
use super::socket_reader::SocketReader;
use crate::history::{SendKey, What};
use crate::scenario::{ClientSeat, Stage};

/// How long a look waits for messages, and how long its answer may take.
const WAIT: Duration = Duration::from_secs(2);
const ANSWER: Duration = Duration::from_millis(3500);
/// The pause after a look that had no answer.
const PAUSE: Duration = Duration::from_millis(40);

pub(super) async fn run(mut seat: ClientSeat, me: Arc<Me>) -> Result<(), String> {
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
            // The last one reads to the end, of one registration after another.
            match reader.boxed(None, false).await? {
                Left::Again => continue,
                Left::Done => break,
            }
        };
        if seat.random.random_bool(0.4) {
            reader.boxed(Some(moment), false).await?;
            continue;
        }
        // The next one comes while this one reads.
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

/// Why a reader reads no more.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Left {
    /// It left, or was replaced.
    Done,
    /// There is still an inbox to read: that of another registration, or one that the reader lost with its connection.
    Again,
}

/// One attachment, of either kind.
enum Attached {
    Looking(Reader),
    Socket(SocketReader),
}

impl Attached {
    /// Reads until then, or until another one has replaced it.
    fn boxed(self, leaves: Option<Instant>, replaced: bool) -> BoxFuture<'static, Result<Left, String>> {
        match self {
            Self::Looking(reader) => Box::pin(reader.read(leaves, replaced)),
            Self::Socket(reader) => Box::pin(reader.read(leaves, replaced)),
        }
    }
}

/// One attachment that asks again and again.
pub(super) struct Reader {
    pub(super) browser: Browser,
    me: Arc<Me>,
    pub(super) session: u64,
    pub(super) registration: u64,
    pub(super) epoch: u64,
    /// The last position that was seen.
    pub(super) taken: u64,
    /// Positions that were seen since the last acknowledgement, and up to which all are acknowledged: see [`super::api`].
    pub(super) seen: Vec<u64>,
    pub(super) up_to: u64,
    /// Whether what was seen is acknowledged.
    settled: bool,
    /// How likely it acknowledges after a look.
    all: f64,
    /// Where it is told of messages instead of asking for them.
    pub(super) feed: Option<Feed>,
}

impl Reader {
    /// Becomes the reader. `None` if the run ended first.
    async fn attach(seat: &mut ClientSeat, me: &Arc<Me>) -> Result<Option<Self>, String> {
        let window = [2u32, 8, 64, 1024][seat.random.random_range(0..4)];
        let all = seat.random.random_range(0.2..1.0);
        let mut browser = Browser::new(branch(seat));
        let inbox_at =
            if me.reads_v1 { format!("/v1/clients/{}/inbox", me.name) } else { format!("/inbox/{}", me.name) };
        let reader_at = if me.reads_v1 { format!("{inbox_at}/reader") } else { format!("{inbox_at}/attach") };
        loop {
            let (session, inbox) = (seat.journal.next_session(), me.name.to_string());
            browser.write(What::Attaching { session, inbox: inbox.clone(), window });
            // With the epoch that it found, a copy that is late can fence nobody.
            let (status, answer) = browser.insist("GET", &format!("{inbox_at}?limit=1"), &Value::Null).await;
            let (status, answer) = match (status, answer["epoch"].as_u64()) {
                (200, Some(epoch)) => {
                    let registration = answer["registration"].clone();
                    let nonce = nonce(&browser.seat);
                    let body =
                        json!({ "window": window, "nonce": nonce, "epoch": epoch, "registration": registration });
                    browser.insist("POST", &reader_at, &body).await
                }
                _ => (status, answer),
            };
            let number = |field: &str| answer[field].as_u64();
            if let (200, Some(registration), Some(epoch)) = (status, number("registration"), number("epoch")) {
                browser.write(What::Attached { session, inbox, registration });
                let (me, taken) = (me.clone(), number("acknowledged").unwrap_or(0));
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
            browser.write(What::Ended { session, inbox });
            match (status, reason(&answer)) {
                // An earlier life of this client may have attached in between.
                (409, Some("fenced" | "epoch_moved")) => {}
                (404, _) | (409, Some("registration_ended")) if me.renews => {}
                _ => return Err(format!("attaching was answered by {status} {answer}")),
            }
            if seat.stages.have_reached(Stage::Stop) {
                return Ok(None);
            }
            runtime::sleep(PAUSE).await;
        }
    }

    /// Reads until it is replaced, or until it leaves: at that moment, or when the run ends.
    async fn read(mut self, leaves: Option<Instant>, replaced: bool) -> Result<Left, String> {
        let stages = self.browser.seat.stages.clone();
        // What has waited for a reader is most when one comes.
        if leaves.is_some() && self.me.reads_v1 && self.browser.seat.random.random_bool(0.3) {
            self.read_ahead().await?;
            self.ended();
            return Ok(Left::Done);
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
                return Ok(Left::Done);
            }
            let (status, answer) = match self.look(leaves).await {
                Some(answer) => answer,
                None => {
                    runtime::sleep(PAUSE).await;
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
            self.browser.write(What::Confirmed { session: self.session, inbox: self.name(), to });
            self.settled = true;
        }
    }

    async fn look(&mut self, leaves: Option<Instant>) -> Option<(u64, Value)> {
        // With what it has not acknowledged its window may be full, and then nothing comes.
        let most = if self.settled { WAIT } else { Duration::from_millis(200) };
        let wait = leaves.map_or(most, |moment| moment.saturating_duration_since(runtime::now()).min(most));
        if self.feed.is_some() || self.me.reads_v1 && self.browser.seat.random.random_bool(0.1) {
            return self.listen(wait).await;
        }
        let (registration, epoch, after) = (self.registration, self.epoch, self.taken);
        let target = match self.me.reads_v1 {
            true => format!("/v1/clients/{}/inbox?reader={registration}:{epoch}&after={after}", self.name()),
            false => format!("/inbox/{}?registration={registration}&epoch={epoch}&after={after}", self.name()),
        };
        let limit = self.browser.seat.random.random_bool(0.3).then(|| self.browser.seat.random.random_range(1..=3));
        let limited = limit.map(|limit: usize| format!("&limit={limit}")).unwrap_or_default();
        let target = format!("{target}&wait={}{limited}", wait.as_secs_f64());
        let (status, answer) = self.browser.ask("GET", &target, None, ANSWER).await?;
        let shown = answer["messages"].as_array().map_or(0, Vec::len);
        assert!(limit.is_none_or(|limit| shown <= limit), "{shown} messages are the answer to {target}");
        (status != 503 && status != 504).then_some((status, answer))
    }

    pub(super) fn take(&mut self, answer: &Value) -> Result<(), String> {
        for message in answer["messages"].as_array().into_iter().flatten() {
            let (position, delivered) = delivered(self.session, self.name(), message)?;
            self.taken = position;
            self.seen.push(position);
            self.settled = false;
            self.browser.write(delivered);
        }
        Ok(())
    }

    async fn acknowledge(&mut self) -> (u64, Value) {
        let (session, inbox, to) = (self.session, self.name(), self.taken);
        self.browser.write(What::Acknowledged { session, inbox, from: 1, to });
        let body = json!({ "registration": self.registration, "epoch": self.epoch, "up_to": to });
        let target = format!("/inbox/{}/acknowledge", self.name());
        self.browser.insist("POST", &target, &body).await
    }

    /// It may not read any more.
    fn over(&self, status: u64, answer: &Value, replaced: bool) -> Result<Left, String> {
        self.ended();
        left(&self.me, replaced, status, answer)
            .ok_or(format!("attachment {} was told {status} {answer}", self.session))
    }

    fn ended(&self) {
        self.browser.write(What::Ended { session: self.session, inbox: self.name() });
    }

    pub(super) fn name(&self) -> String {
        self.me.name.to_string()
    }
}

/// What a reader does that was told it may not read any more. `None` if there was no reason to tell it so.
pub(super) fn left(me: &Me, replaced: bool, status: u64, answer: &Value) -> Option<Left> {
    match (status, reason(answer).unwrap_or_default()) {
        (409, "fenced" | "epoch_moved" | "read_by_session") if replaced => Some(Left::Done),
        (409, "fenced" | "epoch_moved") if me.opens_sockets => Some(Left::Again),
        (409, "registration_ended") | (404, _) if me.renews => Some(Left::Again),
        _ => None,
    }
}

/// A message that a reader was shown: its position, and what the journal says of it.
pub(super) fn delivered(session: u64, inbox: String, message: &Value) -> Result<(u64, What), String> {
    let (send, digest) = SendKey::of_body(&body_of(message)?);
    let number = |field: &str| message[field].as_u64().unwrap_or(0);
    let position = number("position");
    let delivered = What::Delivered {
        session,
        inbox,
        position,
        redelivered: message["redelivered"] == true,
        from: message["sender_id"].as_str().or(message["from"].as_str()).unwrap_or_default().to_owned(),
        number: number("number"),
        send,
        digest,
        message: number("message_id"),
        channel: message["channel"].as_str().map(str::to_owned),
        notice: message["receipt"]["acknowledged"].as_u64().map(|acknowledged| {
            let ended = message["receipt"]["ended"].as_u64().unwrap_or(0);
            (acknowledged as u32, ended as u32)
        }),
        time: number("time"),
    };
    Ok((position, delivered))
}

/// The body of a message, as the older routes and `/v1` give it.
pub(super) fn body_of(message: &Value) -> Result<Vec<u8>, String> {
    use base64::Engine as _;
    if let Some(text) = message["message"].as_str().or(message["text"].as_str()) {
        return Ok(text.as_bytes().to_vec());
    }
    let text = message["message_base64"].as_str().or(message["base64"].as_str()).unwrap_or_default();
    base64::engine::general_purpose::STANDARD.decode(text).map_err(|error| error.to_string())
}

/// Why it was refused, as the older routes and `/v1` say it.
fn reason(answer: &Value) -> Option<&str> {
    answer["reason"].as_str().or(answer["code"].as_str())
}
