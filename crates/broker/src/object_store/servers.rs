//! Checks that the servers share their object store and its key.
//!
//! With a directory that only the leader has, tiering would leave one copy of what a majority had. With another key or none,
//! a leader would spoil or reveal the backup. So every server writes a marker, and the leader writes nothing else until it
//! has read those of a majority of the voters.

use std::time::Duration;

use restante_object_format::{ObjectErrorKind, ServerMarker, ServerName, Store};
use restante_runtime as runtime;

use super::work::{Backoff, Term, repeat};
use crate::replica::Replica;
use crate::replica::objects::{Failure, Objects, Work};

/// For this long, a new leader does not report absent markers, because the servers of a new cluster are still writing them.
const MARKERS_GRACE: Duration = Duration::from_secs(3);

fn marker_of(replica: &Replica) -> ServerName {
    ServerName { replica_id: replica.me.replica_id, boot: replica.clock.local.read().boot }
}

/// Writes this server's marker, and deletes those of its earlier starts.
pub(super) async fn announce(replica: &Replica, Objects { store, .. }: &Objects) -> Result<(), Failure> {
    store.prepare().await?;
    let (name, listed) = (marker_of(replica), store.list::<ServerName>(None).await?);
    check_key(store, listed.keys().copied().collect()).await?;
    super::origin::record(replica, store).await?;
    let keys = replica.settings.object_store.keys.iter().flat_map(|keys| keys.public()).cloned().collect();
    store.create(name, ServerMarker { server: replica.me.name.clone(), keys }).await?;
    let earlier = listed.into_keys().filter(|it| it.replica_id == name.replica_id && it.boot < name.boot);
    Ok(store.delete(earlier.collect()).await?)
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
    let (report_at, mut delay) = (runtime::now() + MARKERS_GRACE, Backoff::default());
    while runtime::now() < report_at {
        if check_shared(term).await.is_ok() {
            return;
        }
        runtime::sleep(delay.next()).await;
    }
    repeat(term.objects, Work::Share, || check_shared(term)).await;
}

/// Checks that the store is still the one that the servers share, which a directory is not once it is unmounted. If not, it
/// waits until that is so again, and then fails, because what was written meanwhile may be elsewhere.
pub(super) async fn confirm_shared(term: &Term<'_>) -> Result<(), Failure> {
    let result = list_markers(term).await.map(drop);
    if result.is_err() {
        repeat(term.objects, Work::Share, || list_markers(term)).await;
    }
    result
}

/// Lists the markers. Fails unless this server's is among them.
async fn list_markers(term: &Term<'_>) -> Result<Vec<ServerName>, Failure> {
    let markers = Vec::from_iter(term.objects.store.list::<ServerName>(None).await?.into_keys());
    let absent = || Failure {
        cause: "the object that it writes at its start is not there".to_owned(),
        action: "If the store is a directory, check that it is mounted. If it was emptied on purpose, restart the servers.",
    };
    if markers.contains(&marker_of(term.replica)) { Ok(markers) } else { Err(absent()) }
}

async fn check_shared(term: &Term<'_>) -> Result<(), Failure> {
    let (markers, stored) = (list_markers(term).await?, term.replica.membership());
    let own_key = term.settings().keys.as_ref().and_then(|keys| keys.public().first());
    let (membership, mut lacking) = (stored.membership(), Vec::new());
    for id in membership.voter_ids() {
        let marker = match markers.iter().rfind(|name| name.replica_id == id) {
            Some(name) => term.objects.store.get(*name).await.ok(),
            None => None,
        };
        if !marker.is_some_and(|marker| own_key.is_none_or(|key| marker.keys.contains(key))) {
            lacking.extend(membership.get_node(&id).map(|member| member.name.as_str()));
        }
    }
    if lacking.len() * 2 < membership.voter_ids().count() {
        return Ok(());
    }
    Err(Failure {
        cause: format!("it has no sign that {} can use the same store and key", lacking.join(", ")),
        action: "Give every server the same --object-store and --encryption-key. A directory must be one that all share.",
    })
}
