//! Waiters of sessionless requests: for the outcome of a send, or for a change to a log.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use restante_proto::client::{OutcomeRun, SendFailure};
use restante_proto::command::Command;
use restante_proto::{ErrorCode, Id, RequestId, SendOutcome, Sequence};
use restante_state::{Response, StateMachine};
use tokio::sync::{Notify, oneshot};

use crate::message::{OutgoingMessage, first_send};
use crate::registry::author::{Author, ProducerKey, RequestKey};
use crate::registry::producer_pool::{PooledSender, ProducerPool, Reservation};
use crate::registry::{RegistryState, SessionRegistry, Waiter};
use crate::trace::SendId;

/// The state machine's result for one send, with whether it was a duplicate.
pub(crate) type SendResult = Result<(SendOutcome, bool), SendFailure>;

/// The batch that holds a send, and the caller waiting for its result.
type SendWaiter = (u64, oneshot::Sender<SendResult>);

/// Everything that sessionless requests are waiting for.
#[derive(Debug)]
pub(crate) struct SessionlessWaiters {
    /// Waiters by producer and sequence, in submission order. A batch is applied once and its effects follow command
    /// order, so each result matches the first waiter.
    sends: BTreeMap<(ProducerKey, Sequence), VecDeque<SendWaiter>>,
    /// Watchers of an inbox, a queue or a topic's log by its id, and of delivery receipts by producer id. No two of
    /// these have the same id.
    watched: BTreeMap<Id, Watched>,
    /// How many messages the receives in progress have asked for, by queue id.
    pub receiving: BTreeMap<Id, u64>,
    /// Producers for senders that do not manage their own.
    pub producers: ProducerPool,
    /// Producers to close as soon as they open, by the request that opens them: the sender and the request id for
    /// the close.
    pub abandoned: BTreeMap<RequestKey, (PooledSender, RequestId)>,
    /// Number of requests in progress.
    pub requests: usize,
}

#[derive(Debug, Default)]
struct Watched {
    wake: Arc<Notify>,
    watchers: usize,
}

impl SessionlessWaiters {
    pub fn new(producers: usize) -> Self {
        Self {
            sends: BTreeMap::new(),
            watched: BTreeMap::new(),
            receiving: BTreeMap::new(),
            producers: ProducerPool::new(producers),
            abandoned: BTreeMap::new(),
            requests: 0,
        }
    }

    /// Registers a waiter for a send in batch `batch`.
    pub fn track_send(
        &mut self,
        producer: ProducerKey,
        sequence: Sequence,
        batch: u64,
    ) -> oneshot::Receiver<SendResult> {
        let (tx, rx) = oneshot::channel();
        self.sends.entry((producer, sequence)).or_default().push_back((batch, tx));
        rx
    }

    /// Reports the result of a send in batch `batch`.
    pub fn sent(&mut self, batch: u64, producer: ProducerKey, sequence: Sequence, result: &SendResult) {
        let Some(waiters) = self.sends.get_mut(&(producer, sequence)) else { return };
        if waiters.front().is_some_and(|(at, _)| *at == batch)
            && let Some((_, tx)) = waiters.pop_front()
        {
            // The caller may have timed out.
            let _ = tx.send(result.clone());
        }
        if waiters.is_empty() {
            self.sends.remove(&(producer, sequence));
        }
    }

    /// Reports the outcomes of a run in batch `batch`. Takes one lookup if no request waits for them.
    pub fn run_sent(&mut self, batch: u64, producer: ProducerKey, first: Sequence, outcomes: OutcomeRun) {
        let sequences = (producer, first)..(producer, Sequence(first.0.saturating_add(outcomes.count.into())));
        if self.sends.range(sequences).next().is_some() {
            for (sequence, outcome) in (first.0..).zip(outcomes.iter()) {
                self.sent(batch, producer, Sequence(sequence), &Ok((outcome, false)));
            }
        }
    }

    /// Drops all waiters of a producer that a native session has taken over, because their results could be confused.
    pub fn abandon_sends(&mut self, producer: ProducerKey) {
        let sequences = (producer, Sequence(0))..=(producer, Sequence(u64::MAX));
        let given_up: Vec<_> = self.sends.range(sequences).map(|(key, _)| *key).collect();
        given_up.iter().for_each(|key| drop(self.sends.remove(key)));
    }

