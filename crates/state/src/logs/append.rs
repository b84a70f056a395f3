//! Appends stored messages to the logs of their recipients.

use std::io;

use restante_proto::job::search::Attempt;
use restante_proto::queue::History;
use restante_proto::routing::headers::Envelope;
use restante_proto::{Id, Offset};

use super::work::Logs;
use crate::catalog::destination::Role;
use crate::catalog::router::Route;
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::work::{COPY_UNITS, WorkBudget};
use crate::index::annotations::{Labels, Late, LateJob};
use crate::index::deadline::Deadline;
use crate::index::held_copies::{HeldCopy, HeldRoute};
use crate::index::inline::Inline;
use crate::index::log::{CopyKind, Located, Span};
use crate::index::reason::ReleaseReason;

/// The units that a copy takes if it must line up behind copies that are being released. An entry thus adds fewer than it releases.
const LINED_UP_UNITS: u64 = 16 * WorkBudget::ROW;

/// Messages that are about to enter a log. Their run must be stored already, unless they are inline.
#[derive(Clone, Copy)]
pub(crate) struct Arrival<'a> {
    pub span: Span,
    /// Size of their contents.
    pub bytes: u64,
    pub priority: u8,
    /// Empty, or the labels of each message.
    pub labels: &'a [Labels],
}

