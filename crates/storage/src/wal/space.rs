//! Making segments ahead of need, noticing in time that there is no room for another one, and removing old ones.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use rand::Rng as _;

use super::batch::SECTOR;
use super::newest::{self, Note};
use super::segment::{self, Segment};
use super::state::{Shared, is_full};
use super::{LogSettings, writer};
use restante_runtime as runtime;
use restante_runtime::Disk;

/// How long to wait before looking for space again.
const AGAIN: Duration = Duration::from_millis(500);

/// Makes the segment that `note` calls the newest, and writes the note. Its number is used up in any case.
///
/// # Errors
/// [`io::ErrorKind::StorageFull`] if less than half of the reserve would be left; the disk's.
pub fn make(disk: &dyn Disk, settings: &LogSettings, note: Note, salt: u64, bytes: u64) -> io::Result<Segment> {
    let (number, least) = (note.newest, settings.reserve_bytes / 2);
    let bytes = bytes.next_multiple_of(SECTOR as u64);
    let free = disk.free_bytes()?;
    if free < least.saturating_add(bytes) {
        let text = format!("{} has {free} bytes left; another {bytes} are to leave {least}", disk.describe());
        return Err(io::Error::new(io::ErrorKind::StorageFull, text));
    }
    let made = segment::make(disk, settings.shard, number, salt, bytes)?;
    if let Err(error) = newest::write(disk, note) {
        // It must not take up the little space there may be. If it cannot be removed: the next start does. But the note may have
        // taken its place before the error: then a log without the segment would be damaged.
        if newest::read(disk).is_ok_and(|now| now.is_none_or(|now| now.newest < number)) {
            let _ = segment::remove(disk, &[number]);
        }
        return Err(error);
    }
    Ok(made)
}

/// Whether sends are to be refused. The other half of the reserve is for those that were let in before, and for what makes
/// room: acknowledgements, and all that goes with them.
fn is_low(disk: &dyn Disk, settings: &LogSettings) -> bool {
    let one_more = (settings.reserve_bytes / 2).saturating_add(settings.segment_bytes);
    disk.free_bytes().is_ok_and(|free| free < settings.reserve_bytes.max(one_more))
}

/// Starts a task that looks how much space there is, and makes a spare segment if there is none.
pub fn begin(shared: &Arc<Shared>) {
    shared.state.lock().making = true;
    runtime::spawn(keep_trying(shared.clone()));
}

/// Has a spare segment made, unless there is one.
pub fn ensure_spare(shared: &Arc<Shared>) {
    {
        let state = shared.state.lock();
        if state.closed || state.poisoned.is_some() || state.has_spare() {
            return;
        }
        if state.making {
            // It looks for space now and then. Where there was none for a segment, only space helps.
            if !state.no_room {
                shared.space.notify_one();
            }
            return;
        }
    }
    begin(shared);
}

async fn keep_trying(shared: Arc<Shared>) {
    loop {
        let wanted = {
            let mut state = shared.state.lock();
            if state.closed || state.poisoned.is_some() {
                return;
            }
            // The current one, until there is a spare. It has a durable batch: if nothing of it is left at a start, something
            // is missing.
            let current = state.ends.last_key_value().map_or(0, |(&number, _)| number);
            let newest = state.segments.last_key_value().map_or(0, |(&number, _)| number);
            // Else the log is about to write to the spare that there was, and says when it has.
            let is_time = current == newest;
            (is_time && !state.has_spare()).then(|| {
                let number = state.next_segment;
                state.next_segment += 1;
                let bytes = state.wanted_bytes.max(shared.settings.segment_bytes);
                (number, bytes, state.spare.take(), Note { newest, current })
            })
        };
        let salt = runtime::rng().next_u64();
        let with = shared.clone();
        let (made, low) = runtime::blocking(move || {
            let ended = with.ended.read();
            if *ended {
                return (Ok(None), false);
            }
            let make = |(number, bytes, unfit, before): (u64, u64, Option<Segment>, Note)| {
                // One that is too small goes first, since segments are used in the order of their numbers.
                if let Some(unfit) = unfit {
                    newest::write(&*with.disk, before)?;
                    segment::remove(&*with.disk, &[unfit.number])?;
                }
                make(&*with.disk, &with.settings, Note { newest: number, ..before }, salt, bytes)
            };
            (wanted.map(make).transpose(), is_low(&*with.disk, &with.settings))
        })
        .await;
        let (no_room, poison) = match &made {
            Ok(_) => (false, None),
            Err(error) if is_full(error) => (true, None),
            Err(error) => (false, Some(writer::poison(&shared, error))),
        };
        let done = {
            let mut state = shared.state.lock();
            if (no_room || low) && !state.full {
                runtime::probe("the disk is full");
            }
            (state.full, state.no_room) = (no_room || low, no_room);
            if let Ok(Some(segment)) = made {
                state.spare = Some(segment);
            }
            let done = !state.full && (state.has_spare() || poison.is_some());
            state.making = !done;
            done
        };
        if let Some(waiting) = poison {
            waiting.tell();
        }
        shared.work.notify_one();
        if done {
            return;
        }
        let _ = runtime::timeout(AGAIN, shared.space.notified()).await;
    }
}

/// Starts a task that removes what is superfluous, unless one is at it. The log goes on meanwhile: to remove a large file
/// takes some file systems tens of milliseconds.
pub fn ensure_cleared(shared: &Arc<Shared>) {
    if !std::mem::replace(&mut shared.state.lock().clearing, true) {
        runtime::spawn(clear(shared.clone()));
    }
}

/// Only one task at a time, and oldest first: no crash may leave a hole.
async fn clear(shared: Arc<Shared>) {
    loop {
        let superfluous = {
            let mut state = shared.state.lock();
            let over = state.closed || state.poisoned.is_some() || state.superfluous.is_empty();
            if over {
                state.clearing = false;
                return;
            }
            std::mem::take(&mut state.superfluous)
        };
        let (with, numbers) = (shared.clone(), superfluous.clone());
        let removing = runtime::blocking(move || {
            let ended = with.ended.read();
            if *ended { Ok(()) } else { segment::remove(&*with.disk, &numbers) }
        });
        match removing.await {
            Ok(()) => {}
            Err(error) if is_full(&error) => {
                // Before those that have come since: no crash may leave a hole.
                shared.state.lock().superfluous.splice(0..0, superfluous);
                runtime::sleep(AGAIN).await;
            }
            Err(error) => writer::poison(&shared, &error).tell(),
        }
        shared.space.notify_one();
    }
}