    /// Returns a notifier for changes to a log, or for a producer's delivery receipts. Pair with [`Self::unwatch`].
    pub fn watch(&mut self, id: Id) -> Arc<Notify> {
        let watched = self.watched.entry(id).or_default();
        watched.watchers += 1;
        watched.wake.clone()
    }

    pub fn unwatch(&mut self, id: Id) {
        if let Some(watched) = self.watched.get_mut(&id) {
            watched.watchers -= 1;
            if watched.watchers == 0 {
                self.watched.remove(&id);
            }
        }
    }

    /// Wakes the watchers of a log or producer.
    pub fn wake(&self, id: Id) {
        if let Some(watched) = self.watched.get(&id) {
            watched.wake.notify_waiters();
        }
    }

    pub fn pending_sends(&self) -> usize {
        self.sends.len()
    }

    pub fn watched(&self) -> usize {
        self.watched.len() + self.receiving.len()
    }

    /// Wakes all watchers.
    pub fn wake_all(&self) {
        self.watched.values().for_each(|watched| watched.wake.notify_waiters());
    }

    /// Handles a snapshot that covers batches up to `applied`. Outcomes on pooled producers can be looked up in the
    /// state, because each sequence number has one content. All others become unknown.
    pub fn on_snapshot_installed(&mut self, applied: u64, state: &StateMachine) {
        for (key @ (principal, producer), sequences) in self.producers.unanswered() {
            let all_known = sequences.iter().all(|sequence| state.outcome(producer, *sequence).is_some());
            for sequence in sequences {
                if let Some(outcome) = state.outcome(producer, sequence) {
                    self.producers.answered(producer, sequence);
                    for (_, tx) in self.sends.remove(&(key, sequence)).into_iter().flatten() {
                        let _ = tx.send(Ok((outcome, false)));
                    }
                }
            }
            // A sequence without an outcome is in flight or was not stored. In the latter case it and its successors
            // never get one, and the producer could stay full forever, so replace it.
            let is_open = state.producer(producer).is_some();
            if (!all_known || !is_open)
                && let Some((sender, request_id)) = self.producers.remove(producer)
                && is_open
            {
                // The producer counts against the sender's quota, so close it after the sends in flight.
                self.abandoned.insert((principal, request_id), (sender, request_id));
            }
        }
        self.sends.retain(|_, waiters| {
            waiters.retain(|(batch, _)| *batch > applied);
            !waiters.is_empty()
        });
        self.wake_all();
    }
}

/// The result of trying to send on a pooled producer.
pub(crate) enum PooledSend {
    /// The send was submitted.
    Sent(SendId, oneshot::Receiver<SendResult>),
    /// The producer must open first.
    Opening(oneshot::Receiver<Result<(), ErrorCode>>),
    /// The producer is full until its other sends complete.
    Full,
}

impl SessionRegistry {
    /// Submits the command that sends `messages` on the caller's own producer, and returns a receiver for the result of
    /// each. Returns `None` while a native session uses that producer.
    pub fn send_sessionless(
        &self,
        author: &Author,
        send: &Command<'_>,
        messages: &[OutgoingMessage],
    ) -> Option<Vec<oneshot::Receiver<SendResult>>> {
        let (producer, first) = first_send(send)?;
        let producer = (author.principal(), producer);
        let mut registry = self.lock();
        if registry.producers.get(&producer).is_some_and(|route| registry.sessions.contains_key(&route.session)) {
            return None;
        }
        let batch = registry.batcher.push_contents(author, send, messages.iter().map(|message| &message.content[..]));
        let track = |index| registry.sessionless.track_send(producer, Sequence(first.0.saturating_add(index)), batch);
        let results = (0..messages.len() as u64).map(track).collect();
        drop(registry);
        self.forward.notify_one();
        Some(results)
    }

