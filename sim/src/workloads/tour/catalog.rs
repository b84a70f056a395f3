//! Episodes about clients, presence and topics.

use rand::RngExt as _;
use rand::seq::IndexedRandom;
use restante_proto::client::Request;
use restante_proto::query::Query;
use restante_proto::{Id, Offset, limits};
use serde_json::{Value, json};

use super::episode::{Episode, Step, Stop, contains, delete, get, name, next_event, post, put, text};
use super::native::answer;

impl Episode {
    /// Picks a voter that is reachable and not drained.
    pub(super) async fn listed_server(&mut self) -> Step<String> {
        let usable = |status: &Value| -> Vec<String> {
            let servers = status["servers"].as_array().into_iter().flatten();
            let wanted = json!({ "voter": true, "reachable": true, "drained": false });
            servers.filter(|server| contains(server, &wanted)).map(|server| text(&server["name"])).collect()
        };
        let status = self.poll(get("/v1/status"), |status| !usable(status).is_empty()).await?;
        Ok(usable(&status).choose(&mut self.http.ctx.rng).cloned().unwrap_or_default())
    }

    /// Requires `client` to be assigned to `server`. The cluster reassigns the clients of a server that fails, so a
    /// mismatch only abandons the episode.
    pub(super) fn verify_assigned(&self, client: &Value, server: &str) -> Step {
        let is_assigned = client["server"] == server;
        if is_assigned { Ok(()) } else { Err(Stop::Abandoned(format!("{client} is not assigned to {server}"))) }
    }

    /// Requires the first page of a list to be in name order, and to contain `own` unless more pages follow.
    async fn expect_listed(&mut self, target: &str, list: &str, own: &str) -> Step {
        let page = self.expect(get(target), 200, json!({})).await?;
        let names: Vec<String> = page[list].as_array().into_iter().flatten().map(|row| text(&row["name"])).collect();
        match names.is_sorted() && (page["more"] == true || names.iter().any(|name| name == own)) {
            true => Ok(()),
            false => Err(Stop::Wrong(format!("{target} returned {page}, which is unsorted or lacks {own}"))),
        }
    }
}

/// Registering, listing and deregistering.
pub(super) async fn clients(episode: &mut Episode) -> Step {
    let ((a, other), (b, registration)) = (episode.register("a").await?, episode.register("b").await?);
    let (c, server) = (episode.name("c"), episode.listed_server().await?);
    let registered = episode.call(&post("/v1/clients", json!({ "name": c, "server": server }))).await?;
    episode.verify_assigned(&registered.json, &server)?;

    episode.expect_listed("/v1/clients", "clients", &a).await?;
    let second = json!({ "clients": [{ "name": b }], "more": true });
    episode.expect(get(format!("/v1/clients?after={a}&limit=1&local=false")), 200, second.clone()).await?;
    episode.poll(get(format!("/v1/clients?after={a}&limit=1&local=true")), |page| contains(page, &second)).await?;
    let request = Query::Clients { after: Some(name(&a)), limit: 1 };
    episode.query(request, answer(json!({ "Clients": { "items": second["clients"], "more": true } }), &[])).await?;

    let deregister = |registration: &Value| delete(format!("/v1/clients/{b}?registration={}", text(registration)));
    episode.expect(deregister(&other), 409, json!({ "code": "registration_ended" })).await?;
    episode.expect(get(format!("/v1/clients/{b}")), 200, json!({ "registration": registration })).await?;
    episode.expect(deregister(&registration), 204, json!({})).await?;
    episode.expect(get(format!("/v1/clients/{b}")), 404, json!({ "code": "not_registered" })).await.map(drop)
}

/// Polls and streams return the presence changes after their cursor, and no earlier ones.
pub(super) async fn presence(episode: &mut Episode) -> Step {
    let (before, _) = episode.register("a").await?;
    let since = text(&episode.poll(get("/v1/presence"), |page| page["events"].is_null()).await?["up_to"]);
    let mut live = episode.stream("/v1/presence/events", None).await?;
    let (after, _) = episode.register("b").await?;
    let registered = |client: &str| json!({ "change": "registered", "client": { "name": client } });
    let has = |page: &Value, client: &str| {
        page["events"].as_array().into_iter().flatten().any(|event| contains(event, &registered(client)))
    };
    let page = episode.poll(get(format!("/v1/presence?since={since}&wait=1")), |page| has(page, &after)).await?;
    let stale = || Stop::Wrong(format!("the presence changes after {since} include the registration of {before}"));
    if has(&page, &before) {
        return Err(stale());
    }
    for (since, wait_ms) in [(None, 0), (since.parse().ok(), 1000)] {
        let reply = episode
            .expect_native(
                |request_id| Request::Query { request_id, query: Query::Presence { since }, wait_ms },
                json!({}),
            )
            .await?;
        // Without a cursor there are no events. With one, a server that restarted may have none either.
        if reply["Answer"]["answer"]["Presence"]["events"].is_null() != since.is_none() {
            return Err(Stop::Abandoned(format!("the presence changes since {since:?} are {reply}")));
        }
    }
    while !contains(&next_event(&mut live, "presence").await?, &registered(&after)) {}
    let by_query = (format!("/v1/presence/events?since={since}"), None);
    for (target, last) in [by_query, ("/v1/presence/events".to_owned(), Some(since.clone()))] {
        let mut stream = episode.stream(&target, last).await?;
        loop {
            match next_event(&mut stream, "presence").await? {
                event if contains(&event, &registered(&before)) => return Err(stale()),
                event if contains(&event, &registered(&after)) => break,
                _ => {}
            }
        }
    }
    Ok(())
}

