//! The other end of [`super::network`]: a connection from another server, past its hello.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use bytes::BytesMut;
use futures::StreamExt;
use openraft::raft::{AppendEntriesRequest, StreamAppendError, TransferLeaderRequest, VoteRequest};
use parking_lot::Mutex;

use super::link::{FrameReader, Link, take};
use super::messages::{self, AppendReply, SnapshotBegin};
use super::state_machine::{Office, SnapshotData};
use super::types::{Raft, Snapshot, SnapshotMeta, TypeConfig, Vote};
use restante_proto::frame::{self, Frame};
use restante_proto::limits;
use restante_proto::peer;
use restante_runtime as runtime;
use restante_runtime::{Event, Instant};
use restante_storage::{SealedSnapshot, is_full};

/// Appends that may wait for the log on one connection.
const PIPELINE: usize = 64;

/// A connection that brought nothing for so long is dropped: it may hang half-open.
const IDLE: Duration = Duration::from_secs(60);
/// How long nothing may come of a snapshot; a leader that died sends none.
const CHUNK: Duration = Duration::from_secs(10);
/// How often it is said that a snapshot is being taken in.
const GOES_ON: Duration = Duration::from_secs(1);

/// When a leader was heard of last, what it said was committed, and whether it can be reached.
#[derive(Debug, Default)]
pub struct Heard {
    last: Mutex<Option<Instant>>,
    committed: AtomicU64,
    out_of_reach: Mutex<Option<Instant>>,
}

impl Heard {
    /// A leader's append was accepted.
    pub fn note(&self) {
        *self.last.lock() = Some(runtime::now());
    }

    /// A leader says that entries up to this index are committed.
    fn note_committed(&self, index: u64) {
        self.committed.fetch_max(index, Ordering::Relaxed);
    }

    /// The index up to which entries are committed, as far as leaders said.
    pub fn committed(&self) -> u64 {
        self.committed.load(Ordering::Relaxed)
    }

    /// When a leader's append was last accepted.
    pub fn last(&self) -> Option<Instant> {
        *self.last.lock()
    }

    /// Says whether the leader can be reached from here. It may be heard all the same.
    pub fn set_in_reach(&self, in_reach: bool) {
        let mut since = self.out_of_reach.lock();
        *since = if in_reach { None } else { since.or_else(|| Some(runtime::now())) };
    }

    /// Since when it cannot, if so.
    pub fn out_of_reach(&self) -> Option<Instant> {
        *self.out_of_reach.lock()
    }
}

/// What is asked before a request is let through to openraft.
pub struct Gates<R, M> {
    /// Whether the disk can take so many bytes of entries, of which some may be committed already: if not, they are refused
    /// before openraft sees them, since it takes a failed append for its end.
    pub has_room: R,
    /// Whether the other end still belongs to the cluster. One that does not is to hear so, which it does when it
    /// connects again.
    pub is_member: M,
}

