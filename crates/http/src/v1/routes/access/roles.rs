//! Roles and their permissions.

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::{Caller, RequestError, RequestSession};
use restante_proto::security::access::{AccessAnswer, AccessChange, AccessQuery, ListChange, RoleInfo};
use restante_proto::security::permission::Permission;
use restante_proto::{ErrorCode, Name};

use super::{change, read};
use crate::v1::extract::{Json, RolePath};
use crate::v1::model::access::{CreateRoleRequest, PermissionsRequest, Roles, permissions};
use crate::v1::model::name;
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Lists the namespace's roles in name order, including the built-in `admin`, `app` and `monitor`. Needs `admin`.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/roles", tag = "roles", operation_id = "listRoles",
    params(
        ("after" = Option<String>, Query, description = "Return only names after this one.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of roles.", body = Roles),
    ),
))]
pub(super) async fn list(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let query = AccessQuery::Roles { after: query.name("after")?, limit: query.listing_limit()? };
    let AccessAnswer::Roles(page) = read(&caller.connect()?, query).await? else {
        return Err(Problem::unexpected_answer());
    };
    Ok(Reply::json(StatusCode::OK, &Roles { roles: page.items, more: page.more }))
}

/// Creates a role. Needs `admin`.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/roles", tag = "roles", operation_id = "createRole",
    request_body(content = CreateRoleRequest, content_type = "application/json"),
    responses(
        (status = 201, description = "The role was created.", body = RoleInfo),
        (status = 409, description = "`already_exists`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn create(
    Extension(caller): Extension<Caller>,
    Json(body, _permit): Json<CreateRoleRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let role = name("name", &body.name)?;
    let permissions = permissions(&body.permissions)?;
    change(&session, AccessChange::CreateRole { role: role.clone(), permissions }).await?;
    Ok(Reply::json(StatusCode::CREATED, &describe(&session, role).await.map_err(Problem::after_partial_success)?))
}

/// Returns a role. Needs `admin`.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/roles/{role}", tag = "roles", operation_id = "getRole",
    params(("role" = String, Path, description = "The role's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The role.", body = RoleInfo),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn get(Extension(caller): Extension<Caller>, RolePath(role): RolePath) -> Result<Reply, Problem> {
    Ok(Reply::json(StatusCode::OK, &describe(&caller.connect()?, role).await?))
}

async fn describe(session: &RequestSession, role: Name) -> Result<RoleInfo, Problem> {
    match read(session, AccessQuery::Role(role)).await? {
        AccessAnswer::Role(role) => Ok(role),
        _ => Err(Problem::unexpected_answer()),
    }
}

/// Replaces all permissions of a role. Needs `admin`. Idempotent.
#[cfg_attr(test, utoipa::path(
    patch, path = "/v1/roles/{role}", tag = "roles", operation_id = "updateRole",
    params(("role" = String, Path, description = "The role's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    request_body(content = PermissionsRequest, content_type = "application/json"),
    responses(
        (status = 204, description = "The role has exactly these permissions."),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`in_use`: the role is built in.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn update(
    Extension(caller): Extension<Caller>,
    RolePath(role): RolePath,
    Json(body, _permit): Json<PermissionsRequest>,
) -> Result<Reply, Problem> {
    change_permissions(&caller, role, ListChange::Replace(permissions(&body.permissions)?)).await
}

/// Adds permissions to a role. Needs `admin`. Idempotent.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/roles/{role}/grant", tag = "roles", operation_id = "grantPermissions",
    params(("role" = String, Path, description = "The role's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    request_body(content = PermissionsRequest, content_type = "application/json"),
    responses(
        (status = 204, description = "The role has these permissions."),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`in_use`: the role is built in.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn grant(
    Extension(caller): Extension<Caller>,
    RolePath(role): RolePath,
    Json(body, _permit): Json<PermissionsRequest>,
) -> Result<Reply, Problem> {
    change_permissions(&caller, role, ListChange::Add(permissions(&body.permissions)?)).await
}

/// Removes permissions from a role. Needs `admin`.
///
/// The open connections of users who lose a permission end within a second.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/roles/{role}/revoke", tag = "roles", operation_id = "revokePermissions",
    params(("role" = String, Path, description = "The role's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    request_body(content = PermissionsRequest, content_type = "application/json"),
    responses(
        (status = 204, description = "The permissions were removed."),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`in_use`: the role is built in; `not_granted`: it lacks one of the permissions, and none was removed.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn revoke(
    Extension(caller): Extension<Caller>,
    RolePath(role): RolePath,
    Json(body, _permit): Json<PermissionsRequest>,
) -> Result<Reply, Problem> {
    change_permissions(&caller, role, ListChange::Remove(permissions(&body.permissions)?)).await
}

async fn change_permissions(
    caller: &Caller,
    role: Name,
    permissions: ListChange<Permission>,
) -> Result<Reply, Problem> {
    match change(&caller.connect()?, AccessChange::UpdateRole { role, permissions }).await {
        Ok(()) => Ok(Reply::no_content()),
        // The permissions are well formed, so one that was to be removed is missing.
        Err(RequestError::Rejected(ErrorCode::InvalidSetting(detail))) => Err(Problem::conflict("not_granted", detail)),
        Err(failure) => Err(failure.into()),
    }
}

/// Deletes a role that no user has. Needs `admin`.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/roles/{role}", tag = "roles", operation_id = "deleteRole",
    params(("role" = String, Path, description = "The role's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 204, description = "The role was deleted."),
        (status = 404, description = "`not_found`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`in_use`: the role is built in, or a user has it.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn delete(Extension(caller): Extension<Caller>, RolePath(role): RolePath) -> Result<Reply, Problem> {
    change(&caller.connect()?, AccessChange::DeleteRole { role }).await?;
    Ok(Reply::no_content())
}
