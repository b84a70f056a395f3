//! The leases of one of the cluster's queue consumers: prefetched messages, extensions, acks and nacks.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use bytes::BytesMut;

use super::Token;
use super::ranges::Ranges;
use crate::error::Error;
use crate::message::Delivery;
use restante_proto::command::Command;
use restante_proto::queue::{Nack, Settlement, Tags};
use restante_proto::{ConsumerId, RequestId, Tag, limits};

/// Identifies one delivery of a message in a queue.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LeaseId {
    pub consumer: ConsumerId,
    pub tag: Tag,
}

/// A message that the application has not taken yet.
#[derive(Debug)]
struct Prefetched {
    tag: u64,
    /// The session time from which the delivery's `ttl` counts.
    arrived: Duration,
    /// The lease is assumed to run until this time even if it is not extended.
    valid_until: Duration,
    delivery: Delivery,
}

/// An ack, nack or manual extension that has no reply yet.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) tag: u64,
    pub(super) settlement: Settlement,
    pub(super) token: Option<Token>,
    /// It was sent on a lost connection.
    maybe_applied: bool,
}

impl Entry {
    /// The error to report if the settlement fails with `error`.
    pub(super) fn failure(&self, error: Error) -> Error {
        error.for_attempt("settling a job", self.maybe_applied)
    }
}

/// A `Settle` command that was sent on the current connection.
#[derive(Debug)]
pub(super) struct Settle {
    pub(super) request_id: RequestId,
    started: u64,
    pub(super) entries: Vec<Entry>,
    /// When it was sent, if it is the last command of an automatic extension.
    extends_from: Option<Duration>,
}

/// The highest tag that a settlement may name.
const TAG_MAX: u64 = u64::MAX - 1;
/// The space for the settlements of one command, in bytes.
const SETTLEMENTS_BYTES_MAX: usize = 20 << 10;

/// The leases of one consumer id. It outlives the cluster's consumer until all acks and nacks are answered.
///
/// Invariant: `started_durable <= started_sent <= started`, and `taken <= started <= received`.
#[derive(Debug, Default)]
pub(super) struct Leases {
    /// The key of the queue consumer that receives the messages, until it ends or continues under another id.
    pub(super) owner: Option<usize>,
    prefetch: usize,
    auto_extend: bool,
    /// In tag order, and at most `prefetch`.
    prefetched: VecDeque<Prefetched>,
    /// The highest tag received. Deliveries at or below it are duplicates.
    received: u64,
    /// The highest tag that the application has taken.
    taken: u64,
    /// The tag to report as started. It is ahead of `taken` while a redelivered message waits for that report.
    pub(super) started: u64,
    started_sent: u64,
    started_durable: u64,
    /// The tags to extend: those that are prefetched or being handled, and not known to have ended.
    held: Ranges,
    /// The deadlines that the application has chosen, by tag. An automatic extension must not shorten them.
    chosen_deadlines: BTreeMap<u64, Duration>,
    /// The duration of a lease, as last reported by the cluster.
    duration: Duration,
    extend_at: Option<Duration>,
    wants_extension: bool,
    /// All running leases are assumed to last until this time, because an automatic extension was answered.
    extended_until: Duration,
    unsent: Vec<Entry>,
    in_flight: Vec<Settle>,
    /// Number of ack-and-sends without an outcome.
    pub(super) sending: usize,
    /// Nothing is transmitted until this time, because a command was rejected.
    retry_at: Option<Duration>,
    /// The owner detaches as soon as the leases are idle.
    pub(super) is_closing: bool,
    /// The leases are in the transmit queue.
    pub(super) ready: bool,
}

/// The part of a lease that the client relies on. The rest allows for transit time and clock drift.
fn reliable_part(duration: Duration) -> Duration {
    duration - duration / 10
}

/// An upper bound on the encoded size of a range with this settlement, in bytes.
fn encoded_bytes_max(settlement: &Settlement) -> usize {
    match settlement {
        Settlement::Ack | Settlement::Nack(Nack::Release) => 22,
        Settlement::Nack(Nack::Retry { error: Some(text), .. } | Nack::DeadLetter { reason: text }) => 40 + text.len(),
        Settlement::Nack(Nack::Retry { error: None, .. }) | Settlement::Extend { .. } => 40,
    }
}

