//! What a namespace and its users store, and the status of a namespace.

use restante_proto::Name;
use restante_proto::limits::usage::{self, AccountUsage, AccountUser, ObjectKey, Usage};
use restante_proto::monitoring::cluster;
use serde::Serialize;

/// The id of the account that has no user.
const NAMESPACE_ACCOUNT: &str = "namespace";
/// Starts the account id of an administrator of the cluster from another namespace.
const FOREIGN_PREFIX: &str = "foreign:";

/// What one user, or the namespace itself, stores.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Account {
    /// Identifies the account in `/v1/usage/objects`, and for paging.
    id: String,
    /// Its user. Null for the namespace's own account, which holds users, roles, tokens, the subscriptions of shared
    /// groups, and whatever was created while authentication was off.
    user: Option<String>,
    /// Whether the user belongs to an identity provider.
    external: bool,
    /// Whether the user is an administrator of the cluster from another namespace.
    foreign: bool,
    /// Whether the user was deleted.
    deleted: bool,
    /// What the account holds. Its limits are null unless it is held to a user's share.
    usage: Usage,
    /// Number of its subscriptions and dead-letter routes that lack a permission.
    suspended_objects: u64,
    /// Number of due messages that are held back because the user has lost the permission to send them.
    suspended_messages: u64,
}

impl From<&AccountUsage> for Account {
    fn from(account: &AccountUsage) -> Self {
        let user = account.user.as_ref();
        Self {
            id: account_id(user),
            user: user.map(|user| user.name.to_string()),
            external: user.is_some_and(|user| user.id.is_none()),
            foreign: user.is_some_and(|user| user.is_foreign),
            deleted: account.is_deleted,
            usage: account.usage.clone(),
            suspended_objects: account.suspended_objects,
            suspended_messages: account.suspended_messages,
        }
    }
}

/// A page of accounts.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Accounts {
    /// The namespace's own account, and then the users by name.
    pub accounts: Vec<Account>,
    /// Whether more accounts follow.
    pub more: bool,
}

/// One object of an account.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct StoredObject {
    /// Identifies it among those of its kind and account, for paging and deleting.
    key: String,
    /// Its name, or that of the client, queue, topic or user that it belongs to.
    name: String,
    /// The filter of a subscription, the name of a cursor, or the target of a dead-letter route.
    detail: Option<String>,
    /// What it counts against storage quotas, in bytes.
    bytes: u64,
    /// Whether it has no effect, because its user lacks a permission.
    suspended: bool,
}

impl From<&usage::StoredObject> for StoredObject {
    fn from(object: &usage::StoredObject) -> Self {
        Self {
            key: key_text(&object.key),
            name: object.name.to_string(),
            detail: object.detail.as_ref().map(Name::to_string),
            bytes: object.bytes,
            suspended: object.is_suspended,
        }
    }
}

/// A page of objects.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct StoredObjects {
    /// The objects.
    pub objects: Vec<StoredObject>,
    /// Whether more objects follow.
    pub more: bool,
}

/// The result of deleting objects.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DeletedObjects {
    /// Number of objects that were deleted.
    pub removed: u64,
}

/// The health of one namespace.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct NamespaceStatus {
    /// The namespace's name.
    namespace: String,
    /// `healthy`, or `degraded` if there is a problem of severity `warning`.
    #[cfg_attr(test, schema(value_type = String))]
    health: &'static str,
    /// One sentence that explains the health.
    headline: String,
    /// The problems of its queues, inboxes and cursors, the limits that are at least 90% used, and whatever is suspended.
    problems: Vec<cluster::Problem>,
    /// What counts against the namespace's storage quota, in bytes.
    stored_bytes: u64,
}

impl From<&cluster::NamespaceStatus> for NamespaceStatus {
    fn from(status: &cluster::NamespaceStatus) -> Self {
        Self {
            namespace: status.namespace.to_string(),
            health: status.health.name(),
            headline: status.headline.clone(),
            problems: status.problems.clone(),
            stored_bytes: status.stored_bytes,
        }
    }
}

/// Writes `namespace`, `ID:NAME` or `jwt:NAME`. The last two may follow [`FOREIGN_PREFIX`].
fn account_id(user: Option<&AccountUser>) -> String {
    let Some(AccountUser { name, id, is_foreign }) = user else { return NAMESPACE_ACCOUNT.to_owned() };
    let id = id.map_or_else(|| "jwt".to_owned(), |id| id.to_string());
    format!("{}{id}:{name}", if *is_foreign { FOREIGN_PREFIX } else { "" })
}

/// The inverse of [`account_id`].
pub fn parse_account_id(text: &str) -> Option<Option<AccountUser>> {
    if text == NAMESPACE_ACCOUNT {
        return Some(None);
    }
    let foreign = text.strip_prefix(FOREIGN_PREFIX);
    let (id, name) = foreign.unwrap_or(text).split_once(':')?;
    let id = if id == "jwt" { None } else { Some(id.parse().ok()?) };
    Some(Some(AccountUser { name: Name::new(name).ok()?, id, is_foreign: foreign.is_some() }))
}

fn key_text(ObjectKey(number, name): &ObjectKey) -> String {
    name.as_ref().map_or_else(|| number.to_string(), |name| format!("{number}:{name}"))
}

/// The inverse of [`key_text`].
pub fn parse_key(text: &str) -> Option<ObjectKey> {
    Some(match text.split_once(':') {
        Some((number, name)) => ObjectKey(number.parse().ok()?, Some(Name::of_any_kind(name).ok()?)),
        None => ObjectKey(text.parse().ok()?, None),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn account_ids_and_keys_round_trip() {
        let name = Name::new("foreign:jwt:namespace").unwrap();
        let user = |id, is_foreign| Some(AccountUser { name: name.clone(), id, is_foreign });
        for user in [None, user(None, false), user(None, true), user(Some(0), false), user(Some(u64::MAX), true)] {
            assert_eq!(parse_account_id(&account_id(user.as_ref())), Some(user));
        }
        for key in [ObjectKey(u64::MAX, None), ObjectKey(0, Some(name))] {
            assert_eq!(parse_key(&key_text(&key)), Some(key));
        }
        for text in ["", "alice", "7:", ":alice"] {
            assert_eq!((parse_account_id(text), parse_key(text)), (None, None), "{text}");
        }
    }
}