/// Serves appends, heartbeats, votes and transfers until the connection ends.
///
/// # Errors
/// The connection's, or that the local Raft stopped.
pub async fn serve_raft(
    raft: Raft,
    link: Link,
    heard: Arc<Heard>,
    gates: Gates<impl Fn(usize, bool) -> bool + Send + 'static, impl Fn() -> bool + Send + 'static>,
) -> io::Result<()> {
    let Link { mut reader, mut writer, .. } = link;
    let (requests, waiting) = tokio::sync::mpsc::channel::<AppendEntriesRequest<TypeConfig>>(PIPELINE);
    let waiting = futures::stream::unfold(waiting, |mut waiting| async { waiting.recv().await.map(|r| (r, waiting)) });
    let mut replies = Box::pin(raft.stream_append(waiting));
    let mut out = BytesMut::new();
    // A request that waits for its place in the pipeline. No frame is read before it has one, but replies go on: it is
    // they that make room.
    let mut next: Option<AppendEntriesRequest<TypeConfig>> = None;
    // Of every request that openraft has not answered, how large it is, and whether the leader waits for that answer.
    let mut awaited: VecDeque<(usize, bool)> = VecDeque::new();
    // Bytes of all of them. Beyond their limit nothing more is read: a slow disk has them in memory until it has written them.
    let mut held = 0;
    // A request that is not let in yet, with what `awaited` is to know of it.
    let mut come: Option<(AppendEntriesRequest<TypeConfig>, usize, bool)> = None;
    loop {
        if let Some((request, bytes, is_awaited)) = come.take() {
            let before = request.prev_log_id.map_or(0, |id| id.index);
            let committed = request.leader_commit.is_some_and(|id| id.index > before);
            // The log may know nothing yet of those before it. Or it counts them, too: so only one that is alone is
            // refused, which also leaves no answer unsaid.
            let is_alone = held == 0;
            if request.entries.is_empty() || (gates.has_room)(held + bytes, committed && is_alone) {
                awaited.push_back((bytes, is_awaited));
                held += bytes;
                next = Some(request);
            } else if is_alone {
                frame::put(&mut out, peer::UNAVAILABLE, &"its disk takes nothing now", &[]);
                return writer.send(&mut out).await;
            } else {
                come = Some((request, bytes, is_awaited));
            }
        }
        tokio::select! {
            biased;
            reply = replies.next() => {
                let Some(reply) = reply else { return Ok(()) };
                let (bytes, is_awaited) = awaited.pop_front().unwrap_or((0, true));
                held -= bytes;
                let reply = match reply.map_err(io::Error::other)? {
                    Ok(id) => {
                        heard.note();
                        if !is_awaited {
                            continue;
                        }
                        AppendReply::Appended(id)
                    }
                    Err(StreamAppendError::Conflict(id)) => AppendReply::Conflict(id),
                    Err(StreamAppendError::HigherVote(vote)) => AppendReply::HigherVote(vote),
                };
                frame::put(&mut out, peer::APPEND_REPLY, &reply, &[]);
                writer.send(&mut out).await?;
                if !matches!(reply, AppendReply::Appended(_)) {
                    // The stream has ended with it; what the leader pipelined behind it is void.
                    return Ok(());
                }
            }
            room = requests.reserve(), if next.is_some() => {
                let (Ok(room), Some(request)) = (room, next.take()) else { return Ok(()) };
                room.send(request);
            }
            () = runtime::sleep(IDLE) => return Ok(()),
            frame = reader.next(), if next.is_none() && come.is_none() && held < limits::APPENDS_BYTES_MAX => {
                let Some(frame) = frame? else { return Ok(()) };
                if !matches!(frame.kind, peer::APPEND | peer::COMMITTED) && !(gates.is_member)() {
                    return Ok(());
                }
                match frame.kind {
                    peer::APPEND | peer::COMMITTED => {
                        let request = messages::take_append(&frame.payload).map_err(invalid)?;
                        heard.note_committed(request.leader_commit.map_or(0, |id| id.index));
                        come = Some((request, frame.payload.len(), frame.kind == peer::APPEND));
                    }
                    peer::VOTE => {
                        let request: VoteRequest<TypeConfig> = take(&frame.payload)?;
                        let answer = while_asked(raft.vote(request), &mut reader).await?;
                        let Some(answer) = answer else { return Ok(()) };
                        writer.put(peer::VOTE_REPLY, &answer).await?;
                    }
                    peer::PRE_VOTE => {
                        let request: VoteRequest<TypeConfig> = take(&frame.payload)?;
                        let answer = while_asked(raft.pre_vote(request), &mut reader).await?;
                        let Some(answer) = answer else { return Ok(()) };
                        writer.put(peer::VOTE_REPLY, &answer).await?;
                    }
                    peer::TRANSFER => {
                        let request: TransferLeaderRequest<TypeConfig> = take(&frame.payload)?;
                        let answer = raft.handle_transfer_leader(request).await.map_err(io::Error::other)?;
                        writer.put(peer::TRANSFER_REPLY, &answer).await?;
                    }
                    kind => return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a frame of kind {kind}"))),
                }
            }
        }
    }
}

/// Raft's answer to a server that stands for election; nothing if that one has gone before it came. While Raft waits
/// for a disk that hangs it answers nobody, and each attempt comes over a connection of its own.
async fn while_asked<T, E: Into<Box<dyn std::error::Error + Send + Sync>>>(
    answer: impl Future<Output = Result<T, E>>,
    reader: &mut FrameReader,
) -> io::Result<Option<T>> {
    tokio::select! {
        biased;
        answer = answer => answer.map(Some).map_err(io::Error::other),
        // Nobody says anything else before it has its answer.
        _ = reader.next() => Ok(None),
    }
}

/// Receives one snapshot and has it installed.
///
/// # Errors
/// The connection's or the disk's; the leader tries again.
pub async fn serve_snapshot(raft: Raft, office: Arc<Office>, mut link: Link, heard: Arc<Heard>) -> io::Result<()> {
    let begin: SnapshotBegin = runtime::timeout(CHUNK, link.answer(peer::SNAPSHOT_BEGIN)).await??;
    let (vote, meta) = begin.check().map_err(invalid)?;
    let Link { mut reader, mut writer, .. } = link;
    reader.set_max(limits::SNAPSHOT_FRAME_BYTES_MAX);
    // What the connection has yet to take. The other end reads nothing before it has sent everything, which may take
    // hours: whoever waited until it does would take in no more meanwhile.
    let mut out = BytesMut::new();
    let taking_in = take_in(&raft, &office, &mut reader, &heard, vote, meta);
    futures::pin_mut!(taking_in);
    let answer = loop {
        tokio::select! {
            biased;
            answer = &mut taking_in => break answer?,
            () = runtime::sleep(GOES_ON) => {
                // If the other end is gone: what openraft has been given it installs none the less.
                if out.is_empty() {
                    frame::put(&mut out, peer::SNAPSHOT_GOES_ON, &(), &[]);
                }
                writer.send_some(&mut out);
            }
        }
    };
    frame::put(&mut out, peer::SNAPSHOT_REPLY, &answer, &[]);
    writer.send(&mut out).await
}

