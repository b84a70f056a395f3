//! Episodes about queues: their settings, leases, dead-lettering, and the same for inboxes.

use serde_json::{Value, json};

use super::episode::{Call, Episode, Step, contains, delete, exchange, get, patch, post, put, text, verify};
use super::reading::page;
use super::sending::WEEK_MS;

/// A lease that outlasts any run.
const HOUR_MS: u64 = 3_600_000;

impl Episode {
    /// Creates a queue with these settings, whose leases outlast the run by default. Returns its name and its path.
    pub(super) async fn create_queue(&mut self, suffix: &str, mut settings: Value) -> Step<(String, String)> {
        let name = self.name(suffix);
        let path = format!("/v1/queues/{name}");
        settings["lease_ms"] = HOUR_MS.into();
        self.expect(put(&path, settings.clone()), 201, json!({ "name": name, "settings": settings })).await?;
        Ok((name, path))
    }

    /// Sends a message for each key to the queue or topic at `path`. An empty key stands for none.
    pub(super) async fn send_keys(&mut self, path: &str, keys: &[&str]) -> Step {
        for key in keys {
            let query = if key.is_empty() { String::new() } else { format!("?key={key}") };
            let call = post(format!("{path}/messages{query}"), Value::Null).raw_body("text/plain", b"text");
            self.expect(call, 201, json!({})).await?;
        }
        Ok(())
    }

    /// Waits for one message of the queue at `path`, which must contain `expected`. Returns the path of its lease.
    pub(super) async fn receive(&mut self, path: &str, expected: Value) -> Step<String> {
        let call = post(format!("{path}/receive?wait=1"), json!({}));
        let received = self.poll(call.clone(), |received| received["messages"][0].is_object()).await?;
        verify(&call, &received["messages"], &json!([expected]))?;
        Ok(format!("/v1/leases/{}", text(&received["messages"][0]["lease"])))
    }

    /// Requires the queue at `path` to hold exactly `expected`.
    pub(super) async fn expect_queued(&mut self, path: &str, expected: Value) -> Step<Value> {
        self.expect(get(format!("{path}/messages")), 200, json!({ "messages": expected })).await
    }

    /// Sends a settlement and its retry, which must both lead to `status`.
    async fn settle(&mut self, call: Call, status: &str) -> Step {
        for _ in 0..2 {
            self.expect(call.clone(), 200, json!({ "status": status })).await?;
        }
        Ok(())
    }
}

fn stale(status: &str) -> Value {
    json!({ "code": "stale_lease", "lease_status": status })
}

/// Settings are checked, and apply to the messages that a queue already holds.
pub(super) async fn settings(episode: &mut Episode) -> Step {
    let (dead, dead_path) = episode.create_queue("a", json!({ "overflow": "reject", "paused": false })).await?;
    let mut all = json!({
        "lease_ms": HOUR_MS, "grace_ms": 5000, "max_attempts": 2, "backoff_ms": 100, "max_backoff_ms": 200,
        "dead_letter_queue": dead, "ttl_ms": WEEK_MS, "max_messages": 2, "max_bytes": 100_000,
        "overflow": "drop-oldest", "paused": true,
    });
    let (name, path) = episode.create_queue("b", all.clone()).await?;
    episode.expect(put(&path, json!({})), 200, json!({ "settings": all })).await?;
    episode.expect(put(&path, json!({ "paused": false })), 409, json!({ "code": "queue_exists" })).await?;
    let cycle = patch(&dead_path, json!({ "dead_letter_queue": name }));
    episode.expect(cycle, 409, json!({ "code": "dead_letter_cycle" })).await?;
    episode.expect(get("/v1/queues"), 200, json!({})).await?;
    episode
        .expect(get(format!("/v1/queues?after={dead}&limit=1")), 200, json!({ "queues": [{ "name": name }] }))
        .await?;

    episode.send_keys(&path, &[""; 3]).await?;
    episode.expect_queued(&path, page(&[2, 3])["messages"].clone()).await?;
    episode.expect_wait(post(format!("{path}/receive?wait=1"), json!({})), page(&[])).await?;
    (all["overflow"], all["paused"], all["grace_ms"]) = ("reject".into(), false.into(), 1.into());
    episode.expect(patch(&path, all.clone()), 200, json!({ "settings": all })).await?;
    let send = post(format!("{path}/messages"), json!("more"));
    episode.expect(send.clone(), 409, json!({ "code": "queue_full" })).await?;
    let smaller = json!({ "overflow": "drop-oldest", "max_messages": 1, "paused": true });
    episode.expect(patch(&path, smaller), 200, json!({ "stats": { "ready": 1 } })).await?;
    episode.expect(patch(&path, json!({ "ttl_ms": 1 })), 200, json!({})).await?;
    let ended = json!({ "stats": { "ready": 0, "counters": { "received": 3, "dropped": 2, "expired": 1 } } });
    episode.poll(get(&path), |queue| contains(queue, &ended)).await?;
    episode.expect(delete(&path), 200, json!({ "removed": 0 })).await?;
    episode.expect(send, 404, json!({ "code": "no_such_queue" })).await.map(drop)
}

