//! API tokens.

use axum::Extension;
use axum::http::StatusCode;
use rand::RngExt as _;
use restante_broker::Caller;
use restante_proto::Name;
use restante_proto::security::access::{AccessAnswer, AccessChange, AccessQuery};
use restante_proto::security::auth::{Secret, TokenId};
use restante_runtime as runtime;

use super::{change, new_request_id, read};
use crate::v1::extract::{OptionalJson, TokenPath};
use crate::v1::model::access::{CreateTokenRequest, CreatedToken, Token, Tokens};
use crate::v1::model::name;
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Lists API tokens by user and id, without their secrets. Without `admin`, a user sees only its own.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/tokens", tag = "tokens", operation_id = "listTokens",
    params(
        ("user" = Option<String>, Query, description = "Return only the tokens of this user.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("after" = Option<String>, Query, description = "The `next` of the previous page.", pattern = "^[0-9a-fA-F]{16}:[^\\x00-\\x1f\\x7f-\\x9f]{1,255}$"),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of tokens.", body = Tokens),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn list(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let after = query.exact_text("after")?.map(parse_cursor).transpose()?;
    let query = AccessQuery::Tokens { user: query.name("user")?, after, limit: query.listing_limit()? };
    let AccessAnswer::Tokens(page) = read(&caller.connect()?, query).await? else {
        return Err(Problem::unexpected_answer());
    };
    let next = page.items.last().filter(|_| page.more).map(|last| format!("{}:{}", last.id, last.user));
    Ok(Reply::json(StatusCode::OK, &Tokens { tokens: page.items.into_iter().map(Token::from).collect(), next }))
}

fn parse_cursor(text: &str) -> Result<(Name, TokenId), Problem> {
    let parts = text.split_once(':').and_then(|(id, user)| Some((id.parse().ok()?, user)));
    let (id, user) = parts.ok_or_else(|| Problem::invalid_field("after", "must be the `next` of a page"))?;
    Ok((name("after", user)?, id))
}

fn user_of(caller: &Caller) -> Option<Name> {
    caller.grants().actor().subject.as_ref().map(|subject| subject.name.clone())
}

/// Creates an API token. Its secret is in this response only.
///
/// Needs `admin`, or the user's own password or client certificate. A retry creates another token, so after a 504 list the
/// user's tokens and revoke the one whose secret was lost.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/tokens", tag = "tokens", operation_id = "createToken",
    request_body(content = Option<CreateTokenRequest>, content_type = "application/json"),
    responses(
        (status = 201, description = "The token was created.", body = CreatedToken),
        (status = 404, description = "`not_found`: the user does not exist.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`expired`: `expires_at` has passed; `authentication_off`: there is no caller to default to.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn create(
    Extension(caller): Extension<Caller>,
    OptionalJson(body, _permit): OptionalJson<CreateTokenRequest>,
) -> Result<Reply, Problem> {
    let description = body.description()?;
    let expires_at = body.expires_at()?;
    let user = body.user.as_deref().map(|user| name("user", user)).transpose()?.or_else(|| user_of(&caller));
    let user = user.ok_or_else(|| Problem::conflict("authentication_off", "authentication is off, so give `user`"))?;
    if let Some(at) = expires_at.filter(|at| at.0 <= runtime::unix_millis()) {
        return Err(Problem::conflict("expired", format!("`expires_at` is in the past: {at}")));
    }
    let token = Secret::token(runtime::rng().random());
    let id = caller.connect()?.create_token(new_request_id(), &user, &token, description, expires_at).await?;
    let token = token.expose().to_owned();
    let expires_at = expires_at.map(|at| at.to_string());
    Ok(Reply::json(
        StatusCode::CREATED,
        &CreatedToken { token, id: id.to_string(), user: user.to_string(), expires_at },
    ))
}

/// Revokes an API token. The connections, sessions and tickets that came from it end within a second.
///
/// Needs `admin`, unless the token is the caller's own.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/tokens/{id}", tag = "tokens", operation_id = "revokeToken",
    params(("id" = String, Path, description = "The token's id, not its secret.", pattern = "^[0-9a-fA-F]{16}$")),
    responses(
        (status = 204, description = "The token was revoked."),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn revoke(
    Extension(caller): Extension<Caller>,
    TokenPath(token): TokenPath,
) -> Result<Reply, Problem> {
    change(&caller.connect()?, AccessChange::RevokeToken { token }).await?;
    Ok(Reply::no_content())
}
