//! A changed setting applies to what is already stored. Only a delivery in progress keeps its lease and its attempt.

use restante_proto::queue::{QueueSettings, RetryPolicy};
use restante_proto::{Id, Quotas, RegistrationId, Time};

use super::capacity::Load;
use crate::state::later;
use crate::{Deadline, Life, Model, Removal, Role, Status, Stored};

pub(super) fn is_exhausted(policy: &RetryPolicy, attempts: u32) -> bool {
    policy.max_attempts.is_some_and(|max| attempts >= max)
}

impl Model {
    pub(super) fn set_quotas(&mut self, new: Quotas) {
        let old = std::mem::replace(&mut self.quotas, new);
        if new.producer_idle_ms < old.producer_idle_ms {
            self.idle_from = self.now.elapsed;
        }
        if new.inbox_bytes == old.inbox_bytes && new.inbox_messages >= old.inbox_messages {
            return;
        }
        let mut ids = self.destinations.keys_where(|_| true);
        ids.sort_by_key(|id| (self.destinations[id].namespace, self.destinations[id].name.clone()));
        for id in ids {
            match self.destinations[&id].role {
                Role::Client => self.shrink_inbox(id),
                // The quota is also the default limit on results.
                Role::Queue if !self.destinations[&id].queue.records.is_empty() => _ = self.entry.to_review.insert(id),
                Role::Queue | Role::Topic if self.has_excess(id) => _ = self.entry.to_review.insert(id),
                _ => {}
            }
        }
    }

    fn has_excess(&self, id: Id) -> bool {
        self.destinations[&id].drops_oldest() && !self.has_capacity(id, Load::default())
    }

    pub(super) fn apply_inbox_settings(&mut self, id: RegistrationId) {
        let (now, inbox) = (self.now.elapsed, &mut self.destinations[&id].inbox);
        let retain_ms = inbox.settings.retain_ms;
        inbox.retained.rewrite(|_, kept| kept.until = (retain_ms > 0).then_some(later(kept.since, retain_ms)));
        inbox.retained.remove_where(|kept| kept.until.is_some_and(|until| until <= now));
        self.shrink_inbox(id);
    }

    fn shrink_inbox(&mut self, id: RegistrationId) {
        self.trim_retained(id);
        while self.has_excess(id)
            && let Some((&oldest, _)) = self.destinations[&id].messages.first()
        {
            self.withdraw(id, oldest, Removal::Dropped);
        }
    }

    pub(super) fn apply_queue_settings(&mut self, id: Id, old: &QueueSettings) {
        self.change_rate_limit(id, old.rate_limit);
        self.expire_results(id);
        let grace_ms = self.destinations[&id].queue.settings.grace_ms;
        for consumer in self.consumers.keys_where(|it| it.queue.id == id && grace_ms != old.grace_ms) {
            if let Life::Lost { since, max_ms, .. } = self.consumers[&consumer].life {
                let until = self.end_of(since, grace_ms.min(max_ms));
                self.consumers[&consumer].life = Life::Lost { until, since, max_ms };
            }
        }
        self.apply_retry_policy(id, &old.retry);
    }

    /// Dead-letters the waiting messages that have no attempt left, and moves the ends of backoffs.
    pub(super) fn apply_retry_policy(&mut self, id: Id, old: &RetryPolicy) {
        let before = self.destinations[&id].clone();
        let limits = |it: &RetryPolicy| (it.max_attempts, it.backoff_ms, it.max_backoff_ms, it.jitter_percent);
        if limits(before.retry()) == limits(old) {
            return;
        }
        let backoff = |model: &Self, stored: &Stored| {
            let ends = is_exhausted(before.retry(), stored.history.attempts) && model.can_dead_letter(id, stored);
            let millis = before.retry().backoff_after(stored.message.id, stored.history.attempts);
            ((!ends).then_some(millis), stored.backoff_from)
        };
        for (offset, stored) in before.messages.iter().filter(|(_, it)| !before.is_inbox() && !it.is_leased()) {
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
            match backoff(self, &self.scheduled[&key].stored) {
                (None, _) => {
                    self.deliver(key);
                    self.dead_letter(id, self.destinations[&id].end);
                }
                (Some(millis), Some(since)) => self.scheduled[&key].due = Deadline::Elapsed(self.end_of(since, millis)),
                _ => {}
            }
        }
    }

    /// The end of a period, or the current time if it has ended.
    fn end_of(&self, since: Time, millis: u64) -> Time {
        later(since, millis).max(self.now.elapsed)
    }
}
