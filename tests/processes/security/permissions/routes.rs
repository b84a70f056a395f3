//! What a user leaves behind: shared objects and the tokens of its logins.

use serde_json::{Value, json};

use super::fixture::Server;
use crate::http::api::field;
use crate::support::wait_for;

fn add_user(server: &Server, user: &str, role: &str) -> String {
    server.admin("POST", "/v1/users", json!({ "name": user, "roles": [role] }));
    server.create_token(user).0
}

#[test]
fn objects_are_listed_and_outlast_their_user_after_a_hand_over() {
    let server = Server::start();
    let alice = add_user(&server, "alice", "app");
    add_user(&server, "viewer", "monitor");
    server.admin("PUT", "/v1/queues/readings", Value::Null);
    // More than one page, and more than one step.
    for number in 0..70 {
        server.call(&alice, "PUT", &format!("/v1/queues/readings/subscriptions/sensors.{number}.*"), Value::Null);
    }
    let first = server.admin("GET", "/v1/users/alice/objects", Value::Null);
    assert_eq!(first["objects"][0]["owners"], json!([{ "user": "alice", "is_active": true }]));
    let next = first["next"].as_str().expect("another page");
    let rest = server.admin("GET", &format!("/v1/users/alice/objects?after={next}"), Value::Null);
    assert_eq!([&first, &rest].map(|page| page["objects"].as_array().expect("objects").len()), [64, 6]);

    let publish = || {
        server.admin("POST", "/v1/messages", json!({ "to": { "topic": "sensors.69.x" }, "payload": "" }));
        server.admin("GET", "/v1/queues/readings", Value::Null)["stats"]["ready"].take()
    };
    server.admin("PATCH", "/v1/users/alice", json!({ "disabled": true }));
    assert_eq!(publish(), 0);
    assert_eq!(server.admin("GET", "/v1/queues/readings", Value::Null)["stats"]["suspended"], 1);

    let hand_over = |to| server.send(&server.admin_token, "POST", "/v1/users/alice/hand-over", &json!({ "to": to }));
    assert_eq!(hand_over("viewer").status, 400);
    assert_eq!(hand_over("stranger").json()["objects"], 70);
    server.admin("DELETE", "/v1/users/alice", Value::Null);
    assert_eq!(publish(), 2, "the hand-over releases the held copy");
}

#[test]
fn deleting_a_user_ends_subscriptions_and_delayed_messages_only_on_request() {
    let server = Server::start();
    server.admin("PUT", "/v1/queues/readings", Value::Null);
    for user in ["alice", "bob"] {
        let token = add_user(&server, user, "app");
        server.call(&token, "PUT", &format!("/v1/queues/readings/subscriptions/{user}"), Value::Null);
        let later = json!({ "to": { "queue": "readings" }, "payload": user, "delay_ms": 3_600_000 });
        server.call(&token, "POST", "/v1/messages", later);
    }
    let subscriptions =
        || field(&server.admin("GET", "/v1/queues/readings/subscriptions", Value::Null)["subscriptions"], "filter");
    let delayed = || server.admin("GET", "/v1/queues/readings", Value::Null)["stats"]["delayed"].take();

    for target in ["/v1/users/alice", "/v1/users/alice?delayed_messages=true"] {
        let refused = server.send(&server.admin_token, "DELETE", target, &Value::Null);
        assert_eq!((refused.status, refused.json()["code"].take()), (409, json!("in_use")));
        assert!(refused.json()["detail"].as_str().is_some_and(|detail| detail.contains("?objects=true")));
    }
    assert_eq!((subscriptions(), delayed()), (json!(["alice", "bob"]), json!(2)));

    server.admin("DELETE", "/v1/users/alice?objects=true", Value::Null);
    assert_eq!((subscriptions(), delayed()), (json!(["bob"]), json!(2)));
    server.admin("DELETE", "/v1/users/bob?objects=true&delayed_messages=true", Value::Null);
    wait_for("the cancellation", || (delayed() == 1).then_some(()));
    assert_eq!(subscriptions(), json!([]));
    let left = server.admin("GET", "/v1/delayed?queue=readings", Value::Null);
    assert_eq!(left["delayed"][0]["message"]["payload"], "alice");
}

#[test]
fn password_change_revokes_the_tokens_of_logins() {
    let server = Server::start();
    let service = add_user(&server, "alice", "app");
    let login = server.admin("POST", "/v1/tokens", json!({ "user": "alice", "description": "restante login" }));
    server.admin("PUT", "/v1/users/alice/password", json!({ "password": "correct horse" }));
    let status = |token| server.send(token, "GET", "/v1/auth/identity", &Value::Null).status;
    assert_eq!([status(login["token"].as_str().expect("a token")), status(&service)], [401, 200]);
}
