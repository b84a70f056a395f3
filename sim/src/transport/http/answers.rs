//! Rebuilds the answer to a query from its response.

use restante_proto::Timestamp;
use restante_proto::messaging::sharing::Address;
use restante_proto::monitoring::overview::Listing;
use restante_proto::request::query::{Answer, Query, Stats};
use restante_proto::security::access::AccessQuery;
use serde_json::{Value, json};

use super::decode::{
    self, Decoded, address, bookmark, each, hexadecimal, instant, items, optional, parse, pick, require, text, variant,
};
use super::request::merge;
use super::{jobs, tasks};
use crate::history::Known;

pub(super) fn answer(query: &Query, json: &Value) -> Decoded<Known<Answer>> {
    let mut pattern = translate(query, json)?;
    if !matches!(query, Query::Presence { .. } | Query::Schedule(_) | Query::Schedules { .. }) {
        pattern = json!(restante_model::normalize(parse(&pattern)?));
    }
    // The response lacks these fields, for which `translate` has filled in placeholders.
    let hidden: &[&str] = match query {
        Query::Subscriptions { of: Address::Inbox(_), .. } => &["subscriber_id", "suspended", "owners", "is_stated"],
        Query::Overview(overview) if overview.listing == Listing::Topics => &["id"],
        Query::Routing(_) => &["rejection", "unmatched"],
        _ => &["subscriber_id", "last_seen"],
    };
    remove_fields(&mut pattern, hidden);
    Ok(Known::partly(pattern))
}

fn remove_fields(value: &mut Value, names: &[&str]) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(|item| remove_fields(item, names)),
        Value::Object(fields) => fields.retain(|name, value| {
            remove_fields(value, names);
            !names.contains(&name.as_str())
        }),
        _ => {}
    }
}

fn same(value: &Value) -> Decoded<Value> {
    Ok(value.clone())
}

/// The page in the field `list`, which has either `more` or a `next` token beside it.
fn page(json: &Value, list: &str, item: fn(&Value) -> Decoded<Value>) -> Decoded<Value> {
    Ok(json!({ "items": each(&json[list], item)?, "more": json["more"] == true || json["next"].is_string() }))
}

/// Checks that the token for the next page names the last item of this one.
fn check_next(json: &Value, list: &str, names: fn(&Value, &Value) -> bool) -> Decoded<()> {
    let is_right = json.get("next").is_none_or(|next| items(&json[list]).last().is_some_and(|last| names(next, last)));
    require(is_right, "`next` continues after the last item", json)
}

