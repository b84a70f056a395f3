//! Checkpoints: a consistent cut of the state is taken under the office's lock, and written beside the traffic.
//!
//! Raft asks for some of them, calls them snapshots, and cleans the log up to where they end. Others are taken between those
//! ([`Office::checkpoint`]). Either may be taken while the other is being written, so cuts are numbered: the changes of one
//! that is not yet durable are in the next one, too, and only the latest counts.

use std::io;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::RaftSnapshotBuilder;

use super::state_machine::{Applied, CheckpointMeta, Office, SnapshotData};
use super::types::{Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use restante_runtime as runtime;
use restante_runtime::Instant;
use restante_state::Change;
use restante_storage::{StorageError, is_full};

/// A checkpoint is mostly empty if its file is so many times as large as what is in it.
const EMPTY: u64 = 4;
/// What was in vain is tried again after so many times as long as it took:
const SELDOM: u32 = 20;
/// to write the file anew, after so long at least; and a checkpoint that found no room, after so long at most.
const IN_VAIN: Duration = Duration::from_secs(30);
/// What has to be left on the disk besides twice the changes.
const SLACK: u64 = 2 << 20;

impl Office {
    /// What has changed since the last checkpoint, to be written to it. An earlier cut that was not written is void.
    pub(super) fn cut(self: &Arc<Self>) -> Builder {
        let mut post_office = self.post_office.lock();
        let position = self.position.lock().clone();
        let number = self.cuts.fetch_add(1, Ordering::Relaxed) + 1;
        Builder { office: self.clone(), changes: post_office.take_changes(), position, number }
    }

    /// The same, if the disk has room for it. Nothing is applied while the changes are gathered, which takes long if
    /// there are many. So where they found no room, it is looked first whether there is enough by now.
    pub(super) async fn cut_if_room(self: &Arc<Self>) -> Option<Builder> {
        if self.lacks_room().await {
            runtime::probe("a checkpoint put off");
            self.spared.fetch_add(1, Ordering::Relaxed);
            return None;
        }
        let begun = runtime::now();
        let cut = self.cut();
        let Some(bytes) = cut.lacks().await else { return Some(cut) };
        cut.put_off();
        let held = self.post_office.lock().stored_bytes();
        let until = seldom(begun).min(runtime::now() + IN_VAIN);
        *self.lacking.lock() = Some(Lacking { bytes, held, until });
        None
    }

    /// Whether there is still no room for what found none.
    async fn lacks_room(&self) -> bool {
        let Some(Lacking { bytes, held, until }) = *self.lacking.lock() else { return false };
        if runtime::now() >= until {
            return false;
        }
        // What has gone since is not written any more.
        let gone = held.saturating_sub(self.post_office.lock().stored_bytes());
        let disk = self.disk.clone();
        let free = runtime::blocking(move || disk.free_bytes()).await;
        free.is_ok_and(|free| free < bytes.saturating_sub(gone.saturating_mul(2)))
    }

    /// Writes the state to the checkpoint without Raft's knowing: a start then has less of the log to apply, and the log
    /// keeps what servers that were away for a while catch up from. On a full disk nothing is done.
    ///
    /// # Errors
    /// The disk's; they end the server.
    pub async fn checkpoint(self: Arc<Self>) -> io::Result<()> {
        if self.damage().is_some() {
            return Ok(());
        }
        let Some(mut cut) = self.cut_if_room().await else { return Ok(()) };
        match cut.write().await {
            Err(error) if is_full(&error) => Ok(()),
            written => self.trouble.note(written),
        }
    }

    /// Whether the checkpoint is being written or replaced.
    pub fn is_writing(&self) -> bool {
        self.writing.try_lock().is_err()
    }

    /// Writes the checkpoint's file anew if it is larger than `least` bytes and mostly empty, which gives the disk its room back. May be
    /// asked all the time. Before less than `reserve` bytes are left, it also ends what keeps the file growing.
    ///
    /// # Errors
    /// The disk's; they end the server.
    pub async fn compact(self: Arc<Self>, least: u64, reserve: u64) -> io::Result<()> {
        if self.damage().is_some() {
            return Ok(());
        }
        let (checkpoint, disk) = (self.checkpoint.clone(), self.disk.clone());
        let sizes =
            runtime::blocking(move || Ok::<_, io::Error>((checkpoint.bytes_on_disk()?, disk.free_bytes()?))).await;
        let (bytes, free) = self.trouble.note(sizes)?;
        self.checkpoint.set_short_of_room(free < reserve.saturating_mul(2));
        // On a full disk this is what makes room. It must not take what little there is.
        let most = bytes.min(free) / EMPTY;
        let (stored, known) = (self.stored(), *self.compacted.lock());
        let held = self.post_office.lock().stored_bytes();
        let is_time = known.not_before.is_none_or(|at| runtime::now() >= at);
        let is_news = is_time && stored != known.looked_at && known.is_outgrown(bytes, held);
        if bytes < least || !is_news || held > most {
            return Ok(());
        }
        // What takes the checkpoint's place would take this file's.
        let Ok(_receiving) = self.receiving.try_lock() else { return Ok(()) };
        let _writing = self.writing.lock().await;
        let (checkpoint, office, begun) = (self.checkpoint.clone(), self.clone(), runtime::now());
        let compacted = runtime::blocking(move || {
            // Until it is done there is no checkpoint, and without one no body leaves memory.
            let in_memory = || office.post_office.lock().totals().content_bytes_in_memory;
            let most_in_memory = in_memory().saturating_add(office.body_memory_bytes);
            let compacted = checkpoint.compact(most, &|| in_memory() <= most_in_memory);
            Ok::<_, io::Error>((compacted?, checkpoint.bytes_on_disk()?))
        });
        let compacted = compacted.await;
        // An attempt in vain has read a part of it: that is not to be done all the time.
        let in_vain = || {
            let not_before = Some(seldom(begun).max(runtime::now() + IN_VAIN));
            *self.compacted.lock() = Compacted { looked_at: stored, not_before, ..known };
        };
        match compacted {
            Ok((true, now)) => {
                runtime::probe("a checkpoint compacted");
                tracing::info!(before = bytes, now, "the checkpoint was mostly empty: it takes less of the disk now");
                *self.compacted.lock() = Compacted { bytes: now, held, looked_at: stored, not_before: None };
                Ok(())
            }
            // There is more in it than was reckoned, such as what it had not heard of yet; or too much has come meanwhile.
            Ok((false, _)) => {
                in_vain();
                Ok(())
            }
            Err(error) if is_full(&error) => {
                in_vain();
                let checkpoint = self.checkpoint.clone();
                // What is left of it goes with the next attempt, or at the next start.
                let _ = runtime::blocking(move || checkpoint.remove_unfinished()).await;
                Ok(())
            }
            Err(error) => self.trouble.note(Err(error)),
        }
    }
}

/// What is known of the checkpoint's file.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Compacted {
    /// How large it was when it was last written anew.
    bytes: u64,
    /// How much the state was reckoned to be when that began.
    held: u64,
    /// Up to which entry the state went in which there was last too much for that.
    looked_at: u64,
    /// When it may be looked at again.
    not_before: Option<Instant>,
}

