//! The client's publishes: each is stored or relayed once, in order and unchanged, and is acked as the model says.

use std::collections::BTreeMap;

use bytes::Bytes;
use mqtt_proto::QosPid;
use mqtt_proto::v5::{DisconnectReasonCode as Code, Packet, Publish};
use restante_model::{Event, needs};
use restante_proto::messaging::session::SessionChange;
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::request::command::{Command, decode_content, encode_content};
use restante_proto::{ErrorCode, SendOutcome, SendRejection};

use super::mapping::{SKIPPED, address_of, count_property, headers_of, options_of};
use super::socket::{Moment, ack_of, first_after};
use super::stay::Logged;
use super::{Checked, Pair};
use crate::guarantee::Guarantee::{Authorized, Deduplicated, Durable, Honest};
use crate::history::{Label, Wire, brief};

/// A message in a command: its recipients, its options and its content.
type Sent<'a> = (Target<'a>, SendOptions, Bytes);

/// The sends of a command, by sequence. One that was denied has no message.
fn sends<'a>(logged: &'a Logged<'_>) -> Vec<(u64, Option<Sent<'a>>)> {
    if let Command::DenySends { sequence, count, .. } = logged.command {
        return (sequence.0..).take(count as usize).map(|it| (it, None)).collect();
    }
    let sends = logged.command.single_sends(&logged.content).into_iter();
    sends.map(|it| (it.sequence.0, Some((it.to, it.options, logged.content.slice_ref(it.content))))).collect()
}

fn describe((to, options, content): &Sent<'_>) -> String {
    let (headers, payload) = decode_content(content).unwrap_or_default();
    brief(&(Label::of(&payload), payload.len(), to, options, headers))
}

/// How the server answers a publish.
#[derive(Debug, PartialEq)]
enum Answer {
    /// With this reason code, unless its QoS is 0.
    Ack(u8),
    Disconnect(Code),
}

impl<'a> Pair<'a> {
    /// The publishes that must reach the log, in the order of their sequences.
    pub(super) fn new_publishes(&self) -> Vec<(Moment, &'a Publish)> {
        let all = self.distinct_publishes().into_iter().enumerate();
        all.filter(|(number, _)| self.own_relays().all(|it| it.number != *number)).map(|(_, publish)| publish).collect()
    }

    /// The client's publishes, without those at QoS 2 whose packet id an earlier connection has stored.
    pub(super) fn distinct_publishes(&self) -> Vec<(Moment, &'a Publish)> {
        let mut stored = self.stay.session.received.clone();
        let mut publishes = Vec::new();
        for &(moment, packet) in &self.socket.sent {
            match packet {
                Packet::Publish(Publish { qos_pid: QosPid::Level2(id), .. }) if stored.contains(&id.value()) => {}
                Packet::Publish(publish) => publishes.push((moment, publish)),
                Packet::Pubrel(release) => stored.retain(|id| *id != release.pid.value()),
                _ => {}
            }
        }
        publishes
    }

    /// For each sequence that has an outcome, the command that decided it.
    fn outcomes(&self) -> BTreeMap<u64, (&'a Logged<'a>, SendOutcome)> {
        let events = self.stay.commands.iter().flat_map(|logged| logged.step.events.iter().map(move |it| (logged, it)));
        let outcomes = events.filter_map(|(logged, event)| match event {
            Event::Sent { sequence, result: Ok(outcome), duplicate: false, .. } => {
                Some((sequence.0, (logged, *outcome)))
            }
            _ => None,
        });
        outcomes.collect()
    }

    fn answer(&self, publish: &Publish, outcome: SendOutcome) -> Answer {
        let code = match outcome {
            SendOutcome::Rejected(SendRejection::PermissionDenied) if self.silences_denials() => {
                return Answer::Ack(if self.socket.is_v5() { Code::NotAuthorized as u8 } else { 0 });
            }
            SendOutcome::Rejected(SendRejection::PermissionDenied) => Code::NotAuthorized,
            SendOutcome::Rejected(SendRejection::NoSuchClient | SendRejection::NoSuchQueue) => Code::TopicNameInvalid,
            SendOutcome::Rejected(_) => Code::QuotaExceeded,
            _ => return Answer::Ack(0),
        };
        let disconnects = match publish.qos_pid {
            QosPid::Level0 => code == Code::NotAuthorized,
            _ => code == Code::QuotaExceeded || !self.socket.is_v5(),
        };
        if disconnects { Answer::Disconnect(code) } else { Answer::Ack(code as u8) }
    }

