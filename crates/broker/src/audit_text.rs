//! The target of audit events, and how they describe changes.

use std::fmt::Display;

use restante_proto::security::access::{AccessChange, ListChange, NamespaceQuota, TokenKind};

/// The `tracing` target of audit events.
pub const AUDIT_TARGET: &str = "audit";

/// Describes a change for the audit log, without the hashes in it.
pub(crate) fn describe(change: &AccessChange) -> String {
    match change {
        AccessChange::CreateUser { user, roles } => format!("create user {user} with roles {}", list(roles)),
        AccessChange::UpdateUser { user, roles, disabled } => {
            let roles = roles.as_ref().map(|roles| describe_list("roles", roles));
            let state = disabled.map(|disabled| if disabled { "disable" } else { "enable" }.to_owned());
            format!("update user {user}: {}", roles.into_iter().chain(state).collect::<Vec<_>>().join("; "))
        }
        AccessChange::ImportUser { user, roles, .. } => {
            format!("create user {user} with a password hash and roles {}", list(roles))
        }
        AccessChange::ImportPassword { user, .. } => format!("set the password hash of user {user}"),
        AccessChange::DeleteUser { user } => format!("delete user {user}"),
        AccessChange::CreateRole { role, permissions } => {
            format!("create role {role} with permissions {}", list(permissions))
        }
        AccessChange::UpdateRole { role, permissions } => {
            format!("update role {role}: {}", describe_list("permissions", permissions))
        }
        AccessChange::DeleteRole { role } => format!("delete role {role}"),
        AccessChange::RevokeToken { token } => format!("revoke token {token}"),
        AccessChange::CreateNamespace { namespace, quotas } => match quotas.as_slice() {
            [] => format!("create namespace {namespace}"),
            quotas => format!("create namespace {namespace}: {}", describe_quotas(quotas)),
        },
        AccessChange::UpdateNamespace { namespace, quotas } => {
            format!("update namespace {namespace}: {}", describe_quotas(quotas))
        }
        AccessChange::DeleteNamespace { namespace, with_contents } => {
            format!("delete namespace {namespace}{}", if *with_contents { " with its contents" } else { "" })
        }
        AccessChange::SetPasswordHash { user, hash: Some(_) } => format!("set the password of user {user}"),
        AccessChange::SetPasswordHash { user, hash: None } => format!("remove the password of user {user}"),
        AccessChange::AddToken { hash, kind, .. } => match kind {
            TokenKind::Api { user, .. } => format!("create token {} for user {user}", hash.id()),
            TokenKind::Session(_) => format!("create session {}", hash.id()),
            TokenKind::Ticket(_) => format!("create ticket {}", hash.id()),
        },
        AccessChange::InstallAdminToken { hash } => format!("install admin token {}", hash.id()),
    }
}

/// Describes a limit as `name=value`, or as `name=none` if there is no limit.
fn describe_limit(name: &str, limit: Option<u64>) -> String {
    limit.map_or_else(|| format!("{name}=none"), |limit| format!("{name}={limit}"))
}

fn describe_quotas(quotas: &[NamespaceQuota]) -> String {
    let describe = |quota: &NamespaceQuota| match *quota {
        NamespaceQuota::StorageBytes(limit) => describe_limit("storage_bytes", limit),
        NamespaceQuota::Connections(limit) => describe_limit("connections", limit),
        NamespaceQuota::MessagesPerSecond(limit) => describe_limit("messages_per_second", limit),
    };
    quotas.iter().map(describe).collect::<Vec<_>>().join(" ")
}

fn describe_list<T: Display>(what: &str, change: &ListChange<T>) -> String {
    match change {
        ListChange::Replace(items) => format!("set {what} {}", list(items)),
        ListChange::Add(items) => format!("add {what} {}", list(items)),
        ListChange::Remove(items) => format!("remove {what} {}", list(items)),
    }
}

fn list<T: Display>(items: &[T]) -> String {
    format!("[{}]", items.iter().map(T::to_string).collect::<Vec<_>>().join(", "))
}

#[cfg(test)]
mod tests {
    use restante_proto::Name;
    use restante_proto::security::auth::TokenHash;

    use super::*;

    #[test]
    fn descriptions_hold_no_hashes() {
        let user = Name::new("alice").unwrap();
        let hash = TokenHash([0xab; 32]);
        let password = AccessChange::SetPasswordHash { user: user.clone(), hash: Some("$argon2id$".to_owned()) };
        assert_eq!(describe(&password), "set the password of user alice");
        let kind = TokenKind::Api { user, description: String::new() };
        let token = AccessChange::AddToken { hash, kind, expires_at: None };
        assert_eq!(describe(&token), "create token abababababababab for user alice");
    }

    #[test]
    fn quotas_are_described_as_fields() {
        let quotas = vec![NamespaceQuota::StorageBytes(Some(1024)), NamespaceQuota::Connections(None)];
        let change = AccessChange::UpdateNamespace { namespace: Name::new("acme").unwrap(), quotas };
        assert_eq!(describe(&change), "update namespace acme: storage_bytes=1024 connections=none");
    }
}
