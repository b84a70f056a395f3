//! Checks that a cluster restored from a backup has all of the old cluster's data and none of its servers, consumers
//! or ids.

use std::sync::Arc;

use bytes::Bytes;
use rand::RngExt as _;
use restante_broker::backup::{RestoreOptions, check, restore, restore_with};
use restante_broker::{self as broker, Settings};
use restante_proto::request::command::Command;
use restante_proto::request::query::{Query, QueueInfo, Stats};
use restante_proto::routing::RoutingQuery;
use restante_proto::storage::backup::{Header, Parser, Part};
use restante_proto::storage::batch::encode_entry;
use restante_proto::wire::client::{ClientInfo, Delivery};
use restante_proto::wire::peer::{BootstrapMember, BootstrapRecord};
use restante_proto::{ClusterId, Id, NamespaceId, Offset, ServerAddress, Time};
use restante_runtime as runtime;
use restante_runtime::{Disk, File, OpenMode};
use restante_state::{ConsumerKind, MemoryStore, PendingRun, StateMachine};
use restante_storage::{DataDirectory, Identity, Wal, WalSettings};

use super::recovery::{contents, quarantine, verify};
use crate::checkers::calls::listings;
use crate::checkers::recovery::cursors::{Held, apply};
use crate::env::disk::Drive;
use crate::scenario::{Restored, StoredMessage};

/// Restore must advance the log index by at least this much, more than the old cluster can have used after the backup.
const ID_GAP: u64 = 1 << 30;
/// The share of backups that are restored twice.
const SECOND_RESTORE_PROBABILITY: f64 = 0.2;
/// The share of backups that are also restored paused.
const PAUSED_RESTORE_PROBABILITY: f64 = 0.2;
/// A paused cluster has finished the work that its backup left after this many entries.
const SETTLING_ENTRIES_MAX: usize = 100_000;

/// Restores a backup once or twice, and checks each new cluster's state and that it rejects the cursors of all earlier
/// ones. Also checks that a corrupted copy of the backup is rejected.
///
/// # Errors
/// Returns a description of the first failed check.
pub(super) async fn begin_with(backup: &[u8], settings: &Settings) -> Result<Restored, String> {
    let (header, records) = read(backup)?;
    let load = || StateMachine::load(records.clone()).map_err(to_message);
    let before = load()?;
    check_corruption_is_detected(backup)?;
    let mut earlier = vec![Held::after_progress(&mut load()?)];
    let (contents, is_due) = restore_cluster(backup, &before, settings, &mut earlier).await?;
    if runtime::rng().random_bool(SECOND_RESTORE_PROBABILITY) {
        restore_cluster(backup, &before, settings, &mut earlier).await?;
    }
    // A pause does not protect what had expired at the backup.
    if runtime::rng().random_bool(PAUSED_RESTORE_PROBABILITY) && !has_expired_work(&before) {
        check_pause(backup, settings).await?;
    }
    Ok(Restored { cluster: header.cluster.0, applied: header.applied, digest: before.digest(), contents, is_due })
}

/// Whether a timer is due, or a queue holds a message whose TTL has elapsed. Timers alone do not show the latter, because
/// an expired message that a consumer holds is removed only when its lease ends.
fn has_expired_work(state: &StateMachine) -> bool {
    let now = state.stamp();
    let holds_expired = |namespace, queue: &QueueInfo| {
        let is_too_old = queue.settings.ttl_ms.is_some_and(|ttl_ms| queue.stats.oldest_age_ms >= Some(ttl_ms));
        let is_past_deadline = |run: &PendingRun| run.expires_at.is_some_and(|at| at <= now.elapsed);
        is_too_old || listings::queued(state, namespace, &queue.name).iter().any(is_past_deadline)
    };
    let has_expired = |namespace| listings::queues(state, namespace).iter().any(|it| holds_expired(namespace, it));
    state.is_timer_due(now) || state.namespaces().any(has_expired)
}

