//! Operations of the HTTP workloads that exist only under `/v1`: idempotency keys, batches, request/reply and range
//! acks.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::future::{Either, select};
use rand::RngExt;
use serde_json::{Value, json};

use super::address;
use super::http::{HttpSender, REQUEST_TIMEOUT, RETRY_INTERVAL, SINGLE_ATTEMPT_TIMEOUT, next_request_id};
use super::http_consumer::{HttpConsumer, payload_of};
use super::sse::EventSource;
use crate::history::{Exchange, Observation, RejectReason, SendKey};
use crate::scenario::Stage;
use restante_runtime as runtime;

impl HttpSender {
    /// Sends one message under an idempotency key.
    pub(super) async fn send_with_key(&mut self) -> Result<(), String> {
        let send = self.next_unsequenced();
        let mut body = self.invoke(&send);
        body["from"] = self.profile.name.as_str().into();
        self.send_keyed("/v1/messages", &body, &[send], REQUEST_TIMEOUT).await
    }

    /// Records that `send` may take effect from now on, and returns its message.
    fn invoke(&mut self, send: &SendKey) -> Value {
        let (to, text, digest) = self.message(send);
        self.http.write(Observation::Invoked { send: send.clone(), to: to.clone(), digest });
        json!({ "to": to, "payload": text })
    }

    /// Posts `body` once, and returns a journal record for each of its messages.
    async fn post(
        &mut self,
        target: &str,
        body: &Value,
        sends: &[SendKey],
        timeout: Duration,
    ) -> Result<Vec<Observation>, String> {
        let parts: Vec<Value> = match self.http.request("POST", target, Some(body), timeout).await {
            Some((200, answer)) => answer["outcomes"].as_array().cloned().unwrap_or_default(),
            Some((201, publish_ack)) => vec![publish_ack],
            Some((_, problem)) => vec![json!({ "problem": problem }); sends.len()],
            None => vec![json!({ "problem": { "outcome": "unknown" } }); sends.len()],
        };
        if parts.len() != sends.len() {
            return Err(format!("a request with {} messages returned {} outcomes", sends.len(), parts.len()));
        }
        Ok(sends.iter().zip(&parts).map(|(send, part)| self.outcome(send, part)).collect())
    }

    /// Posts `body` under a new idempotency key until every message has an outcome. If all were accepted, it repeats the
    /// request up to twice, which must give the same outcomes.
    ///
    /// A rejection leaves the key unused. It is therefore final only if no copy of the request can still be applied.
    async fn send_keyed(
        &mut self,
        target: &str,
        body: &Value,
        sends: &[SendKey],
        timeout: Duration,
    ) -> Result<(), String> {
        let (key, mut repeats) = (next_request_id(&self.http.ctx), self.http.ctx.rng.random_range(0..=2));
        let (mut accepted, mut uncertain) = (BTreeSet::new(), BTreeSet::new());
        loop {
            if !self.http.ensure_connected().await {
                runtime::sleep(RETRY_INTERVAL).await;
                continue;
            }
            self.http.idempotency_key = Some(key.clone());
            let outcomes = self.post(target, body, sends, timeout).await?;
            self.http.idempotency_key = None;
            let (mut is_open, mut rejections) = (false, Vec::new());
            for (send, outcome) in sends.iter().zip(outcomes) {
                match outcome {
                    Observation::Unknown { .. } => {
                        uncertain.insert(send);
                        is_open = true;
                    }
                    Observation::Rejected { reason: RejectReason::NotSent, .. } => is_open = true,
                    Observation::Rejected { reason: RejectReason::Other(_), .. } => self.http.write(outcome),
                    Observation::Rejected { .. } if !accepted.contains(send) => rejections.push((send, outcome)),
                    // The checkers report a rejection that follows a publish ack.
                    _ => {
                        accepted.insert(send);
                        self.http.write(outcome);
                    }
                }
            }
            if is_open {
                runtime::sleep(RETRY_INTERVAL).await;
            } else if repeats > 0 && accepted.len() == sends.len() {
                repeats -= 1;
            } else {
                for (send, rejection) in rejections {
                    self.http.write(if uncertain.contains(send) {
                        Observation::Unknown { send: send.clone() }
                    } else {
                        rejection
                    });
                }
                return Ok(());
            }
            sends.iter().for_each(|send| self.http.write(Observation::Resent { send: send.clone() }));
        }
    }

    /// Sends once, without a key or sequence. The client cannot retry, so the outcome that the server reports must be
    /// accurate.
    pub(super) async fn send_once(&mut self) -> Result<(), String> {
        if !self.http.ensure_connected().await {
            return Ok(());
        }
        let send = self.next_unsequenced();
        let mut body = self.invoke(&send);
        body["from"] = self.profile.name.as_str().into();
        let outcomes = self.post("/v1/messages", &body, &[send], SINGLE_ATTEMPT_TIMEOUT).await?;
        outcomes.into_iter().for_each(|outcome| self.http.write(outcome));
        Ok(())
    }

