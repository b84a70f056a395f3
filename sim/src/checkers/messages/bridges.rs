//! Every message that enters the source of a bridge reaches its destination once, in order and intact, unless it is accounted for.
//!
//! The checker compares what the source has stored with what the destination has accepted. It does not look at positions, by which the
//! runner achieves this.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use restante_model::{Arrival, Deadline, Event, Model, Place, Removal, Response, Role, Stored};
use restante_proto::bridge::{
    Bridge, BridgeChange, BridgeSource, BridgeTarget, END_PREFIX, FROM_HEADER, PATH_HEADER, TOPIC_HEADER, is_end_name,
};
use restante_proto::messaging::session::RETAIN_HEADER;
use restante_proto::messaging::sharing::{Address, LastValue, Target};
use restante_proto::request::command::{Headers, decode_content};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::{Name, NamespaceId, Offset, ProducerId, SendOutcome, SendRejection, Time};

use super::sends::Sent;
use crate::checkers::audit::{Audit, Checked, ensure};
use crate::checkers::log::{Log, Logged};
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{History, Label, brief};
use crate::plan::{SITE, ends_of};

/// The header that has the label of a message. The deletion of a last value has no payload.
pub(crate) const ID_HEADER: &str = "id";

pub(in crate::checkers) fn check(audit: &Audit<'_>) -> Checked {
    let mut flows = Flows { clock_error_ms: audit.clock_error_ms, ..Flows::default() };
    let has_bridges = !audit.log.bridges.is_empty();
    if has_bridges { flows.follow(audit.history, &audit.log) } else { Ok(()) }
}

/// The number of messages that the bridges have yet to forward. It is 0 after a violation, which the end of the run reports.
pub(crate) fn backlog(history: &History) -> usize {
    // Whether a message has expired too early does not matter here.
    let mut flows = Flows { clock_error_ms: u64::MAX, ..Flows::default() };
    let (Ok(()), Some(last)) = (flows.follow(history, &Log::new(history)), history.ledger.last()) else { return 0 };
    flows.all.iter().filter(|flow| !flow.has_ended).map(|flow| flow.backlog(&last.state)).sum()
}

fn header<'a>(headers: &'a Headers, name: &str) -> Option<&'a str> {
    headers.iter().find(|(known, _)| known == name).map(|(_, value)| value.as_str())
}

/// A message in the source that has not reached the destination.
struct Pending<'a> {
    offset: Offset,
    stored: &'a Stored,
    headers: Headers,
    /// The payload that must arrive.
    payload: Bytes,
    /// Whether the destination has said that it can never take it.
    is_impassable: bool,
    /// How it has left the source, or was dead-lettered.
    removal: Option<Removal>,
}

impl<'a> Pending<'a> {
    fn new(offset: Offset, stored: &'a Stored, is_cleared: bool) -> Self {
        let (headers, payload) = decode_content(&stored.message.content).unwrap_or_default();
        let payload = if is_cleared { Bytes::new() } else { payload };
        Self { offset, stored, headers, payload, is_impassable: false, removal: None }
    }

    /// With two sites, whatever a bridge has brought has come from the other.
    fn is_returning(&self) -> bool {
        is_end_name(&self.stored.message.from)
    }

    /// The end of its TTL. The application sends no message for an instant, whose deadline would be in UTC.
    fn deadline(&self) -> Option<Time> {
        if let Deadline::Elapsed(time) = self.stored.expires()? { Some(time) } else { None }
    }

    /// Whether it need not arrive, if the time is at most `latest`.
    fn is_accounted_for(&self, latest: Time) -> bool {
        self.is_returning()
            || self.deadline().is_some_and(|deadline| deadline <= latest)
            || matches!(self.removal, Some(Removal::Expired | Removal::Dropped | Removal::Purged))
            || (self.removal == Some(Removal::DeadLettered) && self.is_impassable)
    }

    fn violation(&self, guarantee: Guarantee, rule: &str) -> Violation {
        let violation = Violation::new(guarantee, format!("{rule}: offset {} of its source", self.offset));
        let label = header(&self.headers, ID_HEADER).and_then(|id| Label::of(id.as_bytes()));
        Violation { subjects: Vec::from_iter(label.map(|label| Subject::Message(label.0))), ..violation }
    }
}

/// A client, queue or topic by its namespace.
type Named = (NamespaceId, Address);

fn is_at(place: &Place, (namespace, address): &Named) -> bool {
    place.namespace == *namespace && place.address == *address
}

