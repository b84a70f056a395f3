//! Background tasks that preallocate segments, monitor free space, and reuse or remove obsolete segments.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng as _;

use super::batch::SECTOR;
use super::newest::{self, NewestMarker};
use super::segment::{self, Retired, Segment};
use super::state::{Obsolete, Shared, is_full};
use super::{WalSettings, writer};
use restante_proto::limits::SEGMENT_BYTES_DEFAULT;
use restante_runtime as runtime;
use restante_runtime::{Disk, Probe};

/// How often to retry while the disk is full.
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
/// Files are kept for reuse until no segment has been created for this long.
const REUSE_TIMEOUT: Duration = Duration::from_secs(2);
/// The checksums of this many segments are kept, which limits the files that can be reused. They take 4 bytes per
/// sector, or 2 MiB with the default segment size.
const REUSABLE_SEGMENTS_MAX: usize = 16;
/// An enlarged segment holds this many batches: its first, one for each of the four syncs that create the next segment,
/// and one as a margin.
const BATCHES_PER_ENLARGED_SEGMENT: u64 = 6;
/// An enlarged segment takes at most one part in this many of the free space above the reserve.
const FREE_SPACE_PER_ENLARGED_SEGMENT: u64 = 64;

/// Creates segment `marker.newest` and writes the marker. The segment number and the `reused` file are consumed even on
/// failure.
///
/// # Errors
/// [`io::ErrorKind::StorageFull`] if less than half the reserve would remain and no file is recycled, or any other I/O error.
pub fn create_segment(
    disk: &dyn Disk,
    settings: &WalSettings,
    marker: NewestMarker,
    salt: u64,
    bytes: u64,
    reused: Option<&Retired>,
) -> io::Result<Segment> {
    let number = marker.newest;
    let min_free = settings.reserve_bytes / 2;
    let bytes = bytes.next_multiple_of(SECTOR as u64);
    let free = disk.free_bytes()?;
    let is_recycled = reused.is_some_and(|reused| reused.checksums.is_none());
    if free < min_free.saturating_add(bytes) && !is_recycled {
        // A copy-on-write file system needs free space to overwrite a file, so try again without it.
        if let Some(reused) = reused {
            segment::remove(disk, reused.number)?;
            return create_segment(disk, settings, marker, salt, bytes, None);
        }
        let text = format!(
            "not enough disk space in {}: {free} bytes free, but a segment of {bytes} bytes must leave \
             {min_free} free. Free some space or lower --disk-reserve",
            disk.describe()
        );
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }
    let created = segment::create(disk, settings.shard, (number, salt, bytes), reused)?;
    if let Err(error) = newest::write(disk, marker) {
        // Free the segment's space, unless the marker was replaced before the error: removing a segment that it names
        // would be damage. If removal fails, the next startup handles it.
        if newest::read(disk).is_ok_and(|now| now.is_none_or(|now| now.newest < number)) {
            let _ = segment::remove(disk, number);
        }
        return Err(error);
    }
    Ok(created)
}

/// Returns whether sends should be rejected. Half of the reserve remains for admitted sends and for the acks that free
/// space.
fn is_low(free: u64, settings: &WalSettings) -> bool {
    let one_more = (settings.reserve_bytes / 2).saturating_add(settings.segment_bytes);
    free < settings.reserve_bytes.max(one_more)
}

/// Starts the allocator if `free` bytes are too few. It checks for itself, and keeps doing so until the disk has space again.
pub fn observe(shared: &Arc<Shared>, free: u64) {
    if is_low(free, &shared.settings) {
        start_allocator(shared);
    }
}

/// Returns whether a disk that was not full at its last check can take a segment for `bytes`. That check only covers a
/// segment of the usual size, so this asks the file system about a larger one. The default size holds any entry.
pub fn can_allocate(shared: &Shared, bytes: u64) -> bool {
    bytes <= shared.settings.segment_bytes
        || !shared.disk.free_bytes().is_ok_and(|free| free < (shared.settings.reserve_bytes / 2).saturating_add(bytes))
}

/// Starts the task that checks free space and creates a spare segment, unless it is running.
pub fn start_allocator(shared: &Arc<Shared>) {
    if !std::mem::replace(&mut shared.state.lock().allocating, true) {
        runtime::spawn(run_allocator(shared.clone()));
    }
}

/// Requests a spare segment if there is none.
pub fn ensure_spare(shared: &Arc<Shared>) {
    {
        let state = shared.state.lock();
        if state.closed || state.poisoned.is_some() || state.has_spare() {
            return;
        }
        if state.allocating {
            // The allocator polls by itself. Waking it is pointless if its last attempt ran out of space.
            if !state.no_space {
                shared.space.notify_one();
            }
            return;
        }
    }
    start_allocator(shared);
}

