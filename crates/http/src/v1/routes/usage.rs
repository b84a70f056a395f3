//! What a namespace and its users store, and deleting it.

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::Caller;
#[cfg(test)]
use restante_proto::limits::usage::Usage;
use restante_proto::limits::usage::{AccountUser, ObjectKey, Resource, UsageAnswer, UsageQuery};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query;

use super::answers::{ask, step};
use crate::v1::model::usage::{Accounts, DeletedObjects, NamespaceStatus, StoredObjects, parse_account_id, parse_key};
use crate::v1::problem::Problem;
use crate::v1::query::{Query, QueryError};
use crate::v1::reply::Reply;

/// Returns what the namespace stores, by kind of object.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/usage", tag = "usage", operation_id = "getUsage",
    responses((status = 200, description = "The sums over all accounts of the namespace.", body = Usage)),
))]
pub(super) async fn get(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    match read(&caller, UsageQuery::Namespace).await? {
        UsageAnswer::Namespace(usage) => Ok(Reply::json(StatusCode::OK, &usage)),
        _ => Err(Problem::unexpected_answer()),
    }
}

/// Lists what each user stores. Only an administrator sees other accounts than its own.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/usage/accounts", tag = "usage", operation_id = "listAccounts",
    params(
        ("after" = Option<String>, Query, description = "The `id` of the last account of the previous page.", pattern = "^(namespace|(foreign:)?(jwt|[0-9]+):.+)$"),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100. A page has at most 256 accounts.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of accounts.", body = Accounts),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn accounts(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let list = UsageQuery::Accounts { after: account(&query, "after")?, limit: query.listing_limit()? };
    let UsageAnswer::Accounts(page) = read(&caller, list).await? else { return Err(Problem::unexpected_answer()) };
    let accounts = page.items.iter().map(Into::into).collect();
    Ok(Reply::json(StatusCode::OK, &Accounts { accounts, more: page.more }))
}

/// Lists the objects of one kind and account. `/v1/delayed` lists delayed messages instead, and the results of
/// operations are not listed.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/usage/objects", tag = "usage", operation_id = "listObjects",
    params(
        ("account" = String, Query, description = "The `id` of an account.", pattern = "^(namespace|(foreign:)?(jwt|[0-9]+):.+)$"),
        ("kind" = Resource, Query, description = "The kind of object."),
        ("after" = Option<String>, Query, description = "The `key` of the last object of the previous page.", pattern = "^[0-9]+(:.+)?$"),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of objects.", body = StoredObjects),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn objects(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let (user, resource) = selection(&query)?;
    let list = UsageQuery::Objects { user, resource, after: key(&query, "after")?, limit: query.listing_limit()? };
    let UsageAnswer::Objects(page) = read(&caller, list).await? else { return Err(Problem::unexpected_answer()) };
    let objects = page.items.iter().map(Into::into).collect();
    Ok(Reply::json(StatusCode::OK, &StoredObjects { objects, more: page.more }))
}

/// Deletes one or all objects of one kind and account, with their messages. Needs `admin`. Users, roles and tokens are
/// deleted by their own routes.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/usage/objects", tag = "usage", operation_id = "deleteObjects",
    params(
        ("account" = String, Query, description = "The `id` of an account.", pattern = "^(namespace|(foreign:)?(jwt|[0-9]+):.+)$"),
        ("kind" = Resource, Query, description = "The kind of object."),
        ("key" = Option<String>, Query, description = "Delete only the object with this `key`.", pattern = "^[0-9]+(:.+)?$"),
    ),
    responses(
        (status = 200, description = "The objects were deleted.", body = DeletedObjects),
        (status = 400, description = "Invalid query, or a kind that cannot be deleted here.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Some of the objects may have been deleted.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn delete(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let (user, resource) = selection(&query)?;
    let key = key(&query, "key")?;
    let mut removed = 0;
    let mut is_first = true;
    let mut as_of = None;
    loop {
        let operation = Operation::DeleteObjects { user: user.clone(), resource, key: key.clone(), as_of };
        let Outcome::Removed { messages, more, as_of: began } = step(&caller, operation, is_first).await? else {
            return Err(Problem::unexpected_answer());
        };
        removed += messages;
        if !more {
            return Ok(Reply::json(StatusCode::OK, &DeletedObjects { removed }));
        }
        is_first = false;
        as_of = began;
    }
}

/// Returns the health of the namespace: the limits that are nearly reached, and whatever is suspended. Only an
/// administrator sees the problems of other users.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/status/namespace", tag = "usage", operation_id = "getNamespaceStatus",
    responses((status = 200, description = "The namespace's health and problems.", body = NamespaceStatus)),
))]
pub(super) async fn status(Extension(caller): Extension<Caller>) -> Result<Reply, Problem> {
    let status = ask!(caller.connect()?, NamespaceStatus, query::Query::NamespaceStatus)?;
    Ok(Reply::json(StatusCode::OK, &NamespaceStatus::from(&status)))
}

async fn read(caller: &Caller, query: UsageQuery) -> Result<UsageAnswer, Problem> {
    ask!(caller.connect()?, Usage, query::Query::Usage(query))
}

/// Returns the required parameters `account` and `kind`.
fn selection(query: &Query) -> Result<(Option<AccountUser>, Resource), QueryError> {
    let user = account(query, "account")?.ok_or(QueryError::Missing("account"))?;
    let name = query.choice("kind", &Resource::ALL.map(Resource::name))?;
    let kind = Resource::ALL.into_iter().find(|kind| Some(kind.name()) == name);
    Ok((user, kind.ok_or(QueryError::Missing("kind"))?))
}

fn account(query: &Query, name: &'static str) -> Result<Option<Option<AccountUser>>, QueryError> {
    let invalid = QueryError::Value { name, what: "an `id` from /v1/usage/accounts" };
    query.exact_text(name)?.map(|text| parse_account_id(text).ok_or(invalid)).transpose()
}

fn key(query: &Query, name: &'static str) -> Result<Option<ObjectKey>, QueryError> {
    let invalid = QueryError::Value { name, what: "a `key` from /v1/usage/objects" };
    query.exact_text(name)?.map(|text| parse_key(text).ok_or(invalid)).transpose()
}
