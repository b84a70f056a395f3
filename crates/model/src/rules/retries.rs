//! Failed attempts, backoff, dead letters and redrives, in queues and inboxes alike.

use restante_proto::operation::Outcome;
use restante_proto::queue::{DeadLetter, History, LeaseStatus, Nack, RetryPolicy, RetrySetting};
use restante_proto::{ErrorCode, Id, Name, NamespaceId, Offset, RegistrationId, limits};

use crate::rules::capacity::Load;
use crate::rules::settings::{backoff_ms, is_exhausted};
use crate::state::{ensure, invalid, later};
use crate::{Arrival, Deadline, Delayed, Event, Model, Place, Removal, Role, Status, Stored};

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
        RetrySetting::DeadLetterQueue(Some(queue)) if !is_queue(&queue) => {
            return Err(ErrorCode::NoSuchDeadLetterQueue { queue });
        }
        RetrySetting::DeadLetterQueue(queue) => policy.dead_letter_queue = queue,
    }
    Ok(())
}

impl Model {
    /// Applies a nack to a message that is not leased, or no longer is.
    pub(super) fn nack(&mut self, id: Id, offset: Offset, nack: &Nack) -> LeaseStatus {
        let (is_last, delay_ms) = match nack {
            Nack::Release => {
                self.destinations[&id].messages[&offset].history.deliveries += 1;
                self.give_back(id, offset, 0);
                return LeaseStatus::Released;
            }
            Nack::Retry { delay_ms, error } => (self.fail_attempt(id, offset, error.as_deref()), *delay_ms),
            Nack::DeadLetter { reason } => {
                self.fail_attempt(id, offset, Some(reason));
                (true, None)
            }
        };
        let destination = &self.destinations[&id];
        if is_last && self.can_dead_letter(id, &destination.messages[&offset]) {
            self.dead_letter(id, offset);
            return LeaseStatus::DeadLettered;
        }
        let backoff_ms = backoff_ms(destination.retry(), destination.messages[&offset].history.attempts);
        self.destinations[&id].messages[&offset].backoff_from = delay_ms.is_none().then_some(self.now.elapsed);
        self.give_back(id, offset, delay_ms.unwrap_or(backoff_ms));
        LeaseStatus::Retrying
    }

    /// Counts an attempt, and returns whether that was the last one.
    fn fail_attempt(&mut self, id: Id, offset: Offset, error: Option<&str>) -> bool {
        let stored = &mut self.destinations[&id].messages[&offset];
        stored.history.deliveries += 1;
        stored.history.attempts += 1;
        stored.history.last_error = error.map(|text| text[..text.floor_char_boundary(limits::ERROR_BYTES_MAX)].into());
        let (attempts, stored) = (stored.history.attempts, stored.clone());
        self.emit(Event::AttemptFailed { place: self.place(id), offset, stored });
        is_exhausted(self.destinations[&id].retry(), attempts)
    }

    /// An inbox's consumer works in order. If it ends with unacked messages up to `seen`, it failed on the first.
    pub(super) fn count_abandoned(&mut self, id: RegistrationId, seen: Offset) {
        let client = &self.destinations[&id];
        if client.role == Role::Client
            && let Some((&first, _)) = client.messages.first()
            && first <= seen
            && self.fail_attempt(id, first, Some("the consumer ended without an ack"))
            && self.can_dead_letter(id, &self.destinations[&id].messages[&first])
        {
            self.dead_letter(id, first);
        }
    }

