//! The server's publishes: each is a message that the connection holds, in order, and only an ack removes one.
//!
//! A message can be in the inbox and in the queues of several groups, so a packet does not always tell which copy it
//! is. The check follows every reading of the packets so far, and fails once none is left.
//!
//! A message of the inbox arrives once for each subscription identifier that it matches, before the next one does.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use mqtt_proto::v5::{Packet, Publish};
use mqtt_proto::{Pid, QosPid};
use restante_model::Event;
use restante_proto::messaging::session::{SessionChange, Source};
use restante_proto::queue::Nack;
use restante_proto::request::command::{Command, decode_content};
use restante_proto::{Id, Offset};

use super::copies::{Disposition, Duty, Held, Key};
use super::mapping::qos_pid;
use super::socket::{Moment, ack_of, disconnect, first_after};
use super::subscriptions::Version;
use super::{Checked, Pair};
use crate::guarantee::Guarantee::{self, Authorized, Bounded, Deduplicated, Durable, Honest, OnTime};
use crate::guarantee::{Subject, Violation};
use crate::history::{Hangup, Label, Wire, brief};

/// The server claims no further message from a group while this many are unacked.
const CLAIMS_MAX: usize = 64;
/// An MQTT 3 client gets no further message at QoS 2, and none from a group, while this many are unfinished.
const MQTT_3_QOS_2_WINDOW: usize = 20;

/// A PUBLISH that the client has read.
pub(super) type Arrival<'a> = (Moment, &'a Publish);

/// The messages that a connection has held, and its subscriptions over time.
struct Holdings<'a, 'b> {
    held: BTreeMap<Key, Held<'a>>,
    versions: &'b [Version],
}

/// Tells one of several copies of a message from the others. It is the default for a message that is sent once.
#[derive(Clone, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Sent {
    identifier: u32,
    /// The identifier and the QoS of each copy.
    all: Vec<Option<(u32, u8)>>,
}

/// One way to explain the packets so far.
#[derive(Clone, Default)]
struct Reading {
    /// For the inbox and each consumer, the last offset or tag that has arrived.
    last: BTreeMap<Id, u64>,
    /// The identifiers with which the last message of the inbox has arrived.
    identifiers: BTreeSet<u32>,
    /// Number of acks that are not in the log. Among readings that got equally far, that with the fewest is kept.
    lost_acks: usize,
    /// The message of each packet.
    keys: Vec<Key>,
}

/// The subscription identifier of a packet, or 0.
pub(super) fn identifier(publish: &Publish) -> u32 {
    publish.properties.subscription_id.map_or(0, |id| id.value())
}

impl Reading {
    fn last(&self, holder: Id) -> u64 {
        self.last.get(&holder).copied().unwrap_or(0)
    }
}

impl<'a> Pair<'a> {
    pub(super) fn check_deliveries(&mut self, versions: &[Version]) -> Checked {
        let holdings = Holdings { held: self.held()?, versions };
        let full = self.check_window()?;
        let mut arrivals = Vec::new();
        let mut readings = vec![Reading::default()];
        for &(moment, packet) in &self.socket.received {
            if let Packet::Publish(publish) = packet
                && self.relay_of(publish).is_none()
            {
                readings = self.read(&holdings, &readings, (moment, publish))?;
                arrivals.push((moment, publish));
            }
        }
        let complete = |reading| {
            let mut pair = self.clone();
            pair.check_rest(&holdings, reading)?;
            pair.owe_deliveries(&holdings, reading, &arrivals, &full).map(|()| pair)
        };
        readings.sort_by_key(|reading| reading.lost_acks);
        *self = complete(&readings[0])
            .or_else(|first| readings[1..].iter().find_map(|it| complete(it).ok()).ok_or(first))?;
        self.check_relayed(&holdings.held, versions, &full)?;
        self.check_pubrels()
    }

    fn about(&self, held: &Held<'_>, guarantee: Guarantee, at: Duration, rule: &str) -> Violation {
        let label = decode_content(&held.stored.message.content).ok().and_then(|(_, payload)| Label::of(&payload));
        let mut violation =
            self.violation(guarantee, at, rule, brief(&(label, held.source, held.disposition.map(|it| it.1))));
        violation.subjects.splice(..0, label.map(|label| Subject::Message(label.0)));
        violation
    }

