//! A producer, which sends one message or batch at a time and collects its delivery receipts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::Name;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::Recipients;
use restante_runtime::{self as runtime, BoxFuture};
use serde_json::json;
use tokio::sync::{Notify, mpsc, oneshot};

use super::api::Api;
use super::decode::{self, Decoded, items, malformed, parse, require};
use super::problem::{Error, Problem};
use super::request::{Request, Retry, merge, route};
use super::sending::{self, Sent};
use super::{closed, messages};
use crate::history::{CallId, Closing, Failure, Label, Message, Observation, Outcome, Reply};
use crate::transport::retry::{RETRY_DELAY, call_timeout};

/// The most messages in a batch. A low limit of sends in flight makes it take several requests.
pub(super) const BATCH_MAX: usize = 6;

pub(super) enum Command {
    Send(Recipients, Vec<Message>),
    Close(Closing),
}

/// The handle of a producer's task, which ends when this is dropped.
pub(super) struct Producer(mpsc::UnboundedSender<(Command, oneshot::Sender<Outcome>)>);

impl Producer {
    pub async fn open(api: Arc<Api>, call: CallId, name: &Name) -> Result<Self, Failure> {
        let request_id = api.chance(0.9).then(|| format!("{:x}", call.0));
        let retry = if request_id.is_some() { Retry::Idempotent } else { Retry::Never };
        let body = json!({ "client": api.unless(ANONYMOUS, name.as_str()), "request_id": request_id });
        let json = api.send(route!("POST /v1/producers").body(body).retry(retry)).await?.json;
        require(json["client"] == name.as_str() && json["next"] == 1, "a new producer starts at 1", &json)?;
        let (commands, queue) = mpsc::unbounded_channel();
        let awaited = Default::default();
        let has_awaited = Default::default();
        let task = Task { id: parse(&json["producer"])?, confirms: api.chance(0.5), api, awaited, has_awaited };
        runtime::spawn(task.run(queue));
        Ok(Self(commands))
    }

    /// Queues `command` at once.
    pub fn submit(&self, command: Command) -> BoxFuture<'static, Outcome> {
        let (responder, outcome) = oneshot::channel();
        let _ = self.0.send((command, responder));
        Box::pin(async { outcome.await.map_err(|_| closed())? })
    }
}

struct Task {
    api: Arc<Api>,
    id: u64,
    /// Whether it confirms outcomes itself, or leaves that to the server.
    confirms: bool,
    /// The messages whose delivery receipts have not arrived, by sequence.
    awaited: Mutex<BTreeMap<u64, Label>>,
    has_awaited: Notify,
}

impl Task {
    async fn run(self, mut queue: mpsc::UnboundedReceiver<(Command, oneshot::Sender<Outcome>)>) {
        // A malformed receipt belongs to no call, so the next one reports it.
        let defect = Mutex::new(None);
        let collecting = async {
            *defect.lock() = self.collect_receipts().await.err();
            std::future::pending().await
        };
        let serving = async {
            let mut next = Some(1);
            while let Some((command, responder)) = queue.recv().await {
                let outcome = self.execute(&command, &mut next).await;
                let _ = responder.send(defect.lock().take().map_or(outcome, Err));
                if matches!(command, Command::Close(_)) {
                    break;
                }
            }
        };
        tokio::select! {
            biased;
            () = serving => {}
            () = collecting => {}
        }
    }

