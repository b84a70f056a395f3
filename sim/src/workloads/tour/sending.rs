//! Episodes about sending: the fields of a message on every route, keys, producers and delivery receipts.

use futures::future::{Either, select, try_join};
use restante_proto::internal::ANONYMOUS;
use serde_json::{Value, json};

use super::episode::{Episode, Step, Stop, contains, definite, delete, exchange, get, post, put, text, verify};
use super::replay::cancel_scheduled;
use crate::workloads::client::fork_context;

/// A delay longer than any run.
pub(super) const WEEK_MS: u64 = 7 * 24 * 3_600_000;
/// An instant after the end of any run, with an offset and in UTC.
pub(super) const FAR_OFF: (&str, &str) = ("2999-01-01T01:00:00+01:00", "2999-01-01T00:00:00.000Z");
/// A TTL that outlasts an episode, but not the minute that a request is given.
const TTL_MS: u64 = 50_000;
/// A payload that is not UTF-8, and its base64 form.
pub(super) const BINARY: (&[u8], &str) = (&[255, 0], "/wA=");

/// A way to send a JSON message.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Route {
    Single,
    Batch,
    Producer,
    Socket,
    /// Gets no reply, and so has no publish ack and expires after a second.
    Request,
    /// As the result of an ack-and-send, whose response has no offset or due time.
    AckLease,
    AckInbox,
    Commit,
}

/// The routes of an ack-and-send.
pub(super) const ACK_ROUTES: [Route; 3] = [Route::AckLease, Route::AckInbox, Route::Commit];

impl Episode {
    /// Makes a new delivery that one of the [`ACK_ROUTES`] can ack. Returns the target and the body of that request.
    pub(super) async fn delivery(&mut self, route: Route) -> Step<(String, Value)> {
        let source = format!("source{}", self.http.ctx.journal.next_request());
        Ok(match route {
            Route::AckInbox => {
                let (name, registration) = self.register(&source).await?;
                let sent =
                    self.expect(post("/v1/messages", json!({ "to": name, "payload": "job" })), 201, json!({})).await?;
                (format!("/v1/clients/{name}/messages/{}/ack?consumer={registration}:0", sent["offset"]), json!({}))
            }
            Route::Commit => {
                let cursor = format!("{}/cursors/a", self.retained_topic(&source, &[""]).await?);
                let opened = self.expect(post(format!("{cursor}/open"), json!({})), 200, json!({})).await?;
                (format!("{cursor}/commit"), json!({ "epoch": opened["epoch"], "up_to": 1 }))
            }
            _ => {
                let (_, path) = self.create_queue(&source, json!({})).await?;
                self.send_keys(&path, &[""]).await?;
                (format!("{}/ack", self.receive(&path, json!({})).await?), json!({}))
            }
        })
    }

    /// Sends `message`, and requires a publish ack or `problem` that contains `expected`.
    async fn send_by(
        &mut self,
        route: Route,
        from: &str,
        key: Option<&str>,
        message: Value,
        mut expected: Value,
    ) -> Step {
        let what = format!("sending {message} by the {route:?} route");
        let call = match route {
            Route::Single => post("/v1/messages", with_sender(message, "from", from)),
            Route::Batch => post("/v1/messages/batch", with_sender(json!({ "messages": [message] }), "from", from)),
            Route::Request => post("/v1/requests?wait=1", with_sender(message, "from", from)),
            Route::AckLease | Route::AckInbox | Route::Commit => {
                let (target, mut body) = self.delivery(route).await?;
                body["send"] = json!([message]);
                // A delayed result counts as a copy.
                let inboxes = Some(&expected["inboxes"]).filter(|count| count.as_u64() > Some(0)).cloned();
                expected = json!({ "problem": expected["problem"] });
                inboxes.into_iter().for_each(|count| expected["inboxes"] = count);
                post(target, with_sender(body, "from", from))
            }
            Route::Producer => {
                let open = post("/v1/producers", with_sender(json!({}), "client", from));
                let opened = self.expect(open, 201, json!({})).await?;
                put(format!("/v1/producers/{}/1", text(&opened["producer"])), message)
            }
            Route::Socket => {
                let mut frame = message;
                frame["type"] = "send".into();
                if let Some(key) = key {
                    (frame["idempotency_key"], frame["id"], expected["id"]) = (key.into(), key.into(), key.into());
                }
                let mut socket = self.socket(from, "").await?;
                return verify(what, &exchange(&mut socket, frame, "sent").await?, &expected);
            }
        };
        let call = key.iter().fold(call, |call, key| call.header("idempotency-key", key));
        let response = self.call(&call).await?;
        let outcome = match response.status {
            200 if route == Route::Batch => definite(response.json["outcomes"][0].clone())?,
            200 | 201 => response.json,
            504 if expected["problem"].is_null() => return Ok(()),
            _ => json!({ "problem": response.json }),
        };
        verify(what, &outcome, &expected)
    }

