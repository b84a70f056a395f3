//! A changed setting applies to what is already stored. Only a delivery in progress keeps its lease and its attempt.

use restante_proto::queue::{QueueSettings, RetryPolicy};
use restante_proto::{Id, Name, NamespaceId, Offset, Quotas, RegistrationId, Time};

use crate::state::{Rest, later};
use crate::{Deadline, Life, Model, Removal, Role, Status, Stored, Work};

pub(in crate::rules) fn is_exhausted(policy: &RetryPolicy, stored: &Stored) -> bool {
    stored.max_attempts.or(policy.max_attempts).is_some_and(|max| stored.history.attempts >= max)
}

impl Model {
    pub(super) fn set_quotas(&mut self, new: Quotas) {
        let old = std::mem::replace(&mut self.quotas, new);
        if new.producer_idle_ms < old.producer_idle_ms {
            self.idle_from = self.now.elapsed;
        }
        if new.inbox_bytes != old.inbox_bytes || new.inbox_messages < old.inbox_messages {
            self.apply_quotas(0, None);
        }
    }

    /// Applies the quotas by role, namespace and name. It skips the first `roles`, and the next one up to `after`.
    pub(in crate::rules) fn apply_quotas(&mut self, roles: usize, mut after: Option<(NamespaceId, Name)>) {
        for (done, role) in [Role::Client, Role::Queue, Role::Topic].into_iter().enumerate().skip(roles) {
            let of_role = self.destinations.values().filter(|it| it.role == role);
            let mut named = Vec::from_iter(of_role.map(|it| (Some((it.namespace, it.name.clone())), it.id)));
            named.retain(|(name, _)| *name > after);
            named.sort();
            for (name, id) in named {
                if !self.reaches_in(Work::Quotas, id, 0) || (role == Role::Client && !self.shrink_inbox(id)) {
                    return self.leave(Work::Quotas, 0, Some(Rest::After(done, after)));
                }
                // The quota is also the default limit on results.
                if role != Role::Client && (self.has_excess(id) || !self.destinations[&id].queue.records.is_empty()) {
                    self.entry.to_review.insert(id);
                }
                after = name;
            }
            after = None;
        }
        self.leave(Work::Quotas, 0, None);
    }

    pub(in crate::rules) fn apply_retention_time(&mut self, id: RegistrationId, from: Offset) {
        for (offset, _) in self.destinations[&id].inbox.retained.clone().range(from..) {
            if self.reaches_in(Work::RetentionTime, id, offset.0) {
                self.update_retained(id, *offset);
            }
        }
        self.leave_from_stop(Work::RetentionTime, id);
    }

    /// Applies the current retention time to an acked message.
    pub(in crate::rules) fn update_retained(&mut self, id: RegistrationId, offset: Offset) {
        let now = self.expiry_stamp().elapsed;
        let inbox = &mut self.destinations[&id].inbox;
        let retain_ms = inbox.settings.retain_ms;
        let kept = &mut inbox.retained[&offset];
        kept.until = (retain_ms > 0).then_some(later(kept.since, retain_ms));
        if kept.until.is_some_and(|until| until <= now) {
            inbox.retained.take(&offset);
        }
    }

    pub(in crate::rules) fn apply_inbox_limits(&mut self, id: RegistrationId) {
        let rest = (!self.shrink_inbox(id)).then_some(Rest::All);
        self.leave(Work::InboxSize, self.log_of(id), rest);
    }

    /// Returns whether the work is complete.
    fn shrink_inbox(&mut self, id: RegistrationId) -> bool {
        while let Some(oldest) = self.excess_retained(id) {
            if !self.reaches_in(Work::InboxSize, id, u64::MAX - self.destinations[&id].inbox.retained.count()) {
                return false;
            }
            self.destinations[&id].inbox.retained.take(&oldest);
        }
        while self.has_excess(id)
            && let Some((&oldest, _)) = self.destinations[&id].messages.first()
        {
            if !self.reaches(Work::InboxSize, self.log_of(id), (0, u64::MAX, oldest.0)) {
                return false;
            }
            self.withdraw(id, oldest, Removal::Dropped);
        }
        true
    }

