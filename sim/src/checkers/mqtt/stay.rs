//! An MQTT connection as the log has seen it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use restante_model::{Cause, Event, Response, SessionEvent, Step};
use restante_proto::messaging::consumer::{Attach, ConsumerSource};
use restante_proto::messaging::session::{SessionChange, SessionState, Source};
use restante_proto::request::command::Command;
use restante_proto::security::auth::Actor;
use restante_proto::{ConsumerId, ErrorCode, Origin};

use crate::history::Applied;

/// The request ids of a connection count up from a random one, by less than this.
const REQUEST_IDS: u128 = 1 << 32;

/// A command in the log.
#[derive(Clone)]
pub(super) struct Logged<'a> {
    /// The position of its entry in the ledger.
    pub position: usize,
    pub at: Duration,
    pub origin: Origin,
    pub actor: &'a Actor,
    pub command: Command<'a>,
    pub content: Bytes,
    pub step: &'a Step,
}

impl<'a> Logged<'a> {
    /// The commands of the log, from the entry at `position` on.
    pub fn since(ledger: &'a [Arc<Applied>], position: usize) -> impl Iterator<Item = Self> {
        let entries = ledger.iter().enumerate().skip(position);
        entries
            .flat_map(|(position, entry)| entry.steps.iter().filter_map(move |step| Self::of(position, entry.at, step)))
    }

    fn of(position: usize, at: Duration, step: &'a Step) -> Option<Self> {
        let Cause::Command(applied) = &step.cause else { return None };
        let (command, content) = applied.command();
        Some(Self { position, at, origin: applied.origin, actor: &applied.actor, command, content, step })
    }

    fn result(&self) -> Option<&'a Result<Response, ErrorCode>> {
        self.step.events.iter().find_map(|event| match event {
            Event::Responded { result, .. } => Some(result),
            _ => None,
        })
    }

    /// Why the model has rejected the command, if it has.
    pub fn error(&self) -> Option<&'a ErrorCode> {
        self.result()?.as_ref().err()
    }

    pub fn change(&self) -> Option<&SessionChange> {
        if let Command::UpdateSession { change, .. } = &self.command { Some(change) } else { None }
    }
}

/// The step that has ended a stay.
#[derive(Clone, Copy)]
pub(super) struct End<'a> {
    pub position: usize,
    pub at: Duration,
    pub step: &'a Step,
}

/// The consumer of a queue that serves a shared subscription.
pub(super) struct Shared<'a> {
    pub id: ConsumerId,
    pub attach: Logged<'a>,
    /// The subscription, if it has one.
    pub source: Option<Source>,
}

/// One connection of a session, from the command that opened it.
pub(super) struct Stay<'a> {
    pub client: &'a str,
    pub expiry_ms: Option<u64>,
    pub attach: Logged<'a>,
    /// The session as the connection found it.
    pub session: &'a SessionState,
    /// The connection's further commands, including those that came too late.
    pub commands: Vec<Logged<'a>>,
    pub consumers: Vec<Shared<'a>>,
    pub end: Option<End<'a>>,
}

impl<'a> Stay<'a> {
    /// The stays of a run, oldest first.
    pub fn all(ledger: &'a [Arc<Applied>]) -> Vec<Self> {
        let mut stays = Vec::<Self>::new();
        let entries = ledger.iter().enumerate();
        for (position, at, step) in
            entries.flat_map(|(position, it)| it.steps.iter().map(move |step| (position, it.at, step)))
        {
            // No command ends a session whose user was deleted before it opened. It ends with its entry.
            for event in &step.events {
                if let Event::Session { place, change: SessionEvent::Disconnected | SessionEvent::Deregistered } = event
                    && let Some(stay) = stays.iter_mut().rfind(|stay| stay.session.registration == place.id)
                {
                    stay.end.get_or_insert(End { position, at, step });
                }
            }
            let Some(logged) = Logged::of(position, at, step) else { continue };
            if let Command::Attach(Attach { name, source: ConsumerSource::Session { expiry_ms, .. }, .. }) =
                logged.command
            {
                let Some(Ok(Response::Attached(attached))) = logged.result() else { continue };
                let session = attached.session.as_deref().expect("the model returns the session");
                let commands = Default::default();
                let consumers = Default::default();
                let end = Default::default();
                stays.push(Self { client: name, expiry_ms, attach: logged, session, commands, consumers, end });
            } else if let Some(stay) = stays.iter_mut().rfind(|stay| stay.has_sent(&logged)) {
                stay.add(logged);
            }
        }
        stays
    }

    fn has_sent(&self, logged: &Logged<'_>) -> bool {
        let session = self.session;
        let has_own_ids = match logged.command {
            Command::Send { producer, .. }
            | Command::SendBatch { producer, .. }
            | Command::SendWithOptions { producer, .. }
            | Command::DenySends { producer, .. } => producer == session.producer,
            Command::Ack { registration, epoch, request_id: None, .. } => {
                (registration, epoch) == (session.registration, session.epoch)
            }
            _ => {
                let ids = logged.command.request_id().zip(self.attach.command.request_id());
                ids.is_some_and(|(id, first)| id.wrapping_sub(first) < REQUEST_IDS)
            }
        };
        has_own_ids && logged.origin == self.attach.origin && logged.actor == self.attach.actor
    }

    fn add(&mut self, logged: Logged<'a>) {
        if let (Command::Attach(attach), Some(Ok(Response::Attached(attached)))) = (&logged.command, logged.result()) {
            // A plain queue keeps its lease time, and a group redelivers only after a disconnect.
            let is_for = |source: &Source| {
                let lease_ms = source.filter().map(|_| restante_proto::limits::LEASE_MS_MAX);
                source.queue().is_ok_and(|queue| queue.as_deref() == Some(attach.name))
                    && matches!(attach.source, ConsumerSource::Queue { lease_ms: asked, reports_starts: true, .. } if asked == lease_ms)
            };
            let source = self.changes().find_map(|(earlier, change)| match change {
                SessionChange::Subscribe { source, .. } if earlier.error().is_none() && is_for(source) => {
                    Some(source.clone())
                }
                _ => None,
            });
            self.consumers.push(Shared { id: attached.link.consumer, attach: logged.clone(), source });
        }
        self.commands.push(logged);
    }

    /// The connection's changes to its session.
    pub fn changes(&self) -> impl Iterator<Item = (&Logged<'a>, &SessionChange)> + Clone {
        self.commands.iter().filter_map(|logged| Some((logged, logged.change()?)))
    }

    /// The command of this connection that `step` applies.
    pub fn own(&self, step: &Step) -> Option<&Logged<'a>> {
        self.commands.iter().find(|logged| std::ptr::eq(logged.step, step))
    }

    /// The first command with which the connection stopped a consumer from getting messages.
    pub fn stop_of(&self, id: ConsumerId) -> Option<&Logged<'a>> {
        self.commands.iter().find(|logged| match logged.command {
            Command::Detach { consumer, .. } | Command::Settle { consumer, prefetch: Some(_), .. } => consumer == id,
            _ => false,
        })
    }

    /// The command with which the connection closed a consumer.
    pub fn detach_of(&self, id: ConsumerId) -> Option<&Logged<'a>> {
        self.commands.iter().find(|logged| matches!(logged.command, Command::Detach { consumer, .. } if consumer == id))
    }
}
