//! MQTT sessions, wills and subscriptions.

use restante_model::{Owner, Role};
use restante_proto::messaging::session::{Replay, Source, Will};
use restante_proto::security::permission::{self, Kind};

use super::Draw;
use crate::checkers::security::logins::log_in;
use crate::history::{Action, CallId, Connect, SessionOptions, SubscribeOptions};
use crate::plan::Feature::{Expiry, Groups, Wills};
use crate::workload::name;

impl Draw<'_> {
    pub(super) fn qos(&mut self) -> u8 {
        self.pick(&[0, 1, 1, 2, 2])
    }

    pub(super) fn publish_qos(&mut self) -> u8 {
        self.pick(if self.plan.mix.relays > 0 { &[0, 0, 0, 1, 2] } else { &[0, 1, 1, 2, 2] })
    }

    pub(super) fn expiry_s(&mut self) -> u32 {
        self.pick(&[0, 1, 2, 4, 7200, 7200, u32::MAX])
    }

    pub(in crate::workload) fn session(&mut self) -> SessionOptions {
        // Takeovers must leave sessions enough time to receive something.
        let ids = (1..=6).map(|n| name(&format!("ann/device{n}")));
        let free = ids.clone().find(|id| self.find(Role::Client, id).is_none_or(|it| it.connected_to().is_none()));
        let kind = self.between(0..=9);
        let is_transient = self.plan.mix.relays > 0 && self.chance(0.9);
        SessionOptions {
            // A bridge has a fixed id.
            is_bridge: kind >= 8,
            client: match kind {
                0 => None,
                1..=3 => Some(self.client()),
                4..=6 => self.any(ids),
                _ => free,
            },
            is_clean: is_transient || self.chance(0.2),
            expiry_s: if is_transient { 0 } else { self.expiry_s() },
            will: self.option(Wills, 0.7, |draw| (draw.will(), draw.plain_message())),
            keep_alive_s: self.pick(&[0, 1, 1, 2, 60]),
            receive_maximum: self.maybe(0.5, |it| it.pick(&[1, 2, 5, u16::MAX])),
            max_packet_bytes: self.maybe(0.15, |it| 60 + it.between(it.plan.payload.clone()) as u32),
        }
    }

    /// Whether `connect` asks for a session with a login or a client id that is not allowed, or for another user's.
    pub(in crate::workload) fn is_refused_session(&self, connect: &Connect) -> bool {
        let Some(session) = &connect.session else { return false };
        let Ok(actor) = log_in(connect, self.model, self.model.now.utc) else { return true };
        let is_allowed = |action| session.client.iter().all(|id| self.model.permits(&actor, action, Kind::Client, id));
        if !(is_allowed(permission::Action::Manage) && is_allowed(permission::Action::Consume)) {
            return session.expiry_s > 0 && !self.model.keeps_sessions(&actor);
        }
        let inbox = session.client.as_ref().and_then(|client| self.model.inbox(actor.namespace, client));
        inbox.and_then(|it| self.model.sessions.get(&it.id)).is_some_and(|it| !Owner::of(&actor).may_use(&it.owner))
    }

    fn will(&mut self) -> Will {
        Will {
            topic: self.published_topic(),
            last_value: self.last_value(),
            ttl_ms: self.option(Expiry, 0.3, Self::millis).unwrap_or(0),
            delay_ms: self.maybe(0.5, Self::millis).unwrap_or(0),
        }
    }

    /// What a client sends at once after its CONNACK, so that filters share a packet and changes overlap.
    pub(in crate::workload) fn first_subscriptions(&mut self, session: &SessionOptions) -> Vec<Action> {
        let inbox = session.client.as_ref().and_then(|client| self.find(Role::Client, client));
        let stored = inbox.and_then(|inbox| self.model.sessions.get(&inbox.id));
        let mut sources: Vec<_> = stored.iter().flat_map(|it| it.subscriptions.keys().cloned()).collect();
        let count = self.pick(if sources.is_empty() { &[1, 2, 2, 4] } else { &[0, 0, 0, 2] });
        self.several(count..=count, |draw| match draw.any(sources.clone()).filter(|_| draw.chance(0.3)) {
            Some(source) if draw.chance(0.5) => Action::Unsubscribe(source),
            known => {
                let source = known.unwrap_or_else(|| draw.session_source());
                sources.push(source.clone());
                Action::Subscribe(source, draw.subscribe_options())
            }
        })
    }

    fn session_source(&mut self) -> Source {
        variant!(self, Source {
            5 => Topics(self.filter()),
            3 * self.on(Groups) => Group {
                name: name(self.pick(&["g", "g", "g", "h"])),
                // Members share a queue only if their filters are equal.
                filter: if self.chance(0.6) { self.swarm.topics[0].clone() } else { self.filter() },
            },
            2 * self.on_queues() => Queue(self.queue()),
        })
    }

    /// A source that `connection` has subscribed to with this probability, or else any.
    pub(super) fn subscribed_source(&mut self, connection: CallId, probability: f64) -> Source {
        let sources = self.calls().take_while(|call| call.id > connection).filter_map(|call| match &call.action {
            Action::Subscribe(source, _) if call.connection == connection => Some(source),
            _ => None,
        });
        self.any(sources).filter(|_| self.chance(probability)).cloned().unwrap_or_else(|| self.session_source())
    }

    pub(super) fn subscribe_options(&mut self) -> SubscribeOptions {
        SubscribeOptions {
            qos: self.qos(),
            no_local: self.chance(0.25),
            retain_as_published: self.chance(0.4),
            replay: variant!(self, Replay { 1 => Never, 1 => IfNew, 2 => Always, }),
            identifier: self.maybe(0.5, |it| it.pick(&[1, 2, 200, (1 << 28) - 1])),
        }
    }
}
