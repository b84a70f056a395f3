//! What waits for one session's socket.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use tokio::sync::{Notify, OwnedSemaphorePermit};

use super::hub::{Hub, SessionId};
use super::peek::Room;
use restante_proto::client::{REPLY_KIND, Reply};
use restante_proto::limits;
use restante_proto::{Number, RegistrationId, SendOutcome, StreamId, frame};

/// Bytes that may wait for one session's socket before nothing more is read from it. Where there are many sessions, it
/// is fewer.
pub(super) const OUTBOX_STOP: usize = 4 << 20;
/// What a larger burst took does not stay: a client may be quiet for long after it, and there are many.
const STAYS_BYTES: usize = 64 << 10;
/// Receipts that one frame tells.
const RECEIPTS_PER_FRAME: usize = 1024;

/// One client's connection.
pub(super) struct Session {
    /// What is to be sent.
    pub out: BytesMut,
    receipts: Option<Receipts>,
    pub wake: Arc<Notify>,
    /// Streams whose receipts go there. One program may send for very many clients.
    pub streams: BTreeSet<StreamId>,
    /// Inboxes that are read over it.
    pub registrations: BTreeSet<RegistrationId>,
    /// Readers that wait for `out` to drain. Over one connection very many may be read.
    pub starved: BTreeSet<RegistrationId>,
    /// What its client says next waits for that, too.
    pub stopped: bool,
    /// The room that was found for what is large in `out`.
    pub room: Vec<OwnedSemaphorePermit>,
    /// The connection ends when `out` is sent.
    pub ending: bool,
}

struct Receipts {
    stream: StreamId,
    first: Number,
    outcomes: Vec<SendOutcome>,
}

/// What waits for a session, for its writer.
pub(super) struct Outgoing {
    pub bytes: BytesMut,
    pub ending: bool,
    /// Readers waited for that.
    pub starved: bool,
    /// So did what its client says next.
    pub stopped: bool,
    /// To be kept until it is sent.
    pub room: Vec<OwnedSemaphorePermit>,
}

impl Session {
    pub fn new(wake: Arc<Notify>) -> Self {
        Self {
            out: BytesMut::new(),
            receipts: None,
            wake,
            streams: BTreeSet::new(),
            registrations: BTreeSet::new(),
            starved: BTreeSet::new(),
            stopped: false,
            room: Vec::new(),
            ending: false,
        }
    }

    /// The receipt of a send. Those of numbers that follow each other share a frame.
    pub fn receipt(&mut self, stream: StreamId, number: Number, outcome: SendOutcome) {
        let follows = self.receipts.as_ref().is_some_and(|r| {
            r.stream == stream
                && r.first.0 + r.outcomes.len() as u64 == number.0
                && r.outcomes.len() < RECEIPTS_PER_FRAME
        });
        if !follows {
            self.flush_receipts();
        }
        let receipts = self.receipts.get_or_insert_with(|| Receipts { stream, first: number, outcomes: Vec::new() });
        receipts.outcomes.push(outcome);
    }

    /// Appends a reply, and a body behind its header.
    pub fn put(&mut self, reply: &Reply, body: &[u8]) {
        self.flush_receipts();
        frame::put(&mut self.out, REPLY_KIND, reply, body);
    }

    /// Appends a reply, and the contents of messages behind its header.
    pub fn put_contents(&mut self, reply: &Reply, contents: &[Bytes]) {
        self.flush_receipts();
        let bytes = contents.iter().map(Bytes::len).sum();
        frame::put_head(&mut self.out, REPLY_KIND, reply, bytes);
        self.out.reserve(bytes);
        contents.iter().for_each(|content| self.out.extend_from_slice(content));
    }

    pub fn flush_receipts(&mut self) {
        if let Some(Receipts { stream, first, outcomes }) = self.receipts.take() {
            frame::put(&mut self.out, REPLY_KIND, &Reply::Receipts { stream, first, outcomes }, &[]);
        }
    }

    /// Bytes in `out` that have room of their own, as many as one message may have.
    pub fn large(&self) -> usize {
        let bytes: usize = self.room.iter().map(OwnedSemaphorePermit::num_permits).sum();
        bytes.min(limits::CONTENT_BYTES_MAX)
    }

    /// Remembers a reader whose deliveries wait until what is there was sent.
    pub fn starve(&mut self, registration: RegistrationId) {
        self.starved.insert(registration);
    }
}

impl Hub {
    /// Takes what is to be sent to a client, and gives `buffer` for what comes next.
    pub fn outgoing(&self, id: SessionId, buffer: BytesMut) -> Outgoing {
        let mut books = self.lock();
        let Some(session) = books.session(id) else {
            return Outgoing { bytes: buffer, ending: true, starved: false, stopped: false, room: Vec::new() };
        };
        session.flush_receipts();
        let mut bytes = std::mem::replace(&mut session.out, buffer);
        if bytes.is_empty() {
            for empty in [&mut bytes, &mut session.out] {
                if empty.capacity() > STAYS_BYTES {
                    *empty = BytesMut::new();
                }
            }
        }
        let ending = session.ending;
        let (stopped, room) = (std::mem::take(&mut session.stopped), std::mem::take(&mut session.room));
        let readers = std::mem::take(&mut session.starved);
        let starved = !readers.is_empty();
        books.ready.extend(readers);
        Outgoing { bytes, ending, starved, stopped, room }
    }

    /// A reply to a session, with contents behind it. It is sent at once.
    pub fn reply(&self, session: SessionId, reply: &Reply, contents: &[u8]) {
        let mut books = self.lock();
        books.reply_with(session, reply, contents);
        books.wake();
    }

    /// Finds room for an answer that may be large. Very many clients may ask for one, and read none of it.
    pub async fn room_to_answer(&self) -> Room {
        let outboxes = self.lock().outboxes.clone();
        outboxes.acquire_many_owned(limits::CONTENT_BYTES_MAX as u32).await.ok()
    }

    /// As [`Self::reply`]. As much of the room as it takes is kept until it is sent.
    pub fn reply_within(&self, room: Room, id: SessionId, reply: &Reply, contents: &[u8]) {
        let mut books = self.lock();
        let before = books.session(id).map_or(0, |session| session.out.len());
        books.reply_with(id, reply, contents);
        if let (Some(session), Some(mut room)) = (books.session(id), room) {
            let bytes = session.out.len() - before;
            session.room.extend(room.split(bytes.min(room.num_permits())));
        }
        books.wake();
    }
}
