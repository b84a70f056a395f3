//! Restores clusters from the object store of a run, outside the simulation.

use std::sync::Arc;

use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use restante_broker::Settings;
use restante_broker::backup::{RestoredPoint, restore_point};
use restante_model::Model;
use restante_object_format::{RestorePoint, Store, Timeline};
use restante_proto::sharing::Address;
use restante_proto::{Id, Time};
use restante_runtime as runtime;
use restante_state::StateMachine;
use xxhash_rust::xxh3::xxh3_64;

use super::recovery::contents;
use super::restore::{start_restored, to_message};
use crate::checkers::listings;
use crate::env::disk::Drive;
use crate::env::object_store::{Objects, SimObjectStore};
use crate::history::Applied;
use crate::scenario::{Restored, StoredMessage};

/// Opens the backup of the cluster with this `state`. An earlier bootstrap may have left another.
async fn open(objects: Objects, state: &Model) -> Result<(Store, Timeline), String> {
    let backend = Arc::new(SimObjectStore::with(objects));
    let clusters = Store::clusters(&*backend).await.map_err(to_message)?;
    let cluster =
        clusters.into_iter().find(|cluster| cluster.id_base() == state.id_base).ok_or("the store lacks the cluster")?;
    let store = Store::new(backend, None, cluster);
    Ok((store.clone(), Timeline::load(&store).await.map_err(to_message)?))
}

/// The last log index that can be restored, or 0.
pub(super) async fn last_index(objects: Objects, state: &Model) -> u64 {
    let timeline = open(objects, state).await.map(|(_, timeline)| timeline).unwrap_or_default();
    timeline.plan(RestorePoint::Latest).ok().and(timeline.windows().last()).map_or(0, |window| window.last.0)
}

/// Restores the latest point, and that of a random entry by its time or its index. Also checks that a restore notices a
/// damaged or missing object.
pub(super) async fn restore_points(
    objects: Objects,
    ledger: &[Arc<Applied>],
    settings: &Settings,
) -> Result<Vec<Restored>, String> {
    let Some(last) = ledger.last().filter(|last| last.index > 0) else { return Ok(Vec::new()) };
    let (store, timeline) = open(objects.clone(), &last.state).await?;
    let (point, drive) = restore(&store, &timeline, RestorePoint::Latest, settings).await?;
    if let Some(name) = point.missing_objects.first() {
        return Err(format!("the latest point needs the missing object {name}"));
    }
    check_damage_is_noticed(objects, &last.state, &point, settings).await?;
    let mut restored = vec![read_back(&store, &point, &drive, settings).await?];
    let windows = timeline.windows();
    let within =
        ledger.iter().filter(|it| windows.iter().any(|window| (window.first.0..window.last.0).contains(&it.index)));
    if let Some(entry) = within.choose(&mut runtime::rng()).filter(|entry| entry.index > 0) {
        // After UTC was stepped back, an instant names several points.
        let is_ordered = ledger.is_sorted_by_key(|it| it.state.now.utc) && windows[0].first.1 <= entry.state.now.utc;
        let by_time = is_ordered && runtime::rng().random();
        let wanted = if by_time { RestorePoint::Time(entry.state.now.utc) } else { RestorePoint::Index(entry.index) };
        let (point, drive) = restore(&store, &timeline, wanted, settings).await?;
        let reached = ledger.iter().rfind(|it| it.index <= point.index).map(|it| it.index);
        let expected =
            ledger.iter().rfind(|it| by_time && it.state.now.utc == entry.state.now.utc).unwrap_or(entry).index;
        if reached != Some(expected) && windows.iter().all(|window| window.last.0 != point.index) {
            return Err(format!("a restore of {wanted:?} ends at entry {}, and not at {expected}", point.index));
        }
        restored.push(read_back(&store, &point, &drive, settings).await?);
    }
    Ok(restored)
}

async fn restore(
    store: &Store,
    timeline: &Timeline,
    point: RestorePoint,
    settings: &Settings,
) -> Result<(RestoredPoint, Drive), String> {
    let (plan, drive) =
        (timeline.plan(point).map_err(to_message)?, Drive::new("a restored server", runtime::rng().random(), 0..=0));
    let restored =
        restore_point(store, (point, &plan), Arc::new(drive.attach()), false, settings.work_limits, &mut |_| {}).await;
    Ok((restored.map_err(|error| format!("cannot restore {point:?}: {error}"))?, drive))
}

/// Starts a cluster from a restored drive, and reads the messages of its inboxes and of its objects.
async fn read_back(
    store: &Store,
    point: &RestoredPoint,
    drive: &Drive,
    settings: &Settings,
) -> Result<Restored, String> {
    let (stored, ..) = start_restored(drive, settings).await?;
    let state = &stored.state_machine;
    let mut contents = contents(state, &stored.checkpoint).map_err(to_message)?;
    if point.missing_objects.is_empty() {
        contents.extend(tiered_contents(store, state).await?);
    }
    let original = |id| store.cluster().id_base().apply(state.id_base().strip(Id(id))).0;
    contents.iter_mut().for_each(|message| message.registration = original(message.registration));
    let (cluster, is_due) = (store.cluster().0, state.next_due() == Some(Time(0)));
    Ok(Restored { cluster, applied: point.index, digest: point.state_digest, contents, is_due })
}

async fn tiered_contents(store: &Store, state: &StateMachine) -> Result<Vec<StoredMessage>, String> {
    let mut found = Vec::new();
    for namespace in state.namespaces() {
        for topic in listings::topics(state, namespace) {
            let Some(Id(registration)) = state.id_of(namespace, &Address::Topic(topic.name.clone())) else { continue };
            for (offset, name) in listings::tiered(state, namespace, &topic.name) {
                let object = store.get(name).await.map_err(to_message)?;
                let run = object.runs.iter().find(|run| (run.offset.0..run.end()).contains(&offset.0));
                let run = run.ok_or_else(|| format!("an object lacks the offset {offset} of {}", topic.name))?;
                let end_of = |count: u64| run.sizes[..count as usize].iter().sum::<u32>() as usize;
                let content = &run.contents[end_of(offset.0 - run.offset.0)..end_of(offset.0 + 1 - run.offset.0)];
                found.push(StoredMessage { registration, offset: offset.0, digest: xxh3_64(content) });
            }
        }
    }
    Ok(found)
}

/// Flips a bit in an object or removes it. A restore of `intact` must then fail, or yield the same state.
async fn check_damage_is_noticed(
    mut objects: Objects,
    state: &Model,
    intact: &RestoredPoint,
    settings: &Settings,
) -> Result<(), String> {
    let mut random = runtime::rng();
    let Some((name, bytes)) = objects.keys().choose(&mut random).cloned().and_then(|name| objects.remove_entry(&name))
    else {
        return Ok(());
    };
    if random.random() {
        let mut damaged = bytes.to_vec();
        damaged[random.random_range(0..bytes.len())] ^= 1 << random.random_range(0..8);
        objects.insert(name.clone(), damaged.into());
    }
    let Ok((store, timeline)) = open(objects, state).await else { return Ok(()) };
    match restore(&store, &timeline, RestorePoint::Index(intact.index), settings).await {
        Ok((point, _)) if point.state_digest != intact.state_digest => {
            Err(format!("damage to {name} has changed the state"))
        }
        _ => Ok(()),
    }
}
