//! Subscriptions, retained topics and cursors through `/v1`.

use serde_json::{Value, json};

use super::api::{Api, field, payloads, ready_cluster, shared_cluster, without_id};
use super::inbox::Events;
use crate::support::http::call;
use crate::support::wait_for;

#[track_caller]
fn publish(api: &Api, payload: &str) -> Value {
    api.post_text("/topics/news/messages", payload, 201)
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

#[test]
fn publish_reports_matches_and_follows_each_subscriptions_policy() {
    let cluster = shared_cluster(1, &["bob"]);
    let api = Api(cluster.address(0));
    assert_eq!(
        without_id(publish(&api, "unheard")),
        json!({ "duplicate": false, "inboxes": 0, "matched": 0, "full": 0 })
    );
    let mandatory = "/topics/news/messages?mandatory=true";
    assert_eq!(api.post_text(mandatory, "x", 409)["code"], "no_subscribers");

    api.bodiless("PUT", "/topics/news/subscribers/bob?when_full=reject", 204);
    api.put("/queues/group", json!({ "max_messages": 1 }), 201);
    api.bodiless("PUT", "/queues/group/subscriptions/*?when_full=skip", 204);
    assert_eq!(
        without_id(api.post_text(mandatory, "x", 201)),
        json!({ "duplicate": false, "inboxes": 2, "matched": 2, "full": 0 })
    );
    assert_eq!(
        without_id(publish(&api, "skipped")),
        json!({ "duplicate": false, "inboxes": 1, "matched": 2, "full": 1 })
    );
    assert_eq!(api.get("/queues/group")["stats"]["counters"]["skipped"], 1);
    api.bodiless("PUT", "/queues/group/subscriptions/*?when_full=reject", 204);
    assert_eq!(api.post_text("/topics/news/messages", "x", 409)["code"], "subscriber_full");
    assert_eq!(api.get("/clients/bob")["backlog"], 2);

    let owners = json!([{ "user": null, "is_active": true }]);
    let of_queue = json!([{ "subscriber": { "queue": "group" }, "filter": "*", "when_full": "reject", "is_stated": true, "suspended": false, "owners": owners }]);
    let page = api.get("/topics/news/subscriptions?limit=1");
    assert_eq!(
        page["subscriptions"],
        json!([{ "subscriber": "bob", "filter": "news", "when_full": "reject", "is_stated": true, "suspended": false, "owners": owners }])
    );
    let rest = api.get(&format!("/topics/news/subscriptions?after={}", text(&page["next"])));
    assert_eq!(rest, json!({ "subscriptions": of_queue }));
    assert_eq!(api.get("/queues/group/subscriptions")["subscriptions"], of_queue);
    assert_eq!(api.get("/clients/bob/subscriptions")["when_full"], json!({ "news": "reject" }));
    api.bodiless("DELETE", "/queues/group/subscriptions/*", 204);
    assert_eq!(publish(&api, "x")["matched"], 1);
}

#[test]
fn full_queue_rejects_publishes_by_default_and_loses_nothing() {
    let cluster = shared_cluster(1, &[]);
    let api = Api(cluster.address(0));
    api.put("/queues/group", json!({ "max_messages": 1 }), 201);
    api.bodiless("PUT", "/queues/group/subscriptions/news", 204);
    let listed = api.get("/queues/group/subscriptions")["subscriptions"][0].take();
    assert_eq!((&listed["when_full"], &listed["is_stated"]), (&json!("reject"), &json!(false)));
    for payload in ["one", "two", "three"] {
        assert_eq!(publish(&api, payload)["inboxes"], 1);
        assert_eq!(api.post_text("/topics/news/messages", "early", 409)["code"], "subscriber_full");
        let received = api.post("/queues/group/receive", json!({}), 200);
        let message = &received["messages"][0];
        assert_eq!((payloads(&received), message.get("missed")), (vec![payload], None));
        api.post(&format!("/leases/{}/ack", text(&message["lease"])), json!({}), 200);
    }
    assert_eq!(api.get("/queues/group")["stats"]["counters"]["skipped"], 0);
}

#[test]
fn stated_skip_survives_a_repeat_and_its_gap_is_reported() {
    let cluster = shared_cluster(1, &[]);
    let api = Api(cluster.address(0));
    api.put("/queues/group", json!({ "max_messages": 1 }), 201);
    api.put("/queues/next", json!({}), 201);
    api.bodiless("PUT", "/queues/group/subscriptions/news?when_full=skip", 204);
    api.bodiless("PUT", "/queues/group/subscriptions/news", 204);
    assert_eq!(["one", "two", "three"].map(|payload| publish(&api, payload)["full"].take()), [0, 1, 1]);

    let mut message = api.post("/queues/group/receive", json!({}), 200)["messages"][0].take();
    assert_eq!(
        json!([message["payload"], message["missed"], message["redelivered"], message["attempt"]]),
        json!(["one", 2, false, 1])
    );
    // The message can be forwarded as it is, and the gap does not travel with it.
    message["to"] = json!({ "queue": "next" });
    api.post("/messages", message, 201);
    let forwarded = api.get("/queues/next/messages");
    assert_eq!((payloads(&forwarded), forwarded["messages"][0].get("missed")), (vec!["one"], None));
}

#[test]
fn retained_topic_is_read_from_any_start() {
    let cluster = shared_cluster(3, &[]);
    let api = Api(cluster.address(0));
    let other = Api(cluster.address(1));
    assert_eq!(api.bodiless("GET", "/topics/news/messages", 404)["code"], "not_retained");
    api.bodiless("PUT", "/topics/news/retention", 200);
    for (offset, payload) in (1..).zip(["one", "two", "three"]) {
        assert_eq!(publish(&api, payload)["offset"], offset);
    }
    let read = |query: &str| other.get(&format!("/topics/news/messages?{query}"));
    let first = read("limit=1");
    let after_first = format!("bookmark={}", text(&first["bookmark"]));
    assert_eq!((payloads(&first), &first["up_to"], &first["end"]), (vec!["one"], &json!(1), &json!(3)));
    assert_eq!(payloads(&read(&after_first)), ["two", "three"]);
    assert_eq!(payloads(&read("offset=3")), ["three"]);
    assert_eq!(payloads(&read(&format!("time={}", text(&first["messages"][0]["timestamp"])))).len(), 3);
    assert_eq!(read("time=9999-01-01T00:00:00Z")["messages"], json!([]));
    assert_eq!(api.bodiless("GET", "/topics/news/messages?offset=5", 409)["code"], "offset_out_of_range");
    api.bodiless("GET", "/topics/news/messages?offset=1&start=latest", 400);

    let latest = read("start=latest");
    let live = std::thread::scope(|scope| {
        let waiting = scope.spawn(|| read(&format!("bookmark={}&wait=25", text(&latest["bookmark"]))));
        publish(&api, "four");
        waiting.join().expect("no panic")
    });
    assert_eq!(payloads(&live), ["four"]);

    api.put("/topics/news/retention", json!({ "max_messages": 1 }), 200);
    let overtaken = read(&after_first);
    assert_eq!((payloads(&overtaken), &overtaken["missed"]), (vec!["four"], &json!(2)));
    let log = &api.get("/topics/news")["log"];
    assert_eq!([&log["first"], &log["end"], &log["stats"]["counters"]["dropped"]], [4, 4, 3]);
    assert_eq!(api.get("/topics")["topics"][0]["retained"], 1);
    assert_eq!(api.bodiless("DELETE", "/topics/news/messages", 200)["removed"], 1);

    api.bodiless("DELETE", "/topics/news/retention", 204);
    assert_eq!(api.get("/topics/news")["log"], Value::Null);
    api.bodiless("PUT", "/topics/news/retention", 200);
    assert_eq!(api.bodiless("GET", &format!("/topics/news/messages?{after_first}"), 409)["code"], "log_replaced");
}

#[test]
fn topic_keeps_the_last_message_of_each_key() {
    let cluster = shared_cluster(1, &[]);
    let api = Api(cluster.address(0));
    api.put("/topics/news/retention", json!({ "last_per_key": true }), 200);
    for (key, payload) in [("a", "a1"), ("b", "b1"), ("a", "a2")] {
        api.post_text(&format!("/topics/news/messages?key={key}"), payload, 201);
    }
    assert_eq!(payloads(&api.get("/topics/news/messages")), ["b1", "a2"]);
}

#[test]
fn event_stream_passes_from_history_to_live_and_resumes() {
    let cluster = shared_cluster(3, &[]);
    let api = Api(cluster.address(0));
    api.bodiless("PUT", "/topics/news/retention", 200);
    publish(&api, "past");
    let mut from_start = Events::open(&cluster.address(1), "/v1/topics/news/events");
    let mut from_now = Events::open(&cluster.address(1), "/v1/topics/news/events?start=latest");
    let bookmark = from_now.next("bookmark").expect("the start")["bookmark"].take();
    publish(&api, "live");
    for expected in ["past", "live"] {
        assert_eq!(from_start.next("message").expect("a message")["payload"], expected);
    }
    assert_eq!(from_now.next("message").expect("a message")["payload"], "live");

    let resume = || Events::open_after(&cluster.address(2), "/v1/topics/news/events?start=latest", text(&bookmark));
    assert_eq!(resume().next("message").expect("a message")["payload"], "live");
    api.bodiless("DELETE", "/topics/news/messages", 200);
    assert_eq!(resume().next("missed").expect("the gap")["missed"], 1);
    api.bodiless("DELETE", "/topics/news", 204);
    assert_eq!(from_start.next("end").expect("the end")["code"], "not_retained");
}

#[test]
fn cursor_is_durable_exclusive_and_movable() {
    const CURSOR: &str = "/topics/news/cursors/billing";
    let mut cluster = ready_cluster(1, &["bob"], &[]);
    let api = Api(cluster.address(0));
    api.bodiless("PUT", "/topics/news/retention", 200);
    ["one", "two", "three"].into_iter().for_each(|payload| drop(publish(&api, payload)));
    let open = |start: Value| api.post(&format!("{CURSOR}/open"), start, 200)["epoch"].take();
    let read = |epoch: &Value, status| api.bodiless("GET", &format!("{CURSOR}/messages?epoch={epoch}&limit=1"), status);
    let commit = |body: Value, status| api.post(&format!("{CURSOR}/commit"), body, status);

    let first = open(json!({}));
    let page = read(&first, 200);
    assert_eq!(payloads(&page), ["one"]);
    commit(json!({ "epoch": first, "up_to": page["up_to"] }), 200);
    cluster.kill(0);
    cluster.start_server(0);
    cluster.wait_for_leader();
    let cursor = wait_for("the server to be ready", || {
        Some(call(&api.0, "GET", CURSOR, None)).filter(|response| response.status < 500)
    });
    assert_eq!([&cursor.json()["committed"], &cursor.json()["lag"]], [1, 2]);

    let second = open(json!({ "start": "latest" }));
    assert_eq!(payloads(&read(&second, 200)), ["two"], "an existing cursor keeps its position");
    assert_eq!(read(&first, 409)["code"], "cursor_taken");
    let with_result =
        |epoch: &Value| json!({ "epoch": epoch, "up_to": 2, "send": [{ "to": "bob", "payload": "sum" }] });
    assert_eq!(commit(with_result(&first), 409)["code"], "fenced");
    for duplicate in [false, true] {
        assert_eq!(commit(with_result(&second), 200)["duplicate"], duplicate);
    }
    assert_eq!(payloads(&api.get("/clients/bob/inbox")), ["sum"]);

    assert_eq!(api.put(CURSOR, json!({ "offset": 1 }), 200)["lag"], 3);
    assert_eq!(commit(json!({ "epoch": second, "up_to": 3 }), 409)["code"], "cursor_moved");
    api.put("/topics/news/retention", json!({ "max_messages": 1 }), 200);
    assert_eq!(field(&api.get("/topics/news/cursors")["cursors"], "missed"), json!([2]));
    api.bodiless("DELETE", CURSOR, 204);
    assert_eq!(api.bodiless("GET", CURSOR, 404)["code"], "no_such_cursor");
}
