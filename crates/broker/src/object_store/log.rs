//! Uploads the committed log.
//!
//! Objects are uploaded one after the other, so a cluster that dies leaves no hole before its last one. Nothing about this
//! is in the log itself, or an idle cluster would never stop writing. The servers tell each other in their statuses.

use std::sync::atomic::Ordering;
use std::time::Duration;

use openraft::EntryPayload;
use restante_object_format::{LogEntries, LogName, ManifestName};
use restante_proto::batch::EntryHeader;
use restante_proto::cluster::Severity;
use restante_proto::frame;
use restante_runtime as runtime;
use restante_runtime::Probe;

use super::servers::confirm_shared;
use super::work::{Term, repeat};
use crate::raft::{EntryBody, LogStore};
use crate::replica::objects::{Failure, Work};

/// How often the leader checks whether it has entries to upload.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Finds the log index after which this leader continues.
pub(super) async fn find_position(term: &Term<'_>) -> Result<u64, Failure> {
    let objects = term.objects;
    if objects.backed_up() == 0 {
        let snapshot = objects.store.list::<ManifestName>(None).await?.into_keys().next_back().map(|name| name.index);
        let after = snapshot.map(|last| LogName { last, ..LogName::default() });
        let uploaded = objects.store.list(after).await?.into_keys().next_back().map(|name| name.last);
        // A new backup starts with a snapshot.
        objects.raise_backed_up(uploaded.or(snapshot).unwrap_or_else(|| term.applied()));
    }
    Ok(objects.backed_up())
}

/// Uploads the entries after `position`. Never returns.
pub(super) async fn upload(term: &Term<'_>, mut position: u64) {
    let (settings, wal) = (term.settings(), &term.replica.wal);
    loop {
        let (started, written, applied) = (runtime::now(), wal.bytes_written(), term.applied());
        while position < applied {
            position = repeat(term.objects, Work::UploadLog, || upload_next(term, position)).await;
            term.objects.raise_backed_up(position);
        }
        while term.applied() <= position {
            runtime::sleep(POLL_INTERVAL).await;
        }
        while runtime::now() < started + settings.backup_interval
            && wal.bytes_written() - written < settings.object_bytes
        {
            runtime::sleep(POLL_INTERVAL).await;
        }
    }
}

/// Uploads one object with the entries after `position`, and returns the new position.
async fn upload_next(term: &Term<'_>, position: u64) -> Result<u64, Failure> {
    let (replica, applied) = (term.replica, term.applied());
    let read = LogStore::read(&replica.wal, position + 1..applied + 1, term.settings().object_bytes).await;
    let read = replica.store.failure.track(read).map_err(Failure::local)?;
    // A follower that has installed a snapshot may still have entries below it that were never committed.
    if !term.lasts() {
        return std::future::pending().await;
    }
    let Some(last) = read.last().filter(|_| read[0].log_id.index == position + 1).map(|entry| entry.log_id.index)
    else {
        skip(term, position, applied);
        return Ok(applied);
    };
    let (mut name, mut entries) = (LogName { first: position + 1, last, ..LogName::default() }, LogEntries::default());
    for entry in read {
        if let EntryPayload::Normal(EntryBody(body)) = entry.payload {
            name.until = frame::take::<EntryHeader>(&body).map_or(name.until, |(header, _)| header.time.utc);
            entries.push(entry.log_id.index, body);
        }
    }
    term.objects.store.create(name, entries).await?;
    confirm_shared(term).await?;
    Ok(last)
}

/// Leaves out the entries after `position` up to `applied`, because the WAL has lost the first of them.
fn skip(term: &Term<'_>, position: u64, applied: u64) {
    let Term { replica, objects, has_gap, .. } = term;
    runtime::probe(Probe::BackupGap);
    let since = runtime::now() - objects.lag();
    objects.raise_backed_up(applied);
    has_gap.notify_one();
    // While the store is away, each further skip only widens the gap.
    if objects.findings.lock().lacks_snapshot_since.replace(since).is_none() {
        objects.gaps.fetch_add(1, Ordering::Relaxed);
        let message = format!(
            "the continuous backup has a gap after log index {position}, because the WAL was truncated before the object \
             store had taken the next entries; it resumes with a new snapshot"
        );
        replica.record(Severity::Warning, "backup_gap", &replica.me.name, message);
    }
}