/// The messages of one bridge, from its creation to its deletion.
struct Flow<'a> {
    name: Name,
    definition: Bridge,
    /// The end that has the definition, and the one at the remote.
    local_end: Named,
    remote_end: Named,
    source_end: Named,
    destination_end: Named,
    /// The buffer or the retained topic.
    log: Named,
    pending: VecDeque<Pending<'a>>,
    last_offset: Offset,
    /// The offsets that a retained topic has dropped and that the bridge has passed, the first offset that it has committed, and
    /// the number of gaps that it has counted.
    gaps: Vec<Offset>,
    first_commit: Option<Offset>,
    counted_gaps: u64,
    has_lost_remote_end: bool,
    has_ended: bool,
}

impl<'a> Flow<'a> {
    /// The flow of the bridge `name`, which the entry that led to `state` has created.
    fn new(name: &Name, state: &'a Model) -> Option<Self> {
        let site = state.namespace_id(SITE)?;
        let run = state.bridge_end(site, name)?.bridge.as_ref()?.run.as_ref()?;
        let end_in = |namespace| {
            let name = if namespace == SITE { name } else { &run.remote_end };
            Some((state.namespace_id(namespace)?, Address::Inbox(Name::new(&format!("{END_PREFIX}{name}")).ok()?)))
        };
        let (source, destination) = ends_of(run.definition.direction);
        let source_end = end_in(source)?;
        let mut log = source_end.clone();
        let mut pending = VecDeque::new();
        if let BridgeSource::Retained(topic) = &run.definition.source {
            log.1 = Address::Topic(topic.clone());
            let existing = state.find(log.0, Role::Topic, topic).into_iter().flat_map(|it| it.messages.iter());
            pending.extend(existing.map(|(offset, stored)| Pending::new(*offset, stored, false)));
        }
        Some(Self {
            name: name.clone(),
            definition: run.definition.clone(),
            local_end: end_in(SITE)?,
            remote_end: end_in(if source == SITE { destination } else { source })?,
            destination_end: end_in(destination)?,
            source_end,
            log,
            last_offset: pending.back().map_or(Offset(0), |last| last.offset),
            pending,
            gaps: Vec::new(),
            first_commit: None,
            counted_gaps: 0,
            has_lost_remote_end: false,
            has_ended: false,
        })
    }

    fn backlog(&self, state: &Model) -> usize {
        let queued = match &self.definition.source {
            BridgeSource::Queue(queue) => {
                state.find(self.log.0, Role::Queue, queue).map_or(0, |it| it.messages.count())
            }
            BridgeSource::Topics(_) | BridgeSource::Retained(_) => 0,
        };
        let is_owed = |it: &&Pending<'_>| it.removal.is_none() && !it.is_accounted_for(state.now.elapsed);
        queued as usize + self.pending.iter().filter(is_owed).count()
    }

    fn read(&mut self, event: &'a Event, latest: Time) -> Checked {
        match event {
            Event::Created { place } if is_at(place, &self.log) => self.last_offset = Offset(0),
            Event::Deleted { place } => {
                self.has_ended |= is_at(place, &self.local_end);
                self.has_lost_remote_end |= is_at(place, &self.remote_end);
            }
            Event::Stored { place, offset, stored, cause } if is_at(place, &self.log) && *offset > self.last_offset => {
                self.last_offset = *offset;
                self.pending.push_back(Pending::new(*offset, stored, *cause == Arrival::Cleared));
            }
            Event::Removed { place, offset, cause, .. } if is_at(place, &self.log) => {
                let Some(message) = self.pending.iter_mut().rfind(|it| it.offset == *offset) else { return Ok(()) };
                // Keep the first cause. If the bridge has copied the message to its dead-letter queue, the message is
                // not lost when retention later deletes the original, so it must not count as a gap.
                message.removal.get_or_insert(*cause);
                let rule = match cause {
                    Removal::DeadLettered => "a bridge has dead-lettered a message that could pass",
                    _ => "the source of a bridge has freed a message that the destination lacks",
                };
                ensure(message.is_accounted_for(latest), || message.violation(Guarantee::Durable, rule))?;
            }
            // A retained topic keeps its message, and the dead letter is a copy.
            Event::Stored { place, stored, .. } if self.is_dead_letter_queue(place) => {
                let headers = decode_content(&stored.message.content).unwrap_or_default().0;
                let is_original = |it: &&mut Pending<'_>| header(&it.headers, ID_HEADER) == header(&headers, ID_HEADER);
                if let Some(original) = self.pending.iter_mut().find(is_original) {
                    original.removal = Some(Removal::DeadLettered);
                }
            }
            _ => {}
        }
        Ok(())
    }

