//! The leases of one of the cluster's queue consumers: prefetched messages, extensions, acks and nacks.

mod stops;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use rustc_hash::FxHashMap;

use self::stops::Stop;
use super::Token;
use super::ranges::Ranges;
use crate::error::Error;
use crate::message::{Delivery, Interruption, give_up, millis_rounded_up};
use restante_proto::queue::{Nack, PrefetchChange, Settlement, Tags};
use restante_proto::request::command::Command;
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

/// A settlement by the application that has no reply yet.
#[derive(Debug)]
pub(super) struct Entry {
    pub(super) tag: u64,
    pub(super) settlement: Settlement,
    pub(super) token: Option<Token>,
    /// It was sent on a lost connection.
    maybe_applied: bool,
}

impl Entry {
    fn new(tag: u64, settlement: Settlement, token: Option<Token>) -> Self {
        Self { tag, settlement, token, maybe_applied: false }
    }

    /// Whether it ends its lease.
    pub(super) fn is_final(&self) -> bool {
        !matches!(self.settlement, Settlement::Extend { .. } | Settlement::Progress(_))
    }

    /// Whether a server with a full disk rejects it. Such entries get commands of their own, so that the others pass.
    pub(super) fn needs_disk(&self) -> bool {
        matches!(&self.settlement, Settlement::Complete(result) if result.len() as u64 > limits::MESSAGE_OVERHEAD_BYTES)
    }

    /// The error to report if the settlement fails with `error`.
    pub(super) fn failure(&self, error: Error) -> Error {
        error.for_attempt("settling a job", self.maybe_applied)
    }
}

/// A `Settle` command that was sent on the current connection.
#[derive(Debug)]
pub(super) struct Settle {
    pub(super) request_id: RequestId,
    sent_at: Duration,
    started: u64,
    revision: u64,
    pub(super) entries: Vec<Entry>,
    /// When it was sent, if it is the last command of an automatic extension.
    extends_from: Option<Duration>,
}

/// The highest tag that a settlement may name.
const TAG_MAX: u64 = u64::MAX - 1;
/// The space for the settlements of one command, in bytes. A larger result gets a command of its own.
const SETTLEMENTS_BYTES_MAX: usize = 64 << 10;
/// A slow transfer causes no further extensions while this many commands are unanswered.
const TRANSFER_EXTENSIONS_MAX: usize = 64;
/// The first pause before results are offered to a full cluster again. It doubles up to [`FULL_PAUSE_MAX`].
pub(crate) const FULL_PAUSE_MIN: Duration = Duration::from_millis(20);
pub(crate) const FULL_PAUSE_MAX: Duration = Duration::from_secs(1);

const _: () = assert!(SETTLEMENTS_BYTES_MAX <= limits::SETTLE_BYTES_MAX);

