//! Completes the continuous backup when a server stops.
//!
//! A server cannot know whether the others are stopping too. So each uploads the entries that it has applied, which include
//! all that it has acked. Objects of the log may overlap.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use restante_runtime as runtime;

use super::log::{find_position, read_after, upload_entries};
use super::servers::confirm_shared;
use super::work::{Term, repeat};
use crate::replica::Replica;
use crate::replica::objects::{Failure, Objects, Work};

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Awaits `stop`, which must stop Raft, and uploads what the backup lacks. With the default settings that adds at most 16 s,
/// and about 7 s if the store answers with errors. Logs what is still missing then.
pub(crate) async fn stop_with_backup(replica: &Arc<Replica>, stop: impl Future<Output = ()>) {
    let Some(objects) = replica.backed_up().and(replica.objects.as_ref()) else { return stop.await };
    let term = Term { replica, objects, number: replica.leader().term() };
    let interval = term.settings().backup_interval;
    let wait = term.settings().backup_wait();
    let started = runtime::now();
    let applied = term.applied();
    objects.is_stopping.store(true, Ordering::Relaxed);
    objects.retry_now.notify_waiters();
    // Only a leader with a quorum can take a snapshot. One without a successor also finishes the upload that it has begun.
    let leads = || term.lasts() && replica.leader_time().is_some();
    let is_whole = || objects.findings.lock().is_whole;
    let is_alone = replica.verdict().status.condition.reaches.is_empty();
    let finish_term = async {
        while leads() && (!is_whole() || (is_alone && objects.backed_up() < applied)) {
            runtime::sleep(POLL_INTERVAL).await;
        }
    };
    bounded(objects, wait, interval * 3 / 4, finish_term).await;
    let lacks_snapshot = objects.findings.lock().lacks_snapshot_since.is_some();
    let waited = runtime::now().saturating_duration_since(started);
    stop.await;

    let has_successor = replica.leader().current().is_some_and(|id| id != replica.me.replica_id);
    let limit = if has_successor { interval / 2 } else { interval + wait.saturating_sub(waited) };
    let position = AtomicU64::new(objects.backed_up());
    bounded(objects, limit, interval, repeat(&term, Work::UploadLog, || upload_rest(&term, &position))).await;
    let position = position.into_inner();
    let applied = term.applied();
    let missing = match position < applied {
        true => format!("the entries from log index {} to {applied}", position + 1),
        false if lacks_snapshot => "a snapshot from which its latest entries can be restored".to_owned(),
        false => return,
    };
    let advice =
        if has_successor { "the leader will retry" } else { "keep the data directory, and start the server again" };
    let error = objects.failures.lock().values().next().map(|failure| failure.cause.clone());
    tracing::warn!(error, "stopping with a gap in the continuous backup, which may lack {missing}; {advice}");
}

/// Polls `work` for at most `limit`, or for `limit_if_failing` while a failure of the backup is being reported.
async fn bounded(objects: &Objects, limit: Duration, limit_if_failing: Duration, work: impl Future<Output = ()>) {
    let is_backup = |work: &Work| matches!(work, Work::Share | Work::UploadLog | Work::UploadSnapshot);
    let failing = async {
        runtime::sleep(limit_if_failing).await;
        while !objects.failures.lock().keys().any(is_backup) {
            runtime::sleep(POLL_INTERVAL).await;
        }
    };
    tokio::select! {
        biased;
        _ = runtime::timeout(limit, work) => {}
        () = failing => {}
    }
}

/// Uploads the applied entries after `position` as far as the WAL has them, and advances it. 0 stands for an unknown one.
async fn upload_rest(term: &Term<'_>, position: &AtomicU64) -> Result<(), Failure> {
    let applied = term.replica.store.applied().0.filter(|id| id.index > position.load(Ordering::Relaxed));
    let Some(applied) = applied else { return Ok(()) };
    if position.load(Ordering::Relaxed) == 0 {
        confirm_shared(term).await?;
        let Some(found) = find_position(term).await? else { return Ok(()) };
        position.store(found, Ordering::Relaxed);
    }
    // A follower that has installed a snapshot may have entries below it that were never committed. By Raft's log matching,
    // a WAL that holds the applied entry has none.
    if read_after(term, applied.index - 1).await?.first().is_none_or(|entry| entry.log_id != applied) {
        return Ok(());
    }
    while let Some(after) = Some(position.load(Ordering::Relaxed)).filter(|after| *after < applied.index) {
        let mut entries = read_after(term, after).await?;
        entries.retain(|entry| entry.log_id.index <= applied.index);
        if entries.is_empty() {
            break;
        }
        position.store(upload_entries(term, after, entries).await?, Ordering::Relaxed);
    }
    Ok(())
}
