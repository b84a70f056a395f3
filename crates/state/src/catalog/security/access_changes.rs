//! Applies [`AccessChange`]s.

use std::collections::BTreeSet;
use std::fmt::Display;

use restante_proto::limits::{
    NAMESPACES_MAX, OBJECT_COST_BYTES, PERMISSIONS_PER_ROLE_MAX, ROLES_PER_USER_MAX, TOKENS_PER_USER_MAX, USERS_MAX,
};
use restante_proto::security::access::{ADMIN, AccessChange, ListChange, NamespaceQuota, NamespaceQuotas, TokenKind};
use restante_proto::security::auth::{TokenHash, TokenId};
use restante_proto::security::permission::Permission;
use restante_proto::{AccessKind, ErrorCode, Id, Name, NameKind, NamespaceId, Timestamp};

use super::access::{
    AccessKey, BUILT_IN_ROLES, Namespace, NamespaceRecord, Token, TokenUse, User, constant, not_found,
};
use super::tombstones::Tombstones;
use crate::catalog::accounting::charges::role_bytes;
use crate::catalog::changes::DirtyKey;
use crate::catalog::objects::Catalog;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::effect::Effect;

/// Maximum number of expired sessions and tickets that are deleted whenever a token is added.
const REMOVED_AT_ONCE_MAX: usize = 16;

/// Checks that something called `name` can be added to `count` others.
fn check_new(kind: AccessKind, name: &Name, exists: bool, count: usize, limit: u64) -> Result<(), ErrorCode> {
    match exists {
        true => Err(ErrorCode::AlreadyExists { kind, name: name.to_string() }),
        false if count as u64 >= limit => Err(ErrorCode::TooMany { kind, limit }),
        false => Ok(()),
    }
}

/// Applies a change to a sorted list that may have at most `limit` items.
fn changed<T: Ord + Clone + Display>(
    list: &[T],
    change: ListChange<T>,
    kind: AccessKind,
    limit: usize,
) -> Result<Vec<T>, ErrorCode> {
    let mut set: BTreeSet<T> = list.iter().cloned().collect();
    match change {
        ListChange::Replace(items) => set = items.into_iter().collect(),
        ListChange::Add(items) => set.extend(items),
        ListChange::Remove(items) => {
            if let Some(missing) = items.iter().find(|item| !set.contains(item)) {
                return Err(ErrorCode::InvalidSetting(format!(
                    "cannot revoke the {kind} `{missing}`: it is not granted"
                )));
            }
            items.iter().for_each(|item| _ = set.remove(item));
        }
    }
    if set.len() > limit {
        return Err(ErrorCode::TooMany { kind, limit: limit as u64 });
    }
    Ok(set.into_iter().collect())
}

fn changed_quotas(mut quotas: NamespaceQuotas, changes: Vec<NamespaceQuota>) -> Result<NamespaceQuotas, ErrorCode> {
    for change in changes {
        let (quota, limit) = match change {
            NamespaceQuota::StorageBytes(limit) => (&mut quotas.storage_bytes, limit),
            NamespaceQuota::Connections(limit) => (&mut quotas.connections, limit),
            NamespaceQuota::MessagesPerSecond(limit) => (&mut quotas.messages_per_second, limit),
        };
        if limit == Some(0) {
            return Err(ErrorCode::InvalidSetting("a quota must be at least 1; remove it to have no limit".into()));
        }
        *quota = limit;
    }
    Ok(quotas)
}

impl Namespace {
    fn changed_roles(&self, roles: &[Name], change: ListChange<Name>) -> Result<Vec<Name>, ErrorCode> {
        let roles = changed(roles, change, AccessKind::Role, ROLES_PER_USER_MAX)?;
        let missing = roles.iter().find(|role| self.role(role).is_none());
        missing.map(|role| not_found(AccessKind::Role, role)).map_or(Ok(roles), Err)
    }

    fn create_user(&mut self, name: &Name, roles: Vec<Name>, id: Id, now: Timestamp) -> Result<&mut User, ErrorCode> {
        check_new(AccessKind::User, name, self.users.contains_key(name), self.users.len(), USERS_MAX)?;
        let roles = self.changed_roles(&[], ListChange::Replace(roles))?;
        let certificates_from = self.record.deleted_users.deleted_at(name);
        let user = User { id: id.0, roles, disabled: false, password: None, certificates_from, created_at: now };
        Ok(self.users.entry(name.clone()).or_insert(user))
    }

    fn user_mut(&mut self, name: &Name) -> Result<&mut User, ErrorCode> {
        self.users.get_mut(name).ok_or_else(|| not_found(AccessKind::User, name))
    }

