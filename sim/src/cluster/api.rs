//! What a client without a session does that speaks `/v1`: it sends under idempotency keys, asks others and waits for their replies,
//! and acknowledges ranges.

use std::time::Duration;

use futures::future::{Either, select};
use rand::RngExt;
use serde_json::{Value, json};

use super::address;
use super::feed::Feed;
use super::http::{ONCE, PATIENCE, PAUSE, Sender, nonce};
use super::http_reader::{Reader, body_of};
use crate::history::{Exchange, SendKey, What, Why};
use crate::scenario::Stage;
use restante_runtime as runtime;

impl Sender {
    /// A send under a key, again and again until it is answered, and then perhaps again: every answer is the first one's.
    pub(super) async fn send_with_key(&mut self) -> Result<(), String> {
        let (sender, key) = (self.me.name.to_string(), nonce(&self.browser.seat));
        let send = self.unnumbered();
        let (to, text, digest) = self.message(&send);
        self.browser.write(What::Invoked { send: send.clone(), to: to.clone(), digest });
        let body = json!({ "from": sender, "to": to, "text": text });
        let (mut answers, wanted) = (0, 1 + self.browser.seat.random.random_range(0..=2));
        while answers < wanted {
            if answers > 0 {
                self.browser.write(What::Resent { send: send.clone() });
            }
            self.browser.key = Some(key.clone());
            let (status, answer) = self.browser.insist("POST", "/v1/messages", &body).await;
            self.browser.key = None;
            let refused = |why| What::Refused { send: send.clone(), why };
            let what = match (status, answer["code"].as_str()) {
                (201, _) => What::Accepted { send: send.clone(), position: answer["position"].as_u64().unwrap_or(0) },
                (_, Some("no_such_client")) => refused(Why::NoSuchClient),
                (_, Some("inbox_full")) => refused(Why::InboxFull),
                // Nothing was done: the same key again, a little later.
                (429, _) => {
                    runtime::sleep(PAUSE).await;
                    continue;
                }
                _ => refused(Why::Other(format!("{status} {answer}"))),
            };
            self.browser.write(what);
            answers += 1;
        }
        Ok(())
    }

    /// A send without a key or a number, once: what it is told of that has to be true, since it is all that anybody will know.
    pub(super) async fn send_once(&mut self) -> Result<(), String> {
        if !self.browser.is_connected().await {
            return Ok(());
        }
        let send = self.unnumbered();
        let (to, text, digest) = self.message(&send);
        self.browser.write(What::Invoked { send: send.clone(), to: to.clone(), digest });
        let body = json!({ "from": self.me.name.as_str(), "to": to, "text": text });
        let part = match self.browser.ask("POST", "/v1/messages", Some(&body), ONCE).await {
            Some((201, receipt)) => receipt,
            Some((_, problem)) => json!({ "problem": problem }),
            None => json!({ "problem": { "outcome": "unknown" } }),
        };
        let what = self.outcome_of_part(&send, &part);
        self.browser.write(what);
        Ok(())
    }

    /// Several messages at once: under a key until each has its outcome, and then perhaps again; or without one, once.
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
            self.browser.write(What::Invoked { send: send.clone(), to: to.clone(), digest });
            messages.push(json!({ "to": to, "text": text }));
            sends.push(send);
        }
        let body = json!({ "from": sender, "messages": messages });
        // A key is of one registration.
        let key = (!self.me.renews && self.browser.seat.random.random_bool(0.6)).then(|| nonce(&self.browser.seat));
        let (mut answers, wanted) = (0, 1 + self.browser.seat.random.random_range(0..=1));
        loop {
            self.browser.key = key.clone();
            let answer = self.browser.ask("POST", "/v1/messages/batch", Some(&body), ONCE).await;
            self.browser.key = None;
            let parts: Vec<Value> = match &answer {
                Some((200, answer)) => answer["outcomes"].as_array().cloned().unwrap_or_default(),
                Some((_, problem)) => vec![json!({ "problem": problem }); sends.len()],
                None => vec![json!({ "problem": { "outcome": "unknown" } }); sends.len()],
            };
            if parts.len() != sends.len() {
                return Err(format!("{} messages of a batch have {} outcomes", sends.len(), parts.len()));
            }
            let mut open = false;
            for (send, part) in sends.iter().zip(&parts) {
                let what = self.outcome_of_part(send, part);
                let is_open = matches!(what, What::Unknown { .. } | What::Refused { why: Why::NotSent, .. });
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
                runtime::sleep(PAUSE).await;
            }
            sends.iter().for_each(|send| self.browser.write(What::Resent { send: send.clone() }));
        }
    }

    /// What became of a message of a batch.
    fn outcome_of_part(&self, send: &SendKey, part: &Value) -> What {
        let (send, problem) = (send.clone(), &part["problem"]);
        let refused = |why| What::Refused { send: send.clone(), why };
        match (problem["code"].as_str(), problem["outcome"].as_str()) {
            (None, None) => What::Accepted { position: part["position"].as_u64().unwrap_or(0), send },
            (_, Some("unknown")) => What::Unknown { send },
            (Some("no_such_client"), _) => refused(Why::NoSuchClient),
            (Some("inbox_full"), _) => refused(Why::InboxFull),
            // The stream that the server had for it ended with the registration.
            (Some("not_registered" | "registration_ended" | "stream_closed"), _) if self.me.renews => {
                refused(Why::NotSent)
            }
            (_, Some("nothing_done")) if matches!(problem["status"].as_u64(), Some(429 | 503)) => refused(Why::NotSent),
            _ => refused(Why::Other(part.to_string())),
        }
    }

    /// A request, once, since a repeat is another one. When the faults are over it loses interest, so that the cluster comes to rest.
    pub(super) async fn request(&mut self) -> Result<(), String> {
        if !self.browser.is_connected().await {
            return Ok(());
        }
        let sender = self.me.name.to_string();
        let send = self.unnumbered();
        let (to, text, digest) = self.message(&send);
        let asked = Exchange::Asked { send: send.clone(), to: to.clone(), digest, http: true };
        self.browser.write(What::Exchange(asked));
        let seconds = self.browser.seat.random.random_range(0..=8);
        let (target, body) =
            (format!("/v1/requests?wait={seconds}"), json!({ "from": sender, "to": to, "text": text }));
        let stages = self.browser.seat.stages.clone();
        let asking = self.browser.ask("POST", &target, Some(&body), ONCE + Duration::from_secs(seconds));
        let answer = match select(Box::pin(asking), Box::pin(stages.reached(Stage::Core))).await {
            Either::Left((answer, _)) => answer,
            Either::Right(_) => None,
        };
        let refused = |why| What::Refused { send: send.clone(), why };
        let Some((status, answer)) = answer else {
            self.browser.write(What::Unknown { send });
            return Ok(());
        };
        let seen = match (status, answer["code"].as_str()) {
            (200, _) => {
                let (reply, digest) = SendKey::of_body(&body_of(&answer)?);
                let from = answer["from"].as_str().unwrap_or_default().to_owned();
                What::Exchange(Exchange::Replied { send, from, reply, digest })
            }
            (504, Some("no_reply")) => What::Exchange(Exchange::NotReplied { send }),
            (504, _) => What::Unknown { send },
            (429 | 503, _) => refused(Why::NotSent),
            (404, Some("no_such_client")) => refused(Why::NoSuchClient),
            (404, Some("not_registered")) if self.me.renews => refused(Why::NotSent),
            (409, Some("inbox_full")) => refused(Why::InboxFull),
            _ => refused(Why::Other(format!("{status} {answer}"))),
        };
        self.browser.write(seen);
        Ok(())
    }
}

