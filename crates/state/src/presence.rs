//! Client presence and the events that report its changes.

use super::StateMachine;
use super::apply::EffectSink;
use super::effect::Effect;
use super::registry::Destination;
use restante_proto::Name;
use restante_proto::client::{ClientInfo, PresenceChange, PresenceEvent};

/// A client's server and online status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Presence {
    server: Name,
    online: bool,
}

impl Destination {
    pub fn presence(&self) -> Presence {
        Presence { server: self.current_server().clone(), online: self.inbox.connected_server().is_some() }
    }

    /// The server of the client's connected consumer, or else its assigned server.
    pub fn current_server(&self) -> &Name {
        self.inbox.connected_server().unwrap_or(&self.assigned_server)
    }

    /// The client as shown in listings.
    pub fn info(&self) -> ClientInfo {
        ClientInfo {
            name: self.name.clone(),
            registration: self.id,
            server: self.current_server().clone(),
            online: self.inbox.connected_server().is_some(),
            last_seen: self.last_seen,
            backlog: self.inbox.backlog(),
            backlog_bytes: self.inbox.backlog_bytes(),
            producers: self.own_producers() as u32,
        }
    }
}

impl StateMachine {
    /// Emits an event for each difference from `before`. A client that reconnects on another server is reported as
    /// moved before it is reported as online.
    pub(super) fn emit_presence_changes(&self, key: u32, before: Presence, emit: EffectSink<'_>) {
        let now = self.registry.get(key).presence();
        if before.online && !now.online {
            self.emit_presence(key, PresenceChange::Offline, emit);
        }
        if before.server != now.server {
            self.emit_presence(key, PresenceChange::Moved { from: before.server }, emit);
        }
        if !before.online && now.online {
            self.emit_presence(key, PresenceChange::Online, emit);
        }
    }

    pub(super) fn emit_presence(&self, key: u32, change: PresenceChange, emit: EffectSink<'_>) {
        let client = self.registry.get(key);
        if !client.is_reply_inbox() {
            emit(Effect::Presence(
                client.namespace,
                Box::new(PresenceEvent { index: self.applied, change, client: client.info() }),
            ));
        }
    }
}