    fn role_mut(&mut self, name: &Name) -> Result<&mut Vec<Permission>, ErrorCode> {
        if BUILT_IN_ROLES.contains_key(name) {
            let reason = format!("{name} is built in; create a role of your own");
            return Err(ErrorCode::InUse { kind: AccessKind::Role, reason });
        }
        self.roles.get_mut(name).ok_or_else(|| not_found(AccessKind::Role, name))
    }
}

impl Catalog {
    pub(crate) fn change_access(
        &mut self,
        context: CommandContext<'_>,
        change: AccessChange,
        emit: EffectSink<'_>,
    ) -> Result<(), RequestError> {
        let id = context.namespace();
        let now = self.utc;
        let roles_max = self.rules().roles_max();
        if let added @ 1.. = self.bytes_added_by(id, &change) {
            self.check_access_storage(context.acting, added)?;
        }
        let namespace = self.access.namespaces.get_mut(&id).ok_or_else(|| not_found(AccessKind::Namespace, id.0))?;
        let key = match change {
            AccessChange::CreateUser { user, roles } => {
                namespace.create_user(&user, roles, context.id, now)?;
                // A user of an identity provider with this name loses its `${user}` permissions.
                AccessKey::User(id, user)
            }
            AccessChange::UpdateUser { user, roles, disabled } => {
                let current = namespace.user_mut(&user)?.roles.clone();
                let roles = roles.map(|change| namespace.changed_roles(&current, change)).transpose()?;
                let record = namespace.user_mut(&user)?;
                record.roles = roles.unwrap_or(current);
                record.disabled = disabled.unwrap_or(record.disabled);
                AccessKey::User(id, user)
            }
            AccessChange::SetPasswordHash { user, hash } => {
                namespace.user_mut(&user)?.password = hash.map(|hash| (hash, context.id.0));
                AccessKey::User(id, user)
            }
            AccessChange::ImportUser { user, roles, hash } => {
                namespace.create_user(&user, roles, context.id, now)?.password = Some((hash, context.id.0));
                AccessKey::User(id, user)
            }
            AccessChange::ImportPassword { user, hash } => {
                namespace.user_mut(&user)?.password = Some((hash, context.id.0));
                AccessKey::User(id, user)
            }
            AccessChange::DeleteUser { user, .. } => {
                namespace.users.remove(&user).ok_or_else(|| not_found(AccessKind::User, &user))?;
                namespace.record.deleted_users.record_deletion(&user, now);
                self.changes.touch(DirtyKey::Access(AccessKey::Namespace(id)));
                self.remove_tokens(self.access.tokens_of(id, &user).map(|token| token.hash.id()).collect());
                AccessKey::User(id, user)
            }
            AccessChange::CreateRole { role, permissions } => {
                check_new(AccessKind::Role, &role, namespace.role(&role).is_some(), namespace.roles.len(), roles_max)?;
                let change = ListChange::Replace(permissions);
                namespace
                    .roles
                    .insert(role.clone(), changed(&[], change, AccessKind::Permission, PERMISSIONS_PER_ROLE_MAX)?);
                AccessKey::Role(id, role)
            }
            AccessChange::UpdateRole { role, permissions: change } => {
                let permissions = namespace.role_mut(&role)?;
                *permissions = changed(permissions, change, AccessKind::Permission, PERMISSIONS_PER_ROLE_MAX)?;
                AccessKey::Role(id, role)
            }
            AccessChange::DeleteRole { role } => {
                namespace.role_mut(&role)?;
                if let Some((user, _)) = namespace.users.iter().find(|(_, user)| user.roles.contains(&role)) {
                    let reason = format!("user {user} has it; take it from all users first");
                    return Err(ErrorCode::InUse { kind: AccessKind::Role, reason }.into());
                }
                namespace.roles.remove(&role);
                AccessKey::Role(id, role)
            }
            AccessChange::AddToken { hash, kind, expires_at } => {
                return Ok(self.add_token(id, context.id, hash, kind, expires_at, emit)?);
            }
            AccessChange::RevokeToken { token } => {
                let stored = self.access.tokens.get(&token).filter(|stored| stored.namespace == id);
                stored.ok_or_else(|| not_found(AccessKind::Token, token))?;
                self.access.remove_token(token);
                AccessKey::Token(token)
            }
            AccessChange::InstallAdminToken { hash } if self.access.summary.installed.contains(&hash.id()) => {
                return Ok(());
            }
            AccessChange::InstallAdminToken { hash } => self.install_admin_token(context.id, hash),
            AccessChange::CreateNamespace { namespace, quotas } => self.create_namespace(namespace, quotas)?,
            AccessChange::UpdateNamespace { namespace: name, quotas } => {
                let (id, namespace) = self.namespace_mut(&name)?;
                namespace.record.quotas = changed_quotas(namespace.record.quotas, quotas)?;
                AccessKey::Namespace(id)
            }
            AccessChange::SetTopicCrossing { namespace: name, enabled } => {
                let (id, namespace) = self.namespace_mut(&name)?;
                namespace.record.crosses_topics = enabled;
                AccessKey::Namespace(id)
            }
            AccessChange::HandOver { from, to, objects } => return Ok(self.hand_over(id, &from, &to, &objects)?),
            AccessChange::DeleteNamespace { namespace, with_contents } => {
                self.delete_namespace(&namespace, with_contents)?
            }
        };
        self.changes.touch(DirtyKey::Access(key));
        self.announce_change(emit);
        Ok(())
    }