    /// Like [`Self::send_by`], for a message that must arrive in the empty inbox or queue that `peek` reads. A request
    /// is given a minute, and its requester leaves once it has arrived.
    async fn deliver_by(&mut self, route: Route, from: &str, peek: &str, message: Value, expected: Value) -> Step {
        if route != Route::Request {
            self.send_by(route, from, None, message, expected).await?;
            return self.await_message(peek).await;
        }
        let call = post("/v1/requests?wait=60", with_sender(message, "from", from));
        let mut requester = Episode::new(fork_context(&mut self.http.ctx));
        match select(Box::pin(self.await_message(peek)), Box::pin(requester.call(&call))).await {
            Either::Left((arrived, _)) => arrived,
            Either::Right((response, _)) => Err(Stop::Abandoned(format!("{call} returned {}", response?.json))),
        }
    }

    /// Sends a message for each payload from `client` to itself.
    pub(super) async fn fill(&mut self, client: &str, payloads: &[&str]) -> Step {
        let messages: Vec<Value> = payloads.iter().map(|payload| json!({ "to": client, "payload": payload })).collect();
        let call = post("/v1/messages/batch", json!({ "from": client, "messages": messages }));
        let response = self.expect(call, 200, json!({})).await?;
        for outcome in response["outcomes"].as_array().into_iter().flatten() {
            definite(outcome.clone())?;
        }
        verify("a batch", &response, &json!({ "accepted": payloads.len() }))
    }

    /// Requires the inbox of `client` to hold exactly `expected`, and acks it. Returns the first message.
    pub(super) async fn take(&mut self, client: &str, expected: Value) -> Step<Value> {
        let inbox = format!("/v1/clients/{client}/inbox");
        let page = self.expect(get(&inbox), 200, json!({ "messages": expected })).await?;
        if !page["ack"].is_null() {
            self.expect(post(format!("{inbox}/acks"), page["ack"].clone()), 200, json!({})).await?;
        }
        Ok(page["messages"][0].clone())
    }

    async fn await_message(&mut self, peek: &str) -> Step {
        self.poll(get(peek), |page| page["messages"][0].is_object()).await.map(drop)
    }

    /// Waits until the inbox of `client` holds `count` messages.
    async fn await_backlog(&mut self, client: &str, count: u64) -> Step {
        self.poll(get(format!("/v1/clients/{client}/inbox")), |page| page["backlog"] == count).await.map(drop)
    }
}

/// Sets the `field` of `body` to `sender`, or leaves it out for the anonymous sender.
fn with_sender(mut body: Value, field: &str, sender: &str) -> Value {
    if sender != ANONYMOUS {
        body[field] = sender.into();
    }
    body
}

