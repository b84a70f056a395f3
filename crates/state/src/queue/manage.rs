//! Creates, changes and deletes queues, and removes or redrives their messages on request.

use restante_proto::limits::QUEUES_MAX;
use restante_proto::operation::Outcome;
use restante_proto::queue::{
    History, QueueSetting, QueueSettings, RetryPolicy, RetrySetting, default_dead_letter_queue,
};
use restante_proto::{ErrorCode, Id, Name, NamespaceId, Offset};

use super::Queue;
use crate::StateMachine;
use crate::apply::{CommandContext, EffectSink, RequestError};
use crate::receipts::ReleaseReason;
use crate::registry::Role;

/// Maximum number of messages that the redrives of one entry examine. Their callers continue with further steps.
const REDRIVEN_PER_ENTRY_MAX: usize = 2048;
/// Length of the longest chain of dead-letter queues that is searched for a cycle.
const DEAD_LETTER_CHAIN_MAX: usize = 64;

impl StateMachine {
    pub(crate) fn queue_key(&self, namespace: NamespaceId, name: &str) -> Result<u32, ErrorCode> {
        self.registry.queue_key(namespace, name).ok_or(ErrorCode::NoSuchQueue)
    }

    pub(crate) fn create_queue(
        &mut self,
        context: CommandContext<'_>,
        name: Name,
        changes: Vec<QueueSetting>,
    ) -> Result<Outcome, RequestError> {
        let namespace = context.namespace();
        if let Some(key) = self.registry.queue_key(namespace, &name) {
            let current = &self.queue(key)?.settings;
            let is_same = self.changed_settings(namespace, &name, current.clone(), changes)? == *current;
            return if is_same { Ok(Outcome::Done) } else { Err(ErrorCode::QueueExists.into()) };
        }
        if name.ends_with(".inbox") {
            let reason = "a queue's name must not end in .inbox, or it would share its dead-letter queue with a client";
            return Err(ErrorCode::InvalidSetting(reason.into()).into());
        }
        let settings = self.changed_settings(namespace, &name, QueueSettings::default(), changes)?;
        if self.registry.count(Role::Queue) >= QUEUES_MAX {
            return Err(ErrorCode::TooManyQueues { limit: QUEUES_MAX }.into());
        }
        self.check_storage(namespace)?;
        self.add_queue(context.id, namespace, name, settings);
        Ok(Outcome::Created)
    }

    pub(crate) fn add_queue(&mut self, id: Id, namespace: NamespaceId, name: Name, settings: QueueSettings) -> u32 {
        let key = self.add_destination(id, Role::Queue, namespace, name);
        let queue = Box::new(Queue { settings, ..Queue::default() });
        self.registry.change_policy(key, |details| details.queue = Some(queue));
        key
    }

    pub(crate) fn update_queue(
        &mut self,
        namespace: NamespaceId,
        name: &Name,
        changes: Vec<QueueSetting>,
    ) -> Result<Outcome, RequestError> {
        let key = self.queue_key(namespace, name)?;
        let settings = self.changed_settings(namespace, name, self.queue(key)?.settings.clone(), changes)?;
        self.touch_destination(key);
        self.registry.change_policy(key, |details| {
            if let Some(queue) = &mut details.queue {
                queue.settings = settings;
            }
        });
        self.review_later(key);
        Ok(Outcome::Done)
    }