fn translate(query: &Query, json: &Value) -> Decoded<Value> {
    Ok(match query {
        Query::Queues { .. } => json!({ "Queues": page(json, "queues", same)? }),
        Query::Queue(_) => json!({ "Queue": json }),
        Query::Consumers { .. } => json!({ "Consumers": page(json, "consumers", same)? }),
        Query::Peek { .. } => json!({ "Peek": { "id": json["queue_id"], "states": page(json, "messages", state)? } }),
        Query::Job { .. } => json!({ "Job": jobs::job(json)? }),
        Query::JobDetails(_) => json!({ "JobDetails": tasks::details(json)? }),
        Query::Jobs(_) => json!({ "Jobs": tasks::page(json)? }),
        Query::JobQueues(_) => json!({ "JobQueues": { "items": items(&json["queues"]), "more": false } }),
        Query::Dependencies { .. } => json!({ "Dependencies": page(json, "dependencies", tasks::dependency)? }),
        Query::Tasks(_) => json!({ "Tasks": each(&json["tasks"], tasks::statistics)? }),
        Query::Why(_) => json!({ "Why": json }),
        Query::Workers { .. } => {
            let with_queue = |worker: &Value| Ok(json!([worker["queue"], worker]));
            let pollers = each(&json["pollers"], with_queue)?;
            json!({ "Workers": { "consumers": page(json, "consumers", with_queue)?, "pollers": pollers } })
        }
        Query::Schedules { .. } => json!({ "Schedules": page(json, "schedules", jobs::schedule)? }),
        Query::Releases { .. } => json!({ "Releases": page(json, "releases", jobs::release)? }),
        Query::Schedule(_) => json!({ "Schedule": jobs::schedule(json)? }),
        Query::LastWithKey { .. } => json!("LastWithKey"),
        Query::Inbox(_) => json!({ "Inbox": json }),
        Query::Topic(_) => json!({ "Topic": json }),
        Query::Subscriptions { of: Address::Inbox(name), .. } => {
            let list = json["when_full"].as_object().into_iter().flatten().map(|(filter, when_full)| {
                json!({ "subscriber": name, "filter": filter, "when_full": when_full, "suspended": false })
            });
            json!({ "Subscriptions": { "items": each(&list.collect(), subscription)?, "more": false } })
        }
        Query::Subscriptions { .. } => {
            check_next(json, "subscriptions", |next, last| text(next).ends_with(text(&last["filter"])))?;
            json!({ "Subscriptions": page(json, "subscriptions", subscription)? })
        }
        Query::Read { .. } => {
            let next = bookmark(&json["bookmark"])?;
            require(json["up_to"] == next.after.0, "`up_to` agrees with the bookmark", json)?;
            json!({ "Read": { "next": next, "missed": json["missed"], "end": json["end"] } })
        }
        Query::Cursors { .. } => json!({ "Cursors": page(json, "cursors", cursor)? }),
        Query::Cursor { .. } => json!({ "Cursor": cursor(json)? }),
        Query::Scheduled { .. } => json!({ "Scheduled": scheduled(json)? }),
        Query::Sessions { .. } => json!({ "Sessions": page(json, "sessions", same)? }),
        Query::LastValues { .. } => json!({ "LastValues": page(json, "entries", same)? }),
        Query::LastValue(_) => json!("LastValue"),
        Query::Routing(_) => json!({ "Routing": super::dry_run::answer(json)? }),
        Query::Bridge(_) | Query::Bridges { .. } | Query::Remotes => {
            unreachable!("the routes of bridges are not simulated")
        }
        Query::Totals => json!({ "Totals": json }),
        Query::Quotas => json!({ "Quotas": json }),
        Query::Usage(query) => json!({ "Usage": super::usage::answer(query, json)? }),
        Query::NamespaceStatus => {
            let health = json!({ "health": variant(text(&json["health"])), "problems": [] });
            json!({ "NamespaceStatus": merge(json.clone(), health) })
        }
        Query::Access(query) => json!({ "Access": access(query, json)? }),
        Query::Overview(query) => json!({ "Overview": {
            "total": json["total"],
            "depth": json["totals"]["depth"],
            "rates": json["totals"],
            "is_approximate": json["approximate"],
            "items": each(&json["items"], |row| overview_item(query.listing, row))?,
        } }),
        Query::History { points, .. } => {
            require(items(&json["times"]).len() <= *points as usize, "a history has the requested points", json)?;
            json!({ "History": { "interval_ms": json["interval_ms"], "end": 0, "points": [] } })
        }
        Query::Clients { .. } => json!({ "Clients": page(json, "clients", client)? }),
        Query::Topics { .. } => json!({ "Topics": page(json, "topics", same)? }),
        Query::Subscribers { .. } => {
            json!({ "Subscribers": page(json, "subscribers", |it| Ok(pick(it, "name=client registration")))? })
        }
        Query::Backlog { after, .. } => {
            check_ack_object(json, after.0, false)?;
            let remaining = parse::<i64>(&json["backlog"])? - items(&json["messages"]).len() as i64;
            json!({ "Backlog": { "registration": json["registration"], "remaining": remaining } })
        }
        Query::Retained { .. } => {
            check_next(json, "messages", |next, last| next.as_u64() == last["offset"].as_u64().map(|it| it + 1))?;
            json!({ "Retained": { "registration": json["registration"], "more": json["next"].is_u64() } })
        }
        Query::Presence { .. } => {
            let events = optional(&json["events"], |events| each(events, decode::presence))?;
            json!({ "Presence": { "up_to": json["up_to"], "events": events } })
        }
    })
}

/// Checks that the `ack` object of an inbox's page, which starts after the offset `after`, acks exactly its messages.
pub(super) fn check_ack_object(page: &Value, after: u64, is_consumer: bool) -> Decoded<()> {
    let may_ack = is_consumer || matches!(text(&page["consumer"]), "none" | "");
    let ack = &page["ack"];
    let range = &page["ack"]["ranges"][0];
    let Some(last) = items(&page["messages"]).last().filter(|_| may_ack).map(|it| &it["offset"]) else {
        return require(ack.is_null(), "only a reader that may ack gets an `ack` object", page);
    };
    let is_exact = match range {
        Value::Null => ack["up_to"] == *last && page["acked"].as_u64() >= Some(after),
        Value::Array(_) => ack["up_to"] == page["acked"] && *range == json!([after + 1, last]),
        _ => ack["up_to"] == page["acked"] && *range == json!({ "from": after + 1, "to": last }),
    };
    let is_same_epoch = pick(ack, "registration epoch") == pick(page, "registration epoch");
    require(is_exact && is_same_epoch, "the `ack` object covers exactly the page", page)
}