/// Every field of a message has its effect on `route`.
pub(super) async fn message_fields(episode: &mut Episode, route: Route) -> Step {
    let ((a, _), (b, _)) = (episode.register("a").await?, episode.register("b").await?);
    let (topic, inbox) = (episode.name("topic"), format!("/v1/clients/{b}/inbox"));
    let (stored, delayed) = (json!({ "inboxes": 1 }), json!({ "inboxes": 0, "offset": null }));
    // These messages must not show up, neither now nor in a later step.
    let mut watcher = Episode::new(fork_context(&mut episode.http.ctx));
    for (field, value, due) in [("delay_ms", json!(WEEK_MS), None), ("deliver_at", json!(FAR_OFF.0), Some(FAR_OFF.1))] {
        let mut expected = delayed.clone();
        due.into_iter().for_each(|due| expected["deliver_at"] = due.into());
        let late = episode.send_by(route, &a, None, json!({ "to": b, "payload": "late", field: value }), expected);
        // Only a request needs to be watched while it lasts.
        let poll = get(format!("/v1/clients/{b}/inbox?wait={}", u8::from(route == Route::Request)));
        try_join(late, watcher.expect(poll, 200, json!({ "messages": [] }))).await?;
    }
    let both = json!({ "to": b, "payload": "late", "delay_ms": 1, "deliver_at": FAR_OFF.0 });
    episode.send_by(route, &a, None, both, json!({ "problem": { "status": 400 } })).await?;

    let mut typed = json!({ "to": b, "payload_base64": BINARY.1, "content_type": "x/y", "ttl_ms": TTL_MS });
    typed["headers"] = json!({ "colour": "red" });
    episode.deliver_by(route, &a, &inbox, typed, json!({ "inboxes": 1, "offset": 1 })).await?;
    let received = episode.take(&b, json!([{ "from": a, "payload_base64": BINARY.1 }])).await?;
    if received["ttl_ms"].as_u64().is_none_or(|left| left > TTL_MS) {
        return Err(Stop::Wrong(format!("a message sent with a TTL of {TTL_MS} ms arrived as {received}")));
    }
    verify("a message's headers", &received["headers"], &json!({ "content-type": "x/y", "colour": "red" }))?;

    let (to_list, to_topic) =
        (json!({ "to": [a, b], "payload": "both" }), json!({ "to": { "topic": topic }, "payload": "news" }));
    if route == Route::Request {
        for message in [to_list, to_topic, json!({ "to": { "all": "clients" }, "payload": "all" })] {
            episode.send_by(route, &a, None, message, json!({ "problem": { "code": "not_one_client" } })).await?;
        }
    } else {
        episode.send_by(route, &a, None, to_list, json!({ "inboxes": 2 })).await?;
        episode.take(&a, json!([{ "payload": "both", "headers": { "content-type": null } }])).await?;
        episode.expect(put(format!("/v1/topics/{topic}/subscribers/{b}"), Value::Null), 204, json!({})).await?;
        episode.send_by(route, &a, None, to_topic, stored.clone()).await?;
        episode.take(&b, json!([{ "payload": "both", "topic": null }, { "payload": "news", "topic": topic }])).await?;
    }

    episode.send_by(route, &a, None, json!({ "to": b, "payload": "brief", "ttl_ms": 300 }), stored).await?;
    episode.await_backlog(&b, 0).await?;
    episode.deliver_by(route, &a, &inbox, json!({ "to": b, "payload": "soon", "delay_ms": 300 }), delayed).await?;
    let soon = episode.take(&b, json!([{ "payload": "soon" }])).await?;
    // An instant that has passed delays nothing.
    let due = json!({ "to": b, "payload": "due", "deliver_at": soon["timestamp"] });
    episode.deliver_by(route, &a, &inbox, due, json!({ "problem": null })).await?;
    episode.take(&b, json!([{ "payload": "due" }])).await.map(drop)
}

/// The fields for queues and topics have their effect on `route`, which needs no sender.
pub(super) async fn queue_fields(episode: &mut Episode, route: Route) -> Step {
    let (queue, path) = episode.create_queue("a", json!({})).await?;
    let from = if route == Route::Socket { episode.register("a").await?.0 } else { ANONYMOUS.to_owned() };
    let job = json!({ "to": { "queue": queue }, "payload_json": 17, "key": "k", "priority": 2, "mandatory": false });
    episode.deliver_by(route, &from, &format!("{path}/messages"), job, json!({ "inboxes": 1 })).await?;
    // The results of an inbox's message are from its owner.
    let from_field = if route == Route::AckInbox { json!({}) } else { json!(from) };
    let queued = json!({ "from": from_field, "payload": "17", "payload_json": 17, "key": "k", "priority": 2 });
    episode.expect_queued(&path, json!([queued])).await?;
    let unheard = json!({ "to": { "topic": episode.name("topic") }, "payload": "news", "mandatory": true });
    let code = if route == Route::Request { "not_one_client" } else { "no_subscribers" };
    episode.send_by(route, &from, None, unheard, json!({ "problem": { "code": code } })).await
}

/// Creates a queue and subscribes it to a topic. Returns the names of both, and the queue's path.
async fn subscribed_queue(episode: &mut Episode) -> Step<(String, String, String)> {
    let ((queue, path), topic) = (episode.create_queue("a", json!({})).await?, episode.name("topic"));
    episode.expect(put(format!("{path}/subscriptions/{topic}"), Value::Null), 204, json!({})).await?;
    Ok((queue, topic, path))
}

