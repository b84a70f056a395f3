//! Checkpoint tests under crashes, corruption and full disks.

mod segments;
mod sorted;
mod watched;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::*;
use crate::testing::{FaultDisk, SplitMix64};
use restante_proto::storage::records::{EXPIRING_KIND, kind_of, stored_at};
use restante_runtime::{OpenMode, RealDisk};

type State = BTreeMap<Vec<u8>, Bytes>;
type Files = BTreeMap<String, Vec<u8>>;

fn put(key: impl Into<Vec<u8>>, value: impl Into<Bytes>) -> Change {
    Change::Put { key: key.into(), head: b"head:".to_vec(), content: value.into() }
}

fn key(i: u64) -> Vec<u8> {
    i.to_be_bytes().to_vec()
}

fn open(disk: &FaultDisk) -> Result<Checkpoint, StorageError> {
    Checkpoint::open_with(Arc::new(disk.clone()), CheckpointSettings { cache_bytes: 1 << 20, ..Default::default() })
}

fn contents(checkpoint: &Checkpoint) -> Result<State, StorageError> {
    let mut state = State::new();
    checkpoint.scan(&mut |key, value| {
        state.insert(key, value);
        ControlFlow::Continue(())
    })?;
    Ok(state)
}

fn apply(state: &mut State, changes: &[Change]) {
    for change in changes {
        if let Change::Expire { before } = change {
            state.retain(|key, value| kind_of(key) != Some(EXPIRING_KIND) || stored_at(value) >= *before);
        }
        for (key, value) in change.records() {
            match value {
                Some(value) => state.insert(key.to_vec(), value.concat().into()),
                None => state.remove(key),
            };
        }
    }
}

fn remove_all(keys: impl IntoIterator<Item = Vec<u8>>) -> Vec<Change> {
    keys.into_iter().map(|key| Change::Remove { key }).collect()
}

/// Does every step of compaction that is due, and returns their number.
fn compact_fully(checkpoint: &Checkpoint) -> Result<u32, StorageError> {
    let mut steps = 0;
    while checkpoint.compact()? {
        steps += 1;
        assert!(steps < 10_000, "compaction does not end");
    }
    Ok(steps)
}

