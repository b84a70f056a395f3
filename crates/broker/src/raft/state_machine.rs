//! openraft's state machine: the post office in memory, a checkpoint behind it.
//!
//! Entries are applied in memory. From time to time what has changed since is taken as one consistent cut, cheaply and
//! under the office's lock, and written to the checkpoint beside the traffic. The checkpoint, with the log index that
//! it covers, **is** the snapshot: what is sent to a server that fell behind is a read transaction of it.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use futures::{Stream, StreamExt};
use openraft::storage::{EntryResponder, RaftStateMachine};
use openraft::{EntryPayload, OptionalSend};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::builder::{Builder, Compacted, Lacking};
use super::trouble::Trouble;
use super::types::{EntryBody, LogId, Membership, Snapshot, SnapshotMeta, StoredMembership, TypeConfig};
use restante_proto::client::SendFailure;
use restante_proto::{Incarnation, Name, Quotas, SendOutcome, SendRefusal, frame};
use restante_runtime as runtime;
use restante_runtime::{Disk, Event, Instant};
use restante_state::{Answer, BatchVerdict, Effect, PostOffice, Totals};
use restante_storage::{Checkpoint, SealedSnapshot, SnapshotReader, SnapshotWriter, StorageError, is_full};

/// For so long after a snapshot found no room none is begun, unless there is more than there was, by so many bytes.
const NO_ROOM: Duration = Duration::from_secs(300);
const MORE_ROOM: u64 = 1 << 20;
/// How often that is looked at, and how long whoever sends one waits for it: he gives up after a little more.
const LOOK_FOR_ROOM: Duration = Duration::from_secs(1);
const NO_ROOM_WAIT: Duration = Duration::from_secs(8);

/// Who is told what applying did. Called with the office's lock held: it may lock its own state, and must not wait.
pub trait Listener: Send + Sync + 'static {
    /// One effect of an entry.
    fn effect(&self, effect: Effect<'_>);
    /// The entries that were there are applied: deliver and send what they brought.
    fn applied(&self, office: &PostOffice, id: LogId);
    /// The state was replaced by a snapshot, which goes up to `last`: the effects in between will never be told.
    fn installed(&self, office: &PostOffice, last: Option<LogId>);
}

/// The applied state and where it is kept, shared by openraft's tasks and the server's.
pub struct Office {
    /// The state in memory.
    pub post_office: Mutex<PostOffice>,
    pub(super) position: Mutex<Applied>,
    /// What is durable of it.
    pub checkpoint: Checkpoint,
    /// What the disk did to it or to the log.
    pub trouble: Trouble,
    pub(super) disk: Arc<dyn Disk>,
    /// What the checkpoint is of.
    pub(super) stored: Mutex<CheckpointMeta>,
    pub(super) compacted: Mutex<Compacted>,
    /// The last checkpoint that found no room, until there is one that does.
    pub(super) lacking: Mutex<Option<Lacking>>,
    /// Counts the cuts that were taken to be written to the checkpoint.
    pub(super) cuts: AtomicU64,
    /// Counts those that were not taken, since they would have found no room.
    pub(super) spared: AtomicU64,
    /// One flush or installation at a time.
    pub(super) writing: tokio::sync::Mutex<()>,
    /// One snapshot is received at a time.
    pub(super) receiving: tokio::sync::Mutex<()>,
    /// How many bytes the disk had left when a snapshot found no room there, and when that was.
    no_room: Mutex<Option<(u64, Instant)>>,
    listener: Arc<dyn Listener>,
    pub(super) body_memory_bytes: u64,
}

#[derive(Debug, Clone, Default)]
pub(super) struct Applied {
    pub id: Option<LogId>,
    pub membership: StoredMembership,
    /// Counts installed snapshots: changes taken before one must not be written after it.
    pub generation: u64,
}

/// What a checkpoint is of.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CheckpointMeta {
    /// The last entry applied.
    pub applied: Option<LogId>,
    /// The membership as of then.
    pub membership: StoredMembership,
}

impl CheckpointMeta {
    /// Out of the checkpoint.
    ///
    /// # Errors
    /// [`io::ErrorKind::InvalidData`].
    pub fn decode(bytes: &[u8]) -> io::Result<Self> {
        super::link::take(bytes)
    }

    /// For the checkpoint.
    pub fn encode(&self) -> Bytes {
        frame::encode(self)
    }
}

