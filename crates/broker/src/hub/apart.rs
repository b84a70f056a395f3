//! Who waits at this server without a session: requests by HTTP, for what becomes of a send, and for an inbox to change.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use tokio::sync::{Notify, oneshot};

use super::super::clients::Outgoing;
use super::super::follow::SendId;
use super::own_streams::{Begin, OwnStreams};
use super::{Books, Hub, Waiter};
use restante_proto::client::SendFailure;
use restante_proto::command::Command;
use restante_proto::{Name, Nonce, Number, Refusal, RegistrationId, SendOutcome, StreamId};
use restante_state::{Answer, PostOffice};

/// What became of a send.
pub(crate) type SendResult = Result<SendOutcome, SendFailure>;

/// Somebody who waits for what becomes of a send, and the sequence of the batch that it is in.
type Waiting = (u64, oneshot::Sender<SendResult>);

/// See the module.
#[derive(Debug)]
pub(crate) struct Apart {
    /// By stream and number, each with the sequence of the batch that its send is in: a batch is applied once, and what
    /// applying it tells comes in the order of its commands.
    sends: BTreeMap<(StreamId, Number), VecDeque<Waiting>>,
    /// Those who wait for an inbox to change, by registration; and those who wait for delivered receipts, by stream. No
    /// two things have the same id.
    inboxes: BTreeMap<RegistrationId, Watched>,
    /// The streams of senders that have none.
    pub streams: OwnStreams,
    /// Streams that nobody wants any more, by the nonces that they are opened by: whose they are, and the nonce to close them with.
    pub abandoned: BTreeMap<Nonce, (Name, Nonce)>,
    /// Requests under way.
    pub requests: usize,
}

#[derive(Debug, Default)]
struct Watched {
    wake: Arc<Notify>,
    watchers: usize,
}

impl Apart {
    pub fn new(streams: usize) -> Self {
        Self {
            sends: BTreeMap::new(),
            inboxes: BTreeMap::new(),
            streams: OwnStreams::new(streams),
            abandoned: BTreeMap::new(),
            requests: 0,
        }
    }

    /// A send was put into the batch of this sequence; tells what becomes of it.
    pub fn sending(&mut self, stream: StreamId, number: Number, sequence: u64) -> oneshot::Receiver<SendResult> {
        let (tell, told) = oneshot::channel();
        self.sends.entry((stream, number)).or_default().push_back((sequence, tell));
        told
    }

    /// A send of the batch of that sequence was judged.
    pub fn sent(&mut self, sequence: u64, stream: StreamId, number: Number, result: &SendResult) {
        let Some(waiting) = self.sends.get_mut(&(stream, number)) else { return };
        if waiting.front().is_some_and(|(at, _)| *at == sequence)
            && let Some((_, tell)) = waiting.pop_front()
        {
            // Whoever asked may have given up.
            let _ = tell.send(result.clone());
        }
        if waiting.is_empty() {
            self.sends.remove(&(stream, number));
        }
    }

    /// Tells nobody any more what becomes of sends on this stream: a session sends on it, and their answers could be
    /// taken for each other.
    pub fn give_up(&mut self, stream: StreamId) {
        let numbers = (stream, Number(0))..=(stream, Number(u64::MAX));
        let given_up: Vec<_> = self.sends.range(numbers).map(|(key, _)| *key).collect();
        given_up.iter().for_each(|key| drop(self.sends.remove(key)));
    }

    /// Wakes whoever waits for the inbox to change, or for delivered receipts of the stream, until [`Self::unwatch`].
    pub fn watch(&mut self, registration: RegistrationId) -> Arc<Notify> {
        let watched = self.inboxes.entry(registration).or_default();
        watched.watchers += 1;
        watched.wake.clone()
    }

    pub fn unwatch(&mut self, registration: RegistrationId) {
        if let Some(watched) = self.inboxes.get_mut(&registration) {
            watched.watchers -= 1;
            if watched.watchers == 0 {
                self.inboxes.remove(&registration);
            }
        }
    }

    /// The inbox changed, or a receipt came.
    pub fn wake(&self, registration: RegistrationId) {
        if let Some(watched) = self.inboxes.get(&registration) {
            watched.wake.notify_waiters();
        }
    }

    /// Sends whose outcome somebody waits for.
    pub fn waiting_sends(&self) -> usize {
        self.sends.len()
    }

    /// Inboxes that somebody waits for.
    pub fn watched(&self) -> usize {
        self.inboxes.len()
    }

    /// Whoever waits for an inbox is to look again.
    pub fn wake_all(&self) {
        self.inboxes.values().for_each(|watched| watched.wake.notify_waiters());
    }

