//! Puts commands into the batcher, and hands its batches to the forwarder.

use futures::channel::mpsc;
use restante_proto::ProducerId;
use restante_proto::request::command::Command;
use restante_proto::storage::batch::Batch;
use restante_proto::wire::frame;
use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::registry::author::Author;
use crate::registry::batcher::{BOOKKEEPING_LINGER, LINGER};
use crate::registry::reserve::is_releasing;
use crate::registry::routes::{ReplyTo, Results};
use crate::registry::{RegistryState, SessionId, SessionRegistry};

/// A validated command together with the bytes that it was decoded from or encodes to.
pub(crate) type EncodedCommand<'a> = (Command<'a>, &'a [u8]);

impl SessionRegistry {
    /// Proposes a command without contents on behalf of `author`, without backpressure. Its results may be dropped.
    pub fn propose(&self, author: &Author, command: &Command<'_>) -> Results {
        self.propose_encoded(author, command, &frame::encode(command), is_releasing(command)).0
    }

    /// Like [`Self::propose`], for a command that is `encoded` with its contents. Also returns its batch.
    pub fn propose_encoded(
        &self,
        author: &Author,
        command: &Command<'_>,
        encoded: &[u8],
        may_use_reserve: bool,
    ) -> (Results, u64) {
        let (task, results) = mpsc::unbounded();
        let mut registry = self.lock();
        let uses_reserve = may_use_reserve && registry.batcher.fits_reserve(author.account());
        let before = registry.batcher.total_bytes();
        registry.enqueue(ReplyTo::Task(task), author, command, encoded);
        if uses_reserve {
            registry.batcher.move_to_reserve(author.account(), before);
        }
        let batch = registry.batcher.next_sequence();
        drop(registry);
        self.forward.notify_one();
        (Results(results), batch)
    }

    /// Proposes a command without waiting for an answer.
    pub fn propose_and_forget(&self, author: &Author, command: &Command<'_>) {
        drop(self.propose(author, command));
    }

    /// Proposes a periodically repeated command unless its previous copy is still unapplied, so that copies do not pile
    /// up without a quorum. `last` tracks that copy's batch and starts at 0.
    pub fn propose_unless_pending(&self, last: &mut u64, command: &Command<'_>) {
        self.propose_all_unless_pending(last, std::slice::from_ref(command));
    }

    /// Like [`Self::propose_unless_pending`], for several commands.
    pub fn propose_all_unless_pending(&self, last: &mut u64, commands: &[Command<'_>]) {
        let mut registry = self.lock();
        if registry.batcher.is_applied(*last) {
            commands.iter().for_each(|command| *last = registry.batcher.push(command));
            drop(registry);
            self.forward.notify_one();
        }
    }

    /// Waits until this server's batch `sequence` is applied.
    pub async fn batch_applied(&self, sequence: u64) {
        if self.lock().batcher.next_sequence() == sequence {
            self.flush();
        }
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

    /// Whether a client of this server may be waiting for an entry: for a result, a delivery or a delivery receipt.
    pub fn has_waiters(&self) -> bool {
        let registry = self.lock();
        self.requests() + registry.watchers.watched() + registry.consumers.len() + registry.producers.len() > 0
            || registry.batcher.oldest_forwarded().is_some()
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
    /// `routed` caches the last producer across a run of commands, which usually share it.
    pub fn submit(
        &mut self,
        id: SessionId,
        author: &Author,
        (command, encoded): &EncodedCommand<'_>,
        routed: &mut Option<ProducerId>,
    ) {
        let principal = author.principal();
        match *command {
            Command::Send { producer, .. }
            | Command::SendBatch { producer, .. }
            | Command::SendWithOptions { producer, .. }
            | Command::DenySends { producer, .. }
            | Command::CollectReceipts { producer, .. }
                if routed.replace(producer) != Some(producer) =>
            {
                self.route_producer((principal, producer), id);
            }
            // Stop delivering immediately, before the detach is applied.
            Command::Detach { consumer, epoch, .. } if self.is_consumer_of(consumer, principal) => {
                self.forget_consumer(consumer, epoch)
            }
            // Most acks are not urgent and can linger.
            Command::Ack { registration, up_to, ref ranges, request_id: None, .. }
                if self.is_consumer_of(registration, principal) =>
            {
                let consumer = self.consumers.get_mut(&registration);
                if consumer.is_some_and(|consumer| !consumer.is_ack_urgent(up_to, !ranges.is_empty())) {
                    return self.batcher.push_lingering(author, encoded, runtime::now() + LINGER);
                }
            }
            Command::Confirm { .. } => {
                return self.batcher.push_lingering(author, encoded, runtime::now() + BOOKKEEPING_LINGER);
            }
            // The caller must review it once it can lock the state.
            Command::Settle { consumer, ref settlements, .. } if self.may_settle_linger(id, principal, command) => {
                self.batcher.push_lingering(author, encoded, runtime::now() + LINGER);
                // A mere report of started jobs holds nothing up. Flushing it would make the ack wait for another entry.
                if !settlements.is_empty() {
                    self.note_lingering(consumer);
                }
                return self.add_route(ReplyTo::Pipeline(id), principal, command);
            }
            _ => {}
        }
        self.enqueue(ReplyTo::Pipeline(id), author, command, encoded);
    }

    fn enqueue(&mut self, to: ReplyTo, author: &Author, command: &Command<'_>, encoded: &[u8]) {
        self.batcher.push_encoded(author, command, encoded);
        self.add_route(to, author.principal(), command);
    }
}