/// Returns the first `limit` records in `from..=to`.
fn scan(checkpoint: &Checkpoint, from: &[u8], to: &[u8], limit: usize) -> Result<State, StorageError> {
    let mut found = State::new();
    checkpoint.scan_range(from, to, &mut |key, value| {
        assert!(found.last_key_value().is_none_or(|(last, _)| &last[..] < key), "the keys do not ascend");
        found.insert(key.to_vec(), Bytes::copy_from_slice(value));
        if found.len() == limit { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
    })?;
    Ok(found)
}

/// What [`scan`] must return.
fn within(state: &State, from: &[u8], to: &[u8], limit: usize) -> State {
    let records = state.iter().filter(|(key, _)| (from..=to).contains(&&key[..])).take(limit);
    records.map(|(key, value)| (key.clone(), value.clone())).collect()
}

fn used(files: &Files) -> u64 {
    files.values().map(|bytes| bytes.len() as u64).sum()
}

/// Checks the records, and that the files and the counts are exactly those that the records need.
#[track_caller]
fn check(checkpoint: &Checkpoint, disk: &FaultDisk, state: &State, context: &str) {
    assert!(contents(checkpoint).unwrap() == *state, "{context}: wrong records");
    let usage = checkpoint.usage().unwrap();
    let [segments, sorted] = [is_message_segment, is_sorted_file].map(|is_wanted| files_of(disk, is_wanted));
    assert_eq!((usage.segments, usage.segment_bytes), (segments.len() as u64, used(&segments)), "{context}");
    assert_eq!((usage.sorted_files, usage.sorted_bytes), (sorted.len() as u64, used(&sorted)), "{context}");
    let bytes_of = |is_wanted: fn(&[u8]) -> bool| {
        let records = state.iter().filter(|(key, _)| is_wanted(key));
        records.map(|(key, value)| (12 + key.len() + value.len()) as u64).sum::<u64>()
    };
    assert_eq!(usage.segment_live_bytes, bytes_of(holds_contents), "{context}");
    assert_eq!(usage.catalog_live_bytes, bytes_of(|key| TreeKind::of(key).is_none()), "{context}");
    assert_eq!(checkpoint.damage(), None, "{context}");
}

fn files_of(disk: &FaultDisk, is_wanted: fn(&str) -> bool) -> Files {
    disk.files().into_iter().filter(|(path, _)| is_wanted(path)).collect()
}

/// Checks that the disk has no file but the catalog file and those of the current commit.
#[track_caller]
fn check_no_leftovers(checkpoint: &Checkpoint, disk: &FaultDisk, context: &str) {
    let listed = checkpoint.inner.current().unwrap().inventory.files().len();
    assert_eq!(disk.files().len(), listed + 1, "{context}: a temporary file is left");
}

#[test]
fn flushed_changes_survive_restart() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::new(directory.path()).unwrap());
    let checkpoint = Checkpoint::open(disk.clone()).unwrap();
    assert_eq!(checkpoint.meta().unwrap(), None);
    let mut changes: Vec<Change> = (0..1000).map(|i| put(key(i), vec![i as u8; 300])).collect();
    changes.extend(remove_all((100..200).map(key)));
    changes.push(Change::Remove { key: key(7) });
    checkpoint.flush(&changes, b"at 5").unwrap();
    drop(checkpoint);
    let checkpoint = Checkpoint::open(disk).unwrap();
    assert_eq!(checkpoint.meta().unwrap().as_deref(), Some(&b"at 5"[..]));
    let mut state = State::new();
    apply(&mut state, &changes);
    assert_eq!(state.len(), 899);
    assert_eq!(contents(&checkpoint).unwrap(), state);
    assert_eq!(checkpoint.get(&key(200)).unwrap().as_ref(), state.get(&key(200)));
    assert_eq!(checkpoint.get(&key(100)).unwrap(), None);
    checkpoint.close().unwrap();
}

/// Runs of adjacent keys use fast paths for insert, remove and read, which must stop at any interleaved key.
#[test]
fn key_runs_stop_at_interleaved_keys() {
    let checkpoint = open(&FaultDisk::new()).unwrap();
    let mut state = State::new();
    let mut rng = SplitMix64(11);
    let run = |rng: &mut SplitMix64| {
        let from = rng.below(400);
        let length = rng.below(150);
        let step = 1 + rng.below(3);
        (from..from + length).step_by(step as usize).map(key)
    };
    for round in 0..100 {
        let mut changes = Vec::new();
        for _ in 0..4 {
            let removes = rng.below(3) == 0;
            let change = |key| if removes { Change::Remove { key } } else { put(key, vec![round; 200]) };
            changes.extend(run(&mut rng).map(change));
        }
        checkpoint.flush(&changes, b"meta").unwrap();
        apply(&mut state, &changes);
        assert_eq!(contents(&checkpoint).unwrap(), state, "round {round}");
        let keys: Vec<_> = run(&mut rng).chain(run(&mut rng)).collect();
        let values: Vec<_> = keys.iter().map(|key| state.get(key).cloned()).collect();
        assert_eq!(checkpoint.get_all(&keys).unwrap(), values, "round {round}");
    }
}