    /// Applies and checks changes to the settings of the queue `name`.
    fn changed_settings(
        &self,
        namespace: NamespaceId,
        name: &Name,
        mut settings: QueueSettings,
        changes: Vec<QueueSetting>,
    ) -> Result<QueueSettings, ErrorCode> {
        for change in changes {
            if let QueueSetting::Retry(change) = &change
                && *change != RetrySetting::DeadLetterQueue(Some(name.clone()))
            {
                self.check_retry_setting(namespace, change)?;
            }
            settings.set(change)?;
        }
        // A default dead-letter queue may be missing now, but will be created, so the chain continues through it.
        let (mut queue, mut policy) = (name.clone(), &settings.retry);
        for _ in 0..DEAD_LETTER_CHAIN_MAX {
            let next = policy.dead_letter_queue.clone().unwrap_or_else(|| default_dead_letter_queue(&queue, false));
            if next == *name {
                return Err(ErrorCode::DeadLetterCycle { through: queue });
            }
            let existing = self.registry.queue_key(namespace, &next).map(|key| self.registry.get(key).retry_policy());
            (queue, policy) = (next, existing.unwrap_or(const { &RetryPolicy::UNLIMITED }));
        }
        Ok(settings)
    }

    pub(crate) fn check_retry_setting(&self, namespace: NamespaceId, setting: &RetrySetting) -> Result<(), ErrorCode> {
        match setting {
            RetrySetting::DeadLetterQueue(Some(queue)) if self.registry.queue_key(namespace, queue).is_none() => {
                Err(ErrorCode::NoSuchDeadLetterQueue { queue: queue.clone() })
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn delete_queue(
        &mut self,
        namespace: NamespaceId,
        name: &str,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let key = self.queue_key(namespace, name)?;
        let destination = self.registry.get(key);
        let messages = destination.inbox.backlog().saturating_add(destination.details().delayed);
        self.end_consumers(key, emit);
        self.remove_destination(key, emit)?;
        Ok(Outcome::Removed { messages, more: false })
    }

    pub(crate) fn delete_message(
        &mut self,
        namespace: NamespaceId,
        queue: &str,
        id: Option<Id>,
        Offset(offset): Offset,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let key = self.queue_key(namespace, queue)?;
        if id.is_some_and(|id| id != self.registry.get(key).id) {
            return Err(ErrorCode::LogReplaced.into());
        }
        if self.queue(key)?.leased.contains(&offset) {
            return Err(ErrorCode::MessageLeased.into());
        }
        if !self.withdraw(key, offset, ReleaseReason::Purged, emit)? {
            return Err(ErrorCode::NoSuchMessage.into());
        }
        self.issue_due_receipts(emit);
        Ok(Outcome::Done)
    }

    pub(crate) fn redrive(
        &mut self,
        namespace: NamespaceId,
        queue: &str,
        to: Option<&str>,
        Offset(mut from): Offset,
        up_to: Option<Offset>,
        emit: EffectSink<'_>,
    ) -> Result<Outcome, RequestError> {
        let (key, to) = (self.queue_key(namespace, queue)?, to.map(|to| self.queue_key(namespace, to)).transpose()?);
        if to == Some(key) {
            return Err(ErrorCode::InvalidSetting("a queue cannot be redriven into itself".into()).into());
        }
        let up_to = up_to.map_or(u64::MAX, |offset| offset.0).min(self.registry.get(key).inbox.end());
        let (mut moved, mut skipped) = (0, 0);
        while self.entry.redriven < REDRIVEN_PER_ENTRY_MAX {
            let Some(found) = self.first_unleased(key, from, up_to)?.map(|found| found.head()) else {
                return Ok(Outcome::Redriven { moved, skipped, next: None });
            };
            from = found.first + 1;
            self.entry.redriven += 1;
            let history = self.history(self.registry.get(key), found.first)?.unwrap_or_default();
            let origin = || self.registry.resolve(namespace, &history.dead_letter.as_ref()?.origin);
            let bytes = self.content_bytes(found.span)?;
            let Some(target) = to.or_else(origin).filter(|to| *to != key && !self.is_full(*to, bytes, 0)) else {
                skipped += 1;
                continue;
            };
            self.unready(key, found)?;
            let history = History { deliveries: history.deliveries, ..History::default() };
            self.move_message(key, found, target, ReleaseReason::Redriven, history, emit)?;
            moved += 1;
        }
        Ok(Outcome::Redriven { moved, skipped, next: Some((Offset(from), Offset(up_to))) })
    }
}
