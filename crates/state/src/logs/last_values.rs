//! The last values of topics, which MQTT calls retained messages.
//!
//! A last value is stored like an acked message that an inbox retains, under the anonymous sender of its namespace. It is
//! charged to its publisher, and a retention timer ends its TTL. Only the index by topic is in the catalog.
//!
//! A **replay** puts references to last values into the inbox of a new subscriber. They count against no quota, but against
//! the **replay allowance**. A replay that has used its share of that pauses until the subscriber has acked.

use std::io;
use std::ops::Bound;

use restante_proto::bridge::END_PREFIX;
use restante_proto::limits::usage::share;
use restante_proto::limits::{REPLAY_BYTES_MAX, REPLAY_PAGE_DIVISOR};
use restante_proto::messaging::session::matches_subscription;
use restante_proto::messaging::sharing::LastValue;
use restante_proto::queue::History;
use restante_proto::request::operation::Outcome;
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{Id, Name, NamespaceId, Offset};

use super::append::Arrival;
use super::work::Logs;
use crate::catalog::accounting::shares::Budget;
use crate::catalog::changes::DirtyKey;
use crate::catalog::destination::counted_bytes;
use crate::catalog::mqtt::last_values::StoredValue;
use crate::catalog::router::{self, Handling, Routed};
use crate::entry::actor::Principal;
use crate::entry::budget::Task;
use crate::entry::work::{COPIED_PER_STEP_MAX, COPY_UNITS, EXAMINED_PER_STEP_MAX, Work, WorkBudget};
use crate::index::log::{CopyKind, Span};
use crate::index::reason::ReleaseReason;
use crate::index::tables::RetainedMessage;
use crate::index::timers::{Timer, retention_key};

/// Which last values to replay.
#[derive(Clone, Copy)]
pub(crate) struct ReplayFilter<'a> {
    pub filter: &'a str,
    /// Whether a filter such as `a.>` also matches `a`.
    pub includes_parent: bool,
    /// If set, only those that were published before this command.
    pub before: Option<Id>,
}

