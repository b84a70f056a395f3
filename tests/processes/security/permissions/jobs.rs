//! What the senders of one queue may do with each other's jobs.

use serde_json::{Value, json};

use super::fixture::{SECRET, Server};

#[test]
fn sender_cannot_read_await_or_replace_the_job_of_another() {
    let server = Server::start();
    server.admin("PUT", "/v1/queues/jobs", json!({ "max_attempts": 1, "lease_ms": 3_600_000 }));
    server.admin("POST", "/v1/roles", json!({ "name": "sender", "permissions": ["send queue:jobs"] }));
    let [ann, bob] = ["ann", "bob"].map(|user| {
        server.admin("POST", "/v1/users", json!({ "name": user, "roles": ["sender"] }));
        server.create_token(user).0
    });
    let get = |token: &str, target: &str| server.send(token, "GET", target, &Value::Null);
    let send = |token: &str, mut message: Value| {
        message["to"] = json!({ "queue": "jobs" });
        message["payload"] = json!(SECRET);
        server.send(token, "POST", "/v1/messages", &message).json()
    };
    let id = send(&ann, json!({ "wait": { "expects": 1 } }))["message_id"].take();
    let job = json!({ "queue": "jobs", "id": id });
    let path = format!("/v1/queues/jobs/jobs/{id}");
    let dead = send(&ann, json!({}))["message_id"].take();
    let lease = server.admin("POST", "/v1/queues/jobs/receive?wait=25", Value::Null)["messages"][0]["lease"].take();
    server.admin("POST", &format!("/v1/leases/{}/nack", lease.as_str().expect("a lease")), json!({ "reason": SECRET }));
    for target in [
        path.clone(),
        format!("{path}?details=false"),
        format!("{path}/dependencies"),
        format!("{path}/why"),
        format!("{path}/why"),
        format!("/v1/jobs/{id}"),
        format!("/v1/queues/jobs/jobs/{dead}"),
        format!("/v1/queues/jobs.dlq/jobs/{dead}"),
    ] {
        assert_eq!([get(&ann, &target).status, get(&bob, &target).status], [200, 404], "{target}");
    }
    assert_eq!(get(&ann, &path).json()["payload"], SECRET);
    let dependent = json!({ "wait": { "depends_on": [job] } });
    assert_eq!(send(&bob, dependent.clone())["code"], "no_such_job");

    server.admin("PATCH", "/v1/queues/jobs", json!({ "private_jobs": false }));
    let shown = get(&bob, &path);
    assert!(shown.status == 200 && !shown.text.contains(SECRET), "{shown:?}");
    assert_eq!(send(&bob, dependent)["waiting"], true);
    assert_eq!(send(&bob, json!({ "awaited_by": job }))["code"], "not_owner");
    let debounced = json!({ "debounce": { "key": "a" }, "delay_ms": 3_600_000 });
    let first = send(&ann, debounced.clone());
    assert_eq!(send(&bob, debounced.clone())["code"], "not_owner");
    assert_eq!(send(&server.admin_token, debounced)["replaced"], first["message_id"]);
}

#[test]
fn sender_follows_and_cancels_its_own_jobs_and_their_continuations() {
    let server = Server::start();
    server.admin("PUT", "/v1/queues/jobs", json!({ "result_ttl_ms": 3_600_000, "lease_ms": 3_600_000 }));
    server.admin("POST", "/v1/roles", json!({ "name": "sender", "permissions": ["send queue:jobs"] }));
    let [ann, bob] = ["ann", "bob"].map(|user| {
        server.admin("POST", "/v1/users", json!({ "name": user, "roles": ["sender"] }));
        server.create_token(user).0
    });
    let send = |token: &str, mut message: Value| {
        message["to"] = json!({ "queue": "jobs" });
        message["payload"] = json!("");
        server.send(token, "POST", "/v1/messages", &message).json()
    };
    let first = send(&ann, json!({}))["message_id"].take();
    let headers = json!({ "continues-job": format!("jobs:{first}") });
    let inner = send(&server.admin_token, json!({ "wait": { "expects": 1 }, "headers": headers }))["message_id"].take();
    for id in [&first, &inner] {
        for (method, action) in [("GET", ""), ("POST", "/cancel")] {
            let target = format!("/v1/queues/jobs/jobs/{id}{action}");
            let succeeds = [&bob, &ann].map(|token| server.send(token, method, &target, &Value::Null).status < 300);
            assert_eq!(succeeds, [false, true], "{method} {target}");
        }
    }

    let shared = json!({ "idempotency_key": "row-1", "headers": { "idempotency-scope": "queue" } });
    assert_eq!(send(&ann, shared.clone())["message_id"], send(&bob, shared)["message_id"]);
    let unique = json!({ "unique": { "key": "report" } });
    assert_eq!(send(&ann, unique.clone())["message_id"], send(&bob, unique.clone())["message_id"]);
    server.admin("PATCH", "/v1/queues/jobs", json!({ "unique_per_user": true }));
    assert_ne!(send(&ann, unique.clone())["message_id"], send(&bob, unique)["message_id"]);

    server.admin("PATCH", "/v1/queues/jobs", json!({ "unique_per_user": false, "private_jobs": false }));
    let debounced = json!({ "debounce": { "key": "a" }, "delay_ms": 3_600_000 });
    let of_worker = send(&server.admin_token, debounced.clone());
    assert_eq!(send(&ann, debounced)["replaced"], of_worker["message_id"]);
}