    fn is_dead_letter_queue(&self, place: &Place) -> bool {
        let (Address::Queue(queue), Some(end)) = (&place.address, self.source_end.1.name()) else { return false };
        place.namespace == self.source_end.0 && *queue == restante_proto::queue::default_dead_letter_queue(end, true)
    }

    /// Reads a send of the destination end, whose runner has read the message after the time `opened`.
    fn read_send(&mut self, sent: &Sent<'_>, opened: Time, latest: Time) -> Checked {
        let (headers, payload) = decode_content(&sent.content).unwrap_or_default();
        let is_same =
            |it: &Pending<'_>| header(&it.headers, ID_HEADER) == header(&headers, ID_HEADER) && it.payload == payload;
        let index = self.pending.iter().position(is_same);
        if !sent.is_stored() {
            let is_final = matches!(
                sent.ack.outcome,
                SendOutcome::Rejected(SendRejection::LargerThanQueue | SendRejection::PayloadTooLarge(_))
            );
            index.into_iter().for_each(|index| self.pending[index].is_impassable |= is_final);
            return Ok(());
        }
        let rule = "a bridge has forwarded a message twice, after a later one, or that is not in its source";
        let index = index.ok_or_else(|| sent.violation(Guarantee::Deduplicated, rule))?;
        for passed in self.pending.drain(..index) {
            let rule = "a bridge has passed over a message";
            ensure(passed.is_accounted_for(latest), || passed.violation(Guarantee::Ordered, rule))?;
            self.gaps.extend(
                (passed.removal == Some(Removal::Dropped) && passed.deadline().is_none()).then_some(passed.offset),
            );
        }
        let Some(message) = self.pending.pop_front() else { return Ok(()) };
        let rule = "a message has returned to the site that it came from";
        ensure(!message.is_returning(), || sent.violation(Guarantee::Deduplicated, rule))?;
        self.check_contents(&message, sent, headers)?;
        let ttl = sent.options.ttl_ms;
        let left = message.deadline().map_or(0..=0, |deadline| {
            deadline.0.saturating_sub(latest.0).max(1)..=deadline.0.saturating_sub(opened.0) + 1
        });
        ensure(left.contains(&ttl), || {
            let violation = sent.violation(Guarantee::OnTime, "a bridge has not forwarded what is left of a TTL");
            violation.answers(format!("{left:?}"), ttl.to_string())
        })
    }

    fn check_contents(&self, message: &Pending<'_>, sent: &Sent<'_>, mut headers: Headers) -> Checked {
        let original = &message.stored.message;
        let topic = original.topic.as_deref().unwrap_or_default();
        let mapped;
        let to = match &self.definition.target {
            BridgeTarget::Queue(queue) => Target::Queue(queue),
            BridgeTarget::Topic(topic) => Target::Topic(topic),
            BridgeTarget::Topics { strip, prefix } => {
                let kept = topic.split('.').skip(strip.as_ref().map_or(0, |strip| strip.split('.').count()));
                mapped = Vec::from_iter(prefix.as_deref().into_iter().chain(kept)).join(".");
                Target::Topic(&mapped)
            }
        };
        let keeps_topic = matches!(self.definition.target, BridgeTarget::Topics { .. });
        // Only the servers know the number of a site.
        let site = header(&headers, PATH_HEADER).filter(|path| !path.contains(',')).unwrap_or("one site");
        let mut expected = message.headers.clone();
        let added =
            [(PATH_HEADER, site), (FROM_HEADER, &original.from), (TOPIC_HEADER, if keeps_topic { "" } else { topic })];
        expected.extend(added.iter().filter(|it| !it.1.is_empty()).map(|it| (it.0.to_owned(), it.1.to_owned())));
        [&mut expected, &mut headers].into_iter().for_each(|all| all.sort());
        let is_value = keeps_topic && header(&message.headers, RETAIN_HEADER).is_some();
        let last_value = is_value.then_some(if message.payload.is_empty() { LastValue::Clear } else { LastValue::Set });
        let expected = (&to, expected, original.priority, last_value);
        let actual = (&sent.to, headers, sent.options.priority, sent.options.last_value);
        ensure(expected == actual, || {
            sent.violation(Guarantee::Honest, "a bridge has changed a message")
                .answers(brief(&expected), brief(&actual))
        })
    }