    /// `next` is the next sequence, or `None` once it is unknown whether the last one was used.
    async fn execute(&self, command: &Command, next: &mut Option<u64>) -> Outcome {
        match command {
            Command::Send(to, messages) => match &messages[..] {
                [message] if message.options.receipt || self.api.chance(0.8) => {
                    Ok(Reply::Sent(vec![self.send(next, to, message).await]))
                }
                _ => {
                    let mut outcomes = Vec::new();
                    let failure = self.send_batch(next, to, messages, &mut outcomes).await.err();
                    failure.into_iter().for_each(|failure| outcomes.resize(messages.len(), Err(failure)));
                    Ok(Reply::Sent(outcomes))
                }
            },
            Command::Close(Closing::Abrupt) => Ok(Reply::Unconfirmed),
            Command::Close(_) => {
                if let Some(next) = next.and_then(|next| self.api.maybe(next))
                    && let Ok(open) = self.api.send(route!("GET /v1/producers/{producer}", self.id)).await
                {
                    require(open.json["next"] == next, "a producer reports its next sequence", &open.json)?;
                }
                self.api.send(route!("DELETE /v1/producers/{producer}", self.id).retry(Retry::Idempotent)).await?;
                Ok(Reply::Done)
            }
        }
    }

    async fn send(&self, next: &mut Option<u64>, to: &Recipients, message: &Message) -> Sent {
        let sequence = next.ok_or_else(closed)?;
        if message.options.receipt {
            self.awaited.lock().extend(Label::of(&message.payload).map(|label| (sequence, label)));
            self.has_awaited.notify_one();
        }
        let request = route!("PUT /v1/producers/{producer}/{sequence}", self.id, sequence)
            .query(json!({ "confirmed": self.confirms.then_some(sequence - 1) }))
            .query(sending::receipt_parameter(&self.api, message))
            .retry(Retry::Idempotent);
        let request = messages::either(&self.api, request, None, to, message);
        let started = runtime::now();
        let sent = self.put(sequence, to, request.clone(), false).await;
        match &sent {
            Ok(_) => *next = Some(sequence + 1),
            Err(Failure::Unknown(_)) => *next = None,
            Err(_) => drop(self.awaited.lock().remove(&sequence)),
        }
        // A needless retry counts as part of the call's wait, so it is left out if that is long already.
        if let Ok(first) = &sent
            && self.api.chance(0.1)
            && runtime::now() < started + self.api.ctx.plan.connect_time()
        {
            match self.put(sequence, to, request, true).await {
                Ok(again) => require(again == *first, "a retry gets the first outcome", again.pattern())?,
                Err(defect @ Failure::Malformed(_)) => return Err(defect),
                Err(_) => {}
            }
        }
        sent
    }

    /// Adds to `outcomes` until each message has consumed its sequence. An error stands for all that are left.
    async fn send_batch(
        &self,
        next: &mut Option<u64>,
        to: &Recipients,
        messages: &[Message],
        outcomes: &mut Vec<Sent>,
    ) -> Result<(), Failure> {
        let parts = Vec::from_iter(messages.iter().map(|message| messages::json(&self.api, to, message)));
        let deadline = runtime::now() + call_timeout(&self.api.ctx.plan, Duration::ZERO);
        let mut follows_unknown = false;
        while outcomes.len() < messages.len() {
            let first = next.take().ok_or_else(closed)?;
            let rest = &parts[outcomes.len()..];
            let request = route!("PUT /v1/producers/{producer}/{sequence}/batch", self.id, first)
                .query(json!({ "confirmed": first - 1 }))
                .body(json!({ "messages": rest }));
            let success = match self.api.send(request.retry(Retry::Idempotent)).await.map_err(Failure::from) {
                Ok(success) => success,
                Err(failure @ (Failure::Unknown(_) | Failure::Malformed(_))) => return Err(failure),
                Err(failure) if follows_unknown => return Err(Failure::Unknown(format!("a retry got {failure}"))),
                Err(failure) => {
                    *next = Some(first);
                    return Err(failure);
                }
            };
            follows_unknown |= success.follows_unknown;
            let answers = items(&success.json["outcomes"]);
            require(answers.len() == rest.len(), "a batch has an outcome for each message", &success.json)?;
            let mut consumed = 0;
            let mut stop = None;
            for answer in answers {
                outcomes.push(match answer.get("problem").cloned().map(Problem::parse).transpose()? {
                    Some(problem) if problem.outcome() == "rejected" => problem.rejection(Some(to)),
                    Some(problem) => {
                        stop = Some(problem);
                        break;
                    }
                    None => {
                        require(
                            answer["duplicate"] == false || follows_unknown,
                            "only a retry is a duplicate",
                            answer,
                        )?;
                        decode::publish_ack(&merge(answer.clone(), json!({ "duplicate": false })))
                    }
                });
                consumed += 1;
            }
            if let Some(problem) = stop {
                match problem.code() {
                    "gap" | "content_mismatch" | "already_confirmed" => {
                        return Err(malformed("a producer accepts its next sequences and its last", &problem.json));
                    }
                    // The server cannot know that there was no earlier attempt.
                    "producer_closed" if !follows_unknown => return Err(problem.cause()),
                    code if code == "producer_closed" || runtime::now() >= deadline => {
                        return Err(Failure::Unknown(problem.to_string()));
                    }
                    "too_many_in_flight" | "quota_exceeded" => {}
                    _ => {
                        follows_unknown = true;
                        self.api.suspect(&success.server);
                    }
                }
            }
            *next = Some(first + consumed);
        }
        Ok(())
    }

