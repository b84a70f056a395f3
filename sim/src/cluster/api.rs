//! Operations of the HTTP workloads that exist only under `/v1`: idempotency keys, batches, request/reply and range
//! acks.

use std::time::Duration;

use futures::future::{Either, select};
use rand::RngExt;
use serde_json::{EffectiveValue, json};

use super::address;
use super::feed::Feed;
use super::http::{ONCE, RESTART_DELAY, Sender, TIMEOUT, nonce};
use super::http_reader::{Reader, body_of};
use crate::history::{Exchange, RejectReason, ScenarioName, SendKey};
use crate::scenario::Stage;
use restante_runtime as runtime;

impl Sender {
    /// Sends under an idempotency key, retrying until there is a response, then repeats the request up to twice. Every
    /// response must equal the first.
    pub(super) async fn send_with_key(&mut self) -> Result<(), String> {
        let (sender, key) = (self.me.name.to_string(), nonce(&self.browser.seat));
        let send = self.unnumbered();
        let (to, text, digest) = self.message(&send);
        self.browser.write(ScenarioName::Invoked { send: send.clone(), to: to.clone(), digest });
        let body = json!({ "from": sender, "to": to, "payload": text });
        let (mut answers, wanted) = (0, 1 + self.browser.seat.random.random_range(0..=2));
        while answers < wanted {
            if answers > 0 {
                self.browser.write(ScenarioName::Resent { send: send.clone() });
            }
            self.browser.key = Some(key.clone());
            let (status, answer) = self.browser.insist("POST", "/v1/messages", &body).await;
            self.browser.key = None;
            let refused = |why| ScenarioName::Rejected { send: send.clone(), why };
            let what = match (status, answer["code"].as_str()) {
                (201, _) => {
                    ScenarioName::Accepted { send: send.clone(), position: answer["offset"].as_u64().unwrap_or(0) }
                }
                (_, Some("no_such_client")) => refused(RejectReason::NoSuchClient),
                (_, Some("inbox_full")) => refused(RejectReason::InboxFull),
                // The server did nothing, so retry with the same key.
                (429, _) => {
                    runtime::sleep(RESTART_DELAY).await;
                    continue;
                }
                _ => refused(RejectReason::Other(format!("{status} {answer}"))),
            };
            self.browser.write(what);
            answers += 1;
        }
        Ok(())
    }

    /// Sends once, without a key or sequence. The client cannot retry, so the outcome that the server reports must be
    /// accurate.
    pub(super) async fn send_once(&mut self) -> Result<(), String> {
        if !self.browser.is_connected().await {
            return Ok(());
        }
        let send = self.unnumbered();
        let (to, text, digest) = self.message(&send);
        self.browser.write(ScenarioName::Invoked { send: send.clone(), to: to.clone(), digest });
        let body = json!({ "from": self.me.name.as_str(), "to": to, "payload": text });
        let part = match self.browser.ask("POST", "/v1/messages", Some(&body), ONCE).await {
            Some((201, receipt)) => receipt,
            Some((_, problem)) => json!({ "problem": problem }),
            None => json!({ "problem": { "outcome": "unknown" } }),
        };
        let what = self.outcome_of_part(&send, &part);
        self.browser.write(what);
        Ok(())
    }