impl Leases {
    /// Records that the consumer with the key `owner` has attached or resumed.
    pub(super) fn attach(&mut self, owner: usize, prefetch: u32, auto_extend: bool, lease_ms: u64) {
        (self.owner, self.prefetch, self.auto_extend) = (Some(owner), prefetch as usize, auto_extend);
        self.set_duration(lease_ms);
    }

    /// Records the duration that the cluster reported. 0 means that the consumer has ended.
    pub(super) fn set_duration(&mut self, lease_ms: u64) {
        if lease_ms > 0 {
            self.duration = Duration::from_millis(lease_ms.min(limits::LEASE_MS_MAX));
        }
    }

    /// Whether a delivery with this tag has not been received before.
    pub(super) fn is_new(&self, tag: u64) -> bool {
        (self.received + 1..TAG_MAX).contains(&tag)
    }

    /// Stores a message whose tag [is new](Self::is_new).
    pub(super) fn receive(&mut self, now: Duration, tag: u64, delivery: Delivery) {
        // The cluster never exceeds the prefetch, so the notice of an expiry was lost with a connection.
        if self.prefetched.len() >= self.prefetch {
            self.release_first();
        }
        self.received = tag;
        self.held.insert(tag, tag);
        let valid_until = now + reliable_part(self.duration);
        self.prefetched.push_back(Prefetched { tag, arrived: now, valid_until, delivery });
        self.extend_by(now + self.duration / 3);
    }

    fn extend_by(&mut self, at: Duration) {
        if self.auto_extend {
            self.extend_at = Some(self.extend_at.map_or(at, |earlier| earlier.min(at)));
        }
    }

    /// Takes the next message for the application, releasing those that have outlived their lease or their TTL.
    ///
    /// A redelivered message is held back until the cluster knows that it has started. If it kills the process at once,
    /// the attempt is then still counted.
    pub(super) fn take(&mut self, now: Duration) -> Option<(Tag, Delivery)> {
        loop {
            let first = self.prefetched.front()?;
            let ttl = first.delivery.ttl.map(|ttl| ttl.saturating_sub(now.saturating_sub(first.arrived)));
            if ttl == Some(Duration::ZERO) || first.valid_until.max(self.extended_until) <= now {
                self.release_first();
                continue;
            }
            self.started = first.tag;
            if first.delivery.delivery_count() > 1 && self.started_durable < first.tag {
                return None;
            }
            let Prefetched { tag, mut delivery, .. } = self.prefetched.pop_front()?;
            (self.taken, delivery.ttl) = (tag, ttl);
            return Some((Tag(tag), delivery));
        }
    }

    fn release_first(&mut self) {
        if let Some(Prefetched { tag, .. }) = self.prefetched.pop_front() {
            self.settle(tag, Settlement::Nack(Nack::Release), None);
        }
    }

    pub(super) fn has_prefetched(&self) -> bool {
        !self.prefetched.is_empty()
    }

    /// Queues an ack or a nack.
    pub(super) fn settle(&mut self, tag: u64, settlement: Settlement, token: Option<Token>) {
        self.stop_extending(tag, tag);
        self.unsent.push(Entry { tag, settlement, token, maybe_applied: false });
    }

    /// Queues a manual extension by at most [`limits::LEASE_MS_MAX`].
    pub(super) fn extend(&mut self, now: Duration, tag: u64, lease_ms: u64, token: Token) {
        let duration = Duration::from_millis(lease_ms);
        self.chosen_deadlines.insert(tag, now + duration);
        self.extend_by(now + duration / 3);
        self.unsent.push(Entry {
            tag,
            settlement: Settlement::Extend { lease_ms: Some(lease_ms) },
            token: Some(token),
            maybe_applied: false,
        });
    }

    fn stop_extending(&mut self, first: u64, last: u64) {
        self.held.remove(first, last);
        while let Some((&tag, _)) = self.chosen_deadlines.range(first..=last).next() {
            self.chosen_deadlines.remove(&tag);
        }
    }

