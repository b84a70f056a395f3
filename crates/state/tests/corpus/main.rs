//! Replays logs from the simulator of release 0.2.0, and compares the digest after every entry with the one that it had.
//!
//! The digest covers the encoding of every record. So until a cluster's feature level rises, this build reaches the same state
//! as 0.2.0 and stores the same bytes. If a digest differs, a change to `apply` lacks its rule in `src/entry/previous.rs`. The
//! logs never change; `record` says how they were made.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use restante_proto::request::command::Command;
use restante_proto::storage::batch::decode_entry;
use restante_proto::wire::frame;
use restante_proto::wire::peer::InitialSettings;
use restante_proto::{IdBase, Name, ReplicaId};
use restante_state::{MemoryStore, StateMachine};
use serde::Deserialize;

/// The state is written to a checkpoint and loaded from it after this many entries.
const RESTART_INTERVAL: usize = 97;
/// The enums of which the logs must have every variant that 0.2.0 had.
const COVERED: [&str; 12] = [
    "Command",
    "Operation",
    "AccessChange",
    "MembershipChange",
    "QueueSetting",
    "RetrySetting",
    "ClusterQuota",
    "ConsumerSource",
    "SessionChange",
    "Settlement",
    "Nack",
    "Target",
];

#[derive(Deserialize)]
struct Log {
    id_base: u64,
    settings: InitialSettings,
    members: Vec<(ReplicaId, Name, String)>,
    /// The index, the entry and the digest after it.
    entries: Vec<(u64, Bytes, u64)>,
}

#[expect(clippy::disallowed_methods, reason = "a test reads its own files")]
fn logs() -> Vec<(String, Log)> {
    let files = std::fs::read_dir(concat!(env!("CARGO_MANIFEST_DIR"), "/tests/corpus/0.2.0")).expect("the corpus");
    let paths = BTreeSet::from_iter(files.map(|file| file.expect("a file").path()));
    let read = |path: &std::path::PathBuf| {
        let bytes = zstd::decode_all(&std::fs::read(path).expect("a readable log")[..]).expect("a compressed log");
        (path.display().to_string(), postcard::from_bytes(&bytes).expect("a log"))
    };
    paths.iter().map(read).collect()
}

#[test]
fn every_entry_leads_to_the_digest_of_the_previous_release() {
    for (path, log) in logs() {
        let store = Arc::new(MemoryStore::default());
        let mut state = StateMachine::load(store.clone()).unwrap();
        state.init_id_base(IdBase(log.id_base));
        state.bootstrap(log.members.into_iter(), Some(log.settings));
        for (number, (index, entry, digest)) in (1..).zip(log.entries) {
            state.apply_entry(index, &entry, &mut |_| {}).unwrap();
            if number % RESTART_INTERVAL == 0 {
                store.apply(&state.take_changes().unwrap());
                state = StateMachine::load(store.clone()).unwrap();
            }
            assert_eq!(state.digest(), digest, "entry {index} of {path}: {:#?}", commands(&entry));
            assert_eq!(state.effect_hash(), None);
        }
    }
}

#[test]
fn logs_have_every_command_and_operation_of_the_previous_release() {
    let entries = logs().into_iter().flat_map(|(_, log)| log.entries);
    let text = String::from_iter(entries.flat_map(|(_, entry, _)| commands(&entry)).map(|command| command + " "));
    let words = BTreeSet::from_iter(text.split(|letter: char| !letter.is_ascii_alphanumeric()));
    let schema = include_str!("../../../proto/tests/golden/schema-0.2.0.txt");
    let variants = schema.lines().filter_map(|line| {
        let [name, _, variant] = *Vec::from_iter(line.split_once(':')?.0.split(' ')) else { return None };
        // The simulator has too few last values for a replay that takes several commands.
        (COVERED.contains(&name) && variant != "ContinueReplay").then_some(variant)
    });
    let (present, missing): (Vec<_>, Vec<_>) = variants.partition(|variant| words.contains(variant));
    assert!(missing.is_empty() && present.len() > 100, "the corpus lacks {missing:?}");
}

/// The `Debug` form of each command in an entry.
fn commands(entry: &Bytes) -> Vec<String> {
    let mut commands = Vec::new();
    for mut batch in decode_entry(entry).expect("an entry").1 {
        while let Some(frame) = frame::split_bytes(&mut batch.frames).expect("a frame") {
            commands.push(format!("{:?}", Command::take(&frame.payload).expect("a command").0));
        }
    }
    commands
}
