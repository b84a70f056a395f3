//! Episodes about retained topics, their cursors, the subscriptions of queues, and scheduled messages.

use serde_json::{Value, json};

use super::episode::{Episode, Step, delete, get, next_event, post, put, text, verify};
use super::reading::page;
use super::sending::{FAR_OFF, WEEK_MS};

/// An instant before the start of any run.
const LONG_AGO: &str = "2000-01-01T00:00:00Z";

impl Episode {
    /// Retains a new topic, and publishes a message for each key. Returns the topic's path.
    pub(super) async fn retained_topic(&mut self, suffix: &str, keys: &[&str]) -> Step<String> {
        let path = format!("/v1/topics/{}", self.name(suffix));
        self.expect(put(format!("{path}/retention"), json!({})), 200, json!({ "log": { "end": 0 } })).await?;
        self.send_keys(&path, keys).await?;
        Ok(path)
    }
}

/// Pages and event streams start where they are told to, and continue with new messages.
pub(super) async fn reads(episode: &mut Episode) -> Step {
    let path = episode.retained_topic("a", &[""; 3]).await?;
    let (read, events) = (|query: &str| get(format!("{path}/messages?{query}")), format!("{path}/events"));
    let bookmark = text(&episode.expect(read("limit=1"), 200, page(&[1])).await?["bookmark"]);
    for (query, offsets) in [
        ("start=earliest".to_owned(), &[1, 2, 3][..]),
        ("offset=3".to_owned(), &[3]),
        (format!("time={LONG_AGO}"), &[1, 2, 3]),
        (format!("bookmark={bookmark}"), &[2, 3]),
    ] {
        episode.expect(read(&query), 200, page(offsets)).await?;
        let (first, _) = episode.first_event(&format!("{events}?{query}"), None, "message").await?;
        verify(&query, &first, &json!({ "offset": offsets[0] }))?;
    }
    let (resumed, _) = episode.first_event(&events, Some(bookmark), "message").await?;
    verify(&events, &resumed, &json!({ "offset": 2 }))?;
    episode.expect(read("last=2"), 200, page(&[2, 3])).await?;
    episode.expect(read("offset=5"), 409, json!({ "code": "offset_out_of_range" })).await?;
    episode.expect_wait(read("start=latest&wait=1"), page(&[])).await?;
    let mut live = episode.stream(&format!("{events}?start=latest"), None).await?;
    episode.send_keys(&path, &[""]).await?;
    verify(&events, &next_event(&mut live, "message").await?, &json!({ "offset": 4 }))
}

/// Retention applies to the stored messages, readers learn what they missed, and a bookmark does not outlive its log.
pub(super) async fn retention(episode: &mut Episode) -> Step {
    let path = episode.retained_topic("a", &["", "", "k", "k", ""]).await?;
    let retain = |retention: &Value| put(format!("{path}/retention"), retention.clone());
    let bookmark = episode.expect(get(format!("{path}/messages?limit=1")), 200, page(&[1])).await?["bookmark"].clone();
    let read = get(format!("{path}/messages?bookmark={}", text(&bookmark)));
    let limits = json!({ "max_age_ms": WEEK_MS, "max_messages": 2, "max_bytes": 100_000, "last_per_key": true });
    episode.expect(retain(&limits), 200, json!({ "log": { "retention": limits } })).await?;
    episode.expect(read.clone(), 200, json!({ "messages": page(&[4, 5])["messages"], "missed": 1 })).await?;
    episode.expect(delete(format!("{path}/messages")), 200, json!({ "removed": 2 })).await?;
    episode.expect(retain(&json!({ "max_age_ms": 300, "last_per_key": false })), 200, json!({})).await?;
    episode.send_keys(&path, &[""]).await?;
    let topic = episode.poll(get(&path), |topic| topic["log"]["first"] == 7).await?;
    let counters = json!({ "received": 6, "replaced": 1, "dropped": 2, "purged": 2, "expired": 1 });
    verify(&path, &topic["log"]["stats"]["counters"], &counters)?;
    episode.expect(delete(format!("{path}/retention")), 204, json!({})).await?;
    episode.expect(read.clone(), 404, json!({ "code": "not_retained" })).await?;
    episode.expect(retain(&json!({})), 200, json!({ "log": { "end": 0 } })).await?;
    episode.expect(read, 409, json!({ "code": "log_replaced" })).await.map(drop)
}