    /// Extends `readings` by one packet, in every possible way.
    fn read(
        &mut self,
        holdings: &Holdings<'a, '_>,
        readings: &[Reading],
        arrival: Arrival<'_>,
    ) -> Checked<Vec<Reading>> {
        let (moment, publish) = arrival;
        let is_acked = ack_of(&self.socket.sent, arrival).is_some();
        let mut extended = Vec::new();
        let mut failures = Vec::new();
        let has_payload = |held: &Held<'_>| held.stored.message.content.ends_with(&publish.payload);
        for (&key, held) in holdings.held.iter().filter(|(_, held)| held.since < moment.applied && has_payload(held)) {
            let is_of_inbox = key.0 == self.stay.session.registration;
            for reading in readings {
                let last = reading.last(key.0);
                let is_further_copy =
                    is_of_inbox && last == key.1 && !reading.identifiers.contains(&identifier(publish));
                if last >= key.1 && !is_further_copy {
                    continue;
                }
                let mut skipped = holdings.held.range((key.0, key.1.min(last + 1))..key).map(|(_, held)| held);
                let previous = holdings.held.get(&(key.0, last)).filter(|_| is_of_inbox && !is_further_copy);
                // Of several failures, that of the closest match explains most.
                if let Err(violation) = self.check_packet(holdings, held, arrival) {
                    failures.push((2, violation));
                } else if let Some(lost) = skipped.find(|held| !self.may_skip(holdings, held, moment)) {
                    failures.push((1, self.about(lost, Durable, moment.at, "a message was skipped")));
                } else if let Some(lost) =
                    previous.filter(|it| !self.is_complete(holdings, it, reading, moment.applied))
                {
                    failures.push((1, self.about(lost, Durable, moment.at, "a subscription did not get its copy")));
                } else if let Err(violation) =
                    self.check_timing(held, arrival).and_then(|()| self.check_disposition(held, arrival))
                {
                    failures.push((0, violation));
                } else {
                    let mut reading = reading.clone();
                    reading.last.insert(key.0, key.1);
                    if is_of_inbox {
                        reading.identifiers.retain(|_| is_further_copy);
                        reading.identifiers.insert(identifier(publish));
                    }
                    reading.lost_acks += usize::from(is_acked && held.disposition.is_none());
                    reading.keys.push(key);
                    extended.push(reading);
                }
            }
        }
        let Some(&key) = extended.first().and_then(|reading| reading.keys.last()) else {
            let rule = "a PUBLISH is repeated, out of order or not for this session";
            let unknown = self.violation(Deduplicated, moment.at, rule, Wire::describe(&publish.clone().into()));
            return Err(failures.into_iter().min_by_key(|(rank, _)| *rank).map_or(unknown, |(_, violation)| violation));
        };
        if key.0 == self.stay.session.registration && extended.iter().all(|reading| reading.keys.ends_with(&[key])) {
            // The packet ids of several copies depend on which others there are.
            let mut sets = self.copies(&holdings.held[&key], holdings.versions, moment.applied);
            sets.dedup();
            let sent = |duties: &Vec<Duty>| match duties.first() {
                Some(Duty::Send(publish)) => Some((identifier(publish), publish.qos_pid.qos() as u8)),
                _ => None,
            };
            let copy = match &sets[..] {
                _ if sets.iter().all(|copies| copies.len() == 1) => Some(Sent::default()),
                [copies] => Some(Sent { identifier: identifier(publish), all: copies.iter().map(sent).collect() }),
                _ => None,
            };
            let ids = copy.zip(publish.qos_pid.pid());
            self.packet_ids.extend(ids.map(|(copy, id)| (Offset(key.1), copy, id.value(), moment.at)));
        }
        let state = |it: &Reading| (it.last.clone(), it.identifiers.clone());
        extended.sort_by_cached_key(|reading| (state(reading), reading.lost_acks));
        extended.dedup_by_key(|reading| state(reading));
        Ok(extended)
    }

    /// Whether every copy of `held`, which is the last message of the inbox in `reading`, has arrived or may be left out.
    fn is_complete(&self, holdings: &Holdings<'_, '_>, held: &Held<'_>, reading: &Reading, applied: usize) -> bool {
        let settled = held.disposition.map(|(logged, _)| logged.position);
        let is_withdrawn = held.until.is_some_and(|until| until < applied && settled != Some(until));
        let is_done = |duty: &Duty| match duty {
            Duty::Send(publish) => reading.identifiers.contains(&identifier(publish)),
            _ => true,
        };
        let has_all = |copies: &Vec<Vec<Duty>>| {
            copies.len() >= reading.identifiers.len() && copies.iter().all(|duties| duties.iter().any(is_done))
        };
        is_withdrawn || self.copies(held, holdings.versions, applied).iter().any(has_all)
    }