    /// Gives the default namespace of a new cluster the settings of a namespace that is created at its feature level.
    pub(crate) fn initialize_default_namespace(&mut self) {
        if self.rules().crosses_topics()
            && let Some(default) = self.access.namespaces.get_mut(&NamespaceId::DEFAULT)
        {
            default.record.crosses_topics = true;
            self.changes.dirty_keys.insert(DirtyKey::Access(AccessKey::Namespace(NamespaceId::DEFAULT)));
        }
    }

    /// The most that a change adds to the storage of the namespace `id`, in bytes.
    fn bytes_added_by(&self, id: NamespaceId, change: &AccessChange) -> u64 {
        match change {
            AccessChange::CreateUser { .. }
            | AccessChange::ImportUser { .. }
            | AccessChange::AddToken { kind: TokenKind::Api { .. }, .. } => OBJECT_COST_BYTES,
            AccessChange::CreateRole { permissions, .. } => role_bytes(permissions),
            AccessChange::UpdateRole { permissions: ListChange::Add(added), .. } => role_bytes(added) - role_bytes(&[]),
            AccessChange::UpdateRole { role, permissions: ListChange::Replace(new) } => {
                let current = self.access.namespaces.get(&id).and_then(|namespace| namespace.role(role));
                current.map_or(0, |current| role_bytes(new).saturating_sub(role_bytes(current)))
            }
            _ => 0,
        }
    }

    /// Tells servers to check the logins and permissions of their connections again.
    fn announce_change(&mut self, emit: EffectSink<'_>) {
        self.access.summary.revision = self.access.summary.revision.wrapping_add(1);
        self.changes.touch(DirtyKey::Access(AccessKey::Summary));
        self.recheck_suspended();
        emit(Effect::AccessChanged);
    }

    fn remove_tokens(&mut self, ids: Vec<TokenId>) {
        for id in ids {
            self.access.remove_token(id);
            self.changes.touch(DirtyKey::Access(AccessKey::Token(id)));
        }
    }

    fn store_token(&mut self, token: Token) {
        self.changes.touch(DirtyKey::Access(AccessKey::Token(token.hash.id())));
        self.access.insert_token(token);
    }

    fn add_token(
        &mut self,
        acting_in: NamespaceId,
        added_by: Id,
        hash: TokenHash,
        kind: TokenKind,
        expires_at: Option<Timestamp>,
        emit: EffectSink<'_>,
    ) -> Result<(), ErrorCode> {
        let namespace = match &kind {
            TokenKind::Api { user, .. } => {
                self.access.user(acting_in, user).map(|_| acting_in).ok_or_else(|| not_found(AccessKind::User, user))?
            }
            TokenKind::Session(login) | TokenKind::Ticket(login) => {
                self.access.check_login(login, self.utc).map_err(ErrorCode::Unauthenticated)?;
                login.subject.namespace
            }
        };
        if self.access.tokens.contains_key(&hash.id()) {
            return Err(ErrorCode::AlreadyExists { kind: AccessKind::Token, name: hash.id().to_string() });
        }
        let token = Token { hash, namespace, kind, added_by, created_at: self.utc, expires_at };
        let others = self.access.tokens_of(namespace, token.user());
        let others =
            others.filter(|other| other.usage() == token.usage() && other.is_external() == token.is_external());
        let others: Vec<_> = others.map(|other| (other.added_by, other.hash.id())).collect();
        if let Some((_, oldest)) = others.iter().min().filter(|_| others.len() >= TOKENS_PER_USER_MAX) {
            match token.usage() {
                TokenUse::Api => {
                    return Err(ErrorCode::TooMany { kind: AccessKind::Token, limit: TOKENS_PER_USER_MAX as u64 });
                }
                TokenUse::Session => self.announce_change(emit),
                // No connection depends on its ticket.
                TokenUse::Ticket => {}
            }
            self.remove_tokens(vec![*oldest]);
        }
        let expired = self.access.tokens_by_removal.iter().take_while(|(at, _)| *at <= self.utc);
        self.remove_tokens(expired.take(REMOVED_AT_ONCE_MAX).map(|(_, id)| *id).collect());
        self.store_token(token);
        Ok(())
    }

