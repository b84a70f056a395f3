//! A naive model of users and permissions. It shares no code with the servers' check: it matches single names against
//! the text of each permission, and tests a filter by the topics that it matches.

use std::collections::{BTreeMap, BTreeSet};

use restante_proto::access::NamespaceQuotas;
use restante_proto::permission::Kind;

use crate::history::{Attempt, Change, Resource};

/// The topics by which a filter is judged. For every filter and pattern of the workload that differ, one of these tells
/// them apart.
const TOPICS: [&str; 7] = ["news.ann", "news.bob", "news.other", "news.ann.x", "news.other.x", "other.ann", "log"];

/// A namespace and the name of one of its users or roles.
pub(super) type Key = (&'static str, &'static str);

#[derive(Debug, Clone, Default)]
pub(super) struct Model {
    roles: BTreeMap<Key, BTreeSet<&'static str>>,
    users: BTreeMap<Key, Vec<&'static str>>,
    disabled: BTreeSet<Key>,
    /// The user of each credential, and whether it is a password.
    credentials: BTreeMap<u64, (Key, bool)>,
    /// The namespaces that have a quota.
    limited: BTreeSet<&'static str>,
}

/// Whether a topic filter matches a topic.
pub(super) fn matches(filter: &str, topic: &str) -> bool {
    match (filter.split_once('.'), topic.split_once('.')) {
        _ if filter == ">" => true,
        (Some((level, filter)), Some((first, topic))) => matches(level, first) && matches(filter, topic),
        (None, None) => filter == "*" || filter == topic,
        _ => false,
    }
}

impl Model {
    /// Applies the change with this number.
    pub fn apply(&mut self, number: u64, namespace: &'static str, change: &Change) {
        match change.clone() {
            Change::CreateNamespace | Change::Create(_) => {}
            Change::DeleteNamespace => self.credentials.retain(|_, ((of, _), _)| *of != namespace),
            Change::SetQuotas(quotas) if quotas == NamespaceQuotas::default() => _ = self.limited.remove(namespace),
            Change::SetQuotas(_) => _ = self.limited.insert(namespace),
            Change::CreateRole(role, all) => _ = self.roles.insert((namespace, role), all.into_iter().collect()),
            Change::Grant(role, permission) => _ = self.roles.entry((namespace, role)).or_default().insert(permission),
            Change::Revoke(role, permission) => _ = self.roles.entry((namespace, role)).or_default().remove(permission),
            Change::CreateUser(user, roles) | Change::SetRoles(user, roles) => {
                self.users.insert((namespace, user), roles);
            }
            Change::SetDisabled(user, true) => _ = self.disabled.insert((namespace, user)),
            Change::SetDisabled(user, false) => _ = self.disabled.remove(&(namespace, user)),
            Change::DeleteUser(user) => {
                self.users.remove(&(namespace, user));
                self.disabled.remove(&(namespace, user));
                self.credentials.retain(|_, (of, _)| *of != (namespace, user));
            }
            Change::SetPassword(user) => {
                self.credentials.retain(|_, credential| *credential != ((namespace, user), true));
                self.credentials.insert(number, ((namespace, user), true));
            }
            Change::CreateToken(user, _) => _ = self.credentials.insert(number, ((namespace, user), false)),
            Change::RevokeToken(token) => _ = self.credentials.remove(&token),
        }
    }

    /// Whether a credential is valid, unless it has expired.
    pub fn accepts(&self, credential: u64) -> bool {
        self.credentials.get(&credential).is_some_and(|(user, _)| !self.disabled.contains(user))
    }

    pub fn is_limited(&self, namespace: &str) -> bool {
        self.limited.contains(namespace)
    }

    fn roles_of(&self, user: Key) -> impl Iterator<Item = &'static str> {
        self.users.get(&user).filter(|_| !self.disabled.contains(&user)).into_iter().flatten().copied()
    }

    fn is_admin(&self, user: Key) -> bool {
        self.roles_of(user).any(|role| role == "admin")
    }

    fn permissions(&self, user: Key) -> impl Iterator<Item = String> {
        let permissions = self.roles_of(user).filter_map(move |role| self.roles.get(&(user.0, role))).flatten();
        permissions.map(move |permission| permission.replace("${user}", user.1))
    }

    /// Whether `user` may do `action` on a resource.
    pub fn may(&self, user: Key, action: &str, Resource(kind, name): &Resource) -> bool {
        let name = name.trim_end_matches(".dlq");
        let allows = |permission: String| {
            let Some((held, pattern)) = permission.split_once(&format!(" {}:", kind.name())) else { return false };
            let is_match = match pattern.strip_suffix('*') {
                _ if *kind == Kind::Topic => matches(pattern, name),
                Some(prefix) => name.starts_with(prefix),
                None => name == pattern,
            };
            is_match && (held == action || (action == "monitor" && !["send", "publish"].contains(&held)))
        };
        self.is_admin(user) || self.permissions(user).any(allows)
    }

    /// Whether `user` has every permission that an attempt needs.
    pub fn permits(&self, user: Key, attempt: &Attempt) -> bool {
        let may = |action: &str, resource: &Resource| self.may(user, action, resource);
        let on_client = |action: &str, name: &str| may(action, &Resource(Kind::Client, name.to_owned()));
        let may_send_as = |name: &str| name == "anonymous" || on_client("manage", name);
        match attempt {
            Attempt::LogIn | Attempt::List(_) | Attempt::Stay(None) | Attempt::UseOwn(_) => true,
            Attempt::UseForeign(_) => false,
            Attempt::Enter(namespace) => *namespace == user.0,
            Attempt::SendAs(name) => may_send_as(name),
            Attempt::Send { from, to, reply_to } => {
                may_send_as(from)
                    && may(if to.0 == Kind::Topic { "publish" } else { "send" }, to)
                    && reply_to.is_none_or(|client| on_client("send", client) || on_client("manage", client))
            }
            Attempt::Create(resource) | Attempt::Delete(resource) => may("manage", resource),
            Attempt::Describe(resource) => may("monitor", resource),
            Attempt::Read(resource) | Attempt::Consume(resource) | Attempt::Stay(Some(resource)) => {
                may(if resource.0 == Kind::Topic { "subscribe" } else { "consume" }, resource)
            }
            Attempt::Subscribe(subscriber, filter) => {
                let mut topics = TOPICS.into_iter().filter(|topic| matches(filter, topic));
                may("manage", subscriber) && topics.all(|topic| may("subscribe", &Resource(Kind::Topic, topic.into())))
            }
            Attempt::DeadLetterTo(source, target) | Attempt::Redrive(source, target) => {
                may("manage", source) && may("consume", source) && may("send", target)
            }
            Attempt::Status => user.0 == "default" && self.permissions(user).any(|held| held == "monitor cluster"),
            Attempt::Administer => self.is_admin(user),
        }
    }
}