/// If the path names the destination, the body is the payload even if it looks like a message.
pub(super) async fn path_fields(episode: &mut Episode) -> Step {
    let ((a, _), (b, _)) = (episode.register("a").await?, episode.register("b").await?);
    let (_, topic, path) = subscribed_queue(episode).await?;
    let (queue, client) = (format!("{path}/messages"), format!("/v1/clients/{b}/messages"));
    for (key, target, purge, peek) in [
        ("one", &queue, &queue, &queue),
        ("two", &format!("/v1/topics/{topic}/messages"), &queue, &queue),
        ("three", &client, &client, &format!("/v1/clients/{b}/inbox")),
    ] {
        let document = json!({ "from": a, "to": a, "payload": "text" });
        // All episodes share the keys of the anonymous sender. Each attempt has a span of its own.
        let trace = |span: u64| format!("00-{:032x}-{span:016x}-01", 7);
        for span in 1..=2 {
            let call = post(format!("{target}?receipt=accepted"), document.clone());
            let call = call.header("content-type", "application/json").header("traceparent", &trace(span));
            episode.expect(call.header("idempotency-key", &format!("{a}-{key}")), 201, json!({ "inboxes": 1 })).await?;
        }
        let tracked = post(format!("{target}?from={a}&receipt=delivered"), json!("tracked"));
        episode.expect(tracked, 201, json!({ "sequence": 1 })).await?;
        let first = json!({ "from": ANONYMOUS, "payload_json": document, "headers": { "traceparent": trace(1) } });
        episode.expect(get(peek), 200, json!({ "messages": [first, { "from": a, "payload_json": null }] })).await?;
        episode.expect(delete(purge), 200, json!({ "removed": 2 })).await?;
        episode.await_backlog(&a, 1).await?;
        episode.take(&a, json!([{ "receipt": { "outcome": { "dropped": 1 } } }])).await?;
    }
    Ok(())
}

/// The query holds the destination and the options of a raw payload.
pub(super) async fn raw_options(episode: &mut Episode) -> Step {
    let ((a, _), (queue, topic, path)) = (episode.register("a").await?, subscribed_queue(episode).await?);
    let opened = episode.expect(post("/v1/producers", json!({ "client": a })), 201, json!({})).await?;
    let (producer, mut sequence) = (format!("/v1/producers/{}", text(&opened["producer"])), 0);
    let (to_queue, to_topic) = (format!("queue={queue}"), format!("topic={topic}"));
    let (queued, own) = (format!("{path}/messages"), format!("/v1/clients/{a}/messages"));
    let expected = json!([{ "from": a, "key": "k", "priority": 3, "headers": { "colour": "red" } }]);
    for (target, destination) in [
        (Some("/v1/messages".to_owned()), to_queue.as_str()),
        (Some("/v1/messages".to_owned()), &to_topic),
        (Some(queued.clone()), ""),
        (Some(format!("/v1/topics/{topic}/messages")), ""),
        (Some(own.clone()), ""),
        (None, &to_queue),
        (None, &to_topic),
    ] {
        for (options, inboxes) in [
            (format!("key=k&priority=3&mandatory=true&keep_headers=colour&ttl_ms={WEEK_MS}"), 1),
            (format!("mandatory=false&delay_ms={WEEK_MS}"), 0),
            (format!("deliver_at={}", FAR_OFF.1), 0),
        ] {
            sequence += u64::from(target.is_none());
            let (call, status) = match &target {
                Some(target) => (post(format!("{target}?from={a}&{destination}&{options}"), Value::Null), 201),
                None => (put(format!("{producer}/{sequence}?{destination}&{options}"), Value::Null), 200),
            };
            let call = call.header("colour", "red").raw_body("image/png", BINARY.0);
            episode.expect(call, status, json!({ "inboxes": inboxes })).await?;
        }
        if target.as_ref() == Some(&own) {
            episode.take(&a, expected.clone()).await?;
        } else {
            episode.expect_queued(&path, expected.clone()).await?;
            episode.expect(delete(&queued), 200, json!({ "removed": 1 })).await?;
        }
    }
    Ok(())
}

/// A request may have a raw payload too.
pub(super) async fn raw_requests(episode: &mut Episode) -> Step {
    let ((a, _), (queue, path)) = (episode.register("a").await?, episode.create_queue("a", json!({})).await?);
    for (destination, peek) in
        [(format!("to={a}"), format!("/v1/clients/{a}/inbox")), (format!("queue={queue}"), format!("{path}/messages"))]
    {
        let target = format!("/v1/requests?wait=60&{destination}&from={a}&key=k&priority=3&keep_headers=colour");
        let call = post(target, Value::Null).header("colour", "red").raw_body("image/png", BINARY.0);
        let mut requester = Episode::new(fork_context(&mut episode.http.ctx));
        let arrived = episode.poll(get(peek), |page| page["messages"][0].is_object());
        let page = match select(Box::pin(arrived), Box::pin(requester.call(&call))).await {
            Either::Left((page, _)) => page?,
            Either::Right((response, _)) => return Err(Stop::Abandoned(format!("{call} returned {}", response?.json))),
        };
        let headers = json!({ "colour": "red" });
        let expected = json!({ "from": a, "payload_base64": BINARY.1, "key": "k", "priority": 3, "headers": headers });
        verify(&call, &page["messages"][0], &expected)?;
    }
    Ok(())
}