    /// Submits a send on the pooled producer of `sender`. `request_ids` are used if a producer must be opened and
    /// another evicted.
    pub fn send_pooled(
        &self,
        sender: &PooledSender,
        message: &OutgoingMessage,
        max_in_flight: u64,
        request_ids: [RequestId; 2],
    ) -> PooledSend {
        let (mut registry, author) = (self.lock(), &sender.author);
        let sent = match registry.sessionless.producers.reserve(sender, max_in_flight, request_ids[0]) {
            Reservation::Sequence { producer, sequence, confirmed } => {
                let send = message.command(producer, sequence, confirmed);
                let batch = registry.batcher.push_contents(author, &send, [&message.content[..]]);
                let result = registry.sessionless.track_send((author.principal(), producer), sequence, batch);
                PooledSend::Sent(SendId(producer, sequence), result)
            }
            Reservation::Open { request_id, evicted, opened } => {
                if let Some((owner, producer)) = evicted {
                    registry.batcher.push_as(&owner, &Command::CloseProducer { request_id: request_ids[1], producer });
                }
                registry.waiters.insert((author.principal(), request_id), Waiter::PooledProducer(sender.clone()));
                registry.batcher.push_as(&sender.author, &Command::OpenProducer { request_id, name: &sender.name });
                PooledSend::Opening(opened)
            }
            Reservation::Opening(opened) => PooledSend::Opening(opened),
            Reservation::Full => PooledSend::Full,
        };
        drop(registry);
        self.forward.notify_one();
        sent
    }

    /// Closes the producer opened by `request_id`, whether it is already open or opens later.
    pub fn close_once_opened(&self, sender: &PooledSender, request_id: RequestId, closing: RequestId) {
        let mut registry = self.lock();
        let request = (sender.author.principal(), request_id);
        let is_pending = registry.waiters.remove(&request).is_some();
        registry.sessionless.abandoned.insert(request, (sender.clone(), closing));
        // The answer was missed or hidden by a snapshot. Repeating the open returns the same producer.
        if !is_pending {
            registry.batcher.push_as(&sender.author, &Command::OpenProducer { request_id, name: &sender.name });
        }
        drop(registry);
        self.forward.notify_one();
    }

    /// Number of sessionless requests in progress.
    pub fn requests(&self) -> usize {
        self.lock().sessionless.requests
    }
}

impl RegistryState {
    /// Handles an answer without a waiter: closes the producer if it was abandoned.
    pub(crate) fn on_unclaimed_answer(&mut self, request: RequestKey, answer: &Response) {
        if let Some((sender, request_id)) = self.sessionless.abandoned.remove(&request)
            && let Response::ProducerOpened { producer, .. } = answer
        {
            self.batcher.push_as(&sender.author, &Command::CloseProducer { request_id, producer: *producer });
        }
    }

