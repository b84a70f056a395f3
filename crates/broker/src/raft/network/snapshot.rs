//! Sending the state to a server that needs entries which the log has no more.

use std::future::Future;
use std::io;
use std::time::Duration;

use bytes::BytesMut;
use openraft::OptionalSend;
use openraft::errors::{ReplicationClosed, StreamingError};
use openraft::network::{NetSnapshot, RPCOption};
use openraft::raft::SnapshotResponse;

use super::{PeerNetwork, network, unreachable_peer};
use crate::raft::link::{Link, take, transit};
use crate::raft::messages::SnapshotBegin;
use crate::raft::state_machine::SnapshotData;
use crate::raft::trouble::Trouble;
use crate::raft::types::{Snapshot, TypeConfig, Vote};
use restante_proto::frame;
use restante_proto::peer::{self, Purpose};
use restante_runtime as runtime;

/// How long the other end may take nothing of it; longer behind a chunk that is larger than usual.
const CHUNK: Duration = Duration::from_secs(10);
/// Who takes it in says more often that it is at it.
const SILENCE: Duration = Duration::from_secs(5);

impl NetSnapshot<TypeConfig> for PeerNetwork {
    type SnapshotData = SnapshotData;

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        (self.link, *self.opening.get_mut()) = (None, None);
        let mut link = self.take_link(Purpose::Snapshot).await.map_err(|e| unreachable_peer(&e))?;
        let goes_on = || self.reachability.takes_in(self.target);
        let sending = send_snapshot(&mut link, vote, snapshot, self.trouble.clone(), self.chunk_bytes, goes_on);
        futures::pin_mut!(sending, cancel);
        match futures::future::select(sending, cancel).await {
            futures::future::Either::Left((sent, _)) => {
                let vote = sent.map_err(|e| network(&e))?;
                self.reachability.reached(self.target);
                Ok(SnapshotResponse::new(vote))
            }
            futures::future::Either::Right((closed, _)) => Err(closed.into()),
        }
    }
}

async fn send_snapshot(
    link: &mut Link,
    vote: Vote,
    snapshot: Snapshot,
    trouble: Trouble,
    chunk_bytes: usize,
    goes_on: impl Fn(),
) -> io::Result<Vote> {
    let SnapshotData::Reader(reader) = snapshot.snapshot else {
        return Err(io::Error::other("the checkpoint of this server is damaged: another one has to send the state"));
    };
    link.writer.put(peer::SNAPSHOT_BEGIN, &SnapshotBegin::new(vote, snapshot.meta)).await?;
    runtime::probe("a snapshot sent");
    let mut after: Option<Vec<u8>> = None;
    let mut patience = CHUNK;
    loop {
        let (source, from) = (reader.clone(), after.take());
        let chunk = runtime::blocking(move || source.chunk(from.as_deref(), chunk_bytes)).await;
        // What cannot be read today cannot be tomorrow: another server has to send the state, and lead for that.
        let chunk = trouble.note(chunk.map_err(io::Error::from))?;
        let mut buffer = BytesMut::with_capacity(chunk.bytes.len() + 16);
        frame::put(&mut buffer, peer::SNAPSHOT_CHUNK, &(), &chunk.bytes);
        // One with a large record is on its way for long, and then written down before anything else is read.
        patience = patience.max(CHUNK + transit(buffer.len().saturating_sub(chunk_bytes) as u64));
        link.writer.send_while_read(&mut buffer, patience).await?;
        if chunk.end {
            break;
        }
        after = chunk.last_key;
    }
    link.writer.put(peer::SNAPSHOT_END, &()).await?;
    // The other end installs it now: as long as that takes, for given up it would be begun anew. It says that it is at
    // it, so that an answer that was lost is told from one that is yet to come: until it has one, this server sends
    // that one nothing else.
    loop {
        let frame = runtime::timeout(SILENCE, link.reader.next()).await??;
        match frame.ok_or(io::ErrorKind::UnexpectedEof)? {
            frame if frame.kind == peer::SNAPSHOT_GOES_ON => goes_on(),
            frame if frame.kind == peer::SNAPSHOT_REPLY => return take(&frame.payload),
            frame => {
                return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a frame of kind {}", frame.kind)));
            }
        }
    }
}