    /// Forgets leases that have ended.
    pub(super) fn forget(&mut self, tags: Tags) {
        let (first, last) = (tags.first.0, tags.last.0);
        if first <= last {
            self.stop_extending(first, last);
            let start = self.prefetched.partition_point(|message| message.tag < first);
            let end = self.prefetched.partition_point(|message| message.tag <= last);
            self.prefetched.drain(start..end);
        }
    }

    /// Stops receiving, so that the consumer can be closed once it [is idle](Self::is_idle).
    pub(super) fn close(&mut self) {
        // A message that was reported as started but never taken must not cost an attempt.
        if self.prefetched.front().is_some_and(|first| first.tag <= self.started) {
            self.release_first();
        }
        self.forget(Tags { first: Tag(self.taken + 1), last: Tag(TAG_MAX) });
        self.is_closing = true;
    }

    /// Forgets all leases, because the cluster's consumer has ended.
    pub(super) fn end(&mut self) {
        self.forget(Tags { first: Tag(1), last: Tag(TAG_MAX) });
        (self.owner, self.auto_extend, self.wants_extension) = (None, false, false);
    }

    /// Whether every ack, nack, extension and ack-and-send has its outcome.
    pub(super) fn is_idle(&self) -> bool {
        self.unsent.is_empty() && self.in_flight.is_empty() && self.sending == 0
    }

    /// Runs the timers.
    pub(super) fn tick(&mut self, now: Duration) {
        self.retry_at.take_if(|at| *at <= now);
        if self.extend_at.take_if(|at| *at <= now).is_some() {
            self.wants_extension |= self.auto_extend && !self.held.is_empty();
        }
    }

    pub(super) fn next_tick(&self) -> Option<Duration> {
        self.retry_at.into_iter().chain(self.extend_at).min()
    }

    fn is_extension_due(&self) -> bool {
        self.wants_extension && self.in_flight.iter().all(|settle| settle.extends_from.is_none())
    }

    /// Whether to transmit now. While a command is in flight, starts, acks and nacks are collected for the next one,
    /// unless the application is blocked or the prefetch could run out.
    pub(super) fn has_more(&self) -> bool {
        let settlements = !self.unsent.is_empty()
            && (self.unsent.len() >= self.prefetch / 4
                || self.is_closing
                || self.in_flight.iter().all(|settle| settle.entries.is_empty()));
        let start = self.started > self.started_sent && (self.in_flight.is_empty() || self.started > self.taken);
        self.retry_at.is_none() && (settlements || start || self.is_extension_due())
    }

    /// Appends `Settle` commands for everything that is unsent.
    pub(super) fn transmit(
        &mut self,
        now: Duration,
        consumer: ConsumerId,
        next_request_id: &mut impl FnMut() -> RequestId,
        out: &mut BytesMut,
    ) {
        let started = self.started;
        let mut put = |settlements, entries, extends_from| {
            let request_id = next_request_id();
            Command::Settle { request_id, consumer, started: Tag(started), settlements }.put(out, &[]);
            Settle { request_id, started, entries, extends_from }
        };
        let commands_before = self.in_flight.len();
        let mut unsent = std::mem::take(&mut self.unsent);
        // The sort is stable, so an extension stays ahead of the ack of the same lease.
        unsent.sort_by_key(|entry| entry.tag);
        while !unsent.is_empty() {
            let (settlements, count) = coalesce(&unsent);
            let rest = unsent.split_off(count);
            self.in_flight.push(put(settlements, std::mem::replace(&mut unsent, rest), None));
        }
        if self.is_extension_due() {
            self.wants_extension = false;
            let ranges = self.ranges_to_extend(now);
            let extend = Settlement::Extend { lease_ms: None };
            let per_command = limits::SETTLEMENTS_MAX.min(SETTLEMENTS_BYTES_MAX / encoded_bytes_max(&extend));
            let mut chunks = ranges.chunks(per_command).peekable();
            while let Some(chunk) = chunks.next() {
                let settlements = chunk.iter().map(|tags| (*tags, extend.clone())).collect();
                self.in_flight.push(put(settlements, Vec::new(), chunks.peek().is_none().then_some(now)));
            }
        }
        if self.in_flight.len() == commands_before {
            self.in_flight.push(put(Vec::new(), Vec::new(), None));
        }
        self.started_sent = started;
    }