    /// The state was replaced by a snapshot: what the batches up to `applied` brought is not told any more. Of the server's
    /// own streams it can be looked up, since every number has one content; of others nobody here knows.
    pub fn installed(&mut self, applied: u64, office: &PostOffice) {
        for (stream, numbers) in self.streams.unanswered() {
            let all_known = numbers.iter().all(|number| office.outcome(stream, *number).is_some());
            for number in numbers {
                if let Some(outcome) = office.outcome(stream, number) {
                    self.streams.answered(stream, number);
                    for (_, tell) in self.sends.remove(&(stream, number)).into_iter().flatten() {
                        let _ = tell.send(Ok(outcome));
                    }
                }
            }
            // A number without an outcome is on its way, or was not taken. That one never has any, nor have those behind it: if they are
            // as many as may be on their way, the stream would be full for good. The next send opens another one.
            let open = office.stream_owner(stream);
            if (!all_known || open.is_none())
                && let Some(nonce) = self.streams.dropped(stream)
                && let Some(open) = open
            {
                // It counts among its sender's until it is closed, which is done behind what is on its way.
                self.abandoned.insert(nonce, (open.name, nonce));
            }
        }
        self.sends.retain(|_, waiting| {
            waiting.retain(|(sequence, _)| *sequence > applied);
            !waiting.is_empty()
        });
        self.wake_all();
    }
}

/// What comes of a send on one of the server's own streams.
pub(crate) enum OwnSend {
    /// It is on its way.
    Sent(SendId, oneshot::Receiver<SendResult>),
    /// The stream has to be open first.
    Opening(oneshot::Receiver<Result<(), Refusal>>),
    /// There is no room before others are answered.
    Full,
}

impl Hub {
    /// Sends for somebody without a session, on a stream of theirs. `None` while a session sends on it.
    pub fn send_apart(&self, send: &Command<'_>, content: &[u8]) -> Option<oneshot::Receiver<SendResult>> {
        let (Command::Send { stream, number, .. } | Command::Post { stream, number, .. }) = send else { return None };
        let mut books = self.lock();
        if books.streams.get(stream).is_some_and(|route| books.sessions.contains_key(&route.session)) {
            return None;
        }
        let sequence = books.batches.push_content(send, content);
        let told = books.apart.sending(*stream, *number, sequence);
        drop(books);
        self.forward.notify_one();
        Some(told)
    }

    /// Sends for somebody who has no stream, on the one that this server has for them, of whose sends `window` may be on
    /// their way. `nonces` are used if a stream is opened and another one closed.
    pub fn send_for(&self, sender: &Name, outgoing: &Outgoing, window: u64, nonces: [Nonce; 2]) -> OwnSend {
        let mut books = self.lock();
        let sent = match books.apart.streams.begin(sender, window, nonces[0]) {
            Begin::Number { stream, number, confirmed } => {
                let send = outgoing.command(stream, number, confirmed);
                let sequence = books.batches.push_content(&send, &outgoing.content);
                OwnSend::Sent(SendId(stream, number), books.apart.sending(stream, number, sequence))
            }
            Begin::Open { nonce, instead_of, opened } => {
                if let Some(stream) = instead_of {
                    books.batches.push(&Command::CloseStream { nonce: nonces[1], stream });
                }
                books.nonces.insert(nonce, Waiter::Sender(sender.clone()));
                books.batches.push(&Command::OpenStream { nonce, name: sender });
                OwnSend::Opening(opened)
            }
            Begin::Opening(opened) => OwnSend::Opening(opened),
            Begin::Full => OwnSend::Full,
        };
        drop(books);
        self.forward.notify_one();
        sent
    }

    /// Whoever asked for a stream waits no more: if it opens, or has opened, it is closed again.
    pub fn close_once_opened(&self, sender: &Name, nonce: Nonce, closing: Nonce) {
        let mut books = self.lock();
        let is_under_way = books.nonces.remove(&nonce).is_some();
        books.apart.abandoned.insert(nonce, (sender.clone(), closing));
        // The answer has come and was not heard, or a snapshot has hidden it. Asked for again, it is the same stream.
        if !is_under_way {
            books.batches.push(&Command::OpenStream { nonce, name: sender });
        }
        drop(books);
        self.forward.notify_one();
    }

    /// Requests under way of those that have no session.
    pub fn requests(&self) -> usize {
        self.lock().apart.requests
    }
}

impl Books {
    /// Nobody waits for this answer. If it is a stream that was asked for, it is closed.
    pub(super) fn opened_for_nobody(&mut self, nonce: Nonce, answer: &Answer) {
        if let Some((_, nonce)) = self.apart.abandoned.remove(&nonce)
            && let Answer::StreamOpened { stream, .. } = answer
        {
            self.batches.push(&Command::CloseStream { nonce, stream: *stream });
        }
    }

