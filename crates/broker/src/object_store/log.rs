//! Uploads the committed log.
//!
//! Objects are uploaded one after the other, so a cluster that dies leaves no hole before its last one. Nothing about this
//! is in the log itself, or an idle cluster would never stop writing. The servers tell each other in their statuses.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use openraft::EntryPayload;
use openraft_rt::watch::WatchReceiver as _;
use restante_object_format::{LogEntries, LogName, ManifestName, covered_from};
use restante_proto::monitoring::cluster::Severity;
use restante_proto::storage::batch::EntryHeader;
use restante_proto::wire::frame;
use restante_runtime as runtime;
use restante_runtime::Probe;

use super::servers::create_confirmed;
use super::work::{Term, repeat};
use crate::raft::{Entry, EntryBody, LogStore};
use crate::replica::objects::{Failure, Work};

/// How often the leader checks whether it has entries to upload.
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// A full disk cannot free entries before their upload, so the interval is then divided by this.
const FULL_DISK_SPEEDUP: u32 = 4;

/// Lists the log after the entry at `index`. Also returns whether it continues from there up to the entry at `wanted`.
pub(super) async fn list_after(
    term: &Term<'_>,
    index: u64,
    wanted: u64,
) -> Result<(BTreeMap<LogName, u64>, bool), Failure> {
    let store = &term.objects.store;
    let after = LogName { last: index, ..LogName::default() };
    let is_whole = |log: &_| covered_from(log, index).last().map_or(index, |object| object.last) >= wanted;
    let mut log = store.list(Some(after)).await?;
    // Some services leave out objects when a listing starts after a name.
    if !is_whole(&log) {
        log = store.list(None).await?.split_off(&after);
    }
    let is_whole = is_whole(&log);
    Ok((log, is_whole))
}

/// Finds the log index after which the backup continues. Returns `None` if there is no backup yet.
pub(super) async fn find_position(term: &Term<'_>) -> Result<Option<u64>, Failure> {
    let objects = term.objects;
    if objects.backed_up() > 0 {
        return Ok(Some(objects.backed_up()));
    }
    let snapshot = objects.store.list::<ManifestName>(None).await?.into_keys().next_back().map(|name| name.index);
    let purged = term.replica.raft.metrics().borrow_watched().purged.map_or(0, |id| id.index);
    let (log, _) = list_after(term, snapshot.unwrap_or(0), purged).await?;
    Ok(log.into_keys().next_back().map(|name| name.last).or(snapshot))
}

/// Uploads the entries after `position`. Never returns.
pub(super) async fn upload(term: &Term<'_>, position: u64) {
    let settings = term.settings();
    let wal = &term.replica.wal;
    let position = AtomicU64::new(position);
    let interval = || settings.backup_interval / if term.replica.rejects_sends() { FULL_DISK_SPEEDUP } else { 1 };
    loop {
        let started = runtime::now();
        let written = wal.bytes_written();
        let applied = term.applied();
        while position.load(Ordering::Relaxed) < applied {
            repeat(term, Work::UploadLog, || upload_next(term, &position)).await;
        }
        while term.applied() <= position.load(Ordering::Relaxed) {
            runtime::sleep(POLL_INTERVAL).await;
        }
        while runtime::now() < started + interval()
            && wal.bytes_written() - written < settings.object_bytes
            && !term.objects.is_stopping.load(Ordering::Relaxed)
        {
            runtime::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Uploads one object with the next entries that the WAL has after `position`, and advances that.
async fn upload_next(term: &Term<'_>, position: &AtomicU64) -> Result<(), Failure> {
    let mut is_uploaded = false;
    while !is_uploaded && position.load(Ordering::Relaxed) < term.applied() {
        let after = position.load(Ordering::Relaxed);
        let entries = read_after(term, after).await?;
        // A follower that has installed a snapshot may still have entries below it that were never committed.
        if !term.lasts() {
            return std::future::pending().await;
        }
        is_uploaded = !entries.is_empty();
        let last = if is_uploaded { upload_entries(term, after, entries).await? } else { skip(term, after) };
        position.store(last, Ordering::Relaxed);
        term.objects.raise_backed_up(last);
    }
    Ok(())
}

/// Reads the applied entries after `position` that fill one object. Returns none if the WAL has lost the first.
pub(super) async fn read_after(term: &Term<'_>, position: u64) -> Result<Vec<Entry>, Failure> {
    let read = LogStore::read(&term.replica.wal, position + 1..term.applied() + 1, term.settings().object_bytes).await;
    let read = term.replica.store.failure.track(read).map_err(Failure::local)?;
    Ok(if read.first().is_some_and(|first| first.log_id.index == position + 1) { read } else { Vec::new() })
}

/// Uploads the committed entries that were `read` after `position` as one object, and returns the index of the last.
pub(super) async fn upload_entries(term: &Term<'_>, position: u64, read: Vec<Entry>) -> Result<u64, Failure> {
    let last = read.last().map_or(position, |entry| entry.log_id.index);
    let mut name = LogName { first: position + 1, last, ..LogName::default() };
    let mut entries = LogEntries::default();
    for entry in read {
        if let EntryPayload::Normal(EntryBody(body)) = entry.payload {
            name.until = frame::take::<EntryHeader>(&body).map_or(name.until, |(header, _)| header.time.utc);
            entries.push(entry.log_id.index, body);
        }
    }
    create_confirmed(term, &term.objects.store, name, entries).await?;
    Ok(last)
}

/// Reports that the WAL has lost the entry after `position`, and returns the index after which the backup resumes. That is
/// the checkpoint's, so that a disk without space for a newer one can still close the gap.
fn skip(term: &Term<'_>, position: u64) -> u64 {
    let Term { replica, objects, .. } = term;
    let resumed = Some(replica.store.stored()).filter(|stored| *stored > position).unwrap_or_else(|| term.applied());
    runtime::probe(Probe::BackupGap);
    let since = runtime::now() - objects.lag();
    objects.raise_backed_up(resumed);
    objects.findings.lock().is_whole = false;
    objects.maintain_now.notify_one();
    // While the store is away, each further skip only widens the gap.
    if objects.findings.lock().lacks_snapshot_since.replace(since).is_none() {
        objects.gaps.fetch_add(1, Ordering::Relaxed);
        let message = format!(
            "the continuous backup has a gap after log index {position}, because the WAL was truncated before the object \
             store had taken the next entries; it resumes with a new snapshot"
        );
        replica.record(Severity::Warning, "backup_gap", &replica.me.name, message);
    }
    resumed
}