/// Topics, direct subscriptions and filters.
pub(super) async fn topics(episode: &mut Episode) -> Step {
    let ((a, first), (b, _)) = (episode.register("a").await?, episode.register("b").await?);
    let [x, y, z] = ["x", "y", "z"].map(|suffix| episode.name(suffix));
    for topic in [&x, &y, &z] {
        episode.expect(post("/v1/topics", json!({ "name": topic })), 201, json!({ "created": true })).await?;
    }
    for client in [&a, &b] {
        episode.expect(put(format!("/v1/topics/{y}/subscribers/{client}"), Value::Null), 204, json!({})).await?;
    }
    episode.expect_listed("/v1/topics", "topics", &x).await?;
    let second = json!({ "topics": [{ "name": y, "subscribers": 2 }], "more": true });
    episode.expect(get(format!("/v1/topics?after={x}&limit=1")), 200, second.clone()).await?;
    let request = Query::Topics { after: Some(name(&x)), limit: 1 };
    episode.query(request, answer(json!({ "Topics": { "items": second["topics"], "more": true } }), &[])).await?;
    let request = Query::Topics { after: None, limit: 1 };
    episode.query(request, answer(json!({ "Topics": { "items": [{}], "more": true } }), &[])).await?;

    let after_first = (format!("after={}", text(&first)), first.as_u64().map(Id));
    for ((query, after), client, more) in [(("limit=1".to_owned(), None), &a, true), (after_first, &b, false)] {
        let expected = json!({ "subscribers": [{ "client": client }], "more": more });
        episode.expect(get(format!("/v1/topics/{y}/subscribers?{query}")), 200, expected).await?;
        let request = Query::Subscribers { topic: name(&y), after, limit: 1 };
        let expected = answer(json!({ "Subscribers": { "items": [{ "name": client }], "more": more } }), &[]);
        episode.query(request, expected).await?;
    }

    let (filter, subscriptions) = (episode.name("*"), format!("/v1/clients/{a}/subscriptions"));
    let publish = |topic: &str| post("/v1/messages", json!({ "from": a, "to": { "topic": topic }, "payload": "news" }));
    episode.expect(put(format!("{subscriptions}/{filter}"), Value::Null), 204, json!({})).await?;
    episode.expect(get(&subscriptions), 200, json!({ "topics": [y], "filters": [filter] })).await?;
    episode.expect(publish(&x), 201, json!({ "inboxes": 1 })).await?;
    episode.expect(delete(format!("{subscriptions}/{filter}")), 204, json!({})).await?;
    episode.expect(delete(format!("/v1/topics/{y}/subscribers/{a}")), 204, json!({})).await?;
    episode.expect(get(&subscriptions), 200, json!({ "topics": [], "filters": [] })).await?;
    episode.expect(publish(&y), 201, json!({ "inboxes": 1 })).await?;
    episode.expect(delete(format!("/v1/topics/{y}")), 204, json!({})).await?;
    episode.expect(publish(&y), 201, json!({ "inboxes": 0 })).await.map(drop)
}

/// The longest names, drawn from characters that URLs, JSON and topics reserve, on both protocols.
pub(super) async fn wide_names(episode: &mut Episode) -> Step {
    const PIECES: [&str; 12] = [" ", "/", "%", "%2E", "?", "#", "+", "\"", "\\", "é", "東", "🦀"];
    let mut draw = |prefix: &str| {
        let mut suffix = prefix.to_owned();
        while episode.name(&suffix).len() + 4 <= limits::NAME_BYTES_MAX {
            suffix.push_str(PIECES[episode.http.ctx.rng.random_range(0..PIECES.len())]);
        }
        suffix
    };
    let (client, topic) = (draw("*>"), draw("."));
    let (topic, (client, _)) = (episode.name(&topic), episode.register(&client).await?);
    let encoded = |text: &str| text.bytes().map(|byte| format!("%{byte:02X}")).collect::<String>();
    let path = format!("/v1/clients/{}", encoded(&client));
    episode.expect(post("/v1/topics", json!({ "name": topic })), 201, json!({ "name": topic })).await?;
    let filter = encoded(&episode.name(".*"));
    episode.expect(put(format!("{path}/subscriptions/{filter}"), Value::Null), 204, json!({})).await?;
    let publish = post("/v1/messages", json!({ "from": client, "to": { "topic": topic }, "payload": "news" }));
    episode.expect(publish, 201, json!({ "inboxes": 1 })).await?;
    let page = json!({ "messages": [{ "from": client, "topic": topic }] });
    episode.expect(get(format!("{path}/inbox")), 200, page.clone()).await?;
    let request = Query::Backlog { client: name(&client), after: Offset(0), limit: 9 };
    episode.query(request, json!({ "Answer": { "messages": [{ "first": page["messages"][0] }] } })).await.map(drop)
}
