//! Failed attempts, backoff, dead letters and redrives, in queues and inboxes alike.

use restante_proto::limits::usage::ShareExceeded;
use restante_proto::queue::{DeadLetter, History, LeaseStatus, Nack, RetryPolicy, RetrySetting};
use restante_proto::request::operation::Outcome;
use restante_proto::routing::DeathReason;
use restante_proto::{ErrorCode, Id, Name, NamespaceId, Offset, RegistrationId, limits};

use crate::rules::destinations::capacity::Load;
use crate::rules::destinations::settings::is_exhausted;
use crate::rules::sending::delays::NEVER;
use crate::state::{ensure, invalid, later};
use crate::{Arrival, Deadline, Delayed, Event, Model, Place, Removal, Role, Slot, Status, Stored, Work};

pub(crate) fn change_retry(
    policy: &mut RetryPolicy,
    change: RetrySetting,
    is_queue: impl Fn(&Name) -> bool,
) -> Result<(), ErrorCode> {
    match change {
        RetrySetting::MaxAttempts(Some(0)) => return Err(invalid("max_attempts must be at least 1")),
        RetrySetting::MaxAttempts(attempts) => policy.max_attempts = attempts,
        RetrySetting::BackoffMs(millis) => policy.backoff_ms = millis,
        RetrySetting::MaxBackoffMs(millis) => policy.max_backoff_ms = millis,
        RetrySetting::JitterPercent(101..) => return Err(invalid("jitter_percent must be at most 100")),
        RetrySetting::JitterPercent(percent) => policy.jitter_percent = percent,
        RetrySetting::DeadLetterQueue(Some(queue)) if !is_queue(&queue) => {
            return Err(ErrorCode::NoSuchDeadLetterQueue { queue });
        }
        RetrySetting::DeadLetterQueue(queue) => policy.dead_letter_queue = queue,
    }
    Ok(())
}

pub(crate) fn shortened(text: &str, max_bytes: usize) -> &str {
    &text[..text.floor_char_boundary(max_bytes)]
}

impl Model {
    /// Applies a nack to a message that is not leased, or no longer is.
    pub(super) fn nack(&mut self, id: Id, offset: Offset, nack: &Nack) -> LeaseStatus {
        match nack {
            Nack::Release => self.release(id, offset, 0),
            Nack::Postpone { delay_ms } => {
                // The consumer has run the message and survived.
                self.destinations[&id].messages[&offset].history.is_suspect = false;
                self.destinations[&id].messages[&offset].declined = None;
                self.release(id, offset, *delay_ms)
            }
            Nack::Decline { .. } if self.destinations[&id].is_inbox() => {
                self.release(id, offset, limits::DECLINE_POSTPONE_MS)
            }
            Nack::Decline { build, reason } => self.decline(id, offset, *build, reason),
            Nack::RetryUpTo { max_attempts, delay_ms, error } => {
                self.fail_attempt(id, offset, error.as_deref());
                let is_queue = !self.destinations[&id].is_inbox();
                let stored = &mut self.destinations[&id].messages[&offset];
                stored.max_attempts = is_queue.then_some(*max_attempts);
                let is_last = stored.history.attempts >= *max_attempts;
                self.retry_or_dead_letter(id, offset, is_last, *delay_ms)
            }
            Nack::Retry { delay_ms, error } => {
                let is_last = self.fail_attempt(id, offset, error.as_deref());
                self.retry_or_dead_letter(id, offset, is_last, *delay_ms)
            }
            Nack::DeadLetter { reason } => {
                self.fail_attempt(id, offset, Some(reason));
                if self.destinations[&id].routes_dead_letters() {
                    self.fail_by_routing(id, offset, DeathReason::Rejected);
                    return LeaseStatus::DeadLettered;
                }
                // `nack_inbox` has checked the shares for it.
                if self.destinations[&id].bridge.is_some() {
                    self.dead_letter(id, offset);
                    return LeaseStatus::DeadLettered;
                }
                self.retry_or_dead_letter(id, offset, true, None)
            }
        }
    }