fn access(query: &AccessQuery, json: &Value) -> Decoded<Value> {
    Ok(match query {
        AccessQuery::Users { .. } => json!({ "Users": page(json, "users", same)? }),
        AccessQuery::User(_) => json!({ "User": json }),
        AccessQuery::Roles { .. } => json!({ "Roles": page(json, "roles", same)? }),
        AccessQuery::Role(_) => json!({ "Role": json }),
        AccessQuery::Tokens { .. } => {
            check_next(json, "tokens", |next, last| *next == format!("{}:{}", text(&last["id"]), text(&last["user"])))?;
            json!({ "Tokens": page(json, "tokens", token)? })
        }
        AccessQuery::Namespaces { .. } => json!({ "Namespaces": page(json, "namespaces", same)? }),
        AccessQuery::Namespace(_) => json!({ "Namespace": json }),
        AccessQuery::Identity => json!({ "Identity": json }),
        AccessQuery::Check { .. } | AccessQuery::HasPasswordHash { .. } => json!({ "Check": json["allowed"] }),
        AccessQuery::Objects { .. } => unreachable!("HTTP describes objects only in words, so it is not asked"),
    })
}

fn token(token: &Value) -> Decoded<Value> {
    let created_at = instant(&token["created_at"])?;
    let expires_at = optional(&token["expires_at"], instant)?;
    let id = hexadecimal(text(&token["id"]))?;
    Ok(merge(token.clone(), json!({ "id": id, "created_at": created_at, "expires_at": expires_at })))
}

fn client(client: &Value) -> Decoded<Value> {
    Ok(merge(decode::client(client), json!({ "last_seen": 0 })))
}

fn state(message: &Value) -> Decoded<Value> {
    Ok(match text(&message["state"]) {
        "retrying" => json!({ "Retrying": { "at": instant(&message["retry_at"])? } }),
        state => json!(variant(state)),
    })
}

fn subscription(item: &Value) -> Decoded<Value> {
    Ok(merge(item.clone(), json!({ "subscriber": address(&item["subscriber"]), "subscriber_id": 0 })))
}

fn cursor(cursor: &Value) -> Decoded<Value> {
    let bookmark = bookmark(&cursor["bookmark"])?;
    let agrees = cursor["committed"] == bookmark.after.0 && cursor["lag"] == cursor["stats"]["ready"];
    require(agrees, "the fields of a cursor agree", cursor)?;
    Ok(merge(cursor.clone(), json!({ "bookmark": bookmark })))
}

fn scheduled(json: &Value) -> Decoded<Value> {
    let item = |it: &Value| {
        let due = instant(&it["deliver_at"])?;
        require(it["suspended"] == (due == Timestamp::MAX), "exactly the suspended messages are never due", it)?;
        Ok(json!({ "id": it["id"], "to": address(&it["to"]), "due": due }))
    };
    let next = optional(&json["next"], |next| {
        let (high, low) = text(next).split_at_checked(16).unwrap_or_default();
        Ok([hexadecimal(high)?, hexadecimal(low)?])
    })?;
    Ok(json!({ "items": each(&json["delayed"], item)?, "next": next }))
}

fn overview_item(listing: Listing, row: &Value) -> Decoded<Value> {
    require(row["depth"] == parse::<Stats>(&row["stats"])?.held(), "`depth` agrees with the statistics", row)?;
    let dead_letters = pick(row, "queue=dead_letter_queue messages=dead_letters");
    let (id, kind, details) = match listing {
        Listing::Queues => {
            let details = json!({
                "is_dead_letter_queue": row["dead_letter"],
                "dead_letters": dead_letters,
                "max_messages": row["max_messages"].as_u64().unwrap_or(u64::MAX),
                "max_bytes": row["max_bytes"].as_u64().unwrap_or(u64::MAX),
                "fullness_ppm": (parse::<f64>(&row["fullness"])? * 1e6).round() as u64,
            });
            (row["id"].clone(), "Queue", details)
        }
        Listing::Topics => (json!(0), "Topic", json!({ "slowest_cursor": optional(&row["slowest_cursor"], cursor)? })),
        Listing::Clients => {
            (row["registration"].clone(), "Client", json!({ "last_seen": 0, "dead_letters": dead_letters }))
        }
    };
    Ok(
        json!({ "name": row["name"], "id": id, "stats": row["stats"], "details": { kind: merge(row.clone(), details) } }),
    )
}
