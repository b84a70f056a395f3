//! Tiered topics and the continuous backup.
//!
//! The leader does the writing, in tasks that end with its term. Nothing that serves live traffic waits for them. They
//! keep no state that the next leader would need: it starts from the replicated state and from listings.
//!
//! A deposed leader may go on for a while, and its requests may take effect at any later time. That is harmless. Objects
//! are created only under new names, and are deleted only for reasons that stay true for ever.

pub(crate) mod cache;
mod collector;
mod log;
mod origin;
pub(crate) mod ownership;
mod servers;
mod snapshots;
pub(crate) mod stop;
mod tiering;
mod work;

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::join3;
use restante_object_format::Backoff;
use restante_runtime as runtime;

use self::cache::ObjectCache;
use self::collector::Collector;
use self::snapshots::Snapshots;
use self::work::{Term, repeat};
use crate::delivery::contents::ContentLoader;
use crate::registry::SessionRegistry;
use crate::replica::Replica;
use crate::replica::objects::{Objects, Work};

/// How often a new leader checks whether it knows the cluster's time.
const ESTABLISHED_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The least time between two rounds of maintenance is within these bounds, unless their listings are long.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(500);
const ROUND_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The same without a continuous backup.
const ROUND_INTERVAL_WITHOUT_BACKUP: Duration = Duration::from_secs(10);
/// A round waits this much longer for each object that the last one has listed, because services charge for listings.
const ROUND_INTERVAL_PER_OBJECT: Duration = Duration::from_millis(2);
/// How often the store is checked although nothing is due, which finds what others have deleted.
const IDLE_INTERVAL: Duration = Duration::from_secs(20 * 60);
/// That check waits this many times as long for each listed object as a round that is due.
const IDLE_LISTING_FACTOR: u32 = 20;
/// A round is due after uploads as large as this many full objects, because a long log calls for a snapshot.
const ROUND_UPLOADED_OBJECTS: u64 = 16;

/// Does this server's work in the object store until the task is aborted.
pub(crate) async fn run_object_store(
    replica: Arc<Replica>,
    registry: Arc<SessionRegistry>,
    loader: Arc<ContentLoader>,
    cache: Arc<ObjectCache>,
) {
    let Some(objects) = &replica.objects else { return };
    let announce = servers::keep_marker(&replica, objects);
    join3(announce, follow_leadership(&replica, objects, &registry, &loader), cache.evict_unused()).await;
}

async fn follow_leadership(
    replica: &Arc<Replica>,
    objects: &Objects,
    registry: &SessionRegistry,
    loader: &Arc<ContentLoader>,
) {
    let mut leader = replica.leader();
    loop {
        leader.refresh();
        let term = Term { replica, objects, number: leader.term() };
        let leads = leader.current() == Some(replica.me.replica_id);
        let is_running = tokio::select! {
            biased;
            is_running = leader.changed() => is_running,
            () = lead(&term, registry, loader), if leads => true,
        };
        objects.failures.lock().retain(|work, _| *work == Work::Announce);
        std::mem::take(&mut *objects.findings.lock());
        objects.ownership.lock().is_shared = false;
        if !is_running {
            return;
        }
    }
}

async fn lead(term: &Term<'_>, registry: &SessionRegistry, loader: &Arc<ContentLoader>) {
    // Wait for this leader's first commit, after which the state machine has applied all entries of earlier terms.
    while term.replica.leader_time().is_none() {
        runtime::sleep(ESTABLISHED_POLL_INTERVAL).await;
    }
    servers::wait_until_shared(term).await;
    let backup = async {
        if term.settings().backup_retention.is_none() {
            return maintain(term).await;
        }
        let position = repeat(term, Work::UploadLog, || log::find_position(term)).await;
        // A new backup starts with a snapshot. A full disk may have no space for a newer checkpoint.
        let first = if term.replica.is_disk_full() { term.replica.store.stored() } else { term.applied() };
        term.objects.raise_backed_up(position.unwrap_or(first));
        let position = term.objects.backed_up();
        futures::future::join(log::upload(term, position), maintain(term)).await;
    };
    futures::future::join(tiering::run(term, registry, loader), backup).await;
}

/// Takes a snapshot whenever one is due, and deletes what is not needed any more. Never returns.
async fn maintain(term: &Term<'_>) {
    let mut snapshots = Snapshots::default();
    let mut collector = Collector::default();
    let interval = match term.settings().snapshot_interval() {
        Some(interval) => interval.clamp(ROUND_INTERVAL_MIN, ROUND_INTERVAL_MAX),
        None => ROUND_INTERVAL_WITHOUT_BACKUP,
    };
    let objects = term.objects;
    let settings = term.settings();
    let uploaded = || objects.store.transferred().uploaded.load(Ordering::Relaxed);
    let mut snapshot_backoff = Backoff::default();
    let mut collect_backoff = Backoff::default();
    loop {
        repeat(term, Work::Share, || servers::confirm_shared(term)).await;
        // The round works from listings, so it serves all earlier requests for one.
        objects.maintain_now.notified().now_or_never();
        let before = (term.applied(), uploaded());
        // A full store fails the snapshot, and only the collector can free space.
        let log = work::report(objects, Work::UploadSnapshot, snapshots.take_if_due(term).await);
        let topics = work::report(objects, Work::Collect, collector.collect(term, &mut snapshots).await);
        let is_collected = topics.is_some() && objects.findings.lock().missing == 0;
        if log.is_some() {
            snapshot_backoff = Backoff::default();
        }
        if is_collected {
            collect_backoff = Backoff::default();
        }
        let listed = u32::try_from(log.unwrap_or(0) + topics.unwrap_or(0)).unwrap_or(u32::MAX);
        let pause_min = interval + ROUND_INTERVAL_PER_OBJECT * listed;
        let pause_max = match (log, topics) {
            (None, _) => snapshot_backoff.delay(settings.retry.delay_max),
            (_, None) => collect_backoff.delay(IDLE_INTERVAL),
            _ if collector.has_more_to_copy => Duration::ZERO,
            _ if !is_collected => pause_min + collect_backoff.delay(IDLE_INTERVAL),
            _ => IDLE_INTERVAL + ROUND_INTERVAL_PER_OBJECT * listed * IDLE_LISTING_FACTOR,
        };
        let has_garbage = || match settings.backup_retention {
            Some(_) => collector.has_new_base(term, &snapshots),
            None => term.applied() != before.0 && (topics != Some(0) || uploaded() != before.1),
        };
        let is_due = || {
            let has_grown = uploaded() - before.1 >= ROUND_UPLOADED_OBJECTS * settings.object_bytes;
            log.is_some() && (has_grown || snapshots.is_outdated(term) || (topics.is_some() && has_garbage()))
        };
        let due = async {
            runtime::sleep(pause_min).await;
            while !is_due() {
                runtime::sleep(interval).await;
            }
        };
        tokio::select! {
            biased;
            () = objects.maintain_now.notified(), if log.is_some() => {}
            () = objects.retry_now.notified(), if log.is_none() => {}
            _ = runtime::timeout(pause_max, due) => {}
        }
    }
}