/// A cursor is created at, or moved to, any place.
pub(super) async fn cursor_places(episode: &mut Episode) -> Step {
    let path = episode.retained_topic("a", &[""; 3]).await?;
    let bookmark = episode.expect(get(format!("{path}/messages?limit=2")), 200, json!({})).await?["bookmark"].clone();
    for (name, place, committed) in [
        ("a", json!({}), 0),
        ("b", json!({ "start": "latest" }), 3),
        ("c", json!({ "start": "earliest" }), 0),
        ("d", json!({ "offset": 2 }), 1),
        ("e", json!({ "time": FAR_OFF.1 }), 3),
        ("f", json!({ "bookmark": bookmark }), 2),
    ] {
        let open = post(format!("{path}/cursors/{name}/open"), place.clone());
        episode.expect(open, 200, json!({ "committed": committed })).await?;
        let moved = json!({ "committed": committed, "lag": 3 - committed });
        episode.expect(put(format!("{path}/cursors/a"), place), 200, moved).await?;
    }
    episode.expect(delete(format!("{path}/cursors/b")), 204, json!({})).await?;
    episode.expect(get(format!("{path}/cursors/b")), 404, json!({ "code": "no_such_cursor" })).await?;
    episode.expect(get(format!("{path}/cursors")), 200, json!({ "cursors": vec![json!({}); 5] })).await?;
    let third = json!({ "cursors": [{ "name": "c" }], "more": true });
    episode.expect(get(format!("{path}/cursors?after=a&limit=1")), 200, third).await.map(drop)
}

/// A cursor's consumer reads from its commit, until another one opens the cursor.
pub(super) async fn cursor_reads(episode: &mut Episode) -> Step {
    let cursor = format!("{}/cursors/a", episode.retained_topic("a", &[""; 3]).await?);
    let open = post(format!("{cursor}/open"), json!({}));
    let epoch = episode.expect(open.clone(), 200, json!({})).await?["epoch"].clone();
    let read = |query: &str| get(format!("{cursor}/messages?epoch={epoch}&{query}"));
    let commit = |up_to: u64, close: Option<bool>| {
        let mut body = json!({ "epoch": epoch, "up_to": up_to });
        close.into_iter().for_each(|close| body["close"] = close.into());
        post(format!("{cursor}/commit"), body)
    };
    let bookmark = text(&episode.expect(read("limit=2"), 200, page(&[1, 2])).await?["bookmark"]);
    episode.expect(read(&format!("bookmark={bookmark}")), 200, page(&[3])).await?;
    episode.expect(commit(1, None), 200, json!({})).await?;
    episode.expect(read(""), 200, page(&[2, 3])).await?;
    episode.expect(commit(3, Some(false)), 200, json!({})).await?;
    episode.expect_wait(read("wait=1"), page(&[])).await?;
    episode.expect(commit(2, Some(true)), 200, json!({})).await?;
    episode.expect(get(&cursor), 200, json!({ "committed": 3, "stats": { "consumers": 0 } })).await?;
    episode.expect(open, 200, json!({ "committed": 3 })).await?;
    episode.expect(read(""), 409, json!({ "code": "cursor_taken" })).await?;
    episode.expect(commit(3, None), 409, json!({ "code": "cursor_taken" })).await.map(drop)
}

