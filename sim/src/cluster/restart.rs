//! What a server would find on a disk if it started there now.

use std::sync::Arc;

use futures::stream;
use openraft::RaftLogReader;
use openraft::storage::{RaftStateMachine, StorageHelper};
use rand::RngExt as _;
use restante_broker::raft::{self, Cause, Entry, Listener, LogId, LogStore, Office, StateMachine};
use restante_broker::{self as broker, ServerError, Settings, StartError};
use restante_proto::Position;
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_state::{Content, Effect, PostOffice, content_key, content_of};
use restante_storage::{Checkpoint, DataDirectory, OpenError};
use xxhash_rust::xxh3::xxh3_64;

use crate::aside::Aside;
use crate::disk::Drive;
use crate::scenario::{Restart, State, Stored};

/// How likely the state is sent on to another server, too.
const SENT_ON: f64 = 0.25;

/// Nobody is told what applying brings.
struct Nobody;

impl Listener for Nobody {
    fn effect(&self, _: Effect<'_>) {}
    fn applied(&self, _: &PostOffice, _: LogId) {}
    fn installed(&self, _: &PostOffice, _: Option<LogId>) {}
}

/// Does what a server does before it talks to anybody: opens everything, begins Raft's log, and applies what `is_committed`
/// by index and term.
///
/// # Errors
/// Why it would not start.
pub(super) async fn restart(
    disk: Arc<dyn Disk>,
    settings: Settings,
    is_committed: &dyn Fn(u64, u64) -> bool,
) -> Result<Restart, String> {
    let directory = match DataDirectory::open(disk.clone()) {
        Ok(directory) => directory,
        Err(damaged @ OpenError::Damaged { .. }) => return Ok(Restart::SetAside(damaged.to_string())),
        Err(error) => return Err(error.to_string()),
    };
    let Some(identity) = directory.identity() else { return Ok(Restart::Stranger) };
    let (incarnation, founding, here) = (identity.incarnation, identity.founding.clone(), disk.clone());
    let starting = async {
        let stored = broker::Stored::open(disk.clone(), &settings, directory.seed(), founding).await?;
        begin(stored, disk, &settings, incarnation, is_committed).await
    };
    let started = starting.await;
    match started {
        Ok((log, states, contents)) => Ok(Restart::Member { incarnation, log, states, contents }),
        Err(StartError::Damaged(why)) => {
            set_aside(directory, here, &why)?;
            Ok(Restart::SetAside(why))
        }
        Err(error) => Err(error.to_string()),
    }
}

/// Sets the data of a member aside, as a server does that goes on without it. There was a cluster, so it must not pass for one whose
/// disk is new; and it has to take itself for what its next start would find.
///
/// # Errors
/// What it takes itself for; the disk's.
pub(super) fn set_aside(mut directory: DataDirectory, disk: Arc<dyn Disk>, why: &str) -> Result<(), String> {
    let standing = |directory: &DataDirectory| {
        let (identity, seed) = (directory.identity().cloned(), directory.seed().copied());
        (directory.disk_id(), identity, seed, directory.has_set_aside())
    };
    directory.set_aside(why).map_err(|error| error.to_string())?;
    let goes_on = standing(&directory);
    // Its lock goes with it.
    drop(directory);
    let found = standing(&DataDirectory::open(disk).map_err(|error| error.to_string())?);
    if goes_on != found {
        return Err(format!("it set its data aside ({why}) and goes on as {goes_on:?}, and a start finds {found:?}"));
    }
    if goes_on.1.is_some() || goes_on.2.is_some() || !goes_on.3 {
        return Err(format!("it set its data aside ({why}) and passes for another one: {goes_on:?}"));
    }
    Ok(())
}

/// What the log says of itself, the state as the checkpoint has it and behind the last committed entry, and what waits in the
/// checkpoint.
async fn begin(
    stored: broker::Stored,
    disk: Arc<dyn Disk>,
    settings: &Settings,
    incarnation: u64,
    is_committed: &dyn Fn(u64, u64) -> bool,
) -> Result<(String, Vec<State>, Vec<Stored>), StartError> {
    let broker::Stored { log, checkpoint, post_office, .. } = stored;
    let contents = contents(&post_office, &checkpoint)?;
    let office = Office::open(checkpoint, post_office, disk, Arc::new(Nobody), settings.body_memory_bytes)?;
    let office = Arc::new(office);
    let mut states = Vec::from_iter(state(&office));
    if let Some(state) = states.first().copied()
        && runtime::rng().random_bool(SENT_ON)
    {
        states.push(State { digest: sent_on(&office.checkpoint)?, ..state });
    }
    let (mut log, mut state_machine) = (LogStore::new(log, office.trouble.clone())?, StateMachine(office.clone()));
    // As Raft begins.
    let mut helper = StorageHelper::new(&mut log, &mut state_machine).with_id(incarnation);
    let (begun, told) = Aside::listen("log.opened", helper.get_initial_state()).await;
    begun.map_err(|error| match office.trouble.met() {
        Some(Cause::Damage(why)) => StartError::Damaged(why),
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

/// The digest of the state as another server has it that is sent it as a snapshot, in chunks of any size.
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

/// Where it stands, unless it has applied nothing.
fn state(office: &Office) -> Option<State> {
    let id = office.applied().0?;
    let digest = office.post_office.lock().digest();
    Some(State { index: id.index, term: id.leader_id.term, digest })
}

/// Reads every message that waits, as it is read for its recipient.
pub(super) fn contents(office: &PostOffice, checkpoint: &Checkpoint) -> std::io::Result<Vec<Stored>> {
    let mut found = Vec::new();
    for client in office.who(None, usize::MAX).0 {
        for waiting in office.waiting(client.registration, Position(1), usize::MAX, usize::MAX) {
            let Content::Stored(message) = waiting.content else { continue };
            let Some(value) = checkpoint.get(&content_key(message))? else {
                return Err(std::io::Error::new(std::io::ErrorKind::InvalidData, "a message that waits is gone"));
            };
            let content = content_of(&value).map_err(|e| std::io::Error::new(std::io::ErrorKind::InvalidData, e))?;
            found.push(Stored {
                registration: client.registration.0,
                position: waiting.delivery.position.0,
                digest: xxh3_64(&content),
            });
        }
    }
    Ok(found)
}
