//! Records which session receives the results of each producer and request.

use crate::registry::author::{ProducerKey, RequestKey};
use crate::registry::{RegistryState, Route, SessionId, Waiter};

impl RegistryState {
    /// Routes a producer's publish acks to a session. The newer session wins, because an older one may still be reading
    /// frames sent before the client reconnected.
    pub fn route_producer(&mut self, producer: ProducerKey, id: SessionId) {
        self.sessionless.abandon_sends(producer);
        let known = self.producers.get(&producer).map(|route| route.session);
        if known.is_some_and(|known| known > id && self.sessions.contains_key(&known)) {
            return;
        }
        // The open batch may be full, in which case the send goes into the next one.
        let route = Route { session: id, last: self.batcher.next_sequence() + 1 };
        self.producers.insert(producer, route);
        if known != Some(id)
            && let Some(session) = self.sessions.get_mut(&id)
        {
            session.producers.insert(producer.1);
        }
    }

    /// Routes the answer to a request to a session. The newer session wins.
    pub fn route_request(&mut self, request: RequestKey, id: SessionId) {
        if let Some(Waiter::Session(known)) = self.waiters.get(&request)
            && *known > id
            && self.sessions.contains_key(known)
        {
            return;
        }
        self.waiters.insert(request, Waiter::Session(id));
    }

    /// Drops the routes of closed producers whose sends were all applied before batch `sequence`.
    pub fn forget_closed(&mut self, sequence: u64) {
        let Self { closed, producers, sessions, .. } = self;
        closed.retain(|producer| match producers.get(producer) {
            Some(route) if route.last < sequence => {
                if let Some(session) = sessions.get_mut(&route.session) {
                    session.producers.remove(&producer.1);
                }
                producers.remove(producer);
                false
            }
            route => route.is_some(),
        });
    }
}