/// Returns the size of the next segment, unless a single write needs more. If consecutive writes outgrow the configured
/// size, each would wait for a segment of its own, so the segment is enlarged, up to the default size.
async fn preferred_bytes(shared: &Shared) -> u64 {
    let WalSettings { segment_bytes, reserve_bytes, .. } = shared.settings;
    let (demand, is_full) = {
        let state = shared.state.lock();
        (state.last_batch_bytes + state.queued_bytes(), state.full)
    };
    if is_full || demand <= segment_bytes || segment_bytes >= SEGMENT_BYTES_DEFAULT {
        return segment_bytes;
    }
    let disk = shared.disk.clone();
    let free = runtime::blocking(move || disk.free_bytes()).await.unwrap_or(0);
    let limit = (free.saturating_sub(reserve_bytes) / FREE_SPACE_PER_ENLARGED_SEGMENT).min(SEGMENT_BYTES_DEFAULT);
    segment_bytes.max(limit.min(demand * BATCHES_PER_ENLARGED_SEGMENT))
}

async fn run_allocator(shared: Arc<Shared>) {
    loop {
        let preferred = preferred_bytes(&shared).await;
        let mut reused = None::<Retired>;
        let wanted = {
            let mut state = shared.state.lock();
            if state.closed || state.poisoned.is_some() {
                return;
            }
            // The marker names the last segment with a durable batch, so that recovery notices if its data is lost.
            let current = state.ends.last_key_value().map_or(0, |(&number, _)| number);
            let newest = state.segments.last_key_value().map_or(0, |(&number, _)| number);
            // Otherwise the writer has just taken the spare, and requests a new one after its first batch.
            let current_is_written = current == newest;
            (current_is_written && !state.has_spare()).then(|| {
                let number = state.next_segment;
                state.next_segment += 1;
                let bytes = state.wanted_bytes.max(preferred);
                if bytes == shared.settings.segment_bytes {
                    reused = state.retired.pop();
                }
                if let Some(reused) = reused.as_mut().filter(|_| state.full && state.may_recycle) {
                    reused.checksums = None;
                }
                (number, bytes, state.spare.take(), NewestMarker { newest, current })
            })
        };
        let salt = runtime::rng().next_u64();
        let task_shared = shared.clone();
        let (created, low, mut reused) = runtime::blocking(move || {
            let ended = task_shared.released.read();
            if *ended {
                return (Ok(None), false, None);
            }
            let create = |(number, bytes, undersized, before): (u64, u64, Option<Segment>, NewestMarker)| {
                // Remove an undersized spare first, because segments are used in numerical order.
                if let Some(undersized) = undersized {
                    newest::write(&*task_shared.disk, before)?;
                    segment::remove(&*task_shared.disk, undersized.number)?;
                }
                create_segment(
                    &*task_shared.disk,
                    &task_shared.settings,
                    NewestMarker { newest: number, ..before },
                    salt,
                    bytes,
                    reused.as_ref(),
                )
            };
            let created = wanted.map(create).transpose();
            (created, task_shared.disk.free_bytes().is_ok_and(|free| is_low(free, &task_shared.settings)), reused)
        })
        .await;
        if let Some(reused) = reused.take_if(|_| created.is_err()) {
            // Removing the file may have failed too, and only the cleaner retries that.
            shared.state.lock().obsolete.push_back(reused.into());
            start_cleaner(&shared);
        }
        let (no_space, poison) = match &created {
            Ok(_) => (false, None),
            Err(error) if is_full(error) => (true, None),
            Err(error) => (false, Some(writer::poison(&shared, error))),
        };
        let done = {
            let mut state = shared.state.lock();
            if (no_space || low) && !state.full {
                runtime::probe(Probe::DiskFull);
            }
            state.full = no_space || low;
            state.no_space = no_space;
            if let Ok(Some(segment)) = created {
                if segment.bytes == shared.settings.segment_bytes {
                    if reused.as_ref().is_some_and(|reused| reused.checksums.is_none()) {
                        runtime::probe(Probe::WalSegmentRecycled);
                    }
                    let checksums = reused.and_then(|reused| reused.checksums).filter(|_| segment.is_reused);
                    let checksums = checksums.inspect(|_| runtime::probe(Probe::WalSegmentReused));
                    let checksums = checksums.unwrap_or_else(|| vec![0; segment.bytes as usize / SECTOR]);
                    state.checksums.insert(segment.number, checksums);
                    if state.checksums.len() + state.retired.len() > REUSABLE_SEGMENTS_MAX {
                        state.checksums.pop_first();
                    }
                } else if preferred > shared.settings.segment_bytes {
                    runtime::probe(Probe::WalSegmentEnlarged);
                }
                state.spare = Some(segment);
                state.created_at = runtime::now();
            }
            let done = !state.full && (state.has_spare() || poison.is_some());
            state.allocating = !done;
            done
        };
        if let Some(waiting) = poison {
            waiting.notify();
        }
        shared.work.notify_one();
        if done {
            return;
        }
        let _ = runtime::timeout(RETRY_INTERVAL, shared.space.notified()).await;
    }
}

