//! Reads the recorded logs, and replays them.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use restante_proto::request::command::Command;
use restante_proto::storage::batch::decode_entry;
use restante_proto::wire::frame;
use restante_proto::wire::peer::InitialSettings;
use restante_proto::{IdBase, Name, ReplicaId};
use restante_state::{MemoryStore, StateMachine, WorkLimits};
use serde::Deserialize;
use serde::de::DeserializeOwned;

/// The state is written to a checkpoint and loaded from it after this many entries.
const RESTART_INTERVAL: usize = 97;

#[derive(Deserialize)]
struct Entry {
    index: u64,
    bytes: Bytes,
    /// The digest that the release had after this entry.
    digest: u64,
}

/// The log of a simulated cluster, from its bootstrap on.
#[derive(Deserialize)]
struct SimulatorLog {
    id_base: u64,
    settings: InitialSettings,
    members: Vec<(ReplicaId, Name, String)>,
    entries: Vec<Entry>,
}

/// A part of one of the model's histories, from the checkpoint after a bootstrap or a restore on.
#[derive(Deserialize)]
struct ModelLog {
    /// A low limit makes a short log leave work unfinished, as only a large backlog would otherwise.
    work_limit: Option<u64>,
    fanout_limit: Option<u64>,
    checkpoint: Vec<(Vec<u8>, Bytes)>,
    entries: Vec<Entry>,
}

/// Recorded entries, and the state before the first of them.
pub struct Log {
    path: String,
    store: Arc<MemoryStore>,
    state: StateMachine,
    entries: Vec<Entry>,
}

impl Log {
    /// The logs of a release that were recorded from its simulator.
    pub fn of_simulator(version: &str) -> Vec<Self> {
        let mut logs = Vec::new();
        for (path, log) in read::<SimulatorLog>(version) {
            let store = Arc::new(MemoryStore::default());
            let mut state = load(&store, WorkLimits::default());
            state.init_id_base(IdBase(log.id_base));
            state.bootstrap(log.members.into_iter(), Some(log.settings));
            logs.push(Self { path, store, state, entries: log.entries });
        }
        logs
    }

    /// The logs of a release that were recorded from its model's histories.
    pub fn of_model(version: &str) -> Vec<Self> {
        let mut logs = Vec::new();
        for (path, history) in read::<Vec<ModelLog>>(version) {
            for log in history {
                let limits = log.work_limit.map(WorkLimits::capped_at).unwrap_or_default();
                let limits = log.fanout_limit.map_or(limits, |units| limits.with_fanout(units));
                let store = Arc::new(MemoryStore::from_iter(log.checkpoint));
                let state = load(&store, limits);
                logs.push(Self { path: path.clone(), store, state, entries: log.entries });
            }
        }
        logs
    }

    /// Applies each entry, compares the digest and calls `check`. Returns the keys of all checkpoints on the way.
    pub fn replay(self, check: impl Fn(&StateMachine)) -> BTreeSet<Vec<u8>> {
        let Self { path, store, mut state, entries } = self;
        let mut keys = BTreeSet::new();
        for (number, entry) in (1..).zip(entries) {
            state.apply_entry(entry.index, &entry.bytes, &mut |_| {}).expect("an entry that the release has applied");
            if number % RESTART_INTERVAL == 0 {
                store.apply(&state.take_changes().expect("a usable state"));
                keys.extend(store.records().into_keys());
                state = load(&store, state.work_limits());
            }
            assert_eq!(state.digest(), entry.digest, "entry {} of {path}: {:#?}", entry.index, entry.commands());
            check(&state);
        }
        keys
    }

    /// The `Debug` form of each command.
    pub fn commands(&self) -> impl Iterator<Item = String> {
        self.entries.iter().flat_map(Entry::commands)
    }
}

impl Entry {
    fn commands(&self) -> Vec<String> {
        let mut commands = Vec::new();
        for mut batch in decode_entry(&self.bytes).expect("an entry").1 {
            while let Some(frame) = frame::split_bytes(&mut batch.frames).expect("a frame") {
                commands.push(format!("{:?}", Command::take(&frame.payload).expect("a command").0));
            }
        }
        commands
    }
}

fn load(store: &Arc<MemoryStore>, limits: WorkLimits) -> StateMachine {
    let mut state = StateMachine::load(store.clone()).expect("a consistent checkpoint");
    state.set_work_limits(limits);
    state
}

/// The path and the contents of each compressed file of a release.
#[expect(clippy::disallowed_methods, reason = "a test reads its own files")]
fn read<T: DeserializeOwned>(version: &str) -> Vec<(String, T)> {
    let files =
        std::fs::read_dir(format!("{}/tests/corpus/{version}", env!("CARGO_MANIFEST_DIR"))).expect("the corpus");
    let paths = BTreeSet::from_iter(files.map(|file| file.expect("a file").path()));
    let decode = |path: &std::path::PathBuf| {
        let bytes = zstd::decode_all(&std::fs::read(path).expect("a readable log")[..]).expect("a compressed log");
        (path.display().to_string(), postcard::from_bytes(&bytes).expect("a log"))
    };
    paths.iter().filter(|path| path.extension() == Some("zst".as_ref())).map(decode).collect()
}