    /// Ignores the limits on users and tokens, because it is the way back in.
    fn install_admin_token(&mut self, added_by: Id, hash: TokenHash) -> AccessKey {
        let namespace = NamespaceId::DEFAULT;
        let admin = constant(ADMIN);
        let created_at = self.utc;
        // If the user was disabled or demoted, its credentials may be compromised, and must not regain access.
        let is_locked_out =
            self.access.user(namespace, &admin).is_some_and(|user| user.disabled || !user.roles.contains(&admin));
        if is_locked_out {
            self.remove_tokens(self.access.tokens_of(namespace, &admin).map(|token| token.hash.id()).collect());
        }
        if let Some(default) = self.access.namespaces.get_mut(&namespace) {
            let certificates_from = default.record.deleted_users.deleted_at(&admin);
            let new = User {
                id: added_by.0,
                roles: Vec::new(),
                disabled: false,
                password: None,
                certificates_from,
                created_at,
            };
            let user = default.users.entry(admin.clone()).or_insert(new);
            user.roles = vec![admin.clone()];
            user.disabled = false;
            user.password.take_if(|_| is_locked_out);
        }
        self.access.summary.installed.insert(hash.id());
        self.access.remove_token(hash.id());
        let kind = TokenKind::Api { user: admin.clone(), description: "installed from a server's disk".to_owned() };
        self.store_token(Token { hash, namespace, kind, added_by, created_at, expires_at: None });
        AccessKey::User(namespace, admin)
    }

    fn namespace_mut(&mut self, name: &Name) -> Result<(NamespaceId, &mut Namespace), ErrorCode> {
        let id = self.access.namespace_id(name);
        let found = id.and_then(|id| Some((id, self.access.namespaces.get_mut(&id)?)));
        found.ok_or_else(|| not_found(AccessKind::Namespace, name))
    }

    fn create_namespace(&mut self, name: Name, quotas: Vec<NamespaceQuota>) -> Result<AccessKey, ErrorCode> {
        NameKind::Server.check(&name).map_err(|error| ErrorCode::InvalidSetting(error.to_string()))?;
        let kind = AccessKind::Namespace;
        let exists = self.access.namespace_id(&name).is_some();
        check_new(kind, &name, exists, self.access.namespaces.len(), NAMESPACES_MAX)?;
        let quotas = changed_quotas(NamespaceQuotas::default(), quotas)?;
        let id = self
            .access
            .summary
            .last_namespace
            .checked_add(1)
            .ok_or(ErrorCode::TooMany { kind, limit: u32::MAX.into() })?;
        self.access.summary.last_namespace = id;
        let deleted_users = Tombstones::with_floor(self.access.summary.deleted_namespaces.deleted_at(&name));
        let crosses_topics = self.rules().crosses_topics();
        self.access.insert_namespace(
            NamespaceId(id),
            NamespaceRecord {
                name,
                quotas,
                deleted_users,
                traffic: Default::default(),
                crosses_topics,
                unroutable: 0,
                policies: Default::default(),
            },
        );
        Ok(AccessKey::Namespace(NamespaceId(id)))
    }

    /// The id of the namespace `name`, if it may be deleted.
    pub(crate) fn deletable_namespace(&self, name: &Name, with_contents: bool) -> Result<NamespaceId, ErrorCode> {
        let id = self.access.namespace_id(name).ok_or_else(|| not_found(AccessKind::Namespace, name))?;
        let names = self.destinations.names(id);
        let topics = self.topics.count_in(id);
        let clients = names.client_count();
        let queues = names.queue_count();
        let in_use = |reason| Err(ErrorCode::InUse { kind: AccessKind::Namespace, reason });
        if id == NamespaceId::DEFAULT {
            return in_use("the default namespace always exists".to_owned());
        }
        if clients + queues + topics > 0 && !with_contents {
            return in_use(format!(
                "it has {clients} clients, {queues} queues and {topics} topics; confirm that they are to be deleted too"
            ));
        }
        Ok(id)
    }

    /// Deletes a namespace with its users, roles and tokens. Its other objects end with their accounts.
    fn delete_namespace(&mut self, name: &Name, with_contents: bool) -> Result<AccessKey, ErrorCode> {
        let id = self.deletable_namespace(name, with_contents)?;
        self.remove_tokens(self.access.tokens_from(id, None).map(|token| token.hash.id()).collect());

        self.access.by_name.remove(name);
        self.access.summary.deleted_namespaces.record_deletion(name, self.utc);
        if let Some(Namespace { roles, users, .. }) = self.access.namespaces.remove(&id) {
            let roles = roles.into_keys().map(|role| AccessKey::Role(id, role));
            let keys = roles.chain(users.into_keys().map(|user| AccessKey::User(id, user)));
            keys.for_each(|key| self.changes.touch(DirtyKey::Access(key)));
        }
        Ok(AccessKey::Namespace(id))
    }
}
