//! Retention of acked messages.
//!
//! A retained message does not count against the inbox's quotas, is not delivered again and ignores its TTL. It is
//! evicted when the inbox exceeds its retention count or byte quota, when its retention time ends, or on
//! deregistration. Delivery receipts are not retained.

use std::io;

use restante_proto::{NamespaceId, Time};

use super::work::Logs;
use crate::catalog::changes::DirtyKey;
use crate::catalog::destination::{Role, counted_bytes};
use crate::entry::budget::Task;
use crate::entry::work::Work;
use crate::index::log::{Located, LogId, Span};
use crate::index::store::inconsistent;
use crate::index::tables::RetainedMessage;
use crate::index::timers::{Timer, TimerKey, TimerKind, retention_key};

impl Logs<'_> {
    /// Adds just-acked messages to an inbox's retained ones. Their pending copies must not be released yet.
    pub(super) fn retain(&mut self, key: u32, acked: &Located) -> io::Result<()> {
        let retain_ms = self.catalog.inbox_settings(key).retain_ms;
        let until = (retain_ms > 0).then(|| Time(self.catalog.time.0.saturating_add(retain_ms)));
        let bytes = self.index.update(acked.span, |run| {
            if run.receipt().is_some() {
                return Ok(None);
            }
            run.retained = run.retained.saturating_add(acked.span.count.into());
            run.bytes_of(acked.span).map(Some)
        })?;
        let Some(bytes) = bytes else { return Ok(()) };
        let inbox = &mut self.catalog.destination_mut(key).inbox;
        let log = inbox.log.id();
        let retained = &mut inbox.retained;
        retained.from = if retained.messages == 0 { acked.first } else { retained.from.min(acked.first) };
        retained.messages += acked.count();
        retained.bytes += bytes;
        for offset in acked.first..=acked.last() {
            let span = acked.span.slice(offset - acked.first, 1);
            self.index.retained.insert([log.0, offset], RetainedMessage { span, since: self.catalog.time, until });
            if let Some(until) = until {
                self.index.timers.insert(retention_key(until, log, offset), Timer::Retention);
            }
        }
        Ok(())
    }

    /// Evicts an inbox's oldest retained messages until it is within its limits.
    pub(crate) fn trim_retained(&mut self, key: u32) -> io::Result<()> {
        while self.retains_too_much(key) {
            self.evict_oldest_retained(key)?;
        }
        Ok(())
    }

    pub(super) fn retains_too_much(&self, key: u32) -> bool {
        let retained = self.catalog.destinations.get(key).inbox.retained;
        retained.messages > u64::from(self.catalog.inbox_settings(key).retain_messages)
            || counted_bytes(retained.messages, retained.bytes) > self.catalog.limits(key).max_bytes
    }

    pub(super) fn evict_oldest_retained(&mut self, key: u32) -> io::Result<()> {
        let inbox = &self.catalog.destinations.get(key).inbox;
        let LogId(log) = inbox.log.id();
        let oldest = self.index.retained.first([log, inbox.retained.from], [log, u64::MAX])?;
        let ([_, offset], _) = oldest.ok_or_else(|| inconsistent("a retained message is missing"))?;
        self.evict_retained(key, offset)?;
        self.catalog.destination_mut(key).inbox.retained.from = offset.saturating_add(1);
        Ok(())
    }

    /// Evicts an acked message, or sets its timer, according to the inbox's current retention time.
    pub(super) fn apply_retention_time(&mut self, key: u32, offset: u64) -> io::Result<()> {
        let log = self.catalog.destinations.get(key).log_id();
        let retain_ms = self.catalog.inbox_settings(key).retain_ms;
        let message = self.index.retained.get_mut([log.0, offset])?;
        let message = message.ok_or_else(|| inconsistent("a retained message is missing"))?;
        let until = (retain_ms > 0).then(|| Time(message.since.0.saturating_add(retain_ms)));
        if until.is_some_and(|until| self.catalog.has_expired(until)) {
            return self.evict_retained(key, offset);
        }
        if let Some(old) = std::mem::replace(&mut message.until, until) {
            self.index.timers.remove(retention_key(old, log, offset))?;
        }
        if let Some(until) = until {
            self.index.timers.insert(retention_key(until, log, offset), Timer::Retention);
        }
        Ok(())
    }

    /// Evicts the retained messages whose retention time has ended.
    pub(crate) fn evict_expired_retained(&mut self) -> io::Result<()> {
        while self.budget.allows(Task::Evict) {
            let due = self.index.timers.pop_due(TimerKind::Retention, self.catalog.stamp())?;
            let Some((TimerKey { ids: [log, offset], .. }, _)) = due else { break };
            self.budget.spend(Task::Evict, 1);
            let Some(key) = self.catalog.owner_of(LogId(log)) else { continue };
            match self.catalog.destinations.get(key).role {
                // The time may have been extended by a sweep that has not reached this message yet.
                Role::Client => self.apply_retention_time(key, offset)?,
                _ => self.evict_retained(key, offset)?,
            }
        }
        self.report_overdue(Work::Retention, TimerKind::Retention);
        Ok(())
    }

    pub(super) fn evict_retained(&mut self, key: u32, offset: u64) -> io::Result<()> {
        let log = self.catalog.destinations.get(key).inbox.log.id();
        let removed = self.index.retained.remove([log.0, offset])?;
        let RetainedMessage { span, until, .. } =
            removed.ok_or_else(|| inconsistent("a retained message is missing"))?;
        if let Some(until) = until {
            self.index.timers.remove(retention_key(until, log, offset))?;
        }
        if self.catalog.destinations.get(key).role == Role::Anonymous {
            self.forget_last_value(self.catalog.destinations.get(key).namespace, span)?;
        }
        let bytes = self.index.update(span, |run| {
            run.retained = run.retained.saturating_sub(1);
            run.bytes_of(span)
        })?;
        let retained = &mut self.catalog.destination_mut(key).inbox.retained;
        retained.messages = retained.messages.saturating_sub(1);
        retained.bytes = retained.bytes.saturating_sub(bytes);
        Ok(())
    }

    /// Removes a last value that is being evicted from the index.
    fn forget_last_value(&mut self, namespace: NamespaceId, span: Span) -> io::Result<()> {
        if let Some(topic) = self.index.runs.get(span.run)?.topic().cloned() {
            self.catalog.last_values.remove(namespace, &topic);
            // The account of a deleted namespace stays open for its last values.
            let holder = self.catalog.namespace_account(namespace);
            self.catalog.accounts.changed.insert(holder);
            self.catalog.changes.touch(DirtyKey::LastValue(namespace, topic));
        }
        Ok(())
    }
}
