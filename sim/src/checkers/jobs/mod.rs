//! Checkers for the job pipeline, and the index of its history that they share.
//!
//! A worker may see a delivery long after its lease was granted, so the order of a message's deliveries is that of
//! their delivery counts, not that of the journal. Deliveries that no worker saw leave gaps in the counts.

mod ack_and_send;
mod dead_letters;
#[cfg(test)]
mod fixtures;
mod keys;
mod leases;
mod scheduled;

use std::collections::BTreeMap;

use restante_proto::query::Counters;

use super::Guarantee;
use super::calls::{Call, Moment, Register};
use super::tolerance::Tolerance;
use crate::history::{
    History, JobAction, JobDelivery, JobEvent, JobMessage, JobOperation, JobSource, Observation, Place,
};
use crate::plan::Plan;

/// Violations, each with its guarantee.
type Found = Vec<(Guarantee, String)>;

/// A queue, its counters and the number of messages that it holds.
type QueueCount = (Place, Counters, u64);

/// Returns the pipeline's violations of all guarantees.
pub(super) fn check(history: &History, plan: &Plan) -> Found {
    let (jobs, mut found) = (Jobs::read(history, plan), Found::new());
    for check in [leases::check, keys::check, dead_letters::check, ack_and_send::check, scheduled::check] {
        check(&jobs, &mut found);
    }
    found
}

/// The pipeline's history.
struct Jobs<'a> {
    messages: BTreeMap<u64, Message<'a>>,
    /// Deliveries of messages that were never sent.
    strays: Vec<&'a JobDelivery>,
    operations: Vec<(JobOperation, Call)>,
    /// The settings of [`Place::Jobs`].
    paused: Register<bool>,
    max_attempts: Register<u32>,
    /// Pairs of a request and its reply.
    replies: Vec<(u64, u64)>,
    counts: Vec<(Call, &'a [QueueCount])>,
    listings: Vec<(Call, &'a [u64])>,
    is_complete: bool,
    is_undisturbed: bool,
    tolerance: Tolerance,
}

struct Message<'a> {
    sent: &'a JobMessage,
    call: Call,
    /// The operator's attempts to cancel it.
    cancels: Vec<Call>,
    /// Its deliveries, by delivery count.
    leases: Vec<Lease<'a>>,
}

struct Lease<'a> {
    delivery: &'a JobDelivery,
    seen: Moment,
    consumer: Consumer,
    /// Extensions, followed by at most one other action.
    actions: Vec<Action>,
}

#[derive(Clone, Copy)]
struct Action {
    id: u64,
    kind: JobAction,
    call: Call,
}

#[derive(Clone, Copy)]
struct Consumer {
    opening: Moment,
    closing: Moment,
    lease_ms: u64,
    extends: bool,
}

impl Lease<'_> {
    /// The worker's attempt to end the lease.
    fn settlement(&self) -> Option<Action> {
        self.actions.last().copied().filter(|action| !matches!(action.kind, JobAction::Extend(_)))
    }

    /// The settlement, if it is known to have ended the lease.
    fn confirmed(&self) -> Option<Action> {
        self.settlement().filter(|action| action.call.is_done())
    }

    /// The call that acked the message, or may have.
    fn ack(&self) -> Option<Call> {
        self.settlement().filter(|action| action.kind.is_ack() && !action.call.is_rejected).map(|action| action.call)
    }

    /// Whether both deliveries are of the same stored copy. Redrive and the nack of an inbox make new ones.
    fn shares_offset(&self, other: &Self) -> bool {
        (self.delivery.place, self.delivery.offset) == (other.delivery.place, other.delivery.offset)
    }
}

impl std::fmt::Display for Lease<'_> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let JobDelivery { lease, message, place, count, .. } = self.delivery;
        write!(f, "delivery {count} of message {message} (lease {lease}, from {place} at {})", self.seen)
    }
}

impl Message<'_> {
    /// Each delivery with the next one that a worker saw.
    fn successions(&self) -> impl Iterator<Item = (&Lease<'_>, &Lease<'_>)> {
        self.leases.iter().zip(self.leases.iter().skip(1))
    }
}