/// A snapshot to send, or one that was received.
pub enum SnapshotData {
    /// A read transaction of the checkpoint.
    Reader(SnapshotReader),
    /// All of it is durable, and it has not taken the checkpoint's place yet.
    Received(SealedSnapshot),
    /// There is none to send: the checkpoint is damaged, or was never written.
    Missing,
}

impl Office {
    /// The state as the checkpoint has it; what the log has beyond is applied by openraft.
    ///
    /// # Errors
    /// Whatever stands in the way of reading the checkpoint.
    pub fn open(
        checkpoint: Checkpoint,
        post_office: PostOffice,
        disk: Arc<dyn Disk>,
        listener: Arc<dyn Listener>,
        body_memory_bytes: u64,
    ) -> io::Result<Self> {
        let meta = match checkpoint.meta()? {
            Some(bytes) => CheckpointMeta::decode(&bytes)?,
            None => CheckpointMeta::default(),
        };
        let position = Applied { id: meta.applied, membership: meta.membership.clone(), generation: 0 };
        Ok(Self {
            post_office: Mutex::new(post_office),
            position: Mutex::new(position),
            checkpoint,
            trouble: Trouble::default(),
            disk,
            stored: Mutex::new(meta),
            compacted: Mutex::default(),
            lacking: Mutex::new(None),
            cuts: AtomicU64::new(0),
            spared: AtomicU64::new(0),
            writing: tokio::sync::Mutex::new(()),
            receiving: tokio::sync::Mutex::new(()),
            no_room: Mutex::new(None),
            listener,
            body_memory_bytes,
        })
    }

    /// The last applied entry and the membership as of then.
    pub fn applied(&self) -> (Option<LogId>, StoredMembership) {
        let position = self.position.lock();
        (position.id, position.membership.clone())
    }

    /// Where the state stands, for whoever watches: equal on all servers at an index. Costs a look at everything.
    fn describe(&self, id: LogId) -> String {
        let digest = self.post_office.lock().digest();
        format!("index={} term={} digest={digest:016x}", id.index, id.leader_id)
    }

    /// Who votes, who learns and who is listed, for whoever watches; and whether two memberships are in force at once.
    fn describe_servers(&self, office: &PostOffice, id: LogId) -> Event {
        let membership = self.position.lock().membership.membership().clone();
        let list = |names: Vec<&Name>| names.iter().map(|name| name.as_str()).collect::<Vec<_>>().join(",");
        let names = |votes: bool| {
            let of = |id: &Incarnation| membership.voter_ids().any(|voter| voter == *id) == votes;
            list(membership.nodes().filter(|(id, _)| of(id)).map(|(_, member)| &member.name).collect())
        };
        let (voters, learners, listed) = (names(true), names(false), list(office.servers().map(|s| s.0).collect()));
        let joint = membership.get_joint_config().len() > 1;
        let detail = format!("index={} voters={voters} learners={learners} listed={listed} joint={joint}", id.index);
        Event { kind: "servers", who: None, detail }
    }

    /// The last entry that the checkpoint has; 0 if there is none.
    pub fn stored(&self) -> u64 {
        self.stored.lock().applied.map_or(0, |id| id.index)
    }

    /// What is damaged in the checkpoint, if anything was found to be when it was needed. Nothing is read from it or written to it
    /// any more. But for bodies that have left it, the state is in memory, and the log keeps what comes: so the server can go on
    /// until others can do without it.
    pub fn damage(&self) -> Option<String> {
        self.trouble.checkpoint_damage().or_else(|| self.checkpoint.damage())
    }

    /// How many times the state was cut to be written to the checkpoint, or was not since there would have been no
    /// room.
    pub fn cuts(&self) -> u64 {
        self.cuts.load(Ordering::Relaxed) + self.spared.load(Ordering::Relaxed)
    }

    /// A place on disk for a snapshot that is about to be received.
    ///
    /// # Errors
    /// The disk's.
    pub async fn receive(&self) -> io::Result<SnapshotWriter> {
        let checkpoint = self.checkpoint.clone();
        Ok(runtime::blocking(move || checkpoint.snapshot_writer()).await?)
    }

    /// A snapshot that was received is made durable: what needs room is done before openraft has it, which takes a full
    /// disk for the end.
    ///
    /// # Errors
    /// The disk is full, so that it can be sent again when there is room; any other error of the disk ends the server.
    pub(super) async fn seal(&self, writer: SnapshotWriter, meta: &SnapshotMeta) -> io::Result<SealedSnapshot> {
        let meta = CheckpointMeta { applied: meta.last_log_id, membership: meta.last_membership.clone() }.encode();
        let sealed = runtime::blocking(move || writer.seal(&meta)).await.map_err(io::Error::from);
        match sealed {
            Err(error) if is_full(&error) => Err(error),
            sealed => self.trouble.note(sealed),
        }
    }

