//! Backpressure on incoming commands.

use crate::pool::Account;
use crate::registry::outbox::OUTBOX_PAUSE_BYTES;
use crate::registry::{RegistryState, SessionId, SessionRegistry};

impl SessionRegistry {
    /// Whether the client is draining its outbox. If not, marks its reads as paused.
    pub fn is_keeping_up(&self, session: SessionId) -> bool {
        let mut registry = self.lock();
        let stop = registry.outbox_pause_bytes();
        let session = registry.sessions.get_mut(&session);
        let stopped = session.filter(|session| session.bytes() >= stop + session.reserved_bytes());
        stopped.is_none_or(|session| {
            session.reads_paused = true;
            false
        })
    }

    /// Whether the pending bytes are below their limit and no session is queued for capacity.
    pub fn has_capacity(&self) -> bool {
        self.capacity_turns.is_idle() && self.lock().has_capacity()
    }

    /// Waits for capacity in turn with other namespaces and users, and in FIFO order within `account`. No session
    /// starves, and each applied entry wakes only one of them.
    ///
    /// The future must be polled to completion or dropped, because it blocks the waiters behind it.
    pub async fn wait_for_capacity(&self, account: Account) {
        // Boxed, so that idle connections do not pay for the size of this future.
        let _turn = Box::pin(self.capacity_turns.take(account)).await;
        let _first = self.capacity_queue.lock().await;
        loop {
            let freed = self.capacity_freed.notified();
            if self.lock().has_capacity() {
                return;
            }
            freed.await;
        }
    }

    /// Wakes the tasks that wait for capacity.
    pub fn notify_capacity(&self) {
        self.capacity_freed.notify_waiters();
    }
}

impl RegistryState {
    /// The size of an outbox at which its session's reads pause. Deliveries stop at a quarter of this, not counting one
    /// large message, so a slow consumer can still send.
    pub fn outbox_pause_bytes(&self) -> usize {
        OUTBOX_PAUSE_BYTES.min(4 * self.batch_limits.outbox_share(self.sessions.len()))
    }

    pub fn has_capacity(&self) -> bool {
        self.batcher.bytes() < self.pending_bytes_max
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use restante_proto::request::command::Command;
    use restante_proto::wire::client::Reply;
    use restante_proto::{ClusterId, Name, Origin, limits};
    use restante_state::{BatchOutcome, Effect};

    use super::*;
    use crate::config::batch_limits::BatchLimits;
    use crate::registry::author::Author;

    #[test]
    fn reads_pause_until_a_full_outbox_drains() {
        let origin = Origin { replica_id: 1, boot: 1 };
        let registry = SessionRegistry::new(origin, Name::new("a").unwrap(), 1 << 20, 1, BatchLimits::default());
        let (session, _) = registry.open_session(ClusterId(1), Author::SERVER).unwrap();
        assert!(registry.is_keeping_up(session));
        registry.lock().push(session, Reply::Pong(0), vec![vec![0; OUTBOX_PAUSE_BYTES].into()], None);
        assert!(!registry.is_keeping_up(session));
        assert!(registry.lock().drain(session).reads_paused);
        assert!(registry.is_keeping_up(session));
    }

    #[test]
    fn one_large_message_does_not_pause_reads() {
        let origin = Origin { replica_id: 1, boot: 1 };
        let registry = SessionRegistry::new(origin, Name::new("a").unwrap(), 1 << 20, 1, BatchLimits::default());
        let (session, _) = registry.open_session(ClusterId(1), Author::SERVER).unwrap();
        (0..2000).for_each(|_| drop(registry.open_session(ClusterId(1), Author::SERVER)));
        let answer = || {
            let permit = registry.lock().outbox_pool.try_acquire(&Default::default(), limits::CONTENT_BYTES_MAX);
            registry.lock().push(session, Reply::Pong(0), vec![vec![0; limits::PAYLOAD_BYTES_MAX].into()], permit);
            registry.is_keeping_up(session)
        };
        assert_eq!([answer(), answer()], [true, false]);
    }

    /// A registry at its limit of two ticks, each in its own batch.
    fn full() -> (SessionRegistry, Origin) {
        let mut tick = BytesMut::new();
        Command::Tick.put(&mut tick, &[]);
        let origin = Origin { replica_id: 1, boot: 1 };
        let registry = SessionRegistry::new(origin, Name::new("a").unwrap(), 2 * tick.len(), 1, BatchLimits::default());
        (0..2).for_each(|_| registry.propose_and_forget(Author::SERVER, &Command::Tick));
        (registry, origin)
    }

    #[tokio::test]
    async fn capacity_is_granted_in_fifo_order() {
        let (registry, origin) = full();
        let [mut first, mut second] = [(); 2].map(|()| Box::pin(registry.wait_for_capacity(Author::SERVER.account())));
        assert!(futures::poll!(&mut first).is_pending());
        assert!(futures::poll!(&mut second).is_pending());
        registry.lock().effect(&Effect::Batch { origin, sequence: 1, outcome: BatchOutcome::Applied });
        registry.notify_capacity();
        assert!(!registry.has_capacity(), "other sessions are queued");
        assert!(futures::poll!(&mut second).is_pending());
        assert!(futures::poll!(&mut first).is_ready());
        drop(first);
        assert!(futures::poll!(&mut second).is_ready());
        drop(second);
        assert!(registry.has_capacity());
    }
}