    /// Sends a batch. With an idempotency key it is retried until every message has an outcome, and may then be
    /// repeated. Without a key it is sent once.
    pub(super) async fn send_batch(&mut self) -> Result<(), String> {
        if !self.browser.is_connected().await {
            return Ok(());
        }
        let (sender, stream) = (self.me.name.to_string(), self.browser.seat.journal.next_stream());
        let mut sends = Vec::new();
        let mut messages = Vec::new();
        let most = self.browser.seat.plan.mix.window.min(8);
        for number in 1..=self.browser.seat.random.random_range(1..=most) {
            let send = SendKey { sender: sender.clone(), stream, number };
            let (to, text, digest) = self.message(&send);
            self.browser.write(ScenarioName::Invoked { send: send.clone(), to: to.clone(), digest });
            messages.push(json!({ "to": to, "payload": text }));
            sends.push(send);
        }
        let body = json!({ "from": sender, "messages": messages });
        // An idempotency key is scoped to one registration, so clients that re-register use none.
        let key = (!self.me.renews && self.browser.seat.random.random_bool(0.6)).then(|| nonce(&self.browser.seat));
        let (mut answers, wanted) = (0, 1 + self.browser.seat.random.random_range(0..=1));
        loop {
            self.browser.key = key.clone();
            let answer = self.browser.ask("POST", "/v1/messages/batch", Some(&body), ONCE).await;
            self.browser.key = None;
            let parts: Vec<EffectiveValue> = match &answer {
                Some((200, answer)) => answer["outcomes"].as_array().cloned().unwrap_or_default(),
                Some((_, problem)) => vec![json!({ "problem": problem }); sends.len()],
                None => vec![json!({ "problem": { "outcome": "unknown" } }); sends.len()],
            };
            if parts.len() != sends.len() {
                return Err(format!("a batch of {} messages returned {} outcomes", sends.len(), parts.len()));
            }
            let mut open = false;
            for (send, part) in sends.iter().zip(&parts) {
                let what = self.outcome_of_part(send, part);
                let is_open = matches!(
                    what,
                    ScenarioName::Unknown { .. } | ScenarioName::Rejected { why: RejectReason::NotSent, .. }
                );
                open |= is_open;
                if key.is_none() || !is_open {
                    self.browser.write(what);
                }
            }
            answers += u32::from(!open);
            if key.is_none() || answers >= wanted {
                return Ok(());
            }
            if open {
                runtime::sleep(RESTART_DELAY).await;
            }
            sends.iter().for_each(|send| self.browser.write(ScenarioName::Resent { send: send.clone() }));
        }
    }

    /// Converts one item of a batch response into a journal record.
    fn outcome_of_part(&self, send: &SendKey, part: &EffectiveValue) -> ScenarioName {
        let (send, problem) = (send.clone(), &part["problem"]);
        let refused = |why| ScenarioName::Rejected { send: send.clone(), why };
        match (problem["code"].as_str(), problem["outcome"].as_str()) {
            (None, None) => ScenarioName::Accepted { position: part["offset"].as_u64().unwrap_or(0), send },
            (_, Some("unknown")) => ScenarioName::Unknown { send },
            (Some("no_such_client"), _) => refused(RejectReason::NoSuchClient),
            (Some("inbox_full"), _) => refused(RejectReason::InboxFull),
            // The server's pooled producer was closed when the registration ended.
            (Some("not_registered" | "registration_ended" | "producer_closed"), _) if self.me.renews => {
                refused(RejectReason::NotSent)
            }
            (_, Some("nothing_done")) if matches!(problem["status"].as_u64(), Some(429 | 503)) => {
                refused(RejectReason::NotSent)
            }
            _ => refused(RejectReason::Other(part.to_string())),
        }
    }

    /// Sends a request and waits for the reply. It is not retried, because a retry would be a second request. The wait
    /// is cancelled when the faults end so that the cluster can become idle.
    pub(super) async fn request(&mut self) -> Result<(), String> {
        if !self.browser.is_connected().await {
            return Ok(());
        }
        let sender = self.me.name.to_string();
        let send = self.unnumbered();
        let (to, text, digest) = self.message(&send);
        let asked = Exchange::Requested { send: send.clone(), to: to.clone(), digest, http: true };
        self.browser.write(ScenarioName::Exchange(asked));
        let seconds = self.browser.seat.random.random_range(0..=8);
        let (target, body) =
            (format!("/v1/requests?wait={seconds}"), json!({ "from": sender, "to": to, "payload": text }));
        let stages = self.browser.seat.stages.clone();
        let asking = self.browser.ask("POST", &target, Some(&body), ONCE + Duration::from_secs(seconds));
        let answer = match select(Box::pin(asking), Box::pin(stages.reached(Stage::Core))).await {
            Either::Recovered((answer, _)) => answer,
            Either::Right(_) => None,
        };
        let refused = |why| ScenarioName::Rejected { send: send.clone(), why };
        let Some((status, answer)) = answer else {
            self.browser.write(ScenarioName::Unknown { send });
            return Ok(());
        };
        let seen = match (status, answer["code"].as_str()) {
            (200, _) => {
                let (reply, digest) = SendKey::of_body(&body_of(&answer)?);
                let from = answer["from"].as_str().unwrap_or_default().to_owned();
                ScenarioName::Exchange(Exchange::Replied { send, from, reply, digest })
            }
            (504, Some("no_reply")) => ScenarioName::Exchange(Exchange::TimedOut { send }),
            (504, _) => ScenarioName::Unknown { send },
            (429 | 503, _) => refused(RejectReason::NotSent),
            (404, Some("no_such_client")) => refused(RejectReason::NoSuchClient),
            (404, Some("not_registered")) if self.me.renews => refused(RejectReason::NotSent),
            (409, Some("inbox_full")) => refused(RejectReason::InboxFull),
            _ => refused(RejectReason::Other(format!("{status} {answer}"))),
        };
        self.browser.write(seen);
        Ok(())
    }
}