/// A broadcast on any route reaches the sender and other clients.
pub(super) async fn broadcasts(episode: &mut Episode) -> Step {
    let ((a, _), (b, _)) = (episode.register("a").await?, episode.register("b").await?);
    let mut expected = Vec::new();
    for route in [Route::Single, Route::Batch, Route::Producer, Route::Socket].into_iter().chain(ACK_ROUTES) {
        let message = json!({ "to": { "all": "clients" }, "payload": format!("{route:?}") });
        expected.push(json!({ "payload": message["payload"] }));
        episode.send_by(route, &a, None, message, json!({ "problem": null })).await?;
    }
    for client in [&a, &b] {
        let page = episode.expect(get(format!("/v1/clients/{client}/inbox")), 200, json!({})).await?;
        // The broadcast of an abandoned attempt may arrive too.
        let own = page["messages"].as_array().into_iter().flatten().filter(|message| message["from"] == a);
        verify(format!("the inbox of {client}"), &own.cloned().collect(), &json!(expected))?;
    }
    Ok(())
}

/// A broadcast may have a raw payload, and a delayed one can be cancelled.
pub(super) async fn raw_and_delayed_broadcasts(episode: &mut Episode) -> Step {
    let (a, _) = episode.register("a").await?;
    let opened = episode.expect(post("/v1/producers", json!({ "client": a })), 201, json!({})).await?;
    let by_producer = put(format!("/v1/producers/{}/1?all=clients", text(&opened["producer"])), Value::Null);
    for (call, status) in [(post(format!("/v1/messages?from={a}&all=clients"), Value::Null), 201), (by_producer, 200)] {
        episode.expect(call.raw_body("image/png", BINARY.0), status, json!({})).await?;
    }
    episode.poll(get(format!("/v1/clients/{a}/inbox")), |inbox| inbox["backlog"].as_u64() >= Some(2)).await?;
    cancel_scheduled(episode, &json!({ "all": "clients" }), "all=clients").await
}

/// Without `wait`, a request waits for its reply.
pub(super) async fn replies(episode: &mut Episode) -> Step {
    let ((a, _), (b, _)) = (episode.register("a").await?, episode.register("b").await?);
    let mut replier = Episode::new(fork_context(&mut episode.http.ctx));
    let ask = async {
        let call = post("/v1/requests", json!({ "from": a, "to": b, "payload": "question" }));
        match episode.call(&call).await? {
            response if response.status == 504 => Err(Stop::Abandoned(format!("{call} got no reply"))),
            response => verify(&call, &response.json, &json!({ "from": b, "payload": "answer" })),
        }
    };
    let reply = async {
        replier.await_backlog(&b, 1).await?;
        let page = replier.expect(get(format!("/v1/clients/{b}/inbox")), 200, json!({})).await?;
        let header = |name: &str| page["messages"][0]["headers"].get(name);
        let (Some(to), Some(id)) = (header("reply-to"), header("correlation-id")) else {
            return Err(Stop::Abandoned(format!("the inbox of {b} holds no request: {page}")));
        };
        let message = json!({ "from": b, "to": to, "payload": "answer", "headers": { "correlation-id": id } });
        // The requester may have given up, so only its own response is checked.
        replier.call(&post("/v1/messages", message)).await.map(drop)
    };
    try_join(ask, reply).await.map(drop)
}

/// A send that is repeated under its key is stored once, and the key cannot be used for another message. A rejected
/// send leaves its key unused.
pub(super) async fn idempotency_keys(episode: &mut Episode) -> Step {
    let (a, _) = episode.register("a").await?;
    for (offset, route) in (1..).zip([Route::Single, Route::Batch, Route::Socket]) {
        let key = format!("key{offset}");
        let lost = json!({ "to": episode.name("absent"), "payload": "lost" });
        episode.send_by(route, &a, Some(&key), lost, json!({ "problem": { "code": "no_such_client" } })).await?;
        let (stored, mismatch) = (json!({ "offset": offset }), json!({ "problem": { "code": "key_reused" } }));
        for (payload, expected) in [("first", stored.clone()), ("first", stored), ("second", mismatch)] {
            episode.send_by(route, &a, Some(&key), json!({ "to": a, "payload": payload }), expected).await?;
        }
    }
    episode.take(&a, json!(vec![json!({ "payload": "first" }); 3])).await.map(drop)
}