/// The leases of one consumer id. It outlives the cluster's consumer until all acks and nacks are answered.
///
/// Invariant: `started_durable <= started_sent <= started`, `taken <= started <= received`, and
/// `revision_durable <= revision_sent <= revision`.
#[derive(Debug, Default)]
pub(super) struct Leases {
    /// The key of the queue consumer that receives the messages, until it ends or continues under another id.
    pub(super) owner: Option<usize>,
    prefetch: u32,
    highest_prefetch: u32,
    /// Counts the changes of `prefetch`.
    revision: u64,
    revision_sent: u64,
    revision_durable: u64,
    auto_extend: bool,
    /// In tag order, and at most `highest_prefetch`.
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
    /// The held tags whose handler is done, and whose result or ack-and-send waits for its outcome or for space.
    finishing: Ranges,
    /// The consumer is a worker's, which tells the cluster when the handler of a cancelled job has ended.
    pub(super) confirms_stops: bool,
    /// The queue allowed only one attempt at the last delivery.
    pub(super) starts_once: bool,
    /// The tags for which a worker's handler runs, each with the number of its progress reports. They are never iterated.
    handled: FxHashMap<u64, u64>,
    /// Those of `handled` that were held when the cluster refused to resume the consumer. If an operator has disconnected it,
    /// their jobs wait for the confirmation that the handlers have ended.
    unconfirmed: BTreeSet<u64>,
    /// Those of `handled` that were interrupted.
    stops: BTreeMap<u64, Stop>,
    /// How long the cluster takes to answer a command. It rises at once and falls slowly.
    pub(super) round_trip: Duration,
    /// Why leases have ended whose jobs are still unsettled, unless it is [`Interruption::LeaseLost`].
    interruptions: BTreeMap<u64, Interruption>,
    /// The futures that wait for the end of a held lease, by tag.
    watchers: BTreeMap<u64, Token>,
    /// Watchers whose lease has ended, with `None` if the application has ended it. The session answers them.
    pub(super) ended_watches: Vec<(Token, Option<Interruption>)>,
    /// The deadlines that the application has chosen, by tag. An automatic extension must not shorten them.
    chosen_deadlines: BTreeMap<u64, Duration>,
    /// The duration of a lease, as last reported by the cluster.
    duration: Duration,
    extend_at: Option<Duration>,
    wants_extension: bool,
    /// The time that the connection has spent within frames since the last extension for that reason.
    transfer_time: Duration,
    /// The leases that a slow link keeps from the application are due for an extension.
    wants_transfer_extension: bool,
    /// The application got no message when it last asked for one.
    is_awaited: bool,
    /// A notice of an expiry may have been lost, so the next extension must reveal the status of every lease.
    wants_statuses: bool,
    /// All running leases are assumed to last until this time, because an automatic extension was answered.
    extended_until: Duration,
    unsent: Vec<Entry>,
    in_flight: Vec<Settle>,
    /// Results for which the cluster had no room. They are sent again at `deferred_until`.
    deferred: Vec<Entry>,
    deferred_until: Option<Duration>,
    deferred_pause: Duration,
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

/// Whether consecutive tags with this settlement may share a range. A range would keep only the start of a long error.
fn spans_tags(settlement: &Settlement) -> bool {
    match settlement {
        Settlement::Complete(_) | Settlement::Progress(_) => false,
        Settlement::Nack(nack) => nack.error().is_none_or(|text| text.len() <= limits::SHORT_ERROR_BYTES),
        _ => true,
    }
}

impl Leases {
    /// Records that the consumer with the key `owner` has attached or resumed.
    pub(super) fn attach(&mut self, owner: usize, prefetch: u32, auto_extend: bool, lease_ms: u64) {
        if self.owner.replace(owner).is_none() {
            self.prefetch = prefetch;
            self.highest_prefetch = prefetch;
            self.auto_extend = auto_extend;
        }
        self.set_duration(lease_ms);
    }

