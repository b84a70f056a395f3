//! Episodes about inboxes: reading, consuming, settings and the legacy routes.

use restante_proto::Offset;
use restante_proto::query::Query;
use serde_json::{Value, json};

use super::episode::{Episode, Step, Stop, contains, delete, exchange, get, name, post, put, text, verify};
use super::native::answer;
use super::sending::BINARY;
use crate::workloads::address;

/// The largest inbox quota that the overflow episode fills.
const FILL_MAX: u64 = 64;

/// A page that has the messages at exactly these offsets.
pub(super) fn page(offsets: &[u64]) -> Value {
    json!({ "messages": offsets.iter().map(|offset| json!({ "offset": offset })).collect::<Value>() })
}

/// Registers a client twice and sends it `count` messages. Returns its name, its ended registration and its current
/// one.
async fn filled_inbox(episode: &mut Episode, count: usize) -> Step<(String, String, String)> {
    let (a, ended) = episode.register("a").await?;
    episode.expect(delete(format!("/v1/clients/{a}")), 204, json!({})).await?;
    let (_, registration) = episode.register("a").await?;
    episode.fill(&a, &vec!["text"; count]).await?;
    Ok((a, text(&ended), text(&registration)))
}

/// A peek returns the page that it asks for.
pub(super) async fn peeks(episode: &mut Episode) -> Step {
    let (a, ended, registration) = filled_inbox(episode, 4).await?;
    let peek = |query: &str| get(format!("/v1/clients/{a}/inbox?{query}"));
    episode.expect(peek("limit=2"), 200, page(&[1, 2])).await?;
    episode.expect(peek(&format!("after=2&registration={registration}")), 200, page(&[3, 4])).await?;
    episode
        .expect(peek(&format!("after=2&registration={ended}")), 409, json!({ "code": "registration_ended" }))
        .await?;
    episode.expect(peek("after=2"), 400, json!({ "code": "invalid" })).await?;
    episode.expect_wait(peek(&format!("after=4&registration={registration}&wait=1")), page(&[])).await?;
    for (after, offsets, remaining) in [(1, &[2, 3][..], 1), (3, &[4][..], 0)] {
        let request = Query::Backlog { client: name(&a), after: Offset(after), limit: 2 };
        let expected = answer(json!({ "Backlog": { "remaining": remaining } }), offsets);
        episode.query(request, expected).await?;
    }
    episode.expect(peek(""), 200, page(&[1, 2, 3, 4])).await.map(drop)
}

/// Event streams and WebSockets start where they are told to.
pub(super) async fn streams(episode: &mut Episode) -> Step {
    let (a, ended, registration) = filled_inbox(episode, 3).await?;
    let events = format!("/v1/clients/{a}/inbox/events");
    let (first, id) = episode.first_event(&events, None, "message").await?;
    let (second, _) = episode.first_event(&events, Some(id), "message").await?;
    let (third, _) =
        episode.first_event(&format!("{events}?after=2&registration={registration}"), None, "message").await?;
    verify(&events, &json!({ "messages": [first, second, third] }), &page(&[1, 2, 3]))?;
    let stale = format!("{events}?after=2&registration={ended}");
    verify(&stale, &json!(episode.events(&stale, None).await?.err()), &json!(409))?;
    let query = format!("attach=false&after=2&registration={registration}");
    let mut socket = episode.socket(&a, &query).await?;
    verify(&query, &exchange(&mut socket, Value::Null, "inbox").await?, &json!({ "consumer": "none" }))?;
    verify(&query, &exchange(&mut socket, Value::Null, "message").await?, &json!({ "offset": 3 }))?;
    let query = format!("attach=true&after=2&registration={ended}");
    let first = exchange(&mut episode.socket(&a, &query).await?, Value::Null, "inbox").await?;
    verify(&query, &first, &json!({ "problem": { "code": "registration_ended" } }))
}