    /// A send of this server's batch was judged: whoever has no session and waits for it is told.
    pub(super) fn sent_apart(&mut self, stream: StreamId, number: Number, result: &SendResult) {
        self.apart.sent(self.applying, stream, number, result);
        self.apart.streams.answered(stream, number);
        if let Err(failure) = result {
            // A number was not taken, and those behind it will not be: the next send has another stream. This one counts among its
            // sender's until it is closed.
            let dropped = self.apart.streams.dropped(stream);
            if let Some(nonce) = dropped.filter(|_| *failure != SendFailure::StreamClosed) {
                self.batches.push(&Command::CloseStream { nonce, stream });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use restante_proto::batch::{Batch, BatchHeader, encode_entry};
    use restante_proto::{Id, Origin, Position, Time};

    const AT: (StreamId, Number) = (Id(1), Number(1));

    fn accepted(position: u64) -> SendResult {
        Ok(SendOutcome::Accepted(Position(position)))
    }

    #[test]
    fn each_send_is_told_its_own_answer() {
        let mut apart = Apart::new(1);
        let mut first = apart.sending(AT.0, AT.1, 3);
        let mut other = apart.sending(AT.0, AT.1, 4);
        let mut again = apart.sending(AT.0, AT.1, 4);
        apart.sent(2, AT.0, AT.1, &accepted(9));
        assert!(first.try_recv().is_err(), "that was another copy's");
        apart.sent(3, AT.0, AT.1, &accepted(1));
        apart.sent(4, AT.0, AT.1, &Err(SendFailure::OtherContent));
        apart.sent(4, AT.0, AT.1, &accepted(1));
        assert_eq!(first.try_recv(), Ok(accepted(1)));
        assert_eq!(other.try_recv(), Ok(Err(SendFailure::OtherContent)));
        assert_eq!(again.try_recv(), Ok(accepted(1)));
        assert!(apart.sends.is_empty());
    }

    #[test]
    fn what_a_snapshot_hid_is_unknown_and_the_rest_is_still_told() {
        let mut apart = Apart::new(1);
        let mut hidden = apart.sending(AT.0, AT.1, 3);
        let mut still = apart.sending(AT.0, AT.1, 4);
        apart.installed(3, &PostOffice::new());
        assert!(matches!(hidden.try_recv(), Err(oneshot::error::TryRecvError::Closed)));
        apart.sent(4, AT.0, AT.1, &accepted(1));
        assert_eq!(still.try_recv(), Ok(accepted(1)));
        let mut given_up = apart.sending(AT.0, AT.1, 5);
        apart.give_up(Id(1));
        assert!(matches!(given_up.try_recv(), Err(oneshot::error::TryRecvError::Closed)));
    }

    #[test]
    fn a_stream_whose_numbers_were_not_taken_behind_a_snapshot_makes_way_for_another() {
        let mut frames = BytesMut::new();
        Command::Register { nonce: 1, name: "alice", home: "a" }.put(&mut frames, b"");
        Command::OpenStream { nonce: 2, name: "alice" }.put(&mut frames, b"");
        let origin = Origin { incarnation: 1, boot: 1 };
        let header = BatchHeader { origin, sequence: 1, bytes: frames.len() as u32, commands: 2 };
        let entry = encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]);
        let mut office = PostOffice::new();
        office.apply_entry(1, &entry, &mut |_| {}).expect("a good entry");
        let stream = Id::at(1, 1);
        assert!(office.stream_owner(stream).is_some());
        let (mut apart, alice) = (Apart::new(1), Name::new("alice").expect("a name"));
        let begin = |apart: &mut Apart| apart.streams.begin(&alice, 1, 2);
        assert!(matches!(begin(&mut apart), Begin::Open { .. }));
        apart.streams.opened(&alice, 2, Ok(stream));
        assert!(matches!(begin(&mut apart), Begin::Number { .. }));
        assert!(matches!(begin(&mut apart), Begin::Full));
        apart.installed(1, &office);
        assert!(matches!(begin(&mut apart), Begin::Open { .. }));
        assert_eq!(apart.abandoned, BTreeMap::from([(2, (alice.clone(), 2))]), "it is closed");
    }

    #[test]
    fn nobody_is_remembered_who_waits_no_more() {
        let mut apart = Apart::new(1);
        let wakes = [apart.watch(Id(1)), apart.watch(Id(1))];
        assert!(Arc::ptr_eq(&wakes[0], &wakes[1]));
        apart.unwatch(Id(1));
        assert_eq!(apart.inboxes.len(), 1);
        apart.unwatch(Id(1));
        assert!(apart.inboxes.is_empty());
    }
}