    /// Counts a delivery, but no attempt.
    fn release(&mut self, id: Id, offset: Offset, delay_ms: u64) -> LeaseStatus {
        let stored = &mut self.destinations[&id].messages[&offset];
        stored.history.deliveries += 1;
        stored.backoff_from = None;
        self.give_back(id, offset, delay_ms);
        LeaseStatus::Released
    }

    /// Whether a destination is a queue that never starts a job twice.
    pub fn starts_once(&self, id: Id) -> bool {
        let of = &self.destinations[&id];
        of.role == Role::Queue && of.retry().max_attempts == Some(1)
    }

    /// Whether a job has had its only start. It waits until it can be dead-lettered.
    fn is_used_up(&self, id: Id, offset: Offset) -> bool {
        self.starts_once(id) && is_exhausted(self.destinations[&id].retry(), &self.destinations[&id].messages[&offset])
    }

    /// A job whose consumer has died with `among` leases waits for its backoff, and is a suspect unless that was its first
    /// death. It counts an attempt only if it was held alone, or must not start again.
    pub(super) fn count_death(&mut self, id: Id, offset: Offset, error: &str, is_alone: bool, among: usize) {
        let Stored { died_among, max_attempts, .. } = self.destinations[&id].messages[&offset];
        let is_attempt = is_alone || (self.starts_once(id) && max_attempts <= Some(1));
        let is_last = is_attempt && self.fail_attempt(id, offset, Some(error));
        if !is_attempt {
            self.fail_delivery(id, offset, Some(error));
        }
        let stored = &mut self.destinations[&id].messages[&offset];
        stored.history.is_suspect = died_among > 0;
        stored.died_among = among;
        if stored.history.is_suspect {
            let stored = stored.clone();
            self.emit(Event::Suspected { place: self.place(id), offset, stored });
        }
        self.retry_or_dead_letter(id, offset, is_last, None);
    }

    pub(in crate::rules) fn retry_or_dead_letter(
        &mut self,
        id: Id,
        offset: Offset,
        is_last: bool,
        delay_ms: Option<u64>,
    ) -> LeaseStatus {
        let destination = &self.destinations[&id];
        let stored = &self.destinations[&id].messages[&offset];
        if is_last
            && destination.has_default_limit()
            && destination.routes_dead_letters()
            && stored.max_attempts.is_none()
            && !self.has_letter_target(id, stored)
        {
            self.start_over(id, offset);
            return LeaseStatus::Retrying;
        }
        if is_last && self.can_dead_letter(id, stored) {
            self.dead_letter(id, offset);
            return LeaseStatus::DeadLettered;
        }
        let delay_ms = if self.is_used_up(id, offset) { Some(limits::POSTPONE_MS.1) } else { delay_ms };
        let backoff_ms = destination.retry().backoff_after(stored.message.id, stored.history.attempts);
        self.destinations[&id].messages[&offset].backoff_from = delay_ms.is_none().then_some(self.now.elapsed);
        self.give_back(id, offset, delay_ms.unwrap_or(backoff_ms));
        LeaseStatus::Retrying
    }

    /// Counts a delivery and stores its error. Only a queue keeps a long one, and only within the limits of its owner.
    pub(in crate::rules) fn fail_delivery(&mut self, id: Id, offset: Offset, error: Option<&str>) {
        let error = error.map(|text| {
            let long = shortened(text, limits::ERROR_BYTES_MAX);
            let excess = long.len().saturating_sub(limits::SHORT_ERROR_BYTES) as u64;
            let fits = self.destinations[&id].role == Role::Queue && self.admits_more(id, excess);
            if fits { long } else { shortened(text, limits::SHORT_ERROR_BYTES) }.to_owned()
        });
        self.destinations[&id].messages[&offset].declined = None;
        let history = &mut self.destinations[&id].messages[&offset].history;
        history.deliveries += 1;
        history.last_error = error;
        history.is_suspect = false;
    }

