//! Accounts: their shares of the limits, and the deletion of their objects.

use restante_proto::limits::ACK_MARGIN_DIVISOR;
use restante_proto::limits::usage::{LimitScope, ObjectKey, Resource, ShareExceeded, StoredObject};
use restante_proto::queue::RetrySetting;
use restante_proto::request::operation::Outcome;
use restante_proto::security::auth::Actor;
use restante_proto::{ErrorCode, ExceededQuota, Id, NamespaceId};

use crate::event::{Applied, Ending, SessionEvent};
use crate::holdings::{Budget, three_quarters};
use crate::state::{Binding, Model, Owner, RequestKey, Role, StoredSchedule, Subscribed, Work, ensure, invalid};

impl Budget {
    /// How far a claim may go under `limit`.
    fn reach(&self, limit: u64) -> u64 {
        self.overdraft.map_or(limit, |more| limit.saturating_add(limit / ACK_MARGIN_DIVISOR).saturating_add(more))
    }

    /// The namespace's own limit, if it is reached. Unlike a share, the last command may overshoot it.
    pub(in crate::rules) fn reached_quota(&self) -> Option<u64> {
        self.quota.filter(|quota| self.used() >= self.reach(*quota))
    }

    /// Adds `amount` to what `owner` holds, if that fits its shares.
    pub(in crate::rules) fn claim(
        &mut self,
        model: &Model,
        caller: &Owner,
        owner: &Owner,
        amount: u64,
    ) -> Result<(), ShareExceeded> {
        let resource = self.resource;
        if let Some((scope, limit)) = self.of_cluster {
            ensure(self.used() + amount <= self.reach(limit), ShareExceeded { resource, scope, limit })?;
        }
        if let Some(limit) = self.share(model, owner) {
            let scope = if caller == owner { LimitScope::User } else { LimitScope::Owner };
            ensure(self.used_by(owner) + amount <= self.reach(limit), ShareExceeded { resource, scope, limit })?;
        }
        self.held.push((owner.clone(), amount));
        Ok(())
    }

    /// What a destination holds with its dead letters, and may hold. It has a share of its own if its owner has none, for
    /// callers who have one.
    fn share_of_destination(&self, model: &Model, caller: &Owner, id: Id) -> Option<(u64, u64)> {
        self.share(model, caller).and_then(|_| self.own_share(model, id))
    }

    /// Whether a subscriber that may miss messages is past the share that it has for every caller, and holds over a sixteenth.
    pub(in crate::rules) fn is_hoarding(&self, model: &Model, id: Id, bytes: u64) -> bool {
        let held = self.own_share(model, id).zip(self.limit()).filter(|_| !model.is_before_0_5());
        held.is_some_and(|((own, share), limit)| own > limit / 16 && own + bytes > share)
    }

    fn own_share(&self, model: &Model, id: Id) -> Option<(u64, u64)> {
        let destination = Some(&model.destinations[&id]).filter(|it| self.share(model, &it.account).is_none())?;
        let dead_letters = model.queue(destination.namespace, &model.dead_letter_queue(destination)).ok();
        let dead_letters = dead_letters.filter(|it| it.id != id && destination.role != Role::Topic);
        let own = model.destination_bytes(id) + dead_letters.map_or(0, |it| model.destination_bytes(it.id));
        Some((own, three_quarters(self.limit()?.saturating_sub(self.used() - own))))
    }

    /// Like [`Self::claim`], in a destination.
    pub(in crate::rules) fn claim_in(
        &mut self,
        model: &Model,
        caller: &Owner,
        id: Id,
        bytes: u64,
    ) -> Result<(), ShareExceeded> {
        if let Some((own, limit)) = self.share_of_destination(model, caller, id) {
            ensure(
                own + bytes <= self.reach(limit),
                ShareExceeded { resource: None, scope: LimitScope::Owner, limit },
            )?;
        }
        self.claim(model, caller, &model.destinations[&id].account, bytes)
    }

    /// Whether `bytes` may pass from the account `from` into a destination. The receiver may then exceed its share by a
    /// sixteenth, and may always hold a sixteenth of the limit.
    pub(in crate::rules) fn admits_move(&self, model: &Model, from: &Owner, id: Id, bytes: u64) -> bool {
        self.check_move(model, from, id, bytes).is_ok()
    }