    /// A message that was sent stays leased until its ack or the end of the connection, also after an UNSUBSCRIBE.
    fn check_kept(&self, key: Key, held: &Held<'_>) -> Checked {
        let ends_lease =
            |event: &Event| matches!(event, Event::LeaseEnded { consumer, tag, .. } if (*consumer, tag.0) == key);
        let mut commands = self.stay.commands.iter().filter(|logged| Some(logged.position) == held.until);
        let returned = commands.find(|logged| {
            matches!(logged.command, Command::Detach { .. } | Command::Settle { .. })
                && logged.step.events.iter().any(ends_lease)
        });
        match returned.filter(|it| held.disposition.is_none() && !self.may_end(it.position, it.at)) {
            Some(it) => Err(self.about(held, Deduplicated, it.at, "a message was given back while its ack was due")),
            None => Ok(()),
        }
    }

    /// A connection renews a lease within a third of its duration.
    fn check_renewal(&self, held: &Held<'_>, arrived: Duration) -> Checked {
        let Some(until) = held.until.filter(|_| held.has_lapsed && held.disposition.is_none()) else { return Ok(()) };
        let ledger = &self.socket.audit.history.ledger;
        let leased = ledger[held.since].at;
        let lapsed = ledger[until].at;
        let is_excused = lapsed <= arrived + (lapsed - leased) / 3 + self.socket.round_trip
            || lapsed >= self.socket.closed.at
            || self.is_throttled
            || self.socket.is_disturbed(leased..lapsed)
            || self.may_end(until, lapsed);
        if is_excused { Ok(()) } else { Err(self.about(held, OnTime, lapsed, "a lease was not renewed")) }
    }

    /// A packet follows the subscriptions that the server has confirmed before it, or later ones. Several copies are
    /// buffered together, and MQTT lets a server send what it has buffered after the subscriptions have changed.
    fn check_packet(
        &self,
        Holdings { versions, .. }: &Holdings<'_, '_>,
        held: &Held<'_>,
        (moment, publish): Arrival<'_>,
    ) -> Checked {
        let first = versions.iter().rposition(|it| it.confirmed.is_some_and(|at| at < moment)).unwrap_or(0);
        let has_several = self.copies(held, versions, moment.applied).iter().any(|copies| copies.len() > 1);
        let first = if has_several { 0 } else { first };
        let mut actual = Publish { qos_pid: qos_pid(publish.qos_pid.qos() as u8, Pid::default()), ..publish.clone() };
        actual.properties.message_expiry_interval = publish.properties.message_expiry_interval.map(|_| 0);
        let duties = self.duties(held, &versions[first..], moment.applied);
        let actual = Duty::Send(Box::new(actual));
        if duties.contains(&actual) {
            return Ok(());
        }
        let describe = |duty: &Duty| match duty {
            Duty::Send(publish) => Wire::describe(&Packet::Publish(*publish.clone())),
            other => brief(other),
        };
        let violation = self.about(held, Honest, moment.at, "a PUBLISH does not follow from the subscriptions");
        Err(violation.answers(duties.first().map(describe).unwrap_or_default(), describe(&actual)))
    }

    fn check_timing(&self, held: &Held<'_>, (moment, publish): Arrival<'_>) -> Checked {
        let earlier = moment.at.saturating_sub(self.socket.round_trip);
        let was_gone = held.until.is_some_and(|until| until < self.socket.audit.state_at(earlier));
        if was_gone && held.disposition.is_none() && !self.socket.is_disturbed(earlier..moment.at) {
            return Err(self.about(held, Honest, moment.at, "a message was sent after its removal"));
        }
        if self.socket.states(held.since + 1..=moment.applied).all(|state| self.is_revoked(state)) {
            return Err(self.about(held, Authorized, moment.at, "a message was sent after a revocation"));
        }
        let seconds = |millis: i64| (millis.max(1) as u64).div_ceil(1000).min(u32::MAX.into());
        match (self.ttl_range(held, moment.at), publish.properties.message_expiry_interval) {
            (Some((least, most)), Some(actual)) if !(seconds(least)..=seconds(most)).contains(&actual.into()) => {
                let violation = self.about(held, OnTime, moment.at, "a PUBLISH has the wrong Message Expiry Interval");
                Err(violation.answers(format!("{least} to {most} ms"), format!("{actual} s")))
            }
            _ => Ok(()),
        }
    }