impl Logs<'_> {
    /// Changes the last value of the topic that the message in `span` is published to. The caller must hold a copy of it.
    pub(crate) fn change_last_value(
        &mut self,
        (namespace, owner): (NamespaceId, Principal),
        span: Span,
        change: LastValue,
    ) -> io::Result<()> {
        let run = self.index.runs.get(span.run)?;
        let until = run.expiry_of(span).map(|deadline| deadline.to_elapsed(self.catalog.stamp()));
        // A delayed message can outlive its namespace.
        let Some(topic) = run.topic().cloned().filter(|_| self.catalog.access.check_namespace(namespace).is_ok())
        else {
            return Ok(());
        };
        let account = self.catalog.namespace_account(namespace);
        let holder = self.ensure_anonymous((namespace, account));
        self.remove_last_value(namespace, &topic)?;
        if change == LastValue::Clear || !self.catalog.last_values.has_capacity_for(namespace, &topic) {
            return Ok(());
        }
        let bytes = self.index.update(span, |run| {
            run.retained = run.retained.saturating_add(1);
            run.bytes_of(span)
        })?;
        let inbox = &mut self.catalog.destination_mut(holder).inbox;
        inbox.retained.messages += 1;
        inbox.retained.bytes += bytes;
        let log = inbox.log.id();
        self.index.retained.insert([log.0, span.run.0], RetainedMessage { span, since: self.catalog.time, until });
        if let Some(until) = until {
            self.index.timers.insert(retention_key(until, log, span.run.0), Timer::Retention);
        }
        self.catalog.last_values.insert(
            namespace,
            topic.clone(),
            StoredValue { message: span.run, bytes: bytes as u32, owner },
        );
        self.catalog.changes.touch(DirtyKey::LastValue(namespace, topic));
        Ok(())
    }

    /// Removes the last value of a topic, if it has one.
    pub(crate) fn remove_last_value(&mut self, namespace: NamespaceId, topic: &str) -> io::Result<()> {
        let Some(value) = self.catalog.last_values.get(namespace, topic) else { return Ok(()) };
        let account = self.catalog.namespace_account(namespace);
        let holder = self.ensure_anonymous((namespace, account));
        self.evict_retained(holder, value.message.0)
    }

    /// Applies `Operation::DeleteLastValues`.
    pub(crate) fn delete_last_values(&mut self, namespace: NamespaceId, filter: &str) -> io::Result<Outcome> {
        let mut messages = 0;
        let turn = (Task::Delete, namespace);
        loop {
            let next = self.catalog.last_values.within(namespace, filter, Bound::Unbounded).next();
            match next.map(|(topic, _)| topic.clone()) {
                Some(topic) if self.admit_deletion(turn.into()) => self.delete_last_value(namespace, &topic)?,
                next => return Ok(Outcome::Removed { messages, more: next.is_some(), as_of: None }),
            }
            messages += 1;
            self.budget.spend(turn, 1);
        }
    }

    /// Removes the last value of a topic for an operator. Its bridges pass the deletion on.
    pub(crate) fn delete_last_value(&mut self, namespace: NamespaceId, topic: &str) -> io::Result<()> {
        // The end of a namespace must not delete values at its remotes.
        if self.catalog.access.namespaces.contains_key(&namespace) {
            self.tell_bridges_of_deletion(namespace, topic)?;
        }
        self.remove_last_value(namespace, topic)
    }

    /// Gives the bridges that carry the last value of `topic` a copy of it that is marked as cleared. A full buffer takes it too, because
    /// a deletion cannot be rejected.
    fn tell_bridges_of_deletion(&mut self, namespace: NamespaceId, topic: &str) -> io::Result<()> {
        let Some(value) = self.catalog.last_values.get(namespace, topic) else { return Ok(()) };
        let span = Span { copy: CopyKind::Moved, ..Span::single(value.message) };
        let bytes = value.bytes.into();
        if self.catalog.destinations.clients_with_prefix(namespace, END_PREFIX, None).next().is_none() {
            return Ok(());
        }
        let routed = Routed { namespace, sender: value.owner, head: &[], is_at_most_once: false };
        let found = router::for_topic(self.catalog, Some(topic), routed);
        self.budget.spend_units((Task::Delete, namespace), found.units);
        for target in found.targets.iter().filter(|target| target.handling().is_some_and(|it| it != Handling::Hold)) {
            let source = self.catalog.destinations.get(target.key).bridge().and_then(|end| end.source());
            if source.is_some_and(|source| source.feed.has_last_values) {
                self.budget.spend((Task::Delete, namespace), 1);
                self.index.add_copies(span, 1)?;
                let arrival = Arrival { span, bytes, priority: 0, labels: &[] };
                let history = History { is_cleared: true, ..History::default() };
                self.append_moved(target.key, arrival, history, (Vec::new(), false))?;
            }
        }
        Ok(())
    }

    /// Copies a bounded number of the last values that match a filter and that `reader` may subscribe to into the inbox
    /// at `key`, in the order of their topics and starting at `from`. Returns the topic to continue from, if there is one.
    /// The accounts must be measured.
    pub(crate) fn replay_last_values(
        &mut self,
        (key, reader): (u32, &Actor),
        ReplayFilter { filter, includes_parent, before }: ReplayFilter<'_>,
        from: Option<&str>,
    ) -> io::Result<Option<Name>> {
        let Some(topics) = self.catalog.last_values.by_namespace.get(&self.catalog.destinations.get(key).namespace)
        else {
            return Ok(None);
        };
        let literal = filter.find(['*', '>']).map(|wildcard| filter[..wildcard].trim_end_matches('.'));
        let is_candidate = |topic: &str| literal.map_or(topic == filter, |prefix| topic.starts_with(prefix));
        let start = from.unwrap_or(literal.unwrap_or(filter));
        let candidates = topics.range::<str, _>((Bound::Included(start), Bound::Unbounded));
        let mut matching = Vec::new();
        let mut next = None;
        let grants = self.catalog.access.grants_of_actor(reader);
        let turn = self.turn(Task::Subscribe, key);
        let free = self.budget.free_units(1);
        let mut step = WorkBudget::of((self.budget.units_left(turn) + free).max(1));
        let client = self.catalog.destinations.get(key);
        let grants = grants.in_session(client.bridge().is_none().then_some(client.name.as_str()));
        let check_units = self.catalog.access.permission_count(reader);
        let is_free = self.catalog.rules().replays_without_charge();
        let copy = if is_free { CopyKind::Replayed } else { CopyKind::Sent };
        let (mut held, limit) = self.replay_share(key);
        let mut paused_at = None;
        for (examined, (topic, value)) in candidates.take_while(|(topic, _)| is_candidate(topic)).enumerate() {
            if step.is_spent()
                || examined as u64 == self.budget.lower(EXAMINED_PER_STEP_MAX)
                || matching.len() as u64 == self.budget.lower(COPIED_PER_STEP_MAX)
            {
                next = Some((topic.clone(), value.message));
                break;
            }
            self.work.lookups += usize::from(!self.budget.is_shared());
            let is_match =
                matches_subscription(topic, filter, includes_parent) && before.is_none_or(|id| value.message < id);
            step.spend(1 + topic.len() as u64 / 64 + if is_match { check_units } else { 0 });
            if is_match && grants.allows(Action::Subscribe, Kind::Topic, topic) {
                let cost = counted_bytes(1, value.bytes.into());
                if is_free && held > 0 && held.saturating_add(cost) > limit {
                    paused_at = Some(topic.clone());
                    break;
                }
                held = held.saturating_add(cost);
                step.spend(COPY_UNITS);
                matching.push(Span { copy, ..Span::single(value.message) });
            }
        }
        self.budget.spend_units(turn, step.spent().saturating_sub(free));
        let mut budget = self.catalog.budget(self.catalog.destinations.get(key).namespace, None);
        for span in matching {
            self.copy_last_value(key, span, &mut budget)?;
        }
        next.iter().for_each(|(_, message)| self.report_stop_in(Work::Replay, key, message.0));
        Ok(next.map(|(topic, _)| topic).or(paused_at))
    }

    /// What the inbox at `key` holds of the replay allowance, and what it may hold.
    fn replay_share(&self, key: u32) -> (u64, u64) {
        let client = self.catalog.destinations.get(key);
        let accounts = &self.catalog.accounts;
        let allowance = self.catalog.quotas.offline_bytes.min(REPLAY_BYTES_MAX);
        let own = client.accounted.replayed;
        let namespace = accounts.namespace(client.namespace).replayed_bytes;
        let others = [accounts.cluster.replayed_bytes.saturating_sub(namespace), namespace.saturating_sub(own)];
        let limit = others.into_iter().fold(allowance, |limit, taken| share(limit.saturating_sub(taken)));
        (own, limit.max(allowance / REPLAY_PAGE_DIVISOR))
    }

    fn copy_last_value(&mut self, key: u32, span: Span, budget: &mut Option<Budget>) -> io::Result<()> {
        let run = self.index.runs.get(span.run)?;
        let bytes = run.bytes_of(span)?;
        let expires_at = run.expiry_of(span);
        self.count_received(key, 1);
        let owner = self.catalog.destinations.get(key).account;
        let cost = counted_bytes(1, bytes);
        if span.copy != CopyKind::Replayed
            && (self.catalog.lacks_capacity(key, bytes, 0)
                || budget.as_mut().is_some_and(|budget| !budget.claim_with_reserve(self.catalog, owner, cost)))
        {
            self.count_ended(key, ReleaseReason::Skipped, 1);
            return Ok(());
        }
        self.index.add_copies(span, 1)?;
        let Offset(offset) = self.append(key, Arrival { span, bytes, priority: 0, labels: &[] })?;
        let slot = (self.catalog.destinations.get(key).log_id(), offset);
        expires_at.map_or(Ok(()), |deadline| self.expire_later(span.run, deadline, vec![slot]))
    }
}
