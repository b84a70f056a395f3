//! Takes due timers within the budget of an entry.
//!
//! Timers fire in the order of their deadlines until the budget is spent. Then each namespace gets a turn for the timers of its
//! messages, so that a burst in one namespace does not delay the others.

use std::collections::BTreeMap;
use std::io;

use restante_proto::{MessageId, NamespaceId};

use super::work::{Logs, log_or_zero};
use crate::entry::budget::{Task, Turn};
use crate::entry::work::{Position, Work};
use crate::index::deadline::Deadline;
use crate::index::log::LogId;
use crate::index::store::inconsistent;
use crate::index::timers::{Timer, TimerKey, TimerKind, expiry_key};

/// One pass over the due timers of a kind.
pub(super) struct DueTimers {
    kind: TimerKind,
    task: Task,
    work: Work,
    /// Whether the budget is spent, so that the namespaces have their turns.
    takes_turns: bool,
    /// The next timer of each namespace that is yet to finish its turn, by [`TimerKey::order`].
    next: BTreeMap<(i64, [u64; 2]), (NamespaceId, TimerKey)>,
}

impl DueTimers {
    pub fn new(kind: TimerKind, task: Task, work: Work) -> Self {
        Self { kind, task, work, takes_turns: false, next: BTreeMap::new() }
    }

    /// Removes the next timer to fire, and returns it with the turn that must pay for it.
    pub fn pop(&mut self, logs: &mut Logs<'_>) -> io::Result<Option<(Turn, TimerKey, Timer)>> {
        if logs.index.timers.first_due(self.kind, logs.catalog.stamp()).is_none() {
            return Ok(None);
        }
        if logs.budget.allows(self.task) {
            let due = logs.index.timers.pop_due(self.kind, logs.catalog.stamp())?;
            return Ok(due.map(|(key, timer)| (self.task.into(), key, timer)));
        }
        if !std::mem::replace(&mut self.takes_turns, true) {
            logs.index.timers.namespaces_with(self.kind)?.into_iter().try_for_each(|it| self.find_next(logs, it))?;
        }
        while let Some((_, (namespace, key))) = self.next.pop_first() {
            if logs.budget.allows((self.task, namespace)) {
                let timer = logs.index.timers.remove(key)?.ok_or_else(|| inconsistent("a listed timer is missing"))?;
                logs.report_resumed(self.work, namespace.0.into(), logs.position_of(key));
                self.find_next(logs, namespace)?;
                return Ok(Some(((self.task, namespace).into(), key, timer)));
            }
        }
        Ok(None)
    }

    fn find_next(&mut self, logs: &mut Logs<'_>, namespace: NamespaceId) -> io::Result<()> {
        let now = logs.catalog.stamp();
        let due = logs.index.timers.first_due_in(self.kind, namespace, now)?;
        self.next.extend(due.map(|key| (key.order(now), (namespace, key))));
        Ok(())
    }
}

impl Logs<'_> {
    /// The namespace under which a new timer of a message in `namespace` is listed. A cluster with one namespace saves that row.
    pub(crate) fn timer_list(&self, namespace: NamespaceId) -> Option<NamespaceId> {
        (self.budget.is_shared() && self.catalog.access.namespaces.len() > 1).then_some(namespace)
    }

    /// Schedules the expiry of a message at these logs and offsets. Adds them to its expiry timer if it has one.
    pub(crate) fn expire_later(
        &mut self,
        message: MessageId,
        deadline: Deadline,
        slots: Vec<(LogId, u64)>,
    ) -> io::Result<()> {
        let timer = expiry_key(deadline, message);
        if let Some(Timer::Expiry { slots: earlier, .. }) = self.index.timers.get_mut(timer)? {
            earlier.extend(slots);
        } else {
            let owner = slots.first().and_then(|(log, _)| self.catalog.owner_of(*log));
            let listed_in = owner.and_then(|key| self.timer_list(self.catalog.destinations.get(key).namespace));
            self.index.timers.insert(timer, Timer::Expiry { slots, listed_in });
        }
        Ok(())
    }

    /// Schedules the expiry of a message that returns from a lease, unless its timer still has it. The timer may have fired during
    /// the lease, before UTC was stepped back.
    pub(super) fn restore_expiry(&mut self, message: MessageId, at: Deadline, slot: (LogId, u64)) -> io::Result<()> {
        let timer = self.index.timers.get(expiry_key(at, message))?;
        match timer.as_deref() {
            Some(Timer::Expiry { slots, .. }) if slots.contains(&slot) => Ok(()),
            _ => self.expire_later(message, at, vec![slot]),
        }
    }

    /// Reports the first timer of a kind, if it is due but the entry has left it.
    pub(super) fn report_overdue(&mut self, work: Work, kind: TimerKind) {
        if let Some(key) = self.index.timers.first_due(kind, self.catalog.stamp()) {
            self.report_stop(work, 0, self.position_of(key));
        }
    }

    fn position_of(&self, TimerKey { kind, deadline, ids: [first, second] }: TimerKey) -> Position {
        // Unlike a `Time`, this also orders the instants in UTC that precede the cluster.
        let due = i128::from(self.catalog.time.0) + i128::from(deadline.remaining_ms(self.catalog.stamp()));
        (due, first, if kind == TimerKind::Delay { log_or_zero(second) } else { second })
    }
}
