//! The HTTP API, the unversioned routes, event streams and WebSockets.

use std::collections::BTreeSet;
use std::io::Read as _;
use std::net::TcpStream;

use serde_json::{Value, json};

use super::fixture::{Fixture, SECRET, Server};
use super::{CLUSTER_ADMIN, Outcome, Rule, Who, needs, violations};
use crate::support::TIMEOUT;
use crate::support::http::{Http, Response};

/// A request line with placeholders, its body, and its rule. For a WebSocket, the body is the frame to send.
type Case = (&'static str, Value, Rule);

const NONE: Value = Value::Null;

#[rustfmt::skip]
fn clients() -> Vec<Case> {
    let manage = || needs("manage client:{name}");
    let monitor = || needs("monitor client:{name}");
    let consume = || needs("consume client:{name}");
    let subscribe = || needs("manage client:{name}, subscribe topic:{topic}");
    let ack = json!({ "registration": "{registration}", "epoch": "{epoch}", "up_to": 1 });
    let result = json!({ "send": [{ "to": { "queue": "{target}" }, "payload": "x" }] });
    vec![
        ("GET /v1/clients", NONE, monitor().lists("{name}")),
        ("POST /v1/clients", json!({ "name": "{new}" }), needs("manage client:{new}")),
        ("GET /v1/overview/clients?search={name}", NONE, monitor().lists("{name}")),
        ("GET /v1/history?client={name}", NONE, monitor()),
        ("GET /v1/history", NONE, needs("monitor queue:*, monitor client:*")),
        ("GET /v1/clients/{name}", NONE, monitor()),
        ("DELETE /v1/clients/{name}", NONE, manage()),
        ("GET /v1/presence?since={presence}", NONE, monitor().lists("{name}")),
        ("GET /v1/clients/{name}/inbox", NONE, consume()),
        ("GET /v1/clients/{name}/inbox/retained", NONE, consume()),
        ("GET /v1/clients/{name}/messages/{offset}?registration={registration}", NONE, consume()),
        ("POST /v1/clients/{name}/inbox/consumer", NONE, consume()),
        ("DELETE /v1/clients/{name}/inbox/consumer?consumer={registration}:{epoch}", NONE, needs("").owned()),
        ("POST /v1/clients/{name}/inbox/acks", ack.clone(), consume()),
        ("POST /v1/clients/{name}/messages/{offset}/ack?consumer={registration}:{epoch}", NONE, consume()),
        ("POST /v1/clients/{name}/messages/{offset}/ack?consumer={registration}:{epoch}", result, needs("consume client:{name}, manage client:{name}, send queue:{target}")),
        ("POST /v1/clients/{name}/messages/{offset}/nack?consumer={registration}:{epoch}", NONE, consume()),
        ("DELETE /v1/clients/{name}/messages", NONE, manage()),
        ("GET /v1/clients/{name}/inbox/settings", NONE, monitor()),
        ("PUT /v1/clients/{name}/inbox/settings", json!({ "retain_messages": 1 }), manage()),
        ("GET /v1/clients/{name}/inbox/stats", NONE, monitor()),
        ("GET /v1/clients/{name}/inbox/why", NONE, monitor()),
        ("PATCH /v1/clients/{name}/inbox/retry", json!({ "max_attempts": 1 }), manage()),
        ("PATCH /v1/clients/{name}/inbox/retry", json!({ "dead_letter_queue": "{target}" }), needs("manage client:{name}, consume client:{name}, send queue:{target}")),
        ("GET /v1/clients/{name}/subscriptions", NONE, monitor()),
        ("PUT /v1/clients/{name}/subscriptions/{filter}", NONE, subscribe()),
        ("DELETE /v1/clients/{name}/subscriptions/{filter}", NONE, manage()),
        ("PUT /v1/topics/{topic}/subscribers/{name}", NONE, subscribe()),
        ("DELETE /v1/topics/{topic}/subscribers/{name}", NONE, manage()),
        ("POST /register", json!({ "client_id": "{new}", "port": "{port}" }), needs("manage client:{new}")),
        ("POST /share", json!({ "sender_id": "{name}", "receiver_id": "{name}", "message": "x" }), needs("manage client:{name}, send client:{name}")),
        ("POST /check_and_move", json!({ "client_id": "{name}", "new_port": "{port}" }), manage()),
        ("GET /inbox/{name}", NONE, consume()),
        ("POST /inbox/{name}/ack", ack, consume()),
    ]
}

#[rustfmt::skip]
fn sends() -> Vec<Case> {
    let to_queue = json!({ "to": { "queue": "{queue}" }, "payload": "x" });
    let to_client = json!({ "to": "{name}", "payload": "x" });
    let with_reply_to = json!({ "to": { "queue": "{queue}" }, "payload": "x", "headers": { "reply-to": "elsewhere" } });
    vec![
        ("POST /v1/messages", to_queue.clone(), needs("send queue:{queue}")),
        ("POST /v1/messages", json!({ "from": "{name}", "to": ["{name}"], "payload": "x" }), needs("manage client:{name}, send client:{name}")),
        ("POST /v1/messages?receipt=delivered", json!({ "from": "{name}", "to": "{name}", "payload": "x" }), needs("manage client:{name}, send client:{name}")),
        ("POST /v1/messages?all=clients", json!(1), needs("send client:*")),
        ("POST /v1/messages", with_reply_to, needs("send queue:{queue}, send client:elsewhere")),
        ("POST /v1/clients/{name}/messages", json!(1), needs("send client:{name}")),
        ("POST /v1/queues/{queue}/messages", json!(1), needs("send queue:{queue}")),
        ("POST /v1/topics/{topic}/messages", json!(1), needs("publish topic:{topic}")),
        ("POST /v1/messages/batch", json!({ "messages": [to_queue, to_client] }), needs("send queue:{queue}, send client:{name}")),
        ("POST /v1/requests?wait=1", to_queue.clone(), needs("send queue:{queue}").may_fail()),
        ("POST /v1/producers", json!({ "client": "{name}" }), needs("manage client:{name}")),
        ("GET /v1/producers/{producer}", NONE, needs("").owned()),
        ("PUT /v1/producers/{producer}/{sequence}/batch?confirmed=0", json!({ "messages": [to_queue] }), needs("manage client:{name}, send queue:{queue}").owned()),
        ("PUT /v1/producers/{producer}/{sequence}", to_queue, needs("manage client:{name}, send queue:{queue}").owned()),
        ("GET /v1/producers/{producer}/receipts", NONE, needs("").owned()),
        ("DELETE /v1/producers/{producer}", NONE, needs("").owned()),
        ("GET /v1/delayed", NONE, needs("consume queue:{queue}").lists("{queue}")),
        ("GET /v1/delayed?queue={queue}", NONE, needs("consume queue:{queue}")),
        ("DELETE /v1/delayed?queue={queue}", NONE, needs("manage queue:{queue}")),
    ]
}

#[rustfmt::skip]
fn queues_and_topics() -> Vec<Case> {
    let manage = || needs("manage queue:{queue}");
    let monitor = || needs("monitor queue:{queue}");
    let consume = || needs("consume queue:{queue}");
    let manage_topic = || needs("manage topic:{topic}");
    let monitor_topic = || needs("monitor topic:{topic}");
    let subscribe = || needs("subscribe topic:{topic}");
    let move_to_target = || needs("manage queue:{queue}, consume queue:{queue}, send queue:{target}");
    let results = json!([{ "to": { "queue": "{target}" }, "payload": "x" }]);
    vec![
        ("GET /v1/queues", NONE, monitor().lists("{queue}")),
        ("PUT /v1/queues/{queue}", json!({ "lease_ms": 3_600_000 }), manage()),
        ("GET /v1/overview/queues?name={queue}", NONE, monitor().lists("{queue}")),
        ("GET /v1/overview/topics?search={topic}", NONE, monitor_topic().lists("{topic}")),
        ("GET /v1/history?queue={queue}", NONE, monitor()),
        ("GET /v1/history?topic={topic}", NONE, monitor_topic()),
        ("GET /v1/queues/{queue}", NONE, monitor()),
        ("PATCH /v1/queues/{queue}", json!({ "paused": true }), manage()),
        ("PATCH /v1/queues/{queue}", json!({ "dead_letter_queue": "{target}" }), move_to_target()),
        ("DELETE /v1/queues/{queue}", NONE, manage()),
        ("GET /v1/queues/{queue}/messages", NONE, consume()),
        ("DELETE /v1/queues/{queue}/messages", NONE, manage()),
        ("DELETE /v1/queues/{queue}/messages/{offset}", NONE, manage()),
        ("POST /v1/queues/{queue}/redrive", NONE, manage()),
        ("POST /v1/queues/{queue}/redrive", json!({ "to": "{target}" }), move_to_target()),
        ("GET /v1/queues/{queue}/consumers", NONE, monitor()),
        ("DELETE /v1/queues/{queue}/consumers/{consumer}", NONE, manage()),
        ("GET /v1/workers?limit=1&after_queue={queue}", NONE, monitor().lists("{queue}")),
        ("GET /v1/queues/{queue}/why", NONE, monitor()),
        ("PUT /v1/queues/{queue}/pauses?group=acme", NONE, manage()),
        ("DELETE /v1/queues/{queue}/pauses?task=mail", NONE, manage()),
        ("PUT /v1/queues/{queue}/mutes", NONE, manage()),
        ("DELETE /v1/queues/{queue}/mutes", NONE, manage()),
        ("GET /v1/queues/{queue}/subscriptions", NONE, monitor()),
        ("PUT /v1/queues/{queue}/subscriptions/{filter}?when_full=reject", NONE, needs("manage queue:{queue}, subscribe topic:{topic}, manage topic:{topic}")),
        ("DELETE /v1/queues/{queue}/subscriptions/{filter}", NONE, manage()),
        ("POST /v1/queues/{queue}/receive", NONE, consume()),
        ("POST /v1/leases/{lease}/ack", NONE, consume().owned()),
        ("POST /v1/leases/{lease}/ack", json!({ "send": results }), needs("consume queue:{queue}, send queue:{target}").owned()),
        ("POST /v1/leases/{lease}/nack", NONE, consume().owned()),
        ("POST /v1/leases/{lease}/extend", NONE, consume().owned()),
        ("POST /v1/leases/ack", json!({ "leases": ["{lease}"] }), consume().owned()),
        ("GET /v1/mqtt/sessions", NONE, needs("monitor client:{device}").lists("{device}")),
        ("DELETE /v1/mqtt/sessions/{device}", NONE, needs("manage client:{device}")),
        ("GET /v1/mqtt/retained", NONE, monitor_topic().lists("{topic}")),
        ("GET /v1/mqtt/retained/{topic}", NONE, subscribe()),
        ("DELETE /v1/mqtt/retained?filter={topic}", NONE, manage_topic()),
        ("GET /v1/topics", NONE, monitor_topic().lists("{topic}")),
        ("POST /v1/topics", json!({ "name": "{new}" }), needs("manage topic:{new}")),
        ("GET /v1/topics/{topic}", NONE, monitor_topic()),
        ("DELETE /v1/topics/{topic}", NONE, manage_topic()),
        ("GET /v1/topics/{topic}/subscribers", NONE, monitor_topic()),
        ("GET /v1/topics/{topic}/subscriptions", NONE, monitor_topic()),
        ("PUT /v1/topics/{topic}/retention", json!({ "max_messages": 9 }), manage_topic()),
        ("DELETE /v1/topics/{topic}/retention", NONE, manage_topic()),
        ("GET /v1/topics/{topic}/messages?start=earliest", NONE, subscribe()),
        ("DELETE /v1/topics/{topic}/messages", NONE, manage_topic()),
        ("GET /v1/topics/{topic}/cursors", NONE, monitor_topic()),
        ("GET /v1/topics/{topic}/cursors/{cursor}", NONE, monitor_topic()),
        ("PUT /v1/topics/{topic}/cursors/{cursor}", json!({ "start": "latest" }), subscribe().unless("manage topic:{topic}")),
        ("DELETE /v1/topics/{topic}/cursors/{cursor}", NONE, subscribe().unless("manage topic:{topic}")),
        ("POST /v1/topics/{topic}/cursors/{cursor}/open", NONE, subscribe().owned()),
        ("GET /v1/topics/{topic}/cursors/{cursor}/messages?epoch={cursor_epoch}&bookmark={bookmark}", NONE, subscribe().owned()),
        ("POST /v1/topics/{topic}/cursors/{cursor}/commit", json!({ "epoch": "{cursor_epoch}", "up_to": 1 }), subscribe().owned()),
        ("POST /v1/topics/{topic}/cursors/{cursor}/commit", json!({ "epoch": "{cursor_epoch}", "up_to": 1, "send": results }), needs("subscribe topic:{topic}, send queue:{target}").owned()),
    ]
}

#[rustfmt::skip]
fn jobs_and_schedules() -> Vec<Case> {
    let manage = || needs("manage queue:{queue}");
    let consume = || needs("consume queue:{queue}");
    let read_job = || needs("send queue:{queue}").unless("consume queue:{queue}");
    let schedule = |to| json!({ "every_ms": 300_000_000_000_u64, "to": to });
    vec![
        ("GET /v1/queues/{queue}/jobs/{job}", NONE, read_job()),
        ("GET /v1/queues/{queue}/jobs/{job}/result", NONE, read_job().may_fail()),
        ("GET /v1/queues/{queue}/jobs/{job}/dependencies", NONE, read_job()),
        ("GET /v1/jobs/{job}", NONE, read_job().lists("{queue}")),
        ("GET /v1/queues/{queue}/jobs", NONE, consume()),
        ("GET /v1/queues/{queue}/job-counts", NONE, consume()),
        ("GET /v1/queues/{queue}/tasks", NONE, needs("monitor queue:{queue}")),
        ("POST /v1/queues/{queue}/pause", json!({ "duration_ms": 3_600_000 }), consume()),
        ("POST /v1/queues/{queue}/job-actions", json!({ "action": "cancel", "filter": {} }), needs("consume queue:{queue}, manage queue:{queue}").unless("send queue:{queue}")),
        ("POST /v1/queues/{queue}/job-actions", json!({ "action": "retry", "jobs": [1] }), manage()),
        ("POST /v1/queues/{queue}/jobs/{job}/cancel", NONE, manage().unless("send queue:{queue}")),
        ("POST /v1/queues/{queue}/jobs/{job}/run", NONE, manage()),
        ("POST /v1/queues/{queue}/jobs/{job}/requeue", NONE, manage().may_fail()),
        ("POST /v1/queues/{queue}/jobs/{job}/retry", NONE, manage().may_fail()),
        ("GET /v1/queues/{queue}/jobs/{job}/why", NONE, read_job()),
        ("POST /v1/queues/{queue}/retries/run", NONE, manage()),
        ("POST /v1/leases/{lease}/ack", json!({ "result": "x" }), consume().owned()),
        ("POST /v1/leases/{lease}/progress", json!({ "progress": "x" }), consume().owned()),
        ("GET /v1/topics/{topic}/messages?key=key", NONE, needs("subscribe topic:{topic}")),
        ("GET /v1/releases", NONE, needs("").owned()),
        ("POST /v1/releases", json!({ "release": "2", "queues": ["{queue}"] }), needs("send queue:{queue}").unless("consume queue:{queue}")),
        ("PUT /v1/releases/{release}/queues/{queue}", json!({ "settings": { "lease_ms": 5000 } }), manage().owned()),
        ("PUT /v1/releases/{release}/schedules/{new}", schedule(json!({ "queue": "{queue}" })), needs("send queue:{queue}").owned()),
        ("PUT /v1/releases/{release}/schedules/{schedule}", schedule(json!({ "queue": "{target}" })), needs("send queue:{target}, manage queue:{queue}").checked_late()),
        ("POST /v1/releases/{release}/finish", json!({ "complete": true }), needs("").owned()),
        ("POST /v1/releases/{release}/activate", NONE, needs("").owned()),
        ("DELETE /v1/releases/{release}", NONE, needs("").owned()),
        ("GET /v1/schedules", NONE, needs("monitor queue:{queue}").lists("{schedule}")),
        ("GET /v1/schedules/{schedule}", NONE, needs("monitor queue:{queue}").checked_late()),
        ("GET /v1/schedules/{schedule}", NONE, manage().lists(SECRET)),
        ("PUT /v1/schedules/{new}", schedule(json!({ "queue": "{queue}" })), needs("send queue:{queue}")),
        ("PUT /v1/schedules/{new}", schedule(json!({ "topic": "{topic}" })), needs("publish topic:{topic}")),
        ("PUT /v1/schedules/{schedule}", schedule(json!({ "queue": "{target}" })), needs("send queue:{target}, manage queue:{queue}").checked_late()),
        ("POST /v1/schedules/{schedule}/pause", NONE, manage().checked_late()),
        ("POST /v1/schedules/{schedule}/resume", NONE, manage().checked_late()),
        ("POST /v1/schedules/{schedule}/run", NONE, manage().checked_late()),
        ("DELETE /v1/schedules/{schedule}", NONE, manage().checked_late()),
    ]
}

#[rustfmt::skip]
fn bridges() -> Vec<Case> {
    let bridge = |direction, from, to| json!({ "remote": "hub", "direction": direction, "from": from, "to": to });
    let there = || json!({ "queue": "q" });
    let topics = || json!({ "topics": ["{topic}"] });
    let manage = || needs("manage client:$bridge/{bridge}").owned();
    let monitor = || needs("monitor client:$bridge/{bridge}");
    vec![
        ("GET /v1/remotes", NONE, needs("")),
        ("GET /v1/bridges", NONE, monitor().lists("{bridge}")),
        ("GET /v1/bridges/{bridge}", NONE, monitor()),
        ("GET /v1/bridges/{bridge}/why", NONE, monitor()),
        ("PUT /v1/bridges/{new}", bridge("outbound", topics(), there()), needs("manage client:$bridge/{new}, subscribe topic:{topic}, manage topic:{topic}")),
        ("PUT /v1/bridges/{new}", bridge("outbound", json!({ "retained": "{topic}" }), there()), needs("manage client:$bridge/{new}, subscribe topic:{topic}")),
        ("PUT /v1/bridges/{new}", bridge("outbound", json!({ "queue": "{queue}" }), there()), needs("manage client:$bridge/{new}, consume queue:{queue}")),
        ("PUT /v1/bridges/{new}", bridge("inbound", topics(), json!({})), needs("manage client:$bridge/{new}, publish topic:{topic}")),
        ("PUT /v1/bridges/{bridge}", bridge("inbound", there(), json!({ "queue": "{queue}" })), needs("manage client:$bridge/{bridge}, send queue:{queue}").owned()),
        ("POST /v1/bridges/{bridge}/pause", NONE, manage()),
        ("POST /v1/bridges/{bridge}/resume", NONE, manage()),
        ("DELETE /v1/bridges/{bridge}", NONE, manage()),
        ("DELETE /v1/bridges/{bridge}?force=true", NONE, manage()),
    ]
}

#[rustfmt::skip]
fn routing() -> Vec<Case> {
    let manage = || needs("manage exchange:{exchange}");
    let monitor = || needs("monitor exchange:{exchange}");
    let bind = || needs("subscribe exchange:{exchange}, send queue:{target}").unless("consume queue:{target}");
    let dead_letters = || json!({ "arguments": { "x-dead-letter-exchange": "{exchange}" } });
    vec![
        ("GET /v1/exchanges", NONE, monitor().lists("{exchange}")),
        ("GET /v1/exchanges/{exchange}", NONE, monitor().unless("publish exchange:{exchange}")),
        ("PUT /v1/exchanges/{exchange}", json!({ "type": "fanout" }), manage()),
        ("PUT /v1/exchanges/{new}", json!({ "type": "direct", "alternate": "{exchange}" }), needs("manage exchange:{new}, subscribe exchange:{new}, publish exchange:{exchange}")),
        ("DELETE /v1/exchanges/{exchange}", NONE, manage()),
        ("POST /v1/exchanges/{exchange}/messages", json!(1), needs("publish exchange:{exchange}")),
        ("POST /v1/dry-run", json!({ "exchange": "{exchange}" }), monitor().unless("publish exchange:{exchange}")),
        ("POST /v1/dry-run", json!({ "topic": "{topic}" }), needs("monitor topic:{topic}").unless("publish topic:{topic}")),
        ("GET /v1/bindings", NONE, needs("monitor exchange:{exchange}, monitor queue:{target}").lists("{target}")),
        ("POST /v1/bindings", json!({ "source": "{exchange}", "target": "{target}", "key": "new" }), bind()),
        ("POST /v1/bindings", json!({ "source": "{exchange}", "target": "amq.topic", "target_type": "exchange" }), needs("subscribe exchange:{exchange}, publish exchange:amq.topic")),
        ("DELETE /v1/bindings/{binding}", NONE, bind()),
        ("GET /v1/queues/{queue}/declaration", NONE, needs("monitor queue:{queue}").unless("send queue:{queue}")),
        ("PUT /v1/queues/{queue}/declaration", NONE, needs("manage queue:{queue}")),
        ("PUT /v1/queues/{new}/declaration", dead_letters(), needs("manage queue:{new}, consume queue:{new}, publish exchange:{exchange}")),
        ("PUT /v1/queues/{queue}/overrides", dead_letters(), needs("manage queue:{queue}, consume queue:{queue}, publish exchange:{exchange}").may_fail()),
        ("GET /v1/amqp/connections", NONE, needs("")),
        ("DELETE /v1/amqp/connections/{connection}", NONE, needs("admin")),
    ]
}

#[rustfmt::skip]
fn administration() -> Vec<Case> {
    let admin = || needs("admin");
    let cluster_admin = || needs(CLUSTER_ADMIN);
    let monitor = || needs("monitor cluster");
    vec![
        ("GET /v1/cluster", NONE, monitor()),
        ("GET /v1/status", NONE, monitor()),
        ("GET /v1/totals", NONE, monitor()),
        ("GET /v1/quotas", NONE, monitor()),
        ("GET /v1/status/namespace", NONE, needs("")),
        ("GET /v1/usage", NONE, needs("")),
        ("GET /v1/usage/accounts", NONE, needs("")),
        ("GET /v1/usage/objects?account=namespace&kind=roles&limit=500", NONE, admin().lists("{role}")),
        ("DELETE /v1/usage/objects?account=namespace&kind=queues", NONE, admin()),
        ("GET /metrics", NONE, monitor()),
        ("GET /v1/history?scope=cluster", NONE, monitor()),
        ("POST /v1/servers", json!({ "name": "{server}", "address": "not an address" }), cluster_admin().may_fail()),
        ("DELETE /v1/servers/{server}", NONE, cluster_admin().may_fail()),
        ("PUT /v1/servers/{server}/drain", NONE, cluster_admin().may_fail()),
        ("DELETE /v1/servers/{server}/drain", NONE, cluster_admin().may_fail()),
        ("PUT /v1/voters", json!({ "max_voters": 5 }), cluster_admin()),
        ("PUT /v1/leader", json!({ "server": "{server}" }), cluster_admin().may_fail()),
        ("PATCH /v1/quotas", json!({ "inbox_bytes": 1 << 30 }), cluster_admin()),
("POST /v1/resume", NONE, cluster_admin()),
        ("POST /v1/backups", NONE, cluster_admin()),
        ("GET /v1/auth/identity", NONE, needs("")),
        ("GET /v1/auth/check?permission=admin", NONE, needs("")),
        ("GET /v1/auth/check?permission=admin&user={user}", NONE, admin()),
        ("POST /v1/auth/tickets", NONE, needs("")),
        ("POST /v1/auth/session", NONE, needs("")),
        ("DELETE /v1/auth/session", NONE, needs("")),
        ("GET /v1/users", NONE, admin()),
        ("POST /v1/users", json!({ "name": "{new}" }), admin()),
        ("GET /v1/users/{user}", NONE, admin()),
        ("GET /v1/users/{me}", NONE, needs("")),
        ("PATCH /v1/users/{user}", json!({ "disabled": true }), admin()),
        ("DELETE /v1/users/{user}", NONE, admin()),
        ("PUT /v1/users/{user}/password", json!({ "password": "correct horse" }), admin()),
        ("PUT /v1/users/{user}/password-hash", json!({ "password_hash": restante_proto::request::samples::PASSWORD_HASHES[0].1 }), admin()),
        ("DELETE /v1/users/{user}/password", NONE, admin()),
        ("GET /v1/users/{user}/objects", NONE, admin()),
        ("POST /v1/users/{user}/hand-over", json!({ "to": "stranger" }), admin()),
        ("GET /v1/roles", NONE, admin()),
        ("POST /v1/roles", json!({ "name": "{new}" }), admin()),
        ("GET /v1/roles/{role}", NONE, admin()),
        ("PATCH /v1/roles/{role}", json!({ "permissions": [] }), admin()),
        ("POST /v1/roles/{role}/grant", json!({ "permissions": ["admin"] }), admin()),
        ("POST /v1/roles/{role}/revoke", json!({ "permissions": ["send queue:x"] }), admin()),
        ("DELETE /v1/roles/{role}", NONE, admin()),
        ("GET /v1/tokens?limit=500", NONE, admin().lists("{id}")),
        ("GET /v1/tokens?user={user}", NONE, admin()),
        ("POST /v1/tokens", json!({ "user": "{user}" }), admin()),
        ("DELETE /v1/tokens/{id}", NONE, admin()),
        ("GET /v1/namespaces?limit=500", NONE, needs("monitor cluster").lists("{namespace}")),
        ("POST /v1/namespaces", json!({ "name": "{new}" }), cluster_admin()),
        ("GET /v1/namespaces/{namespace}", NONE, needs("monitor cluster").lists("stored_bytes")),
        ("PATCH /v1/namespaces/{namespace}", json!({ "crosses_topics": false }), cluster_admin()),
        ("PATCH /v1/namespaces/{namespace}/quotas", json!({ "connections": 1 }), cluster_admin()),
        ("DELETE /v1/namespaces/{namespace}", NONE, cluster_admin()),
    ]
}

#[rustfmt::skip]
fn streams() -> Vec<Case> {
    let consume = || needs("consume client:{name}");
    let send = json!({ "type": "send", "to": { "queue": "{queue}" }, "payload": "x" });
    vec![
        ("GET /v1/events", NONE, needs("monitor cluster")),
        ("GET /v1/presence/events?since={presence}", NONE, needs("monitor client:{name}").lists("{name}")),
        ("GET /v1/clients/{name}/inbox/events", NONE, consume()),
        ("GET /v1/topics/{topic}/events?start=earliest", NONE, needs("subscribe topic:{topic}")),
        ("GET /v1/queues/{queue}/socket?request_id=1", json!({ "type": "settle" }), needs("consume queue:{queue}").attaches()),
        ("GET /v1/clients/{name}/inbox/socket?attach=true", NONE, consume().attaches()),
        ("GET /v1/clients/{name}/inbox/socket", json!({ "type": "ack", "up_to": 1 }), consume()),
        ("GET /v1/clients/{name}/inbox/socket", json!({ "type": "nack", "offset": 1 }), consume()),
        ("GET /v1/clients/{name}/inbox/socket", send, needs("consume client:{name}, manage client:{name}, send queue:{queue}")),
    ]
}

/// Classifies a response, or the problem in an event or a frame.
fn outcome_of(status: u16, text: String) -> Outcome {
    let missing = text.split_once("lacks the permission `").and_then(|(_, rest)| rest.split_once('`'));
    match (status, missing) {
        (..300, _) => Outcome::Done(text),
        (401, _) => Outcome::Unauthenticated,
        (403, Some((permission, _))) => Outcome::Denied(permission.to_owned()),
        (403, None) if text.contains("belongs to another namespace") => Outcome::OtherNamespace,
        _ => Outcome::Failed(format!("{status} {text}")),
    }
}

/// Sends a request and reads the head of its response, and the body unless that is a stream.
fn send(server: &Server, who: Who<'_>, line: &str, body: &str) -> (Response, Http) {
    let mut head = format!("{line} HTTP/1.1\r\nHost: {}\r\n", server.address());
    head.extend(who.token.map(|token| format!("Authorization: Bearer {token}\r\n")));
    head.extend(who.namespace.map(|namespace| format!("Restante-Namespace: {namespace}\r\n")));
    head += &format!("Content-Type: application/json\r\nContent-Length: {}\r\nConnection: close\r\n", body.len());
    let mut http = Http::connect(&server.address());
    http.write(format!("{head}\r\n{body}").as_bytes());
    (http.read(true).expect("a response"), http)
}

fn attempt_request(server: &Server, who: Who<'_>, line: &str, body: &str) -> Outcome {
    let (Response { status, text, .. }, _) = send(server, who, line, body);
    outcome_of(status, text)
}

/// Opens an event stream, and reads it until a revocation ends it. So the attempt uses a token of its own.
fn attempt_stream(server: &Server, who: Who<'_>, line: &str, on_open: &dyn Fn()) -> Outcome {
    let identity = who.token.map(|token| server.call(token, "GET", "/v1/auth/identity", NONE));
    let home =
        identity.as_ref().map(|identity| format!("?namespace={}", identity["namespace"].as_str().expect("a name")));
    let copy = identity.zip(home).map(|(identity, home)| {
        (server.admin("POST", &format!("/v1/tokens{home}"), json!({ "user": identity["user"] })), home)
    });
    let revoke_copy = || {
        if let Some((created, home)) = &copy {
            server.admin("DELETE", &format!("/v1/tokens/{}{home}", created["id"].as_str().expect("an id")), NONE);
        }
    };
    // The stream of the given token stays open to see whether `on_open` revokes it.
    let (response, given) = send(server, who, line, "");
    if response.status != 200 {
        revoke_copy();
        return outcome_of(response.status, response.text);
    }
    let token = copy.as_ref().and_then(|(created, _)| created["token"].as_str());
    let (_, copied) = send(server, Who { token, ..who }, line, "");
    on_open();
    revoke_copy();
    let is_revoked = attempt_request(server, who, "GET /v1/auth/identity", "") == Outcome::Unauthenticated;
    let text = if is_revoked { given } else { copied }.read_to_end();
    match (is_revoked, text.contains("event: end") && text.contains("unauthenticated")) {
        (true, true) => Outcome::Unauthenticated,
        (false, true) => Outcome::Done(text),
        (_, false) => Outcome::Failed(text),
    }
}

fn attempt_socket(server: &Server, who: Who<'_>, line: &str, frame: &str, on_open: &dyn Fn()) -> Outcome {
    let uri = format!("ws://{}{}", server.address(), line.trim_start_matches("GET ")).parse().expect("a URI");
    let headers = [
        ("Authorization", who.token.map(|token| format!("Bearer {token}"))),
        ("Restante-Namespace", who.namespace.map(str::to_owned)),
    ];
    let headers = headers.into_iter().filter_map(|(name, value)| Some((name, value?)));
    let request = headers
        .fold(tungstenite::ClientRequestBuilder::new(uri), |request, (name, value)| request.with_header(name, value));
    let stream = TcpStream::connect(server.address()).expect("the server listens");
    stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    let mut rest = stream.try_clone().expect("a socket");
    let mut socket = match tungstenite::client(request, stream) {
        Ok((socket, _)) => socket,
        Err(tungstenite::HandshakeError::Failure(tungstenite::Error::Http(response))) => {
            // The handshake has read only as much of the body as came with the head.
            let mut body = response.body().clone().unwrap_or_default();
            let length = response.headers()["content-length"].to_str().ok().and_then(|text| text.parse::<u64>().ok());
            let missing = length.expect("a length") - body.len() as u64;
            rest.by_ref().take(missing).read_to_end(&mut body).expect("the body");
            return outcome_of(response.status().as_u16(), String::from_utf8_lossy(&body).into_owned());
        }
        Err(error) => panic!("{error}"),
    };
    on_open();
    // Without a frame of its own, the attempt sends one that changes nothing.
    let frame = if frame.is_empty() { r#"{"type":"ack","up_to":0}"# } else { frame };
    socket.send(frame.into()).expect("the socket is open");
    loop {
        let text = socket.read().expect("a frame").to_string();
        let received: Value = serde_json::from_str(&text).unwrap_or_default();
        match received["type"].as_str() {
            Some("acked" | "nacked" | "sent" | "settled") => return Outcome::Done(text),
            Some("problem") => {
                return outcome_of(received["problem"]["status"].as_u64().expect("a status") as u16, text);
            }
            _ => {}
        }
    }
}

fn check_all(cases: Vec<Case>) {
    let server = Server::start();
    let mut found = Vec::new();
    let port = server.address().rsplit_once(':').expect("a port").1.to_owned();
    for (number, (template, body, rule)) in cases.iter().enumerate() {
        let presence = server.admin("GET", "/v1/presence", NONE)["up_to"].to_string();
        let is_socket = template.contains("/socket");
        let fixture = Fixture::create(&server, number, !is_socket);
        let cursor = server.admin("GET", &fixture.fill("/v1/topics/{topic}/cursors/{cursor}"), NONE);
        let line = fixture.fill(template).replace("{presence}", &presence);
        let line = line.replace("{bookmark}", cursor["bookmark"].as_str().expect("a bookmark"));
        // Numbers lose the quotes around their placeholders.
        let numbers = ["{registration}", "{epoch}", "{cursor_epoch}", "{port}"];
        let text = if body.is_null() { String::new() } else { body.to_string() };
        let text = numbers.iter().fold(text, |text, number| text.replace(&format!("\"{number}\""), number));
        let text = fixture.fill(&text).replace("{port}", &port);
        let attempt = |who: Who<'_>, on_open: &dyn Fn()| {
            if is_socket {
                attempt_socket(&server, who, &line, &text, on_open)
            } else if template.contains("/events") {
                attempt_stream(&server, who, &line, on_open)
            } else {
                on_open();
                attempt_request(&server, who, &line, &text)
            }
        };
        let broken = violations(&server, &fixture, rule, &attempt);
        found.extend(broken.into_iter().map(|violation| format!("{template} {text}: {violation}")));
    }
    assert!(found.is_empty(), "{}", found.join("\n"));
}

#[test]
fn routes_for_clients_and_inboxes() {
    check_all(clients());
}

#[test]
fn routes_for_sending() {
    check_all(sends());
}

#[test]
fn routes_for_queues_and_topics() {
    check_all(queues_and_topics());
}

#[test]
fn routes_for_jobs_and_schedules() {
    check_all(jobs_and_schedules());
}

#[test]
fn routes_for_bridges() {
    check_all(bridges());
}

#[test]
fn routes_for_routing() {
    check_all(routing());
}

#[test]
fn routes_for_administration() {
    check_all(administration());
}

#[test]
fn event_streams_and_websockets() {
    check_all(streams());
}

#[test]
fn every_route_has_a_case() {
    let cases = [
        clients(),
        sends(),
        queues_and_topics(),
        jobs_and_schedules(),
        bridges(),
        routing(),
        administration(),
        streams(),
    ]
    .concat();
    let covered: BTreeSet<_> =
        cases.iter().filter_map(|(line, ..)| Some(line.split('?').next()?.replace("{device}", "{name}"))).collect();
    let document = Server::start().admin("GET", "/v1/openapi.json", NONE);
    let documented = document["paths"].as_object().expect("paths").iter().flat_map(|(path, item)| {
        let methods = ["get", "post", "put", "patch", "delete"].into_iter().filter(|method| item[method].is_object());
        methods.map(move |method| format!("{} {path}", method.to_uppercase()))
    });
    // The unversioned routes are in no document.
    let unversioned = include_str!("../../../../crates/http/src/legacy/mod.rs").lines().filter_map(|line| {
        let (path, handler) = line.trim().strip_prefix(".route(\"")?.split_once("\", ")?;
        Some(format!("{} {path}", handler.split_once('(')?.0.to_uppercase()))
    });
    assert!(unversioned.clone().count() >= 5, "the router has changed its form");
    let is_public = |route: &str| route.starts_with("GET /health/") || route == "GET /v1/openapi.json";
    let missing: Vec<_> =
        documented.chain(unversioned).filter(|route| !is_public(route) && !covered.contains(&**route)).collect();
    assert!(missing.is_empty(), "add a case for {missing:?}");
}