/// Starts the task that removes obsolete segments, or wakes it. Removal runs apart from the writer because deleting a
/// large file can take tens of milliseconds.
pub fn start_cleaner(shared: &Arc<Shared>) {
    if std::mem::replace(&mut shared.state.lock().cleaning, true) {
        shared.garbage.notify_one();
    } else {
        runtime::spawn(run_cleaner(shared.clone()));
    }
}

/// Retires or removes obsolete segments, and removes the retired files once the WAL is quiet or their space is
/// needed.
async fn run_cleaner(shared: Arc<Shared>) {
    loop {
        let task_shared = shared.clone();
        let has_room = runtime::blocking(move || has_room_for_retired(&*task_shared.disk, &task_shared.settings)).await;
        let (keep, mut obsolete) = {
            let mut state = shared.state.lock();
            if state.closed || state.poisoned.is_some() || (state.obsolete.is_empty() && state.retired.is_empty()) {
                state.cleaning = false;
                return;
            }
            let may_retire = has_room && runtime::now() < state.created_at + REUSE_TIMEOUT;
            let mut obsolete = std::mem::take(&mut state.obsolete);
            // Another program could take the space of a removed file, and the WAL would be left without a next segment.
            let needs_one = state.full && state.may_recycle && state.spare.is_none();
            if !may_retire {
                let kept = state.retired.len().min(needs_one.into());
                obsolete.extend(state.retired.drain(kept..).map(Obsolete::from));
            }
            let keep = if may_retire {
                Keep::Reusable
            } else if needs_one && state.retired.is_empty() {
                Keep::One
            } else {
                Keep::Nothing
            };
            (keep, obsolete)
        };
        if obsolete.is_empty() {
            let _ = runtime::timeout(RETRY_INTERVAL, shared.garbage.notified()).await;
            continue;
        }
        let task_shared = shared.clone();
        let (cleaned, left, retired) = runtime::blocking(move || {
            let ended = task_shared.released.read();
            let mut retired = Vec::new();
            let cleaned = if *ended { Ok(()) } else { clean(&*task_shared.disk, keep, &mut obsolete, &mut retired) };
            (cleaned, obsolete, retired)
        })
        .await;
        {
            let mut state = shared.state.lock();
            // Requeue at the front to keep the oldest-first order.
            left.into_iter().rev().for_each(|segment| state.obsolete.push_front(segment));
            state.retired.extend(retired);
        }
        match cleaned {
            Ok(()) => {}
            Err(error) if is_full(&error) => runtime::sleep(RETRY_INTERVAL).await,
            Err(error) => writer::poison(&shared, &error).notify(),
        }
        shared.space.notify_one();
    }
}

/// Returns whether the disk is so far from full that retired files take no space that something else needs.
fn has_room_for_retired(disk: &dyn Disk, settings: &WalSettings) -> bool {
    let needed = settings.reserve_bytes.saturating_add(settings.segment_bytes).saturating_mul(2);
    disk.free_bytes().is_ok_and(|free| free >= needed)
}

/// Which files of obsolete segments are retired rather than removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Keep {
    /// All whose checksums are known.
    Reusable,
    /// The first that can be recycled.
    One,
    Nothing,
}

/// Removes the `obsolete` segments in order, or moves them to `retired`. After an error, the rest stay in `obsolete`.
fn clean(disk: &dyn Disk, keep: Keep, obsolete: &mut VecDeque<Obsolete>, retired: &mut Vec<Retired>) -> io::Result<()> {
    while let Some(segment) = obsolete.front_mut() {
        let number = segment.number;
        // After a failed attempt, the file may have either name.
        let is_recyclable = std::mem::take(&mut segment.is_recyclable);
        let checksums = segment.checksums.take().filter(|_| keep == Keep::Reusable);
        if checksums.is_some() || (keep == Keep::One && is_recyclable && retired.is_empty()) {
            segment::retire(disk, number)?;
            retired.push(Retired { number, checksums });
        } else {
            segment::remove(disk, number)?;
        }
        obsolete.pop_front();
    }
    Ok(())
}