/// Restores a backup, cuts the power, bootstraps a single-server cluster and compares its state with `before`. The
/// cluster must reject the cursors in `earlier`, and adds its own. Returns its pending messages under their old
/// registrations, and [`Restored::is_due`].
async fn restore_cluster(
    backup: &[u8],
    before: &StateMachine,
    settings: &Settings,
    earlier: &mut Vec<Held>,
) -> Result<(Vec<StoredMessage>, bool), String> {
    let drive = Drive::new("a bootstrap server", runtime::rng().random(), 0..=0);
    restore(&*file(backup)?, Arc::new(drive.attach())).map_err(|error| format!("restore failed: {error}"))?;
    let (stored, directory, disk) = start_restored(&drive, settings).await?;
    let broker::RecoveredState { state_machine: mut after, checkpoint, log, .. } = stored;
    compare(before, &after)?;
    let is_due = after.next_due() == Some(Time(0));
    let mut contents = contents(&after, &checkpoint).map_err(to_message)?;
    contents.iter_mut().for_each(|message| message.registration = renewed(Id(message.registration), &after, before).0);
    let held = Held::after_progress(&mut after);
    earlier.iter().try_for_each(|held| held.check_rejected_by(&mut after))?;
    earlier.push(held);
    // After quarantine the server must rejoin its cluster instead of claiming to hold the restored state.
    drop((log, checkpoint, after));
    quarantine(directory, disk, "simulated corruption")?;
    Ok((contents, is_due))
}

/// Restores a backup paused. Once the cluster has finished its pending work, a year must cost it no message, and must
/// leave no timer for which its leader would keep writing entries.
async fn check_pause(backup: &[u8], settings: &Settings) -> Result<(), String> {
    let drive = Drive::new("a paused server", runtime::rng().random(), 0..=0);
    let options = RestoreOptions { pauses: true, ..RestoreOptions::default() };
    restore_with(&*file(backup)?, vec![Arc::new(drive.attach())], options).map_err(to_message)?;
    let (mut stored, ..) = start_restored(&drive, settings).await?;
    let state = &mut stored.state_machine;
    // Size limits still apply, so a message that returns from a lease or a backoff may make its queue drop one.
    let messages = |state: &StateMachine| {
        let queues = state.namespaces().flat_map(|namespace| listings::queues(state, namespace));
        let dropped: u64 = queues.map(|queue| queue.stats.counters.dropped).sum();
        (state.totals().backlog + dropped, state.totals().messages + dropped, state.tiered_bytes())
    };
    settle(state)?;
    let before = messages(state);
    let entry = encode_entry(state.stamp().plus_ms(365 * 86_400_000), &[]);
    // These entries have no `Tick`. That closes idle producers, whose receipts then become messages.
    for _ in 0..16 {
        state.apply_entry(state.applied() + 1, &entry, &mut |_| {}).map_err(to_message)?;
    }
    let (backlog, distinct, tiered) = messages(state);
    // A dropped copy raises the second number if its message has another copy.
    expect_equal("messages before and after a pause", &before, &(backlog, distinct.min(before.1), tiered))?;
    settle(state)
}

/// Applies ticks until no timer is due.
fn settle(state: &mut StateMachine) -> Result<(), String> {
    for _ in 0..SETTLING_ENTRIES_MAX {
        apply(state, &Command::Tick);
        if !state.is_timer_due(state.stamp()) {
            return Ok(());
        }
    }
    Err("a timer of a paused cluster stays due".to_owned())
}

/// Cuts the power of a restored drive, bootstraps a single-server cluster on it and verifies its checkpoint.
pub(super) async fn start_restored(
    drive: &Drive,
    settings: &Settings,
) -> Result<(broker::RecoveredState, DataDirectory, Arc<dyn Disk>), String> {
    drive.power_cut();
    let disk: Arc<dyn Disk> = Arc::new(drive.attach());
    let mut directory = DataDirectory::open(disk.clone()).map_err(to_message)?;
    // Create the WAL before the identity, as bootstrap does: a directory with an identity must have a WAL.
    let log = WalSettings { segment_bytes: settings.segment_bytes, cache_bytes: 0, shard: 0, reserve_bytes: 0 };
    Wal::open(disk.clone(), log).await.map_err(to_message)?;
    let identity = bootstrap_cluster(&mut directory, settings).map_err(to_message)?;
    let opened = broker::RecoveredState::open(disk.clone(), settings, directory.restore_info(), &identity).await;
    let stored = opened.map_err(|error| format!("a server cannot start from the restored data: {error}"))?;
    verify(&stored.checkpoint).map_err(to_message)?;
    Ok((stored, directory, disk))
}