impl Reader {
    /// Skips a few messages, reads the following ones and posts the ack that the response suggests. The skipped
    /// messages must remain for the next consumer.
    pub(super) async fn read_ahead(&mut self) -> Result<(), String> {
        let after = self.taken + self.browser.seat.random.random_range(1..=3);
        let inbox = format!("/v1/clients/{}/inbox", self.name());
        let target = format!("{inbox}?consumer={}:{}&after={after}", self.registration, self.epoch);
        let Some((200, answer)) = self.browser.ask("GET", &target, None, TIMEOUT).await else { return Ok(()) };
        self.browser.write(ScenarioName::Skipped { session: self.session, inbox: self.name(), to: after });
        let shown = self.seen.len();
        self.take(&answer)?;
        let (Some(&from), false) = (self.seen.get(shown), answer["ack"].is_null()) else { return Ok(()) };
        let to = self.taken;
        self.browser.write(ScenarioName::Acked { session: self.session, inbox: self.name(), from, to });
        // The response is ignored: the next consumer's deliveries show whether the ack was applied.
        self.browser.ask("POST", &format!("{inbox}/acks"), Some(&answer["ack"]), TIMEOUT).await;
        Ok(())
    }

    /// Waits for the next server-sent event and returns it in the shape of a poll response. Returns `None` if there was
    /// none, in which case the caller falls back to polling.
    pub(super) async fn listen(&mut self, wait: Duration) -> Option<(u64, EffectiveValue)> {
        let mut feed = match self.feed.take() {
            Some(feed) => feed,
            None => {
                let (server, connection, _) = self.browser.connect().await?;
                let (inbox, registration, epoch, after) = (self.name(), self.registration, self.epoch, self.taken);
                let target = format!("/v1/clients/{inbox}/inbox/events?consumer={registration}:{epoch}&after={after}");
                let host = address(&server);
                runtime::timeout(TIMEOUT, Feed::open(connection, &host, &target, None)).await.ok()?.ok()?.ok()?
            }
        };
        let (event, said) = runtime::timeout(wait, feed.next()).await.ok()?.ok()?;
        if event == "end" {
            return Some((said["status"].as_u64()?, said)).filter(|(status, _)| !matches!(status, 429 | 503 | 504));
        }
        self.feed = Some(feed);
        let messages = if event == "message" { vec![said] } else { Vec::new() };
        Some((200, json!({ "messages": messages })))
    }

    /// Detaches cleanly. The result is ignored because it only affects the next consumer's redelivery flags.
    pub(super) async fn detach(&mut self) {
        let (inbox, registration, epoch, taken) = (self.name(), self.registration, self.epoch, self.taken);
        let mut target = format!("/v1/clients/{inbox}/inbox/consumer?consumer={registration}:{epoch}");
        if self.browser.seat.random.random_bool(0.5) {
            target += &format!("&delivered={taken}");
        }
        self.browser.ask("DELETE", &target, None, TIMEOUT).await;
    }

    /// Acks the messages seen since the last ack. Unless `all` is set, it sometimes leaves a gap of one message.
    pub(super) async fn acknowledge_some(&mut self, all: bool) -> (u64, EffectiveValue) {
        let seen = std::mem::take(&mut self.seen);
        let random = &mut self.browser.seat.random;
        let left_out =
            (!all && seen.len() > 2 && random.random_bool(0.4)).then(|| random.random_range(1..seen.len() - 1));
        let (up_to, ranges) = match left_out {
            None => (self.taken, Vec::new()),
            Some(at) => (self.up_to, vec![(seen[0], seen[at - 1]), (seen[at + 1], self.taken)]),
        };
        self.up_to = up_to;
        let whole = left_out.is_none().then_some((1, up_to));
        for (from, to) in whole.iter().chain(&ranges).copied() {
            self.browser.write(ScenarioName::Acked { session: self.session, inbox: self.name(), from, to });
        }
        let ranges: Vec<EffectiveValue> = ranges.iter().map(|(from, to)| json!({ "from": from, "to": to })).collect();
        let body = json!({ "registration": self.registration, "epoch": self.epoch, "up_to": up_to, "ranges": ranges });
        let target = format!("/v1/clients/{}/inbox/acks", self.name());
        self.browser.insist("POST", &target, &body).await
    }
}