    /// Like [`Self::admits_move`], but names the limit that refuses the move.
    pub(in crate::rules) fn check_move(
        &self,
        model: &Model,
        from: &Owner,
        id: Id,
        bytes: u64,
    ) -> Result<(), ShareExceeded> {
        let owner = &model.destinations[&id].account;
        let of_user = self.share(model, owner).map(|limit| (self.used_by(owner), limit));
        let held = of_user.or_else(|| self.share_of_destination(model, from, id)).filter(|_| owner != from);
        let Some(((own, share), limit)) = held.zip(self.limit()) else { return Ok(()) };
        let exceeded = ShareExceeded { resource: None, scope: LimitScope::Owner, limit: share };
        ensure(own + bytes <= share.saturating_add(share / 16).max(limit / 16), exceeded)
    }

    /// Checks that `owner` may hold `bytes` more without exceeding a limit by more than a sixteenth.
    pub(in crate::rules) fn check_reserve(
        &self,
        model: &Model,
        owner: &Owner,
        bytes: u64,
    ) -> Result<(), ShareExceeded> {
        let limits = [
            self.of_cluster.map(|(scope, limit)| (scope, self.used(), limit)),
            self.quota.map(|limit| (LimitScope::Namespace, self.used(), limit)),
            self.share(model, owner).map(|limit| (LimitScope::User, self.used_by(owner), limit)),
        ];
        limits.into_iter().flatten().try_for_each(|(scope, used, limit)| {
            let exceeded = ShareExceeded { resource: self.resource, scope, limit };
            ensure(used + bytes <= limit.saturating_add(limit / 16), exceeded)
        })
    }

    /// Adds `bytes` to what `owner` holds, if that exceeds no limit by more than a sixteenth.
    pub(in crate::rules) fn claim_with_reserve(&mut self, model: &Model, owner: &Owner, bytes: u64) -> bool {
        let fits = self.check_reserve(model, owner, bytes).is_ok();
        self.held.extend(fits.then(|| (owner.clone(), bytes)));
        fits
    }
}

impl Model {
    /// The account of a user of an identity provider keeps the claims of its newest JWT.
    pub(in crate::rules) fn open_account(&mut self, actor: &Actor) {
        let age = |actor: &Actor| actor.subject.as_ref()?.claims().map(|it| (it.issued_at, it.expires_at));
        if self.accounts.get(&Owner::of(actor)).is_none_or(|known| known != actor && age(actor) >= age(known)) {
            self.accounts.put(Owner::of(actor), actor.clone());
        }
    }

    pub(in crate::rules) fn namespace_account(&mut self, namespace: NamespaceId) -> Owner {
        self.open_account(&Actor { namespace, subject: None });
        Owner::of_namespace(namespace)
    }

    /// Checks that the caller may have one more client. The limits on other kinds are beyond the size of a simulation.
    pub(in crate::rules) fn check_client_share(&self, caller: &Owner) -> Result<(), ShareExceeded> {
        self.budget(caller.namespace, Some(Resource::Clients))
            .map_or(Ok(()), |mut it| it.claim(self, caller, caller, 1))
    }

    pub(in crate::rules) fn check_storage(&self, call: &Applied, bytes: u64) -> Result<(), ErrorCode> {
        let Some(mut budget) = self.budget(call.namespace(), None) else { return Ok(()) };
        match budget.reached_quota() {
            Some(limit) => Err(ErrorCode::QuotaExceeded(ExceededQuota::StorageBytes(limit))),
            None => Ok(budget.claim(self, &call.owner(), &call.owner(), bytes)?),
        }
    }

    pub(in crate::rules) fn admits_move(&self, from: Id, to: Id, bytes: u64) -> bool {
        let from = &self.destinations[&from];
        self.budget(from.namespace, None).is_none_or(|budget| budget.admits_move(self, &from.account, to, bytes))
    }

    /// Whether a queue may store `bytes` more for a message that it has, within the reserves of its owner.
    pub(in crate::rules) fn admits_more(&self, id: Id, bytes: u64) -> bool {
        let of = &self.destinations[&id];
        bytes == 0
            || self.budget(of.namespace, None).is_none_or(|mut it| it.claim_with_reserve(self, &of.account, bytes))
    }

