//! Restores clusters from the object store of a run, outside the simulation.

use std::collections::BTreeSet;
use std::sync::Arc;

use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use restante_broker::Settings;
use restante_broker::backup::{RestoreOptions, RestoredPoint, Verified, restore_point, verify};
use restante_model::Model;
use restante_object_format::{ManifestName, PartName, RestorePoint, Store, Timeline};
use restante_proto::messaging::sharing::Address;
use restante_proto::{Id, Time};
use restante_runtime as runtime;
use restante_state::StateMachine;
use xxhash_rust::xxh3::xxh3_64;

use super::recovery::contents;
use super::restore::{start_restored, to_message};
use crate::checkers::calls::listings;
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

/// Restores the latest point, and that of a random entry by its time or its index. Also restores and verifies a copy of
/// the store with damaged and missing objects.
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
    check_damage(objects, &store, &timeline, &point, settings).await?;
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
    let drive = Drive::new("a restored server", runtime::rng().random(), 0..=0);
    Ok((restore_to(&drive, store, timeline.clone(), point, settings).await?, drive))
}

async fn restore_to(
    drive: &Drive,
    store: &Store,
    mut timeline: Timeline,
    point: RestorePoint,
    settings: &Settings,
) -> Result<RestoredPoint, String> {
    let disks = vec![Arc::new(drive.attach()) as _];
    let options = RestoreOptions::default();
    let restored =
        restore_point(store, (point, &mut timeline), disks, options, settings.work_limits, &mut |_| {}).await;
    restored.map_err(|error| format!("cannot restore {point:?}: {error}"))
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
    let cluster = store.cluster().0;
    let is_due = state.next_due() == Some(Time(0));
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

/// Removes, truncates or flips a bit in up to three objects, mostly recent ones. Returns their names.
fn damage(objects: &mut Objects) -> BTreeSet<String> {
    let mut random = runtime::rng();
    let mut damaged = BTreeSet::new();
    for _ in 0..random.random_range(0..=3) {
        let kind = ["/snapshots/", "/snapshots/", "/manifests/", "/log/", "/topics/"][random.random_range(0..5)];
        let candidates = objects.keys().rev().filter(|name| name.contains(kind) && !damaged.contains(*name));
        let name = candidates.take(1 << random.random_range(0..8)).choose(&mut random).cloned();
        let Some((name, bytes)) = name.and_then(|name| objects.remove_entry(&name)) else { continue };
        let mut bytes = bytes.to_vec();
        let at = random.random_range(0..bytes.len());
        match random.random_range(0..4) {
            0 => bytes.clear(),
            1 => bytes.truncate(at),
            _ => bytes[at] ^= 1 << random.random_range(0..8),
        }
        objects.extend((!bytes.is_empty()).then(|| (name.clone(), bytes.into())));
        damaged.insert(name);
    }
    damaged
}

/// Whether some snapshot and the log after it reach the entry at `index` without the `damaged` objects.
fn has_intact_path(store: &Store, timeline: &Timeline, damaged: &BTreeSet<String>, index: u64) -> bool {
    let log = Vec::from_iter(timeline.log.keys().filter(|name| !damaged.contains(&store.name_of(**name))));
    let is_intact = |snapshot: ManifestName, parts| {
        let parts = (0..parts).map(|part| store.name_of(PartName { snapshot, part }));
        !parts.chain([store.name_of(snapshot)]).any(|name| damaged.contains(&name))
    };
    let start = timeline.snapshots.iter().rfind(|(name, it)| name.index <= index && is_intact(**name, it.parts));
    let has_entry = |entry| log.iter().any(|object| (object.first..=object.last).contains(&entry));
    start.is_some_and(|(name, _)| (name.index + 1..=index).all(has_entry))
}

/// Damages a copy of the `whole` store. A restore must yield the `latest` state if an intact path leads there, and may
/// otherwise only fail in a way that lets it be run again. A verification must agree with it.
async fn check_damage(
    mut objects: Objects,
    whole: &Store,
    timeline: &Timeline,
    latest: &RestoredPoint,
    settings: &Settings,
) -> Result<(), String> {
    let damaged = damage(&mut objects);
    let store = Store::new(Arc::new(SimObjectStore::with(objects)), None, whole.cluster());
    let point = RestorePoint::Index(latest.index);
    let drive = Drive::new("a restored server", runtime::rng().random(), 0..=0);
    let attempt = restore_to(&drive, &store, Timeline::load(&store).await.map_err(to_message)?, point, settings).await;
    let is_restorable = attempt.is_ok();
    let restored = match attempt {
        Ok(restored) => restored,
        Err(error) if has_intact_path(whole, timeline, &damaged, latest.index) => {
            return Err(format!("an intact path avoids {damaged:?}, but: {error}"));
        }
        Err(_) => {
            drive.power_cut();
            restore_to(&drive, whole, timeline.clone(), point, settings).await?
        }
    };
    if (restored.index, restored.state_digest) != (latest.index, latest.state_digest) {
        return Err(format!("damage to {damaged:?} has changed the state"));
    }
    let scratch = Drive::new("scratch space", 0, 0..=0);
    let only_latest = runtime::rng().random_bool(0.7);
    let verified = verify(&store, Arc::new(scratch.attach()), only_latest, settings.work_limits, &mut |_| {}).await;
    let verified @ Verified { losses, mismatches, .. } = &verified.map_err(to_message)?;
    let is_right = mismatches.is_empty()
        && is_restorable == (verified.latest == Some((latest.index, latest.state_digest)))
        && is_restorable == verified.windows.iter().any(|window| window.last.0 == latest.index)
        && (restored.missing_objects.is_empty() || !losses.is_empty());
    if is_right { Ok(()) } else { Err(format!("after damage to {damaged:?}, the verification is wrong: {verified:?}")) }
}
