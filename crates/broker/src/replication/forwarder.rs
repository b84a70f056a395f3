//! Forwards batches to the leader in order, and resends them whenever they may have been lost.

use std::sync::Arc;
use std::time::Duration;

use bytes::BytesMut;
use restante_proto::batch::Batch;
use restante_proto::peer::Purpose;
use restante_proto::{ReplicaId, frame, peer};
use restante_runtime as runtime;
use restante_runtime::{Instant, Probe};

use crate::raft::link::{Link, LinkError, transfer_time};
use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::replication::proposer::Proposer;

/// A batch not applied within this time, plus an allowance for its size, is resent. Batches are deduplicated, so a
/// needless resend only costs bandwidth.
const RESEND_TIMEOUT: Duration = Duration::from_secs(1);
/// Delay before retrying after the leader was unreachable.
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Runs the forwarder until Raft stops.
pub(crate) async fn run_forwarder(replica: Arc<Replica>, registry: Arc<SessionRegistry>, proposer: Arc<Proposer>) {
    let mut leader = replica.leader();
    let mut link: Option<(ReplicaId, Link)> = None;
    // The oldest batch in flight and when it became the oldest. Kept across iterations, because other traffic wakes the
    // loop.
    let mut oldest: Option<(u64, Instant)> = None;
    loop {
        let (forwarded, bytes) = registry.forwarded();
        let timeout = RESEND_TIMEOUT + transfer_time(bytes as u64);
        oldest = match (forwarded, oldest) {
            (Some(sequence), Some((known, since))) if sequence == known => Some((known, since)),
            (Some(sequence), _) => Some((sequence, runtime::now())),
            (None, _) => None,
        };
        if let Some((sequence, since)) = oldest
            && runtime::now() >= since + timeout
        {
            runtime::probe(Probe::BatchesResentAfterTimeout);
            tracing::debug!(sequence, "batch not applied in time; resending");
            oldest = None;
            link = None;
            registry.rewind();
        }
        if leader.refresh() {
            link = None;
            if registry.forwarded().0.is_some() {
                runtime::probe(Probe::BatchesResentToNewLeader);
            }
            registry.rewind();
        }
        let current = leader.current();
        if current.is_none() || link.as_ref().is_some_and(|(to, _)| Some(*to) != current) {
            link = None;
        }
        let checked_at = runtime::now();
        let step = match current {
            None => Step::Wait,
            Some(to) if to == replica.me.replica_id => local(&replica, &registry, &proposer).await,
            Some(to) => remote(&replica, &registry, to, &mut link).await,
        };
        // A server that hears the leader but cannot connect to it must stop serving clients.
        let reachable = link.is_some() || current.is_none_or(|to| to == replica.me.replica_id);
        replica.leader_contact.set_reachable(reachable);
        match step {
            Step::Continue => continue,
            Step::Retry => {
                registry.rewind();
                runtime::sleep(RETRY_DELAY).await;
                continue;
            }
            Step::Wait => {}
        }
        let answer = async {
            match &mut link {
                Some((_, link)) => drop(link.reader.next().await),
                None => std::future::pending().await,
            }
        };
        // Ignore a linger deadline that had already passed: that batch is waiting for a leader or for the in-flight
        // limit, and sleeping on it would spin.
        let linger_deadline = registry.linger_deadline().filter(|until| *until > checked_at);
        tokio::select! {
            biased;
            changed = leader.changed() => {
                if !changed {
                    return;
                }
                // Batches in flight may have been lost with the old leader.
                link = None;
                registry.rewind();
            }
            () = registry.forward.notified() => {}
            // The leader writes to this connection only to reject further batches.
            () = answer => {
                link = None;
                registry.rewind();
                runtime::sleep(RETRY_DELAY).await;
            }
            () = runtime::sleep_until(oldest.map_or_else(runtime::now, |(_, since)| since + timeout)), if oldest.is_some() => {}
            // The linger timer expired: flush the ack-only batch.
            () = runtime::sleep_until(linger_deadline.unwrap_or_else(runtime::now)), if linger_deadline.is_some() => {}
        }
    }
}

enum Step {
    /// More batches may be ready.
    Continue,
    /// Forwarding failed: rewind and retry after a delay.
    Retry,
    /// Nothing to forward.
    Wait,
}

async fn local(replica: &Replica, registry: &SessionRegistry, proposer: &Proposer) -> Step {
    match registry.next_batch(runtime::now()) {
        // The batch stays in the batcher until the disk has space or another server leads.
        Some(batch) if !replica.wal.has_space_for(batch.frames.len() as u64) => Step::Retry,
        Some(batch) => {
            replica.metrics.batch_started(batch.header.sequence, runtime::now());
            proposer.propose(batch).await;
            Step::Continue
        }
        None => Step::Wait,
    }
}

async fn remote(
    replica: &Arc<Replica>,
    registry: &SessionRegistry,
    to: ReplicaId,
    link: &mut Option<(ReplicaId, Link)>,
) -> Step {
    if link.is_none() {
        match open(replica, to).await {
            Ok(opened) => {
                // Resend everything unapplied: it is unknown what the old connection delivered.
                registry.rewind();
                *link = Some((to, opened));
            }
            Err(error) => {
                tracing::debug!(%error, "cannot reach the leader");
                return Step::Retry;
            }
        }
    }
    let Some(batch) = registry.next_batch(runtime::now()) else { return Step::Wait };
    replica.metrics.batch_started(batch.header.sequence, runtime::now());
    let Some((_, open)) = link else { return Step::Continue };
    match send(open, &batch).await {
        Ok(()) => Step::Continue,
        Err(_) => {
            *link = None;
            Step::Retry
        }
    }
}

async fn open(replica: &Arc<Replica>, to: ReplicaId) -> Result<Link, LinkError> {
    let Some(member) = replica.member(to) else {
        return Err(LinkError::Protocol(format!("the leader's replica id {to} is not in the membership")));
    };
    let hello = replica.me.hello(to, Purpose::Forward);
    replica
        .reachability
        .addresses
        .dial(&*replica.host.network, &member, &hello, replica.reachability.connect_timeout)
        .await
}

async fn send(link: &mut Link, batch: &Batch) -> std::io::Result<()> {
    let mut head = BytesMut::with_capacity(64);
    frame::put_head(&mut head, peer::FORWARD, &batch.header, batch.frames.len());
    link.writer.send_with_bodies(&mut head, std::slice::from_ref(&batch.frames), RESEND_TIMEOUT).await
}
