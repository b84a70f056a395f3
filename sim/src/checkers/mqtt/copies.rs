//! The messages that the model holds for a connection, and what the server must do with each.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use mqtt_proto::Pid;
use mqtt_proto::v5::{Packet, Publish, PublishProperties};
use restante_model::{Ending, Event, ModelSession, Removal, Stored, covers};
use restante_proto::messaging::session::{SessionChange, SessionSubscription, Source};
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::{Nack, Settlement};
use restante_proto::request::command::{Command, decode_content};
use restante_proto::routing::headers::COPY_KEY;
use restante_proto::{Id, Name, Offset};

use super::mapping::{MISSED, count_property, publish_of, qos_pid, topic_of};
use super::stay::Logged;
use super::subscriptions::{Options, Version};
use super::{Checked, Pair};
use crate::guarantee::Guarantee::Durable;
use crate::history::brief;

/// The inbox and an offset, or a consumer and a tag.
pub(super) type Key = (Id, u64);

/// A message in the session's inbox, or leased to one of the connection's consumers.
pub(super) struct Held<'a> {
    pub stored: &'a Stored,
    pub is_leased: bool,
    /// The one subscription that it is for, if it is leased, was claimed or is a last value.
    pub source: Option<&'a Source>,
    /// For a message in the inbox, the subscriptions under which it has arrived. No later change affects it.
    pub subscriptions: Option<BTreeMap<Source, SessionSubscription>>,
    /// Whether an earlier consumer of the inbox may have received it.
    pub is_redelivered: bool,
    /// The size of the gap that it reports.
    pub missed: u64,
    /// The position of the log entry from which the connection holds it.
    pub since: usize,
    /// The position of the entry that took it away.
    pub until: Option<usize>,
    /// The position of the entry that stopped its lease. The server then need not send it, and cannot renew it.
    pub stopped: Option<usize>,
    /// Whether its lease ran out without ever being renewed.
    pub has_lapsed: bool,
    /// What the connection's commands did with it.
    pub disposition: Option<(&'a Logged<'a>, Disposition<'a>)>,
}

