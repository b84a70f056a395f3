//! Sends a snapshot to a follower that needs purged entries.

use std::future::Future;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use openraft::OptionalSend;
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::network::{NetSnapshot, RPCOption};
use openraft::raft::SnapshotResponse;
use tokio::io::AsyncWriteExt as _;

use super::{PeerNetwork, network};
use crate::raft::failure::StorageFailure;
use crate::raft::format;
use crate::raft::link::{PeerLink, transfer_time};
use crate::raft::messages::SnapshotBegin;
use crate::raft::state_machine::{CheckpointMeta, SnapshotData};
use crate::raft::types::{Snapshot, TypeConfig, Vote};
use restante_proto::storage::records::Chunk;
use restante_proto::wire::frame;
use restante_proto::wire::peer::{self, Purpose};
use restante_runtime as runtime;
use restante_runtime::Probe;

/// How long the peer may accept no bytes. Extended after an oversized chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for a keepalive while the peer installs the snapshot.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(5);

impl NetSnapshot<TypeConfig> for PeerNetwork {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let mut link = self.take_link(Purpose::Snapshot).await?;
        let index = snapshot.meta.last_log_id.map_or(0, |id| id.index);
        let sending = send_snapshot(&mut link, vote, snapshot, self.shared.failure.clone(), self.shared.chunk_bytes);
        futures::pin_mut!(sending, cancel);
        let unfinished = UnfinishedTransfer;
        let sent = match futures::future::select(sending, cancel).await {
            futures::future::Either::Left((sent, _)) => sent,
            futures::future::Either::Right((closed, _)) => return Err(closed.into()),
        };
        std::mem::forget(unfinished);
        let vote = sent.map_err(|e| network(&e))?;
        tracing::info!("sent {} a snapshot up to entry {index}", self.member.name);
        Ok(SnapshotResponse::new(vote))
    }
}

/// Marks a cancelled transfer when it is dropped, because openraft may drop the future instead of resolving `cancel`.
struct UnfinishedTransfer;

impl Drop for UnfinishedTransfer {
    fn drop(&mut self) {
        runtime::probe(Probe::SnapshotCancelled);
    }
}

async fn send_snapshot(
    link: &mut PeerLink,
    vote: Vote,
    snapshot: Snapshot,
    failure: StorageFailure,
    chunk_bytes: usize,
) -> io::Result<Vote> {
    let SnapshotData::Reader(reader) = snapshot.snapshot else {
        return Err(io::Error::other(
            "cannot send a snapshot: this server's checkpoint is damaged, or its state differs from that of another server",
        ));
    };
    let lineage = CheckpointMeta::lineage_in(failure.track(reader.meta().map_err(io::Error::from))?.as_deref());
    link.writer.put(peer::SNAPSHOT_BEGIN, &SnapshotBegin::new(vote, snapshot.meta).with_lineage(&lineage)).await?;
    runtime::probe(Probe::SnapshotSent);
    let read = |after: Option<Vec<u8>>| {
        let reader = reader.clone();
        let failure = failure.clone();
        // A read error is permanent. Record it so that another server takes over as leader and sends the snapshot.
        runtime::blocking(move || failure.track(reader.chunk(after.as_deref(), chunk_bytes).map_err(io::Error::from)))
    };
    let mut next = Some(read(None).await?);
    let mut head = BytesMut::new();
    let mut timeout = CHUNK_TIMEOUT;
    while let Some(Chunk { bytes, last_key, end, .. }) = next {
        if !end {
            runtime::probe(Probe::SnapshotContinued);
        }
        frame::put_head(&mut head, peer::SNAPSHOT_CHUNK, &(), bytes.len());
        // An oversized chunk takes longer to transfer, and the peer writes it to disk before reading far beyond it.
        timeout = timeout.max(CHUNK_TIMEOUT + transfer_time(bytes.len().saturating_sub(chunk_bytes) as u64));
        // The next chunk is read while this one is sent.
        let read_next = async { if end { Ok(None) } else { read(last_key).await.map(Some) } };
        let send = link.writer.send_with_bodies(&mut head, std::slice::from_ref(&bytes), timeout);
        (next, ()) = futures::try_join!(read_next, send)?;
    }
    link.writer.put(peer::SNAPSHOT_END, &()).await?;
    // If the length of a frame was corrupted, the peer must not wait for more bytes.
    link.writer.stream.shutdown().await?;
    // Wait for the installation without an overall deadline, since giving up would restart the transfer. Keepalives
    // distinguish a slow installation from a lost reply, which would block all replication to this peer.
    loop {
        let frame = runtime::timeout(KEEPALIVE_TIMEOUT, link.reader.next()).await;
        let frame = frame.inspect_err(|_| runtime::probe(Probe::SnapshotReplyTimedOut))??;
        match frame.ok_or(io::ErrorKind::UnexpectedEof)? {
            frame if frame.kind == peer::SNAPSHOT_KEEPALIVE => {}
            frame if frame.kind == peer::SNAPSHOT_REPLY => return format::decode(&frame.payload),
            frame => {
                return Err(io::Error::new(
                    io::ErrorKind::InvalidData,
                    format!("unexpected frame kind {}", frame.kind),
                ));
            }
        }
    }
}
