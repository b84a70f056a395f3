//! The attempts of a tenant over HTTP, with a header, a session or a ticket.

use rand::RngExt;
use restante_proto::internal::ANONYMOUS;
use restante_proto::permission::Kind;
use restante_runtime as runtime;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;

use super::{CALL_TIMEOUT, NAMESPACES, STAY_INTERVAL, STAY_ROUNDS, Tenant, elapsed, payload, pick};
use crate::history::{AccessOutcome, Attempt, EVERYONE, Resource};
use crate::workloads::address;
use crate::workloads::http::{read_body, read_head};
use crate::workloads::sse::EventSource;

/// Makes several attempts, each at another server.
pub(super) async fn attempt_some(tenant: &mut Tenant) -> Option<()> {
    let mut login = tenant.login.headers();
    if tenant.ctx.rng.random_bool(0.3) {
        let call = tenant.begin(Attempt::LogIn);
        let (head, _) = request(tenant, call, &login, "POST /v1/auth/session", &Value::Null).await?;
        let cookie = head.lines().find_map(|line| line.strip_prefix("set-cookie: ")?.split(';').next())?;
        login = format!("cookie: {cookie}\r\nsec-fetch-site: same-origin\r\n");
    }
    for _ in 0..tenant.ctx.rng.random_range(2..8) {
        tenant.change_server();
        let attempt = match tenant.ctx.rng.random_range(0..20) {
            0 => Attempt::Enter(pick(&mut tenant.ctx.rng, &NAMESPACES)),
            1 => Attempt::Consume(tenant.draw_source(Kind::Queue)),
            _ => tenant.draw_attempt(),
        };
        let call = tenant.begin(attempt.clone());
        let (line, body) = route(call, &attempt);
        let mut headers = login.clone();
        if matches!(&attempt, Attempt::Send { from, .. } if from == ANONYMOUS) {
            headers += &format!("idempotency-key: {}\r\n", tenant.next_number());
        }
        let (_, body) = request(tenant, call, &headers, &line, &body).await?;
        let items = |list: &str| body[list].as_array().cloned().unwrap_or_default();
        match attempt {
            Attempt::List(kind) => {
                items(&format!("{}s", kind.name()))
                    .iter()
                    .for_each(|item| tenant.list(call, kind, text(&item["name"])));
            }
            _ => items("messages")
                .iter()
                .for_each(|one| _ = tenant.show(call, text(&one["payload"]), text(&one["from"]))),
        }
    }
    Some(())
}