    /// After a snapshot has found no room, waits until there is more, so that not each attempt fills the disk anew.
    ///
    /// # Errors
    /// There is none, as far as anybody knows: it may be sent again.
    pub(super) async fn wait_for_room(&self) -> io::Result<()> {
        let Some((before, at)) = *self.no_room.lock() else { return Ok(()) };
        let until = runtime::now() + NO_ROOM_WAIT;
        while runtime::now() < at + NO_ROOM {
            let disk = self.disk.clone();
            if runtime::blocking(move || disk.free_bytes()).await? > before.saturating_add(MORE_ROOM) {
                break;
            }
            if runtime::now() >= until {
                return Err(io::Error::new(io::ErrorKind::StorageFull, "there is still no room for a snapshot"));
            }
            runtime::sleep(LOOK_FOR_ROOM).await;
        }
        *self.no_room.lock() = None;
        Ok(())
    }

    /// Removes what has come of a snapshot that was not taken in. It may be as large as the state, and would stay until another one is
    /// sent, or this server starts anew. To be called while nothing is received or installed.
    pub(super) async fn remove_received(&self) {
        let checkpoint = self.checkpoint.clone();
        if let Err(error) = runtime::blocking(move || checkpoint.remove_unfinished()).await {
            tracing::warn!(%error, "cannot remove what has come of a snapshot");
        }
    }

    /// A snapshot found no room. What has come of it takes up the little that there may be.
    pub(super) async fn give_up_receiving(&self) {
        runtime::probe("a snapshot found no room");
        self.remove_received().await;
        let disk = self.disk.clone();
        let free = runtime::blocking(move || disk.free_bytes()).await;
        *self.no_room.lock() = free.ok().map(|free| (free, runtime::now()));
    }

    pub(super) fn snapshot_of(checkpoint: &Checkpoint) -> io::Result<Option<Snapshot>> {
        let reader = checkpoint.snapshot()?;
        let Some(meta) = reader.meta()? else { return Ok(None) };
        let meta = CheckpointMeta::decode(&meta)?;
        let meta = SnapshotMeta { last_log_id: meta.applied, last_membership: meta.membership };
        Ok(Some(Snapshot { meta, snapshot: SnapshotData::Reader(reader) }))
    }

    /// What openraft gets where there is none to send: an error it would take for the end, and no snapshot, too, if it needs one.
    fn missing_snapshot(&self) -> Snapshot {
        let stored = self.stored.lock().clone();
        let meta = SnapshotMeta { last_log_id: stored.applied, last_membership: stored.membership };
        Snapshot { meta, snapshot: SnapshotData::Missing }
    }
}

/// openraft's handle on an [`Office`]; clones share it.
pub struct StateMachine(pub Arc<Office>);

impl RaftStateMachine<TypeConfig> for StateMachine {
    type SnapshotData = SnapshotData;
    type SnapshotBuilder = Builder;

    async fn applied_state(&mut self) -> io::Result<(Option<LogId>, StoredMembership)> {
        Ok(self.0.applied())
    }

    async fn apply<S>(&mut self, mut entries: S) -> io::Result<()>
    where
        S: Stream<Item = io::Result<EntryResponder<TypeConfig>>> + Unpin + OptionalSend,
    {
        let office = &*self.0;
        while let Some(item) = entries.next().await {
            let (entry, responder) = item?;
            let id = entry.log_id;
            {
                let mut post_office = office.post_office.lock();
                let mut servers_changed = false;
                match entry.payload {
                    EntryPayload::Blank => {}
                    EntryPayload::Normal(EntryBody(body)) => {
                        let repeats = post_office.repeats();
                        let mut told = runtime::wants_entry(id.index).then(String::new);
                        let applied = post_office.apply_entry(id.index, &body, &mut |effect| {
                            if let Some(told) = &mut told {
                                told.push_str(&format!("\n{effect:?}"));
                            }
                            servers_changed |= effect.changes_servers();
                            place_of(&effect).into_iter().for_each(runtime::probe);
                            office.listener.effect(effect);
                        });
                        applied.map_err(|e| {
                            io::Error::new(io::ErrorKind::InvalidData, format!("entry {}: {e}", id.index))
                        })?;
                        if let Some(told) = told {
                            runtime::observe(|| describe_entry(&post_office, &body, &told));
                        }
                        if post_office.repeats() > repeats {
                            runtime::probe("a repeated send got its first outcome");
                        }
                    }
                    EntryPayload::Membership(membership) => {
                        if membership.get_joint_config().len() > 1 {
                            runtime::probe("two memberships at once");
                        }
                        let quotas = membership.nodes().find_map(|(_, member)| member.quotas);
                        runtime::observe(|| describe_founding(post_office.applied(), quotas, &membership));
                        post_office.founded_by(members_of(&membership), quotas);
                        office.position.lock().membership = StoredMembership::new(Some(id), membership);
                        servers_changed = true;
                    }
                }
                office.position.lock().id = Some(id);
                office.listener.applied(&post_office, id);
                if servers_changed {
                    runtime::observe(|| office.describe_servers(&post_office, id));
                }
            }
            runtime::observe(|| Event { kind: "apply", who: None, detail: office.describe(id) });
            if let Some(responder) = responder {
                responder.send(());
            }
        }
        Ok(())
    }