    /// Makes a message available again. It keeps its offset in a queue, and goes to the end of an inbox.
    pub(super) fn give_back(&mut self, id: Id, offset: Offset, delay_ms: u64) {
        let (destination, at) = (&mut self.destinations[&id], later(self.now.elapsed, delay_ms));
        if destination.is_inbox() {
            let Place { namespace, address: to, .. } = destination.place();
            if delay_ms > 0 {
                // If the inbox has several copies of a message, only the one that was nacked last waits for a retry.
                let message = destination.messages[&offset].message.id;
                self.unschedule(Removal::Cancelled, |it| it.destination == Some(id) && it.stored.message.id == message);
            }
            let (stored, due) = (self.remove(id, offset, Removal::Nacked), Deadline::Elapsed(at));
            let key = self.schedule(Delayed {
                namespace,
                to,
                destination: Some(id),
                due,
                stored,
                last_value: None,
                owner: None,
                was_due: None,
            });
            if delay_ms == 0 {
                self.deliver(key);
            }
        } else if destination.messages[&offset].expires().is_some_and(|deadline| deadline.is_due(self.now)) {
            self.remove(id, offset, Removal::Expired);
        } else if delay_ms > 0 {
            destination.messages[&offset].status = Status::Retrying(at);
        }
    }

    /// A dead letter must fit the share of the queue's owner, and so must a new queue. Otherwise the message is retried.
    pub(super) fn can_dead_letter(&self, id: Id, stored: &Stored) -> bool {
        let origin = &self.destinations[&id];
        match self.queue(origin.namespace, &self.dead_letter_queue(origin)) {
            Ok(target) => self.admits_move(id, target.id, stored.message.cost()),
            Err(_) => self
                .budget(origin.namespace, None)
                .is_none_or(|mut it| it.claim_with_reserve(self, &origin.account, limits::DESTINATION_COST_BYTES)),
        }
    }

    /// The dead-letter queue is created if it is missing, and takes the message even if it is full.
    pub(super) fn dead_letter(&mut self, id: Id, offset: Offset) {
        let (Place { namespace, address: origin, .. }, name) =
            (self.place(id), self.dead_letter_queue(&self.destinations[&id]));
        let target = self.queue(namespace, &name).map(|queue| queue.id).unwrap_or_else(|_| {
            let (account, id) = (self.destinations[&id].account.clone(), self.spare_id());
            self.create(id, account, Role::Queue, name).queue.settings.retry.max_attempts = None;
            id
        });
        let stored = self.remove(id, offset, Removal::DeadLettered);
        let (attempts, error) = (stored.history.attempts, stored.history.last_error.clone());
        self.move_to(target, stored, Some(DeadLetter { origin, attempts, error, at: self.now.utc }));
    }

    /// A moved message keeps its delivery count, but starts over with its attempts and its age.
    fn move_to(&mut self, target: Id, stored: Stored, dead_letter: Option<DeadLetter>) {
        let cause = if dead_letter.is_some() { Arrival::DeadLettered } else { Arrival::Redriven };
        let history = History { deliveries: stored.history.deliveries, dead_letter, ..History::default() };
        let moved = Stored { is_moved: true, entered_at: self.now.elapsed, history, status: Status::Waiting, ..stored };
        self.free_capacity(target, Load::of(&moved.message));
        self.append(target, moved, cause);
        self.issue_receipts();
    }

    /// Moves messages to the queue `to`, or each to its origin. One stays if that is missing or full.
    pub(super) fn redrive(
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
        let (mut moved, mut skipped, offsets) = (0, 0, from..=up_to.unwrap_or(queue.end));
        for (offset, stored) in queue.messages.iter().filter(|(offset, it)| offsets.contains(offset) && !it.is_leased())
        {
            let origin = stored.history.dead_letter.as_ref().and_then(|it| self.resolve(namespace, &it.origin).ok());
            let load = Load::of(&stored.message);
            match to.or(origin.map(|origin| origin.id)) {
                Some(target)
                    if target != queue.id
                        && !self.is_full(target, load)
                        && self.admits_move(queue.id, target, load.bytes) =>
                {
                    let stored = self.remove(queue.id, *offset, Removal::Redriven);
                    self.move_to(target, stored, None);
                    moved += 1;
                }
                _ => skipped += 1,
            }
        }
        Ok(Outcome::Redriven { moved, skipped, next: None })
    }
}