    /// Also counts an attempt, and returns whether that was the last one.
    fn fail_attempt(&mut self, id: Id, offset: Offset, error: Option<&str>) -> bool {
        self.fail_delivery(id, offset, error);
        let stored = &mut self.destinations[&id].messages[&offset];
        stored.history.attempts += 1;
        stored.died_among = 0;
        let stored = stored.clone();
        self.emit(Event::AttemptFailed { place: self.place(id), offset, stored });
        is_exhausted(self.destinations[&id].retry(), &self.destinations[&id].messages[&offset])
    }

    /// An inbox's consumer works in order. If it ends with unacked messages up to `seen`, it failed on the first. That of a
    /// bridge ends with every outage.
    pub(super) fn count_abandoned(&mut self, id: RegistrationId, seen: Offset) {
        let client = &self.destinations[&id];
        if client.role == Role::Client
            && client.bridge.is_none()
            && let Some((&first, _)) = client.messages.first()
            && first <= seen
            && self.fail_attempt(id, first, Some("the consumer ended without an ack"))
            && self.can_dead_letter(id, &self.destinations[&id].messages[&first])
        {
            self.dead_letter(id, first);
        }
    }

    /// Makes a message available again. It keeps its offset in a queue, and goes to the end of an inbox.
    pub(in crate::rules) fn give_back(&mut self, id: Id, offset: Offset, delay_ms: u64) {
        let destination = &mut self.destinations[&id];
        let at = later(self.now.elapsed, delay_ms);
        if destination.is_inbox() {
            let Place { namespace, address: to, .. } = destination.place();
            if delay_ms > 0 {
                // If the inbox has several copies of a message, only the one that was nacked last waits for a retry.
                let message = destination.messages[&offset].message.id;
                self.unschedule(Removal::Cancelled, |it| it.destination == Some(id) && it.stored.message.id == message);
            }
            let stored = self.remove(id, offset, Removal::Nacked);
            let due = Deadline::Elapsed(at);
            let key = self.schedule(Delayed {
                exchange: None,
                namespace,
                to,
                destination: Some(id),
                due,
                stored: Stored { attempts: Vec::new(), ..stored },
                is_waiting: false,
                redriven: None,
                last_value: None,
                owner: None,
                was_due: None,
            });
            if delay_ms == 0 {
                self.deliver(key);
            }
        } else if destination.messages[&offset]
            .expires()
            .is_some_and(|deadline| deadline.is_due(self.paused_at.unwrap_or(self.now)))
        {
            self.remove(id, offset, Removal::Expired);
        } else if delay_ms > 0 {
            let job = &mut self.destinations[&id].messages[&offset];
            let group = job.group;
            let had_slot = job.slot == Slot::Held;
            job.status = Status::Retrying(at);
            job.failed_in = self.applied;
            job.slot = Slot::Unused;
            if had_slot {
                self.pass_slot(id, group);
            }
        } else {
            self.make_ready(id, offset);
        }
    }

    /// The first suspect to be ready starts the wait for an idle consumer.
    pub(in crate::rules) fn make_ready(&mut self, id: Id, offset: Offset) {
        self.destinations[&id].messages[&offset].status = Status::Waiting;
        self.take_slot(id, offset);
        let of = &mut self.destinations[&id];
        if of.messages[&offset].declined.is_some() && of.declined().len() > limits::DECLINED_LANES_MAX {
            of.messages[&offset].declined.iter_mut().for_each(|(_, builds)| builds.clear());
        }
        if of.suspects() == [offset] {
            of.queue.suspects_since = self.now.elapsed;
        }
        self.entry.to_review.insert(id);
    }

    pub(in crate::rules) fn end_backoff(&mut self, id: Id, offset: Offset) {
        if self.is_used_up(id, offset) && !self.awaits_purge(id, offset) {
            self.retry_or_dead_letter(id, offset, true, None);
            return;
        }
        self.make_ready(id, offset);
        let message = self.destinations[&id].messages[&offset].message.clone();
        self.emit(Event::BackoffEnded { place: self.place(id), offset, message });
    }

