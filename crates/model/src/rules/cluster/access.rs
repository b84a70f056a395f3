//! Changes to users, roles, tokens and namespaces.

use restante_proto::limits::usage::Resource;
use restante_proto::security::access::{ADMIN, AccessChange, ListChange, NamespaceInfo, NamespaceQuota, TokenKind};
use restante_proto::security::auth::TokenHash;
use restante_proto::security::permission::Permission;
use restante_proto::{AccessKind, ErrorCode, Name, NamespaceId, Timestamp, limits};

use crate::holdings::permission_bytes;
use crate::needs::Need;
use crate::permissions::is_built_in;
use crate::rules::destinations::capacity::positive;
use crate::state::{ensure, invalid, not_found, valid_name};
use crate::{Applied, Event, Grant, Model, Namespace, Token, User};

/// Number of expired sessions and tickets that are deleted whenever a token is added.
const DELETED_AT_ONCE: usize = 16;

fn check_new(exists: bool, kind: AccessKind, name: impl ToString) -> Result<(), ErrorCode> {
    ensure(!exists, ErrorCode::AlreadyExists { kind, name: name.to_string() })
}

fn in_use(kind: AccessKind, reason: &str) -> ErrorCode {
    ErrorCode::InUse { kind, reason: reason.to_owned() }
}

/// Changes a sorted set that may have at most `limit` items.
fn changed<T: Ord>(
    mut items: Vec<T>,
    change: ListChange<T>,
    kind: AccessKind,
    limit: usize,
) -> Result<Vec<T>, ErrorCode> {
    match change {
        ListChange::Replace(new) => items = new,
        ListChange::Add(added) => items.extend(added),
        ListChange::Remove(removed) => {
            ensure(removed.iter().all(|item| items.contains(item)), invalid("cannot revoke what is not granted"))?;
            items.retain(|item| !removed.contains(item));
        }
    }
    items.sort();
    items.dedup();
    ensure(items.len() <= limit, ErrorCode::TooMany { kind, limit: limit as u64 }).map(|()| items)
}

impl Namespace {
    pub(crate) fn user(&self, name: &Name) -> Result<&User, ErrorCode> {
        self.users.get(name).ok_or_else(|| not_found(AccessKind::User, name))
    }

    pub(crate) fn role(&self, name: &Name) -> Result<Vec<Permission>, ErrorCode> {
        let grants = self.roles.get(name).ok_or_else(|| not_found(AccessKind::Role, name))?;
        Ok(grants.iter().map(|grant| grant.permission.clone()).collect())
    }

    fn custom_role(&self, name: &Name) -> Result<Vec<Permission>, ErrorCode> {
        ensure(!is_built_in(name), in_use(AccessKind::Role, "it is built in"))?;
        self.role(name)
    }

    fn store_user(&mut self, name: Name, mut user: User, roles: Option<ListChange<Name>>) -> Result<(), ErrorCode> {
        if let Some(change) = roles {
            user.roles = changed(user.roles, change, AccessKind::Role, limits::ROLES_PER_USER_MAX)?;
        }
        user.roles.iter().try_for_each(|role| self.role(role).map(drop))?;
        self.users.put(name, user);
        Ok(())
    }

    fn store_role(
        &mut self,
        name: Name,
        current: Vec<Permission>,
        change: ListChange<Permission>,
    ) -> Result<(), ErrorCode> {
        let permissions = changed(current, change, AccessKind::Permission, limits::PERMISSIONS_PER_ROLE_MAX)?;
        self.roles.put(name, permissions.into_iter().map(Grant::new).collect());
        Ok(())
    }

    fn with_quotas(mut self, changes: Vec<NamespaceQuota>) -> Result<Self, ErrorCode> {
        for change in changes {
            match change {
                NamespaceQuota::StorageBytes(limit) => self.quotas.storage_bytes = positive(limit)?,
                NamespaceQuota::Connections(limit) => self.quotas.connections = positive(limit)?,
                NamespaceQuota::MessagesPerSecond(limit) => self.quotas.messages_per_second = positive(limit)?,
            }
        }
        Ok(self)
    }
}