    /// Removes the idempotency keys of a sender.
    pub(in crate::rules) fn delete_keys(&mut self, sender: Id) {
        let deleted = Vec::from_iter(self.keys.keys().filter(|key| key.sender == sender).cloned());
        deleted.iter().for_each(|key| _ = self.keys.take(key));
    }

    pub(in crate::rules) fn delete_objects(
        &mut self,
        owner: &Owner,
        kind: Resource,
        key: Option<ObjectKey>,
        as_of: Option<u64>,
    ) -> Result<Outcome, ErrorCode> {
        ensure(kind.is_deletable(), invalid("this kind is not deleted by account"))?;
        let as_of = as_of.unwrap_or(self.applied);
        let (messages, more) = match (kind, key) {
            (Resource::DelayedMessages, None) if self.accounts.contains_key(owner) => {
                (self.cancel_all_of(owner), false)
            }
            (_, key) => self.delete_matching(owner, kind, key.as_ref(), as_of),
        };
        Ok(Outcome::Removed { messages, more, as_of: more.then_some(as_of) })
    }

    /// Deletes what acts for a deleted user, and everything in a deleted namespace. What is left has no permissions.
    pub(in crate::rules) fn end_deleted(&mut self) {
        let mut owners = self.accounts.keys_where(|actor| self.is_deleted(actor));
        owners.sort_by_key(|owner| owner.namespace < self.next_ending);
        let stopped = owners.iter().find(|owner| {
            let ends_all = !self.namespaces.contains_key(&owner.namespace);
            let mut kinds =
                Resource::ALL.into_iter().filter(|it| it.is_deletable() && (ends_all || it.ends_with_user()));
            let is_stopped = kinds.any(|kind| self.delete_matching(owner, kind, None, u64::MAX).1);
            // Once the sweep for its delayed messages has started, a new feature level does not save them.
            if !is_stopped && self.is_before_0_5() && self.scheduled.values().any(|it| it.owner.as_ref() == Some(owner))
            {
                self.cancelled_below.put((*owner).clone(), Id(u64::MAX));
            }
            is_stopped
        });
        self.next_ending = NamespaceId(stopped.map_or(0, |owner| owner.namespace.0.wrapping_add(1)));
        self.ending_namespaces.remove_where(|it| it.topics.is_empty() && it.last_values.is_empty());
        self.is_ending_accounts = !self.sweep_delayed() || stopped.is_some();
    }

    /// Whether the entry deletes one more object or last value.
    pub(in crate::rules) fn reaches_deletion(&mut self) -> bool {
        let is_reached = self.reaches(Work::Deletion, 0, (0, self.entry.work.deleted, 0));
        self.entry.work.deleted += u64::from(is_reached);
        is_reached
    }

    /// Closes the accounts that hold nothing, with their anonymous senders. That of a namespace lasts as long as
    /// the namespace and its last values.
    pub(in crate::rules) fn close_empty_accounts(&mut self) {
        let has_ended =
            |id| !self.namespaces.contains_key(&id) && self.contents(id).is_none_or(|it| it.last_values.is_empty());
        for owner in self.accounts.keys_where(|actor| actor.subject.is_some() || has_ended(actor.namespace)) {
            // Most accounts have the result of an operation, which is quick to find.
            let next_result = self.requests.range(RequestKey { owner: owner.clone(), source: None, id: 0 }..).next();
            let holds = |kind| self.holdings(kind).iter().any(|it| it.owner == owner);
            if next_result.is_none_or(|(key, _)| key.owner != owner) && !Resource::ALL.into_iter().any(holds) {
                for id in self.destinations.keys_where(|it| it.role == Role::Anonymous && it.account == owner) {
                    self.delete(id);
                }
                self.accounts.take(&owner);
            }
        }
    }

    pub(in crate::rules) fn delete_session(&mut self, id: Id) {
        self.close_connection(id);
        self.end_session(id, SessionEvent::Deregistered);
    }