/// Translates a registration or producer id of the cluster `from` to the cluster `to`.
fn renewed(id: Id, from: &StateMachine, to: &StateMachine) -> Id {
    to.id_base().apply(from.id_base().strip(id))
}

pub(super) fn to_message(error: impl std::fmt::Display) -> String {
    error.to_string()
}

fn file(bytes: &[u8]) -> Result<Arc<dyn File>, String> {
    let disk = Drive::new("backup storage", 0, 0..=0).attach();
    let file = disk.open("backup", OpenMode::CreateNew).map_err(to_message)?;
    file.write_at(0, bytes).map_err(to_message)?;
    Ok(file)
}

/// Reads and verifies the old cluster's records directly from the backup.
fn read(backup: &[u8]) -> Result<(Header, Arc<MemoryStore>), String> {
    let mut parser = Parser::default();
    let mut header = None;
    let mut records = Vec::<(Bytes, Bytes)>::new();
    parser.feed(backup);
    while let Some(part) = parser.next_part().map_err(to_message)? {
        match part {
            Part::Header(found) => header = Some(found),
            Part::Records(more) => records.extend(more),
            Part::End(_) => {}
        }
    }
    parser.finish().map_err(to_message)?;
    let records = records.into_iter().map(|(key, value)| (key.to_vec(), value));
    StateMachine::verify(records.clone()).map_err(to_message)?;
    Ok((header.ok_or("the backup has no header")?, Arc::new(records.collect())))
}

/// Flips a bit in the backup or truncates it, and expects verification to fail.
fn check_corruption_is_detected(backup: &[u8]) -> Result<(), String> {
    let mut random = runtime::rng();
    let mut corrupted = backup.to_vec();
    let at = random.random_range(0..backup.len());
    let how = if random.random_bool(0.8) {
        corrupted[at] ^= 1 << random.random_range(0..8);
        "with a bit flipped in"
    } else {
        corrupted.truncate(at);
        "truncated at"
    };
    match check(&*file(&corrupted)?) {
        Ok(_) => Err(format!("a backup {how} byte {at} of {} passed verification", backup.len())),
        Err(_) => Ok(()),
    }
}

/// Writes the identity of a new single-server cluster.
fn bootstrap_cluster(directory: &mut DataDirectory, settings: &Settings) -> std::io::Result<Identity> {
    let name = settings.name.clone();
    let server = ServerAddress { name: name.clone(), address: settings.address().to_owned() };
    let members = vec![BootstrapMember { server, replica_id: 1, disk: directory.disk_id() }];
    let bootstrap = BootstrapRecord { members, settings: Default::default(), created_at: Default::default() };
    let cluster = ClusterId(runtime::rng().random());
    let bootstrap = Some(bootstrap);
    let identity = Identity { cluster, name, replica_id: 1, bootstrap };
    directory.set_identity(identity.clone())?;
    Ok(identity)
}