impl Model {
    /// New tokens affect no connection. After any other change, servers check their connections again.
    pub(in crate::rules) fn change_access(&mut self, call: &Applied, change: AccessChange) -> Result<(), ErrorCode> {
        use AccessChange::*;
        self.check_access_storage(call, &change)?;
        let id = call.namespace();
        let own = &mut self.namespaces[&call.namespace()];
        match change {
            CreateUser { user, roles } => {
                check_new(own.users.contains_key(&user), AccessKind::User, &user)?;
                let certificates_from = own.deleted_users.latest(&user);
                let new = User { id: call.id, certificates_from, created_at: self.now.utc, ..User::default() };
                own.store_user(user, new, Some(ListChange::Replace(roles)))?;
            }
            UpdateUser { user, roles, disabled } => {
                let current = own.user(&user)?.clone();
                own.store_user(user, User { disabled: disabled.unwrap_or(current.disabled), ..current }, roles)?;
            }
            SetPasswordHash { user, hash } => {
                own.user(&user)?;
                own.users[&user].password = hash.map(|hash| (hash, call.id));
            }
            ImportUser { user, roles, hash } => {
                self.change_access(call, CreateUser { user: user.clone(), roles })?;
                self.namespaces[&id].users[&user].password = Some((hash, call.id));
                return Ok(());
            }
            ImportPassword { user, hash } => {
                return self.change_access(call, SetPasswordHash { user, hash: Some(hash) });
            }
            DeleteUser { user, also } => {
                own.user(&user)?;
                let subject = Some(self.stored_user(id, &user));
                let accounts = self.accounts.keys_where(|actor| actor.subject == subject);
                let is_last = || accounts.iter().any(|owner| self.is_last_owner(owner));
                ensure(
                    also.objects || self.is_before_0_5() || !is_last(),
                    in_use(AccessKind::User, "it is a last owner"),
                )?;
                for owner in accounts.into_iter().filter(|_| also.delayed_messages) {
                    if self.scheduled.values().any(|it| it.owner.as_ref() == Some(&owner)) {
                        self.cancelled_below.put(owner, call.id);
                    }
                }
                let own = &mut self.namespaces[&id];
                own.users.take(&user);
                own.deleted_users.all.push((user.clone(), self.now.utc));
                self.tokens.remove_where(|token| token.is_of(id, &user));
                self.emit(Event::AccessChanged);
                self.end_deleted();
                return Ok(());
            }
            CreateRole { role, permissions } => {
                check_new(own.roles.contains_key(&role), AccessKind::Role, &role)?;
                own.store_role(role, Vec::new(), ListChange::Replace(permissions))?;
            }
            UpdateRole { role, permissions } => own.store_role(role.clone(), own.custom_role(&role)?, permissions)?,
            DeleteRole { role } => {
                own.custom_role(&role)?;
                ensure(
                    own.users.values().all(|it| !it.roles.contains(&role)),
                    in_use(AccessKind::Role, "a user has it"),
                )?;
                own.roles.take(&role);
            }
            AddToken { hash, kind, expires_at } => return self.add_token(call, hash, kind, expires_at),
            RevokeToken { token } => {
                let exists = self.tokens.get(&token).is_some_and(|token| token.subject.namespace == id);
                ensure(exists, not_found(AccessKind::Token, token))?;
                self.tokens.take(&token);
            }
            InstallAdminToken { hash } if self.installed_tokens.contains_key(&hash.id()) => return Ok(()),
            InstallAdminToken { hash } => self.install_admin_token(call, hash),
            CreateNamespace { namespace, quotas } => self.create_namespace(namespace, quotas)?,
            UpdateNamespace { namespace, quotas } => {
                let id = self.existing_namespace(&namespace)?;
                self.namespaces[&id] = self.namespaces[&id].clone().with_quotas(quotas)?;
            }
            SetTopicCrossing { namespace, enabled } => {
                let id = self.existing_namespace(&namespace)?;
                self.namespaces[&id].crosses_topics = enabled;
            }
            HandOver { from, to, objects } => return self.hand_over(id, &from, &to, &objects),
            DeleteNamespace { namespace, with_contents } => {
                return self.delete_namespace(self.existing_namespace(&namespace)?, with_contents);
            }
        }
        self.emit(Event::AccessChanged);
        Ok(())
    }

    /// Users, roles and tokens may grow within a small reserve, and at the wish of an administrator of the cluster.
    fn check_access_storage(&self, call: &Applied, change: &AccessChange) -> Result<(), ErrorCode> {
        use AccessChange::*;
        let added = match change {
            CreateUser { .. } | AddToken { kind: TokenKind::Api { .. }, .. } => limits::OBJECT_COST_BYTES,
            CreateRole { permissions, .. } => limits::OBJECT_COST_BYTES + permission_bytes(permissions),
            UpdateRole { permissions: ListChange::Add(added), .. } => permission_bytes(added),
            UpdateRole { role, permissions: ListChange::Replace(new) } => {
                let current = self.namespaces[&call.namespace()].role(role);
                current.map_or(0, |current| permission_bytes(new).saturating_sub(permission_bytes(&current)))
            }
            _ => 0,
        };
        let held =
            [Resource::Users, Resource::Roles, Resource::Tokens].into_iter().flat_map(|kind| self.holdings(kind));
        let used: u64 = held.filter(|it| it.owner.namespace == call.namespace()).map(|it| it.bytes).sum();
        let is_exempt =
            added == 0 || used + added <= limits::RESERVED_ACCESS_BYTES || self.meets(&call.actor, &Need::ClusterAdmin);
        if is_exempt { Ok(()) } else { self.check_storage(call, added) }
    }

