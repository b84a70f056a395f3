//! An MQTT connection as its client has seen it.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use mqtt_proto::Protocol;
use mqtt_proto::v5::{self, Packet};
use restante_model::Model;

use crate::checkers::audit::Audit;
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Action, CallId, Connect, Hangup, Observation, Process, SessionOptions, Stage, Wire};

/// The place of a journal entry.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Moment {
    /// Its index in the journal.
    pub index: usize,
    pub at: Duration,
    /// It can only be the result of log entries before this position, and only the cause of the others.
    pub applied: usize,
}

/// One socket on which a client has sent a CONNECT.
pub(super) struct Socket<'a> {
    pub audit: &'a Audit<'a>,
    pub round_trip: Duration,
    pub process: &'a Process,
    pub call: CallId,
    pub connect: &'a Connect,
    pub options: &'a SessionOptions,
    pub server: &'a str,
    pub version: Protocol,
    /// Whether its acks may have properties.
    pub wants_problems: bool,
    pub opened: Moment,
    pub sent: Vec<(Moment, &'a Packet)>,
    pub received: Vec<(Moment, &'a Packet)>,
    /// When it was closed, or else the end of the history.
    pub closed: Moment,
    pub hangup: Option<&'a Hangup>,
}

impl<'a> Socket<'a> {
    /// The sockets of a run, in the order in which they were opened.
    pub fn all(audit: &'a Audit<'a>) -> Vec<Self> {
        let history = audit.history;
        // A process exits at the last stage, which closes its sockets.
        let stop = history.stages.iter().find(|(_, stage)| *stage == Stage::Stop).map(|(at, _)| *at);
        let at = stop.or(history.entries.last().map(|entry| entry.at)).unwrap_or_default();
        let end = Moment { index: usize::MAX, at, applied: history.ledger.partition_point(|entry| entry.at < at) };
        let mut sockets = Vec::<Self>::new();
        let mut connects = BTreeMap::new();
        let mut latest = BTreeMap::new();
        for (index, entry) in history.entries.iter().enumerate() {
            let applied = match entry.observation {
                // A server that fails in the middle of an entry may have answered before the ledger has that.
                Observation::Mqtt(_, Wire::Received(_) | Wire::Closed(Hangup::Server)) => audit.state_at(entry.at),
                _ => entry.applied,
            };
            let moment = Moment { index, at: entry.at, applied };
            let process = &entry.process;
            match &entry.observation {
                Observation::Called(call) => {
                    if let Action::Connect(connect @ Connect { session: Some(options), .. }) = &call.action {
                        connects.insert(call.id, (connect, options));
                    }
                }
                Observation::Mqtt(call, Wire::Opened(server, version, wants_problems)) => {
                    let (connect, options) = connects[call];
                    latest.insert(*call, sockets.len());
                    sockets.push(Self {
                        audit,
                        round_trip: audit.plan.round_trip(),
                        process,
                        call: *call,
                        connect,
                        options,
                        server,
                        version: *version,
                        wants_problems: *wants_problems && *version == Protocol::V500,
                        opened: moment,
                        sent: Vec::new(),
                        received: Vec::new(),
                        closed: end,
                        hangup: stop.map(|_| &Hangup::Client),
                    });
                }
                Observation::Mqtt(call, Wire::Sent(packet)) => sockets[latest[call]].sent.push((moment, packet)),
                Observation::Mqtt(call, Wire::Received(packet)) => {
                    sockets[latest[call]].received.push((moment, packet))
                }
                Observation::Mqtt(call, Wire::Closed(hangup)) => sockets[latest[call]].close(moment, hangup),
                Observation::Died => {
                    let open = sockets.iter_mut().filter(|it| it.process == process && it.closed == end);
                    open.for_each(|socket| socket.close(moment, &Hangup::Client));
                }
                _ => {}
            }
        }
        sockets
    }

    fn close(&mut self, moment: Moment, hangup: &'a Hangup) {
        self.closed = moment;
        self.hangup = Some(hangup);
    }

    pub fn is_v5(&self) -> bool {
        self.version == Protocol::V500
    }

    pub fn connack(&self) -> Option<(Moment, &'a v5::Connack)> {
        let &(moment, Packet::Connack(connack)) = self.received.first()? else { return None };
        Some((moment, connack))
    }

    pub fn is_accepted(&self) -> bool {
        self.connack().is_some_and(|(_, connack)| connack.reason_code == v5::ConnectReasonCode::Success)
    }

    /// Whether a fault or an eviction may have broken or delayed the socket in this period.
    pub fn is_disturbed(&self, during: Range<Duration>) -> bool {
        self.has_met_fault(during.clone()) || self.is_evicted(during.end)
    }

    /// Like [`Self::is_disturbed`], for faults alone.
    pub(super) fn has_met_fault(&self, during: Range<Duration>) -> bool {
        self.audit
            .history
            .health
            .is_disturbed(&self.process.client, during.start..during.end + Duration::from_millis(1))
    }

    /// The model's states after these numbers of log entries.
    pub fn states(
        &self,
        applied: RangeInclusive<usize>,
    ) -> impl DoubleEndedIterator<Item = &'a Model> + Clone + use<'a> {
        let entries = self.audit.history.ledger.get(applied.start().saturating_sub(1)..*applied.end());
        entries.unwrap_or_default().iter().map(|entry| &entry.state)
    }

    /// A number of log entries that the server has certainly applied at the time `at`.
    pub fn applied_by(&self, at: Duration) -> usize {
        let earlier = at.saturating_sub(self.round_trip);
        if self.is_disturbed(earlier..at) {
            0
        } else {
            self.audit.state_at(earlier).max(self.audit.history.applied_everywhere.partition_point(|since| *since < at))
        }
    }

    pub fn violation(&self, guarantee: Guarantee, at: Duration, rule: &str, details: impl Display) -> Violation {
        let text =
            format!("{rule}: the MQTT connection {} of {} to {}: {details}", self.call, self.process, self.server);
        Violation::new(guarantee, text.trim_end_matches(": ")).at(at).about(Subject::Call(self.call.0))
    }
}

/// The first of `packets` after `moment` from which `select` takes something.
pub(super) fn first_after<'a, T>(
    packets: &[(Moment, &'a Packet)],
    moment: Moment,
    select: impl Fn(&'a Packet) -> Option<T>,
) -> Option<(Moment, T)> {
    let later = &packets[packets.partition_point(|(other, _)| *other <= moment)..];
    later.iter().find_map(|(moment, packet)| Some((*moment, select(packet)?)))
}

/// The DISCONNECT that ends `packets`.
pub(super) fn disconnect<'a>(packets: &[(Moment, &'a Packet)]) -> Option<(Moment, &'a v5::Disconnect)> {
    let &(moment, Packet::Disconnect(packet)) = packets.last()? else { return None };
    Some((moment, packet))
}

/// The first PUBACK or PUBREC of `packets` that answers `publish`, with its reason code and its reason string.
pub(super) fn ack_of<'a>(
    packets: &[(Moment, &'a Packet)],
    (moment, publish): (Moment, &v5::Publish),
) -> Option<(Moment, (u8, Option<&'a str>))> {
    let id = publish.qos_pid.pid()?;
    first_after(packets, moment, |packet| match packet {
        Packet::Puback(ack) if ack.pid == id => Some((ack.reason_code as u8, ack.properties.reason_string.as_deref())),
        Packet::Pubrec(ack) if ack.pid == id => Some((ack.reason_code as u8, None)),
        _ => None,
    })
}
