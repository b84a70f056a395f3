//! The JSON types of users, roles, tokens and namespaces.

use restante_proto::security::access::{self, NamespaceInfo, NamespaceQuota, RoleInfo, UserInfo};
use restante_proto::security::auth::Secret;
use restante_proto::security::ownership::ShownObject;
use restante_proto::security::permission::Permission;
use restante_proto::{Name, Timestamp, limits};
use serde::{Deserialize, Serialize};

use super::{name, present};
use crate::v1::problem::Problem;

/// A page of users.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Users {
    /// The users, in name order.
    pub users: Vec<UserInfo>,
    /// Whether more follow. Pass the last name as `after` to get them.
    pub more: bool,
}

/// The name of a role.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(min_length = 1, max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", example = "app"))]
pub struct RoleName(String);

/// A request to create a user.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateUserRequest {
    /// The user's name.
    #[cfg_attr(
        test,
        schema(min_length = 1, max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", example = "alice")
    )]
    pub name: String,
    /// Its roles, which must exist. Without any, it may do nothing.
    #[serde(default)]
    #[cfg_attr(test, schema(max_items = 16))]
    pub roles: Vec<RoleName>,
    /// The hash of its password, from a Mosquitto password file: `$6$…`, `$7$…` or `$argon2id$…`.
    pub password_hash: Option<String>,
}

/// A change to a user. Omitted fields keep their values.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct UpdateUserRequest {
    /// Replaces its roles.
    #[cfg_attr(test, schema(max_items = 16))]
    pub roles: Option<Vec<RoleName>>,
    /// Whether it is locked out. Its password and tokens are kept.
    pub disabled: Option<bool>,
}

/// Parses the field `roles`.
pub fn role_names(roles: &[RoleName]) -> Result<Vec<Name>, Problem> {
    at_most("roles", roles.len(), limits::ROLES_PER_USER_MAX)?;
    roles.iter().map(|role| name("roles", &role.0)).collect()
}

/// A new password.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PasswordRequest {
    /// The password, of at least 8 characters and at most 1024 bytes.
    // Any value is deserialized, because serde's error for one of the wrong type would quote it.
    #[cfg_attr(test, schema(value_type = String, format = Password, min_length = 8, max_length = 1024, example = "correct horse battery"))]
    password: serde_json::Value,
}

impl PasswordRequest {
    pub fn password(&self) -> Result<Secret, Problem> {
        let min = limits::PASSWORD_BYTES_MIN;
        let password = self.password.as_str().filter(|password| password.chars().count() >= min);
        let password = password.ok_or_else(|| {
            Problem::invalid_field("password", format!("must be a string of at least {min} characters"))
        })?;
        check_size("password", password, limits::PASSWORD_BYTES_MAX).map(|()| Secret::new(password))
    }
}

/// A password that was hashed elsewhere.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PasswordHashRequest {
    /// The hash, from a Mosquitto password file: `$6$…`, `$7$…` or `$argon2id$…`.
    pub password_hash: String,
}

/// A page of roles.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Roles {
    /// The roles, in name order.
    pub roles: Vec<RoleInfo>,
    /// Whether more follow. Pass the last name as `after` to get them.
    pub more: bool,
}

/// `ACTION KIND:PATTERN`, such as `send queue:jobs`, or `monitor cluster`, or `admin`. The pattern of a client, a queue
/// or an exchange is a name, or a prefix followed by `*`. That of a topic is a filter. `${user}` stands for the user's name.
/// A queue or exchange pattern may also be `*` followed by a suffix.
/// `publish` and `subscribe` may follow `deny` or `fallback`, and may have `${client_id}` and an MQTT filter, as in
/// `deny publish mqtt:devices/${client_id}/#`. `keep sessions` and `silence denials` concern MQTT clients.
#[derive(Debug, Deserialize)]
#[cfg_attr(
    test,
    derive(utoipa::ToSchema),
    schema(
        pattern = "^(admin|monitor cluster|keep sessions|silence denials|((send|consume|manage|monitor) (client|queue)|(manage|monitor) topic|(publish|subscribe|manage|monitor) exchange|(fallback )?(deny )?(publish|subscribe) (topic|mqtt)):[^\\x00-\\x1f\\x7f-\\x9f]+)$",
        example = "send queue:jobs"
    )
)]
pub struct PermissionText(String);

