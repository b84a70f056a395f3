//! Compares what AMQP clients sent and read with the commands of their connections, in both directions.
//!
//! The model decides what a command does. A client names its connection after its call, and each command names its
//! connection, so nothing has to be guessed.
//!
//! A publish or a settlement in a transaction counts as sent with its `tx.commit`, and as never sent without one.

mod closing;
mod deliveries;
mod messages;
mod publishes;
mod requests;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use restante_model::needs;
use restante_proto::routing::ConnectionId;
use restante_proto::security::auth::Actor;

use super::audit::{Audit, Checked, Moment, Record, ensure};
use super::log::Logged;
use super::security::authorized::{check_admitted, last_throttled};
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::amqp::{ChannelId, Event, Message, Request, Response};
use crate::history::{CallId, Hangup, Label, Observation, brief};

/// A request, with its answer if it has one.
struct Asked<'a> {
    channel: ChannelId,
    request: &'a Request,
    sent: Moment,
    answer: Option<&'a Response>,
    /// When it was answered, or else the end of the run.
    end: Moment,
}

impl Asked<'_> {
    fn window(&self) -> RangeInclusive<usize> {
        self.sent.applied..=self.end.known
    }

    fn spans(&self, logged: &Logged<'_>) -> bool {
        self.sent.applied < logged.state && logged.state <= self.end.known
    }

    fn has_succeeded(&self) -> bool {
        self.answer.is_some_and(|answer| !matches!(answer, Response::Close { .. }))
    }
}

/// One socket, and the commands that its server has made for it.
struct Socket<'a> {
    audit: &'a Audit<'a>,
    record: &'a Record<'a>,
    server: &'a str,
    sent: Vec<Asked<'a>>,
    /// The publishes and settlements of its transactions that were rolled back or are still open.
    uncommitted: Vec<Asked<'a>>,
    received: Vec<(Moment, ChannelId, &'a Response)>,
    /// When the client closed it or died.
    closed: Moment,
    hangup: Option<&'a Hangup>,
    commands: &'a [Logged<'a>],
}

/// A socket whose client has read `connection.open-ok`.
#[derive(Clone, Copy)]
struct Connection<'a> {
    socket: &'a Socket<'a>,
    audit: &'a Audit<'a>,
    id: ConnectionId,
    actor: &'a Actor,
    /// The messages of all AMQP clients.
    published: &'a BTreeMap<Option<Label>, &'a Message>,
}

pub(super) fn check(audit: &Audit<'_>) -> Vec<Violation> {
    let sockets = sockets(audit);
    let published = &BTreeMap::from_iter(sockets.values().flat_map(|it| &it.sent).filter_map(|it| match it.request {
        Request::Publish { message, .. } => Some((Label::of(&message.body), &**message)),
        _ => None,
    }));
    let unknown = audit.log.amqp.iter().filter(|(name, _)| !sockets.keys().any(|id| id.to_string() == **name));
    let mut results =
        Vec::from_iter(unknown.map(|(_, all)| Err(all[0].violation(Guarantee::Honest, "a connection has no client"))));
    for socket in sockets.values() {
        results.push(socket.check_release());
        match socket.check_handshake() {
            Ok(Some((id, actor))) => {
                let it = Connection { socket, audit, id, actor, published };
                results.extend([it.check_requests(), it.check_publishes(), it.check_deliveries(), it.check_closing()]);
            }
            refused => results.push(refused.map(drop)),
        }
    }
    results.into_iter().filter_map(Result::err).collect()
}

fn sockets<'a>(audit: &'a Audit<'a>) -> BTreeMap<CallId, Socket<'a>> {
    let mut sockets = BTreeMap::new();
    for (order, entry) in audit.history.entries.iter().enumerate() {
        let Observation::Amqp(id, event) = &entry.observation else { continue };
        let now = Moment::new(audit.history, order, entry.at, entry.applied);
        let record = audit.call(*id);
        let socket = sockets.entry(*id).or_insert_with(|| {
            let commands = audit.log.amqp.get(&id.to_string()).map_or(&[][..], Vec::as_slice);
            let server = Default::default();
            let sent = Default::default();
            let received = Default::default();
            let uncommitted = Default::default();
            Socket {
                audit,
                record,
                server,
                sent,
                uncommitted,
                received,
                closed: record.released,
                hangup: None,
                commands,
            }
        });
        match &**event {
            Event::Opened(server) => socket.server = server,
            Event::Sent(channel, request) => {
                socket.add(Asked { channel: *channel, request, sent: now, answer: None, end: audit.end });
            }
            Event::Received(channel, response) => {
                socket.received.push((now, *channel, response));
                if let Some(asked) = socket.sent.last_mut().filter(|it| it.channel == *channel && it.answer.is_none())
                    && asked.request.is_synchronous()
                    && asked.request.is_answered_by(response)
                {
                    asked.answer = Some(response);
                    asked.end = now;
                }
            }
            Event::Closed(hangup) => {
                socket.closed = now;
                socket.hangup = Some(hangup);
            }
        }
    }
    sockets
}