    async fn try_create_snapshot_builder(&mut self, force: bool) -> Option<Builder> {
        if !force && self.0.damage().is_some() {
            return None;
        }
        // A checkpoint that finds no room would end Raft. It is put off instead: the log keeps what it would have had.
        if force { Some(self.0.cut()) } else { self.0.cut_if_room().await }
    }

    async fn get_snapshot_builder(&mut self) -> Builder {
        self.0.cut()
    }

    async fn install_snapshot(&mut self, meta: &SnapshotMeta, snapshot: SnapshotData) -> io::Result<()> {
        let SnapshotData::Received(sealed) = snapshot else {
            // openraft installs the current snapshot at a start if it is ahead of what is applied. Ours is never:
            // the state machine starts out from it.
            return Ok(());
        };
        let office = self.0.clone();
        let _writing = office.writing.lock().await;
        let meta = CheckpointMeta { applied: meta.last_log_id, membership: meta.last_membership.clone() };
        let (meta_id, stored) = (meta.applied, meta.clone());
        let checkpoint = office.checkpoint.clone();
        let installed = runtime::blocking(move || {
            sealed.install()?;
            load(&checkpoint)
        });
        let post_office = office.trouble.note(installed.await)?;
        let mut current = office.post_office.lock();
        let mut position = office.position.lock();
        *office.stored.lock() = stored;
        *current = post_office;
        *position = Applied { id: meta.applied, membership: meta.membership, generation: position.generation + 1 };
        drop(position);
        office.listener.installed(&current, meta_id);
        if let Some(id) = meta_id {
            runtime::observe(|| Event { kind: "snapshot.installed", who: None, detail: format!("index={}", id.index) });
            runtime::observe(|| office.describe_servers(&current, id));
        }
        drop(current);
        runtime::probe("a snapshot installed");
        if let Some(id) = meta_id {
            let detail = format!("index={} term={}", id.index, id.leader_id);
            runtime::observe(|| Event { kind: "install", who: None, detail });
            runtime::observe(|| Event { kind: "apply", who: None, detail: office.describe(id) });
        }
        Ok(())
    }

    async fn get_current_snapshot(&mut self) -> io::Result<Option<Snapshot>> {
        let current = self.0.trouble.note(Office::snapshot_of(&self.0.checkpoint));
        // On a full disk the file is opened again after a flush found no room: openraft asks again.
        let given_up = |error: &io::Error| {
            matches!(error.get_ref().and_then(|inner| inner.downcast_ref()), Some(StorageError::GivenUp))
        };
        match current {
            Err(error) if given_up(&error) || self.0.damage().is_some() => {
                runtime::probe("a snapshot asked of a checkpoint that cannot be read");
                Ok(Some(self.0.missing_snapshot()))
            }
            current => current,
        }
    }
}

/// Reads a post office out of a checkpoint. Blocks.
///
/// # Errors
/// [`io::ErrorKind::InvalidData`] for damage, and the disk's.
pub fn load(checkpoint: &Checkpoint) -> io::Result<PostOffice> {
    // One record after the other: all of them at once may be far larger than memory.
    let mut failed = None;
    let reader = checkpoint.snapshot()?;
    let records = reader.records(None)?.map_while(|record| record.map_err(|error| failed = Some(error)).ok());
    let loaded = PostOffice::load(records);
    if let Some(error) = failed {
        return Err(error.into());
    }
    let mut office = loaded.map_err(|e| io::Error::new(io::ErrorKind::InvalidData, e))?;
    // A state out of a backup lists no servers. Its first ones are those that found a cluster with it.
    if let Some(meta) = reader.meta()? {
        office.founded_by(members_of(CheckpointMeta::decode(&meta)?.membership.membership()), None);
    }
    Ok(office)
}