    /// Sends a batch. With an idempotency key it is retried until every message has an outcome, and may then be
    /// repeated. Without a key it is sent once.
    pub(super) async fn send_batch(&mut self) -> Result<(), String> {
        if !self.http.ensure_connected().await {
            return Ok(());
        }
        // An idempotency key is scoped to one registration, so clients that re-register use none.
        let is_keyed = !self.profile.reregisters && self.http.ctx.rng.random_bool(0.6);
        let (sender, producer) = (self.profile.name.to_string(), self.http.ctx.journal.next_producer());
        let max_batch_size = self.http.ctx.plan.mix.max_in_flight.min(8);
        // A retry may store a message that was rejected after those that follow it, so a keyed batch has no order.
        let sends: Vec<SendKey> = (1..=self.http.ctx.rng.random_range(1..=max_batch_size))
            .map(|sequence| {
                if is_keyed { self.next_unsequenced() } else { SendKey { sender: sender.clone(), producer, sequence } }
            })
            .collect();
        let messages: Vec<Value> = sends.iter().map(|send| self.invoke(send)).collect();
        let (target, body) = ("/v1/messages/batch", json!({ "from": sender, "messages": messages }));
        if is_keyed {
            return self.send_keyed(target, &body, &sends, SINGLE_ATTEMPT_TIMEOUT).await;
        }
        let outcomes = self.post(target, &body, &sends, SINGLE_ATTEMPT_TIMEOUT).await?;
        outcomes.into_iter().for_each(|outcome| self.http.write(outcome));
        Ok(())
    }

    /// Converts a publish ack, or an object with a `problem`, into a journal record.
    fn outcome(&self, send: &SendKey, part: &Value) -> Observation {
        let (send, problem) = (send.clone(), &part["problem"]);
        let rejected = |why| Observation::Rejected { send: send.clone(), reason: why };
        match (problem["code"].as_str(), problem["outcome"].as_str()) {
            (None, None) => Observation::Accepted { offset: part["offset"].as_u64().unwrap_or(0), send },
            (_, Some("unknown")) => Observation::Unknown { send },
            (Some("no_such_client"), _) => rejected(RejectReason::NoSuchClient),
            (Some("inbox_full"), _) => rejected(RejectReason::InboxFull),
            (Some("too_many_keys"), _) => rejected(RejectReason::KeyUnusable),
            // The server's pooled producer was closed when the registration ended.
            (Some("not_registered" | "registration_ended" | "producer_closed"), _) if self.profile.reregisters => {
                rejected(RejectReason::NotSent)
            }
            (_, Some("nothing_done")) if matches!(problem["status"].as_u64(), Some(429 | 503)) => {
                rejected(RejectReason::NotSent)
            }
            _ => rejected(RejectReason::Other(part.to_string())),
        }
    }

    /// Sends a request and waits for the reply. It is not retried, because a retry would be a second request. The wait
    /// is cancelled when the faults end so that the cluster can become idle.
    pub(super) async fn send_request(&mut self) -> Result<(), String> {
        if !self.http.ensure_connected().await {
            return Ok(());
        }
        let sender = self.profile.name.to_string();
        let send = self.next_unsequenced();
        let (to, text, digest) = self.message(&send);
        let seconds = self.http.ctx.rng.random_range(0..=8);
        let timeout = Duration::from_secs(seconds);
        let asked = Exchange::Requested { send: send.clone(), to: to.clone(), digest, http: true, timeout };
        self.http.write(Observation::Exchange(asked));
        let (target, body) =
            (format!("/v1/requests?wait={seconds}"), json!({ "from": sender, "to": to, "payload": text }));
        let stages = self.http.ctx.stages.clone();
        let response = self.http.request("POST", &target, Some(&body), SINGLE_ATTEMPT_TIMEOUT + timeout);
        let answer = match select(Box::pin(response), Box::pin(stages.reached(Stage::Core))).await {
            Either::Left((answer, _)) => answer,
            Either::Right(_) => None,
        };
        let rejected = |why| Observation::Rejected { send: send.clone(), reason: why };
        let Some((status, answer)) = answer else {
            self.http.write(Observation::Unknown { send });
            return Ok(());
        };
        let seen = match (status, answer["code"].as_str()) {
            (200, _) => {
                let (reply, digest) = SendKey::from_payload(&payload_of(&answer)?);
                let from = answer["from"].as_str().unwrap_or_default().to_owned();
                Observation::Exchange(Exchange::Replied { send, from, reply, digest })
            }
            (504, Some("no_reply")) => Observation::Exchange(Exchange::TimedOut { send }),
            (504, _) => Observation::Unknown { send },
            (429 | 503, _) => rejected(RejectReason::NotSent),
            (404, Some("no_such_client")) => rejected(RejectReason::NoSuchClient),
            (404, Some("not_registered")) if self.profile.reregisters => rejected(RejectReason::NotSent),
            (409, Some("inbox_full")) => rejected(RejectReason::InboxFull),
            _ => rejected(RejectReason::Other(format!("{status} {answer}"))),
        };
        self.http.write(seen);
        Ok(())
    }
}

