//! Runs a server's recovery on a copy of its disk, to check what a restart would find.

use std::sync::Arc;

use futures::stream;
use openraft::RaftLogReader;
use openraft::storage::{RaftStateMachine, StorageHelper};
use rand::RngExt as _;
use restante_broker::raft::{
    self, ApplyListener, Entry, FailureCause, LogId, LogStore, ModelChecker, StateMachineHandle,
};
use restante_broker::{self as broker, ServerError, Settings, StartError};
use restante_proto::Offset;
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_state::{Content, Effect, StateMachine, content_key, content_of};
use restante_storage::{Checkpoint, DataDirectory, OpenError};
use xxhash_rust::xxh3::xxh3_64;

use crate::aside::Aside;
use crate::disk::Drive;
use crate::scenario::{Recovery, State, StoredMessage};

/// Probability of also checking a snapshot transfer of the recovered state.
const SENT_ON: f64 = 0.25;

/// Ignores all effects.
struct NoopListener;

impl ApplyListener for NoopListener {
    fn effect(&self, _: Effect<'_>) {}
    fn applied(&self, _: &StateMachine, _: LogId) {}
    fn installed(&self, _: &StateMachine, _: Option<LogId>) {}
}

/// Performs a server's startup without the network: opens storage, initializes the Raft log and applies the entries for
/// which `is_committed(index, term)` holds.
///
/// # Errors
/// Returns the reason why the server would fail to start.
pub(super) async fn restart(
    disk: Arc<dyn Disk>,
    settings: Settings,
    is_committed: &dyn Fn(u64, u64) -> bool,
) -> Result<Recovery, String> {
    let directory = match DataDirectory::open(disk.clone()) {
        Ok(directory) => directory,
        Err(damaged @ OpenError::Damaged { .. }) => return Ok(Recovery::Quarantined(damaged.to_string())),
        Err(error) => return Err(error.to_string()),
    };
    let Some(identity) = directory.identity() else { return Ok(Recovery::Unjoined) };
    let (incarnation, founding, here) = (identity.incarnation, identity.founding.clone(), disk.clone());
    let starting = async {
        let stored = broker::StoredMessage::open(disk.clone(), &settings, directory.seed(), founding).await?;
        begin(stored, disk, &settings, incarnation, is_committed).await
    };
    let started = starting.await;
    match started {
        Ok((log, states, contents)) => Ok(Recovery::Member { incarnation, log, states, contents }),
        Err(StartError::Damaged(why)) => {
            set_aside(directory, here, &why)?;
            Ok(Recovery::Quarantined(why))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Quarantines a member's data as a running server would. Afterwards the directory must not look like a new disk, and
/// its in-memory view must match what the next start reads.
///
/// # Errors
/// Returns a description of the mismatch, or of an I/O error.
pub(super) fn set_aside(mut directory: DataDirectory, disk: Arc<dyn Disk>, why: &str) -> Result<(), String> {
    let standing = |directory: &DataDirectory| {
        let (identity, seed) = (directory.identity().cloned(), directory.seed().copied());
        (directory.disk_id(), identity, seed, directory.has_set_aside())
    };
    directory.set_aside(why).map_err(|error| error.to_string())?;
    let goes_on = standing(&directory);
    // Release the directory lock.
    drop(directory);
    let found = standing(&DataDirectory::open(disk).map_err(|error| error.to_string())?);
    if goes_on != found {
        return Err(format!("after quarantine ({why}) the directory is {goes_on:?} in memory but {found:?} on disk"));
    }
    if goes_on.1.is_some() || goes_on.2.is_some() || !goes_on.3 {
        return Err(format!("after quarantine ({why}) the directory does not look quarantined: {goes_on:?}"));
    }
    Ok(())
}

/// Recovers the log and state. Returns the log's state, the state digests at the checkpoint and at the last committed
/// entry, and the checkpoint's pending messages.
async fn begin(
    stored: broker::StoredMessage,
    disk: Arc<dyn Disk>,
    settings: &Settings,
    incarnation: u64,
    is_committed: &dyn Fn(u64, u64) -> bool,
) -> Result<(String, Vec<State>, Vec<StoredMessage>), StartError> {
    let broker::StoredMessage { log, checkpoint, post_office, .. } = stored;
    let contents = contents(&post_office, &checkpoint)?;
    let office = ModelChecker::open(checkpoint, post_office, disk, Arc::new(NoopListener), settings.body_memory_bytes)?;
    let office = Arc::new(office);
    let mut states = Vec::from_iter(state(&office));
    if let Some(state) = states.first().copied()
        && runtime::rng().random_bool(SENT_ON)
    {
        states.push(State { digest: sent_on(&office.checkpoint)?, ..state });
    }
    let (mut log, mut state_machine) =
        (LogStore::new(log, office.trouble.clone())?, StateMachineHandle(office.clone()));
    // Initialize storage the same way openraft does.
    let mut helper = StorageHelper::new(&mut log, &mut state_machine).with_id(incarnation);
    let (begun, told) = Aside::listen("log.opened", helper.get_initial_state()).await;
    begun.map_err(|error| match office.trouble.met() {
        Some(FailureCause::Damage(why)) => StartError::Damaged(why),
        _ => StartError::Other(ServerError::Stopped(error.to_string())),
    })?;
    let from = office.applied().0.map_or(0, |id| id.index + 1);
    let entries: Vec<Entry> = log.try_get_log_entries(from..).await?;
    let committed: Vec<Entry> =
        entries.into_iter().take_while(|entry| is_committed(entry.log_id.index, entry.log_id.leader_id.term)).collect();
    state_machine.apply(stream::iter(committed.into_iter().map(|entry| Ok((entry, None))))).await?;
    states.extend(state(&office));
    Ok((told.map(|event| event.detail).unwrap_or_default(), states, contents))
}

/// Transfers the checkpoint as a snapshot with a random chunk size and returns the receiver's state digest.
fn sent_on(checkpoint: &Checkpoint) -> std::io::Result<u64> {
    let there = Checkpoint::open(Arc::new(Drive::new("another server", 0, 0..=0).attach()))?;
    let (snapshot, mut writer) = (checkpoint.snapshot()?, there.snapshot_writer()?);
    let bytes = 1 << runtime::rng().random_range(8..20);
    let mut after = None;
    while !writer.is_complete() {
        let chunk = snapshot.chunk(after.as_deref(), bytes)?;
        writer.chunk(&chunk.bytes)?;
        after = chunk.last_key;
    }
    writer.seal(&snapshot.meta()?.unwrap_or_default())?.install()?;
    Ok(raft::load(&there)?.digest())
}

/// Returns the applied index, term and digest, or `None` if nothing has been applied.
fn state(office: &ModelChecker) -> Option<State> {
    let id = office.applied().0?;
    let digest = office.post_office.lock().digest();
    Some(State { index: id.index, term: id.leader_id.term, digest })
}

/// Reads every pending message from the checkpoint, as delivery would.
pub(super) fn contents(office: &StateMachine, checkpoint: &Checkpoint) -> std::io::Result<Vec<StoredMessage>> {
    let mut found = Vec::new();
    for client in office.who(None, usize::MAX).0 {
        for waiting in office.waiting(client.registration, Offset(1), usize::MAX, usize::MAX) {
            let Content::StoredMessage(message) = waiting.content else { continue };
            let Some(value) = checkpoint.get(&content_key(message))? else {
                return Err(std::io::Error::new(
                    std::io::ErrorKind::InvalidData,
                    "a pending message is missing from the checkpoint",
                ));
            };
            let content = content_of(&value).map_err(|e| std::io::Error::new(std::io::ErrorKind::InvalidData, e))?;
            found.push(StoredMessage {
                registration: client.registration.0,
                position: waiting.delivery.position.0,
                digest: xxh3_64(&content),
            });
        }
    }
    Ok(found)
}