    /// The held leases, and all that have not arrived yet: those may be old after a failover or on a slow link.
    fn ranges_to_extend(&self, now: Duration) -> Vec<Tags> {
        let mut ranges = self.held.clone();
        ranges.insert(self.received + 1, TAG_MAX);
        for (&tag, _) in self.chosen_deadlines.iter().filter(|(_, deadline)| **deadline > now + self.duration) {
            ranges.remove(tag, tag);
        }
        ranges.iter().map(|(first, last)| Tags { first: Tag(first), last: Tag(last) }).collect()
    }

    pub(super) fn in_flight(&self, request_id: RequestId) -> Option<&Settle> {
        self.in_flight.iter().find(|settle| settle.request_id == request_id)
    }

    fn take_in_flight(&mut self, request_id: RequestId) -> Option<Settle> {
        let index = self.in_flight.iter().position(|settle| settle.request_id == request_id)?;
        Some(self.in_flight.remove(index))
    }

    /// Records that a command was applied, and returns its entries.
    pub(super) fn on_settled(&mut self, request_id: RequestId, lease_ms: u64) -> Vec<Entry> {
        let Some(settle) = self.take_in_flight(request_id) else { return Vec::new() };
        self.set_duration(lease_ms);
        self.started_durable = self.started_durable.max(settle.started);
        if let Some(sent_at) = settle.extends_from {
            self.extended_until = sent_at + reliable_part(self.duration);
            self.extend_by(sent_at + self.duration / 3);
        }
        settle.entries
    }

    /// Records that a command was rejected, and returns its entries. Its start and its extension are repeated at
    /// `retry_at`.
    pub(super) fn on_rejected(&mut self, request_id: RequestId, retry_at: Duration) -> Vec<Entry> {
        let Some(settle) = self.take_in_flight(request_id) else { return Vec::new() };
        self.retry_at = Some(retry_at);
        self.started_sent = self.started_durable;
        self.wants_extension |= self.auto_extend && settle.entries.is_empty();
        settle.entries
    }

    /// Queues entries again, ahead of the newer ones.
    pub(super) fn requeue(&mut self, mut entries: Vec<Entry>) {
        entries.append(&mut self.unsent);
        self.unsent = entries;
    }

    /// Takes every entry that has no outcome, oldest first.
    pub(super) fn take_entries(&mut self) -> Vec<Entry> {
        let sent = self.in_flight.drain(..).flat_map(|settle| settle.entries);
        sent.map(|entry| Entry { maybe_applied: true, ..entry }).chain(self.unsent.drain(..)).collect()
    }

    /// Prepares to resend everything unanswered. That is safe because a lease ends only once.
    pub(super) fn on_disconnect(&mut self) {
        self.unsent = self.take_entries();
        self.started_sent = self.started_durable;
        self.retry_at = None;
        self.wants_extension = self.auto_extend;
    }
}

/// Merges as many of the sorted `entries` into ranges as fit one command. Returns the ranges and the number of entries.
fn coalesce(entries: &[Entry]) -> (Vec<(Tags, Settlement)>, usize) {
    let (mut ranges, mut bytes) = (Vec::<(Tags, Settlement)>::new(), 0);
    for (index, Entry { tag, settlement, .. }) in entries.iter().enumerate() {
        match ranges.last_mut() {
            // A command may name each tag only once.
            Some((tags, _)) if tags.last.0 == *tag => return (ranges, index),
            Some((tags, last)) if tags.last.0 + 1 == *tag && last == settlement => tags.last = Tag(*tag),
            _ => {
                bytes += encoded_bytes_max(settlement);
                if index > 0 && (ranges.len() == limits::SETTLEMENTS_MAX || bytes > SETTLEMENTS_BYTES_MAX) {
                    return (ranges, index);
                }
                ranges.push((Tag(*tag).into(), settlement.clone()));
            }
        }
    }
    (ranges, entries.len())
}