impl Compacted {
    /// Whether it is worth writing anew a file of so many bytes with so much in it: it has grown since the last time, or most of what was
    /// in it then has gone, too. A backlog is seldom drained by the time that the file is mostly empty.
    fn is_outgrown(&self, bytes: u64, held: u64) -> bool {
        bytes / 2 > self.bytes || held < self.held / EMPTY
    }
}

/// A checkpoint that found no room.
#[derive(Debug, Clone, Copy)]
pub(super) struct Lacking {
    /// Bytes that would have to be left for it.
    bytes: u64,
    /// How much the state was reckoned to be then; 0 if it does not matter how much of it has gone.
    held: u64,
    /// It is tried again from then on, whatever is left.
    until: Instant,
}

/// When to try again what was begun at that time and was in vain.
fn seldom(begun: Instant) -> Instant {
    runtime::now() + runtime::now().saturating_duration_since(begun) * SELDOM
}

/// Writes one cut of the state to the checkpoint.
pub struct Builder {
    office: Arc<Office>,
    changes: Vec<Change>,
    position: Applied,
    /// Which cut it is. A later one has all that is in this one.
    number: u64,
}

impl Builder {
    /// How many bytes would have to be left on the disk, if there are fewer.
    async fn lacks(&self) -> Option<u64> {
        let disk = self.office.disk.clone();
        let bytes: u64 = self.changes.iter().map(Change::bytes).sum();
        let needed = bytes.saturating_mul(2).saturating_add(SLACK);
        let free = runtime::blocking(move || disk.free_bytes()).await;
        let no_room = free.is_ok_and(|free| free < needed);
        if no_room {
            tracing::warn!(bytes, "no room for a checkpoint: put off");
        }
        no_room.then_some(needed)
    }