async fn take_in(
    raft: &Raft,
    office: &Office,
    reader: &mut FrameReader,
    heard: &Heard,
    vote: Vote,
    meta: SnapshotMeta,
) -> io::Result<Vote> {
    office.wait_for_room().await?;
    let _receiving = office.receiving.lock().await;
    runtime::observe(|| Event {
        kind: "snapshot.receiving",
        who: None,
        detail: format!("index={}", meta.last_log_id.map_or(0, |id| id.index)),
    });
    let sealed = match receive_snapshot(office, reader, heard, &meta).await {
        Err(error) if is_full(&error) => {
            tracing::warn!(
                %error,
                "no room for the cluster's state beside what this server still has: the disk needs space for both. It is sent again when there \
                 is more"
            );
            office.give_up_receiving().await;
            return Err(error);
        }
        Err(error) => {
            // It may be long before another one comes: the next leader may have the entries.
            office.remove_received().await;
            return Err(error);
        }
        Ok(sealed) => sealed,
    };
    let snapshot: Snapshot = Snapshot { meta, snapshot: SnapshotData::Received(sealed) };
    let installed = raft.install_full_snapshot(vote, snapshot).await.map_err(io::Error::other)?;
    // One that openraft had no use for is still there.
    office.remove_received().await;
    Ok(installed.vote)
}

/// Its chunks, written down beside the checkpoint and synced.
async fn receive_snapshot(
    office: &Office,
    reader: &mut FrameReader,
    heard: &Heard,
    meta: &SnapshotMeta,
) -> io::Result<SealedSnapshot> {
    let mut writer = office.receive().await?;
    loop {
        let Some(frame) = next_part(reader, CHUNK).await? else {
            return Err(io::ErrorKind::UnexpectedEof.into());
        };
        heard.note();
        match frame.kind {
            peer::SNAPSHOT_CHUNK => {
                let written = runtime::blocking(move || writer.chunk(&frame.payload).map(|()| writer)).await;
                writer = written.map_err(io::Error::from)?;
            }
            peer::SNAPSHOT_END => break,
            kind => return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a frame of kind {kind}"))),
        }
    }
    if !writer.is_complete() {
        return Err(io::Error::new(io::ErrorKind::InvalidData, "a snapshot ended before its last chunk"));
    }
    office.seal(writer, meta).await
}

/// The next frame, however long it takes, as long as something of it comes: one that holds a large record takes long over a slow
/// line, and would do so each time that the snapshot is sent again.
async fn next_part(reader: &mut FrameReader, patience: Duration) -> io::Result<Option<Frame>> {
    let mut begun = reader.begun();
    loop {
        match runtime::timeout(patience, reader.next()).await {
            Ok(frame) => return frame,
            Err(_) if reader.begun() > begun => begun = reader.begun(),
            Err(late) => return Err(late.into()),
        }
    }
}

fn invalid(error: impl std::error::Error + Send + Sync + 'static) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, error)
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncWriteExt as _;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_leader_is_out_of_reach_since_the_first_attempt_in_vain() {
        let heard = Heard::default();
        let begin = runtime::now();
        for _ in 0..2 {
            heard.set_in_reach(false);
            runtime::sleep(Duration::from_secs(1)).await;
        }
        assert_eq!(heard.out_of_reach(), Some(begin));
        heard.set_in_reach(true);
        assert_eq!(heard.out_of_reach(), None);
    }

    #[tokio::test]
    async fn nobody_waits_for_an_answer_to_who_is_gone() {
        let (near, far) = tokio::io::duplex(64);
        let mut reader = FrameReader::new(Box::new(near), 64);
        let answer = std::future::ready(Ok::<_, io::Error>(7));
        assert_eq!(while_asked(answer, &mut reader).await.unwrap(), Some(7));
        drop(far);
        let never = std::future::pending::<io::Result<u8>>();
        assert_eq!(while_asked(never, &mut reader).await.unwrap(), None);
    }

    #[tokio::test(start_paused = true)]
    async fn a_large_part_may_take_long_as_long_as_something_of_it_comes() {
        let (near, mut far) = tokio::io::duplex(64);
        let mut reader = FrameReader::new(Box::new(near), 64);
        let sending = async {
            far.write_all(&[4, 0, 0, 0, peer::SNAPSHOT_CHUNK]).await.unwrap();
            for byte in 1..=3 {
                runtime::sleep(CHUNK * 2 / 3).await;
                far.write_all(&[byte]).await.unwrap();
            }
        };
        let (frame, ()) = futures::join!(next_part(&mut reader, CHUNK), sending);
        assert_eq!(frame.unwrap().unwrap().payload, &[1, 2, 3][..]);
        let error = next_part(&mut reader, CHUNK).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut, "nothing more comes");
    }
}
