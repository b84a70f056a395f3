//! The users for whom stored objects act, and their current permissions.

use std::borrow::Cow;

use restante_proto::security::auth::Actor;
use restante_proto::security::permission::Grants;
use restante_proto::{Name, NamespaceId};

use super::co_owners::CoOwners;
use crate::catalog::objects::Catalog;
use crate::entry::actor::{Acting, Principal};

impl Catalog {
    /// Whether `owner` is a user, and not the namespace itself.
    pub(crate) fn is_user(&self, owner: Principal) -> bool {
        self.accounts.get(owner).is_some_and(|account| account.record.actor.subject.is_some())
    }

    /// Whether `owner` is a user who is not an administrator.
    pub(in crate::catalog) fn has_share(&self, owner: Principal) -> bool {
        let actor = self.accounts.get(owner).map(|account| &account.record.actor);
        actor.is_some_and(|actor| actor.subject.is_some() && !self.access.is_admin(actor))
    }

    /// What the subscriptions, dead-letter routes and schedules of `owner` may do. `None` once its newest JWT has expired.
    pub(crate) fn standing_grants(&self, owner: Principal) -> Option<Grants> {
        self.standing_actor(owner).map(|actor| self.access.grants_of_actor(actor))
    }

    pub(in crate::catalog) fn standing_actor(&self, owner: Principal) -> Option<&Actor> {
        Some(&self.accounts.get(owner)?.record.actor).filter(|actor| !self.has_expired_login(actor))
    }

    /// Whether a user is disabled or its JWT has expired. Neither revokes a permission, so its routes hold their copies.
    pub(in crate::catalog) fn is_dormant(&self, actor: &Actor) -> bool {
        let Some(subject) = actor.subject.as_ref().filter(|_| self.rules().keeps_routed_copies()) else { return false };
        let is_disabled = || self.access.user(subject.namespace, &subject.name).is_some_and(|user| user.disabled);
        (self.has_expired_login(actor) || is_disabled()) && !self.access.is_deleted(actor)
    }

    /// Whether `actor` is a user of an identity provider whose JWT has expired.
    pub(crate) fn has_expired_login(&self, actor: &Actor) -> bool {
        actor.subject.as_ref().and_then(|subject| subject.claims()).is_some_and(|claims| claims.expires_at <= self.utc)
    }

    /// The permissions by which a route of `owner` delivers or holds its copies, and whether it holds them.
    pub(in crate::catalog) fn route_grants(&self, owner: Principal) -> Option<(Grants, bool)> {
        match &self.accounts.get(owner)?.record.actor {
            actor if self.is_dormant(actor) => Some((self.access.grants_if_enabled(actor), true)),
            _ => Some((self.standing_grants(owner)?, false)),
        }
    }

    /// Whether a user still exists, and its JWT has not expired.
    pub(in crate::catalog) fn is_current(&self, actor: &Actor) -> bool {
        !self.access.is_deleted(actor) && !self.has_expired_login(actor)
    }

    /// Whether the delayed messages of `sender` are being deleted with its account. They outlive a user, but not their namespace.
    pub(crate) fn cancels_messages_of(&self, sender: &Actor) -> bool {
        self.access.is_deleted(sender)
            && !(self.rules().keeps_messages_of_deleted_users()
                && self.access.namespaces.contains_key(&sender.namespace))
    }

    /// The co-owners `others` with `acting` added, or `None` if `acting` already owns the object.
    pub(crate) fn co_owners_with(&self, owner: Principal, others: &CoOwners, acting: &Acting) -> Option<CoOwners> {
        others.lack(acting, owner).then(|| others.with(acting, |it| self.is_current(it)))
    }

    /// The editors of an object after `acting` has repeated its current edit. Without an edit, it has none.
    pub(crate) fn editors_with(&self, editors: &CoOwners, acting: &Acting) -> CoOwners {
        match editors.is_empty() || editors.0.contains(&acting.actor) {
            true => editors.clone(),
            false => editors.with(acting, |it| self.is_current(it)),
        }
    }

    /// The permissions of the user who has sent a stored message, even if its JWT has expired. Also returns the number of users
    /// that were examined to find it, because an account closes when its user stores nothing.
    pub(in crate::catalog) fn sender_grants(&self, namespace: NamespaceId, sender: Principal) -> (Option<Grants>, u64) {
        let mut examined = 0;
        let search = || {
            let homes = [Some(namespace), (namespace != NamespaceId::DEFAULT).then_some(NamespaceId::DEFAULT)];
            let homes = homes.into_iter().flatten().filter_map(|home| Some((home, self.access.namespaces.get(&home)?)));
            let users = homes.flat_map(|(home, it)| it.users.keys().map(move |name: &Name| (home, name)));
            let subjects = users.map(|(home, name)| self.access.stored_subject(home, name));
            let actors = subjects.map(|subject| Actor { namespace, subject }).inspect(|_| examined += 1);
            { actors }.find(|actor| Principal::of(actor) == sender).map(Cow::Owned)
        };
        let actor = self.accounts.get(sender).map(|account| Cow::Borrowed(&account.record.actor)).or_else(search);
        (actor.map(|actor| self.access.grants_of_actor(&actor)), examined)
    }
}