    /// The first publish that the server must reject by closing the connection.
    pub(super) fn fatal_publish(&self) -> Option<(&'a Logged<'a>, Code)> {
        let mut publishes = self.new_publishes().into_iter().zip(self.outcomes().into_values());
        publishes.find_map(|((_, publish), (logged, outcome))| match self.answer(publish, outcome) {
            Answer::Disconnect(code) => Some((logged, code)),
            Answer::Ack(_) => None,
        })
    }

    pub(super) fn check_publishes(&mut self) -> Checked {
        let publishes = self.new_publishes();
        let outcomes = self.outcomes();
        for logged in &self.stay.commands {
            for (sequence, sent) in sends(logged) {
                let Some(publish) = publishes.get(sequence as usize - 1).filter(|it| it.0.applied <= logged.position)
                else {
                    let details = sent.as_ref().map(describe).unwrap_or_default();
                    return Err(self.violation(
                        Deduplicated,
                        logged.at,
                        "a message was sent without a new PUBLISH",
                        details,
                    ));
                };
                // A server shortens a large resend to a `DenySends`, which cannot change the outcome of the first copy.
                let is_decided = outcomes.get(&sequence).is_some_and(|(first, _)| first.position < logged.position);
                if sent.is_some() || !is_decided {
                    self.check_send(*publish, logged, sent)?;
                }
            }
        }
        self.check_own_relays(|sequence| outcomes.get(&sequence).map(|(logged, _)| logged.at))?;
        let mut previous = self.socket.opened.at;
        let mut is_closing = false;
        for (sequence, &(moment, publish)) in (1..).zip(&publishes) {
            let outcome = outcomes.get(&sequence).map(|(logged, outcome)| (logged, self.answer(publish, *outcome)));
            // After a rejection without an ack, the ack of a later publish would stand for both.
            is_closing |= matches!(outcome, Some((_, Answer::Disconnect(_))));
            if let Some((acked, (code, _))) = ack_of(&self.socket.received, (moment, publish)) {
                let expected =
                    outcome.as_ref().filter(|it| it.0.position < acked.applied && !is_closing).map(|it| &it.1);
                if expected != Some(&Answer::Ack(code)) {
                    let guarantee = if code == 0 { Durable } else { Honest };
                    let details = Wire::describe(&publish.clone().into());
                    let violation =
                        self.violation(guarantee, acked.at, "the ack of a PUBLISH is not its outcome", details);
                    return Err(violation.answers(format!("{expected:x?}"), format!("{code:#x}")));
                }
                self.check_skipped(acked, outcomes[&sequence].1)?;
            }
            previous =
                self.own_relays().filter(|it| it.run.after.0 < sequence).map(|it| it.at).fold(previous, Ord::max);
            let done = outcome.map(|(logged, _)| logged.at);
            let given_up = || self.stay.end.filter(|end| self.has_yielded(end.position)).map(|end| end.at);
            let ended = done.or_else(given_up);
            self.owe_command("the send of a PUBLISH", moment.at.max(previous), ended)?;
            previous = done.unwrap_or(self.socket.closed.at);
        }
        self.check_releases()
    }

    /// The ack at `acked` says how many subscribers have missed its message. It fits the smallest Maximum Packet Size.
    fn check_skipped(&self, acked: Moment, outcome: SendOutcome) -> Checked {
        let skipped = match outcome {
            SendOutcome::Reached { full, .. } | SendOutcome::Retained { full, .. } if self.socket.wants_problems => {
                full
            }
            _ => 0,
        };
        let expected = Vec::from_iter(count_property(SKIPPED, skipped.into()));
        let received = &self.socket.received;
        let actual = match received[received.partition_point(|(moment, _)| *moment < acked)].1 {
            Packet::Puback(ack) => &ack.properties.user_properties[..],
            Packet::Pubrec(ack) => &ack.properties.user_properties[..],
            _ => &[],
        };
        if actual == expected {
            return Ok(());
        }
        let violation = self.violation(Honest, acked.at, "an ack misstates the skipped subscribers", brief(&outcome));
        Err(violation.answers(brief(&expected), brief(&actual)))
    }

