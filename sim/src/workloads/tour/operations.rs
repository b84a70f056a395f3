//! Episodes about operating a cluster: status, administration, backups, and what clients may not do.

use bytes::BytesMut;
use restante_proto::auth::{Credentials, Secret};
use restante_proto::client::{Reply, Request, StatusDetail};
use restante_proto::command::Command;
use restante_proto::limits::IDEMPOTENCY_KEY_COST_BYTES;
use restante_proto::operation::{MembershipChange, Operation};
use restante_proto::quota::ClusterQuota;
use restante_proto::{ErrorCode, FeatureLevel, InboxQuota};
use serde_json::{Value, json};

use super::episode::{Episode, Step, Stop, contains, delete, get, name, patch, post, put, variant, verify, within};
use crate::history::{Backup, Observation};
use crate::options::command_samples;

/// The commands that only servers may propose.
const INTERNAL_COMMANDS: &[&str] = &[
    "ActAs",
    "ConsumerLost",
    "DeclareFeatureLevel",
    "DenySends",
    "Join",
    "RaiseFeatureLevel",
    "ReassignClients",
    "Receive",
    "Tick",
];
/// A server that is added and removed, but never started.
const ABSENT_SERVER: (&str, &str) = ("absent", "client1:1");

/// The row of `server` in a status, or null.
fn row<'a>(status: &'a Value, server: &str) -> &'a Value {
    status["servers"].as_array().into_iter().flatten().find(|row| row["name"] == server).unwrap_or(&Value::Null)
}

/// A status has the details that were asked for, and the event log resumes after an id.
pub(super) async fn status(episode: &mut Episode) -> Step {
    for (disk, digest) in [(true, false), (false, true)] {
        let request = |request_id| Request::Status { request_id, detail: StatusDetail { disk, digest } };
        let reply = episode.expect_native(request, json!({})).await?;
        let (wanted, unwanted) = if disk { ("disk", "digest") } else { ("digest", "disk") };
        verify(format!("a status without {unwanted}"), &reply["Status"]["status"], &json!({ unwanted: null }))?;
        // A server whose disk is slow, or whose state keeps changing, omits the detail.
        if reply["Status"]["status"][wanted].is_null() {
            return Err(Stop::Abandoned(format!("a status has no {wanted}: {reply}")));
        }
    }
    let Some(&after) = logged_events(episode, "/v1/events", None).await?.last() else { return Ok(()) };
    for (query, last) in [(format!("after={after}"), None), (String::new(), Some(after.to_string()))] {
        let ids = logged_events(episode, &format!("/v1/events?{query}"), last).await?;
        // Each server numbers its events itself. One that has not reached `after` sends them all.
        if !ids.iter().all(|id| *id > after) && !ids.iter().all(|id| *id < after) {
            return Err(Stop::Wrong(format!("the event log resumed after {after} with the events {ids:?}")));
        }
    }
    Ok(())
}

/// Any server describes the whole cluster, natively and over HTTP, and its verdict agrees with the rest of the view.
pub(super) async fn cluster_view(episode: &mut Episode) -> Step {
    for digest in [false, true] {
        episode.expect_native(|request_id| Request::Cluster { request_id, digest }, json!({})).await?;
    }
    for target in ["/v1/cluster", "/v1/cluster?digest=false", "/v1/cluster?digest=true"] {
        let view = episode.poll(get(target), |view| view["health"].is_string()).await?;
        let all = |field: &str| view[field].as_array().into_iter().flatten();
        let is_down = |server: &Value| server["state"] == "unreachable";
        let claims = [
            ("a lag for an unreachable server", all("servers").any(|row| is_down(row) && !row["lag"].is_null())),
            ("health despite an unreachable server", view["health"] == "healthy" && all("servers").any(is_down)),
            ("availability without a leader", view["health"] != "unavailable" && view["leader"].is_null()),
            ("different states at one index", all("problems").any(|problem| problem["code"] == "state_mismatch")),
        ];
        if let Some((claim, _)) = claims.iter().find(|(_, is_made)| *is_made) {
            return Err(Stop::Wrong(format!("the cluster view reports {claim}: {view}")));
        }
    }
    Ok(())
}

/// The ids of the events that a server's event stream starts with.
async fn logged_events(episode: &mut Episode, target: &str, last: Option<String>) -> Step<Vec<u64>> {
    let (mut stream, mut ids) = (episode.stream(target, last).await?, Vec::new());
    loop {
        match within(target, stream.next()).await? {
            (event, data) if event == "event" => ids.extend(data["id"].as_u64()),
            _ => return Ok(ids),
        }
    }
}