/// Parses the permission in `field`.
pub fn permission(field: &str, text: &str) -> Result<Permission, Problem> {
    text.parse().map_err(|reason| Problem::invalid(format!("`{field}`: {reason}")).at(field))
}

/// Parses the field `permissions`.
pub fn permissions(texts: &[PermissionText]) -> Result<Vec<Permission>, Problem> {
    at_most("permissions", texts.len(), limits::PERMISSIONS_PER_ROLE_MAX)?;
    texts.iter().map(|text| permission("permissions", &text.0)).collect()
}

/// A request to create a role.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateRoleRequest {
    /// The role's name.
    #[cfg_attr(
        test,
        schema(min_length = 1, max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", example = "worker")
    )]
    pub name: String,
    /// Its permissions.
    #[serde(default)]
    #[cfg_attr(test, schema(max_items = 128))]
    pub permissions: Vec<PermissionText>,
}

/// Some permissions of a role.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct PermissionsRequest {
    /// The permissions.
    #[cfg_attr(test, schema(max_items = 128))]
    pub permissions: Vec<PermissionText>,
}

/// An API token, without its secret.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Token {
    /// The id by which to revoke it. It is not secret.
    pub id: String,
    /// The user that it authenticates.
    pub user: String,
    /// A note on what it is for.
    pub description: String,
    /// When it was created, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub created_at: String,
    /// When it stops being accepted, in RFC 3339. Absent if it does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(format = DateTime))]
    pub expires_at: Option<String>,
}

impl From<access::TokenInfo> for Token {
    fn from(token: access::TokenInfo) -> Self {
        Self {
            id: token.id.to_string(),
            user: token.user.to_string(),
            description: token.description,
            created_at: token.created_at.to_string(),
            expires_at: token.expires_at.map(|at| at.to_string()),
        }
    }
}

/// A page of API tokens.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Tokens {
    /// The tokens, by user and id.
    pub tokens: Vec<Token>,
    /// The `after` of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// A request to create an API token.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateTokenRequest {
    /// The user that it authenticates. Defaults to the caller.
    #[cfg_attr(
        test,
        schema(min_length = 1, max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", example = "alice")
    )]
    pub user: Option<String>,
    /// A note on what it is for, of at most 255 bytes.
    #[serde(default)]
    #[cfg_attr(test, schema(max_length = 255, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]*$", example = "billing service"))]
    description: String,
    /// When it stops being accepted, in RFC 3339. By default it does not expire.
    #[cfg_attr(test, schema(format = DateTime))]
    expires_at: Option<String>,
}

impl CreateTokenRequest {
    pub fn description(&self) -> Result<String, Problem> {
        if self.description.chars().any(char::is_control) {
            return Err(Problem::invalid_field("description", "must not have control characters"));
        }
        check_size("description", &self.description, limits::DESCRIPTION_BYTES_MAX).map(|()| self.description.clone())
    }

    pub fn expires_at(&self) -> Result<Option<Timestamp>, Problem> {
        let parsed = self.expires_at.as_deref().map(str::parse::<Timestamp>).transpose();
        parsed.map_err(|reason| Problem::invalid(format!("`expires_at`: {reason}")).at("expires_at"))
    }
}

/// A new API token.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct CreatedToken {
    /// The secret, for `Authorization: Bearer`. The cluster stores only its hash, and cannot show it again.
    pub token: String,
    /// The id by which to revoke it. It is not secret.
    pub id: String,
    /// The user that it authenticates.
    pub user: String,
    /// When it stops being accepted, in RFC 3339. Absent if it does not expire.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(format = DateTime))]
    pub expires_at: Option<String>,
}