/// Peeks, removals and redrives affect exactly the messages that they name.
pub(super) async fn messages(episode: &mut Episode) -> Step {
    let ((_, path), (other, other_path)) =
        (episode.create_queue("a", json!({})).await?, episode.create_queue("b", json!({})).await?);
    episode.send_keys(&path, &[""; 6]).await?;
    let id = episode.expect(get(format!("{path}/messages?limit=2")), 200, page(&[1, 2])).await?["queue_id"].clone();
    episode.expect(get(format!("{path}/messages?after=4&queue_id={id}")), 200, page(&[5, 6])).await?;
    let replaced = json!({ "code": "log_replaced" });
    episode.expect(get(format!("{other_path}/messages?after=4&queue_id={id}")), 409, replaced.clone()).await?;
    episode.expect(delete(format!("{other_path}/messages/1?queue_id={id}")), 409, replaced).await?;
    episode.expect(delete(format!("{path}/messages/1?queue_id={id}")), 204, json!({})).await?;
    episode.expect(delete(format!("{path}/messages/1")), 404, json!({ "code": "no_such_message" })).await?;
    let redrive = |body| post(format!("{path}/redrive"), body);
    episode.expect(redrive(json!({ "to": other, "from": 3, "up_to": 4 })), 200, json!({ "moved": 2 })).await?;
    episode.expect(redrive(json!({})), 200, json!({ "moved": 0, "skipped": 3 })).await?;

    for offset in [2, 5] {
        episode.receive(&path, json!({ "offset": offset })).await?;
    }
    let first = json!({ "consumers": [{ "in_flight": 1, "server": null }], "more": true });
    let first = episode.expect(get(format!("{path}/consumers?limit=1")), 200, first).await?;
    let rest = get(format!("{path}/consumers?after={}", first["consumers"][0]["id"]));
    episode.expect(rest, 200, json!({ "consumers": [{ "in_flight": 1 }], "more": false })).await?;
    episode.expect(delete(format!("{path}/messages/2")), 409, json!({ "code": "message_leased" })).await?;
    episode.expect(delete(format!("{path}/messages")), 200, json!({ "removed": 1 })).await?;
    episode.expect_queued(&path, page(&[2, 5])["messages"].clone()).await?;
    episode.expect(delete(&other_path), 200, json!({ "removed": 2 })).await.map(drop)
}