    /// The default delivery limit never discards. The message gets new attempts at the back of its queue, or after a short wait if its
    /// place matters.
    fn start_over(&mut self, id: Id, offset: Offset) {
        let has_queue_ttl = self.destinations[&id].queue.settings.ttl_ms.is_some();
        let stored = &mut self.destinations[&id].messages[&offset];
        stored.history.attempts = 0;
        stored.backoff_from = None;
        let is_dead_letter = stored.history.dead_letter.is_some() && stored.history.rerouted.is_none();
        let has_ttl = has_queue_ttl || stored.expires().is_some();
        if stored.key.is_some() || has_ttl || is_dead_letter || self.awaits_purge(id, offset) {
            return self.give_back(id, offset, limits::POSTPONE_MS.0);
        }
        let mut stored = self.remove(id, offset, Removal::Nacked);
        stored.history.is_suspect = false;
        stored.status = Status::Waiting;
        stored.slot = Slot::Unused;
        stored.progress = None;
        stored.died_among = 0;
        self.append(id, stored, Arrival::Returned);
    }

    /// A dead letter must fit the share of the queue's owner, and so must a new queue. Otherwise the message is retried.
    pub(in crate::rules) fn can_dead_letter(&self, id: Id, stored: &Stored) -> bool {
        self.check_dead_letter(id, stored).is_ok()
    }

    /// Like [`Self::can_dead_letter`], but names the limit that refuses the dead letter.
    pub(in crate::rules) fn check_dead_letter(&self, id: Id, stored: &Stored) -> Result<(), ShareExceeded> {
        if self.destinations[&id].routes_dead_letters() { Ok(()) } else { self.check_dead_letter_queue(id, stored) }
    }

    /// Checks that the dead-letter queue of a destination may take a message, or may be created.
    pub(in crate::rules) fn check_dead_letter_queue(&self, id: Id, stored: &Stored) -> Result<(), ShareExceeded> {
        let origin = &self.destinations[&id];
        let Some(budget) = self.budget(origin.namespace, None) else { return Ok(()) };
        match self.queue(origin.namespace, &self.dead_letter_queue(origin)) {
            Ok(target) => budget.check_move(self, &origin.account, target.id, stored.message.cost()),
            Err(_) => budget.check_reserve(self, &origin.account, limits::DESTINATION_COST_BYTES),
        }
    }

    pub(in crate::rules) fn ensure_dead_letter_queue(&mut self, id: Id) -> Id {
        let name = self.dead_letter_queue(&self.destinations[&id]);
        self.queue(self.destinations[&id].namespace, &name).map(|queue| queue.id).unwrap_or_else(|_| {
            let account = self.destinations[&id].account.clone();
            let id = self.spare_id();
            self.create(id, account, Role::Queue, name).queue.settings = Self::dead_letter_settings();
            id
        })
    }

    /// The dead-letter queue is created if it is missing, and takes the message even if it is full.
    pub(in crate::rules) fn dead_letter(&mut self, id: Id, offset: Offset) {
        if self.destinations[&id].routes_dead_letters() {
            return self.fail_by_routing(id, offset, DeathReason::DeliveryLimit);
        }
        let origin = self.place(id).address;
        let target = self.ensure_dead_letter_queue(id);
        let stored = self.remove(id, offset, Removal::DeadLettered);
        let attempts = stored.history.attempts;
        let error = stored.history.last_error.clone();
        let task = stored.message.counted_task();
        self.move_to(target, stored, Some(DeadLetter { origin, attempts, error, at: self.now.utc }), false);
        if self.destinations[&id].role == Role::Queue {
            let offset = self.destinations[&target].end;
            self.destinations[&target].messages[&offset].charged_to = Some(self.log_of(id));
            self.destinations[&target].messages[&offset].failed_in = self.applied;
            task.into_iter().for_each(|task| self.destinations[&id].queue.stats_of(task).dead_lettered += 1);
            self.destinations[&id].queue.dead_letters_in = Some(self.log_of(target));
        }
    }