/// The rarer of what entries bring about, for whoever watches.
fn place_of(effect: &Effect<'_>) -> Option<&'static str> {
    Some(match effect {
        Effect::Batch { verdict: BatchVerdict::Repeat, .. } => "a batch repeated",
        Effect::Batch { verdict: BatchVerdict::Gap { .. }, .. } => "a batch after a gap",
        Effect::Sent { result: Ok(SendOutcome::Refused(SendRefusal::NoSuchClient)), .. } => "a send to nobody refused",
        Effect::Sent { result: Ok(SendOutcome::Refused(SendRefusal::InboxFull)), .. } => "a full inbox refused a send",
        Effect::Sent { result: Err(SendFailure::Gap { .. }), .. } => "a send after a gap",
        Effect::Sent { result: Err(SendFailure::StreamClosed), .. } => "a send on a closed stream",
        Effect::Sent { result: Err(SendFailure::AlreadyAnswered), .. } => "a send whose answer was confirmed",
        Effect::Sent { result: Err(SendFailure::WindowFull { .. }), .. } => "a full window refused a send",
        Effect::Answered { answer: Answer::Refused(_), .. } => "a request refused",
        Effect::Answered { answer: Answer::Enrolled { .. }, .. } => "an incarnation given",
        Effect::Answered { answer: Answer::Detached, .. } => "a reader detached",
        Effect::Fenced { by: Some(_), .. } => "a reader fenced",
        Effect::Fenced { by: None, .. } => "a reader's registration ended",
        Effect::StreamClosed { .. } => "a stream closed",
        Effect::Sent { result: Ok(SendOutcome::Reached { full: 1.., .. }), .. } => "a full inbox was passed over",
        Effect::Sent { result: Ok(SendOutcome::Reached { .. }), .. } => "a message went to many",
        Effect::Sent { result: Ok(SendOutcome::Refused(SendRefusal::Recipients(_))), .. } => "a recipient was missing",
        Effect::Delivered { .. } => "a delivered receipt told",
        Effect::Withdrawn { dropped: true, .. } => "a message made room for a later one",
        Effect::Withdrawn { .. } => "a message expired",
        Effect::Sent { result: Ok(SendOutcome::Scheduled(_)), .. } => "a message was accepted for later",
        _ => return None,
    })
}

/// The last entry and what came of it, a line for each effect, for whoever watches; and how much there is by then.
fn describe_entry(office: &PostOffice, entry: &Bytes, told: &str) -> Event {
    let (index, time, counts) = (office.applied(), office.time().0, describe_counts(office));
    let detail = format!("index={index} time={time} entry={} {counts}{told}", STANDARD.encode(entry));
    Event { kind: "entry", who: None, detail }
}

/// How much there is of what has to go some day, and when something is to be done by the clock.
fn describe_counts(office: &PostOffice) -> String {
    let due = office.next_due().map_or(u64::MAX, |due| due.0);
    let Totals { clients, streams, channels, waiting, waiting_bytes, messages, .. } = office.totals();
    let Totals { tracked, scheduled, expiring, keeping, .. } = office.totals();
    format!(
        "clients={clients} streams={streams} channels={channels} waiting={waiting} bytes={waiting_bytes} \
         messages={messages} tracked={tracked} scheduled={scheduled} expiring={expiring} keeping={keeping} due={due}"
    )
}

/// Who founds a cluster with what, for whoever watches. `applied`: the last entry that the state has already.
fn describe_founding(applied: u64, quotas: Option<Quotas>, membership: &Membership) -> Event {
    let mut detail = format!("applied={applied}");
    if let Some(quotas) = quotas {
        detail.push_str(&format!(" quotas={}", STANDARD.encode(frame::encode(&quotas))));
    }
    for (incarnation, name, address) in members_of(membership) {
        detail.push_str(&format!("\n{incarnation} {name} {address}"));
    }
    Event { kind: "founded", who: None, detail }
}

fn members_of(membership: &Membership) -> impl Iterator<Item = (Incarnation, Name, String)> {
    membership.nodes().map(|(incarnation, member)| (*incarnation, member.name.clone(), member.address.clone()))
}