    /// What the log does with a message that was sent must be what the client's ack asks for.
    fn check_disposition(&self, held: &Held<'_>, arrival: Arrival<'_>) -> Checked {
        let Some((logged, disposition)) = held.disposition else { return Ok(()) };
        let ack = ack_of(&self.socket.sent, arrival).filter(|(sent, _)| sent.applied <= logged.position).map(|it| it.1);
        let is_plain_queue = matches!(held.source, Some(Source::Queue(_)));
        let is_recorded =
            |ids: &[(Offset, u16)]| ids.iter().any(|(_, id)| Some(*id) == arrival.1.qos_pid.pid().map(Pid::value));
        // The record of another copy's PUBREC acks this one too.
        let disposition = match disposition {
            Disposition::Recorded(ids) if held.source.is_none() && !is_recorded(ids) => Disposition::Acked,
            other => other,
        };
        let is_right = match (arrival.1.qos_pid, ack, disposition) {
            (QosPid::Level0, ..) | (QosPid::Level1(_), Some((0, _)), _) => disposition == Disposition::Acked,
            (QosPid::Level2(_), Some((0, _)), _) => {
                matches!(disposition, Disposition::Recorded(ids) if is_recorded(ids))
            }
            (_, Some(_), Disposition::Acked) => !held.is_leased,
            (_, Some((_, given)), Disposition::Nacked(Nack::Retry { delay_ms: None, error: Some(reason) }))
                if is_plain_queue =>
            {
                given.is_none_or(|given| given.starts_with(reason))
            }
            (_, Some((_, given)), Disposition::Nacked(Nack::DeadLetter { reason })) if !is_plain_queue => {
                given.is_none_or(|given| given.starts_with(reason))
            }
            _ => false,
        };
        if is_right {
            Ok(())
        } else {
            Err(self.about(held, Durable, logged.at, "a message was not settled as its ack asks"))
        }
    }

    /// Whether the server had a reason not to send a message before `moment`.
    fn may_skip(&self, holdings: &Holdings<'_, '_>, held: &Held<'_>, moment: Moment) -> bool {
        let has_expired = held.is_leased && self.ttl_range(held, moment.at).is_some_and(|(least, _)| least <= 0);
        (held.disposition.is_none() && held.stopped.or(held.until).is_some_and(|until| until < moment.applied))
            || (has_expired && held.follows(&Duty::Release))
            || (self.copies(held, holdings.versions, moment.applied).iter())
                .any(|copies| copies.iter().all(|duties| duties.iter().any(|duty| held.follows(duty))))
    }

    /// Checks the messages after the last that has arrived, and what the server reports as sent when it closes.
    fn check_rest(&mut self, holdings: &Holdings<'a, '_>, reading: &Reading) -> Checked {
        let socket = self.socket;
        let has_read_all = disconnect(&socket.received).is_some()
            || (socket.hangup == Some(&Hangup::Server) && !socket.is_disturbed(socket.opened.at..socket.closed.at));
        for (_, held) in holdings.held.iter().filter(|(key, _)| key.1 > reading.last(key.0)) {
            let Some((logged, disposition)) = held.disposition else { continue };
            if self.may_skip(holdings, held, Moment { index: 0, at: logged.at, applied: logged.position }) {
                continue;
            }
            let needs_no_ack = |duty: &Duty| matches!(duty, Duty::Send(publish) if publish.qos_pid == QosPid::Level0);
            if has_read_all
                || disposition != Disposition::Acked
                || !self.duties(held, holdings.versions, logged.position).iter().any(needs_no_ack)
            {
                return Err(self.about(held, Durable, logged.at, "a message was settled without being sent"));
            }
            self.owe("a PUBLISH at QoS 0", logged.at, None)?;
        }
        let inbox = self.stay.session.registration;
        if let Some(held) = holdings.held.get(&(inbox, reading.last(inbox))).filter(|_| has_read_all)
            && let Some((logged, _)) = held.disposition
            && !self.is_complete(holdings, held, reading, logged.position + 1)
        {
            return Err(self.about(held, Durable, logged.at, "a message was settled before all its copies were sent"));
        }
        // Too little hides a redelivery. Too much counts attempts, and drops messages at QoS 0.
        for logged in &self.stay.commands {
            let (reported, arrived) = match logged.command {
                Command::Detach { consumer, delivered, .. } => (delivered.unwrap_or(u64::MAX), reading.last(consumer)),
                Command::Settle { consumer, started, .. } => (started.0, reading.last(consumer).min(started.0)),
                Command::UpdateSession { change: SessionChange::Close { delivered, .. }, .. } => {
                    (delivered.0, reading.last(self.stay.session.registration).max(self.stay.session.acked.0))
                }
                _ => continue,
            };
            if reported < arrived || (reported > arrived && has_read_all) {
                let violation =
                    self.violation(Honest, logged.at, "the log misstates what was sent", brief(&logged.command));
                return Err(violation.answers(arrived.to_string(), reported.to_string()));
            }
        }
        Ok(())
    }