/// Follows an inbox or a topic for a while, with a ticket from another server.
pub(super) async fn stay(tenant: &mut Tenant) -> Option<()> {
    let (call, login) = (tenant.begin(Attempt::LogIn), tenant.login.headers());
    let (_, body) = request(tenant, call, &login, "POST /v1/auth/tickets", &Value::Null).await?;
    let (ticket, kind) = (body["ticket"].as_str()?, pick(&mut tenant.ctx.rng, &[Kind::Client, Kind::Topic]));
    let source = tenant.draw_source(kind);
    tenant.change_server();
    let (call, host) = (tenant.begin(Attempt::Read(source.clone())), address(&tenant.server));
    let target =
        format!("{}{}/events?ticket={ticket}", path(&source), if kind == Kind::Client { "/inbox" } else { "" });
    let opening = async {
        let connection = tenant.ctx.host.network.connect(&host).await?;
        EventSource::open_with(connection, &format!("host: {host}\r\n"), &target, None).await
    };
    let opened = runtime::timeout(CALL_TIMEOUT, opening).await.ok()?.ok()?;
    // The status alone does not tell all outcomes apart.
    let status = opened.as_ref().err().copied().unwrap_or(200);
    tenant.end(call, outcome(status, "").filter(|_| matches!(status, 200 | 401 | 403)));
    let mut stream = opened.ok()?;
    for _ in 0..STAY_ROUNDS {
        tenant.note_progress();
        let until = runtime::now() + STAY_INTERVAL;
        while let Ok(next) = runtime::timeout(until.saturating_duration_since(runtime::now()), stream.next()).await {
            let (event, data) = next.ok()?;
            if event == "message" {
                let sent = tenant.show(call, text(&data["payload"]), text(&data["from"]));
                // An old message says nothing about the present.
                if elapsed() < sent + STAY_INTERVAL {
                    tenant.end(tenant.begin_stay(Some(source.clone()), sent), Some(AccessOutcome::Allowed));
                }
            }
        }
    }
    Some(())
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn path(Resource(kind, name): &Resource) -> String {
    format!("/v1/{}s/{name}", kind.name())
}

/// The method with the target, and the body, of the request for an attempt.
fn route(call: u64, attempt: &Attempt) -> (String, Value) {
    let without_body = |line| (line, Value::Null);
    match attempt {
        Attempt::Enter(namespace) => without_body(format!("GET /v1/auth/identity?namespace={namespace}")),
        Attempt::Send { from, to: Resource(kind, to), reply_to } => {
            let to = match kind {
                Kind::Client if to == EVERYONE => json!({ "all": "clients" }),
                Kind::Client => json!(to),
                _ => json!({ kind.name(): to }),
            };
            let mut message = json!({ "to": to, "payload": payload(call) });
            reply_to.iter().for_each(|client| message["headers"] = json!({ "reply-to": client }));
            if from != ANONYMOUS {
                message["from"] = json!(from);
            }
            ("POST /v1/messages".to_owned(), message)
        }
        Attempt::Create(Resource(Kind::Client, name)) => ("POST /v1/clients".to_owned(), json!({ "name": name })),
        Attempt::Create(queue @ Resource(Kind::Queue, _)) => (format!("PUT {}", path(queue)), json!({})),
        Attempt::Create(topic) => (format!("PUT {}/retention", path(topic)), json!({})),
        Attempt::Delete(resource) => without_body(format!("DELETE {}", path(resource))),
        Attempt::Describe(resource) => without_body(format!("GET {}", path(resource))),
        Attempt::List(kind) => without_body(format!("GET /v1/{}s", kind.name())),
        Attempt::Read(client @ Resource(Kind::Client, _)) => without_body(format!("GET {}/inbox", path(client))),
        Attempt::Read(resource) => without_body(format!("GET {}/messages", path(resource))),
        Attempt::Consume(queue) => (format!("POST {}/receive", path(queue)), json!({ "lease_ms": 1000 })),
        Attempt::Subscribe(subscriber, filter) => {
            without_body(format!("PUT {}/subscriptions/{}", path(subscriber), filter.replace('>', "%3E")))
        }
        Attempt::DeadLetterTo(source, target) => {
            (format!("PATCH {}", path(source)), json!({ "dead_letter_queue": target.1 }))
        }
        Attempt::Redrive(source, target) => (format!("POST {}/redrive", path(source)), json!({ "to": target.1 })),
        Attempt::Status => without_body("GET /v1/status".to_owned()),
        Attempt::Administer => ("POST /v1/users".to_owned(), json!({ "name": "mallory" })),
        other => unreachable!("{other:?} is not attempted with one HTTP request"),
    }
}

/// Sends the request of a call on a new connection, and records its outcome. Returns the response's head and body.
async fn request(tenant: &Tenant, call: u64, headers: &str, line: &str, body: &Value) -> Option<(String, Value)> {
    let (host, body) = (address(&tenant.server), if body.is_null() { String::new() } else { body.to_string() });
    let request = format!("{line} HTTP/1.1\r\nhost: {host}\r\n{headers}content-length: {}\r\n\r\n{body}", body.len());
    let exchange = async {
        let (mut connection, mut buffer) = (tenant.ctx.host.network.connect(&host).await?, Vec::new());
        connection.writer.write_all(request.as_bytes()).await?;
        connection.writer.flush().await?;
        let (status, head) = read_head(&mut connection, &mut buffer).await?;
        let body = read_body(&mut connection, &mut buffer, status, &head).await?;
        std::io::Result::Ok((status, head, body))
    };
    let (status, head, body) = runtime::timeout(CALL_TIMEOUT, exchange).await.ok()?.ok()?;
    // A request can fail after it has taken effect, when the server reads back what it has changed.
    tenant.end(call, outcome(status, text(&body["code"])).filter(|_| body["outcome"] != "unknown"));
    Some((head, body))
}

/// The definite outcome that a response reports.
fn outcome(status: u64, code: &str) -> Option<AccessOutcome> {
    Some(match (status, code) {
        (..300, _) => AccessOutcome::Allowed,
        (401, _) => AccessOutcome::Unauthenticated,
        (403, _) => AccessOutcome::Denied,
        (_, "quota_exceeded" | "storage_quota") => AccessOutcome::Limited,
        (_, "not_registered" | "no_such_queue") => AccessOutcome::Missing,
        (_, "key_reused") => AccessOutcome::KeyTaken,
        // An invalid request is rejected before its permissions are checked.
        (400 | 429 | 500.., _) => return None,
        _ => AccessOutcome::Failed(code.to_owned()),
    })
}