    fn close_connection(&mut self, id: Id) {
        self.unwatch_will(id);
        if self.sessions[&id].is_connected && self.sessions[&id].due.is_none() {
            self.with_presence(id, |model| model.lose_inbox_consumer(id));
        }
        self.disconnect_session(id);
    }

    /// Returns the number of deleted objects, and whether any are left.
    fn delete_matching(&mut self, owner: &Owner, kind: Resource, only: Option<&ObjectKey>, as_of: u64) -> (u64, bool) {
        let is_old =
            |key: &ObjectKey| Id(if kind == Resource::Subscriptions { key.0 / 2 } else { key.0 }).index() <= as_of;
        let mut deleted = 0;
        while let Some(object) =
            self.objects(owner, kind).into_iter().find(|it| only.map_or(is_old(&it.key), |key| *key == it.key))
        {
            if only.is_none() && !self.reaches_deletion() {
                return (deleted, true);
            }
            self.delete_object(owner, kind, object);
            deleted += 1;
        }
        (deleted, false)
    }

    /// An object that has further owners passes to the next of them instead.
    fn delete_object(&mut self, owner: &Owner, kind: Resource, StoredObject { key, name, detail, .. }: StoredObject) {
        let id = self.id_base.apply(Id(key.0));
        let name = detail.unwrap_or(name);
        match kind {
            Resource::Sessions => self.delete_session(id),
            Resource::Producers if self.producers[&id].request_id.is_none() => {
                self.close_connection(self.producers[&id].sender)
            }
            Resource::Producers if self.connections.contains_key(&id) => self.end_connection(id),
            Resource::Producers => self.close_producer(id),
            Resource::Consumers => self.end_consumer(id, Ending::Died),
            Resource::ReplyInboxes | Resource::Clients => self.remove_client(id),
            Resource::Topics if self.exchanges.contains_key(&Id(key.0)) => self.remove_exchange(Id(key.0)),
            Resource::Subscriptions if self.bindings.contains_key(&Id(key.0 / 2)) => self.remove_binding(Id(key.0 / 2)),
            Resource::Subscriptions => {
                let binding = if key.0 % 2 == 1 { Binding::Topic } else { Binding::Filter };
                let id = self.id_base.apply(Id(key.0 / 2));
                let key = (name, binding);
                let old = self.destinations[&id].subscriptions.take(&key).expect("the subscription exists");
                if let Some((by, co_owners)) = self.next_owners(&old.co_owners) {
                    self.destinations[&id].subscriptions.put(key, Subscribed { by, co_owners, ..old });
                }
            }
            Resource::DeadLetterRoutes
                if let Some((first, others)) = self.next_owners(&self.destinations[&id].route_co_owners.clone()) =>
            {
                self.destinations[&id].routed_by = Some(first);
                self.destinations[&id].route_co_owners = others;
            }
            Resource::Schedules
                if let Some(old) = self.schedules.get(&Id(key.0)).cloned()
                    && let Some((owner, co_owners)) = self.next_owners(&old.co_owners) =>
            {
                self.schedules.put(Id(key.0), StoredSchedule { owner, co_owners, ..old });
            }
            Resource::DeadLetterRoutes => {
                let of = &mut self.destinations[&id];
                of.routed_by = None;
                of.route_co_owners.clear();
                of.route_editors.clear();
                of.inbox.retry.dead_letter_queue = None;
                of.queue.settings.retry.dead_letter_queue = None;
                // The next declaration sets the route again.
                of.queue.declared.retain(|it| !matches!(it.as_retry(), Some(RetrySetting::DeadLetterQueue(_))));
            }
            Resource::Schedules => _ = (self.schedules.take(&Id(key.0)), self.releases.take(&Id(key.0))),
            Resource::Cursors => self.delete_cursor(id, name).expect("the cursor exists"),
            Resource::Queues => _ = self.delete_queue(id),
            Resource::RetainedTopics => self.delete(id),
            Resource::Topics => self.delete_topic(owner.namespace, &name).expect("the topic exists"),
            Resource::LastValues => self.delete_last_value(owner.namespace, &name),
            Resource::IdempotencyKeys => self.delete_keys(id),
            _ => unreachable!("the other kinds are not deleted one by one"),
        }
    }
}