/// Conditional attaches, prefetch, range acks and detaches, over HTTP and a WebSocket.
pub(super) async fn consumers(episode: &mut Episode) -> Step {
    let (a, ended, registration) = filled_inbox(episode, 4).await?;
    let inbox = format!("/v1/clients/{a}/inbox");
    let id = |text: &str| serde_json::from_str(text).unwrap_or_else(|_| json!(text));
    let attach = |body| post(format!("{inbox}/consumer"), body);
    let detach = |query: String| delete(format!("{inbox}/consumer?consumer={registration}:{query}"));
    let read = |epoch: u64| get(format!("{inbox}?consumer={registration}:{epoch}"));
    let flags = |first, second| json!({ "messages": [{ "redelivered": first }, { "redelivered": second }] });
    let fenced = json!({ "code": "epoch_mismatch" });

    episode.expect(attach(json!({})), 200, json!({ "epoch": 1 })).await?;
    episode.expect(attach(json!({ "epoch": 0 })), 409, fenced.clone()).await?;
    episode.expect(attach(json!({ "registration": id(&ended) })), 409, json!({ "code": "registration_ended" })).await?;
    episode.expect(detach("1&delivered=1".to_owned()), 204, json!({})).await?;
    let exact = json!({ "registration": id(&registration), "epoch": 1, "prefetch": 2, "request_id": "2a" });
    for _ in 0..2 {
        episode.expect(attach(exact.clone()), 200, json!({ "epoch": 2, "prefetch": 2 })).await?;
    }
    episode.expect(read(2), 200, flags(true, false)).await?;
    episode.expect(read(1), 409, fenced).await?;
    let stale = format!("{inbox}/events?consumer={registration}:1");
    verify(&stale, &json!(episode.events(&stale, None).await?.err()), &json!(409))?;
    let ack = json!({ "registration": id(&registration), "epoch": 2, "up_to": 0, "ranges": [{ "from": 2, "to": 2 }] });
    episode.expect(post(format!("{inbox}/acks"), ack), 200, json!({ "acked": 0 })).await?;
    episode.expect(read(2), 200, page(&[1, 3])).await?;
    // Without `delivered`, everything within the prefetch may have been seen.
    episode.expect(detach("2".to_owned()), 204, json!({})).await?;
    episode.expect(get(format!("{inbox}?limit=2")), 200, flags(true, true)).await?;

    let mut socket = episode.socket(&a, "attach=true&prefetch=2").await?;
    for offset in [1, 3] {
        verify("a WebSocket", &exchange(&mut socket, Value::Null, "message").await?, &json!({ "offset": offset }))?;
    }
    episode.expect(read(3), 200, page(&[1, 3])).await?;
    for (ack, floor) in [
        (json!({ "type": "ack", "up_to": 0, "ranges": [{ "from": 3, "to": 3 }] }), 0),
        (json!({ "type": "ack", "id": 7, "up_to": 1 }), 3),
    ] {
        let expected = json!({ "acked": floor, "id": ack["id"] });
        verify(ack.to_string(), &exchange(&mut socket, ack, "acked").await?, &expected)?;
    }
    episode.expect(get(&inbox), 200, json!({ "epoch": 3, "messages": [{ "offset": 4 }] })).await.map(drop)
}

/// Acked messages are retained by count and by age.
pub(super) async fn retention(episode: &mut Episode) -> Step {
    let (a, registration) = episode.register("a").await?;
    let settings = format!("/v1/clients/{a}/inbox/settings");
    let retained = |query: &str| get(format!("/v1/clients/{a}/inbox/retained?{query}"));
    episode.expect(put(&settings, json!({ "retain_messages": 3 })), 200, json!({ "retain_messages": 3 })).await?;
    episode.fill(&a, &["text"; 4]).await?;
    episode.take(&a, page(&[1, 2, 3, 4])["messages"].clone()).await?;
    episode.expect(get(&settings), 200, json!({ "retain_messages": 3, "retain_ms": 0, "retained": 3 })).await?;
    let expected = json!({ "Inbox": { "settings": { "retain_messages": 3 }, "retained": 3 } });
    episode.query(Query::Inbox(name(&a)), answer(expected, &[])).await?;
    episode.expect(retained(""), 200, page(&[2, 3, 4])).await?;
    let third = retained(&format!("from=3&limit=1&registration={}", text(&registration)));
    episode.expect(third, 200, json!({ "messages": [{ "offset": 3 }], "next": 4 })).await?;
    episode.expect(retained("from=3&registration=1"), 409, json!({ "code": "registration_ended" })).await?;
    let request = Query::Retained { client: name(&a), after: Offset(2), limit: 1 };
    episode.query(request, answer(json!({ "Retained": { "more": true } }), &[3])).await?;

    let brief = json!({ "retain_messages": 3, "retain_ms": 300 });
    episode.expect(put(&settings, brief.clone()), 200, brief).await?;
    // The time limit applies to later acks, which displace the earlier ones.
    episode.fill(&a, &["text"; 3]).await?;
    episode.take(&a, page(&[5, 6, 7])["messages"].clone()).await?;
    episode.poll(retained(""), |left| contains(left, &page(&[]))).await?;
    let defaults = json!({ "overflow": "reject", "retain_messages": 0, "retain_ms": 0 });
    episode.expect(put(&settings, json!({})), 200, defaults).await.map(drop)
}

