//! Puts commands into the batcher, and hands its batches to the forwarder.

use restante_proto::batch::Batch;
use restante_proto::command::Command;
use restante_proto::{ProducerId, RequestId};
use restante_runtime as runtime;
use restante_runtime::Instant;
use restante_state::Response;
use tokio::sync::oneshot;

use crate::registry::author::Author;
use crate::registry::{RegistryState, SessionId, SessionRegistry, Waiter};

/// A validated command together with the bytes that it was decoded from or encodes to.
pub(crate) type EncodedCommand<'a> = (Command<'a>, &'a [u8]);

impl SessionRegistry {
    /// Proposes a command of the server itself and returns a receiver for its answer.
    pub fn propose(&self, request_id: RequestId, command: &Command<'_>) -> oneshot::Receiver<Response> {
        self.propose_as(Author::SERVER, request_id, command)
    }

    /// Like [`Self::propose`], on behalf of `author`.
    pub fn propose_as(
        &self,
        author: &Author,
        request_id: RequestId,
        command: &Command<'_>,
    ) -> oneshot::Receiver<Response> {
        let request = (author.principal(), request_id);
        let (answer, receiver) = oneshot::channel();
        let mut registry = self.lock();
        match registry.waiters.get_mut(&request) {
            Some(Waiter::Server(waiting)) => waiting.push(answer),
            _ => drop(registry.waiters.insert(request, Waiter::Server(vec![answer]))),
        }
        // A retry revives an abandoned request.
        registry.sessionless.abandoned.remove(&request);
        let (uses_reserve, before) = (registry.fits_reserve(command), registry.batcher.total_bytes());
        registry.batcher.push_as(author, command);
        if uses_reserve {
            registry.batcher.move_to_reserve(before);
        }
        drop(registry);
        self.forward.notify_one();
        receiver
    }

    /// Proposes a command without waiting for an answer.
    pub fn propose_and_forget(&self, author: &Author, command: &Command<'_>) {
        self.lock().batcher.push_as(author, command);
        self.forward.notify_one();
    }

    /// Proposes a periodically repeated command unless its previous copy is still unapplied, so that copies do not pile
    /// up without a quorum. `last` tracks that copy's batch and starts at 0.
    pub fn propose_unless_pending(&self, last: &mut u64, command: &Command<'_>) {
        let mut registry = self.lock();
        if registry.batcher.is_applied(*last) {
            *last = registry.batcher.push(command);
            drop(registry);
            self.forward.notify_one();
        }
    }

    /// Waits until this server's batch `sequence` is applied.
    pub async fn batch_applied(&self, sequence: u64) {
        loop {
            let applied = self.applied.notified();
            if self.lock().batcher.is_applied(sequence) {
                return;
            }
            applied.await;
        }
    }

    /// Ends the linger period of the open batch.
    pub fn flush(&self) {
        let mut registry = self.lock();
        registry.batcher.flush();
        if registry.batcher.can_forward() {
            self.forward.notify_one();
        }
    }

    /// Returns the next batch to forward. The batcher keeps it until it is applied.
    pub fn next_batch(&self, now: Instant) -> Option<Batch> {
        self.lock().batcher.next(now)
    }

    /// When the open batch stops lingering.
    pub fn linger_deadline(&self) -> Option<Instant> {
        self.lock().batcher.linger_deadline()
    }

    /// Resends all unapplied batches, because they may have been lost.
    pub fn rewind(&self) {
        self.lock().batcher.rewind();
        self.forward.notify_one();
    }

    /// Returns the sequence of the oldest batch in flight and the total bytes in flight.
    pub fn forwarded(&self) -> (Option<u64>, usize) {
        let registry = self.lock();
        (registry.batcher.oldest_forwarded(), registry.batcher.forwarded_bytes())
    }
}

impl RegistryState {
    /// Batches a command of session `id`, whose author is `author`, and routes its result back to that session.
    ///
    /// `routed` caches the last route update across a run of commands, which usually share a producer and a batch.
    pub fn submit(
        &mut self,
        id: SessionId,
        author: &Author,
        (command, encoded): &EncodedCommand<'_>,
        routed: &mut Option<(ProducerId, u64)>,
    ) {
        let principal = author.principal();
        match *command {
            Command::Send { producer, .. }
            | Command::SendBatch { producer, .. }
            | Command::SendWithOptions { producer, .. }
            | Command::DenySends { producer, .. }
            | Command::CollectReceipts { producer, .. } => {
                let route = (producer, self.batcher.next_sequence());
                if routed.replace(route) != Some(route) {
                    self.route_producer((principal, producer), id);
                }
            }
            // Stop delivering immediately, before the detach is applied.
            Command::Detach { registration, epoch, .. } if self.is_consumer_of(registration, principal) => {
                self.forget_consumer(registration, epoch)
            }
            Command::Consume { request_id, connection, .. } => {
                self.batcher.push_encoded(author, command, encoded);
                return self.route_consume((principal, request_id), connection, id);
            }
            // Most acks are not urgent and can linger.
            Command::Ack { registration, up_to, ref ranges, .. } if self.is_consumer_of(registration, principal) => {
                let consumer = self.consumers.get_mut(&registration);
                if consumer.is_some_and(|consumer| !consumer.is_ack_urgent(up_to, !ranges.is_empty())) {
                    return self.batcher.push_lingering(author, encoded, runtime::now());
                }
            }
            _ => {}
        }
        if let Some(request_id) = command.request_id() {
            self.route_request((principal, request_id), id);
        }
        self.batcher.push_encoded(author, command, encoded);
    }
}