    /// Whether another connection has asked for the session before the entry at `end`, and before the outcome of a send that the
    /// log has put off. Only then may a DISCONNECT go ahead of unacked publishes.
    fn has_yielded(&self, end: usize) -> bool {
        let stay = self.stay;
        let outcomes = self.outcomes();
        let takeover = Logged::since(&self.socket.audit.history.ledger[..end], stay.attach.position).find(|logged| {
            matches!(&logged.command, Command::Attach(attach) if attach.name == stay.client)
                && logged.actor.namespace == stay.attach.actor.namespace
                && matches!(logged.error(), Some(ErrorCode::EpochMismatch { .. }))
        });
        let Some(takeover) = takeover else { return false };
        let was_open = |sequence: u64| outcomes.get(&sequence).is_none_or(|it| it.0.position >= takeover.position);
        let mut events = stay.commands.iter().flat_map(|logged| &logged.step.events);
        events.any(|event| matches!(event, Event::Sent { sequence, result: Err(_), .. } if was_open(sequence.0)))
    }

    fn check_send(
        &self,
        (moment, publish): (Moment, &Publish),
        logged: &Logged<'_>,
        sent: Option<Sent<'_>>,
    ) -> Checked {
        let to = address_of(&publish.topic_name).expect("the client publishes to valid topics");
        let packet_id = if let QosPid::Level2(id) = publish.qos_pid { Some(id.value()) } else { None };
        let content = encode_content(&headers_of(publish), &publish.payload);
        let needs = needs::message(&to.target(), &content);
        let expected = (to.target(), SendOptions { packet_id, ..options_of(publish) }, content);
        let fail = |guarantee, rule| Err(self.violation(guarantee, logged.at, rule, describe(&expected)));
        match sent {
            None if !self.is_denied(&needs, moment, logged.at) => fail(Authorized, "a permitted PUBLISH was denied"),
            Some(sent) if sent != expected => {
                fail(Honest, "a send is not its PUBLISH").map_err(|it| it.answers(describe(&expected), describe(&sent)))
            }
            Some(_) if !self.is_admitted(&needs, moment, logged.at) => {
                fail(Authorized, "a forbidden PUBLISH was admitted")
            }
            _ => Ok(()),
        }
    }

    /// A packet id is released only by a PUBREL, and before the PUBCOMP that lets the client reuse it.
    fn check_releases(&mut self) -> Checked {
        let mut releases = Vec::new();
        for (logged, change) in self.stay.changes() {
            if let SessionChange::Progress { released, .. } = change {
                releases.extend(released.iter().map(|id| (logged, *id)));
            }
        }
        for &(moment, packet) in &self.socket.sent {
            let Packet::Pubrel(release) = packet else { continue };
            let index = releases
                .iter()
                .position(|(logged, id)| *id == release.pid.value() && logged.position >= moment.applied);
            let logged = index.map(|index| releases.remove(index).0).filter(|logged| logged.error().is_none());
            let completes =
                |packet: &Packet| matches!(packet, Packet::Pubcomp(it) if it.pid == release.pid).then_some(());
            if let Some((completed, ())) = first_after(&self.socket.received, moment, completes)
                && logged.is_none_or(|logged| logged.position >= completed.applied)
            {
                let rule = "a PUBCOMP came before its packet id was released";
                return Err(self.violation(Durable, completed.at, rule, release.pid.value()));
            }
            self.owe_command("the release of a packet id", moment.at, logged.map(|logged| logged.at))?;
        }
        releases.first().map_or(Ok(()), |(logged, id)| {
            Err(self.violation(Deduplicated, logged.at, "a packet id was released without a PUBREL", id))
        })
    }
}
