//! Forwards batches to the leader in order, and resends them whenever they may have been lost.
//!
//! The forwarding connection also tells the controller whether the leader can be used. It stays open and is
//! pinged while idle, so a leader that exits or stops answering is noticed before any client needs it.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use restante_proto::ReplicaId;
use restante_proto::storage::batch::Batch;
use restante_proto::wire::peer::Purpose;
use restante_proto::wire::{frame, peer};
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};

use crate::controller::STATUS_INTERVAL;
use crate::raft::link::{LinkError, transfer_time};
use crate::raft::{DialError, PooledLink};
use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::replication::proposer::Proposer;

/// Delay before batches that the leader could not take are sent again.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Runs the forwarder until Raft stops.
pub(crate) async fn run_forwarder(replica: Arc<Replica>, registry: Arc<SessionRegistry>, proposer: Arc<Proposer>) {
    let mut leader = replica.leader();
    loop {
        let current = leader.current();
        let term = leader.term();
        let forwarding = async {
            let Some(to) = current else { return std::future::pending().await };
            Forwarder { replica: &replica, registry: &registry, proposer: &proposer, to, term, address: None }
                .run()
                .await
        };
        // A new leader or term cancels any connect or write that waits for the old one.
        tokio::select! {
            biased;
            is_running = leader.changed() => if !is_running {
                return;
            },
            () = forwarding => {}
        }
        // Batches in flight may have been lost with the old leader.
        if registry.forwarded().0.is_some() {
            runtime::probe(Probe::BatchesResentToNewLeader);
        }
        registry.rewind();
    }
}

/// Forwards batches to the leader of one term.
struct Forwarder<'a> {
    replica: &'a Replica,
    registry: &'a SessionRegistry,
    proposer: &'a Proposer,
    to: ReplicaId,
    term: u64,
    /// The address at which the leader last accepted a connection.
    address: Option<String>,
}

/// A connection to a remote leader.
struct Connection {
    link: PooledLink,
    ping: Ping,
}

#[derive(Debug, Clone, Copy)]
enum Ping {
    /// The next ping is to be sent at this instant.
    Due(Instant),
    /// A ping was sent and must be answered by this instant.
    Sent(Instant),
}

/// Why forwarding stopped. In every case the unapplied batches are sent again.
enum Interruption {
    /// A batch or ping is overdue.
    Timeout,
    /// The leader cannot take batches now.
    Failed,
    /// The connection ended. Reconnecting at once reveals whether the leader's process has exited.
    Closed,
}