    pub(in crate::rules) fn apply_queue_settings(&mut self, id: Id, old: &QueueSettings) {
        let queue = &mut self.destinations[&id].queue;
        queue.spared.take_if(|_| queue.settings.ttl_ms != old.ttl_ms);
        self.change_rate_limit(id, old.rate_limit);
        self.expire_results(id);
        self.change_group_limit(id, old.group_concurrency_limit);
        let of = self.destinations[&id].clone();
        if of.queue.settings.default_task != old.default_task && of.has_pauses() {
            self.apply_pauses(id);
        }
        if of.queue.settings.job_timeout_ms != old.job_timeout_ms {
            self.consumers_of(id).into_iter().for_each(|consumer| self.consumer_changed(consumer));
        }
        let grace_ms = self.destinations[&id].queue.settings.grace_ms;
        for consumer in self.consumers.keys_where(|it| it.queue.id == id && grace_ms != old.grace_ms) {
            if let Life::Lost { since, max_ms, .. } = self.consumers[&consumer].life {
                let until = self.end_of(since, grace_ms.min(max_ms));
                self.consumers[&consumer].life = Life::Lost { until, since, max_ms };
            }
        }
        self.apply_retry_policy(id, &old.retry);
    }

    pub(in crate::rules) fn apply_retry_policy(&mut self, id: Id, old: &RetryPolicy) {
        let limits = |it: &RetryPolicy| (it.max_attempts, it.backoff_ms, it.max_backoff_ms, it.jitter_percent);
        if limits(self.destinations[&id].retry()) != limits(old) {
            self.apply_retry_policy_from(id, 0);
        }
    }

    /// Dead-letters the waiting messages that have no attempt left, and moves the ends of backoffs. `from` is an offset in
    /// a queue, and a message id in an inbox.
    pub(in crate::rules) fn apply_retry_policy_from(&mut self, id: Id, from: u64) {
        let before = self.destinations[&id].clone();
        let backoff = |model: &Self, stored: &Stored| {
            let ends = is_exhausted(before.retry(), stored) && model.can_dead_letter(id, stored);
            let millis = before.retry().backoff_after(stored.message.id, stored.history.attempts);
            ((!ends).then_some(millis), stored.backoff_from)
        };
        for (offset, stored) in
            before.messages.range(Offset(from)..).filter(|(_, it)| !before.is_inbox() && !it.is_leased())
        {
            if !self.reaches_in(Work::RetryPolicy, id, offset.0) || self.awaits_purge(id, *offset) {
                continue;
            }
            match backoff(self, stored) {
                (None, _) => self.dead_letter(id, *offset),
                (Some(millis), Some(since)) if stored.status != Status::Waiting => {
                    self.destinations[&id].messages[offset].status = Status::Retrying(self.end_of(since, millis))
                }
                _ => {}
            }
        }
        let mut retries = self.scheduled.keys_where(|it| it.destination == Some(id) && it.is_retry());
        retries.sort_by_key(|key| self.scheduled[key].stored.message.id);
        for key in retries {
            let Id(message) = self.scheduled[&key].stored.message.id;
            if message < from || !self.reaches_in(Work::RetryPolicy, id, message) {
                continue;
            }
            match backoff(self, &self.scheduled[&key].stored) {
                (None, _) => {
                    self.deliver(key);
                    self.dead_letter(id, self.destinations[&id].end);
                }
                (Some(millis), Some(since)) => self.scheduled[&key].due = Deadline::Elapsed(self.end_of(since, millis)),
                _ => {}
            }
        }
        self.leave_from_stop(Work::RetryPolicy, id);
    }

    /// The end of a period, or the current time if it has ended.
    fn end_of(&self, since: Time, millis: u64) -> Time {
        later(since, millis).max(self.now.elapsed)
    }
}
