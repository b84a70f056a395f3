//! An MQTT session outlives its connection for its expiry interval. Its will is published at most once and not before its delay
//! has passed, and not at all if it is discarded or the session is resumed within the delay.
//!
//! The durations come from the commands in the log, which `mqtt` compares with the packets. So these rules hold even if the
//! model's timers for sessions share a mistake with the state machine.

use std::collections::BTreeMap;

use restante_model::{Cause, Event, SessionEvent, Step};
use restante_proto::messaging::consumer::{Attach, ConsumerSource};
use restante_proto::messaging::session::SessionChange;
use restante_proto::request::command::Command;
use restante_proto::{Id, RegistrationId};

use crate::checkers::audit::{Audit, Checked, ensure};
use crate::guarantee::{Guarantee, Subject, Violation};

/// The elapsed time of what must not happen.
const NEVER: u64 = u64::MAX;

/// One connection of a session. All times are elapsed times in milliseconds.
struct Connection {
    session: RegistrationId,
    /// `None` if the session never expires.
    expiry_ms: Option<u64>,
    /// `None` if it has no will, or has discarded it.
    will_delay_ms: Option<u64>,
    /// The earliest time at which the session may expire.
    expires_at: u64,
    /// The earliest time at which the will may be published.
    will_at: u64,
}

#[derive(Default)]
struct Sessions {
    /// The connections by the ids of their attaches, which are also those of their wills.
    connections: BTreeMap<Id, Connection>,
    /// The latest connection of each session that has not ended.
    latest: BTreeMap<RegistrationId, Id>,
}

pub(in crate::checkers) fn check(audit: &Audit<'_>) -> Checked {
    let mut sessions = Sessions::default();
    for entry in &audit.history.ledger {
        let now = entry.state.now.elapsed.0;
        for (step, event) in entry.steps.iter().flat_map(|step| step.events.iter().map(move |event| (step, event))) {
            let violation = |rule: &str, session| {
                let violation = Violation::new(Guarantee::OnTime, format!("{rule}: {event}")).at(entry.at);
                violation.about(Subject::Object(session)).about(Subject::Entry(entry.index))
            };
            match event {
                Event::Session { place, change } => {
                    let is_early = *change == SessionEvent::Expired
                        && sessions.latest_of(place.id).is_some_and(|it| now < it.expires_at);
                    ensure(!is_early, || violation("a session expired before its interval had passed", place.id))?;
                    sessions.change(place.id, *change, step, now);
                }
                Event::WillPublished { message, .. } => {
                    let Some(connection) = sessions.connections.get_mut(&message.id) else { continue };
                    let due = std::mem::replace(&mut connection.will_at, NEVER);
                    ensure(due != NEVER, || {
                        violation("a will was published twice or without a cause", connection.session)
                    })?;
                    ensure(due <= now, || {
                        violation("a will was published before its delay had passed", connection.session)
                    })?;
                }
                _ => {}
            }
        }
    }
    Ok(())
}

impl Sessions {
    fn latest_of(&mut self, session: RegistrationId) -> Option<&mut Connection> {
        self.connections.get_mut(self.latest.get(&session)?)
    }

    fn change(&mut self, session: RegistrationId, change: SessionEvent, step: &Step, now: u64) {
        let applied = if let Cause::Command(applied) = &step.cause { Some(applied) } else { None };
        let command = applied.map(|it| it.command().0);
        if let Some(connection) = self.latest_of(session) {
            connection.change(change, command.as_ref(), now);
        }
        if !matches!(change, SessionEvent::Disconnected | SessionEvent::WillDiscarded) {
            self.latest.remove(&session);
        }
        if let (SessionEvent::Started | SessionEvent::Resumed, Some(applied)) = (change, applied)
            && let Some(Command::Attach(Attach { source: ConsumerSource::Session { expiry_ms, will, .. }, .. })) =
                command
        {
            let will_delay_ms = will.map(|it| it.delay_ms);
            let connection = Connection { session, expiry_ms, will_delay_ms, expires_at: NEVER, will_at: NEVER };
            self.connections.insert(applied.id, connection);
            self.latest.insert(session, applied.id);
        }
    }
}

impl Connection {
    fn change(&mut self, change: SessionEvent, command: Option<&Command<'_>>, now: u64) {
        match change {
            SessionEvent::WillDiscarded => self.will_delay_ms = None,
            SessionEvent::Disconnected => {
                // A DISCONNECT replaces the interval, unless that is 0.
                if let Some(Command::UpdateSession { change: SessionChange::Close { expiry_ms, .. }, .. }) = command
                    && self.expiry_ms != Some(0)
                {
                    self.expiry_ms = *expiry_ms;
                }
                let after = |millis| now.saturating_add(millis).min(NEVER - 1);
                self.expires_at = self.expiry_ms.map_or(NEVER, after);
                self.will_at = self.will_delay_ms.map_or(NEVER, |millis| after(millis).min(self.expires_at));
            }
            SessionEvent::Resumed if now < self.will_at => self.will_at = NEVER,
            // The delay ends with the session.
            SessionEvent::Expired | SessionEvent::Replaced | SessionEvent::Deregistered if self.will_at != NEVER => {
                self.will_at = self.will_at.min(now);
            }
            _ => {}
        }
    }
}