    /// A moved message keeps its delivery count, but starts over with its attempts and its age.
    fn move_to(&mut self, target: Id, stored: Stored, dead_letter: Option<DeadLetter>, awaits_turn: bool) {
        let cause = if dead_letter.is_some() { Arrival::DeadLettered } else { Arrival::Redriven };
        let History { deliveries, is_cleared, .. } = stored.history;
        let history = History { deliveries, dead_letter, is_cleared, ..History::default() };
        let entered_at = self.now.elapsed;
        let status = Status::Waiting;
        let stored = Stored { died_among: 0, max_attempts: None, declined: None, charged_to: None, ..stored };
        let moved = Stored {
            is_moved: true,
            is_replayed: false,
            entered_at,
            history,
            status,
            progress: None,
            failed_in: 0,
            slot: Slot::Unused,
            ..stored
        };
        self.free_capacity(target, Load::of(&moved.message));
        if awaits_turn {
            let Place { namespace, address: to, .. } = self.place(target);
            self.schedule(Delayed {
                exchange: None,
                namespace,
                to,
                destination: Some(target),
                due: NEVER,
                redriven: Some(moved.attempts.clone()),
                stored: Stored { attempts: Vec::new(), ..moved },
                is_waiting: true,
                last_value: None,
                owner: None,
                was_due: None,
            });
        } else {
            self.append(target, moved, cause);
        }
        self.issue_receipts();
    }

    /// Moves messages to the queue `to`, or each to its origin. One stays if that is missing or full.
    pub(in crate::rules) fn redrive(
        &mut self,
        namespace: NamespaceId,
        name: &Name,
        to: Option<Name>,
        from: Offset,
        up_to: Option<Offset>,
    ) -> Result<Outcome, ErrorCode> {
        let queue = self.queue(namespace, name)?.clone();
        let to = to.map(|to| self.queue(namespace, &to)).transpose()?.map(|target| target.id);
        ensure(to != Some(queue.id), invalid("a queue cannot be redriven into itself"))?;
        let mut moved = 0;
        let mut skipped = 0;
        let offsets = from..=up_to.unwrap_or(queue.end);
        for (offset, _) in queue.messages.iter().filter(|(offset, it)| offsets.contains(offset) && !it.is_leased()) {
            if !self.reaches_in(Work::Redrive, queue.id, offset.0) {
                break;
            }
            *if self.redrive_one(queue.id, *offset, to) { &mut moved } else { &mut skipped } += 1;
        }
        let stop = self.stop_of(Work::Redrive, self.log_of(queue.id));
        let next = stop.map(|(_, next, _)| (Offset(next).max(from), queue.end.min(*offsets.end())));
        Ok(Outcome::Redriven { moved, skipped, next })
    }

    /// Returns whether the message could be moved.
    pub(in crate::rules) fn redrive_one(&mut self, id: Id, offset: Offset, to: Option<Id>) -> bool {
        let namespace = self.destinations[&id].namespace;
        let stored = &self.destinations[&id].messages[&offset];
        let origin = stored.history.dead_letter.as_ref().and_then(|it| self.resolve(namespace, &it.origin).ok());
        let load = Load::of(&stored.message);
        let may_move = !stored.lacks_dependencies && !self.awaits_purge(id, offset);
        // A job can read its dependencies only in its own queue.
        let tied_to = stored
            .charged_to
            .filter(|log| self.nodes.get(&(*log, stored.message.id)).is_some_and(|it| it.waiter.is_some()));
        let fits = |to: Id| {
            to != id
                && tied_to.is_none_or(|log| log == self.log_of(to))
                && !self.is_full_itself(to, load)
                && self.admits_move(id, to, load.bytes)
        };
        let Some(target) = to.or(origin.map(|origin| origin.id)).filter(|to| may_move && fits(*to)) else {
            return false;
        };
        let job = self.job_key(target, stored.message.id);
        let revives = !self.destinations[&target].routes_dead_letters();
        let owner = self.key_owner(job).filter(|_| revives);
        if owner == Some(job) && self.is_superseded(job) {
            return false;
        }
        let is_first = owner.is_none_or(|owner| self.join_line(owner, job));
        let stored = self.remove(id, offset, Removal::Redriven);
        self.move_to(target, stored, None, !is_first);
        if revives {
            self.revive(job);
        }
        if let Some(owner) = owner
            && let Some(key) = self.nodes[&owner].unique.clone()
        {
            if owner != job {
                self.follow_continuation(owner, job);
            }
            self.pass_turn(owner.0, &key);
        }
        true
    }
}
