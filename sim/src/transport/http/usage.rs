//! The routes under `/v1/usage`, with their ids of accounts and keys of objects.

use restante_proto::limits::usage::{AccountUser, ObjectKey, Resource, UsageQuery};
use serde_json::{Value, json};

use super::decode::{Decoded, each, malformed, pick, require, text};
use super::request::{Request, merge, route};

fn account_id(user: &Option<AccountUser>) -> String {
    let Some(AccountUser { name, id, is_foreign }) = user else { return "namespace".to_owned() };
    let id = id.map_or("jwt".to_owned(), |id| id.to_string());
    format!("{}{id}:{name}", if *is_foreign { "foreign:" } else { "" })
}

fn key_text(ObjectKey(number, name): &ObjectKey) -> String {
    name.as_ref().map_or(number.to_string(), |name| format!("{number}:{name}"))
}

pub(super) fn request(query: &UsageQuery) -> Request {
    match query {
        UsageQuery::Namespace => route!("GET /v1/usage"),
        UsageQuery::Accounts { after, limit } => {
            route!("GET /v1/usage/accounts").query(json!({ "after": after.as_ref().map(account_id), "limit": limit }))
        }
        UsageQuery::Objects { user, resource, after, limit } => route!("GET /v1/usage/objects")
            .query(json!({ "account": account_id(user), "kind": resource }))
            .query(json!({ "after": after.as_ref().map(key_text), "limit": limit })),
    }
}

pub(super) fn deletion(user: &Option<AccountUser>, resource: Resource, key: Option<&ObjectKey>) -> Request {
    route!("DELETE /v1/usage/objects")
        .query(json!({ "account": account_id(user), "kind": resource, "key": key.map(key_text) }))
}

/// Rebuilds the answer to `query` from its response.
pub(super) fn answer(query: &UsageQuery, json: &Value) -> Decoded<Value> {
    let page = |items: Vec<Value>| json!({ "items": items, "more": json["more"] });
    Ok(match query {
        UsageQuery::Namespace => json!({ "Namespace": json }),
        UsageQuery::Accounts { .. } => json!({ "Accounts": page(each(&json["accounts"], account)?) }),
        UsageQuery::Objects { .. } => json!({ "Objects": page(each(&json["objects"], object)?) }),
    })
}

fn account(row: &Value) -> Decoded<Value> {
    let number = text(&row["id"]).trim_start_matches("foreign:").split(':').next();
    let id = number.and_then(|number| number.parse::<u64>().ok()).filter(|_| row["external"] == false);
    let user = json!(row["user"].as_str().map(|name| json!({ "name": name, "id": id, "is_foreign": row["foreign"] })));
    require(row["id"] == account_id(&super::decode::parse(&user)?), "the id of an account names its user", row)?;
    Ok(merge(pick(row, "is_deleted=deleted usage suspended_objects suspended_messages"), json!({ "user": user })))
}

fn object(row: &Value) -> Decoded<Value> {
    let key = text(&row["key"]);
    let (number, name) = key.split_once(':').map_or((key, None), |(number, name)| (number, Some(name)));
    let number: u64 = number.parse().map_err(|_| malformed("a key starts with a number", row))?;
    Ok(merge(pick(row, "name detail bytes is_suspended=suspended"), json!({ "key": [number, name] })))
}
