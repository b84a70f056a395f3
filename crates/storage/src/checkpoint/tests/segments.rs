//! Tests of the message segments.

use super::watched::{WatchedDisk, sizes};
use super::*;
use restante_proto::storage::records::CONTENT_KIND;

const SEGMENT_BYTES: u64 = 4096;
const SETTINGS: CheckpointSettings = CheckpointSettings {
    cache_bytes: 1 << 20,
    segment_bytes: SEGMENT_BYTES,
    compaction_step_bytes: 1500,
    block_bytes: 4096,
    sorted_file_bytes: 1 << 20,
    filter_page_bytes: 32 << 10,
    batch_bytes: 1 << 20,
    open_files: 3,
};

fn content_key(i: u64) -> Vec<u8> {
    [&[0, 0, CONTENT_KIND][..], &i.to_be_bytes()].concat()
}

/// Contents that differ from those of any other key and at every offset.
fn message(i: u64, bytes: u64) -> Change {
    let mut rng = SplitMix64(i ^ (bytes << 32));
    put(content_key(i), (0..bytes).map(|_| rng.next() as u8).collect::<Vec<u8>>())
}

fn messages(ids: impl IntoIterator<Item = u64>, bytes: u64) -> Vec<Change> {
    ids.into_iter().map(|i| message(i, bytes)).collect()
}

fn removals(ids: impl IntoIterator<Item = u64>) -> Vec<Change> {
    remove_all(ids.into_iter().map(content_key))
}

fn open(disk: &FaultDisk) -> Result<Checkpoint, StorageError> {
    Checkpoint::open_with(Arc::new(disk.clone()), SETTINGS)
}

fn segment_files(disk: &FaultDisk) -> Files {
    files_of(disk, is_message_segment)
}

fn compact_segments(checkpoint: &Checkpoint) -> Result<u32, StorageError> {
    let mut steps = 0;
    while checkpoint.compact_segments()? {
        steps += 1;
        assert!(steps < 10_000, "compaction does not end");
    }
    Ok(steps)
}

