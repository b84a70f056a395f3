//! Tiered topics and the continuous backup.
//!
//! The leader does all the writing, in tasks that end with its term. Nothing that serves live traffic waits for them. They
//! keep no state that the next leader would need: it starts from the replicated state and from listings.
//!
//! A deposed leader may go on for a while, and its requests may take effect at any later time. That is harmless. Objects
//! are created only under new names, and are deleted only for reasons that stay true for ever.

pub(crate) mod cache;
mod collector;
mod log;
mod origin;
mod servers;
mod snapshots;
mod tiering;
mod work;

use std::sync::Arc;
use std::time::Duration;

use futures::future::join3;
use restante_runtime as runtime;
use tokio::sync::Notify;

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
/// The time between two rounds of maintenance is within these bounds, unless their listings are long.
const ROUND_INTERVAL_MIN: Duration = Duration::from_millis(500);
const ROUND_INTERVAL_MAX: Duration = Duration::from_secs(60);
/// The same without a continuous backup.
const ROUND_INTERVAL_WITHOUT_BACKUP: Duration = Duration::from_secs(10);
/// A round waits this much longer for each object that the last one has listed, because services charge for listings.
const ROUND_INTERVAL_PER_OBJECT: Duration = Duration::from_millis(2);

/// Does this server's work in the object store until the task is aborted.
pub(crate) async fn run_object_store(
    replica: Arc<Replica>,
    registry: Arc<SessionRegistry>,
    loader: Arc<ContentLoader>,
    cache: Arc<ObjectCache>,
) {
    let Some(objects) = &replica.objects else { return };
    let announce = repeat(objects, Work::Announce, || servers::announce(&replica, objects));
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
        let term = Term { replica, objects, number: leader.term(), has_gap: Notify::new() };
        let leads = leader.current() == Some(replica.me.replica_id);
        let is_running = tokio::select! {
            biased;
            is_running = leader.changed() => is_running,
            () = lead(&term, registry, loader), if leads => true,
        };
        objects.failures.lock().retain(|work, _| *work == Work::Announce);
        std::mem::take(&mut *objects.findings.lock());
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
        let position = repeat(term.objects, Work::UploadLog, || log::find_position(term)).await;
        futures::future::join(log::upload(term, position), maintain(term)).await;
    };
    futures::future::join(tiering::run(term, registry, loader), backup).await;
}

/// Takes a snapshot whenever one is due, and deletes what is not needed any more. Never returns.
async fn maintain(term: &Term<'_>) {
    let (mut snapshots, mut collector) = (Snapshots::default(), Collector::default());
    let interval = match term.settings().snapshot_interval() {
        Some(interval) => interval.clamp(ROUND_INTERVAL_MIN, ROUND_INTERVAL_MAX),
        None => ROUND_INTERVAL_WITHOUT_BACKUP,
    };
    let mut delay = work::Backoff::default();
    loop {
        // The round works from listings, so it does not depend on what was written before.
        let _ = servers::confirm_shared(term).await;
        // A full store fails the snapshot, and only the collector can free space.
        let snapshot = work::report(term.objects, Work::UploadSnapshot, snapshots.take_if_due(term).await);
        let collected = work::report(term.objects, Work::Collect, collector.collect(term, &mut snapshots).await);
        let pause = match snapshot.zip(collected) {
            Some((_, _)) if collector.has_more_to_copy => Duration::ZERO,
            Some((log, topics)) => {
                interval + ROUND_INTERVAL_PER_OBJECT * u32::try_from(log + topics).unwrap_or(u32::MAX)
            }
            None => delay.next(),
        };
        if snapshot.and(collected).is_some() {
            delay = work::Backoff::default();
        }
        let _ = runtime::timeout(pause, term.has_gap.notified()).await;
    }
}
