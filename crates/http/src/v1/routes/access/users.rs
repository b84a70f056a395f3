//! Users and their passwords.

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::{Caller, RequestError, RequestSession};
use restante_proto::security::access::{AccessAnswer, AccessChange, AccessQuery, AlsoDeleted, ListChange, UserInfo};
use restante_proto::{ErrorCode, Name};

use super::{change, new_request_id, read};
use crate::v1::extract::{Json, UserPath};
use crate::v1::model::access::{
    CreateUserRequest, PasswordHashRequest, PasswordRequest, UpdateUserRequest, Users, role_names,
};
use crate::v1::model::name;
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Lists the namespace's users in name order. Needs `admin`.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/users", tag = "users", operation_id = "listUsers",
    params(
        ("after" = Option<String>, Query, description = "Return only names after this one.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of users.", body = Users),
    ),
))]
pub(super) async fn list(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let query = AccessQuery::Users { after: query.name("after")?, limit: query.listing_limit()? };
    let AccessAnswer::Users(page) = read(&caller.connect()?, query).await? else {
        return Err(Problem::unexpected_answer());
    };
    Ok(Reply::json(StatusCode::OK, &Users { users: page.items, more: page.more }))
}

/// Creates a user, who has no token yet, and no password unless its hash is given. Needs `admin`.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/users", tag = "users", operation_id = "createUser",
    request_body(content = CreateUserRequest, content_type = "application/json"),
    responses(
        (status = 201, description = "The user was created.", body = UserInfo),
        (status = 404, description = "`not_found`: a role does not exist.", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`already_exists`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn create(
    Extension(caller): Extension<Caller>,
    Json(body, _permit): Json<CreateUserRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let user = name("name", &body.name)?;
    let roles = role_names(&body.roles)?;
    let creation = match body.password_hash {
        Some(hash) => AccessChange::ImportUser { user: user.clone(), roles, hash },
        None => AccessChange::CreateUser { user: user.clone(), roles },
    };
    change(&session, creation).await?;
    Ok(Reply::json(StatusCode::CREATED, &describe(&session, user).await.map_err(Problem::after_partial_success)?))
}

/// Returns a user.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/users/{user}", tag = "users", operation_id = "getUser",
    params(("user" = String, Path, description = "The user's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The user.", body = UserInfo),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn get(Extension(caller): Extension<Caller>, UserPath(user): UserPath) -> Result<Reply, Problem> {
    Ok(Reply::json(StatusCode::OK, &describe(&caller.connect()?, user).await?))
}

async fn describe(session: &RequestSession, user: Name) -> Result<UserInfo, Problem> {
    match read(session, AccessQuery::User(user)).await? {
        AccessAnswer::User(user) => Ok(user),
        _ => Err(Problem::unexpected_answer()),
    }
}

/// Replaces a user's roles, or disables or enables the user. Needs `admin`. Idempotent.
///
/// If the user loses a permission, its open connections end within a second.
#[cfg_attr(test, utoipa::path(
    patch, path = "/v1/users/{user}", tag = "users", operation_id = "updateUser",
    params(("user" = String, Path, description = "The user's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    request_body(content = UpdateUserRequest, content_type = "application/json"),
    responses(
        (status = 204, description = "The user was changed."),
        (status = 404, description = "`not_found`: the user or a role does not exist.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn update(
    Extension(caller): Extension<Caller>,
    UserPath(user): UserPath,
    Json(body, _permit): Json<UpdateUserRequest>,
) -> Result<Reply, Problem> {
    let roles = body.roles.as_deref().map(role_names).transpose()?.map(ListChange::Replace);
    change(&caller.connect()?, AccessChange::UpdateUser { user, roles, disabled: body.disabled }).await?;
    Ok(Reply::no_content())
}

/// Deletes a user with its tokens, and ends its connections. Needs `admin`.
///
/// If it is the last owner of a subscription, a binding or a schedule, hand its objects over first, or set `objects`. The delayed
/// messages that it has sent are still delivered, unless `delayed_messages` is set.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/users/{user}", tag = "users", operation_id = "deleteUser",
    params(
        ("user" = String, Path, description = "The user's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("objects" = Option<bool>, Query, description = "Also delete the subscriptions, bindings and schedules that have no other owner."),
        ("delayed_messages" = Option<bool>, Query, description = "Also cancel the delayed messages and jobs that it has sent."),
    ),
    responses(
        (status = 204, description = "The user was deleted."),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`in_use`: it is the last owner of a subscription, a binding or a schedule, and `objects` is not set.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn delete(
    Extension(caller): Extension<Caller>,
    UserPath(user): UserPath,
    query: Query,
) -> Result<Reply, Problem> {
    let also = AlsoDeleted { objects: query.flag("objects")?, delayed_messages: query.flag("delayed_messages")? };
    match change(&caller.connect()?, AccessChange::DeleteUser { user, also }).await {
        Ok(()) => Ok(Reply::no_content()),
        Err(RequestError::Rejected(ErrorCode::InUse { kind, reason })) if !also.objects => {
            Err(RequestError::Rejected(ErrorCode::InUse { kind, reason: format!("{reason}, with ?objects=true") })
                .into())
        }
        Err(failure) => Err(failure.into()),
    }
}

/// Sets a user's password, and ends the sessions and connections that used the old one. The tokens from `restante login` are
/// revoked, and the user's other tokens stay valid.
///
/// Needs `admin`, or the user's current password in `Authorization: Basic`.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/users/{user}/password", tag = "users", operation_id = "setPassword",
    params(("user" = String, Path, description = "The user's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    request_body(content = PasswordRequest, content_type = "application/json"),
    responses(
        (status = 204, description = "The password was set."),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn set_password(
    Extension(caller): Extension<Caller>,
    UserPath(user): UserPath,
    Json(body, _permit): Json<PasswordRequest>,
) -> Result<Reply, Problem> {
    caller.connect()?.set_password(new_request_id(), &user, Some(body.password()?)).await?;
    Ok(Reply::no_content())
}

/// Sets a user's password by its hash, and ends the sessions and connections that used the old one. Needs `admin`.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/users/{user}/password-hash", tag = "users", operation_id = "importPassword",
    params(("user" = String, Path, description = "The user's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    request_body(content = PasswordHashRequest, content_type = "application/json"),
    responses(
        (status = 204, description = "The password was set."),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn import_password(
    Extension(caller): Extension<Caller>,
    UserPath(user): UserPath,
    Json(body, _permit): Json<PasswordHashRequest>,
) -> Result<Reply, Problem> {
    change(&caller.connect()?, AccessChange::ImportPassword { user, hash: body.password_hash }).await?;
    Ok(Reply::no_content())
}

/// Removes a user's password, and revokes its tokens from `restante login`. Its other tokens stay valid. Idempotent.
///
/// Needs `admin`, or the user's current password in `Authorization: Basic`.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/users/{user}/password", tag = "users", operation_id = "removePassword",
    params(("user" = String, Path, description = "The user's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 204, description = "The user has no password."),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn remove_password(
    Extension(caller): Extension<Caller>,
    UserPath(user): UserPath,
) -> Result<Reply, Problem> {
    caller.connect()?.set_password(new_request_id(), &user, None).await?;
    Ok(Reply::no_content())
}