/// The headers that apply to every route.
pub(super) async fn common_headers(episode: &mut Episode) -> Step {
    let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
    let traceparent = format!("00-{trace}-00f067aa0ba902b7-01");
    for (header, value, id) in [("x-request-id", "order-17", "order-17"), ("traceparent", &traceparent, trace)] {
        let call = get("/v1/topics?limit=1").header(header, value);
        let head = episode.call(&call).await?.head;
        verify(&call, &json!(head.lines().find_map(|line| line.strip_prefix("x-request-id: "))), &json!(id))?;
    }
    let (a, _) = episode.register("a").await?;
    let send = post("/v1/messages", json!({ "from": a, "to": a, "payload": "text" }));
    let foreign = send.clone().header("origin", "http://example.org");
    // A foreign page may use a token, but not what a browser would add by itself.
    let password = Credentials::Password { user: a.clone(), password: Secret::new("remembered") };
    episode.expect_as(Some(password), foreign, 403, json!({ "code": "foreign_origin" })).await?;
    episode.expect(send.header("content-encoding", "gzip"), 415, json!({ "code": "unsupported_media_type" })).await?;
    episode.take(&a, json!([])).await?;
    // An `EventSource` gets a temporary error as an event, and a permanent one as a status that stops its reconnects.
    let call = get(format!("/v1/clients/{}/inbox/events", episode.name("b"))).header("accept", "text/event-stream");
    match episode.call(&call).await? {
        response if response.body.starts_with(b"{") => {
            verify(&call, &response.json, &json!({ "code": "not_registered" }))
        }
        response => Err(Stop::Abandoned(format!("{call} returned {}", String::from_utf8_lossy(&response.body)))),
    }
}

/// A client that sends a command reserved for servers is rejected.
pub(super) async fn internal_commands(episode: &mut Episode) -> Step {
    for command in command_samples() {
        let what = format!("{command:?}");
        if !INTERNAL_COMMANDS.contains(&variant(&what)) && !matches!(command, Command::Ack { name: Some(_), .. }) {
            continue;
        }
        let mut frame = BytesMut::new();
        command.put(&mut frame, &[]);
        match episode.native_frame(&what, &frame).await? {
            Reply::Rejected { error_code: ErrorCode::Malformed(_), .. } => {}
            reply => return Err(Stop::Wrong(format!("the internal command {what} was answered with {reply:?}"))),
        }
    }
    Ok(())
}

/// Downloads a backup. The runner restores it and checks its contents.
pub(super) async fn backup(episode: &mut Episode) -> Step {
    let request = episode.http.ctx.journal.next_request();
    episode.http.write(Observation::SavingBackup { request });
    let response = episode.call(&post("/v1/backups", Value::Null)).await?;
    if response.status != 200 {
        return Err(Stop::Abandoned(format!("a backup failed with {}", response.json)));
    }
    episode.http.write(Observation::SavedBackup { request, backup: Backup::new(response.body) });
    Ok(())
}

/// An added server is listed until it is removed, with or without `force`.
pub(super) async fn membership(episode: &mut Episode) -> Step {
    let (server, address) = ABSENT_SERVER;
    let (is_listed, is_gone) =
        (|status: &Value| row(status, server)["address"] == address, |status: &Value| row(status, server).is_null());
    for query in ["", "force=false", "force=true"] {
        episode.expect(post("/v1/servers", json!({ "name": server, "address": address })), 204, json!({})).await?;
        episode.poll(get("/v1/status"), is_listed).await?;
        episode.expect(delete(format!("/v1/servers/{server}?{query}")), 204, json!({})).await?;
        episode.poll(get("/v1/status"), is_gone).await?;
    }
    for force in [false, true] {
        let change = MembershipChange::AddServer { server: name(server), address: address.to_owned() };
        episode.expect_done(|request_id| Request::ChangeMembership { request_id, change }).await?;
        episode.poll(get("/v1/status"), is_listed).await?;
        episode
            .expect_done(|request_id| Request::ChangeMembership {
                request_id,
                change: MembershipChange::RemoveServer { server: name(server), force },
            })
            .await?;
        episode.poll(get("/v1/status"), is_gone).await?;
    }
    Ok(())
}