impl<'a> Socket<'a> {
    fn add(&mut self, asked: Asked<'a>) {
        let last = |wanted| self.sent.iter().rfind(|it| it.channel == asked.channel && *it.request == wanted);
        let Some(selected) = last(Request::SelectTransactions) else { return self.sent.push(asked) };
        if !asked.request.is_synchronous() {
            return self.uncommitted.push(asked);
        }
        if *asked.request == Request::Commit {
            let start = last(Request::Rollback).unwrap_or(selected).sent;
            let held = self.uncommitted.extract_if(.., |it| it.channel == asked.channel && it.sent > start);
            self.sent.extend(held.map(|it| Asked { sent: Moment { order: it.sent.order, ..asked.sent }, ..it }));
        }
        self.sent.push(asked);
    }

    fn has_transactions(&self, channel: ChannelId) -> bool {
        self.sent.iter().any(|it| it.channel == channel && *it.request == Request::SelectTransactions)
    }

    fn violation(&self, guarantee: Guarantee, at: Duration, rule: &str, what: &dyn Debug) -> Violation {
        let Record { id, process, .. } = self.record;
        let what = brief(what);
        let label = what.split(|c: char| !c.is_alphanumeric()).find_map(|word| Label::of(word.as_bytes()));
        let subjects = label.map(|label| Subject::Message(label.0)).into_iter().chain([Subject::Call(id.0)]);
        subjects.fold(
            Violation::new(guarantee, format!("{rule}: {id} of {process} over AMQP, {what}")).at(at),
            Violation::about,
        )
    }

    fn require(&self, holds: bool, guarantee: Guarantee, at: Duration, rule: &str, what: &dyn Debug) -> Checked {
        ensure(holds, || self.violation(guarantee, at, rule, what))
    }

    /// Checks that a command has a cause, and that the gate has permitted it.
    fn require_cause(&self, has_cause: bool, logged: &Logged<'_>, rule: &str) -> Checked {
        ensure(has_cause, || logged.violation(Guarantee::Honest, rule).about(Subject::Call(self.record.id.0)))?;
        check_admitted(self.audit, self.record, &needs::command(&logged.command, &logged.content), logged.at)
    }

    /// When the client learned that the server has closed a channel.
    fn failed_at(&self, channel: ChannelId) -> Option<Moment> {
        self.received.iter().find(|it| it.1 == channel && matches!(it.2, Response::Close { .. })).map(|it| it.0)
    }

    /// The first answer by which the server says that the publish or the settlement `asked` is committed.
    fn committed_by(&self, asked: &Asked<'_>) -> Option<Moment> {
        let following = self.sent.iter().skip_while(|it| it.sent != asked.sent).skip(1);
        let mut later = following.filter(|it| [0, asked.channel].contains(&it.channel));
        let at = later.find(|it| it.has_succeeded())?.end;
        self.failed_at(asked.channel).is_none_or(|failed| at < failed).then_some(at)
    }

    /// Whether a quota or a full queue has held back its publishes by a time, and so the settlements behind them.
    fn is_held_back(&self, by: Duration) -> bool {
        let mut events = self.commands.iter().take_while(|it| it.at <= by).flat_map(|it| &it.step.events);
        events.any(|event| matches!(event, restante_model::Event::Sent { result: Err(_), .. }))
            || last_throttled(self.audit, self.record.id, self.record.start.at, by).is_some()
    }

    /// A connection cannot change its server, so any fault excuses a wait. [`Self::check_release`] limits it at a server that is
    /// cut off, and the stages require that it ends after the faults.
    fn check_wait(&self, Range { start, end }: Range<Duration>, what: &str, subject: &dyn Debug) -> Checked {
        let due = start + 2 * self.audit.round_trip;
        let is_timely = end <= due
            || !self.audit.plan.has_fast_links()
            || self.audit.is_disturbed(self.record, start, due)
            || self.is_held_back(due);
        self.require(is_timely, Guarantee::Available, due, &format!("nothing explains the wait for {what}"), subject)
    }
}