    /// Changes the limit of leases with the next command.
    pub(super) fn set_prefetch(&mut self, prefetch: u32) {
        if prefetch != self.prefetch {
            self.prefetch = prefetch;
            self.highest_prefetch = self.highest_prefetch.max(prefetch);
            self.revision += 1;
        }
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
        if self.prefetched.len() >= self.highest_prefetch as usize {
            self.release(0);
        }
        self.received = tag;
        self.starts_once = delivery.starts_once;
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

    /// Records that the connection has spent `time` within frames, behind which deliveries and answers may wait.
    ///
    /// A message that takes longer to arrive than its lease lasts would be redelivered for ever. So leases are extended
    /// while the link holds them up, even without `auto_extend`, and without waiting for the answer to the last
    /// extension.
    pub(super) fn on_transfer(&mut self, time: Duration) {
        self.transfer_time += time;
        if self.transfer_time >= self.duration / 3 {
            self.transfer_time = Duration::ZERO;
            let is_held_up = self.auto_extend || self.is_awaited || self.prefetched.is_empty();
            let is_open = self.owner.is_some() && !self.is_closing;
            self.wants_transfer_extension = is_held_up && is_open && self.in_flight.len() < TRANSFER_EXTENSIONS_MAX;
        }
    }

    /// Takes the first message that `can_start` accepts, releasing those that have outlived their lease or their TTL.
    ///
    /// A redelivered message is held back until the cluster knows that it has started. If it kills the process at once,
    /// the attempt is then still counted. A message whose lease may have ended is held back while an extension can tell,
    /// because the cluster extends leases by the length of an outage.
    ///
    /// A message that must not start twice is held back like a redelivered one. One report covers up to `slots` of those.
    pub(super) fn take(
        &mut self,
        now: Duration,
        slots: usize,
        can_start: impl Fn(&Delivery) -> bool,
    ) -> Option<(Tag, Delivery)> {
        self.is_awaited = true;
        loop {
            let index = self.prefetched.iter().position(|message| can_start(&message.delivery))?;
            let next = &self.prefetched[index];
            let ttl = next.delivery.ttl.map(|ttl| ttl.saturating_sub(now.saturating_sub(next.arrived)));
            let is_doubtful = next.valid_until.max(self.extended_until) <= now;
            if ttl == Some(Duration::ZERO) || (is_doubtful && !self.auto_extend && !self.is_extending()) {
                self.release(index);
                continue;
            }
            if is_doubtful {
                self.wants_extension |= !self.is_extending();
                return None;
            }
            self.started = self.started.max(next.tag);
            if next.delivery.starts_once && self.started_durable < next.tag {
                // Jobs leased after `max_attempts` was raised can be retried, so they are reported only once they run.
                let candidates = self.prefetched.range(index..).take(slots);
                let startable = candidates.take_while(|it| it.delivery.starts_once && can_start(&it.delivery));
                self.started = startable.fold(self.started, |started, message| started.max(message.tag));
                return None;
            }
            if next.delivery.delivery_count() > 1 && self.started_durable < next.tag {
                return None;
            }
            let Prefetched { tag, mut delivery, .. } = self.prefetched.remove(index)?;
            self.taken = self.taken.max(tag);
            self.is_awaited = false;
            delivery.ttl = ttl;
            return Some((Tag(tag), delivery));
        }
    }

    fn release(&mut self, index: usize) {
        if let Some(Prefetched { tag, .. }) = self.prefetched.remove(index) {
            self.settle(tag, Settlement::Nack(Nack::Release), None);
        }
    }

    /// The first prefetched message, and the time of its arrival.
    pub(super) fn first(&self) -> Option<(Duration, &Delivery)> {
        self.prefetched.front().map(|first| (first.arrived, &first.delivery))
    }

    /// Whether a message that the application has asked for waits for the cluster to record its start.
    pub(super) fn awaits_start(&self) -> bool {
        self.started > self.taken.max(self.started_durable)
    }

    /// Number of prefetched messages that wait for the cluster to record their start.
    pub(super) fn starting(&self) -> usize {
        let up_to = |tag| self.prefetched.partition_point(|message| message.tag <= tag);
        up_to(self.started).saturating_sub(up_to(self.taken.max(self.started_durable)))
    }

    /// Gives back prefetched messages from the first on, for as long as `how` returns a settlement for one and the time of
    /// its arrival.
    pub(super) fn give_back(&mut self, mut how: impl FnMut(Duration, &Delivery) -> Option<Settlement>) {
        while let Some(settlement) = self.first().and_then(|(arrived, first)| how(arrived, first))
            && let Some(Prefetched { tag, .. }) = self.prefetched.pop_front()
        {
            self.settle(tag, settlement, None);
        }
    }

    pub(super) fn holds(&self, tag: u64) -> bool {
        self.held.contains(tag)
    }

    /// Queues an ack, a nack or a return.
    pub(super) fn settle(&mut self, tag: u64, settlement: Settlement, token: Option<Token>) {
        self.on_handled(tag);
        self.unsent.push(Entry::new(tag, settlement, token));
    }

    /// Records that the application is done with a lease.
    pub(super) fn on_handled(&mut self, tag: u64) {
        self.stop_holding(tag, tag, None);
        self.interruptions.remove(&tag);
        self.unconfirmed.remove(&tag);
    }

    /// Queues an ack with a result. The lease is extended until the result is stored.
    pub(super) fn complete(&mut self, tag: u64, result: Bytes, token: Token) {
        self.interruptions.remove(&tag);
        self.set_finishing(tag, true);
        self.unsent.push(Entry::new(tag, Settlement::Complete(result), Some(token)));
    }

    /// Records whether a job only waits for its results to be stored, during which it cannot time out.
    pub(super) fn set_finishing(&mut self, tag: u64, is_finishing: bool) {
        match is_finishing && self.holds(tag) {
            true => self.finishing.insert(tag, tag),
            false => self.finishing.remove(tag, tag),
        }
    }

    /// Queues a report of progress. Returns the token of an unsent report that it replaces.
    pub(super) fn report_progress(&mut self, tag: u64, progress: String, token: Token) -> Option<Token> {
        self.handled.entry(tag).and_modify(|reports| *reports += 1);
        let entry = Entry::new(tag, Settlement::Progress(progress), Some(token));
        let is_earlier = |it: &&mut Entry| it.tag == tag && matches!(it.settlement, Settlement::Progress(_));
        match self.unsent.iter_mut().rfind(is_earlier) {
            Some(earlier) => std::mem::replace(earlier, entry).token,
            None => {
                self.unsent.push(entry);
                None
            }
        }
    }

    /// Number of times that a running handler has reported its progress.
    pub(super) fn progress_reports(&self, tag: u64) -> u64 {
        self.handled.get(&tag).copied().unwrap_or(0)
    }

    /// Answers `token` when the lease of an unsettled job has ended. A lease has at most one watcher.
    pub(super) fn watch(&mut self, tag: u64, token: Token) {
        if let Some(stop) = self.stops.get(&tag) {
            self.ended_watches.push((token, Some(stop.interruption)));
        } else if self.holds(tag) {
            self.ended_watches.extend(self.watchers.insert(tag, token).map(|earlier| (earlier, None)));
        } else {
            let interruption = self.interruptions.get(&tag).copied().unwrap_or(Interruption::LeaseLost);
            self.ended_watches.push((token, Some(interruption)));
        }
    }

    /// Queues a manual extension by at most [`limits::LEASE_MS_MAX`].
    pub(super) fn extend(&mut self, now: Duration, tag: u64, lease_ms: u64, token: Token) {
        let duration = Duration::from_millis(lease_ms);
        self.chosen_deadlines.insert(tag, now + duration);
        self.extend_by(now + duration / 3);
        self.unsent.push(Entry::new(tag, Settlement::Extend { lease_ms: Some(lease_ms) }, Some(token)));
    }

    fn stop_holding(&mut self, first: u64, last: u64, interruption: Option<Interruption>) {
        self.held.remove(first, last);
        self.finishing.remove(first, last);
        while let Some((&tag, _)) = self.chosen_deadlines.range(first..=last).next() {
            self.chosen_deadlines.remove(&tag);
        }
        while let Some((&tag, &token)) = self.watchers.range(first..=last).next() {
            self.watchers.remove(&tag);
            self.ended_watches.push((token, interruption));
        }
    }

    /// Forgets leases that have ended, with `None` if the application has ended them.
    pub(super) fn forget(&mut self, tags: Tags, interruption: Option<Interruption>) {
        let first = tags.first.0;
        let last = tags.last.0;
        if first > last {
            return;
        }
        let start = self.prefetched.partition_point(|message| message.tag < first);
        let end = self.prefetched.partition_point(|message| message.tag <= last);
        self.prefetched.drain(start..end).for_each(|message| self.held.remove(message.tag, message.tag));
        if let Some(interruption) = interruption.filter(|it| *it != Interruption::LeaseLost) {
            let running = self.held.iter().flat_map(|(low, high)| low.max(first)..=high.min(last));
            let unsettled = running.filter(|tag| !self.finishing.contains(*tag));
            self.interruptions.extend(unsettled.map(|tag| (tag, interruption)));
        }
        self.stop_holding(first, last, interruption);
    }

    /// Keeps a result for which the cluster had no room, to send it again after a pause. Returns it if the consumer is
    /// closing: its job is then given up.
    pub(super) fn defer(&mut self, now: Duration, entry: Entry) -> Option<Entry> {
        if self.is_closing || self.owner.is_none() {
            let nack = give_up(self.starts_once, "the job has finished, but there was no room for its result");
            self.settle(entry.tag, Settlement::Nack(nack), None);
            return Some(entry);
        }
        if self.deferred_until.is_none() {
            self.deferred_pause = (self.deferred_pause * 2).clamp(FULL_PAUSE_MIN, FULL_PAUSE_MAX);
            self.deferred_until = Some(now + self.deferred_pause.min(self.duration / 3).max(FULL_PAUSE_MIN));
        }
        if !self.auto_extend && self.chosen_deadlines.get(&entry.tag).is_none_or(|at| *at <= now + self.duration) {
            self.unsent.push(Entry::new(entry.tag, Settlement::Extend { lease_ms: None }, None));
        }
        self.deferred.push(entry);
        None
    }

    fn resend_deferred(&mut self) {
        self.deferred_until = None;
        self.unsent.append(&mut self.deferred);
    }

    /// Stops receiving, so that the consumer can be closed once it [is idle](Self::is_idle).
    pub(super) fn close(&mut self) {
        // A message that was reported as started but never taken must not cost an attempt.
        while self.prefetched.front().is_some_and(|first| first.tag <= self.started) {
            self.release(0);
        }
        self.forget(Tags { first: Tag(self.taken + 1), last: Tag(TAG_MAX) }, None);
        self.resend_deferred();
        self.is_closing = true;
        self.end_stops();
    }

    /// Forgets all leases, because the cluster's consumer has ended.
    pub(super) fn end(&mut self) {
        self.forget(Tags { first: Tag(1), last: Tag(TAG_MAX) }, Some(Interruption::LeaseLost));
        self.resend_deferred();
        self.owner = None;
        self.auto_extend = false;
        self.wants_extension = false;
        self.wants_transfer_extension = false;
    }

    /// Whether every ack, nack, extension and ack-and-send has its outcome.
    pub(super) fn is_idle(&self) -> bool {
        self.unsent.is_empty() && self.in_flight.is_empty() && self.deferred.is_empty() && self.sending == 0
    }

    /// Runs the timers.
    pub(super) fn tick(&mut self, now: Duration) {
        self.retry_at.take_if(|at| *at <= now);
        if self.deferred_until.is_some_and(|at| at <= now) {
            self.resend_deferred();
        }
        if self.extend_at.take_if(|at| *at <= now).is_some() {
            self.wants_extension |= self.auto_extend && !self.held.is_empty();
        }
    }

    pub(super) fn next_tick(&self) -> Option<Duration> {
        self.retry_at.into_iter().chain(self.extend_at).chain(self.deferred_until).min()
    }

    fn is_extending(&self) -> bool {
        self.wants_extension
            || self.wants_transfer_extension
            || self.in_flight.iter().any(|settle| settle.extends_from.is_some())
    }

    fn is_extension_due(&self) -> bool {
        self.wants_extension && self.in_flight.iter().all(|settle| settle.extends_from.is_none())
    }

    /// Whether to transmit now. While a command is in flight, starts, acks and nacks are collected for the next one,
    /// unless the application is blocked or the prefetch could run out.
    pub(super) fn has_more(&self) -> bool {
        let settlements = !self.unsent.is_empty()
            && (self.unsent.len() >= self.prefetch as usize / 4
                || self.is_closing
                || self.in_flight.iter().all(|settle| settle.entries.is_empty()));
        let start = self.started > self.started_sent && (self.in_flight.is_empty() || self.started > self.taken);
        let extension = self.is_extension_due() || self.wants_transfer_extension;
        self.retry_at.is_none() && (settlements || start || self.revision > self.revision_sent || extension)
    }

    /// Appends `Settle` commands for everything that is unsent.
    pub(super) fn transmit(
        &mut self,
        now: Duration,
        consumer: ConsumerId,
        next_request_id: &mut impl FnMut() -> RequestId,
        out: &mut BytesMut,
    ) {
        if self.is_extension_due() && std::mem::take(&mut self.wants_statuses) {
            self.repeat_long_extensions(now);
        }
        let started = self.started;
        let revision = self.revision;
        let prefetch =
            (revision > self.revision_durable).then_some(PrefetchChange { revision, prefetch: self.prefetch });
        let mut put = |settlements, entries, extends_from| {
            let request_id = next_request_id();
            Command::Settle { request_id, consumer, started: Tag(started), settlements, prefetch }.put(out, &[]);
            Settle { request_id, sent_at: now, started, revision, entries, extends_from }
        };
        let commands_before = self.in_flight.len();
        let mut unsent = std::mem::take(&mut self.unsent);
        // The sort is stable, so an extension stays ahead of the ack of the same lease.
        unsent.sort_by_key(|entry| (entry.needs_disk(), entry.tag));
        while !unsent.is_empty() {
            let (settlements, count) = coalesce(&unsent);
            let rest = unsent.split_off(count);
            self.in_flight.push(put(settlements, std::mem::replace(&mut unsent, rest), None));
        }
        let is_due = self.is_extension_due();
        if std::mem::take(&mut self.wants_transfer_extension) || is_due {
            self.wants_extension &= !is_due;
            let ranges = self.ranges_to_extend(now, is_due || self.auto_extend);
            let extend = Settlement::Extend { lease_ms: None };
            let mut chunks = ranges.chunks(limits::SETTLEMENTS_MAX).peekable();
            while let Some(chunk) = chunks.next() {
                let settlements = chunk.iter().map(|tags| (*tags, extend.clone())).collect();
                self.in_flight.push(put(settlements, Vec::new(), chunks.peek().is_none().then_some(now)));
            }
        }
        if self.in_flight.len() == commands_before {
            self.in_flight.push(put(Vec::new(), Vec::new(), None));
        }
        self.started_sent = started;
        self.revision_sent = revision;
    }

    /// Repeats the manual extensions that an automatic one leaves out, to learn whether their leases still run.
    fn repeat_long_extensions(&mut self, now: Duration) {
        let long = self.chosen_deadlines.iter().filter(|(_, deadline)| **deadline > now + self.duration);
        self.unsent.extend(long.map(|(&tag, deadline)| {
            Entry::new(tag, Settlement::Extend { lease_ms: Some(millis_rounded_up(*deadline - now)) }, None)
        }));
    }

    /// The held leases, and all that have not arrived yet: those may be old after a failover or on a slow link. Those
    /// that the application has taken are left out unless `includes_taken`.
    fn ranges_to_extend(&self, now: Duration, includes_taken: bool) -> Vec<Tags> {
        let mut ranges = Ranges::default();
        match includes_taken {
            true => ranges = self.held.clone(),
            false => self.prefetched.iter().for_each(|message| ranges.insert(message.tag, message.tag)),
        }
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
    pub(super) fn on_settled(&mut self, now: Duration, request_id: RequestId, lease_ms: u64) -> Vec<Entry> {
        let Some(settle) = self.take_in_flight(request_id) else { return Vec::new() };
        self.set_duration(lease_ms);
        self.round_trip = now.saturating_sub(settle.sent_at).max(self.round_trip - self.round_trip / 8);
        self.started_durable = self.started_durable.max(settle.started);
        self.revision_durable = self.revision_durable.max(settle.revision);
        if self.finishing.is_empty() {
            self.deferred_pause = Duration::ZERO;
        }
        if let Some(sent_at) = settle.extends_from {
            self.extended_until = sent_at + reliable_part(self.duration);
            self.extend_by(sent_at + self.duration / 3);
        }
        settle.entries
    }

    /// Records that a command was rejected, and returns its entries. Its start, its prefetch and its extension are repeated
    /// at `retry_at`, or at once if only its results were the reason.
    pub(super) fn on_rejected(&mut self, request_id: RequestId, retry_at: Option<Duration>) -> Vec<Entry> {
        let Some(settle) = self.take_in_flight(request_id) else { return Vec::new() };
        self.retry_at = retry_at.or(self.retry_at);
        self.started_sent = self.started_durable;
        self.revision_sent = self.revision_durable;
        self.wants_extension |= settle.extends_from.is_some() || (self.auto_extend && settle.entries.is_empty());
        self.wants_extension &= self.owner.is_some();
        settle.entries
    }

    /// Queues entries again, ahead of the newer ones.
    pub(super) fn requeue(&mut self, mut entries: Vec<Entry>) {
        entries.append(&mut self.unsent);
        self.unsent = entries;
    }

    /// Takes every entry that has no outcome, oldest first.
    pub(super) fn take_entries(&mut self) -> Vec<Entry> {
        self.resend_deferred();
        let sent = self.in_flight.drain(..).flat_map(|settle| settle.entries);
        sent.map(|entry| Entry { maybe_applied: true, ..entry }).chain(self.unsent.drain(..)).collect()
    }

    /// Prepares to resend everything unanswered. That is safe because a lease ends only once.
    pub(super) fn on_disconnect(&mut self) {
        self.unsent = self.take_entries();
        self.started_sent = self.started_durable;
        self.revision_sent = self.revision_durable;
        self.retry_at = None;
        // Only an extension tells which leases have ended meanwhile, so even a consumer without automatic ones sends one.
        self.wants_extension = self.auto_extend || !self.held.is_empty();
        self.wants_statuses = true;
    }

    /// Records that the connection stopped serving the consumer for a while, and so may have withheld notices.
    pub(super) fn on_detached(&mut self) {
        self.wants_statuses = true;
        self.wants_extension |= !self.auto_extend && !self.held.is_empty();
    }
}

/// Merges as many of the sorted `entries` into ranges as fit one command. Returns the ranges and the number of entries.
fn coalesce(entries: &[Entry]) -> (Vec<(Tags, Settlement)>, usize) {
    let mut ranges = Vec::<(Tags, Settlement)>::new();
    let mut bytes = 0;
    for (index, entry @ Entry { tag, settlement, .. }) in entries.iter().enumerate() {
        match ranges.last_mut() {
            Some(_) if entry.needs_disk() != entries[0].needs_disk() => return (ranges, index),
            // A command may name each tag only once.
            Some((tags, _)) if tags.last.0 == *tag => return (ranges, index),
            Some((tags, last)) if tags.last.0 + 1 == *tag && spans_tags(settlement) && last == settlement => {
                tags.last = Tag(*tag)
            }
            _ => {
                bytes += settlement.bytes();
                if index > 0 && (ranges.len() == limits::SETTLEMENTS_MAX || bytes > SETTLEMENTS_BYTES_MAX) {
                    return (ranges, index);
                }
                ranges.push((Tag(*tag).into(), settlement.clone()));
            }
        }
    }
    (ranges, entries.len())
}