/// A drain, an undrain and a transfer of leadership show in the status, over HTTP and natively.
pub(super) async fn drain_and_transfer(episode: &mut Episode) -> Step {
    for is_native in [false, true] {
        let server = episode.listed_server().await?;
        for drained in [true, false] {
            let (target, server) = (format!("/v1/servers/{server}/drain"), server.as_str());
            let outcome = if is_native {
                let request = |request_id| Request::ChangeMembership {
                    request_id,
                    change: MembershipChange::SetDrained { server: name(server), drained },
                };
                episode.expect_native(request, json!({})).await?
            } else {
                episode.call(&if drained { put(target, Value::Null) } else { delete(target) }).await?.json
            };
            // The last server that can serve is not drained.
            let error_code = &outcome["Rejected"]["error_code"];
            let is_last = outcome["code"] == "no_other_server" || !error_code["NoOtherServer"].is_null();
            let expected = json!({ "name": server, "drained": drained && !is_last });
            episode.poll(get("/v1/status"), |status| contains(row(status, server), &expected)).await?;
        }
        if is_native {
            episode.expect_done(|request_id| Request::TransferLeadership { request_id, server: name(&server) }).await?;
        } else {
            let response = episode.call(&put("/v1/leader", json!({ "server": server }))).await?;
            if response.status != 204 {
                return Err(Stop::Abandoned(format!("a transfer to {server} failed with {}", response.json)));
            }
        }
        episode.poll(get("/v1/status"), |status| status["leader"] == server).await?;
    }
    Ok(())
}

/// The cluster reaches the latest feature level, and a change of some quotas keeps the others. All episodes set the same
/// values, which the others cannot tell from the plan's.
pub(super) async fn quotas(episode: &mut Episode) -> Step {
    episode.poll(get("/v1/status"), |status| status["feature_level"] == FeatureLevel::SUPPORTED.0).await?;
    let planned = episode.http.ctx.plan.quotas();
    let mut all = json!({
        "inbox_bytes": planned.inbox_bytes,
        "inbox_messages": planned.inbox().max_messages,
        "clients": planned.clients,
        "producers_per_client": planned.producers_per_client,
        "producer_max_in_flight": planned.producer_max_in_flight,
        "producer_idle_ms": planned.producer_idle_ms,
        "idempotency_window_ms": planned.idempotency_window_ms,
    });
    episode.expect(patch("/v1/quotas", all.clone()), 200, all.clone()).await?;
    let quota = InboxQuota { max_bytes: planned.inbox_bytes + 1, ..planned.inbox() };
    all["inbox_bytes"] = quota.max_bytes.into();
    episode.expect(patch("/v1/quotas", json!({ "inbox_bytes": quota.max_bytes })), 200, all.clone()).await?;
    episode.poll(get("/v1/status"), |status| status["inbox_quota"] == json!(quota)).await?;

    episode.expect(patch("/v1/quotas", json!({ "inbox_messages": null, "clients": 0 })), 400, json!({})).await?;
    let changes = vec![ClusterQuota::InboxMessages(None), ClusterQuota::Clients(0)];
    episode.operate(Operation::UpdateQuotas(changes), json!({ "Rejected": {} })).await?;
    episode.expect(get("/v1/quotas"), 200, all).await?;

    episode.operate(Operation::UpdateQuotas(planned.all().into()), json!({ "Operated": {} })).await?;
    episode.expect(get("/v1/quotas"), 200, json!({ "inbox_bytes": planned.inbox_bytes })).await.map(drop)
}

/// A sender has as many idempotency keys as fit the inbox quota, and a shorter window frees those that are stored.
pub(super) async fn key_limits(episode: &mut Episode) -> Step {
    let (planned, (a, _)) = (episode.http.ctx.plan.quotas(), episode.register("a").await?);
    let window = |window_ms: u64| patch("/v1/quotas", json!({ "idempotency_window_ms": window_ms }));
    let bytes = |bytes: u64| patch("/v1/quotas", json!({ "inbox_bytes": bytes }));
    let publish = post(format!("/v1/topics/{a}/messages?from={a}"), json!("news"));
    let publish = |key| publish.clone().header("idempotency-key", key);
    episode.poll(get("/v1/status"), |status| status["feature_level"] == FeatureLevel::SUPPORTED.0).await?;
    episode.expect(window(planned.idempotency_window_ms), 200, json!({})).await?;
    episode.expect(bytes(IDEMPOTENCY_KEY_COST_BYTES), 200, json!({})).await?;
    episode.expect(publish("one"), 201, json!({})).await?;
    episode.expect(publish("two"), 429, json!({ "code": "too_many_keys" })).await?;
    episode.expect(publish("one"), 201, json!({})).await?;
    episode.expect(window(300), 200, json!({})).await?;
    episode.poll(get("/v1/totals"), |totals| totals["idempotency_keys"] == 0).await?;
    episode.expect(publish("two"), 201, json!({})).await?;
    episode.expect(window(planned.idempotency_window_ms), 200, json!({})).await?;
    episode.expect(bytes(planned.inbox_bytes), 200, json!({})).await.map(drop)
}

impl Episode {
    /// Sends a native admin request. It may be rejected while servers catch up, which abandons the episode.
    async fn expect_done(&mut self, request: impl FnOnce(u128) -> Request) -> Step {
        let reply = self.expect_native(request, json!({})).await?;
        if reply["Operated"].is_object() {
            Ok(())
        } else {
            Err(Stop::Abandoned(format!("an admin request got {reply}")))
        }
    }
}
