//! Answers [`AccessQuery`]s.

use std::ops::Bound;

use restante_proto::limits::QUERY_RESULTS_MAX;
use restante_proto::request::query::Page;
use restante_proto::security::access::{AccessAnswer, AccessQuery, Identity, RoleInfo, TokenInfo, TokenKind, UserInfo};
use restante_proto::security::auth::TokenId;
use restante_proto::security::permission::{Grants, Permission};
use restante_proto::{AccessKind, Name, NamespaceId};

use super::pages::{Reader, capped, needs_steps, page_of};
use super::scan::{PartialPage, Scan};
use crate::catalog::security::access::{BUILT_IN_ROLES, Token, User, not_found};
use crate::entry::context::RequestError;

/// The largest pages of users and of roles. Full ones must fit a frame.
const USERS_PER_PAGE_MAX: u32 = 128;

const ROLES_PER_PAGE_MAX: u32 = 16;

fn following(after: &Option<Name>) -> (Bound<&Name>, Bound<&Name>) {
    (after.as_ref().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded)
}

fn user_info((name, user): (&Name, &User)) -> UserInfo {
    let User { disabled, created_at, .. } = *user;
    UserInfo {
        name: name.clone(),
        roles: user.roles.clone(),
        disabled,
        has_password: user.password.is_some(),
        created_at,
    }
}

fn role_info((name, permissions): (&Name, &Vec<Permission>)) -> RoleInfo {
    RoleInfo { name: name.clone(), permissions: permissions.clone(), built_in: BUILT_IN_ROLES.contains_key(name) }
}

fn token_info(token: &Token) -> Option<TokenInfo> {
    let TokenKind::Api { user, description } = token.kind.clone() else { return None };
    Some(TokenInfo {
        id: token.hash.id(),
        user,
        description,
        created_at: token.created_at,
        expires_at: token.expires_at,
    })
}

/// Lists the API tokens of the user `only`, or of all users. It passes over sessions and tickets.
pub(super) fn tokens<'a>(
    grants: &'a Grants,
    only: Option<&'a Name>,
    after: &Option<(Name, TokenId)>,
    limit: u32,
) -> Scan<'a, Page<TokenInfo>> {
    let mut page = PartialPage::new(after, capped(limit));
    let id = grants.namespace();
    Scan::new(move |reader, step| {
        let access = &reader.catalog.access;
        let after = page.after();
        let namespace = access.namespaces.get(&id).ok_or_else(|| not_found(AccessKind::Namespace, id.0))?;
        if let Some(missing) = only.filter(|user| !namespace.users.contains_key(*user)) {
            return Err(not_found(AccessKind::User, missing).into());
        }
        let from = after.as_ref().map(|(user, id)| (user, *id)).max(only.map(|user| (user, TokenId(0))));
        let tokens = access.tokens_from(id, from).take_while(|token| only.is_none_or(|only| only == token.user()));
        let tokens = tokens.map(|token| ((token.user().clone(), token.hash.id()), token));
        page.fill(step, tokens.filter(|(key, _)| after.as_ref() != Some(key)), |token, _| Ok(token_info(token)))
    })
}

impl Reader<'_> {
    pub(super) fn answer_access(&self, grants: &Grants, query: &AccessQuery) -> Result<AccessAnswer, RequestError> {
        let id = grants.namespace();
        let namespace =
            self.catalog.access.namespaces.get(&id).ok_or_else(|| not_found(AccessKind::Namespace, id.0))?;
        let user = |name: &Name| namespace.users.get_key_value(name).ok_or_else(|| not_found(AccessKind::User, name));
        let is_visible = |other: &NamespaceId| *other == id || grants.monitors_cluster();
        Ok(match query {
            AccessQuery::Users { after, limit } => {
                let users = namespace.users.range::<Name, _>(following(after)).map(user_info).map(Ok);
                AccessAnswer::Users(page_of(users, USERS_PER_PAGE_MAX.min(*limit))?)
            }
            AccessQuery::User(name) => AccessAnswer::User(user_info(user(name)?)),
            AccessQuery::Roles { after, limit } => {
                let stored = namespace.roles.range::<Name, _>(following(after)).take(ROLES_PER_PAGE_MAX as usize + 1);
                let mut roles: Vec<_> = BUILT_IN_ROLES.range::<Name, _>(following(after)).chain(stored).collect();
                roles.sort_unstable_by_key(|(name, _)| *name);
                AccessAnswer::Roles(page_of(roles.into_iter().map(role_info).map(Ok), ROLES_PER_PAGE_MAX.min(*limit))?)
            }
            AccessQuery::Role(name) => {
                let permissions = namespace.role(name).ok_or_else(|| not_found(AccessKind::Role, name))?;
                AccessAnswer::Role(role_info((name, permissions)))
            }
            AccessQuery::Tokens { .. } | AccessQuery::Objects { .. } => return Err(needs_steps().into()),
            AccessQuery::Namespaces { after, limit } => {
                let ids = self
                    .catalog
                    .access
                    .by_name
                    .range::<Name, _>(following(after))
                    .map(|(_, id)| *id)
                    .filter(is_visible);
                AccessAnswer::Namespaces(page_of(ids.filter_map(|id| self.catalog.namespace_info(id)).map(Ok), *limit)?)
            }
            AccessQuery::Namespace(name) => {
                let info = self
                    .catalog
                    .access
                    .namespace_id(name)
                    .filter(is_visible)
                    .and_then(|id| self.catalog.namespace_info(id));
                AccessAnswer::Namespace(info.ok_or_else(|| not_found(AccessKind::Namespace, name))?)
            }
            AccessQuery::Identity => {
                let subject = grants.actor().subject.as_ref();
                let roles =
                    subject.and_then(|of| Some(self.catalog.access.namespaces.get(&of.namespace)?.roles_of(of)));
                AccessAnswer::Identity(Identity {
                    user: subject.map(|subject| subject.name.clone()),
                    namespace: namespace.record.name.clone(),
                    roles: roles.unwrap_or_default().to_vec(),
                    permissions: grants.describe().into_iter().take(QUERY_RESULTS_MAX).collect(),
                    monitors_cluster: grants.monitors_cluster(),
                    administers_cluster: grants.is_cluster_admin(),
                })
            }
            AccessQuery::HasPasswordHash { user: name, hash } => {
                AccessAnswer::Check(user(name)?.1.password.as_ref().is_some_and(|(stored, _)| stored == hash))
            }
            AccessQuery::Check { user: None, permission } => AccessAnswer::Check(grants.includes(permission)),
            AccessQuery::Check { user: Some(name), permission } => AccessAnswer::Check(
                self.catalog
                    .access
                    .stored_subject(id, user(name)?.0)
                    .is_some_and(|it| self.catalog.access.grants_of(&it, id).includes(permission)),
            ),
        })
    }
}