    /// It is not written.
    fn put_off(&self) {
        runtime::probe("a checkpoint put off");
        let mut post_office = self.office.post_office.lock();
        if self.is_latest() {
            post_office.changes_lost();
        }
    }

    /// To be asked with the office's lock held.
    fn is_latest(&self) -> bool {
        self.office.cuts.load(Ordering::Relaxed) == self.number
    }

    /// Writes it, unless it is void by now: because of a later cut, or because a snapshot that was installed since is ahead
    /// of it and has replaced what it changes.
    async fn write(&mut self) -> io::Result<()> {
        let _writing = self.office.writing.lock().await;
        let is_void = {
            let _post_office = self.office.post_office.lock();
            self.office.position.lock().generation != self.position.generation || !self.is_latest()
        };
        if is_void {
            return Ok(());
        }
        let meta = CheckpointMeta { applied: self.position.id, membership: self.position.membership.clone() };
        let (changes, encoded) = (std::mem::take(&mut self.changes), meta.encode());
        let (checkpoint, disk, begun) = (self.office.checkpoint.clone(), self.office.disk.clone(), runtime::now());
        let flushed = runtime::blocking(move || checkpoint.flush(&changes, &encoded)).await;
        if flushed.is_ok() {
            *self.office.stored.lock() = meta;
            *self.office.lacking.lock() = None;
        } else if matches!(&flushed, Err(StorageError::Io(error)) if is_full(error)) {
            // It may take far more than was reckoned: a small change, too, has a whole page written anew, and how many
            // the file has to spare only redb knows. After an attempt in vain all of the file is verified. So the next
            // one has time, unless there is more room.
            let free = runtime::blocking(move || disk.free_bytes()).await.unwrap_or(0);
            let until = seldom(begun).min(runtime::now() + IN_VAIN);
            *self.office.lacking.lock() = Some(Lacking { bytes: free.saturating_add(SLACK), held: 0, until });
        }
        let mut post_office = self.office.post_office.lock();
        if !self.is_latest() {
            // What it had was given back when the later one was taken, and is written once more.
            return Ok(flushed?);
        }
        match flushed {
            Ok(()) => {
                runtime::probe("a checkpoint taken");
                post_office.changes_durable();
                post_office.release_contents(self.office.body_memory_bytes);
                Ok(())
            }
            Err(error) => {
                post_office.changes_lost();
                Err(error.into())
            }
        }
    }
}

/// What openraft gets where none was made, since it would take an error for the end. It cleans the log up to where a snapshot ends, so
/// this one has no end.
fn nothing() -> Snapshot {
    let meta = SnapshotMeta { last_log_id: None, last_membership: StoredMembership::default() };
    Snapshot { meta, snapshot: SnapshotData::Missing }
}

impl RaftSnapshotBuilder<TypeConfig> for Builder {
    type SnapshotData = SnapshotData;

