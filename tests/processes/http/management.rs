//! RabbitMQ's management API. `tests/applications/amqp/management.py` runs real tools against it.

use serde_json::{Value, json};

use super::auth::{Agent, PASSWORD, secured_cluster};

/// Checks the status, and returns the body. Unlike in `/v1`, a creation has none, and an error is plain JSON.
#[track_caller]
fn ask(agent: &Agent, method: &str, target: &str, body: Value, status: u16) -> Value {
    let response = agent.send(method, target, &body);
    assert_eq!(response.status, status, "{response:?}");
    if response.text.is_empty() { Value::Null } else { response.json() }
}

#[track_caller]
fn get(agent: &Agent, target: &str, status: u16) -> Value {
    ask(agent, "GET", target, Value::Null, status)
}

#[test]
fn objects_read_back_as_they_were_declared() {
    let (_cluster, admin) = secured_cluster(1);
    let queue = json!({ "durable": true, "arguments": { "x-queue-type": "quorum" } });
    ask(&admin, "PUT", "/api/queues/%2F/jobs", queue.clone(), 201);
    ask(&admin, "PUT", "/api/queues/%2F/jobs", queue, 204);
    ask(&admin, "PUT", "/api/queues/%2F/jobs", json!({ "durable": false }), 400);
    let exchange = json!({ "type": "x-delayed-message", "arguments": { "x-delayed-type": "topic" } });
    ask(&admin, "PUT", "/api/exchanges/%2F/later", exchange.clone(), 201);
    ask(&admin, "POST", "/api/bindings/%2F/e/later/q/jobs", json!({ "routing_key": "#" }), 201);
    let policy = json!({ "pattern": "^jobs$", "definition": { "delivery-limit": 5 } });
    ask(&admin, "PUT", "/api/policies/%2F/limit", policy, 201);
    let publish = "/v1/exchanges/later/messages?routing_key=eu&keep_headers=x-delay";
    ask(&admin.with("x-delay", "3600000"), "POST", publish, json!(1), 201);

    let queue = get(&admin, "/api/queues/%2F/jobs?columns=type,policy,delivery_limit,messages", 200);
    assert_eq!(queue, json!({ "type": "quorum", "policy": "limit", "delivery_limit": 5, "messages": 0 }));
    let later = get(&admin, "/api/exchanges/%2F/later", 200);
    assert_eq!([&later["arguments"], &later["messages_delayed"]], [&exchange["arguments"], &json!(1)]);
    assert_eq!(get(&admin, "/v1/queues/jobs/declaration", 200)["argument_sources"]["x-delivery-limit"], "policy");
    let definitions = get(&admin, "/api/definitions", 200);
    let count = |kind: &str| definitions[kind].as_array().map(Vec::len);
    assert_eq!(["queues", "exchanges", "bindings", "policies"].map(count), [Some(1); 4]);

    ask(&admin, "DELETE", "/api/bindings/%2F/e/later/q/jobs/%2523", Value::Null, 204);
    ask(&admin, "DELETE", "/api/queues/%2F/jobs", Value::Null, 204);
    ask(&admin, "DELETE", "/api/queues/%2F/jobs", Value::Null, 404);
    let error = get(&admin, "/api/users", 400);
    assert!(error["reason"].as_str().is_some_and(|it| it.contains("restante user")), "{error}");
}

#[test]
fn user_sees_and_changes_only_what_its_permissions_allow() {
    let (_cluster, admin) = secured_cluster(1);
    admin.expect("POST", "/v1/namespaces", json!({ "name": "shop" }), 201);
    for path in ["%2F/mine", "%2F/theirs", "shop/other"] {
        ask(&admin, "PUT", &format!("/api/queues/{path}"), json!({}), 201);
    }
    admin.create_user("ann", &["manage queue:mine", "monitor queue:mine"]);
    let ann = admin.basic("ann", PASSWORD);

    assert_eq!(get(&admin, "/api/overview", 200)["object_totals"]["queues"], 3);
    assert_eq!(get(&ann, "/api/overview", 200)["object_totals"]["queues"], 1);
    assert_eq!(get(&ann, "/api/queues?columns=name", 200), json!([{ "name": "mine" }]));
    ask(&ann, "DELETE", "/api/queues/%2F/mine/contents", Value::Null, 204);
    get(&ann, "/api/queues/%2F/theirs", 403);
    ask(&ann, "DELETE", "/api/queues/%2F/theirs/contents", Value::Null, 403);
    ask(&ann, "PUT", "/api/policies/%2F/all", json!({ "pattern": "^mine$", "definition": {} }), 403);
    assert!(matches!(ann.send("GET", "/api/queues/shop", &Value::Null).status, 401 | 403));
    get(&admin.basic("ann", "a wrong password"), "/api/overview", 401);
}