    /// Reads a change of the runner to one of the ends.
    fn read_change(&mut self, logged: &Logged<'_>, end: &Named, change: &BridgeChange) -> Checked {
        match change {
            // Nothing is restored during a run. A runner that is interrupted in a deletion finds a new remote end.
            BridgeChange::Report(report) if *end == self.local_end => {
                ensure(report.incident.is_none() || self.has_lost_remote_end, || {
                    logged.violation(Guarantee::Honest, "a bridge reports a restore or a rollback without one")
                })
            }
            // What a topic drops before the bridge has begun is no gap.
            BridgeChange::Commit { up_to, missed } if *end == self.source_end => {
                let first = *self.first_commit.get_or_insert(up_to.after);
                self.counted_gaps = self.counted_gaps.max(*missed);
                let gaps = self.gaps.iter().filter(|offset| first < **offset && **offset <= up_to.after).count();
                ensure(gaps as u64 <= self.counted_gaps, || {
                    let violation = logged.violation(Guarantee::Explained, "a bridge has not counted a gap");
                    violation.answers(gaps.to_string(), self.counted_gaps.to_string())
                })
            }
            _ => Ok(()),
        }
    }
}

#[derive(Default)]
struct Flows<'a> {
    all: Vec<Flow<'a>>,
    /// For each producer of a runner, a time before which it has read none of its messages.
    opened: BTreeMap<ProducerId, Time>,
    /// The earliest such time among the producers that the cluster has closed as idle. The client library opens another, and repeats
    /// their messages.
    reopened: Option<Time>,
    clock_error_ms: u64,
}

impl<'a> Flows<'a> {
    fn follow(&mut self, history: &'a History, log: &Log<'_>) -> Checked {
        let mut commands = log.bridges.iter().peekable();
        let mut creations = log.commands.iter().filter(|logged| creates_bridge(logged).is_some()).peekable();
        for entry in &history.ledger {
            let now = entry.state.now.elapsed;
            let latest = Time(now.0.saturating_add(self.clock_error_ms));
            for step in &entry.steps {
                if let Some(name) = creations.next_if(|it| std::ptr::eq(it.step, step)).and_then(creates_bridge) {
                    self.all.retain(|flow| flow.name != *name);
                    self.all.extend(Flow::new(name, &entry.state));
                }
                let mut read = || {
                    if let Some(logged) = commands.next_if(|it| std::ptr::eq(it.step, step)) {
                        self.read_command(log, logged, now, latest)?;
                    } else {
                        let closed = step.events.iter().filter_map(|event| match event {
                            Event::ProducerClosed { producer, .. } => self.opened.get(producer).copied(),
                            _ => None,
                        });
                        self.reopened = closed.chain(self.reopened).min();
                    }
                    let mut flows = self.all.iter_mut().filter(|flow| !flow.has_ended);
                    flows.try_for_each(|flow| step.events.iter().try_for_each(|event| flow.read(event, latest)))
                };
                read().map_err(|violation| violation.at(entry.at).about(Subject::Entry(entry.index)))?;
            }
        }
        Ok(())
    }

    fn read_command(&mut self, log: &Log<'_>, logged: &Logged<'_>, now: Time, latest: Time) -> Checked {
        let namespace = logged.actor.namespace;
        if let Some(producer) = logged.opened_producer() {
            self.opened.entry(producer).or_insert(self.reopened.unwrap_or(now));
        }
        if let Some(Operation::Bridge { name, change }) = logged.operation()
            && let (Ok(end), None) = (Name::new(&format!("{END_PREFIX}{name}")), logged.error())
        {
            let end = (namespace, Address::Inbox(end));
            self.all.iter_mut().try_for_each(|flow| flow.read_change(logged, &end, change))?;
        }
        for sent in Sent::all_of(logged).iter().filter(|sent| !matches!(sent.to, Target::Position(_))) {
            let Some(sender) = log.senders.get(&sent.producer).filter(|sender| is_end_name(sender)) else { continue };
            let end = (namespace, Address::Inbox(sender.clone()));
            let opened = self.opened.get(&sent.producer).copied().unwrap_or_default();
            match self.all.iter_mut().find(|flow| flow.destination_end == end && !flow.has_ended) {
                Some(flow) => flow.read_send(sent, opened, latest)?,
                None => ensure(!sent.is_stored(), || {
                    sent.violation(Guarantee::Honest, "a bridge that does not exist has forwarded a message")
                })?,
            }
        }
        Ok(())
    }
}

/// The name of the bridge that a command has created.
fn creates_bridge<'b>(logged: &'b Logged<'_>) -> Option<&'b Name> {
    let Operation::Bridge { name, .. } = logged.operation()? else { return None };
    let is_repeated = logged.step.events.iter().any(|event| matches!(event, Event::Repeated));
    (matches!(logged.result()?, Ok(Response::Operated(Outcome::Created))) && !is_repeated).then_some(name)
}