impl HttpConsumer {
    /// Skips a few messages, reads the following ones and posts the ack that the response suggests. The skipped
    /// messages must remain for the next consumer.
    pub(super) async fn read_ahead(&mut self) -> Result<(), String> {
        let after = self.last_offset + self.http.ctx.rng.random_range(1..=3);
        let inbox = format!("/v1/clients/{}/inbox", self.name());
        let target = format!("{inbox}?consumer={}:{}&after={after}", self.registration, self.epoch);
        let Some((200, answer)) = self.http.request("GET", &target, None, REQUEST_TIMEOUT).await else { return Ok(()) };
        self.http.write(Observation::Skipped { session: self.session, inbox: self.name(), to: after });
        let shown = self.seen.len();
        self.take(&answer)?;
        let (Some(&from), false) = (self.seen.get(shown), answer["ack"].is_null()) else { return Ok(()) };
        let to = self.last_offset;
        self.http.write(Observation::Acked { session: self.session, inbox: self.name(), from, to });
        // The response is ignored: the next consumer's deliveries show whether the ack was applied.
        self.http.request("POST", &format!("{inbox}/acks"), Some(&answer["ack"]), REQUEST_TIMEOUT).await;
        Ok(())
    }

    /// Waits for the next server-sent event and returns it in the shape of a poll response. Returns `None` if there was
    /// none, in which case the caller falls back to polling.
    pub(super) async fn next_event(&mut self, wait: Duration) -> Option<(u64, Value)> {
        let mut feed = match self.events.take() {
            Some(feed) => feed,
            None => {
                let (server, connection, _) = self.http.connect().await?;
                let (inbox, registration, epoch, after) =
                    (self.name(), self.registration, self.epoch, self.last_offset);
                let target = format!("/v1/clients/{inbox}/inbox/events?consumer={registration}:{epoch}&after={after}");
                let host = address(&server);
                runtime::timeout(REQUEST_TIMEOUT, EventSource::open(&self.http.ctx, connection, &host, &target, None))
                    .await
                    .ok()?
                    .ok()?
                    .ok()?
            }
        };
        let Ok(next) = runtime::timeout(wait, feed.next()).await else {
            self.events = Some(feed).filter(|_| self.keeps_stream);
            return None;
        };
        let (event, data) = next.ok()?;
        if event == "end" {
            return Some((data["status"].as_u64()?, data)).filter(|(status, _)| !matches!(status, 429 | 503 | 504));
        }
        self.events = Some(feed);
        let messages = if event == "message" { vec![data] } else { Vec::new() };
        Some((200, json!({ "messages": messages })))
    }

    /// Detaches cleanly. The result is ignored because it only affects the next consumer's redelivery flags.
    pub(super) async fn detach(&mut self) {
        let (inbox, registration, epoch, taken) = (self.name(), self.registration, self.epoch, self.last_offset);
        let mut target = format!("/v1/clients/{inbox}/inbox/consumer?consumer={registration}:{epoch}");
        if self.http.ctx.rng.random_bool(0.5) {
            target += &format!("&delivered={taken}");
        }
        self.http.request("DELETE", &target, None, REQUEST_TIMEOUT).await;
    }

    /// Acks the messages seen since the last ack. Unless `all` is set, it sometimes leaves a gap of one message.
    pub(super) async fn ack_ranges(&mut self, all: bool) -> (u64, Value) {
        let seen = std::mem::take(&mut self.seen);
        let random = &mut self.http.ctx.rng;
        let skipped =
            (!all && seen.len() > 2 && random.random_bool(0.4)).then(|| random.random_range(1..seen.len() - 1));
        let (up_to, ranges) = match skipped {
            None => (self.last_offset, Vec::new()),
            Some(at) => (self.up_to, vec![(seen[0], seen[at - 1]), (seen[at + 1], self.last_offset)]),
        };
        self.up_to = up_to;
        let whole = skipped.is_none().then_some((1, up_to));
        for (from, to) in whole.iter().chain(&ranges).copied() {
            self.http.write(Observation::Acked { session: self.session, inbox: self.name(), from, to });
        }
        let ranges: Vec<Value> = ranges.iter().map(|(from, to)| json!({ "from": from, "to": to })).collect();
        let body = json!({ "registration": self.registration, "epoch": self.epoch, "up_to": up_to, "ranges": ranges });
        let target = format!("/v1/clients/{}/inbox/acks", self.name());
        self.http.request_with_retry("POST", &target, &body).await
    }
}
