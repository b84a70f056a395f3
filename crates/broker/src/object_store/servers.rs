//! Checks that the servers share their object store and its key.
//!
//! With a directory that only the leader has, tiering would leave one copy of what a majority had. With another key or none,
//! a leader would spoil or reveal the backup. So every server writes a marker, and the leader writes nothing else until it
//! has read those of a majority of the voters.

use std::time::Duration;

use restante_object_format::{Backoff, ObjectErrorKind, ObjectName, RetryPolicy, ServerMarker, ServerName, Store};
use restante_proto::limits::BACKUP_LAG_MAX;
use restante_runtime as runtime;

use super::ownership;
use super::work::{Term, repeat, report};
use super::{IDLE_INTERVAL, tiering};
use crate::replica::Replica;
use crate::replica::objects::{Failure, Objects, Work};

/// For this long, a new leader does not report absent markers, because the servers of a new cluster are still writing them.
const MARKERS_GRACE: Duration = Duration::from_secs(3);
/// How often a marker is written again. The shortest lifecycle rule deletes objects after a day.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(12 * 3600);
/// Uploads of the backup to a bucket share one check of the marker for this long, because services charge for it.
const CONFIRMATION_LIFETIME: Duration = Duration::from_secs(300);
/// How often a follower checks whether the leader's uploads have stopped.
const STALL_POLL_INTERVAL: Duration = Duration::from_secs(2);

fn marker_of(replica: &Replica) -> ServerName {
    ServerName { replica_id: replica.me.replica_id, boot: replica.clock.local.read().boot }
}

fn marker_contents(replica: &Replica) -> ServerMarker {
    let keys = replica.settings.object_store.keys.iter().flat_map(|keys| keys.public()).cloned().collect();
    ServerMarker { server: replica.me.name.clone(), keys }
}

/// Keeps this server's marker in the store, and deletes those of its earlier starts. Returns when Raft has stopped.
pub(super) async fn keep_marker(replica: &Replica, objects: &Objects) {
    let name = marker_of(replica);
    let delay_max = replica.settings.object_store.retry.delay_max;
    let mut leader = replica.leader();
    let mut backoff = Backoff::default();
    let mut stall_backoff = Backoff::default();
    // A bootstrap that no majority has adopted may be repeated. Its marker would pass for that of an earlier cluster.
    while leader.current().is_none() && !replica.is_confirmed() {
        if !leader.changed().await {
            return;
        }
    }
    let mut renewed_at = runtime::now();
    loop {
        leader.refresh();
        let markers = announce(replica, objects).await;
        let is_settled = markers.is_ok() && objects.ownership.lock().is_recorded;
        let tidy = async {
            let earlier = markers?.into_iter().filter(|it| it.replica_id == name.replica_id && it.boot < name.boot);
            let earlier = Vec::from_iter(earlier);
            if runtime::now() >= renewed_at + RENEWAL_INTERVAL {
                objects.store.renew(name, marker_contents(replica)).await?;
                renewed_at = runtime::now();
            }
            Ok(objects.store.delete(earlier).await?)
        };
        let pause = match report(objects, Work::Announce, tidy.await) {
            _ if !is_settled => backoff.delay(delay_max),
            None => backoff.delay(IDLE_INTERVAL),
            Some(()) => {
                backoff = Backoff::default();
                IDLE_INTERVAL
            }
        };
        // A new leader, or one that uploads nothing, may be waiting for a marker that was deleted.
        tokio::select! {
            biased;
            is_running = leader.changed() => if !is_running { return },
            () = runtime::sleep(pause) => {}
            () = leader_stalled(replica, objects, &mut stall_backoff), if is_settled => {}
        }
    }
}

/// Returns when another server leads and is behind with its uploads, less often the longer that lasts.
async fn leader_stalled(replica: &Replica, objects: &Objects, backoff: &mut Backoff) {
    loop {
        runtime::sleep(STALL_POLL_INTERVAL + backoff.delay(replica.settings.object_store.retry.delay_max)).await;
        let is_behind = match replica.backed_up() {
            Some(_) => objects.stalled_for() > BACKUP_LAG_MAX,
            None => tiering::is_due(replica),
        };
        if is_behind && !replica.raft.is_leader() {
            return;
        }
        *backoff = Backoff::default();
    }
}