    fn add_token(
        &mut self,
        call: &Applied,
        hash: TokenHash,
        kind: TokenKind,
        expires_at: Option<Timestamp>,
    ) -> Result<(), ErrorCode> {
        let namespace = call.namespace();
        let now = self.now.utc;
        let subject = match &kind {
            TokenKind::Api { user, .. } => {
                self.namespaces[&namespace].user(user).map(|_| self.stored_user(namespace, user))?
            }
            TokenKind::Session(login) | TokenKind::Ticket(login) => {
                self.check_login(login, now).map(|()| login.subject.clone()).map_err(ErrorCode::Unauthenticated)?
            }
        };
        check_new(self.tokens.contains_key(&hash.id()), AccessKind::Token, hash.id())?;
        let token = Token { hash, subject, kind, added_by: call.id, created_at: now, expires_at };
        self.limit_tokens(&token)?;
        let mut expired = self.tokens.keys_where(|it| !it.is_api() && it.expires_at.is_some_and(|at| at <= now));
        expired.sort_by_key(|id| self.tokens[id].expires_at);
        expired.iter().take(DELETED_AT_ONCE).for_each(|id| _ = self.tokens.take(id));
        self.tokens.put(hash.id(), token);
        Ok(())
    }

    /// At a user's limit, a new API token is rejected, and a new session or ticket replaces the oldest.
    fn limit_tokens(&mut self, new: &Token) -> Result<(), ErrorCode> {
        let class = |token: &Token| (std::mem::discriminant(&token.kind), token.subject.is_external());
        let mut others =
            self.tokens.keys_where(|it| it.is_of(new.subject.namespace, &new.subject.name) && class(it) == class(new));
        others.sort_by_key(|id| self.tokens[id].added_by);
        if others.len() >= limits::TOKENS_PER_USER_MAX {
            ensure(
                !new.is_api(),
                ErrorCode::TooMany { kind: AccessKind::Token, limit: limits::TOKENS_PER_USER_MAX as u64 },
            )?;
            if let Some(Token { kind: TokenKind::Session(_), .. }) = self.tokens.take(&others[0]) {
                self.emit(Event::AccessChanged);
            }
        }
        Ok(())
    }

    /// An administrator who was disabled or demoted gets the role back, but none of the earlier credentials.
    fn install_admin_token(&mut self, call: &Applied, hash: TokenHash) {
        let admin = valid_name(ADMIN);
        let created_at = self.now.utc;
        let certificates_from = self.namespaces[&NamespaceId::DEFAULT].deleted_users.latest(&admin);
        let users = &mut self.namespaces[&NamespaceId::DEFAULT].users;
        let mut user = users.take(&admin).unwrap_or(User {
            id: call.id,
            certificates_from,
            created_at,
            roles: vec![admin.clone()],
            ..User::default()
        });
        if user.disabled || !user.roles.contains(&admin) {
            user.password = None;
            self.tokens.remove_where(|token| token.is_of(NamespaceId::DEFAULT, &admin));
        }
        users.put(admin.clone(), User { roles: vec![admin.clone()], disabled: false, ..user });
        let subject = self.stored_user(NamespaceId::DEFAULT, &admin);
        let kind = TokenKind::Api { user: admin, description: "installed from a server's disk".to_owned() };
        self.tokens.put(hash.id(), Token { hash, subject, kind, added_by: call.id, created_at, expires_at: None });
        self.installed_tokens.put(hash.id(), ());
    }

    fn existing_namespace(&self, name: &Name) -> Result<NamespaceId, ErrorCode> {
        self.namespace_id(name).ok_or_else(|| not_found(AccessKind::Namespace, name))
    }

    fn create_namespace(&mut self, name: Name, quotas: Vec<NamespaceQuota>) -> Result<(), ErrorCode> {
        ensure(Name::server(&name).is_ok(), invalid("a namespace is named like a server"))?;
        check_new(self.namespace_id(&name).is_some(), AccessKind::Namespace, &name)?;
        let mut namespace = Namespace::new(name).with_quotas(quotas)?;
        namespace.deleted_users.floor = self.deleted_namespaces.latest(&namespace.name);
        namespace.crosses_topics = true;
        self.last_namespace.0 += 1;
        self.namespaces.put(self.last_namespace, namespace);
        Ok(())
    }

    fn delete_namespace(&mut self, id: NamespaceId, with_contents: bool) -> Result<(), ErrorCode> {
        let NamespaceInfo { clients, queues, topics, .. } = self.namespace_info(id);
        ensure(id != NamespaceId::DEFAULT, in_use(AccessKind::Namespace, "it is the default one"))?;
        ensure(with_contents || clients + queues + topics == 0, in_use(AccessKind::Namespace, "it is not empty"))?;
        self.deleted_namespaces.all.push((self.namespaces[&id].name.clone(), self.now.utc));
        self.emit(Event::AccessChanged);
        self.tokens.remove_where(|token| token.subject.namespace == id);
        // Its users lose their permissions at once, before their objects are deleted.
        self.namespaces[&id].users = Default::default();
        self.namespaces[&id].roles = Default::default();
        self.ending_namespaces.put(id, self.namespaces[&id].clone());
        self.namespaces.take(&id);
        self.end_deleted();
        Ok(())
    }
}