impl Logs<'_> {
    /// The units that a copy for each of these destinations takes. That for an inbox is counted with its subscription.
    pub(crate) fn copy_units<'k>(&self, keys: impl Iterator<Item = &'k u32>) -> u64 {
        COPY_UNITS * keys.filter(|key| !self.catalog.destinations.get(**key).role.is_inbox()).count() as u64
    }

    /// Appends a stored run along its route. Returns its offset in the last retained log, or else in the last recipient. `origin`
    /// says how the copies that are held were routed.
    pub(crate) fn distribute(
        &mut self,
        arrival: Arrival<'_>,
        (route, origin): (&Route, &HeldRoute),
        expires_at: Option<Deadline>,
        emit: EffectSink<'_>,
    ) -> io::Result<Option<Offset>> {
        let count = u64::from(arrival.span.count);
        self.count_skipped(route, count, emit)?;
        let retained = Arrival { span: Span { copy: CopyKind::Retained, ..arrival.span }, ..arrival };
        let copies =
            route.recipients.iter().map(|key| (*key, arrival)).chain(route.logs.iter().map(|key| (*key, retained)));
        let mut last = None;
        let mut slots = Vec::new();
        for (key, arrival) in copies {
            if let Some(held) = self.held_route(key, route, origin) {
                self.hold_all(key, arrival, held)?;
                continue;
            }
            self.count_received(key, count);
            let offset = self.append(key, arrival)?;
            if route.is_routed {
                self.report_gap(key, offset.0)?;
            }
            slots.extend(expires_at.map(|_| (self.catalog.destinations.get(key).log_id(), offset.0)));
            last = Some(offset);
        }
        if let Some(expires_at) = expires_at.filter(|_| !slots.is_empty()) {
            self.expire_later(arrival.span.run, expires_at, slots)?;
        }
        route.dead_lettering.iter().try_for_each(|key| self.refuse_last(*key))?;
        Ok(last)
    }

    /// What the held copy for the recipient at `key` records, or `None` if the copy enters at once.
    #[inline]
    fn held_route<'r>(&self, key: u32, route: &Route, origin: &'r HeldRoute) -> Option<&'r HeldRoute> {
        if !route.held.is_empty() && route.held.contains(&key) {
            return Some(origin);
        }
        let lines_up = route.is_routed && self.catalog.destinations.get(key).is_releasing();
        (lines_up && !route.dead_lettering.contains(&key)).then_some(const { &HeldRoute::Released })
    }

    fn hold_all(&mut self, key: u32, arrival: Arrival<'_>, route: &HeldRoute) -> io::Result<()> {
        let units = if *route == HeldRoute::Released { LINED_UP_UNITS } else { WorkBudget::ROW };
        for position in 0..arrival.span.count {
            let labels = arrival.labels.get(usize::from(position)).copied().unwrap_or_default();
            self.work.sending += units;
            self.hold(key, HeldCopy { span: arrival.span.slice(position.into(), 1), labels, route: route.clone() })?;
        }
        Ok(())
    }

    /// Gives messages that were just appended to a queue their first state. `labels` is empty or has one item for each.
    fn enqueue(&mut self, key: u32, new: &Located, priority: u8, labels: &[Labels]) -> io::Result<()> {
        self.classify(key, new)?;
        if labels.is_empty() {
            self.make_ready(key, priority, new.offsets())?;
        }
        for (offset, Labels { key: hash, group }) in new.offsets().zip(labels.iter().copied()) {
            let previous = hash.map_or(Ok(0), |hash| self.link(key, offset, hash, priority))?;
            if group != 0 {
                self.annotate(key, offset)?.group = group;
                let queue = self.catalog.queue_mut(key)?;
                queue.last_with_lane = queue.last_with_lane.max(offset);
            }
            if previous == 0 {
                self.make_ready(key, priority, offset..offset + 1)?;
            } else {
                let queue = self.catalog.queue_mut(key)?;
                queue.blocked = queue.blocked.saturating_add(1);
            }
        }
        // A blocked message can also exceed the queue's limits.
        self.review_later(key);
        self.index_jobs(key, new)
    }

    /// Records the ranks and the payload sizes of messages that were just appended, if their queue's rules need those.
    fn classify(&mut self, key: u32, new: &Located) -> io::Result<()> {
        let Some(declared) = self.catalog.destinations.get(key).declared() else { return Ok(()) };
        let highest = declared.rules.max_priority.unwrap_or(0);
        let has_two_priorities = declared.rules.has_two_priorities();
        let rank_of = |priority: u8| match has_two_priorities {
            true => u8::from(priority >= restante_proto::limits::HIGH_PRIORITY_MIN),
            false => priority.min(highest),
        };
        let is_measured = declared.rules.max_length_bytes.is_some();
        for offset in new.offsets().take_while(|_| highest > 0 || has_two_priorities || is_measured) {
            let (head, bytes) = self.read_head(&self.message_at(key, offset)?, self.turn(Task::Deliver, key))?;
            let class = (rank_of(Envelope::of(&head).priority), if is_measured { bytes } else { 0 });
            self.work.sending += COPY_UNITS;
            if class != (0, 0) {
                let annotation = self.annotate(key, offset)?;
                (annotation.rank, annotation.length_bytes) = class;
                self.catalog.queue_mut(key)?.last_with_lane = offset;
            }
        }
        Ok(())
    }

    /// Makes messages that were just appended to a queue findable by their ids.
    fn index_jobs(&mut self, key: u32, new: &Located) -> io::Result<()> {
        let first = new.span.first_message().0;
        let log = self.catalog.destinations.get(key).log_id();
        let queue = self.catalog.queue_mut(key)?;
        let after = queue.newest;
        queue.newest = after.max(Id(first + new.count() - 1));
        queue.add_job_ids(first..first + new.count());
        for (offset, id) in new.offsets().zip(first..=after.0) {
            self.annotate(key, offset)?.late = Some(Late { id: Id(id), after });
            self.index.late.insert([log.0, id, offset], LateJob);
        }
        Ok(())
    }

    /// Appends messages to the log of an inbox, a queue or a topic, and returns the offset of the first.
    pub(crate) fn append(&mut self, key: u32, arrival: Arrival<'_>) -> io::Result<Offset> {
        self.append_with(key, arrival, None)
    }

    /// Like [`Self::append`], for a message to an inbox or a queue that has no run.
    #[inline]
    pub(crate) fn append_inline(&mut self, key: u32, arrival: Arrival<'_>, message: Inline) -> io::Result<Offset> {
        self.index.counts.messages += 1;
        self.index.counts.content_bytes += arrival.bytes;
        self.append_with(key, arrival, Some(message))
    }

    #[inline]
    fn append_with(&mut self, key: u32, arrival: Arrival<'_>, inline: Option<Inline>) -> io::Result<Offset> {
        let new = self.append_to_log(key, arrival.span, inline, arrival.bytes);
        let role = self.catalog.destinations.get(key).role;
        match role {
            Role::Queue => self.enqueue(key, &new, arrival.priority, arrival.labels)?,
            Role::Topic => self.retain_published(key, &new, arrival.labels)?,
            _ => return Ok(Offset(new.first)),
        }
        self.work.appended += new.count();
        Ok(Offset(new.first))
    }

    /// Links messages that were just appended to a topic's log to their keys. They are linked even if the topic keeps
    /// every message, so that it can change to keeping the last of each key.
    fn retain_published(&mut self, key: u32, new: &Located, labels: &[Labels]) -> io::Result<()> {
        self.index.ranks.set_present(self.catalog.destinations.get(key).log_id(), new, true)?;
        let replaces = self.catalog.destinations.get(key).topic().is_some_and(|topic| topic.retention.last_per_key);
        for (offset, labels) in new.offsets().zip(labels) {
            let previous = labels.key.map_or(Ok(0), |hash| self.link(key, offset, hash, 0))?;
            if replaces && previous != 0 {
                self.remove_first(key, previous, previous, Some(ReleaseReason::Replaced))?;
            }
        }
        self.review_later(key);
        Ok(())
    }

    /// Appends a dead-lettered or redriven message, with its failed attempts and whether it lacks its dependencies.
    pub(super) fn append_moved(
        &mut self,
        to: u32,
        arrival: Arrival<'_>,
        history: History,
        (failures, lacks_dependencies): (Vec<Attempt>, bool),
    ) -> io::Result<()> {
        self.count_received(to, 1);
        let Offset(offset) = self.append(to, arrival)?;
        let now = self.catalog.time;
        self.change_annotation(to, offset, |moved| {
            moved.moved_at = Some(now);
            moved.failures = failures;
            moved.lacks_dependencies = lacks_dependencies;
        })?;
        if history != History::default() {
            self.change_errors(to, offset, |empty| *empty = history)?;
        }
        Ok(())
    }
}