    /// The server owes each message while the client has room for it, and then the settlement that its ack asks for.
    fn owe_deliveries(
        &mut self,
        holdings: &Holdings<'a, '_>,
        reading: &Reading,
        arrivals: &[Arrival<'_>],
        full: &[Range<Duration>],
    ) -> Checked {
        let socket = self.socket;
        let ledger = &self.socket.audit.history.ledger;
        let mut arrived = BTreeMap::<Key, Vec<Arrival<'_>>>::new();
        reading.keys.iter().zip(arrivals).for_each(|(key, arrival)| arrived.entry(*key).or_default().push(*arrival));
        let inbox = self.stay.session.registration;
        for (key, held) in &holdings.held {
            let copies = arrived.get(key).map_or(&[][..], Vec::as_slice);
            // If the subscriptions have changed meanwhile, it is unknown whether further copies were due.
            let sets = self.copies(held, holdings.versions, copies.first().map_or(0, |(moment, _)| moment.applied));
            let is_last = *key == (inbox, reading.last(inbox));
            let may_lack_copies = is_last && sets.iter().any(|all| all.len() > copies.len());
            let lacks_copies = is_last && !self.is_complete(holdings, held, reading, socket.closed.applied);
            let arrival = copies.last().filter(|_| !lacks_copies);
            let gone = held.until.map(|position| ledger[position].at);
            let done = arrival.map(|it| it.0.at).or(gone).map_or(socket.closed.at, |at| at.min(socket.closed.at));
            let room = full.iter().rfind(|period| period.start < done).map(|period| period.end);
            let previous = arrivals.iter().map(|it| it.0.at).rfind(|at| *at < done);
            let since = room.max(previous).unwrap_or_default().max(ledger[held.since].at);
            self.owe("the delivery of a message", since, Some(done))?;

            let Some((moment, _)) = arrival.filter(|_| !may_lack_copies) else { continue };
            self.check_renewal(held, moment.at)?;
            self.check_kept(*key, held)?;
            let acks = copies.iter().map(|&(moment, publish)| {
                let ack = ack_of(&socket.sent, (moment, publish)).map(|(sent, _)| sent);
                ack.or((publish.qos_pid == QosPid::Level0).then_some(moment))
            });
            let Some(acked) = acks.collect::<Option<Vec<_>>>().and_then(|acks| acks.into_iter().max()) else {
                continue;
            };
            // Closing the connection ends its leases too, but must settle those that were acked.
            let closed = self.stay.detach_of(key.0).map(|it| it.position).or(self.stay.end.map(|end| end.position));
            let settled = held.disposition.map(|(logged, _)| logged.at).or(gone.filter(|_| held.until != closed));
            // An operator's disconnect requeues the messages of a consumer, also after the client has unsubscribed.
            let settled = settled.into_iter().chain(self.disconnected_at(key.0)).min();
            self.owe_command("the settlement of an acked message", acked.at, settled)?;
        }
        Ok(())
    }

    /// Checks the Receive Maximum and that no packet id is in use twice. Returns when the client had no room.
    fn check_window(&self) -> Checked<Vec<Range<Duration>>> {
        let socket = self.socket;
        let window = socket.options.receive_maximum.unwrap_or(u16::MAX).into();
        let sent = socket.sent.iter().map(|it| (it.0, true, it.1));
        let received = socket.received.iter().map(|it| (it.0, false, it.1));
        let mut packets: Vec<_> = sent.chain(received).collect();
        packets.sort_by_key(|(moment, ..)| *moment);
        let mut in_use: BTreeSet<u16> = self.stay.session.releasing.iter().copied().collect();
        let mut full = Vec::new();
        let full_at = if socket.is_v5() { CLAIMS_MAX.min(window) } else { MQTT_3_QOS_2_WINDOW };
        let mut previous = socket.opened.at;
        for (moment, is_sent, packet) in packets {
            full.extend((in_use.len() >= full_at).then_some(previous..moment.at));
            previous = moment.at;
            match (is_sent, packet) {
                (false, Packet::Publish(Publish { qos_pid: QosPid::Level1(id) | QosPid::Level2(id), .. })) => {
                    let fail =
                        |guarantee, rule| Err(self.violation(guarantee, moment.at, rule, Wire::describe(packet)));
                    if !in_use.insert(id.value()) {
                        return fail(Deduplicated, "a PUBLISH has a packet id that is in use");
                    } else if in_use.len() > window {
                        return fail(Bounded, "a PUBLISH exceeds the Receive Maximum");
                    }
                }
                (true, Packet::Puback(ack)) => _ = in_use.remove(&ack.pid.value()),
                (true, Packet::Pubcomp(ack)) => _ = in_use.remove(&ack.pid.value()),
                (true, Packet::Pubrec(ack)) if ack.reason_code as u8 >= 0x80 => _ = in_use.remove(&ack.pid.value()),
                _ => {}
            }
        }
        full.extend((in_use.len() >= full_at).then_some(previous..socket.closed.at));
        Ok(full)
    }

    /// Whether the client has an ack that proves that the server has handled the log entry at `position`.
    fn has_acked_after(&self, position: usize) -> bool {
        let mut later = self.new_publishes().into_iter().filter(|(sent, _)| sent.applied > position);
        later.any(|publish| ack_of(&self.socket.received, publish).is_some())
    }

    /// A PUBREL is due exactly from the log's record of a PUBREC, on every connection, until that of the PUBCOMP.
    fn check_pubrels(&mut self) -> Checked {
        let socket = self.socket;
        let stay = self.stay;
        let mut due = BTreeMap::new();
        let mut completions = BTreeMap::new();
        due.extend(stay.session.releasing.iter().map(|id| (*id, &stay.attach)));
        for (logged, change) in stay.changes().filter(|(logged, _)| logged.error().is_none()) {
            if let SessionChange::Progress { delivered, completed, .. } = change {
                due.extend(delivered.iter().map(|(_, id)| (*id, logged)));
                completions.extend(completed.iter().map(|id| (*id, logged)));
            }
        }
        for (index, &(moment, packet)) in socket.received.iter().skip(1).enumerate() {
            let id = if let Packet::Pubrel(release) = packet { Some(release.pid.value()) } else { None };
            if let Some(resent) = stay.session.releasing.get(index).filter(|resent| id != Some(**resent)) {
                return Err(self.violation(
                    Guarantee::Available,
                    moment.at,
                    "a PUBREL was not resent in order",
                    resent,
                ));
            }
            if let Some(id) = id.filter(|id| due.get(id).is_none_or(|logged| logged.position >= moment.applied)) {
                return Err(self.violation(
                    Deduplicated,
                    moment.at,
                    "a PUBREL came before its PUBREC was recorded",
                    id,
                ));
            }
        }
        for (id, recorded) in due {
            let is_pubrel =
                |packet: &Packet| matches!(packet, Packet::Pubrel(it) if it.pid.value() == id).then_some(());
            let is_pubcomp =
                |packet: &Packet| matches!(packet, Packet::Pubcomp(it) if it.pid.value() == id).then_some(());
            let released = first_after(&socket.received, socket.opened, is_pubrel).map(|(moment, ())| moment.at);
            if released.is_none() && self.has_acked_after(recorded.position) {
                return Err(self.violation(Guarantee::Available, recorded.at, "a PUBREL was left out", id));
            }
            self.owe("a PUBREL", recorded.at, released)?;
            match (first_after(&socket.sent, socket.opened, is_pubcomp), completions.get(&id)) {
                (sent, Some(logged)) if sent.is_none_or(|(sent, ())| sent.applied > logged.position) => {
                    return Err(self.violation(Honest, logged.at, "an exchange was completed without a PUBCOMP", id));
                }
                (Some((sent, ())), logged) => {
                    self.owe_command("the record of a PUBCOMP", sent.at, logged.map(|it| it.at))?
                }
                (None, _) => {}
            }
        }
        Ok(())
    }
}