/// A full inbox follows its overflow policy.
pub(super) async fn overflow(episode: &mut Episode) -> Step {
    let quota = episode.http.ctx.plan.mix.inbox_messages;
    if quota > FILL_MAX {
        return Ok(());
    }
    let (a, _) = episode.register("a").await?;
    episode.fill(&a, &vec!["text"; quota as usize]).await?;
    for (policy, status) in [("drop-oldest", 201), ("reject", 409)] {
        let settings = json!({ "overflow": policy });
        episode.expect(put(format!("/v1/clients/{a}/inbox/settings"), settings.clone()), 200, settings).await?;
        episode
            .expect(post("/v1/messages", json!({ "from": a, "to": a, "payload": "more" })), status, json!({}))
            .await?;
        episode.expect(get(format!("/v1/clients/{a}/inbox?limit=1")), 200, page(&[2])).await?;
    }
    Ok(())
}

/// An inbox's own byte limit counts an overhead per message, and can be removed again.
pub(super) async fn byte_limit(episode: &mut Episode) -> Step {
    let (a, _) = episode.register("a").await?;
    let settings = format!("/v1/clients/{a}/inbox/settings");
    let limit = json!({ "max_bytes": restante_proto::limits::MESSAGE_OVERHEAD_BYTES * 5 / 2 });
    episode.expect(put(&settings, limit.clone()), 200, limit).await?;
    episode.fill(&a, &["text"; 2]).await?;
    let send = post("/v1/messages", json!({ "from": a, "to": a, "payload": "more" }));
    episode.expect(send.clone(), 409, json!({ "code": "inbox_full" })).await?;
    episode.expect(put(&settings, json!({})), 200, json!({ "max_bytes": null })).await?;
    episode.expect(send, 201, json!({})).await.map(drop)
}

/// The unversioned routes.
pub(super) async fn legacy_routes(episode: &mut Episode) -> Step {
    let (a, server) = (episode.name("a"), episode.listed_server().await?);
    let port = address(&server).rsplit(':').next().unwrap_or_default().to_owned();
    for (field, value) in [("port", &port), ("server", &server)] {
        let call = post("/register", json!({ "client_id": a, field: value }));
        // The server may have been removed or may have changed its port.
        if episode.call(&call).await?.status == 400 {
            return Err(Stop::Abandoned(format!("{call} found no such server")));
        }
    }
    let client = episode.expect(get(format!("/v1/clients/{a}")), 200, json!({})).await?;
    episode.verify_assigned(&client, &server)?;
    for (field, value) in [("new_port", &port), ("server", &server)] {
        let call = post("/check_and_move", json!({ "client_id": a, field: value }));
        let response = episode.call(&call).await?;
        if response.json["message"] != "Port is working" {
            return Err(Stop::Abandoned(format!("{call} returned {}", response.json)));
        }
    }
    for (field, value) in [("message", "text"), ("message_base64", BINARY.1), ("message", "text")] {
        episode
            .expect(post("/share", json!({ "sender_id": a, "receiver_id": a, field: value })), 200, json!({}))
            .await?;
    }
    let peek = |query: &str| get(format!("/inbox/{a}?{query}"));
    let second = json!({ "messages": [{ "offset": 2, "message_base64": BINARY.1 }] });
    let registration = &client["registration"];
    episode.expect(peek(&format!("after=1&limit=1&registration={}", text(registration))), 200, second).await?;
    let stale = format!("registration={}&epoch=1", text(registration));
    episode.expect(peek(&stale), 409, json!({ "reason": "fenced" })).await?;
    let ack = |field: &str, value: Value| {
        post(format!("/inbox/{a}/ack"), json!({ "registration": registration, "epoch": 0, field: value }))
    };
    episode.expect(ack("ranges", json!([[2, 2]])), 200, json!({ "acked": 0 })).await?;
    episode.expect(peek(""), 200, page(&[1, 3])).await?;
    episode.expect(ack("up_to", json!(3)), 200, json!({ "acked": 3 })).await?;
    episode.expect_wait(peek("wait=1"), page(&[])).await
}
