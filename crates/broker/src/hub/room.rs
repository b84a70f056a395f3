//! Whether there is room for more commands of clients.

use super::{Books, Hub, SessionId};
use crate::outbox::OUTBOX_STOP;
use crate::portions;

impl Hub {
    /// Whether a client reads what it is sent. As long as too much of that waits, nothing is read of it.
    pub fn reads(&self, session: SessionId) -> bool {
        let mut books = self.lock();
        // Deliveries stop at a quarter of that, apart from a large message: whoever reads one slowly goes on sending.
        let stop = OUTBOX_STOP.min(4 * portions::share(books.sessions.len()));
        let session = books.sessions.get_mut(&session);
        let stopped = session.filter(|session| session.out.len() >= stop + session.large());
        stopped.is_none_or(|session| {
            session.stopped = true;
            false
        })
    }

    /// Whether the pending commands leave room for more, and nobody waits for it.
    pub fn has_room(&self) -> bool {
        self.line.try_lock().is_ok() && self.lock().has_room()
    }

    /// Waits for room for another command of a session. Who came first goes first, or the luck of others could keep
    /// somebody waiting for ever. Only that one is woken by each entry: thousands may stand behind it.
    ///
    /// Whoever waits here has to be polled until it is done, for it holds up those behind it.
    pub async fn room(&self) {
        let _first = self.line.lock().await;
        self.room_apart().await;
    }

    /// Waits for room for a request by HTTP. It stands in no line: a WebSocket leaves its look into the inbox as it is
    /// while it answers its client, and nobody may wait for that.
    pub async fn room_apart(&self) {
        loop {
            let made_room = self.made_room.notified();
            if self.lock().has_room() {
                return;
            }
            made_room.await;
        }
    }

    /// There may be room now.
    pub fn makes_room(&self) {
        self.made_room.notify_waiters();
    }
}

impl Books {
    fn has_room(&self) -> bool {
        self.batches.bytes() < self.pending_bytes_max
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::portions::Portions;
    use restante_proto::client::Reply;
    use restante_proto::command::Command;
    use restante_proto::limits;
    use restante_proto::{ClusterId, Name, Origin};
    use restante_state::{BatchVerdict, Effect};

    #[test]
    fn nothing_more_is_read_of_who_reads_nothing_until_that_is_sent() {
        let origin = Origin { incarnation: 1, boot: 1 };
        let hub = Hub::new(origin, Name::new("a").unwrap(), 1 << 20, 1, Portions::default());
        let (session, _) = hub.open_session(ClusterId(1)).unwrap();
        assert!(hub.reads(session));
        hub.reply(session, &Reply::Pong(0), &vec![0; OUTBOX_STOP]);
        assert!(!hub.reads(session));
        assert!(hub.outgoing(session, BytesMut::new()).stopped);
        assert!(hub.reads(session));
    }

    #[test]
    fn one_large_message_that_waits_for_its_reader_stops_nobody_among_many() {
        let origin = Origin { incarnation: 1, boot: 1 };
        let hub = Hub::new(origin, Name::new("a").unwrap(), 1 << 20, 1, Portions::default());
        let (session, _) = hub.open_session(ClusterId(1)).unwrap();
        (0..2000).for_each(|_| drop(hub.open_session(ClusterId(1))));
        let answer = || {
            let room = hub.lock().outboxes.clone().try_acquire_many_owned(limits::CONTENT_BYTES_MAX as u32).ok();
            hub.reply_within(room, session, &Reply::Pong(0), &vec![0; limits::BODY_BYTES_MAX]);
            hub.reads(session)
        };
        assert_eq!([answer(), answer()], [true, false]);
    }

    /// One that has room for two ticks, and has them, each in a batch of its own.
    fn full() -> (Hub, Origin) {
        let mut tick = BytesMut::new();
        Command::Tick.put(&mut tick, &[]);
        let origin = Origin { incarnation: 1, boot: 1 };
        let hub = Hub::new(origin, Name::new("a").unwrap(), 2 * tick.len(), 1, Portions::default());
        (0..2).for_each(|_| hub.tell(&Command::Tick));
        (hub, origin)
    }

    #[tokio::test]
    async fn who_waits_for_room_first_gets_it_first() {
        let (hub, origin) = full();
        let [mut first, mut second] = [(); 2].map(|()| Box::pin(hub.room()));
        assert!(futures::poll!(&mut first).is_pending());
        assert!(futures::poll!(&mut second).is_pending());
        hub.effect(&Effect::Batch { origin, sequence: 1, verdict: BatchVerdict::Applied });
        hub.makes_room();
        assert!(!hub.has_room(), "others wait for it");
        assert!(futures::poll!(&mut second).is_pending());
        assert!(futures::poll!(&mut first).is_ready());
        drop(first);
        assert!(futures::poll!(&mut second).is_ready());
        drop(second);
        assert!(hub.has_room());
    }

    #[tokio::test]
    async fn a_look_that_is_left_half_way_holds_up_nobody() {
        let (hub, origin) = full();
        let mut by_http = Box::pin(hub.room_apart());
        let mut session = Box::pin(hub.room());
        assert!(futures::poll!(&mut by_http).is_pending());
        assert!(futures::poll!(&mut session).is_pending());
        hub.effect(&Effect::Batch { origin, sequence: 1, verdict: BatchVerdict::Applied });
        hub.makes_room();
        assert!(futures::poll!(&mut session).is_ready());
    }
}