/// Checks that all clients and pending messages survived, that no consumer is attached, and that pending messages are
/// flagged as redelivered.
fn compare(before: &StateMachine, after: &StateMachine) -> Result<(), String> {
    expect_equal("the last stamp", &before.stamp(), &after.stamp())?;
    // A restore ends AMQP connections, so their producers get an idle timeout. That can only bring the next timer forward.
    let first_timeout = Time(before.quotas().producer_idle_ms);
    let is_producer_due = before.totals().connections > 0
        && after.next_due().is_some_and(|due| due >= first_timeout && before.next_due().is_none_or(|old| due < old));
    // Only the model shows whether an entry must be due at once.
    if after.next_due() != Some(Time(0)) && !is_producer_due {
        expect_equal("next timer", &before.next_due(), &after.next_due())?;
    }
    expect_equal("quotas", before.quotas(), after.quotas())?;
    let totals = |state: &StateMachine| restante_state::Totals { unflushed_bytes: 0, connections: 0, ..state.totals() };
    expect_equal("state totals", &totals(before), &totals(after))?;
    expect_equal("AMQP connections that should remain", &0, &after.totals().connections)?;
    if after.applied() < before.applied() + ID_GAP {
        return Err(format!(
            "message ids may be reused: the restored cluster continues at entry {}, too close to {}",
            after.applied(),
            before.applied()
        ));
    }
    let listed = after.servers().count();
    if listed != 1 {
        return Err(format!("a restored single-server cluster lists {listed} servers"));
    }
    let namespaces = |state: &StateMachine| Vec::from_iter(state.namespaces().map(|id| (id, state.namespace_info(id))));
    expect_equal("namespaces", &namespaces(before), &namespaces(after))?;
    before.namespaces().try_for_each(|namespace| compare_namespace(namespace, before, after))
}

fn compare_namespace(namespace: NamespaceId, before: &StateMachine, after: &StateMachine) -> Result<(), String> {
    expect_equal("users, roles and tokens", &listings::access(before, namespace), &listings::access(after, namespace))?;
    expect_equal("topics", &listings::topics(before, namespace), &listings::topics(after, namespace))?;
    let rows = |state: &StateMachine| -> Vec<ClientInfo> {
        let rows = listings::clients(state, namespace).into_iter();
        rows.map(|row| ClientInfo { online: false, registration: renewed(row.registration, state, before), ..row })
            .collect()
    };
    expect_equal("clients", &rows(before), &rows(after))?;
    compare_queues(namespace, before, after)?;
    compare_retained_topics(namespace, before, after)?;
    let totals = |state| listings::answer(state, namespace, &Query::Totals).0;
    expect_equal("counters and idempotency keys", &totals(before), &totals(after))?;
    let schedules = |state| listings::answer(state, namespace, &Query::Schedules { after: None, limit: u32::MAX }).0;
    expect_equal("schedules", &schedules(before), &schedules(after))?;
    let bindings = RoutingQuery::Bindings { source: None, target: None, after: None, limit: u32::MAX };
    for query in [RoutingQuery::Exchanges { after: None, limit: u32::MAX }, bindings] {
        let listing = |state| listings::answer(state, namespace, &Query::Routing(query.clone().into())).0;
        expect_equal("exchanges and bindings", &listing(before), &listing(after))?;
    }
    let scheduled = |state| {
        let all = listings::scheduled(state, namespace).into_iter();
        Vec::from_iter(all.map(|(item, run)| (item, run.deliveries)))
    };
    expect_equal("scheduled messages", &scheduled(before), &scheduled(after))?;
    rows(before).iter().try_for_each(|client| compare_inboxes(namespace, client, before, after))
}

fn compare_queues(namespace: NamespaceId, before: &StateMachine, after: &StateMachine) -> Result<(), String> {
    if let Some(queue) = listings::queues(after, namespace).iter().find(|queue| queue.stats.consumers > 0) {
        return Err(format!("an old consumer of the queue {} is still connected", queue.name));
    }
    let queues = |state| {
        Vec::from_iter(listings::queues(state, namespace).into_iter().map(|queue| {
            let messages = single_messages(listings::queued(state, namespace, &queue.name));
            let id = renewed(queue.id, state, before);
            let stats = Stats { consumers: 0, ..queue.stats };
            // Whether all have declined a job depends on the connected consumers.
            (QueueInfo { id, stats, declined_by_all: 0, ..queue }, messages)
        }))
    };
    expect_equal("queues", &queues(before), &queues(after))
}