    async fn build_snapshot(&mut self) -> io::Result<Snapshot> {
        loop {
            let written = self.write().await;
            let checkpoint = &self.office.checkpoint;
            match (written, Office::snapshot_of(checkpoint)) {
                // The one before is as good as it was, if there was one.
                (Err(error), Ok(before)) if is_full(&error) => {
                    return Ok(before.unwrap_or_else(nothing));
                }
                // Nor does want of room end the server if damage was found on the way: it goes on with what is in its
                // memory.
                (Err(error), _) if is_full(&error) && self.office.damage().is_some() => return Ok(nothing()),
                (Err(error), _) | (Ok(()), Err(error)) => {
                    let failed = self.office.trouble.note(Err(error));
                    return if self.office.damage().is_some() { Ok(nothing()) } else { failed };
                }
                (Ok(()), Ok(Some(current))) => return Ok(current),
                // A later cut made this one void, and the very first checkpoint is yet to be written.
                (Ok(()), Ok(None)) => *self = self.office.cut(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use crate::raft::{CommittedLeaderId, Listener, LogId, load};
    use restante_proto::batch::{Batch, BatchHeader, encode_entry};
    use restante_proto::command::Command;
    use restante_proto::{Origin, Time};
    use restante_runtime::Disk;
    use restante_state::{Effect, PostOffice};
    use restante_storage::Checkpoint;
    use restante_storage::testing::{FaultDisk, TestRuntime};

    struct Deaf;

    impl Listener for Deaf {
        fn effect(&self, _: Effect<'_>) {}
        fn applied(&self, _: &PostOffice, _: LogId) {}
        fn installed(&self, _: &PostOffice, _: Option<LogId>) {}
    }

    fn open(disk: &Arc<dyn Disk>) -> Arc<Office> {
        let checkpoint = Checkpoint::open(disk.clone()).unwrap();
        let post_office = load(&checkpoint).unwrap();
        Arc::new(Office::open(checkpoint, post_office, disk.clone(), Arc::new(Deaf), u64::MAX).unwrap())
    }

    /// Applies entry `index`, which registers a client.
    fn register(office: &Office, index: u64) {
        let mut frames = BytesMut::new();
        let name = format!("client-{index}");
        Command::Register { nonce: index.into(), name: &name, home: "a" }.put(&mut frames, b"");
        let origin = Origin { incarnation: 1, boot: 1 };
        let header = BatchHeader { origin, sequence: index, bytes: frames.len() as u32, commands: 1 };
        let entry = encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]);
        office.post_office.lock().apply_entry(index, &entry, &mut |_| {}).unwrap();
        office.position.lock().id = Some(LogId { leader_id: CommittedLeaderId { term: 1 }, index });
    }

    #[test]
    fn a_file_is_written_anew_again_when_it_has_grown_or_the_rest_is_gone_too() {
        TestRuntime::install(1);
        assert!(Compacted::default().is_outgrown(2, 0));
        let known = Compacted { bytes: 1000, held: 400, ..Compacted::default() };
        assert!(!known.is_outgrown(1000, 400));
        assert!(!known.is_outgrown(2000, 100));
        assert!(known.is_outgrown(2002, 400));
        assert!(known.is_outgrown(1000, 99));
    }

    #[tokio::test]
    async fn nothing_is_cut_as_long_as_there_is_no_room_for_what_found_none() {
        TestRuntime::install(1);
        let faulty = FaultDisk::new();
        let disk: Arc<dyn Disk> = Arc::new(faulty.clone());
        let office = open(&disk);
        register(&office, 1);
        faulty.knobs(|knobs| knobs.capacity = Some(1 << 20));
        assert!(office.cut_if_room().await.is_none());
        let lacking = office.lacking.lock().unwrap();
        *office.lacking.lock() = Some(Lacking { until: runtime::now() + IN_VAIN, ..lacking });
        assert!(office.cut_if_room().await.is_none());
        assert_eq!((office.cuts.load(Ordering::Relaxed), office.cuts()), (1, 2), "the second time it was looked first");
        faulty.knobs(|knobs| knobs.capacity = None);
        office.clone().checkpoint().await.unwrap();
        assert_eq!((office.stored(), office.lacking.lock().is_none()), (1, true));
    }

    /// Whatever the order in which cuts are written, the checkpoint ends up with all of the state.
    #[tokio::test]
    async fn of_two_cuts_the_later_one_counts_whichever_is_written_first() {
        TestRuntime::install(1);
        for order in [[0, 1], [1, 0]] {
            let disk: Arc<dyn Disk> = Arc::new(FaultDisk::new());
            let office = open(&disk);
            register(&office, 1);
            let first = office.cut();
            register(&office, 2);
            let mut cuts = [Some(first), Some(office.cut())];
            for which in order {
                cuts[which].take().unwrap().write().await.unwrap();
                let (applied, _) = office.applied();
                let stored = office.checkpoint.meta().unwrap().map(|meta| CheckpointMeta::decode(&meta).unwrap());
                let expected = if which == 1 || order == [1, 0] { applied } else { None };
                assert_eq!(stored.and_then(|meta| meta.applied), expected, "{order:?} {which}");
            }
            register(&office, 3);
            office.clone().checkpoint().await.unwrap();
            let digest = office.post_office.lock().digest();
            drop((cuts, office));
            assert_eq!(open(&disk).post_office.lock().digest(), digest, "{order:?}");
        }
    }

    /// A cut that is overtaken while it is being written has not made durable what the later one is to write.
    #[tokio::test]
    async fn a_cut_that_is_overtaken_while_it_is_written_makes_nothing_durable() {
        TestRuntime::install(1);
        let disk: Arc<dyn Disk> = Arc::new(FaultDisk::new());
        let office = open(&disk);
        register(&office, 1);
        let mut first = office.cut();
        let overtaken = async {
            let written = first.write();
            let later = async {
                // Blocking work yields before it is done: this comes in between.
                register(&office, 2);
                office.cut()
            };
            let (written, later) = tokio::join!(written, later);
            written.unwrap();
            later
        };
        let later = overtaken.await;
        later.put_off();
        office.clone().checkpoint().await.unwrap();
        let digest = office.post_office.lock().digest();
        drop((first, later, office));
        assert_eq!(open(&disk).post_office.lock().digest(), digest);
    }
}