/// A raw payload keeps its bytes and content type, and only `receipt=delivered` produces a delivery receipt.
pub(super) async fn raw_payloads_and_receipts(episode: &mut Episode) -> Step {
    let ((a, _), (b, registration)) = (episode.register("a").await?, episode.register("b").await?);
    let send = |receipt: &str| {
        post(format!("/v1/messages?from={a}&to={b}&receipt={receipt}"), Value::Null).raw_body("image/png", BINARY.0)
    };
    episode.expect(send("accepted"), 201, json!({ "offset": 1, "producer": null })).await?;
    let ack = episode.expect(send("delivered"), 201, json!({ "offset": 2 })).await?;
    let call = get(format!("/v1/clients/{b}/messages/2?registration={}", text(&registration)));
    let raw = episode.call(&call).await?;
    verify(&call, &json!([raw.body, raw.head.contains("content-type: image/png")]), &json!([BINARY.0, true]))?;
    episode.take(&a, json!([])).await?;
    episode.take(&b, json!([{ "from": a }, { "from": a }])).await?;
    episode.expect(call, 404, json!({ "code": "no_such_message" })).await?;
    episode.await_backlog(&a, 1).await?;
    let receipt = json!({ "producer": ack["producer"], "sequence": ack["sequence"], "outcome": { "acked": 1 } });
    episode.take(&a, json!([{ "receipt": receipt }])).await?;

    for (receipt, sequence) in [(false, Value::Null), (true, json!(1))] {
        let message = json!({ "to": b, "payload": "text", "receipt": receipt });
        episode.send_by(Route::Socket, &a, None, message, json!({ "sequence": sequence })).await?;
    }
    episode.take(&b, json!([{ "from": a }, { "from": a }])).await?;
    episode.await_backlog(&a, 1).await?;
    episode.take(&a, json!([{ "receipt": { "outcome": { "acked": 1 } } }])).await.map(drop)
}

/// A producer's life: opening, raw sends, confirmations, delivery receipts and closing.
pub(super) async fn producers(episode: &mut Episode) -> Step {
    let (a, _) = episode.register("a").await?;
    let open = post("/v1/producers", json!({ "client": a, "request_id": "1f" }));
    let id = episode.expect(open.clone(), 201, json!({ "next": 1 })).await?["producer"].clone();
    let producer = format!("/v1/producers/{}", text(&id));
    let send = |sequence: u64, query: &str| {
        put(format!("{producer}/{sequence}?to={a}&{query}"), Value::Null).raw_body("image/png", BINARY.0)
    };
    episode.expect(send(1, "receipt=accepted"), 200, json!({ "offset": 1 })).await?;
    episode.expect(send(2, "receipt=delivered&confirmed=1"), 200, json!({ "offset": 2 })).await?;
    episode.expect(send(1, "receipt=accepted"), 409, json!({ "code": "already_confirmed" })).await?;
    episode.expect(open, 201, json!({ "producer": id, "next": 3 })).await?;
    episode.expect(get(&producer), 200, json!({ "client": a, "next": 3 })).await?;

    let (receipts, none) = (format!("{producer}/receipts"), json!({ "receipts": [] }));
    episode.expect_wait(get(format!("{receipts}?wait=1")), none.clone()).await?;
    episode.take(&a, json!(vec![json!({ "payload_base64": BINARY.1 }); 2])).await?;
    let one = json!({ "receipts": [{ "index": 1, "sequence": 2, "outcome": { "delivered": true } }] });
    let collect = get(format!("{receipts}?collected=1"));
    // A foreign page must not be able to discard receipts.
    episode.expect(collect.clone().header("sec-fetch-site", "cross-site"), 403, json!({})).await?;
    episode.expect(get(&receipts), 200, one).await?;
    episode.expect(collect, 200, none.clone()).await?;
    episode.poll(get(&receipts), |left| contains(left, &none)).await?;

    episode.expect(delete(&producer), 204, json!({})).await?;
    episode.expect(get(&producer), 410, json!({ "code": "producer_closed" })).await.map(drop)
}
