//! Decides whether a store is this cluster's.
//!
//! An empty mount point or a mistyped prefix accepts uploads like the real store, and what left the disks for it would be
//! lost. So once a cluster has had a store, a server writes only to one that holds proof, or that an operator has accepted.
//! An upload that was in progress during an unmount may be in the wrong place, so not every object is proof.

use restante_object_format::{Manifest, ManifestName, ObjectError, ObjectErrorKind, ServerName, Store, TopicName};
use restante_proto::Offset;
use restante_runtime as runtime;
use restante_storage::{has_object_store, set_has_object_store};

use crate::delivery::failure::ReadFailure;
use crate::replica::Replica;
use crate::replica::objects::{Failure, Objects};

fn not_ours(cause: String) -> Failure {
    let action = "Mount the directory, or correct --object-store. If this store replaces the cluster's, run \
                  `restante object-store accept`. Until then, messages stay on the disks.";
    Failure { cause, action }
}

async fn list_markers(store: &Store) -> Result<Vec<ServerName>, ObjectError> {
    Ok(store.list(None).await?.into_keys().collect())
}

/// Whether a majority of the voters has written one of the `markers`.
fn has_majority(replica: &Replica, markers: &[ServerName]) -> bool {
    let voters = Vec::from_iter(replica.membership().membership().voter_ids());
    voters.iter().filter(|id| markers.iter().any(|name| name.replica_id == **id)).count() * 2 > voters.len()
}

async fn is_recorded(replica: &Replica, objects: &Objects) -> Result<bool, Failure> {
    if objects.ownership.lock().is_recorded {
        return Ok(true);
    }
    let disk = replica.disk.files.clone();
    let is_recorded = runtime::blocking(move || has_object_store(&*disk)).await.map_err(Failure::local)?;
    objects.ownership.lock().is_recorded |= is_recorded;
    Ok(is_recorded)
}

/// Records in the data directory that the cluster has a store, once the `markers` show that a majority uses it.
pub(super) async fn record(replica: &Replica, objects: &Objects, markers: &[ServerName]) -> Result<(), Failure> {
    if objects.ownership.lock().is_recorded || !has_majority(replica, markers) {
        return Ok(());
    }
    let disk = replica.disk.files.clone();
    match runtime::blocking(move || set_has_object_store(&*disk)).await {
        Ok(()) => objects.ownership.lock().is_recorded = true,
        // A full disk needs its backup all the more. The next check tries again.
        Err(error) if error.kind() == std::io::ErrorKind::StorageFull => {}
        Err(error) => return Err(Failure::local(error)),
    }
    Ok(())
}

/// Fails unless this server may write to the store. Returns the markers that are there, except for the `doubted` one.
pub(super) async fn prove(
    replica: &Replica,
    objects: &Objects,
    store: &Store,
    doubted: Option<ServerName>,
) -> Result<Vec<ServerName>, Failure> {
    let is_recorded = is_recorded(replica, objects).await?;
    // Neither a new disk nor one of release 0.2 has the record.
    let has_tiered = !objects.is_restored && replica.store.state_machine.lock().tiered_bytes() > 0;
    let is_first = !is_recorded && !has_tiered && objects.backed_up() == 0;
    if is_first {
        store.prepare().await?;
    }
    let mut markers = list_markers(store).await?;
    markers.retain(|name| Some(*name) != doubted);
    // The marker of one other server proves too little, because a new disk may have taken this store for the first.
    let has_marker = markers.iter().any(|name| !is_recorded || name.replica_id == replica.me.replica_id);
    if is_first || has_marker || has_majority(replica, &markers) || has_our_data(replica, objects, store).await? {
        return Ok(markers);
    }
    objects.ownership.lock().is_shared = false;
    if markers.contains(&ServerName::ACCEPTED) {
        return Ok(markers);
    }
    Err(not_ours(format!("it is not the store that the cluster {} has used", replica.me.cluster)))
}

/// Whether the store has a whole snapshot or a recorded object. Those remain if the markers were deleted.
async fn has_our_data(replica: &Replica, objects: &Objects, store: &Store) -> Result<bool, Failure> {
    for name in store.list::<ManifestName>(None).await?.into_keys().rev() {
        match store.get(name).await {
            Ok(Manifest::Complete(it)) if it.has_parts(name, &store.list(None).await?) => return Ok(true),
            Err(error) if error.kind == ObjectErrorKind::Unavailable => return Err(error.into()),
            _ => {}
        }
    }
    let newest = newest_objects(replica).await?;
    if newest.is_empty() {
        return Ok(false);
    }
    let listed = store.list::<TopicName>(None).await?;
    // The objects of a restored cluster may still be in the folder of its origin.
    Ok(newest.iter().any(|name| listed.contains_key(name))
        || (objects.is_restored && find_lost_object(replica, objects).await?.is_none()))
}

/// The last object of each topic that has tiered messages.
async fn newest_objects(replica: &Replica) -> Result<Vec<TopicName>, Failure> {
    let store = &replica.store;
    let mut names = Vec::new();
    let topics = Vec::from_iter(store.state_machine.lock().topic_storage().filter(|it| it.floor < it.local_floor));
    for topic in topics {
        tokio::task::yield_now().await;
        let state = store.state_machine.lock();
        let object = state.object_after(topic.log, Offset(topic.local_floor.0 - 1)).map_err(|error| {
            ReadFailure::record_query(store, &state, &error);
            Failure::local(error)
        })?;
        names.extend(object.map(|object| TopicName { log: topic.log, object }));
    }
    Ok(names)
}

/// Finds the last object of a topic that no cluster in the store has.
async fn find_lost_object(replica: &Replica, Objects { store, .. }: &Objects) -> Result<Option<TopicName>, Failure> {
    let mut lost = newest_objects(replica).await?;
    if lost.is_empty() {
        return Ok(None);
    }
    let listed = store.list::<TopicName>(None).await?;
    lost.retain(|name| !listed.contains_key(name));
    if !lost.is_empty() {
        for other in store.others().await? {
            let listed = other.list::<TopicName>(None).await?;
            lost.retain(|name| !listed.contains_key(name));
        }
    }
    Ok(lost.pop())
}

/// Fails if the store lacks what was tiered last, as an outdated copy does, unless an operator has accepted it.
pub(super) async fn check_current(replica: &Replica, objects: &Objects) -> Result<(), Failure> {
    match find_lost_object(replica, objects).await? {
        Some(name) if !list_markers(&objects.store).await?.contains(&ServerName::ACCEPTED) => Err(not_ours(format!(
            "it may be the wrong one or an outdated copy, because it lacks {}",
            objects.store.name_of(name)
        ))),
        _ => Ok(()),
    }
}

/// Whether a download may have missed the object `name` only because the directory was not mounted.
pub(crate) async fn was_unmounted(replica: &Replica, objects: &Objects, name: TopicName) -> Result<bool, ObjectError> {
    let store = &objects.store;
    Ok(store.is_directory() && (!has_majority(replica, &list_markers(store).await?) || store.contains(name).await?))
}