impl<'a> Jobs<'a> {
    fn read(history: &'a History, plan: &Plan) -> Self {
        let events = || {
            Moment::of_entries(history).filter_map(|(now, entry)| match &entry.observation {
                Observation::Job(event) => Some((now, event)),
                _ => None,
            })
        };
        let (mut calls, mut consumers) = (BTreeMap::new(), BTreeMap::new());
        for (now, event) in events() {
            match event {
                JobEvent::Sending(JobMessage { id: call, .. })
                | JobEvent::Settling { call, .. }
                | JobEvent::Operating { call, .. } => drop(calls.insert(*call, Call::new(now))),
                JobEvent::Returned { call, outcome } => {
                    calls.entry(*call).and_modify(|call| call.finish(now, outcome));
                }
                JobEvent::Consuming { consumer, lease_ms, extends } => {
                    let opened =
                        Consumer { opening: now, closing: Moment::NEVER, lease_ms: *lease_ms, extends: *extends };
                    consumers.insert(*consumer, opened);
                }
                JobEvent::Closing { consumer } => {
                    consumers.entry(*consumer).and_modify(|consumer| consumer.closing = now);
                }
                _ => {}
            }
        }
        let mut jobs = Self {
            messages: BTreeMap::new(),
            strays: Vec::new(),
            operations: Vec::new(),
            paused: Register::new(false),
            max_attempts: Register::new(Place::MAX_ATTEMPTS),
            replies: Vec::new(),
            counts: Vec::new(),
            listings: Vec::new(),
            is_complete: history.complete,
            is_undisturbed: plan.faults.is_empty() && plan.mix.odd_settings == 0,
            tolerance: Tolerance::of(plan),
        };
        let mut leases = BTreeMap::new();
        for (now, event) in events() {
            match event {
                JobEvent::Sending(sent) => {
                    let call = if let JobSource::AckAndSend(call) = sent.source { call } else { sent.id };
                    let message = Message { sent, call: calls[&call], cancels: Vec::new(), leases: Vec::new() };
                    jobs.messages.insert(sent.id, message);
                }
                JobEvent::Delivered(delivery) => {
                    let consumer = consumers[&delivery.consumer];
                    leases.insert(delivery.lease, Lease { delivery, seen: now, consumer, actions: Vec::new() });
                }
                JobEvent::Settling { call, lease, action } => {
                    let action = Action { id: *call, kind: *action, call: calls[call] };
                    leases.entry(*lease).and_modify(|lease| lease.actions.push(action));
                }
                JobEvent::Operating { call, operation } => jobs.add_operation(*operation, calls[call]),
                JobEvent::Replied { request, reply } => jobs.replies.push((*request, *reply)),
                JobEvent::Counted { call, queues } => jobs.counts.push((calls[call], queues)),
                JobEvent::Listed { call, messages } => jobs.listings.push((calls[call], messages)),
                _ => {}
            }
        }
        for lease in leases.into_values() {
            match jobs.messages.get_mut(&lease.delivery.message) {
                Some(message) => message.leases.push(lease),
                None => jobs.strays.push(lease.delivery),
            }
        }
        for message in jobs.messages.values_mut() {
            message.leases.sort_by_key(|lease| (lease.delivery.count, lease.seen));
        }
        jobs
    }

    fn add_operation(&mut self, operation: JobOperation, call: Call) {
        match operation {
            JobOperation::SetPaused(paused) => self.paused.write(call, paused),
            JobOperation::SetMaxAttempts(max) => self.max_attempts.write(call, max),
            JobOperation::Cancel(message) => {
                self.messages.entry(message).and_modify(|message| message.cancels.push(call));
            }
            _ => self.operations.push((operation, call)),
        }
    }

    /// The lowest and the highest limit on attempts that `place` may have had between two moments.
    fn attempt_limits(&self, place: Place, from: Moment, to: Moment) -> (u32, u32) {
        let possible = || self.max_attempts.possible(from, to);
        match place {
            Place::Jobs => (possible().min().unwrap_or(1), possible().max().unwrap_or(u32::MAX)),
            Place::Inbox => (Place::MAX_ATTEMPTS, Place::MAX_ATTEMPTS),
            _ => (u32::MAX, u32::MAX),
        }
    }

    /// Whether `now` is too early for a timer that is due at `due_ms`.
    fn is_early(&self, now: Moment, due_ms: u64) -> bool {
        now.ms.saturating_add(self.tolerance.early_ms) < due_ms
    }
}
