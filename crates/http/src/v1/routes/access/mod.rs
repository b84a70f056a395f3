//! Users, roles, tokens, namespaces and the caller's own login.

#[cfg(test)]
mod document;
mod login;
mod namespaces;
mod objects;
mod roles;
mod tokens;
mod users;

use std::time::Duration;

use axum::Router;
use restante_broker::{RequestError, RequestSession};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::{Answer, Query};
use restante_proto::security::access::{AccessAnswer, AccessChange, AccessQuery};

#[cfg(test)]
pub(super) use self::document::complete_document;
use crate::v1::handler::{Routes, delete, get, patch, post, put};
use crate::v1::problem::Problem;

pub(super) fn routes() -> Router {
    Routes::default()
        .route("/v1/auth/identity", get(login::identity))
        .route("/v1/auth/check", get(login::check))
        .route("/v1/auth/tickets", post(login::create_ticket))
        .route("/v1/auth/session", post(login::log_in).delete(login::log_out))
        .route("/v1/users", get(users::list).post(users::create))
        .route("/v1/users/{user}", get(users::get).patch(users::update).delete(users::delete))
        .route("/v1/users/{user}/password", put(users::set_password).delete(users::remove_password))
        .route("/v1/users/{user}/password-hash", put(users::import_password))
        .route("/v1/users/{user}/objects", get(objects::list))
        .route("/v1/users/{user}/hand-over", post(objects::hand_over))
        .route("/v1/roles", get(roles::list).post(roles::create))
        .route("/v1/roles/{role}", get(roles::get).patch(roles::update).delete(roles::delete))
        .route("/v1/roles/{role}/grant", post(roles::grant))
        .route("/v1/roles/{role}/revoke", post(roles::revoke))
        .route("/v1/tokens", get(tokens::list).post(tokens::create))
        .route("/v1/tokens/{id}", delete(tokens::revoke))
        .route("/v1/namespaces", get(namespaces::list).post(namespaces::create))
        .route("/v1/namespaces/{namespace}", get(namespaces::get).patch(namespaces::update).delete(namespaces::delete))
        .route("/v1/namespaces/{namespace}/quotas", patch(namespaces::set_quotas))
        .into_router()
}

async fn read(session: &RequestSession, query: AccessQuery) -> Result<AccessAnswer, Problem> {
    match session.query(&Query::Access(query), Duration::ZERO).await?.answer {
        Answer::Access(answer) => Ok(answer),
        _ => Err(Problem::unexpected_answer()),
    }
}

async fn change(session: &RequestSession, change: AccessChange) -> Result<(), RequestError> {
    session.operate(Operation::Access(change)).await.map(drop)
}

fn new_request_id() -> restante_proto::RequestId {
    rand::RngExt::random(&mut restante_runtime::rng())
}
