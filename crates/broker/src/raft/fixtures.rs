//! A state store without Raft, for tests.

use std::sync::Arc;

use bytes::BytesMut;
use openraft::EntryPayload;
use openraft::storage::RaftStateMachine as _;
use restante_proto::request::command::Command;
use restante_proto::request::samples;
use restante_proto::storage::batch::{Batch, BatchHeader, encode_entry};
use restante_proto::{Id, Origin, Sequence, Time};
use restante_runtime::Disk;
use restante_state::{Effect, StateMachine};
use restante_storage::Checkpoint;
use restante_storage::testing::{FaultDisk, TestRuntime};

use super::types::{Entry, EntryBody};
use super::{ApplyListener, CommittedLeaderId, LogId, StateMachineHandle, StateStore, load};

struct NoopListener;

impl ApplyListener for NoopListener {
    fn effects(&self, _: &[Effect]) {}
    fn applied(&self, _: &StateMachine, _: LogId) {}
    fn installed(&self, _: &StateMachine, _: Option<LogId>) {}
}

pub(crate) fn open_store(disk: &Arc<dyn Disk>, unflushed_limit: u64) -> StateStore {
    let checkpoint = Checkpoint::open(disk.clone()).unwrap();
    let state_machine = load(&checkpoint).unwrap();
    StateStore::open(checkpoint, state_machine, disk.clone(), Arc::new(NoopListener), unflushed_limit).unwrap()
}

/// Opens a store whose entries 1 and 2 registered `bob` and opened the producer of [`send_to_bob`].
pub(crate) async fn store_with_inbox(disk: &FaultDisk, unflushed_limit: u64, unflushed_max: u64) -> Arc<StateStore> {
    TestRuntime::install(1);
    let disk: Arc<dyn Disk> = Arc::new(disk.clone());
    let store = Arc::new(open_store(&disk, unflushed_limit).with_unflushed_max(unflushed_max));
    apply(&store, 1, &samples::register(1, "bob", "a"), b"").await;
    apply(&store, 2, &samples::open_producer(2, "bob"), b"").await;
    store
}

pub(crate) fn send_to_bob(sequence: u64) -> Command<'static> {
    Command::Send { producer: Id::at(2, 0), sequence: Sequence(sequence), confirmed: Sequence(0), to: "bob" }
}

/// Applies entry `index`, which registers a client.
pub(crate) async fn register(store: &Arc<StateStore>, index: u64) {
    let name = format!("client-{index}");
    apply(store, index, &samples::register(index.into(), &name, "a"), b"").await;
}

/// Applies entry `index`, which holds one command.
pub(crate) async fn apply(store: &Arc<StateStore>, index: u64, command: &Command<'_>, content: &[u8]) {
    let mut frames = BytesMut::new();
    command.put(&mut frames, content);
    let origin = Origin { replica_id: 1, boot: 1 };
    let header = BatchHeader {
        scope: Default::default(),
        origin,
        sequence: index,
        bytes: frames.len() as u32,
        commands: 1,
        formed_at: Some(Time(u64::MAX)),
    };
    let body = EntryBody(encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]));
    let log_id = LogId { leader_id: CommittedLeaderId { term: 1 }, index };
    let entry = Entry { log_id, payload: EntryPayload::Normal(body) };
    StateMachineHandle(store.clone()).apply(futures::stream::iter([Ok((entry, None))])).await.unwrap();
}