/// A retried settlement returns its first outcome, and a stale one is rejected. A key blocks until its message is gone.
pub(super) async fn leases(episode: &mut Episode) -> Step {
    let (name, path) = episode.create_queue("a", json!({ "backoff_ms": 100 })).await?;
    episode.send_keys(&path, &["k", "k", ""]).await?;
    let receive = post(format!("{path}/receive"), json!({ "max_messages": 9, "lease_ms": 2 * HOUR_MS }));
    let expected = json!({ "messages": [{ "offset": 1, "lease_ms": 2 * HOUR_MS }, { "offset": 3 }] });
    let received = episode.expect(receive, 200, expected).await?;
    let tokens = [0, 1].map(|index| text(&received["messages"][index]["lease"]));
    let states = ["in_flight", "blocked", "in_flight"].map(|state| json!({ "state": state }));
    episode.expect_queued(&path, json!(states)).await?;

    let first = format!("/v1/leases/{}", tokens[0]);
    let nack = |lease: &str, body| post(format!("{lease}/nack"), body);
    episode.settle(post(format!("{first}/extend"), json!({})), "leased").await?;
    episode.settle(nack(&first, json!({ "action": "release" })), "released").await?;
    let second = episode.receive(&path, json!({ "offset": 1, "delivery_count": 2, "attempt": 1 })).await?;
    episode.expect(post(format!("{first}/ack"), json!({})), 409, stale("released")).await?;
    episode.settle(nack(&second, json!({})), "retrying").await?;
    let third = episode.receive(&path, json!({ "offset": 1, "delivery_count": 3, "attempt": 2 })).await?;
    episode.settle(nack(&third, json!({ "action": "dead_letter", "reason": "poison" })), "dead_lettered").await?;
    let dead_letter = json!({ "origin": { "queue": name }, "attempts": 2, "error": "poison" });
    episode.expect_queued(&format!("{path}.dlq"), json!([{ "key": "k", "dead_letter": dead_letter }])).await?;

    let next = episode.receive(&path, json!({ "offset": 2, "attempt": 1 })).await?;
    episode
        .settle(nack(&next, json!({ "action": "retry", "delay_ms": WEEK_MS, "reason": "later" })), "retrying")
        .await?;
    let statuses = json!({ "acked": 1, "statuses": ["released", "acked"] });
    episode.expect(post("/v1/leases/ack", json!({ "leases": tokens })), 200, statuses).await?;
    episode.settle(post(format!("/v1/leases/{}/ack", tokens[1]), json!({})), "acked").await?;
    episode.expect_queued(&path, json!([{ "offset": 2, "state": "retrying", "last_error": "later" }])).await.map(drop)
}

/// A lease that reaches its deadline counts an attempt, and the last attempt dead-letters without a consumer.
pub(super) async fn deadlines(episode: &mut Episode) -> Step {
    let (name, path) = episode.create_queue("a", json!({ "max_attempts": 2, "backoff_ms": 0 })).await?;
    episode.send_keys(&path, &[""]).await?;
    let mut leases = Vec::new();
    for attempt in [1, 2] {
        // A lease that starts this short could end before its response is built.
        let lease = episode.receive(&path, json!({ "offset": 1, "attempt": attempt })).await?;
        episode.expect(post(format!("{lease}/extend"), json!({ "lease_ms": 300 })), 200, json!({})).await?;
        leases.push(lease);
    }
    episode.poll(get(&path), |queue| queue["stats"]["counters"]["dead_lettered"] == 1).await?;
    let results = json!({ "send": [{ "to": { "queue": name }, "payload": "result" }] });
    episode.expect(post(format!("{}/ack", leases[0]), results), 409, stale("expired")).await?;
    episode.expect(post(format!("{}/extend", leases[1]), json!({})), 409, stale("expired")).await?;
    episode.expect(post(format!("{path}.dlq/redrive"), json!({})), 200, json!({ "moved": 1 })).await?;
    let redriven = json!([{ "offset": 2, "attempt": 1, "delivery_count": 3, "dead_letter": null }]);
    episode.expect_queued(&path, redriven).await.map(drop)
}