    /// Reports the result of `count` sends in one of this server's batches to their sessionless waiters.
    pub(crate) fn on_sessionless_sent(
        &mut self,
        producer: ProducerKey,
        sequence: Sequence,
        count: u32,
        result: &SendResult,
    ) {
        // Pooled producers send no runs.
        if let (Ok((first, _)), 2..) = (result, count) {
            return self.sessionless.run_sent(self.applying, producer, sequence, OutcomeRun { first: *first, count });
        }
        self.sessionless.sent(self.applying, producer, sequence, result);
        if !self.sessionless.producers.contains(producer) {
            return;
        }
        let (_, producer) = producer;
        self.sessionless.producers.answered(producer, sequence);
        if let Err(failure) = result {
            // The sequence was not stored, so later ones would fail with a gap. Replace the producer, and close it to
            // free the sender's quota.
            let dropped = self.sessionless.producers.remove(producer);
            if let Some((sender, request_id)) = dropped.filter(|_| *failure != SendFailure::ProducerClosed) {
                self.batcher.push_as(&sender.author, &Command::CloseProducer { request_id, producer });
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use restante_proto::batch::{Batch, BatchHeader, encode_entry};
    use restante_proto::{Name, Offset, Origin, Time};
    use restante_state::Principal;

    use super::*;

    const AT: (ProducerKey, Sequence) = ((Principal(0), Id(1)), Sequence(1));

    fn accepted(offset: u64) -> SendResult {
        Ok((SendOutcome::Accepted(Offset(offset)), false))
    }

    #[test]
    fn each_send_gets_its_own_outcome() {
        let mut sessionless = SessionlessWaiters::new(1);
        let mut first = sessionless.track_send(AT.0, AT.1, 3);
        let mut other = sessionless.track_send(AT.0, AT.1, 4);
        let mut again = sessionless.track_send(AT.0, AT.1, 4);
        sessionless.sent(2, AT.0, AT.1, &accepted(9));
        assert!(first.try_recv().is_err(), "the result belongs to another copy");
        sessionless.sent(3, AT.0, AT.1, &accepted(1));
        sessionless.sent(4, AT.0, AT.1, &Err(SendFailure::ContentMismatch));
        sessionless.sent(4, AT.0, AT.1, &accepted(1));
        assert_eq!(first.try_recv(), Ok(accepted(1)));
        assert_eq!(other.try_recv(), Ok(Err(SendFailure::ContentMismatch)));
        assert_eq!(again.try_recv(), Ok(accepted(1)));
        assert!(sessionless.sends.is_empty());
    }

    #[test]
    fn outcomes_covered_by_a_snapshot_become_unknown() {
        let mut sessionless = SessionlessWaiters::new(1);
        let mut hidden = sessionless.track_send(AT.0, AT.1, 3);
        let mut still = sessionless.track_send(AT.0, AT.1, 4);
        sessionless.on_snapshot_installed(3, &StateMachine::new());
        assert!(matches!(hidden.try_recv(), Err(oneshot::error::TryRecvError::Closed)));
        sessionless.sent(4, AT.0, AT.1, &accepted(1));
        assert_eq!(still.try_recv(), Ok(accepted(1)));
        let mut given_up = sessionless.track_send(AT.0, AT.1, 5);
        sessionless.abandon_sends(AT.0);
        assert!(matches!(given_up.try_recv(), Err(oneshot::error::TryRecvError::Closed)));
    }

    #[test]
    fn snapshot_replaces_a_producer_with_unknown_outcomes() {
        let mut frames = BytesMut::new();
        Command::Register { request_id: 1, name: "alice", server: "a" }.put(&mut frames, b"");
        Command::OpenProducer { request_id: 2, name: "alice" }.put(&mut frames, b"");
        let origin = Origin { replica_id: 1, boot: 1 };
        let header =
            BatchHeader { scope: Default::default(), origin, sequence: 1, bytes: frames.len() as u32, commands: 2 };
        let entry = encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]);
        let mut state = StateMachine::new();
        state.apply_entry(1, &entry, &mut |_| {}).expect("valid entry");
        let producer = Id::at(1, 1);
        assert!(state.producer(producer).is_some());
        let (mut sessionless, alice) = (
            SessionlessWaiters::new(1),
            PooledSender { author: Author::default(), name: Name::new("alice").expect("a name") },
        );
        let begin = |sessionless: &mut SessionlessWaiters| sessionless.producers.reserve(&alice, 1, 2);
        assert!(matches!(begin(&mut sessionless), Reservation::Open { .. }));
        sessionless.producers.opened(&alice, 2, Ok(producer));
        assert!(matches!(begin(&mut sessionless), Reservation::Sequence { .. }));
        assert!(matches!(begin(&mut sessionless), Reservation::Full));
        sessionless.on_snapshot_installed(1, &state);
        assert!(matches!(begin(&mut sessionless), Reservation::Open { .. }));
        assert_eq!(
            sessionless.abandoned,
            BTreeMap::from([((Principal(0), 2), (alice.clone(), 2))]),
            "the producer is scheduled for closing"
        );
    }

    #[test]
    fn unwatch_removes_the_last_watcher() {
        let mut sessionless = SessionlessWaiters::new(1);
        let wakes = [sessionless.watch(Id(1)), sessionless.watch(Id(1))];
        assert!(Arc::ptr_eq(&wakes[0], &wakes[1]));
        sessionless.unwatch(Id(1));
        assert_eq!(sessionless.watched.len(), 1);
        sessionless.unwatch(Id(1));
        assert!(sessionless.watched.is_empty());
    }
}