/// Generates the changes of a random flush.
fn random_changes(rng: &mut SplitMix64) -> Vec<Change> {
    let mut changes = Vec::new();
    for _ in 0..rng.below(40) + 1 {
        let at = rng.below(200);
        match rng.below(8) {
            0 => changes.push(Change::Remove { key: key(at) }),
            1 => changes.extend(remove_all((at..at + rng.below(20)).map(key))),
            _ => changes.push(put(key(at), vec![rng.next() as u8; rng.clone().below(900) as usize])),
        }
    }
    changes
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn flush_is_atomic_across_crashes() {
    for seed in 0..60 {
        let mut rng = SplitMix64(seed);
        let mut disk = FaultDisk::new();
        let mut state = State::new();
        let mut meta = 0u64;
        let mut next: Option<State> = None;
        for _ in 0..12 {
            let after = rng.below(120);
            disk.faults(|faults| faults.crash_after = Some(after));
            if let Ok(checkpoint) = open(&disk).inspect_err(|e| assert!(matches!(e, StorageError::Io(_)), "{e}")) {
                let found = checkpoint.meta().unwrap().map_or(0, |m| u64::from_le_bytes(m[..].try_into().unwrap()));
                if found == meta + 1 {
                    state = next.clone().unwrap();
                    meta = found;
                }
                assert_eq!(found, meta, "seed {seed}");
                assert_eq!(contents(&checkpoint).unwrap(), state, "seed {seed}");
                for _ in 0..5 {
                    let changes = random_changes(&mut rng);
                    let mut after = state.clone();
                    apply(&mut after, &changes);
                    next = Some(after.clone());
                    let flushed = if rng.below(4) == 0 {
                        replace(&checkpoint, &after, meta + 1)
                    } else {
                        checkpoint.flush(&changes, &(meta + 1).to_le_bytes())
                    };
                    match flushed {
                        Ok(()) => {
                            state = after;
                            meta += 1;
                        }
                        Err(StorageError::Io(_)) => break,
                        Err(error) => panic!("seed {seed}: {error}"),
                    }
                }
            }
            disk = disk.crash(&mut rng);
        }
        assert!(meta > 0, "seed {seed} did nothing");
    }
}

/// Installs `state` through a snapshot transfer.
fn replace(checkpoint: &Checkpoint, state: &State, meta: u64) -> Result<(), StorageError> {
    let other = open(&FaultDisk::new()).unwrap();
    let changes: Vec<Change> = state
        .iter()
        .map(|(key, value)| Change::Put { key: key.clone(), head: Vec::new(), content: value.clone() })
        .collect();
    other.flush(&changes, b"").unwrap();
    let mut writer = checkpoint.snapshot_writer()?;
    for chunk in chunks(&other.snapshot().unwrap(), 3000) {
        writer.chunk(&chunk.bytes)?;
    }
    writer.finish(&meta.to_le_bytes())
}

fn chunks(reader: &SnapshotReader, max_bytes: usize) -> Vec<Chunk> {
    let mut chunks: Vec<Chunk> = Vec::new();
    while chunks.last().is_none_or(|chunk| !chunk.end) {
        let after = chunks.last().and_then(|chunk| chunk.last_key.clone());
        chunks.push(reader.chunk(after.as_deref(), max_bytes).unwrap());
    }
    chunks
}

#[test]
fn snapshot_is_consistent_and_installs() {
    let one = open(&FaultDisk::new()).unwrap();
    let two = FaultDisk::new();
    let changes: Vec<Change> = (0..300).map(|i| put(key(i), vec![1; 500])).collect();
    one.flush(&changes, b"1").unwrap();
    let reader = one.snapshot().unwrap();
    let before = contents(&one).unwrap();
    let first = reader.chunk(None, 10_000).unwrap();
    one.flush(&remove_all((0..300).map(key)), b"2").unwrap();
    assert!(contents(&one).unwrap().is_empty());
    let all = chunks(&reader, 10_000);
    assert_eq!(all[0], first);
    assert!(all.len() > 10);

    let checkpoint = open(&two).unwrap();
    checkpoint.flush(&[put(*b"old", vec![1])], b"0").unwrap();
    let old = checkpoint.snapshot().unwrap();
    let mut writer = checkpoint.snapshot_writer().unwrap();
    for chunk in &all {
        writer.chunk(&chunk.bytes).unwrap();
    }
    writer.finish(b"1").unwrap();
    assert_eq!(contents(&checkpoint).unwrap(), before);
    assert_eq!(old.get(b"old").unwrap().as_deref(), Some(&b"head:\x01"[..]), "existing readers keep the old file");
    checkpoint.flush(&[put(*b"z", vec![1])], b"3").unwrap();
    let reopened = open(&two.crash(&mut SplitMix64(1))).unwrap();
    assert_eq!(contents(&reopened).unwrap().len(), 301);
    assert_eq!(reopened.meta().unwrap().as_deref(), Some(&b"3"[..]));
}

#[test]
fn damaged_missing_or_repeated_chunk_is_rejected() {
    let one = open(&FaultDisk::new()).unwrap();
    one.flush(&(0..100).map(|i| put(key(i), vec![1; 100])).collect::<Vec<_>>(), b"1").unwrap();
    let all = chunks(&one.snapshot().unwrap(), 4000);
    assert!(all.len() >= 3);
    let disk = FaultDisk::new();
    let two = open(&disk).unwrap();
    let rejected = |result: Result<(), StorageError>| matches!(result, Err(StorageError::BadChunk(_)));
    for at in 0..all[0].bytes.len() {
        let mut bytes = all[0].bytes.to_vec();
        bytes[at] ^= 1 << (at % 8);
        assert!(super::ChunkRecords::read(&bytes.into()).is_err(), "byte {at}");
    }
    for cut in 0..all[0].bytes.len() {
        assert!(super::ChunkRecords::read(&all[0].bytes.slice(..cut)).is_err(), "cut at {cut}");
    }
    let mut writer = two.snapshot_writer().unwrap();
    assert!(rejected(writer.chunk(&all[1].bytes)), "not the first");
    writer.chunk(&all[0].bytes).unwrap();
    assert!(rejected(writer.chunk(&all[0].bytes)), "twice");
    assert!(rejected(writer.chunk(&all[2].bytes)), "one is missing");
    assert!(rejected(writer.finish(b"1")), "not complete");
    // The empty key marks the start of a snapshot, so a record with that key could be replayed forever.
    let empty = open(&FaultDisk::new()).unwrap();
    empty.flush(&[put(*b"", vec![1])], b"1").unwrap();
    let mut writer = two.snapshot_writer().unwrap();
    assert!(rejected(writer.chunk(&chunks(&empty.snapshot().unwrap(), 4000)[0].bytes)), "an empty key");
    assert!(contents(&two).unwrap().is_empty());
    drop(two);
    open(&disk.kill()).unwrap();
    assert_eq!(disk.kill().files().len(), 1, "left-overs are removed");
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn bit_flips_are_detected_or_harmless() {
    let disk = FaultDisk::new();
    let checkpoint = open(&disk).unwrap();
    checkpoint.flush(&(0..150).map(|i| put(key(i), vec![i as u8; 300])).collect::<Vec<_>>(), b"meta").unwrap();
    let good = contents(&checkpoint).unwrap();
    checkpoint.close().unwrap();
    let files = disk.kill().files();
    let hook = std::panic::take_hook();
    std::panic::set_hook(Box::new(|_| {}));
    let mut rng = SplitMix64(7);
    let mut damaged = 0;
    let mut harmless = 0;
    let length = files[PATH].len() as u64;
    let offsets: Vec<u64> = (0..400).chain((0..600).map(|_| rng.below(length))).collect();
    for at in offsets {
        let mut files = files.clone();
        files.get_mut(PATH).unwrap()[at as usize] ^= 1 << rng.below(8);
        let found = open(&FaultDisk::with(&files)).and_then(|c| Ok((contents(&c)?, c.meta()?)));
        match found {
            Ok((state, meta)) => {
                assert!(state == good && meta.as_deref() == Some(&b"meta"[..]), "byte {at} gave wrong data");
                harmless += 1;
            }
            Err(StorageError::Damaged { .. }) => damaged += 1,
            Err(error) => panic!("byte {at}: {error}"),
        }
    }
    std::panic::set_hook(hook);
    assert!(damaged > 100, "{damaged} damaged, {harmless} harmless");
}

fn scrub(checkpoint: &Checkpoint) -> (Result<(), StorageError>, u32) {
    scrub_from(checkpoint, CheckpointCursor::default(), 10_000)
}

fn scrub_from(checkpoint: &Checkpoint, from: CheckpointCursor, max_bytes: u64) -> (Result<(), StorageError>, u32) {
    let mut next = Some(from);
    let mut steps = 0;
    while let Some(cursor) = next {
        match checkpoint.scrub(cursor, max_bytes) {
            Ok((then, _)) => next = then,
            Err(error) => return (Err(error), steps),
        }
        steps += 1;
    }
    (Ok(()), steps)
}

#[test]
fn reads_and_scrub_detect_corruption_while_open() {
    // One cache large enough to hide disk corruption, and none at all.
    for cache in [1 << 20, 0] {
        let disk = FaultDisk::new();
        let checkpoint = Checkpoint::open_with(
            Arc::new(disk.clone()),
            CheckpointSettings { cache_bytes: cache, ..Default::default() },
        )
        .unwrap();
        for round in 0..3 {
            let values = (0..400).map(|i| put(key(i), format!("value {i:010} {round}"))).collect::<Vec<_>>();
            checkpoint.flush(&values, b"m").unwrap();
        }
        let (found, steps) = scrub(&checkpoint);
        found.unwrap();
        assert!(steps > 3);
        let bytes = disk.files()[PATH].clone();
        let file = restante_runtime::Disk::open(&disk, PATH, OpenMode::Existing).unwrap();
        // Corrupt every stored copy of one value, and the header.
        let needle = b"value 0000000123 2";
        let mut offsets: Vec<usize> =
            (0..bytes.len() - needle.len()).filter(|&at| bytes[at..].starts_with(needle)).collect();
        assert!(!offsets.is_empty());
        offsets.push(9);
        for &at in &offsets {
            file.write_at(at as u64, &[bytes[at] ^ 1]).unwrap();
            assert!(matches!(scrub(&checkpoint).0, Err(StorageError::Damaged { .. })), "byte {at}");
            file.write_at(at as u64, &[bytes[at]]).unwrap();
            scrub(&checkpoint).0.unwrap();
        }
        file.write_at(offsets[0] as u64, &[bytes[offsets[0]] ^ 1]).unwrap();
        if cache == 0 {
            assert!(matches!(checkpoint.get(&key(123)), Err(StorageError::Damaged { .. })));
        } else {
            assert!(checkpoint.get(&key(123)).unwrap().is_some(), "redb has it in memory");
        }
    }
}

#[test]
fn scrub_detects_removed_or_truncated_file() {
    let disk = FaultDisk::new();
    let checkpoint = open(&disk).unwrap();
    checkpoint.flush(&(0..400).map(|i| put(key(i), vec![1; 300])).collect::<Vec<_>>(), b"m").unwrap();
    let file = restante_runtime::Disk::open(&disk, PATH, OpenMode::Existing).unwrap();
    let bytes = disk.files()[PATH].clone();
    file.set_len(5000).unwrap();
    assert!(matches!(scrub(&checkpoint).0, Err(StorageError::Damaged { .. })));
    file.write_at(0, &bytes).unwrap();
    scrub(&checkpoint).0.unwrap();
    restante_runtime::Disk::remove(&disk, PATH).unwrap();
    assert!(matches!(scrub(&checkpoint).0, Err(StorageError::Damaged { .. })));
}

#[test]
fn flush_fails_on_full_disk_and_can_be_retried() {
    let disk = FaultDisk::new();
    let checkpoint = open(&disk).unwrap();
    checkpoint.flush(&[put(key(1), vec![1; 100])], b"1").unwrap();
    let many: Vec<Change> = (0..4000).map(|i| put(key(i), vec![2; 1000])).collect();
    // The first capacity fails the space check; the second can run out in the middle of the transaction.
    for capacity in [2 << 20, 9 << 20] {
        disk.faults(|faults| faults.capacity = Some(capacity));
        let open_reader = checkpoint.snapshot().unwrap();
        let rejected = checkpoint.flush(&many, b"2");
        assert!(rejected.is_err() || capacity > 2 << 20, "4 MB cannot fit");
        match open_reader.chunk(None, 1000) {
            Ok(chunk) => assert_eq!(chunk.records, 1),
            Err(error) => assert!(matches!(error, StorageError::Detached), "expected a detached reader: {error}"),
        }
        if let Err(StorageError::Io(error)) = &rejected {
            assert_eq!(error.kind(), io::ErrorKind::StorageFull);
            assert_eq!(checkpoint.get(&key(1)).unwrap().map(|value| value.len()), Some(105), "reads still work");
            assert_eq!(checkpoint.meta().unwrap().as_deref(), Some(&b"1"[..]));
        } else {
            rejected.unwrap();
        }
    }
    disk.faults(|faults| faults.capacity = None);
    checkpoint.flush(&many, b"2").unwrap();
    assert_eq!(contents(&checkpoint).unwrap().len(), 4000);
}

#[test]
fn reopen_after_full_disk_never_rolls_back_silently() {
    for is_corrupt in [false, true] {
        let disk = FaultDisk::new();
        let checkpoint = open(&disk).unwrap();
        checkpoint.flush(&[put(key(1), vec![7; 3000])], b"1").unwrap();
        if is_corrupt {
            let at = disk.files()[PATH].windows(3000).position(|bytes| bytes.iter().all(|byte| *byte == 7)).unwrap();
            let file = restante_runtime::Disk::open(&disk, PATH, OpenMode::Existing).unwrap();
            file.write_at(at as u64, &[0]).unwrap();
        }
        checkpoint.inner.after_failure(&StorageError::Io(io::ErrorKind::StorageFull.into()));
        assert_eq!(checkpoint.damage().is_some(), is_corrupt);
        match checkpoint.meta() {
            Ok(meta) => assert!(!is_corrupt && meta.as_deref() == Some(&b"1"[..])),
            Err(error) => assert!(is_corrupt && matches!(error, StorageError::Detached), "{error}"),
        }
    }
}

#[test]
fn snapshot_fails_on_full_disk_and_can_be_retried() {
    let one = open(&FaultDisk::new()).unwrap();
    one.flush(&(0..400).map(|i| put(key(i), vec![1; 1000])).collect::<Vec<_>>(), b"1").unwrap();
    let all = chunks(&one.snapshot().unwrap(), 100_000);
    let disk = FaultDisk::new();
    let two = open(&disk).unwrap();
    two.flush(&[put(*b"old", vec![1])], b"0").unwrap();
    let used = || disk.files().values().map(|bytes| bytes.len() as u64).sum::<u64>();
    let mut rejected = 0;
    let mut free = 64 << 10;
    // Wherever space runs out, the checkpoint must be unchanged and no temporary file may remain.
    loop {
        let before = used();
        disk.faults(|faults| faults.capacity = Some(before + free));
        let sealed = two.snapshot_writer().and_then(|mut writer| {
            all.iter().try_for_each(|chunk| writer.chunk(&chunk.bytes))?;
            writer.seal(b"1")
        });
        match sealed {
            Ok(sealed) => {
                // Installing a sealed snapshot needs no more space.
                let used = used();
                disk.faults(|faults| faults.capacity = Some(used));
                sealed.install().unwrap();
                break;
            }
            Err(StorageError::Io(error)) => assert!(crate::is_full(&error), "{error}"),
            Err(error) => panic!("{error}"),
        }
        rejected += 1;
        two.remove_unfinished().unwrap();
        assert_eq!(used(), before);
        assert_eq!(two.meta().unwrap().as_deref(), Some(&b"0"[..]));
        free += 64 << 10;
    }
    assert!(rejected > 10, "{rejected} attempts failed");
    assert_eq!(contents(&two).unwrap(), contents(&one).unwrap());
}

#[test]
fn released_checkpoint_leaves_successors_files_alone() {
    let disk = FaultDisk::new();
    let before = open(&disk).unwrap();
    before.release();
    let now = open(&disk).unwrap();
    let writer = now.snapshot_writer().unwrap();
    before.remove_unfinished().unwrap();
    writer.complete(b"new").unwrap();
    assert_eq!(now.meta().unwrap().as_deref(), Some(&b"new"[..]));
}

#[test]
fn newer_format_is_reported() {
    let disk = FaultDisk::new();
    let checkpoint = open(&disk).unwrap();
    checkpoint.inner.current().unwrap().catalog.set_format(9).unwrap();
    checkpoint.close().unwrap();
    assert!(matches!(open(&disk.kill()), Err(StorageError::NewerFormat { found: 9, .. })));
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn compaction_frees_disk_space() {
    let directory = tempfile::tempdir().unwrap();
    let disk = Arc::new(RealDisk::new(directory.path()).unwrap());
    let checkpoint = Checkpoint::open(disk.clone()).unwrap();
    for part in 0..20 {
        let backlog: Vec<Change> = (0..500).map(|i| put(key(part * 500 + i), vec![i as u8; 4000])).collect();
        checkpoint.flush(&backlog, b"").unwrap();
    }
    assert!(!checkpoint.compact_catalog(0, &|| true).unwrap(), "the file is in use");
    // Keep every 200th record so that live data is scattered through the file.
    let drained: Vec<Change> = (0..10_000).filter(|i| i % 200 != 7).map(|i| Change::Remove { key: key(i) }).collect();
    checkpoint.flush(&drained, b"drained").unwrap();
    let full = checkpoint.bytes_on_disk().unwrap();
    let before = contents(&checkpoint).unwrap();
    assert!(full > 40_000_000 && before.len() == 50);
    let reader = checkpoint.snapshot().unwrap();
    assert!(!checkpoint.compact_catalog(full + 1, &|| true).unwrap(), "the file is too small");
    assert!(!checkpoint.compact_catalog(0, &|| false).unwrap(), "the rewrite is abandoned");
    assert_eq!((checkpoint.bytes_on_disk().unwrap(), disk.list(DIRECTORY).unwrap().len()), (full, 1));
    assert!(checkpoint.compact_catalog(full, &|| true).unwrap());
    assert!(!checkpoint.compact_catalog(0, &|| true).unwrap(), "another rewrite would gain nothing");
    assert!(checkpoint.bytes_on_disk().unwrap() < full / 10);
    assert_eq!(reader.records(None).unwrap().count(), 50, "existing readers keep the old file");
    assert_eq!(contents(&checkpoint).unwrap(), before);
    drop((checkpoint, reader));
    let checkpoint = Checkpoint::open(disk).unwrap();
    assert_eq!(contents(&checkpoint).unwrap(), before);
    assert_eq!(checkpoint.meta().unwrap().as_deref(), Some(&b"drained"[..]));
}

#[test]
fn slow_reader_is_aborted_when_space_is_low() {
    let checkpoint = open(&FaultDisk::new()).unwrap();
    let flush = |part: u64| {
        let changes: Vec<Change> = (0..200).map(|i| put(key(part * 200 + i), vec![1; 900])).collect();
        checkpoint.flush(&changes, b"").unwrap();
    };
    flush(0);
    let slow = checkpoint.snapshot().unwrap();
    let before = checkpoint.bytes_on_disk().unwrap();
    checkpoint.set_low_on_space(true);
    assert!(slow.chunk(None, 1000).is_ok(), "the file has not grown yet");
    let mut part = 0;
    while checkpoint.bytes_on_disk().unwrap() <= before + before / 4 {
        part += 1;
        flush(part);
    }
    assert!(matches!(slow.chunk(None, 1000), Err(StorageError::ReaderTooSlow)));
    assert!(checkpoint.snapshot().unwrap().chunk(None, 1000).is_ok(), "a new reader works");
    checkpoint.set_low_on_space(false);
    assert!(slow.chunk(None, 1000).is_ok());
}