impl Reader {
    /// Looks behind the next messages, and posts what it is given for those that it is shown: the others are for the next reader.
    pub(super) async fn read_ahead(&mut self) -> Result<(), String> {
        let after = self.taken + self.browser.seat.random.random_range(1..=3);
        let inbox = format!("/v1/clients/{}/inbox", self.name());
        let target = format!("{inbox}?reader={}:{}&after={after}", self.registration, self.epoch);
        let Some((200, answer)) = self.browser.ask("GET", &target, None, PATIENCE).await else { return Ok(()) };
        self.browser.write(What::Passed { session: self.session, inbox: self.name(), to: after });
        let shown = self.seen.len();
        self.take(&answer)?;
        let (Some(&from), false) = (self.seen.get(shown), answer["acknowledge"].is_null()) else { return Ok(()) };
        let to = self.taken;
        self.browser.write(What::Acknowledged { session: self.session, inbox: self.name(), from, to });
        // Whether it is heard is told by what the next reader is shown.
        self.browser.ask("POST", &format!("{inbox}/acknowledgements"), Some(&answer["acknowledge"]), PATIENCE).await;
        Ok(())
    }

    /// Waits for what it is told, as a look does. `None` if it was told nothing: then it looks for itself.
    pub(super) async fn listen(&mut self, wait: Duration) -> Option<(u64, Value)> {
        let mut feed = match self.feed.take() {
            Some(feed) => feed,
            None => {
                let (server, connection, _) = self.browser.connect().await?;
                let (inbox, registration, epoch, after) = (self.name(), self.registration, self.epoch, self.taken);
                let target = format!("/v1/clients/{inbox}/inbox/events?reader={registration}:{epoch}&after={after}");
                let host = address(&server);
                runtime::timeout(PATIENCE, Feed::open(connection, &host, &target, None)).await.ok()?.ok()?.ok()?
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

    /// Stops in good order. Whether it does makes no difference to anybody but the next reader.
    pub(super) async fn detach(&mut self) {
        let (inbox, registration, epoch, taken) = (self.name(), self.registration, self.epoch, self.taken);
        let mut target = format!("/v1/clients/{inbox}/inbox/reader?reader={registration}:{epoch}");
        if self.browser.seat.random.random_bool(0.5) {
            target += &format!("&delivered={taken}");
        }
        self.browser.ask("DELETE", &target, None, PATIENCE).await;
    }

    /// Acknowledges what was seen since the last time, or all of it but one in the middle: that one stays, for now.
    pub(super) async fn acknowledge_some(&mut self, all: bool) -> (u64, Value) {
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
            self.browser.write(What::Acknowledged { session: self.session, inbox: self.name(), from, to });
        }
        let ranges: Vec<Value> = ranges.iter().map(|(from, to)| json!({ "from": from, "to": to })).collect();
        let body = json!({ "registration": self.registration, "epoch": self.epoch, "up_to": up_to, "ranges": ranges });
        let target = format!("/v1/clients/{}/inbox/acknowledgements", self.name());
        self.browser.insist("POST", &target, &body).await
    }
}