    async fn put(&self, sequence: u64, to: &Recipients, request: Request, may_repeat: bool) -> Sent {
        match self.api.send(request).await {
            Ok(ack) => {
                let is_own = ack.json["producer"] == self.id && ack.json["sequence"] == sequence;
                require(is_own, "a publish ack names its message", &ack.json)?;
                // Here `duplicate` is about the sequence, which a retry repeats. These messages have no idempotency key.
                let is_repeat = ack.json["duplicate"] == true;
                let mut json = ack.json;
                require(!is_repeat || may_repeat || ack.follows_unknown, "only a retry is a duplicate", &json)?;
                json["duplicate"] = false.into();
                decode::publish_ack(&json)
            }
            Err(Error::Failure(failure)) => Err(failure),
            Err(Error::Problem(problem)) => match (problem.code(), problem.outcome()) {
                ("gap" | "content_mismatch" | "already_confirmed" | "confirmed_too_far" | "too_many_in_flight", _) => {
                    Err(malformed("a producer accepts its next sequence and its last", &problem.json))
                }
                // The server cannot know that there was no earlier attempt.
                ("producer_closed", "unknown") if !problem.follows_unknown => Err(problem.cause()),
                ("producer_closed", "nothing_done") => {
                    Err(malformed("a closed producer knows no outcomes", &problem.json))
                }
                // A rejection is the outcome of the sequence, and so of all attempts.
                (_, "rejected") => Problem { follows_unknown: false, ..problem }.rejection(Some(to)),
                _ => Err(problem.failure()),
            },
        }
    }

    /// Journals delivery receipts until the producer is closed.
    async fn collect_receipts(&self) -> Decoded<()> {
        self.has_awaited.notified().await;
        let api = &self.api;
        let mut collected = 0;
        loop {
            let request = route!("GET /v1/producers/{producer}/receipts", self.id).wait(api.poll_wait());
            let json = match api.poll(request.query(json!({ "collected": api.unless(0, collected) }))).await {
                Ok(page) => page.json,
                Err(Failure::Closed(_)) => return Ok(()),
                Err(defect @ Failure::Malformed(_)) => return Err(defect),
                Err(_) => {
                    runtime::sleep(RETRY_DELAY * 10).await;
                    continue;
                }
            };
            for receipt in items(&json["receipts"]) {
                collected += 1;
                let label = self.awaited.lock().remove(&parse(&receipt["sequence"])?);
                let label = label.filter(|_| receipt["index"] == collected);
                let label = label.ok_or_else(|| malformed("requested receipts arrive once and in order", &json))?;
                let outcome = decode::delivery_outcome(&receipt["outcome"])?;
                api.ctx.journal.write(&api.ctx.process, Observation::Receipt(label, outcome));
            }
        }
    }
}