/// An ack-and-send takes effect as a whole or not at all, and once however often it is retried.
pub(super) async fn ack_and_send(episode: &mut Episode) -> Step {
    let ((results, path), missing) = (episode.create_queue("results", json!({})).await?, episode.name("missing"));
    let result = |queue: &str| json!({ "to": { "queue": queue }, "payload": "result" });
    for route in super::sending::ACK_ROUTES {
        let (target, mut body) = episode.delivery(route).await?;
        body["send"] = json!([result(&results), result(&missing)]);
        episode.expect(post(&target, body.clone()), 404, json!({ "code": "no_such_queue" })).await?;
        body["send"] = json!([result(&results), result(&results)]);
        for duplicate in [false, true] {
            episode.expect(post(&target, body.clone()), 200, json!({ "duplicate": duplicate })).await?;
        }
        episode.expect(delete(format!("{path}/messages")), 200, json!({ "removed": 2 })).await?;
    }
    Ok(())
}

/// A nacked message returns at the end of its inbox until it is dead-lettered, over HTTP or a WebSocket.
pub(super) async fn inbox_nacks(episode: &mut Episode, uses_socket: bool) -> Step {
    let ((a, registration), (dead, dead_path)) =
        (episode.register("a").await?, episode.create_queue("a", json!({})).await?);
    let client = format!("/v1/clients/{a}");
    let policy = json!({ "max_attempts": 4, "backoff_ms": 100, "max_backoff_ms": 200, "dead_letter_queue": dead });
    for change in [policy.clone(), json!({})] {
        episode.expect(patch(format!("{client}/inbox/retry"), change), 200, json!({ "retry": policy })).await?;
    }
    episode.fill(&a, &["text"]).await?;
    let mut socket = if uses_socket { Some(episode.socket(&a, "attach=true").await?) } else { None };
    for (offset, attempt, mut nack, status) in [
        (1, 1, json!({ "action": "release" }), "released"),
        (2, 1, json!({}), "retrying"),
        (3, 2, json!({ "action": "retry", "delay_ms": 1, "reason": "later" }), "retrying"),
        (4, 3, json!({ "action": "dead_letter", "reason": "poison" }), "dead_lettered"),
    ] {
        let inbox = episode.poll(get(format!("{client}/inbox")), |inbox| inbox["backlog"] == 1).await?;
        verify("a nacked message", &inbox["messages"], &json!([{ "offset": offset, "attempt": attempt }]))?;
        if let Some(socket) = &mut socket {
            (nack["type"], nack["offset"]) = ("nack".into(), offset.into());
            if attempt > 1 {
                nack["id"] = offset.into();
            }
            let expected = json!({ "status": status, "id": nack["id"] });
            verify(nack.to_string(), &exchange(socket, nack, "nacked").await?, &expected)?;
        } else {
            episode
                .settle(post(format!("{client}/messages/{offset}/nack?consumer={registration}:0"), nack), status)
                .await?;
        }
    }
    episode.expect_queued(&dead_path, json!([{ "dead_letter": { "origin": a, "attempts": 3 } }])).await.map(drop)
}

/// A replaced consumer costs the first unacked message an attempt, and the counters of an inbox add up.
pub(super) async fn inbox_attempts(episode: &mut Episode) -> Step {
    let (a, registration) = episode.register("a").await?;
    let client = format!("/v1/clients/{a}");
    episode.fill(&a, &["text"; 3]).await?;
    episode.settle(post(format!("{client}/messages/1/ack?consumer={registration}:0"), json!({})), "acked").await?;
    for epoch in [1, 2] {
        episode.expect(post(format!("{client}/inbox/consumer"), json!({})), 200, json!({ "epoch": epoch })).await?;
    }
    let attempts = json!({ "messages": [{ "offset": 2, "attempt": 2 }, { "offset": 3, "attempt": 1 }] });
    episode.expect(get(format!("{client}/inbox")), 200, attempts).await?;
    episode.expect(delete(format!("{client}/messages")), 200, json!({ "removed": 2 })).await?;
    let counters = json!({ "received": 3, "acked": 1, "purged": 2 });
    episode
        .expect(get(format!("{client}/inbox/stats")), 200, json!({ "stats": { "counters": counters } }))
        .await
        .map(drop)
}