/// What a command does with a message.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) enum Disposition<'a> {
    Acked,
    /// It is acked together with these packet ids, for which PUBRELs are then due.
    Recorded(&'a [(Offset, u16)]),
    Nacked(&'a Nack),
    Claimed(&'a Source),
}

/// What the server must do with a message.
#[derive(Debug, PartialEq)]
pub(super) enum Duty {
    /// Send this packet. Its packet id is the default, and its expiry is 0 if it has one.
    Send(Box<Publish>),
    /// Ack it without sending it.
    Discard,
    DeadLetter,
    Release,
    /// Move it into the inbox.
    Claim,
}

impl Held<'_> {
    /// Whether doing `duty` without sending a packet explains the disposition.
    pub fn follows(&self, duty: &Duty) -> bool {
        match (duty, self.disposition.map(|(_, disposition)| disposition)) {
            (Duty::Send(_), _) => false,
            (Duty::Claim, Some(Disposition::Claimed(source))) => self.source == Some(source),
            (_, None)
            | (Duty::Discard, Some(Disposition::Acked))
            | (Duty::DeadLetter, Some(Disposition::Nacked(Nack::RetryUpTo { max_attempts: 1, .. })))
            | (Duty::Release, Some(Disposition::Nacked(Nack::Release))) => true,
            _ => false,
        }
    }
}

/// A leading wildcard never matches a leading `$`.
pub(super) fn is_hidden(topic: Option<&Name>, source: &Source) -> bool {
    topic.zip(source.filter()).is_some_and(|(topic, filter)| topic.starts_with('$') && filter.starts_with(['*', '>']))
}

pub(super) fn feeds(topic: &str, source: &Source, subscription: &SessionSubscription) -> bool {
    let Source::Topics(filter) = source else { return false };
    let parent = filter.strip_suffix(".>").filter(|_| subscription.includes_parent);
    covers(filter, topic) || parent.is_some_and(|parent| covers(parent, topic))
}

/// The subscriptions that `session` had when the message at `offset` entered its inbox.
fn subscriptions_at(session: &ModelSession, offset: Offset) -> BTreeMap<Source, SessionSubscription> {
    let mut all = BTreeMap::from_iter(session.subscriptions.iter().map(|(source, it)| (source.clone(), *it)));
    for earlier in session.superseded.iter().rev().filter(|it| it.last >= offset) {
        all.remove(&earlier.source);
        all.extend(earlier.subscription.map(|it| (earlier.source.clone(), it)));
    }
    all
}

impl<'a> Pair<'a> {
    /// All messages that the connection has held.
    pub(super) fn held(&self) -> Checked<BTreeMap<Key, Held<'a>>> {
        let stay = self.stay;
        let inbox = self.stay.session.registration;
        let mut held = BTreeMap::<Key, Held<'a>>::new();
        let ledger = &self.socket.audit.history.ledger;
        let mut renewed = BTreeSet::new();
        let end = stay.end.map_or(ledger.len(), |end| end.position);
        let last = stay.commands.last().map_or(0, |it| it.position).max(end).max(self.socket.closed.applied);
        for (position, entry) in ledger.iter().enumerate().take(last + 1).skip(stay.attach.position) {
            let new = |stored: &'a Stored, source| Held {
                stored,
                is_leased: true,
                source,
                subscriptions: None,
                is_redelivered: false,
                missed: stored.history.missed,
                since: position,
                until: None,
                stopped: None,
                has_lapsed: false,
                disposition: None,
            };
            let mut has_arrivals = position == stay.attach.position;
            for event in entry.steps.iter().flat_map(|step| &step.events) {
                let mut remove = |key, has_lapsed| {
                    held.entry(key).and_modify(|it| {
                        it.until = Some(position);
                        it.has_lapsed = has_lapsed && it.stopped.is_none();
                    });
                };
                match event {
                    Event::Stored { place, .. } => has_arrivals |= place.id == inbox,
                    Event::Removed { place, offset, .. } => remove((place.id, offset.0), false),
                    Event::LeaseExtended { consumer, tag, .. } => _ = renewed.insert((*consumer, tag.0)),
                    Event::LeaseStopped { consumer, tag, .. } => {
                        held.entry((*consumer, tag.0)).and_modify(|it| it.stopped = it.stopped.or(Some(position)));
                    }
                    Event::LeaseEnded { consumer, tag, cause, .. } => {
                        let key = (*consumer, tag.0);
                        remove(key, *cause == Ending::Expired && !renewed.contains(&key));
                    }
                    Event::Leased { consumer, tag, stored, .. } => {
                        let own = stay.consumers.iter().find(|it| it.id == *consumer);
                        held.extend(own.map(|own| ((own.id, tag.0), new(stored, own.source.as_ref()))));
                    }
                    _ => {}
                }
            }
            if has_arrivals && position < end {
                let destination = &entry.state.destinations[&inbox];
                let session = &entry.state.sessions[&inbox];
                for (offset, stored) in destination.messages.iter() {
                    held.entry((inbox, offset.0)).or_insert_with(|| {
                        let copies = session.copies.iter().find(|it| (it.first..=it.last).contains(offset));
                        let is_redelivered = destination.delivery(*offset).is_some_and(|it| it.redelivered);
                        let subscriptions = Some(subscriptions_at(session, *offset));
                        Held {
                            is_leased: false,
                            subscriptions,
                            is_redelivered,
                            ..new(stored, copies.map(|it| &it.source))
                        }
                    });
                }
            }
        }
        // The gap of a message in the inbox can grow until the message may have been sent, and must not change after that.
        for ((_, offset), held) in held.iter_mut().filter(|(_, held)| !held.is_leased) {
            let state = &ledger[held.until.map_or(end, |until| until.min(end)) - 1].state;
            let stored = state.destinations.get(&inbox).and_then(|it| it.messages.get(&Offset(*offset)));
            held.missed = stored.map_or(held.missed, |it| it.history.missed);
        }
        for logged in &stay.commands {
            for (key, disposition) in self.dispositions(logged) {
                let Some(held) = held.get_mut(&key).filter(|held| held.disposition.is_none()) else {
                    let rule = "a message was settled twice, or before it could be sent";
                    return Err(self.violation(Durable, logged.at, rule, brief(&logged.command)));
                };
                held.disposition = Some((logged, disposition));
            }
        }
        Ok(held)
    }

    fn dispositions(&self, logged: &'a Logged<'a>) -> Vec<(Key, Disposition<'a>)> {
        let inbox = self.stay.session.registration;
        let mut dispositions = Vec::new();
        match &logged.command {
            Command::Ack { .. } => dispositions.extend(logged.step.events.iter().filter_map(|event| match event {
                Event::Removed { offset, cause: Removal::Acked, .. } => Some(((inbox, offset.0), Disposition::Acked)),
                _ => None,
            })),
            Command::UpdateSession { change: SessionChange::Progress { delivered, .. }, .. } => {
                let messages = delivered.chunk_by(|one, other| one.0 == other.0);
                dispositions.extend(messages.map(|ids| ((inbox, ids[0].0.0), Disposition::Recorded(ids))));
            }
            Command::UpdateSession { change: SessionChange::Claim { source, consumer, tag }, .. } => {
                dispositions.push(((*consumer, tag.0), Disposition::Claimed(source)));
            }
            Command::Settle { consumer, settlements, .. } => {
                for (tags, settlement) in settlements {
                    let disposition = match settlement {
                        Settlement::Ack => Disposition::Acked,
                        Settlement::Nack(nack) => Disposition::Nacked(nack),
                        Settlement::Extend { .. }
                        | Settlement::Complete(_)
                        | Settlement::Progress(_)
                        | Settlement::Renew
                        | Settlement::Return => continue,
                    };
                    dispositions.extend((tags.first.0..=tags.last.0).map(|tag| ((*consumer, tag), disposition)));
                }
            }
            _ => {}
        }
        dispositions
    }

    /// The duties that the server may have had for a message, by any of `versions` before `applied` log entries.
    pub(super) fn duties(&self, held: &Held<'_>, versions: &[Version], applied: usize) -> Vec<Duty> {
        self.copies(held, versions, applied).into_iter().flatten().flatten().collect()
    }

    /// For each of `versions` that may have applied to a message before `applied` log entries, its copies, each with the
    /// duties that the server may have had for it.
    pub(super) fn copies(&self, held: &Held<'_>, versions: &[Version], applied: usize) -> Vec<Vec<Vec<Duty>>> {
        let first = versions.iter().rposition(|version| version.position <= held.since).unwrap_or(0);
        let versions = versions[first..].iter().take_while(|version| version.position < applied);
        let copies = versions.map(|version| match self.options(held, version) {
            Ok(options) => options.into_iter().map(|options| self.duties_under(held, options)).collect(),
            Err(duty) => vec![vec![duty]],
        });
        copies.collect()
    }

    /// The options of each copy of a message, or what to do with it instead.
    fn options(&self, held: &Held<'_>, version: &Version) -> Result<Vec<Options>, Duty> {
        let subscriptions = held.subscriptions.as_ref().unwrap_or(&version.subscriptions);
        let message = &held.stored.message;
        let topic = held.stored.message.topic.as_ref();
        let plain = |qos| Ok(vec![Options { qos, ..Options::default() }]);
        let matching: Vec<_> = match (held.source, topic) {
            (Some(source), _) if is_hidden(topic, source) => return Err(Duty::Discard),
            (Some(source), _) => subscriptions.get_key_value(source).into_iter().collect(),
            (None, Some(topic)) => subscriptions.iter().filter(|(source, it)| feeds(topic, source, it)).collect(),
            (None, None) if message.receipt.is_some() => return Err(Duty::Discard),
            (None, None) => return plain(1),
        };
        if matching.is_empty() {
            return if held.is_leased { Err(Duty::Release) } else { plain(1) };
        }
        let is_own = held.source.is_none() && *message.from == *self.stay.client;
        let visible = matching.iter().filter(|(source, _)| !is_hidden(topic, source));
        let mut by_id = BTreeMap::<u32, Options>::new();
        for it in visible.map(|(_, it)| Options::of(it)).filter(|it| !(is_own && it.no_local)) {
            // An MQTT 3 client may resume a session whose subscriptions have identifiers.
            let merged = by_id.entry(if self.socket.is_v5() { it.id } else { 0 }).or_insert(it);
            merged.qos = merged.qos.max(it.qos);
            merged.keeps_retain = merged.keeps_retain || it.keeps_retain;
        }
        // Only as many copies as the Receive Maximum allows are at QoS 2.
        let window = self.socket.options.receive_maximum.unwrap_or(u16::MAX).into();
        by_id.values_mut().rev().filter(|it| it.qos == 2).skip(window).for_each(|it| it.qos = 1);
        if by_id.is_empty() { Err(Duty::Discard) } else { Ok(by_id.into_values().collect()) }
    }

    fn duties_under(&self, held: &Held<'_>, options: Options) -> Vec<Duty> {
        let message = &held.stored.message;
        let address = match (held.source, message.topic.clone()) {
            (Some(Source::Queue(queue)), _) => Some(Address::Queue(queue.clone())),
            (_, Some(topic)) => Some(Address::Topic(topic)),
            (Some(group), None) => group.queue().ok().flatten().map(Address::Queue),
            (None, None) => Name::new(self.stay.client).ok().map(Address::Inbox),
        };
        let unsendable = if held.is_leased { Duty::DeadLetter } else { Duty::Discard };
        let Some(topic) = address.as_ref().and_then(topic_of) else { return vec![unsendable, Duty::Claim] };
        let (mut headers, payload) = decode_content(&message.shown_content()).unwrap_or_default();
        // No client may see the keys of `BCC`.
        headers.retain(|(name, _)| name != COPY_KEY);
        let mut publish = publish_of(topic, &headers, payload);
        match options.qos.min(publish.qos_pid.qos() as u8) {
            0 if held.is_redelivered => return vec![Duty::Discard],
            2 if held.is_leased => return vec![Duty::Claim],
            qos => publish.qos_pid = qos_pid(qos, Pid::default()),
        }
        publish.dup = held.is_redelivered;
        publish.retain = matches!(held.source, Some(Source::Topics(_))) || (publish.retain && options.keeps_retain);
        publish.properties.subscription_id = options.id.try_into().ok().filter(|_| options.id > 0);
        publish.properties.message_expiry_interval = held.stored.expires().map(|_| 0);
        if !self.socket.is_v5() {
            publish.properties = PublishProperties::default();
        }
        let with_gap = count_property(MISSED, if self.socket.is_v5() { held.missed } else { 0 }).map(|gap| {
            let mut publish = publish.clone();
            publish.properties.user_properties.push(gap);
            publish
        });
        // A packet that is too large loses its gap first. A topic alias can make it fit, and the client checks the size of what arrives.
        let mut duties = Vec::new();
        for publish in with_gap.into_iter().chain([publish]) {
            let bytes = Packet::Publish(publish.clone()).encode_len().unwrap_or(usize::MAX);
            duties.push(Duty::Send(Box::new(publish)));
            if self.socket.options.max_packet_bytes.is_none_or(|limit| bytes <= limit as usize) {
                return duties;
            }
        }
        duties.push(unsendable);
        duties
    }

    /// The least and the most milliseconds that a message with a TTL had left if the server handled it shortly before `at`.
    pub(super) fn ttl_range(&self, held: &Held<'_>, at: Duration) -> Option<(i64, i64)> {
        let entry = &self.socket.audit.history.ledger[held.since];
        let slack = self.socket.round_trip.as_millis() as i64;
        let initial = held.stored.expires()?.remaining_ms(entry.state.now);
        let left = initial.saturating_sub(at.saturating_sub(entry.at).as_millis() as i64);
        let range = (left.saturating_sub(slack), left.saturating_add(slack).min(initial));
        Some(if self.socket.is_disturbed(entry.at..at) { (0, i64::MAX) } else { range })
    }
}