/// Fails unless the store is the cluster's. Writes this server's marker unless it is there, and returns all markers.
async fn announce(replica: &Replica, objects: &Objects) -> Result<Vec<ServerName>, Failure> {
    let name = marker_of(replica);
    let store = &objects.store;
    let is_new = || objects.ownership.lock().has_conditional_writes.is_none();
    let _announcing = Some(objects.announcing.lock().await).filter(|_| is_new());
    let doubted = is_new().then_some(name);
    let proved = ownership::prove(replica, objects, store, doubted).await;
    let mut markers = proved.inspect_err(|_| objects.ownership.lock().confirmed_at = None)?;
    if !markers.contains(&name) {
        check_key(store, markers.clone()).await?;
        super::origin::record(replica, store).await?;
        // Retries can outlast a mount, so the proof may be that of another directory than the one which gets the marker.
        let writer = without_retries_in_directory(replica, store);
        if store.is_directory() {
            ownership::prove(replica, objects, &writer, doubted).await?;
        }
        writer.create(name, marker_contents(replica)).await?;
        let is_conditional = writer.create(name, marker_contents(replica)).await?.is_some();
        // A marker that has reached the mount point instead must not become proof.
        if store.is_directory() && is_new() {
            ownership::prove(replica, objects, store, Some(name)).await?;
        }
        if objects.ownership.lock().has_conditional_writes.replace(is_conditional) != Some(false) && !is_conditional {
            tracing::warn!("the object store has no conditional writes; `restante status` says what that risks");
        }
        markers.push(name);
        // Whatever has removed the marker may have removed the backup too.
        objects.maintain_now.notify_one();
    }
    ownership::record(replica, objects, &markers).await?;
    objects.ownership.lock().confirmed_at = Some(runtime::now());
    Ok(markers)
}

/// The `store`, which tries each request only once if it is a directory.
pub(super) fn without_retries_in_directory(replica: &Replica, store: &Store) -> Store {
    let retry = replica.settings.object_store.retry;
    store.with_retry(if store.is_directory() { RetryPolicy { timeout: Duration::ZERO, ..retry } } else { retry })
}

/// Fails if some of the `markers` are encrypted, and this server can read none of those.
async fn check_key(store: &Store, markers: Vec<ServerName>) -> Result<(), Failure> {
    let mut result = Ok(());
    for name in markers {
        match store.get(name).await {
            Ok(marker) if !marker.keys.is_empty() => return Ok(()),
            Err(error) if ![ObjectErrorKind::Missing, ObjectErrorKind::Damaged].contains(&error.kind) => {
                result = Err(error.into());
            }
            _ => {}
        }
    }
    result
}

/// Waits until a majority of the voters can read what this server writes.
pub(super) async fn wait_until_shared(term: &Term<'_>) {
    let report_at = runtime::now() + MARKERS_GRACE;
    let mut backoff = Backoff::default();
    while runtime::now() < report_at {
        if confirm_shared(term).await.is_ok() {
            return;
        }
        runtime::sleep(backoff.delay(MARKERS_GRACE)).await;
    }
    repeat(term, Work::Share, || confirm_shared(term)).await;
}

/// Creates an object through `store`, like [`Store::create`], and fails unless it has reached the cluster's store.
pub(super) async fn create_confirmed<N: ObjectName>(
    term: &Term<'_>,
    store: &Store,
    name: N,
    contents: N::Contents,
) -> Result<Option<N::Contents>, Failure> {
    let known = *term.objects.ownership.lock();
    let is_recent = known.is_shared && known.confirmed_at.is_some_and(|at| runtime::now() < at + CONFIRMATION_LIFETIME);
    if store.is_directory() || !is_recent {
        confirm_shared(term).await?;
    }
    let other = store.create(name, contents).await?;
    // The directory may have been unmounted during the upload, and even mounted again.
    if store.is_directory() && !(store.contains(marker_of(term.replica)).await? && store.contains(name).await?) {
        let cause = "the directory was replaced during an upload".to_owned();
        return Err(Failure { cause, action: "Check that it is mounted." });
    }
    Ok(other)
}

/// Fails unless the store is the cluster's, and a majority of the voters can read what this server writes there.
pub(super) async fn confirm_shared(term: &Term<'_>) -> Result<(), Failure> {
    let markers = announce(term.replica, term.objects).await?;
    let stored = term.replica.membership();
    if term.objects.ownership.lock().is_shared {
        return Ok(());
    }
    let own_key = term.settings().keys.as_ref().and_then(|keys| keys.public().first());
    let membership = stored.membership();
    let mut lacking = Vec::new();
    for id in membership.voter_ids() {
        let marker = match markers.iter().rfind(|name| name.replica_id == id) {
            Some(name) => match term.objects.store.get(*name).await {
                Err(error) if error.kind == ObjectErrorKind::Unavailable => return Err(error.into()),
                result => result.ok(),
            },
            None => None,
        };
        if !marker.is_some_and(|marker| own_key.is_none_or(|key| marker.keys.contains(key))) {
            lacking.extend(membership.get_node(&id).map(|member| member.name.as_str()));
        }
    }
    if lacking.len() * 2 < membership.voter_ids().count() {
        term.objects.ownership.lock().is_shared = true;
        return Ok(());
    }
    Err(Failure {
        cause: format!("it has no sign that {} can use the same store and key", lacking.join(", ")),
        action: "Give every server the same --object-store and --encryption-key. A directory must be one that all share.",
    })
}