/// A short-lived credential for the URL of an event stream or a WebSocket.
#[derive(Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Ticket {
    /// The value for the query parameter `ticket`.
    pub ticket: String,
    /// When it stops opening connections, in RFC 3339. Open ones continue.
    #[cfg_attr(test, schema(format = DateTime))]
    pub expires_at: String,
}

/// The result of a permission check.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PermissionCheck {
    /// Whether the user has the permission.
    pub allowed: bool,
}

/// A change to the limits of a namespace. `null` means no limit. Omitted fields keep their values.
#[derive(Debug, Default, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct NamespaceQuotaChanges {
    /// Sends, registrations and new queues are rejected while `stored_bytes` is at least this.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>, minimum = 1))]
    storage_bytes: Option<Option<u64>>,
    /// Maximum number of connections to each server.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>, minimum = 1))]
    connections: Option<Option<u64>>,
    /// Maximum rate of sends and publishes through each server.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>, minimum = 1))]
    messages_per_second: Option<Option<u64>>,
}

impl NamespaceQuotaChanges {
    pub fn changes(&self) -> Vec<NamespaceQuota> {
        let changes = [
            self.storage_bytes.map(NamespaceQuota::StorageBytes),
            self.connections.map(NamespaceQuota::Connections),
            self.messages_per_second.map(NamespaceQuota::MessagesPerSecond),
        ];
        changes.into_iter().flatten().collect()
    }
}

/// A request to create a namespace.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct CreateNamespaceRequest {
    /// The namespace's name.
    #[cfg_attr(test, schema(min_length = 1, max_length = 64, pattern = "^[A-Za-z0-9._-]{1,64}$", example = "shop"))]
    pub name: String,
    #[serde(default)]
    pub quotas: NamespaceQuotaChanges,
}

/// A change to the settings of a namespace.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"crosses_topics": true}))))]
#[serde(deny_unknown_fields)]
pub struct UpdateNamespaceRequest {
    /// Whether its topics and the bindings of the exchange `amq.topic` get each other's messages.
    pub crosses_topics: bool,
}

/// A page of the objects that a user owns.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct SharedObjects {
    /// The objects, by kind and name.
    pub objects: Vec<ShownObject>,
    /// The `after` of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<String>,
}

/// A request to hand over the objects of a user.
#[derive(Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"to": "billing"}))))]
#[serde(deny_unknown_fields)]
pub struct HandOverRequest {
    /// The user who takes them.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub to: String,
}

/// The result of a hand-over.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct HandedOver {
    /// Number of objects.
    pub objects: u64,
}

/// A page of namespaces.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Namespaces {
    /// The namespaces, in name order.
    pub namespaces: Vec<NamespaceInfo>,
    /// Whether more follow. Pass the last name as `after` to get them.
    pub more: bool,
}

fn at_most(field: &str, count: usize, max: usize) -> Result<(), Problem> {
    if count > max { Err(Problem::invalid_field(field, format!("may have at most {max} items"))) } else { Ok(()) }
}

/// Fails with 413 if only the size in bytes is wrong, which the schema cannot state, and otherwise with 400.
fn check_size(field: &str, text: &str, bytes_max: usize) -> Result<(), Problem> {
    if text.len() <= bytes_max {
        return Ok(());
    }
    let detail = format!("`{field}` may have at most {bytes_max} bytes");
    Err(if text.chars().count() > bytes_max { Problem::invalid(detail) } else { Problem::too_large(detail) }.at(field))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::model::parse;

    #[test]
    fn rejected_password_is_not_quoted() {
        for password in ["12345678", r#""12345""#, &format!(r#""{}""#, "12345".repeat(300))] {
            let request: PasswordRequest = parse(&format!(r#"{{"password": {password}}}"#)).unwrap();
            assert!(!request.password().unwrap_err().detail.contains("12345"));
        }
    }

    #[test]
    fn null_removes_a_quota_and_omitting_keeps_it() {
        let quotas: NamespaceQuotaChanges = parse(r#"{"storage_bytes": null, "connections": 5}"#).unwrap();
        assert_eq!(quotas.changes(), [NamespaceQuota::StorageBytes(None), NamespaceQuota::Connections(Some(5))]);
    }
}
