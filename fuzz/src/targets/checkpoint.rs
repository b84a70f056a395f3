//! Corrupts a checkpoint file. Opening it must either report damage or yield exactly the state of one flush.
//!
//! That flush may be an older one, because redb can mistake damage for a crash during the last transaction. The meta
//! value identifies the flush, and a server compares it with its WAL.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::{Arc, Once, OnceLock};

use arbitrary::{Arbitrary, Unstructured};
use bytes::Bytes;
use restante_state::Change;
use restante_storage::{Checkpoint, CheckpointSettings, StorageError};

use restante_storage::testing::FaultDisk;

/// A checkpoint's records and meta value.
pub type Contents = (BTreeMap<Vec<u8>, Bytes>, Option<Bytes>);
type Files = BTreeMap<String, Vec<u8>>;

const PATH: &str = "checkpoint/state.redb";
const CACHE_BYTES: usize = 1 << 20;
const PAGE: usize = 4096;

/// An edit to the file. Page numbers wrap around the file length; `Header` targets redb's header.
#[derive(Debug, Arbitrary)]
enum Edit {
    Header { at: u16, flip: u8 },
    Byte { page: u16, at: u16, flip: u8 },
    Page { page: u16, value: u8 },
    Copy { from: u16, to: u16 },
    Overwrite { page: u16, at: u16, bytes: Vec<u8> },
    Truncate { page: u16, at: u16 },
    Grow { by: u16 },
    Replace(Vec<u8>),
}

/// Interprets `data` as edits to a valid checkpoint file, then opens, reads and writes it.
pub fn checkpoint(data: &[u8]) {
    ignore_redb_panics();
    let mut input = Unstructured::new(data);
    let Ok(clean) = input.arbitrary::<bool>() else { return };
    let (files, flushes) = sample_files(clean);
    let mut files = files.clone();
    if let Some(bytes) = files.get_mut(PATH) {
        while !input.is_empty() {
            let Ok(edit) = input.arbitrary::<Edit>() else { break };
            apply(bytes, edit);
        }
    }
    let disk = FaultDisk::with(&files);
    let found = open(&disk).and_then(|checkpoint| Ok((contents(&checkpoint)?, checkpoint)));
    let (good, checkpoint) = match found {
        Ok((found, checkpoint)) => {
            assert!(flushes.contains(&found), "contents match no flush: {} records, meta {:?}", found.0.len(), found.1);
            (found, checkpoint)
        }
        Err(StorageError::Damaged { .. } | StorageError::NewerFormat { .. }) => return,
        Err(error) => panic!("unexpected error without a disk fault: {error}"),
    };
    // A flush may still hit damage in pages that were not read, but a successful flush must be readable.
    let key = b"new".to_vec();
    let value = Bytes::from_static(b"value");
    let put = Change::Put { key: key.clone(), head: Vec::new(), content: value.clone() };
    if checkpoint.flush(&[put], b"later").is_err() {
        return;
    }
    drop(checkpoint);
    let Ok(reopened) = open(&disk.kill()).and_then(|checkpoint| contents(&checkpoint)) else { return };
    let mut expected = good.0;
    expected.insert(key, value);
    assert!(reopened == (expected, Some(Bytes::from_static(b"later"))), "flushed data is missing after reopening");
}

fn apply(file: &mut Vec<u8>, edit: Edit) {
    let pages = (file.len() / PAGE).max(1);
    let start = |page: u16| usize::from(page) % pages * PAGE;
    match edit {
        Edit::Header { at, flip } => {
            if let Some(byte) = file.get_mut(usize::from(at) % 512) {
                *byte ^= flip;
            }
        }
        Edit::Byte { page, at, flip } => {
            if let Some(byte) = file.get_mut(start(page) + usize::from(at) % PAGE) {
                *byte ^= flip;
            }
        }
        Edit::Page { page, value } => {
            if let Some(page) = file.get_mut(start(page)..start(page) + PAGE) {
                page.fill(value);
            }
        }
        Edit::Copy { from, to } => {
            if start(from).max(start(to)) + PAGE <= file.len() {
                file.copy_within(start(from)..start(from) + PAGE, start(to));
            }
        }
        Edit::Overwrite { page, at, bytes } => {
            let at = start(page) + usize::from(at) % PAGE;
            if let Some(target) = file.get_mut(at..at + bytes.len()) {
                target.copy_from_slice(&bytes);
            }
        }
        Edit::Truncate { page, at } => file.truncate(start(page) + usize::from(at) % PAGE),
        Edit::Grow { by } => file.resize(file.len() + usize::from(by), 0),
        Edit::Replace(bytes) => *file = bytes,
    }
}

/// Opens a checkpoint on `disk` with a small cache and tiny files and blocks.
pub fn open(disk: &FaultDisk) -> Result<Checkpoint, StorageError> {
    let settings = CheckpointSettings {
        cache_bytes: CACHE_BYTES,
        segment_bytes: 600,
        compaction_step_bytes: 250,
        block_bytes: 64,
        filter_page_bytes: 512,
        batch_bytes: 1 << 20,
        sorted_file_bytes: 400,
        open_files: 2,
    };
    Checkpoint::open_with(Arc::new(disk.clone()), settings)
}

/// Reads all records and the meta value.
pub fn contents(checkpoint: &Checkpoint) -> Result<Contents, StorageError> {
    let mut records = BTreeMap::new();
    checkpoint.scan(&mut |key, value| {
        records.insert(key, value);
        ControlFlow::Continue(())
    })?;
    Ok((records, checkpoint.meta()?))
}

/// Returns the files of a checkpoint and its contents after each flush. `clean` selects a closed file over one left by
/// a killed process.
fn sample_files(clean: bool) -> &'static (Files, Vec<Contents>) {
    static WRITTEN: OnceLock<[(Files, Vec<Contents>); 2]> = OnceLock::new();
    let both = WRITTEN.get_or_init(|| {
        [false, true].map(|clean| {
            let disk = FaultDisk::new();
            let checkpoint = open(&disk).expect("an empty disk");
            let mut flushes = Vec::new();
            for flush in 0..4u64 {
                let put = |i: u64| Change::Put {
                    key: (i * 7 % 40).to_be_bytes().to_vec(),
                    head: vec![flush as u8; 3],
                    content: vec![i as u8; (i * 97 % 600) as usize].into(),
                };
                let mut changes: Vec<Change> = (flush * 10..flush * 10 + 20).map(put).collect();
                changes.sort_by(|a, b| a.key().cmp(b.key()));
                changes.push(Change::Remove { key: (flush * 3).to_be_bytes().to_vec() });
                checkpoint.flush(&changes, &flush.to_le_bytes()).expect("a disk in memory");
                flushes.push(contents(&checkpoint).expect("flushed contents are readable"));
            }
            if clean {
                checkpoint.close().expect("a disk in memory");
            } else {
                drop(checkpoint);
            }
            (disk.kill().files(), flushes)
        })
    });
    &both[usize::from(clean)]
}

/// Hides redb's panics from libFuzzer's hook, which would abort before the checkpoint converts them to errors.
pub fn ignore_redb_panics() {
    static ONCE: Once = Once::new();
    ONCE.call_once(|| {
        let previous_hook = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            if !panic.location().is_some_and(|location| location.file().contains("/redb-")) {
                previous_hook(panic);
            }
        }));
    });
}
