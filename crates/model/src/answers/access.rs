//! Queries about users, roles, tokens and namespaces.

use std::collections::BTreeMap;

use restante_proto::security::access::{
    AccessAnswer, AccessQuery, Identity, NamespaceInfo, RoleInfo, TokenInfo, TokenKind, UserInfo,
};
use restante_proto::security::auth::Actor;
use restante_proto::security::ownership::Ownership;
use restante_proto::{AccessKind, ErrorCode, Name, NamespaceId, limits};

use crate::answers::page;
use crate::permissions::is_built_in;
use crate::state::not_found;
use crate::{Model, Namespace, Need, Role, Token, User};

const USERS_PER_PAGE_MAX: usize = 128;
const ROLES_PER_PAGE_MAX: usize = 16;

impl Namespace {
    fn user_info(&self, name: &Name) -> Result<UserInfo, ErrorCode> {
        let User { roles, disabled, password, created_at, .. } = self.user(name)?.clone();
        Ok(UserInfo { name: name.clone(), roles, disabled, has_password: password.is_some(), created_at })
    }

    fn role_info(&self, name: &Name) -> Result<RoleInfo, ErrorCode> {
        Ok(RoleInfo { name: name.clone(), permissions: self.role(name)?, built_in: is_built_in(name) })
    }
}

impl Model {
    pub(super) fn answer_access(&self, actor: &Actor, query: &AccessQuery) -> Result<AccessAnswer, ErrorCode> {
        let own = &self.namespaces[&actor.namespace];
        let monitors_cluster = self.meets(actor, &Need::MonitorCluster);
        let namespaces = self.namespaces.iter().filter(|(id, _)| monitors_cluster || **id == actor.namespace);
        let namespaces = BTreeMap::from_iter(namespaces.map(|(id, namespace)| (&namespace.name, *id)));
        Ok(match query {
            AccessQuery::User(name) => AccessAnswer::User(own.user_info(name)?),
            AccessQuery::Users { after, limit } => {
                let names = own.users.keys().filter(|name| Some(*name) > after.as_ref());
                AccessAnswer::Users(page(names.flat_map(|name| own.user_info(name)), *limit, USERS_PER_PAGE_MAX))
            }
            AccessQuery::Role(name) => AccessAnswer::Role(own.role_info(name)?),
            AccessQuery::Roles { after, limit } => {
                let names = own.roles.keys().filter(|name| Some(*name) > after.as_ref());
                AccessAnswer::Roles(page(names.flat_map(|name| own.role_info(name)), *limit, ROLES_PER_PAGE_MAX))
            }
            AccessQuery::Tokens { user, after, limit } => {
                let mut tokens = self.list_tokens(actor, user.as_ref())?;
                tokens.retain(|token| Some((token.user.clone(), token.id)) > *after);
                AccessAnswer::Tokens(page(tokens, *limit, limits::QUERY_RESULTS_MAX))
            }
            AccessQuery::Namespace(name) => {
                let id = namespaces.get(name).ok_or_else(|| not_found(AccessKind::Namespace, name))?;
                AccessAnswer::Namespace(self.namespace_info(*id))
            }
            AccessQuery::Namespaces { after, limit } => {
                let listed = namespaces.into_iter().filter(|(name, _)| Some(*name) > after.as_ref());
                AccessAnswer::Namespaces(page(
                    listed.map(|(_, id)| self.namespace_info(id)),
                    *limit,
                    limits::QUERY_RESULTS_MAX,
                ))
            }
            AccessQuery::Identity => AccessAnswer::Identity(Identity {
                user: actor.subject.as_ref().map(|subject| subject.name.clone()),
                namespace: own.name.clone(),
                roles: actor.subject.iter().flat_map(|subject| self.roles(subject)).cloned().collect(),
                permissions: self.describe_permissions(actor),
                monitors_cluster,
                administers_cluster: self.meets(actor, &Need::ClusterAdmin),
            }),
            AccessQuery::Objects { user, after, limit } => {
                let later = self.shared_objects(actor.namespace).into_iter().filter(|it| Some(it) > after.as_ref());
                let all = later.map(|object| Ownership { owners: self.owners_of(actor.namespace, &object), object });
                let listed = all.filter(|it| user.is_none() || it.owners.iter().any(|owner| owner.user == *user));
                AccessAnswer::Objects(page(listed, *limit, restante_proto::limits::HANDED_OVER_MAX))
            }
            AccessQuery::HasPasswordHash { user, hash } => {
                AccessAnswer::Check(own.user(user)?.password.iter().any(|(stored, _)| stored == hash))
            }
            AccessQuery::Check { user: None, permission } => AccessAnswer::Check(self.includes(actor, permission)),
            AccessQuery::Check { user: Some(name), permission } => {
                let subject = own.user(name).map(|_| Some(self.stored_user(actor.namespace, name)))?;
                AccessAnswer::Check(self.includes(&Actor { subject, ..*actor }, permission))
            }
        })
    }

    /// The API tokens of one user. Without a name, an administrator gets all, and any other user its own.
    fn list_tokens(&self, actor: &Actor, only: Option<&Name>) -> Result<Vec<TokenInfo>, ErrorCode> {
        let only = only.or(actor.subject.as_ref().filter(|_| !self.is_admin(actor)).map(|subject| &subject.name));
        if let Some(user) = only {
            self.authorize(actor, &[Need::User(user.clone())])?;
            self.namespaces[&actor.namespace].user(user)?;
        }
        let mut tokens = Vec::from_iter(self.tokens.iter().filter_map(|(&id, token)| {
            let Token { kind: TokenKind::Api { user, description }, created_at, expires_at, .. } = token.clone() else {
                return None;
            };
            let is_listed = token.is_of(actor.namespace, only.unwrap_or(&user));
            is_listed.then_some(TokenInfo { id, user, description, created_at, expires_at })
        }));
        tokens.sort_by_key(|token| token.user.clone());
        Ok(tokens)
    }

    pub(crate) fn namespace_info(&self, id: NamespaceId) -> NamespaceInfo {
        let Namespace { name, quotas, users, topics, .. } = &self.namespaces[&id];
        NamespaceInfo {
            name: name.clone(),
            quotas: *quotas,
            stored_bytes: self.stored_bytes(id),
            clients: self.all(id, Role::Client).count() as u64,
            queues: self.all(id, Role::Queue).count() as u64,
            topics: topics.count(),
            users: users.count(),
            crosses_topics: self.namespaces[&id].crosses_topics,
            unroutable: self.namespaces[&id].unroutable,
        }
    }
}