impl Forwarder<'_> {
    /// Forwards until cancelled.
    async fn run(&mut self) {
        loop {
            let interruption = if self.to == self.replica.me.replica_id {
                self.forward(None, false).await
            } else {
                let is_retry = self.replica.signals.leader(self.term).answer_due.is_some();
                match self.connect().await {
                    Ok(link) => {
                        let mut connection = Connection { link, ping: Ping::Due(runtime::now()) };
                        let interruption = self.forward(Some(&mut connection), is_retry).await;
                        if matches!(interruption, Interruption::Timeout) {
                            connection.link.mark_timed_out();
                        }
                        interruption
                    }
                    Err(error) => {
                        tracing::debug!(%error, "cannot reach the leader");
                        Interruption::Failed
                    }
                }
            };
            // It is unknown what the connection delivered.
            self.registry.rewind();
            if matches!(interruption, Interruption::Failed) {
                runtime::sleep(RETRY_DELAY).await;
            }
        }
    }

    async fn connect(&mut self) -> Result<PooledLink, DialError> {
        let Replica { signals, addresses, dialer, .. } = self.replica;
        let Some(member) = self.replica.member(self.to) else {
            let text = format!("the leader's replica id {} is not in the membership", self.to);
            return Err(LinkError::Protocol(text).into());
        };
        self.expect_answer(runtime::now());
        let address = addresses.address_of(&member);
        let opened = dialer.link(&member, Some(self.to), Purpose::Forward).await;
        match &opened {
            Ok(link) => self.address = Some(link.address().to_owned()),
            // Any other address may be one that the leader has moved away from.
            Err(error) if error.is_connection_refused() && self.address == Some(address) => {
                signals.update_leader(self.term, |leader| leader.refuses = true);
            }
            Err(_) => {}
        }
        opened
    }

    /// Passes batches to the local proposer, or to `connection` if the leader is remote, until that fails. `is_retry`
    /// is set if the previous connection attempt or ping got no reply from the leader.
    async fn forward(&self, mut connection: Option<&mut Connection>, is_retry: bool) -> Interruption {
        let replica = self.replica;
        let registry = self.registry;
        // The oldest batch in flight and when it became the oldest.
        let mut oldest: Option<(u64, Instant)> = None;
        let mut has_answered = false;
        loop {
            let checked_at = runtime::now();
            // The first answer lets this server serve, so a backlog must not keep it from being read.
            let is_waiting = !has_answered && connection.as_ref().is_some_and(|it| matches!(it.ping, Ping::Sent(_)));
            let batch = if is_waiting { None } else { registry.next_batch(checked_at) };
            let is_idle = batch.is_none();
            // The answer to a ping is not read while a batch is written. A repeated batch earns no further time.
            if let Some(batch) = batch.as_ref().filter(|_| has_answered || !is_retry) {
                let delay = transfer_time(batch.frames.len() as u64);
                replica.signals.update_leader(self.term, |it| it.answer_due = it.answer_due.map(|due| due + delay));
            }
            if let Some(batch) = batch
                && !self.send(batch, connection.as_deref_mut()).await
            {
                return Interruption::Failed;
            }
            let (forwarded, bytes) = registry.forwarded();
            let allowance = transfer_time(bytes as u64);
            let timeout = self.resend_timeout() + allowance;
            let now = runtime::now();
            // The first ping follows the first batch, so its answer shows that a batch of that size gets through.
            if let Some(connection) = &mut connection
                && matches!(connection.ping, Ping::Due(at) if at <= now)
            {
                self.expect_answer(now + allowance);
                connection.ping = Ping::Sent(now + timeout);
                let mut ping = BytesMut::new();
                // After a new connection, this server may have to catch up before it can have clients.
                let has_waiters = !has_answered || registry.has_waiters();
                frame::put(&mut ping, peer::PING, &(), if has_waiters { &[] } else { peer::NO_WAITERS });
                if connection.link.writer.send_with_timeout(&mut ping, self.resend_timeout()).await.is_err() {
                    return Interruption::Failed;
                }
            }
            oldest =
                forwarded.map(|sequence| oldest.filter(|(known, _)| *known == sequence).unwrap_or((sequence, now)));
            let resend_at = oldest.map(|(_, since)| since + timeout);
            if resend_at.is_some_and(|at| at <= now) {
                runtime::probe(Probe::BatchesResentAfterTimeout);
                tracing::debug!(sequence = forwarded, "batch not applied in time; resending");
                return Interruption::Timeout;
            }
            if !is_idle {
                continue;
            }
            let ping = connection.as_ref().map(|connection| connection.ping);
            // Ignore a linger deadline that had already passed: that batch is waiting for the in-flight limit, and
            // sleeping on it would spin.
            let linger_deadline = registry.linger_deadline().filter(|until| *until > checked_at);
            let ping_at = ping.map(|(Ping::Due(at) | Ping::Sent(at))| at);
            let wake_at = [resend_at, linger_deadline, ping_at].into_iter().flatten().min();
            let answer = async {
                match &mut connection {
                    Some(connection) => connection.link.reader.next().await,
                    None => std::future::pending().await,
                }
            };
            tokio::select! {
                biased;
                answer = answer => match (answer, &mut connection) {
                    (Ok(Some(frame)), Some(connection)) if frame.kind == peer::PING => {
                        self.record_answer();
                        connection.ping = Ping::Due(runtime::now() + STATUS_INTERVAL);
                        has_answered = true;
                    }
                    (Ok(Some(_rejection)), _) => {
                        // The status of the leader says what is wrong with it.
                        self.record_answer();
                        return Interruption::Failed;
                    }
                    _ if has_answered => return Interruption::Closed,
                    _ => return Interruption::Failed,
                },
                () = registry.forward.notified() => {}
                () = runtime::sleep_until(wake_at.unwrap_or(now)), if wake_at.is_some() => {}
            }
            if connection.as_ref().is_some_and(|open| matches!(open.ping, Ping::Sent(at) if at <= runtime::now())) {
                return Interruption::Timeout;
            }
        }
    }

    /// Records that the leader owes an answer from `due` on, unless it already owes one.
    fn expect_answer(&self, due: Instant) {
        self.replica.signals.update_leader(self.term, |leader| leader.answer_due = leader.answer_due.or(Some(due)));
    }

    fn record_answer(&self) {
        self.replica.signals.update_leader(self.term, |leader| {
            leader.answered_at = Some(runtime::now());
            leader.answer_due = None;
            leader.refuses = false;
        });
    }

    /// Returns whether the batch was handed over. If not, it stays in the batcher and is sent again.
    async fn send(&self, batch: Batch, connection: Option<&mut Connection>) -> bool {
        if connection.is_none() && !self.replica.accept_entries(batch.frames.len() as u64, true) {
            return false;
        }
        self.replica.metrics.batch_started(batch.header.sequence, runtime::now());
        let Some(Connection { link, .. }) = connection else {
            self.proposer.propose(batch).await;
            return true;
        };
        let mut head = BytesMut::with_capacity(64);
        frame::put_head(&mut head, peer::FORWARD, &batch.header, batch.frames.len());
        let bodies = std::slice::from_ref(&batch.frames);
        link.writer.send_with_bodies(&mut head, bodies, self.resend_timeout()).await.is_ok()
    }

    /// How long a batch may stay unapplied, or a ping unanswered, before the connection is replaced. Batches are
    /// deduplicated, so a needless resend only costs bandwidth.
    fn resend_timeout(&self) -> Duration {
        self.replica.settings.request_timeout() + self.replica.verdict().commit_allowance
    }
}