/// Generates a flush of contents and other records, with overwrites and removals of absent keys.
fn random_flush(rng: &mut SplitMix64) -> Vec<Change> {
    let mut changes = Vec::new();
    for _ in 0..1 + rng.below(4) {
        let from = rng.below(150);
        let count = rng.below(30);
        let ids = (from..from + count).step_by(1 + rng.below(2) as usize);
        match rng.below(8) {
            0..3 => changes.extend(removals(ids)),
            3 => changes.extend(removals(from..from + count)),
            // These sort before and after the contents.
            4 => changes.extend([put(key(from), vec![1; count as usize]), put([9, from as u8], vec![2; 10])]),
            5 => changes.push(message(from, [0, 1, 5000, 70_000][rng.below(4) as usize])),
            _ => changes.extend(messages(ids, rng.below(600))),
        }
    }
    changes
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn random_operations_match_a_model() {
    for seed in 0..12 {
        let mut rng = SplitMix64(seed);
        let mut disk = FaultDisk::new();
        let mut state = State::new();
        let mut checkpoint = open(&disk).unwrap();
        let mut readers: Vec<(SnapshotReader, State)> = Vec::new();
        for step in 0..80 {
            let kind = rng.below(16);
            let context = format!("seed {seed}, step {step}");
            match kind {
                0 => readers.push((checkpoint.snapshot().unwrap(), state.clone())),
                1 | 2 => {
                    for (reader, state) in readers.drain(..) {
                        let records: State = reader.records(None).unwrap().map(Result::unwrap).collect();
                        assert!(records == state, "{context}: a reader's records changed");
                    }
                    checkpoint.compact_segments().unwrap();
                }
                3 => {
                    readers.clear();
                    disk = disk.crash(&mut rng);
                    checkpoint = open(&disk).unwrap();
                }
                4 => replace(&checkpoint, &state, step).unwrap(),
                5 => drop(checkpoint.compact_catalog(0, &|| true).unwrap()),
                6 | 7 => drop(checkpoint.compact_segments().unwrap()),
                8 if readers.is_empty() => {
                    compact_segments(&checkpoint).unwrap();
                    let usage = checkpoint.usage().unwrap();
                    assert!(
                        usage.segment_bytes <= 2 * usage.segment_live_bytes + SEGMENT_BYTES,
                        "{context}: {usage:?}"
                    );
                    scrub(&checkpoint).0.unwrap();
                }
                _ => {
                    let changes = random_flush(&mut rng);
                    checkpoint.flush(&changes, b"meta").unwrap();
                    apply(&mut state, &changes);
                }
            }
            if readers.is_empty() {
                check(&checkpoint, &disk, &state, &format!("{context}, kind {kind}"));
            }
            let from = rng.below(150);
            let keys: Vec<_> = (from..from + 20).chain([from, 3]).map(content_key).chain([key(from)]).collect();
            let values: Vec<_> = keys.iter().map(|key| state.get(key).cloned()).collect();
            assert!(checkpoint.get_all(&keys).unwrap() == values, "{context}");
            assert!(checkpoint.get(&keys[0]).unwrap() == values[0], "{context}");
            let ends = [key(from), key(from + 40), content_key(from), content_key(from + 9), vec![9, from as u8]];
            let from = &ends[rng.below(5) as usize];
            let to = &ends[rng.below(5) as usize];
            let limit = 1 + rng.below(200);
            let limit = limit as usize;
            assert!(scan(&checkpoint, from, to, limit).unwrap() == within(&state, from, to, limit), "{context}");
        }
        readers.clear();
        checkpoint.flush(&remove_all(state.into_keys()), b"").unwrap();
        assert_eq!(segment_files(&disk), Files::new(), "seed {seed}");
    }
}

/// A checkpoint with full, sparse and unfinished segments.
fn sample() -> (Files, State) {
    let disk = FaultDisk::new();
    let mut state = State::new();
    let checkpoint = open(&disk).unwrap();
    let first = [vec![put(key(1), vec![1])], messages(0..64, 300)].concat();
    for changes in [first, removals((0..39).filter(|i| i % 13 != 11))] {
        checkpoint.flush(&changes, b"sample").unwrap();
        apply(&mut state, &changes);
    }
    (disk.files(), state)
}

/// Every way to change the files of [`sample`].
#[derive(Debug, Clone, Copy)]
enum Operation {
    Flush,
    CompactSegments,
    CompactCatalog,
    Install,
}

impl Operation {
    const ALL: [Self; 4] = [Self::Flush, Self::CompactSegments, Self::CompactCatalog, Self::Install];

    fn changes() -> Vec<Change> {
        [removals((0..52).filter(|i| *i != 24)), messages(60..90, 200)].concat()
    }

    fn outcome(self, before: &State) -> State {
        let mut after = before.clone();
        if matches!(self, Self::Flush | Self::Install) {
            apply(&mut after, &Self::changes());
        }
        after
    }

    fn run(self, checkpoint: &Checkpoint, snapshot: &[Chunk]) -> Result<(), StorageError> {
        match self {
            Self::Flush => checkpoint.flush(&Self::changes(), b"after"),
            Self::CompactSegments => compact_segments(checkpoint).map(drop),
            Self::CompactCatalog => checkpoint.compact_catalog(0, &|| true).map(drop),
            Self::Install => {
                let mut writer = checkpoint.snapshot_writer()?;
                snapshot.iter().try_for_each(|chunk| writer.chunk(&chunk.bytes))?;
                writer.finish(b"after")
            }
        }
    }
}

/// The snapshot for [`Operation::Install`].
fn later_snapshot(files: &Files) -> Vec<Chunk> {
    let source = open(&FaultDisk::with(files)).unwrap();
    Operation::Flush.run(&source, &[]).unwrap();
    chunks(&source.snapshot().unwrap(), 5000)
}

/// Returns the state that the checkpoint's meta value promises.
fn promised<'a>(checkpoint: &Checkpoint, before: &'a State, after: &'a State) -> &'a State {
    match checkpoint.meta().unwrap().as_deref() {
        Some(b"sample") => before,
        Some(b"after") => after,
        meta => panic!("unexpected meta value {meta:?}"),
    }
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn crash_at_every_operation_leaves_a_consistent_state() {
    let (files, before) = sample();
    let snapshot = later_snapshot(&files);
    for operation in Operation::ALL {
        let after = operation.outcome(&before);
        for (count, is_kill) in (0..).flat_map(|count| [(count, true), (count, false)]) {
            let disk = FaultDisk::with(&files);
            let context = format!("{operation:?}, crash after {count}, {is_kill}");
            let checkpoint = open(&disk).unwrap();
            disk.faults(|faults| faults.crash_after = Some(count));
            let result = operation.run(&checkpoint, &snapshot);
            let has_crashed = disk.is_dead();
            assert!(has_crashed || result.is_ok(), "{context}: {result:?}");
            let mut rng = SplitMix64(count);
            let mut disk = if is_kill { disk.kill() } else { disk.crash(&mut rng) };
            // Recovery removes files, so it must survive a power loss too.
            if is_kill {
                disk.faults(|faults| faults.crash_after = Some(rng.below(20)));
                drop(open(&disk));
                disk = disk.crash(&mut rng);
            }
            let checkpoint = open(&disk).unwrap_or_else(|error| panic!("{context}: {error}"));
            let state = if result.is_ok() { &after } else { promised(&checkpoint, &before, &after) };
            check(&checkpoint, &disk, state, &context);
            check_no_leftovers(&checkpoint, &disk, &context);
            if !has_crashed && !is_kill {
                assert!(count > 5, "{operation:?} did nothing");
                break;
            }
        }
    }
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn full_disk_at_every_write_changes_nothing_and_can_be_retried() {
    let (files, before) = sample();
    let snapshot = later_snapshot(&files);
    for operation in Operation::ALL {
        let after = operation.outcome(&before);
        for count in 0.. {
            let disk = FaultDisk::with(&files);
            let context = format!("{operation:?}, full after {count}");
            let watched = WatchedDisk::new(&disk);
            let checkpoint = Checkpoint::open_with(watched.clone(), SETTINGS).unwrap();
            let was_full = watched.fill_after(count);
            if let Err(error) = operation.run(&checkpoint, &snapshot) {
                assert!(error.is_full(), "{context}: {error}");
                assert!(matches!(operation, Operation::Flush | Operation::Install), "{context}: compaction failed");
            }
            watched.stop_watching();
            checkpoint.remove_unfinished().unwrap();
            check(&checkpoint, &disk, promised(&checkpoint, &before, &after), &context);
            check_no_leftovers(&checkpoint, &disk, &context);
            operation.run(&checkpoint, &snapshot).unwrap();
            let disk = disk.crash(&mut SplitMix64(count));
            check(&open(&disk).unwrap(), &disk, &after, &context);
            if !was_full() {
                break;
            }
        }
    }
}

#[test]
fn repeated_flush_leaks_nothing() {
    let (files, before) = sample();
    let disk = FaultDisk::with(&files);
    let checkpoint = open(&disk).unwrap();
    for _ in 0..3 {
        Operation::Flush.run(&checkpoint, &[]).unwrap();
        check(&checkpoint, &disk, &Operation::Flush.outcome(&before), "");
    }
}

#[test]
fn failed_write_or_sync_of_a_segment_closes_the_checkpoint() {
    let (files, before) = sample();
    for fault in ["write in part", "sync", "sync directory", "create"] {
        let disk = FaultDisk::with(&files);
        let checkpoint = open(&disk).unwrap();
        disk.faults(|faults| {
            faults.fails = Some(fault);
            faults.fails_once = true;
        });
        for _ in 0..2 {
            assert!(matches!(Operation::Flush.run(&checkpoint, &[]), Err(StorageError::Io(_))), "{fault}");
        }
        let disk = disk.kill();
        check(&open(&disk).unwrap(), &disk, &before, fault);
    }
}

#[test]
fn missing_or_short_file_is_damage_at_open_and_nothing_is_removed() {
    let (mut files, _) = sample();
    files.insert("checkpoint/0000000000000099.msg".to_owned(), vec![1]);
    for path in files.keys().filter(|path| !path.contains("99")) {
        for length in [None, Some(0), Some(files[path].len() - 1)] {
            let mut files = files.clone();
            match length {
                None => drop(files.remove(path)),
                Some(_) if path == PATH => continue,
                Some(length) => files.get_mut(path).unwrap().truncate(length),
            }
            let disk = FaultDisk::with(&files);
            assert!(matches!(open(&disk), Err(StorageError::Damaged { .. })), "{path}: {length:?}");
            files.remove(PATH);
            assert!(files_of(&disk, |path| path != PATH) == files, "{path}: {length:?}");
        }
    }
}

#[test]
fn every_changed_byte_of_a_segment_is_detected() {
    let (files, state) = sample();
    let disk = FaultDisk::with(&files);
    let checkpoint = open(&disk).unwrap();
    let (keys, values): (Vec<_>, Vec<_>) = state.iter().map(|(key, value)| (key.clone(), Some(value.clone()))).unzip();
    let (path, bytes) = segment_files(&disk).pop_first().unwrap();
    let file = disk.open(&path, OpenMode::Existing).unwrap();
    let mut unreadable = 0;
    for (at, byte) in bytes.iter().enumerate() {
        file.write_at(at as u64, &[byte ^ (1 << (at % 8))]).unwrap();
        let found = scrub_from(&checkpoint, CheckpointCursor::files(), 1000).0;
        assert!(matches!(found, Err(StorageError::Damaged { .. })), "byte {at}: {found:?}");
        assert_eq!(checkpoint.damage().is_some(), unreadable > 0, "only reads record damage");
        match checkpoint.get_all(&keys) {
            Ok(read) => assert!(read == values, "byte {at} gave wrong data"),
            Err(StorageError::Damaged { key, .. }) if key == Some(content_key(11)) => unreadable += 1,
            Err(error) => panic!("byte {at}: {error}"),
        }
        file.write_at(at as u64, &[*byte]).unwrap();
    }
    assert_eq!(unreadable, 12 + 11 + 305, "the segment has one live record");
}

#[test]
fn damage_while_open_fails_every_kind_of_read() {
    let (files, state) = sample();
    let paths: Vec<&String> = files.keys().filter(|path| is_message_segment(path)).collect();
    type Damage<'a> = &'a dyn Fn(&FaultDisk) -> io::Result<()>;
    let file = |disk: &FaultDisk| disk.open(paths[0], OpenMode::Existing);
    let damages: [(&str, Damage<'_>); 4] = [
        ("removed", &|disk| disk.remove(paths[0])),
        ("truncated", &|disk| file(disk)?.set_len(100)),
        ("zeroed", &|disk| file(disk)?.write_at(0, &vec![0; files[paths[0]].len()])),
        ("replaced by another segment", &|disk| file(disk)?.write_at(0, &files[paths[1]])),
    ];
    type Read<'a> = &'a dyn Fn(&Checkpoint) -> Result<(), StorageError>;
    let reads: [(&str, Read<'_>); 7] = [
        ("get", &|checkpoint| checkpoint.get(&content_key(11)).map(drop)),
        ("get_all", &|checkpoint| checkpoint.get_all(&[content_key(11), content_key(40)]).map(drop)),
        ("scan_range", &|checkpoint| checkpoint.scan_range(&[], &[9], &mut |_, _| ControlFlow::Continue(()))),
        ("records", &|checkpoint| contents(checkpoint).map(drop)),
        ("chunk", &|checkpoint| checkpoint.snapshot()?.chunk(None, 1 << 20).map(drop)),
        ("compaction", &|checkpoint| compact_segments(checkpoint).map(drop)),
        ("scrub", &|checkpoint| scrub(checkpoint).0),
    ];
    for (damage_name, damage) in damages {
        for (read_name, read) in reads {
            let disk = FaultDisk::with(&files);
            let context = format!("{damage_name}, {read_name}");
            let checkpoint = open(&disk).unwrap();
            damage(&disk).unwrap();
            let found = read(&checkpoint);
            assert!(matches!(found, Err(StorageError::Damaged { .. })), "{context}: {found:?}");
            assert_eq!(checkpoint.damage().is_some(), read_name != "scrub", "{context}");
            let intact = checkpoint.snapshot().unwrap().records(None).unwrap().filter(Result::is_ok).count();
            assert_eq!(intact, state.len() - 1, "{context}: the other records stay readable");
        }
    }
}

#[test]
fn read_error_is_neither_damage_nor_absence() {
    let (files, state) = sample();
    let watched = WatchedDisk::new(&FaultDisk::with(&files));
    let checkpoint = Checkpoint::open_with(watched.clone(), SETTINGS).unwrap();
    watched.watch(|_, path, _| if is_message_segment(path) { Err(io::Error::other("bad sector")) } else { Ok(()) });
    assert!(matches!(checkpoint.get(&content_key(40)), Err(StorageError::Io(_))));
    watched.stop_watching();
    check(&checkpoint, &watched.disk, &state, "");
}

#[test]
fn segments_are_removed_after_their_last_reader_without_a_flush() {
    let (files, state) = sample();
    let disk = FaultDisk::with(&files);
    let checkpoint = open(&disk).unwrap();
    let before = segment_files(&disk);
    let reader = checkpoint.snapshot().unwrap();
    let records = reader.records(None).unwrap();
    checkpoint.flush(&removals(0..64), b"").unwrap();
    assert!(reader.chunk(None, 1000).is_ok());
    drop(reader);
    assert!(!checkpoint.compact_segments().unwrap());
    assert!(segment_files(&disk) == before);
    assert!(records.map(Result::unwrap).collect::<State>() == state);
    assert!(!checkpoint.compact_segments().unwrap());
    assert_eq!(segment_files(&disk), Files::new());

    // The names are not used again, even though no file remembers them.
    let disk = disk.crash(&mut SplitMix64(1));
    open(&disk).unwrap().flush(&messages(70..71, 1), b"").unwrap();
    assert!(segment_files(&disk).keys().next() > before.keys().next_back());
}

#[test]
fn small_flushes_share_a_segment() {
    let mut disk = FaultDisk::new();
    for round in 0..3 {
        let checkpoint = open(&disk).unwrap();
        (0..10).for_each(|i| checkpoint.flush(&[message(round * 10 + i, 1)], b"").unwrap());
        disk = disk.kill();
    }
    assert_eq!(segment_files(&disk).len(), 1);
}

#[test]
fn old_messages_do_not_pin_segments_even_on_a_nearly_full_disk() {
    let disk = FaultDisk::new();
    let watched = WatchedDisk::new(&disk);
    let checkpoint = Checkpoint::open_with(watched.clone(), SETTINGS).unwrap();
    let mut state = State::new();
    for changes in [messages(0..400, 300), removals((0..400).filter(|i| i % 13 != 5))] {
        checkpoint.flush(&changes, b"meta").unwrap();
        apply(&mut state, &changes);
    }
    let capacity = used(&disk.files());
    disk.faults(|faults| faults.capacity = Some(capacity));
    assert!(!checkpoint.compact_segments().unwrap(), "there is no room at all");
    disk.faults(|faults| faults.capacity = Some(capacity + (768 << 10)));
    assert!(checkpoint.flush(&[], b"").unwrap_err().is_full());
    loop {
        let log = watched.log(is_message_segment);
        if !checkpoint.compact_segments().unwrap() {
            break;
        }
        assert!(sizes(&log, "read").iter().sum::<u64>() <= SETTINGS.compaction_step_bytes);
    }
    let usage = checkpoint.usage().unwrap();
    assert_eq!(usage.segment_bytes, usage.segment_live_bytes);
    assert_eq!(checkpoint.meta().unwrap().as_deref(), Some(&b"meta"[..]));
    check(&checkpoint, &disk, &state, "");
}

#[test]
fn draining_backlog_is_compacted_only_when_space_is_low() {
    let checkpoint = open(&FaultDisk::new()).unwrap();
    checkpoint.flush(&messages(0..100, 300), b"").unwrap();
    checkpoint.flush(&removals(0..22), b"").unwrap();
    assert_eq!(compact_segments(&checkpoint).unwrap(), 0);
    checkpoint.set_low_on_space(true);
    assert!(compact_segments(&checkpoint).unwrap() > 0);
}

#[test]
fn reader_of_dead_segments_is_aborted_when_space_is_low() {
    let checkpoint = Checkpoint::open(Arc::new(FaultDisk::new())).unwrap();
    checkpoint.flush(&[put(content_key(1), vec![1; 1 << 20])], b"").unwrap();
    let slow = checkpoint.snapshot().unwrap();
    checkpoint.set_low_on_space(true);
    assert!(slow.chunk(None, 1000).is_ok(), "it pins nothing yet");
    checkpoint.flush(&removals([1]), b"").unwrap();
    assert!(matches!(slow.chunk(None, 1000), Err(StorageError::ReaderTooSlow)));
}

#[test]
fn segments_of_a_snapshot_reader_are_compacted_only_after_it() {
    let disk = FaultDisk::new();
    let checkpoint = open(&disk).unwrap();
    checkpoint.flush(&messages(0..100, 300), b"").unwrap();
    checkpoint.flush(&removals((0..100).filter(|i| i % 3 != 0)), b"").unwrap();
    checkpoint.set_low_on_space(true);
    assert!(checkpoint.compact_segments().unwrap(), "one segment is now partly moved");
    let before = segment_files(&disk);
    let reader = checkpoint.snapshot().unwrap();
    assert_eq!(compact_segments(&checkpoint).unwrap(), 0);
    assert!(segment_files(&disk) == before);
    drop(reader);
    compact_segments(&checkpoint).unwrap();
    assert!(used(&segment_files(&disk)) < used(&before) / 2);
}

#[test]
fn reader_that_blocks_compaction_is_aborted_when_space_is_low() {
    let checkpoint = Checkpoint::open(Arc::new(FaultDisk::new())).unwrap();
    checkpoint.flush(&messages(0..8, 256 << 10), b"").unwrap();
    let slow = checkpoint.snapshot().unwrap();
    checkpoint.set_low_on_space(true);
    checkpoint.flush(&removals(1..8), b"").unwrap();
    assert!(matches!(slow.chunk(None, 1000), Err(StorageError::ReaderTooSlow)));
    assert!(checkpoint.snapshot().unwrap().chunk(None, 1000).is_ok(), "a later reader gets its chance");
}

#[test]
fn free_space_check_does_not_count_removals() {
    assert_eq!(Checkpoint::space_needed(&removals(0..1000)), Checkpoint::space_needed(&[]));
}

#[test]
fn free_space_check_counts_contents_once() {
    let disk = FaultDisk::new();
    let checkpoint = Checkpoint::open(Arc::new(disk.clone())).unwrap();
    let changes: Vec<Change> = (0..4).map(|i| put(content_key(i), vec![1; 1 << 20])).collect();
    let before = used(&disk.files());
    let needed = Checkpoint::space_needed(&changes);
    assert!(needed < (5 << 20) + 1000);
    disk.faults(|faults| faults.capacity = Some(before + needed - 1));
    assert!(checkpoint.flush(&changes, b"").unwrap_err().is_full());
    disk.faults(|faults| faults.capacity = Some(before + needed));
    checkpoint.flush(&changes, b"").unwrap();
}

#[test]
fn contents_are_written_and_read_in_large_pieces() {
    let watched = WatchedDisk::new(&FaultDisk::new());
    let checkpoint = Checkpoint::open(watched.clone()).unwrap();
    let log = watched.log(is_message_segment);
    checkpoint.flush(&(0..3000).map(|i| put(content_key(i), vec![1; 1000])).collect::<Vec<_>>(), b"").unwrap();
    assert_eq!((sizes(&log, "write").len(), sizes(&log, "sync").len()), (6, 1));
    let reads: [&dyn Fn(); 3] = [
        &|| drop(checkpoint.get_all(&(0..3000).map(content_key).collect::<Vec<_>>()).unwrap()),
        &|| drop(contents(&checkpoint).unwrap()),
        &|| drop(chunks(&checkpoint.snapshot().unwrap(), 1 << 20)),
    ];
    for read in reads {
        let log = watched.log(is_message_segment);
        read();
        let reads = sizes(&log, "read");
        assert!(reads.len() <= 6 && reads.iter().sum::<u64>() == 3000 * 1028, "{reads:?}");
        assert_eq!(sizes(&log, "prefetch").len(), 2);
    }
}

#[test]
fn opening_and_rewriting_the_catalog_read_no_contents_and_few_files_stay_open() {
    let disk = FaultDisk::new();
    open(&disk).unwrap().flush(&messages(0..60, 2000), b"meta").unwrap();
    let watched = WatchedDisk::new(&disk.kill());
    let log = watched.log(is_message_segment);
    let checkpoint = Checkpoint::open_with(watched.clone(), SETTINGS).unwrap();
    assert!(checkpoint.compact_catalog(0, &|| true).unwrap());
    assert!(log.lock().iter().all(|(kind, _)| *kind == "open"), "{log:?}");
    let open_files = || Arc::strong_count(&watched.open_files) - 1;
    assert_eq!(open_files(), 2, "the catalog file and the sorted file with the pointers");
    assert_eq!(contents(&checkpoint).unwrap().len(), 60);
    assert_eq!(open_files(), 1 + SETTINGS.open_files);
    checkpoint.flush(&removals(0..60), b"").unwrap();
    compact_fully(&checkpoint).unwrap();
    assert_eq!(open_files(), 1, "a removed file must be closed to free its space");
}

/// The reads run inside the writer's I/O calls, so waiting for the writer would be a deadlock.
#[test]
fn reads_do_not_wait_for_writes() {
    let (files, before) = sample();
    let snapshot = later_snapshot(&files);
    for operation in Operation::ALL {
        let watched = WatchedDisk::new(&FaultDisk::with(&files));
        let checkpoint = Checkpoint::open_with(watched.clone(), CheckpointSettings { cache_bytes: 0, ..SETTINGS });
        let checkpoint = checkpoint.unwrap();
        let states = [before.clone(), operation.outcome(&before)];
        let reader = checkpoint.clone();
        watched.watch(move |kind, _, _| {
            if matches!(kind, "write" | "sync" | "rename" | "remove" | "create") {
                let mut found = State::new();
                let mut visit = |key: &[u8], value: &[u8]| {
                    found.insert(key.to_vec(), Bytes::copy_from_slice(value));
                    ControlFlow::Continue(())
                };
                reader.scan_range(&[], &[9], &mut visit).unwrap();
                assert!(states.contains(&found) && reader.get(&key(1)).unwrap().is_some());
            }
            Ok(())
        });
        operation.run(&checkpoint, &snapshot).unwrap();
        watched.stop_watching();
    }
}

#[test]
fn scan_continues_across_compaction_and_a_reopen() {
    let watched = WatchedDisk::new(&FaultDisk::new());
    let checkpoint = Checkpoint::open_with(watched.clone(), CheckpointSettings { cache_bytes: 0, ..SETTINGS }).unwrap();
    let mut state = State::new();
    let rows = (0..300).map(|i| put(key(i), vec![1; 100])).collect();
    // The filler leaves the catalog file mostly empty.
    let filler = (0..100).map(|i| put([8, i], vec![1; 4000])).collect();
    let mut removed = removals((0..100).filter(|i| i % 13 != 0));
    removed.extend(remove_all((0..100).map(|i| vec![8, i])));
    for changes in [filler, rows, messages(0..100, 300), removed] {
        checkpoint.flush(&changes, b"meta").unwrap();
        apply(&mut state, &changes);
    }
    let mut visited = Vec::new();
    let mut visit = |key: &[u8], value: &[u8]| {
        visited.push((key.to_vec(), Bytes::copy_from_slice(value)));
        match visited.len() {
            10 | 150 => {
                let was_full = watched.fill_after(0);
                assert!(checkpoint.flush(&[], b"meta").unwrap_err().is_full() && was_full());
            }
            250 => {
                assert!(compact_segments(&checkpoint).unwrap() > 0 && checkpoint.compact_catalog(0, &|| true).unwrap())
            }
            _ => {}
        }
        ControlFlow::Continue(())
    };
    checkpoint.scan_range(&[], &[9], &mut visit).unwrap();
    assert!(visited == state.into_iter().collect::<Vec<_>>());
}

#[test]
fn superseded_snapshot_leaves_no_segments() {
    let (files, before) = sample();
    let snapshot = later_snapshot(&files);
    let disk = FaultDisk::with(&files);
    let checkpoint = open(&disk).unwrap();
    let mut unfinished = checkpoint.snapshot_writer().unwrap();
    unfinished.chunk(&snapshot[0].bytes).unwrap();
    let mut writer = checkpoint.snapshot_writer().unwrap();
    assert!(matches!(unfinished.chunk(&snapshot[1].bytes), Err(StorageError::BadChunk(_))));
    snapshot.iter().for_each(|chunk| writer.chunk(&chunk.bytes).unwrap());
    // Compaction leaves the incoming snapshot alone, and the reverse.
    assert!(compact_segments(&checkpoint).unwrap() > 0 && checkpoint.compact_catalog(0, &|| true).unwrap());
    let sealed = writer.seal(b"after").unwrap();
    check(&checkpoint, &disk, &before, "sealed");
    checkpoint.remove_unfinished().unwrap();
    assert!(matches!(sealed.install(), Err(StorageError::BadChunk(_))));
    check(&checkpoint, &disk, &before, "abandoned");
    assert_eq!(
        checkpoint.usage().unwrap().segments,
        checkpoint.inner.current().unwrap().inventory.segments.len() as u64
    );
}

#[test]
fn released_checkpoint_changes_no_files() {
    let (files, _) = sample();
    let snapshot = later_snapshot(&files);
    let disk = FaultDisk::with(&files);
    let checkpoint = open(&disk).unwrap();
    checkpoint.release();
    let before = disk.files();
    for operation in Operation::ALL {
        let _ = operation.run(&checkpoint, &snapshot);
        assert!(disk.files() == before, "{operation:?}");
    }
}

#[test]
fn part_of_a_value_is_read_alone_and_is_verified() {
    let disk = FaultDisk::new();
    let watched = WatchedDisk::new(&disk);
    let checkpoint = Checkpoint::open_with(watched.clone(), SETTINGS).unwrap();
    checkpoint.flush(&[message(1, 70_000)], b"").unwrap();
    let value = checkpoint.get(&content_key(1)).unwrap().unwrap();
    let checksums = PageChecksums::of(&value);
    let log = watched.log(is_message_segment);
    for range in [0..1, 4000..4200, value.len() - 1..value.len()] {
        let part = checkpoint.get_part(&content_key(1), &checksums, range.clone()).unwrap();
        assert_eq!(part, Some(value.slice(range)));
    }
    assert_eq!(sizes(&log, "read"), [4096, 8192, value.len() as u64 % 4096]);

    let mut other = value.to_vec();
    other[5000] ^= 1;
    for (key, checksums) in [(1, PageChecksums::of(&other)), (1, PageChecksums::of(&value[1..])), (2, checksums)] {
        assert_eq!(checkpoint.get_part(&content_key(key), &checksums, 4096..4100).unwrap(), None);
    }
}