/// Each subscription has its policy for a full subscriber, and is listed by topic and by subscriber.
pub(super) async fn subscriptions(episode: &mut Episode) -> Step {
    let ((a, _), (queue, path)) =
        (episode.register("a").await?, episode.create_queue("a", json!({ "max_messages": 1 })).await?);
    let (topic, filter) = (episode.name("topic"), episode.name("*"));
    let publish = post(format!("/v1/topics/{topic}/messages"), json!("news"));
    episode.send_keys(&path, &[""]).await?;
    episode.expect(put(format!("{path}/subscriptions/{filter}"), Value::Null), 204, json!({})).await?;
    for (policy, status, outcome) in [
        ("reject", 409, json!({ "code": "subscriber_full" })),
        ("skip", 201, json!({ "inboxes": 1, "full": 1, "matched": 2 })),
    ] {
        for target in [
            format!("{path}/subscriptions/{topic}"),
            format!("/v1/topics/{topic}/subscribers/{a}"),
            format!("/v1/clients/{a}/subscriptions/{filter}"),
        ] {
            episode.expect(put(format!("{target}?when_full={policy}"), Value::Null), 204, json!({})).await?;
        }
        let policies = json!({ "when_full": { &topic: policy, &filter: policy } });
        episode.expect(get(format!("/v1/clients/{a}/subscriptions")), 200, policies).await?;
        episode.expect(publish.clone(), status, outcome).await?;
    }
    episode.take(&a, json!([{ "topic": topic }])).await?;

    let all = [json!(a), json!({ "queue": queue })]
        .map(|subscriber| [&filter, &topic].map(|filter| json!({ "subscriber": subscriber, "filter": filter })));
    for (list, all) in
        [(format!("/v1/topics/{topic}/subscriptions"), all.as_flattened()), (format!("{path}/subscriptions"), &all[1])]
    {
        let first = episode.expect(get(format!("{list}?limit=1")), 200, json!({ "subscriptions": all[..1] })).await?;
        let rest = json!({ "subscriptions": all[1..], "next": null });
        episode.expect(get(format!("{list}?after={}", text(&first["next"]))), 200, rest).await?;
    }
    for filter in [&topic, &filter] {
        episode.expect(delete(format!("{path}/subscriptions/{filter}")), 204, json!({})).await?;
    }
    episode.expect(publish, 201, json!({ "matched": 1 })).await.map(drop)
}

/// Delayed messages are listed and cancelled by destination, and go when their destination is deleted.
pub(super) async fn scheduled(episode: &mut Episode) -> Step {
    let ((a, _), (queue, path)) = (episode.register("a").await?, episode.create_queue("a", json!({})).await?);
    let topic = episode.name("topic");
    for (to, query, owner) in [
        (json!(a), format!("to={a}"), format!("/v1/clients/{a}")),
        (json!({ "queue": queue }), format!("queue={queue}"), path),
        (json!({ "topic": topic }), format!("topic={topic}"), format!("/v1/topics/{topic}")),
    ] {
        cancel_scheduled(episode, &to, &query).await?;
        let (sender, _) = episode.register(&format!("sender{}", query.split('=').next().unwrap_or_default())).await?;
        let send = json!({ "from": sender, "to": to, "payload": "late", "delay_ms": WEEK_MS });
        episode.expect(post("/v1/messages?receipt=delivered", send), 201, json!({ "inboxes": 0 })).await?;
        episode.call(&delete(owner)).await?;
        episode.poll(get(format!("/v1/clients/{sender}/inbox")), |inbox| inbox["backlog"] == 1).await?;
        episode.take(&sender, json!([{ "receipt": { "outcome": { "ended": 1 } } }])).await?;
    }
    episode.expect(get("/v1/scheduled?limit=1"), 200, json!({})).await.map(drop)
}

/// Sends three delayed messages to `to`, which `query` names too, then lists and cancels them.
pub(super) async fn cancel_scheduled(episode: &mut Episode, to: &Value, query: &str) -> Step {
    let scheduled = format!("/v1/scheduled?{query}");
    // An abandoned attempt may have left broadcasts.
    episode.expect(delete(&scheduled), 200, json!({})).await?;
    let item = |payload: &str| json!({ "to": to, "deliver_at": FAR_OFF.1, "message": { "payload": payload } });
    for payload in ["x", "y", "z"] {
        let message = json!({ "to": to, "payload": payload, "deliver_at": FAR_OFF.1 });
        episode.expect(post("/v1/messages", message), 201, json!({})).await?;
    }
    let first = episode.expect(get(format!("{scheduled}&limit=1")), 200, json!({ "scheduled": [item("x")] })).await?;
    let rest = json!({ "scheduled": [item("y"), item("z")], "next": null });
    episode.expect(get(format!("{scheduled}&after={}", text(&first["next"]))), 200, rest).await?;
    let cancel = delete(format!("{scheduled}&id={}", first["scheduled"][0]["id"]));
    episode.expect(cancel.clone(), 200, json!({ "removed": 1 })).await?;
    episode.expect(cancel, 404, json!({ "code": "no_such_message" })).await?;
    episode.expect(delete(&scheduled), 200, json!({ "removed": 2 })).await.map(drop)
}
