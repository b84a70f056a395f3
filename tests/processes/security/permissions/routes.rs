//! What a user leaves behind: shared objects and the tokens of its logins.

use serde_json::{Value, json};

use super::fixture::Server;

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
    let status = server.admin("GET", "/v1/cluster", Value::Null).to_string();
    assert!(status.contains("the queue readings in namespace default has missed messages"), "{status}");

    let hand_over = |to| server.send(&server.admin_token, "POST", "/v1/users/alice/hand-over", &json!({ "to": to }));
    assert_eq!(hand_over("viewer").status, 400);
    assert_eq!(hand_over("stranger").json()["objects"], 70);
    server.admin("DELETE", "/v1/users/alice", Value::Null);
    assert_eq!(publish(), 1);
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