fn compare_retained_topics(namespace: NamespaceId, before: &StateMachine, after: &StateMachine) -> Result<(), String> {
    let retained = listings::topics(before, namespace).into_iter().filter(|topic| topic.retained.is_some());
    retained.map(|topic| topic.name).try_for_each(|topic| {
        let messages = |state| single_messages(listings::retained(state, namespace, &topic));
        expect_equal(&format!("messages of the topic {topic}"), &messages(before), &messages(after))?;
        let tiered = |state| listings::tiered(state, namespace, &topic);
        expect_equal(&format!("tiered messages of the topic {topic}"), &tiered(before), &tiered(after))?;
        let cursors = |state| {
            let all = listings::cursors(state, namespace, &topic).into_iter();
            Vec::from_iter(all.map(|cursor| (cursor.name, cursor.bookmark.after, cursor.missed)))
        };
        expect_equal(&format!("cursors of the topic {topic}"), &cursors(before), &cursors(after))
    })
}

/// The messages of `runs` without their redelivery flags, which a restore sets.
fn single_messages(runs: Vec<PendingRun>) -> Vec<Delivery> {
    runs.iter()
        .flat_map(|run| run.deliveries.iter())
        .map(|message| Delivery { redelivered: false, ..message })
        .collect()
}

fn compare_inboxes(
    namespace: NamespaceId,
    client: &ClientInfo,
    before: &StateMachine,
    after: &StateMachine,
) -> Result<(), String> {
    let name = &client.name;
    let id = client.registration;
    let (Some(old), Some(new)) = (before.consumer(id), after.consumer(renewed(id, before, after))) else {
        return Err(format!("{name} has no inbox"));
    };
    if new.attached || new.kind != ConsumerKind::None {
        return Err(format!("an old consumer of {name} is still attached: {old:?} before the restore, {new:?} after"));
    }
    expect_equal(&format!("ack floor and end offset of {name}"), &(old.acked, old.end), &(new.acked, new.end))?;
    if new.redelivered_below <= new.end {
        return Err(format!(
            "pending messages of {name} may have been delivered, but are not flagged as redelivered \
                 from offset {}",
            new.redelivered_below
        ));
    }
    let subscriptions = |state: &StateMachine| state.subscriptions(namespace, name);
    expect_equal(&format!("subscriptions of {name}"), &subscriptions(before), &subscriptions(after))?;
    expect_equal(
        &format!("inbox settings of {name}"),
        &before.inbox_settings_of(namespace, name),
        &after.inbox_settings_of(namespace, name),
    )?;
    let waiting = |state: &StateMachine| -> Result<_, String> {
        let all = state.backlog(renewed(id, before, state), Offset(1), usize::MAX, usize::MAX).map_err(to_message)?;
        // Runs end where the redelivery flag changes, so compare single messages.
        let messages = all.iter().flat_map(|run| {
            let options = (run.wants_receipt, run.visible_since, run.expires_at);
            run.deliveries.iter().map(move |delivery| (Delivery { redelivered: false, ..delivery }, options))
        });
        Ok(messages.collect::<Vec<_>>())
    };
    let backlog = waiting(before)?;
    expect_equal(&format!("backlog of {name}"), &backlog, &waiting(after)?)?;
    for producer in backlog.iter().map(|(delivery, _)| delivery.producer) {
        let last = |state: &StateMachine| state.producer(renewed(producer, before, state)).map(|open| open.last);
        expect_equal(&format!("last sequence of producer {producer}"), &last(before), &last(after))?;
    }
    let retained = |state: &StateMachine| -> Result<_, String> {
        Ok(state.retained(namespace, name, Offset(1), usize::MAX, usize::MAX).map_err(to_message)?.map(|page| page.1))
    };
    expect_equal(&format!("retained messages of {name}"), &retained(before)?, &retained(after)?)
}

fn expect_equal<T: PartialEq + std::fmt::Debug>(what: &str, before: &T, after: &T) -> Result<(), String> {
    if before == after {
        Ok(())
    } else {
        Err(format!("{what}: {before:?} in the old cluster, {after:?} in the new one"))
    }
}
