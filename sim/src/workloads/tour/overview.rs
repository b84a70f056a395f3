//! Episodes about sorted listings and the history.

use serde_json::{Value, json};

use super::episode::{Episode, Step, Stop, get, post, put};

/// Overviews find, count and order an episode's own queues, topics and clients.
pub(super) async fn listings(episode: &mut Episode) -> Step {
    let [a, b, c] = ["a", "b", "c"].map(|suffix| episode.name(suffix));
    for suffix in ["a", "b", "c"] {
        episode.register(suffix).await?;
        episode.expect(put(format!("/v1/queues/{}", episode.name(suffix)), json!({})), 201, json!({})).await?;
        episode.retained_topic(suffix, &[]).await?;
    }
    let prefix = episode.name("");
    for (kind, own_sort) in [("queues", "stall"), ("topics", "lag"), ("clients", "name")] {
        // Broadcasts of other episodes reach the inboxes, so only the queues and topics have a known depth.
        let is_exact = kind != "clients";
        for name in [&b, &c, &c] {
            episode.expect(post(format!("/v1/{kind}/{name}/messages"), json!("text")), 201, json!({})).await?;
        }
        let rows = |total: u64, names: &[&String]| json!({ "total": total, "items": names.iter().map(|name| json!({ "name": name })).collect::<Vec<_>>() });
        let any = || json!({ "total": 3 });
        let exact = |expected: Value| if is_exact { expected } else { json!({}) };
        for (query, expected) in [
            ("backlog=false".to_owned(), rows(3, &[&a, &b, &c])),
            ("sort=name&order=desc&offset=1&limit=1".to_owned(), rows(3, &[&b])),
            (format!("sort={own_sort}&order=asc"), rows(3, &[&a, &b, &c])),
            ("sort=depth".to_owned(), exact(rows(3, &[&c, &b, &a]))),
            ("sort=age&backlog=true".to_owned(), exact(rows(2, &[&b, &c]))),
            ("sort=rate".to_owned(), any()),
        ] {
            episode.expect(get(format!("/v1/overview/{kind}?search={prefix}&{query}")), 200, expected).await?;
        }
        let one = exact(json!({ "total": 1, "totals": { "depth": 2 }, "items": [{ "name": c, "depth": 2 }] }));
        episode.expect(get(format!("/v1/overview/{kind}?name={c}")), 200, one).await?;
    }
    for (is_dead_letter, total) in [(true, 0), (false, 3)] {
        let target = format!("/v1/overview/queues?search={prefix}&dead_letter={is_dead_letter}");
        episode.expect(get(target), 200, json!({ "total": total })).await?;
    }
    Ok(())
}

/// A history has as many points as were asked for, and never shows more messages than were sent.
pub(super) async fn history(episode: &mut Episode) -> Step {
    let (a, _) = episode.register("a").await?;
    episode.expect(put(format!("/v1/queues/{a}"), json!({})), 201, json!({})).await?;
    episode.retained_topic("a", &[""]).await?;
    episode.expect(post(format!("/v1/queues/{a}/messages"), json!("job")), 201, json!({})).await?;
    for (query, points, backlog_max) in [
        (format!("queue={a}&points=9"), 9, 1),
        (format!("topic={a}&points=9"), 9, 1),
        (format!("client={a}&points=1"), 1, u64::MAX),
        ("scope=namespace".to_owned(), 360, u64::MAX),
        ("scope=cluster&points=2".to_owned(), 2, u64::MAX),
    ] {
        let history = episode.expect(get(format!("/v1/history?{query}")), 200, json!({})).await?;
        let backlogs = history["series"]["backlog"].as_array().map_or(&[][..], Vec::as_slice);
        if backlogs.len() != points || backlogs.iter().any(|backlog| backlog.as_u64() > Some(backlog_max)) {
            return Err(Stop::Wrong(format!("the history of {query} is {history}")));
        }
    }
    Ok(())
}
