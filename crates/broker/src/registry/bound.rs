//! The sessions that hold a replicated connection.
//!
//! The client of such a session cannot resume elsewhere, and may not resend what it has published. So the session waits
//! through an election unless another server is better, and may finish its input when it is redirected.

use std::time::Duration;

use restante_proto::request::operation::Operation;
use restante_proto::routing::{ConnectionId, RoutingChange, RoutingError};
use restante_proto::security::auth::Actor;
use restante_proto::wire::client::Reply;
use restante_proto::{ErrorCode, NamespaceId};
use restante_runtime::Instant;

use crate::random::new_request_id;
use crate::registry::author::Author;
use crate::registry::{RegistryState, SessionId};

/// How long connections wait for a leader while no better server is known. One may exist that this server does not hear of.
const OUTAGE_MAX: Duration = Duration::from_secs(10);

impl RegistryState {
    /// Gives a new connection to the session `id`. If that has closed meanwhile, the next sweep finds the connection.
    pub(super) fn on_connection_opened(&mut self, id: SessionId, connection: ConnectionId) {
        if let Some(session) = self.sessions.get_mut(&id) {
            session.connection = Some(connection);
            self.connections.insert(connection, id);
        }
    }

    pub(super) fn on_connection_ended(&mut self, connection: ConnectionId) {
        let Some(id) = self.connections.remove(&connection) else { return };
        // A client that is told of the end of a consumer does not restore it when it reconnects.
        let consumers = self.sessions.get(&id).map(|session| Vec::from_iter(session.consumers.keys().copied()));
        consumers.into_iter().flatten().for_each(|key| self.remove_consumer(key));
        self.redirect_session(id, &RoutingError::ConnectionEnded.into());
    }

    /// Whether a session on this server holds `connection`.
    pub fn holds(&self, connection: ConnectionId) -> bool {
        self.connections.contains_key(&connection)
    }

    /// Whether any session on this server holds a connection.
    pub fn holds_any(&self) -> bool {
        !self.connections.is_empty()
    }

    /// Proposes the end of a connection as the server, because its user may be gone. Returns the batch.
    pub fn close_connection(&mut self, namespace: NamespaceId, connection: ConnectionId) -> u64 {
        self.connections.remove(&connection);
        let change = Box::new(RoutingChange::CloseConnection(connection));
        let close = Operation::Routing { connection: None, change }.command(new_request_id());
        self.batcher.push_as(&Author::new(&Actor { namespace, subject: None }), &close)
    }

    /// Tells the sessions that this server has stopped serving clients.
    pub(super) fn stop_serving(&mut self, reason: &ErrorCode) {
        for (id, connection) in Vec::from_iter(self.sessions.iter().map(|(id, session)| (*id, session.connection))) {
            match connection {
                None => self.redirect_session(id, reason),
                Some(_) if *reason == ErrorCode::NoLeader => {}
                Some(_) => self.reply(id, Reply::Redirect { reason: reason.clone() }),
            }
        }
    }

    /// Ends the sessions that wait for this server to resume, once it `is_outranked` or after [`OUTAGE_MAX`]. The handshakes of
    /// AMQP and MQTT stop waiting on the same verdict.
    pub(super) fn limit_outage(&mut self, now: Instant, is_outranked: bool) {
        let is_outage = self.unavailable == Some(ErrorCode::NoLeader);
        self.outage_since = is_outage.then(|| self.outage_since.unwrap_or(now));
        if self.outage_since.is_some_and(|since| is_outranked || now >= since + OUTAGE_MAX) {
            self.end_bound_sessions(&ErrorCode::NoLeader);
        }
    }

    /// Ends the sessions that hold connections, without letting them finish.
    pub fn end_bound_sessions(&mut self, reason: &ErrorCode) {
        for id in Vec::from_iter(self.connections.values().copied()) {
            if self.sessions.get(&id).is_some_and(|session| !session.ending) {
                self.redirect_session(id, reason);
            }
        }
        self.wake();
    }
}
