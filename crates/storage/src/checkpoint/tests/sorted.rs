//! Tests of the sorted files.

use super::watched::{WatchedDisk, sizes};
use super::*;
use restante_proto::Time;
use restante_proto::storage::records::{BACKLOG_KIND, PackedRecords, SORTED_KINDS_START};
use restante_proto::wire::frame;

const SETTINGS: CheckpointSettings = CheckpointSettings {
    cache_bytes: 1 << 20,
    block_bytes: 100,
    filter_page_bytes: 800,
    batch_bytes: 1 << 20,
    sorted_file_bytes: 1500,
    segment_bytes: 4096,
    compaction_step_bytes: 1500,
    open_files: 3,
};
const OTHER_KIND: u8 = SORTED_KINDS_START;
const KINDS: [u8; 3] = [OTHER_KIND, BACKLOG_KIND, EXPIRING_KIND];

fn open(disk: &FaultDisk) -> Result<Checkpoint, StorageError> {
    Checkpoint::open_with(Arc::new(disk.clone()), SETTINGS)
}

fn row_key(kind: u8, log: u64, offset: u64) -> Vec<u8> {
    [&[0, 0, kind][..], &log.to_be_bytes(), &offset.to_be_bytes()].concat()
}

/// A row that was stored at `time`, with `bytes` more bytes.
fn row(key: Vec<u8>, time: u64, bytes: u64) -> Change {
    let mut head = bytes::BytesMut::new();
    frame::put_postcard(&mut head, &(1u8, Time(time)));
    Change::Put { head: head.to_vec(), content: vec![key[key.len() - 1]; bytes as usize].into(), key }
}

fn rows(kind: u8, log: u64, offsets: impl IntoIterator<Item = u64>, time: u64) -> Vec<Change> {
    offsets.into_iter().map(|offset| row(row_key(kind, log, offset), time, 20)).collect()
}

fn removals(kind: u8, log: u64, offsets: impl IntoIterator<Item = u64>) -> Vec<Change> {
    remove_all(offsets.into_iter().map(|offset| row_key(kind, log, offset)))
}

fn flush(checkpoint: &Checkpoint, state: &mut State, changes: &[Change]) {
    checkpoint.flush(changes, b"sample").unwrap();
    apply(state, changes);
}

/// Generates the flush at `time`: overwrites, removals of present and absent keys, and an expiry.
fn random_flush(rng: &mut SplitMix64, time: u64) -> Vec<Change> {
    let mut changes = BTreeMap::new();
    for _ in 0..1 + rng.below(5) {
        let kind = KINDS[rng.below(3) as usize];
        let log = rng.below(4);
        let from = rng.below(60);
        let is_removal = rng.below(3) == 0;
        let bytes = [0, 10, 30, 300][rng.below(4) as usize];
        for offset in (from..from + rng.below(40)).step_by(1 + rng.below(3) as usize) {
            let key = row_key(kind, log, offset);
            changes.insert(key.clone(), if is_removal { Change::Remove { key } } else { row(key, time, bytes) });
        }
    }
    let mut out = vec![Change::Expire { before: Time(time.saturating_sub(rng.below(60))) }];
    if rng.below(2) == 0 {
        out.extend(changes.into_values());
        return out;
    }
    for (key, value) in changes.values().flat_map(Change::records) {
        PackedRecords::push(&mut out, key, |buffer| buffer.extend(value.unwrap_or_default().concat()));
    }
    out
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn random_operations_match_a_model() {
    for seed in 0..16 {
        let mut rng = SplitMix64(seed);
        let mut disk = FaultDisk::new();
        let mut state = State::new();
        let settings = CheckpointSettings { cache_bytes: [0, 3000, 1 << 20][seed as usize % 3], ..SETTINGS };
        let open = |disk: &FaultDisk| Checkpoint::open_with(Arc::new(disk.clone()), settings).unwrap();
        let mut checkpoint = open(&disk);
        let mut reader = None::<(SnapshotReader, State)>;
        for step in 0..150 {
            let kind = rng.below(20);
            let context = format!("seed {seed}, step {step}, kind {kind}");
            match (kind, reader.take_if(|_| kind < 3)) {
                (0, None) => reader = Some((checkpoint.snapshot().unwrap(), state.clone())),
                (0 | 1, Some((reader, state))) => {
                    let records: State = reader.records(None).unwrap().map(Result::unwrap).collect();
                    assert!(records == state, "{context}: a reader's records changed");
                    drop(reader);
                    checkpoint.compact().unwrap();
                }
                (2, old) => {
                    drop(old);
                    disk = disk.crash(&mut rng);
                    checkpoint = open(&disk);
                }
                (3, _) if step % 2 == 0 => replace(&checkpoint, &state, step).unwrap(),
                (3, _) => compact_fully(&checkpoint).and_then(|_| scrub(&checkpoint).0).unwrap(),
                (4, _) => checkpoint.set_low_on_space(rng.below(2) == 0),
                (5..10, _) => drop(checkpoint.compact().unwrap()),
                _ => flush(&checkpoint, &mut state, &random_flush(&mut rng, step)),
            }
            if reader.is_none() {
                check(&checkpoint, &disk, &state, &context);
            }
            // Several scans of one log, so that some continue an earlier one.
            let kind = KINDS[rng.below(3) as usize];
            let log = rng.below(4);
            let mut offset = rng.below(50);
            for _ in 0..6 {
                let from = row_key(kind, log, offset);
                let limit = 1 + rng.below(8) as usize;
                let to = row_key(kind, log + rng.below(8) / 7, offset + rng.below(30));
                assert!(
                    scan(&checkpoint, &from, &to, limit).unwrap() == within(&state, &from, &to, limit),
                    "{context}"
                );
                assert_eq!(checkpoint.get(&from).unwrap().as_ref(), state.get(&from), "{context}");
                offset = (offset + rng.below(24)).saturating_sub(4);
            }
        }
        drop(reader);
        checkpoint.flush(&remove_all(state.into_keys()), b"").unwrap();
        compact_fully(&checkpoint).unwrap();
        assert_eq!(files_of(&disk, is_sorted_file), Files::new(), "seed {seed}");
    }
}

#[test]
fn cache_does_not_grow_with_the_files_that_merges_remove() {
    let checkpoint = open(&FaultDisk::new()).unwrap();
    let mut cached = Vec::new();
    for log in 0..20 {
        checkpoint.flush(&rows(OTHER_KIND, log, 0..20, 0), b"").unwrap();
        for offset in 0..20 {
            assert!(checkpoint.get(&row_key(OTHER_KIND, log, offset)).unwrap().is_some());
        }
        cached.push(checkpoint.inner.blocks.cached_bytes());
        checkpoint.flush(&removals(OTHER_KIND, log, 0..20), b"").unwrap();
        compact_fully(&checkpoint).unwrap();
    }
    assert!(cached.iter().all(|bytes| *bytes < 8 * cached[0]), "{cached:?}");
}

/// A checkpoint with several levels in each tree, and with a merge of several steps due in each.
fn sample() -> (Files, State) {
    let disk = FaultDisk::new();
    let mut state = State::new();
    let checkpoint = open(&disk).unwrap();
    for time in 0..3 {
        let changes = KINDS.map(|kind| rows(kind, time % 2, (time..90).step_by(3), time)).concat();
        flush(&checkpoint, &mut state, &changes);
    }
    flush(&checkpoint, &mut state, &KINDS.map(|kind| removals(kind, 0, 5..55)).concat());
    (disk.files(), state)
}

fn later_flush() -> Vec<Change> {
    let rows = KINDS.map(|kind| [removals(kind, 1, 0..20), rows(kind, 2, 0..50, 3)].concat());
    [rows.concat(), vec![Change::Expire { before: Time(1) }]].concat()
}

/// Flushes and merges, and returns whether the flush has succeeded.
fn flush_and_merge(checkpoint: &Checkpoint) -> (bool, Result<(), StorageError>) {
    let flushed = checkpoint.compact().and_then(|_| checkpoint.flush(&later_flush(), b"after"));
    (flushed.is_ok(), flushed.and_then(|()| compact_fully(checkpoint)).map(drop))
}

/// Returns the state that the checkpoint's meta value promises.
fn promised(checkpoint: &Checkpoint, before: &State) -> State {
    let mut state = before.clone();
    if checkpoint.meta().unwrap().as_deref() == Some(b"after") {
        apply(&mut state, &later_flush());
    }
    state
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn crash_at_every_operation_of_a_flush_or_merge_leaves_a_consistent_state() {
    let (files, before) = sample();
    for count in 0.. {
        let disk = FaultDisk::with(&files);
        let context = format!("crash after {count}");
        let checkpoint = open(&disk).unwrap();
        disk.faults(|faults| faults.crash_after = Some(count));
        let (is_flushed, result) = flush_and_merge(&checkpoint);
        let has_crashed = disk.is_dead();
        assert!(has_crashed || result.is_ok(), "{context}: {result:?}");
        let disk = if count % 3 == 0 { disk.kill() } else { disk.crash(&mut SplitMix64(count)) };
        let checkpoint = open(&disk).unwrap_or_else(|error| panic!("{context}: {error}"));
        assert!(!is_flushed || checkpoint.meta().unwrap().as_deref() == Some(b"after"), "{context}");
        let state = promised(&checkpoint, &before);
        check(&checkpoint, &disk, &state, &context);
        check_no_leftovers(&checkpoint, &disk, &context);
        compact_fully(&checkpoint).unwrap();
        check(&checkpoint, &disk, &state, &format!("{context}, merged"));
        if !has_crashed {
            assert!(count > 50);
            break;
        }
    }
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn full_disk_at_every_write_of_a_flush_or_merge_loses_nothing() {
    let (files, before) = sample();
    for count in 0.. {
        let disk = FaultDisk::with(&files);
        let context = format!("full after {count}");
        let watched = WatchedDisk::new(&disk);
        let checkpoint = Checkpoint::open_with(watched.clone(), SETTINGS).unwrap();
        let was_full = watched.fill_after(count);
        let (is_flushed, result) = flush_and_merge(&checkpoint);
        assert!(result.as_ref().err().is_none_or(|error| !is_flushed && error.is_full()), "{context}: {result:?}");
        watched.stop_watching();
        check(&checkpoint, &disk, &promised(&checkpoint, &before), &context);
        check_no_leftovers(&checkpoint, &disk, &context);
        flush_and_merge(&checkpoint).1.unwrap();
        check(&checkpoint, &disk, &promised(&checkpoint, &before), &format!("{context}, repeated"));
        if !was_full() {
            break;
        }
    }
}

/// Above all, a damaged filter or index must not make a key look absent, or bring back the value under a tombstone.
#[test]
fn changed_byte_is_reported_and_never_changes_an_answer() {
    let disk = FaultDisk::new();
    let mut state = State::new();
    let settings = CheckpointSettings { cache_bytes: 0, ..SETTINGS };
    let checkpoint = Checkpoint::open_with(Arc::new(disk.clone()), settings).unwrap();
    for kind in [BACKLOG_KIND, EXPIRING_KIND] {
        flush(&checkpoint, &mut state, &rows(kind, 0, 0..8, 1));
        flush(&checkpoint, &mut state, &[removals(kind, 0, [2, 6]), rows(kind, 0, [3], 2)].concat());
    }
    let keys = [BACKLOG_KIND, EXPIRING_KIND].map(|kind| Vec::from_iter((0..9).map(|i| row_key(kind, 0, i)))).concat();
    for (path, bytes) in files_of(&disk, is_sorted_file) {
        let file = disk.open(&path, OpenMode::Existing).unwrap();
        for (at, byte) in bytes.iter().enumerate() {
            let context = format!("{path}, byte {at}");
            file.write_at(at as u64, &[byte ^ (1 << (at % 8))]).unwrap();
            let found = scrub_from(&checkpoint, CheckpointCursor::files(), 1000).0;
            assert!(matches!(found, Err(StorageError::Damaged { .. })), "{context}: {found:?}");
            let mut failed = 0;
            for key in &keys {
                let to = [&key[..11], &[u8::MAX]].concat();
                let got = checkpoint.get(key).map(|value| value.as_ref() == state.get(key));
                let scanned = scan(&checkpoint, key, &to, 2).map(|found| found == within(&state, key, &to, 2));
                for is_right in [got, scanned] {
                    assert!(
                        matches!(is_right, Ok(true) | Err(StorageError::Damaged { .. })),
                        "{context}: {is_right:?}"
                    );
                    failed += u32::from(is_right.is_err());
                }
            }
            assert!(failed > 0 && checkpoint.damage().is_some(), "{context}");
            file.write_at(at as u64, &[*byte]).unwrap();
        }
    }
}

#[test]
fn merge_reports_a_damaged_block_and_keeps_its_file() {
    let (mut files, _) = sample();
    let path = files.keys().find(|path| is_sorted_file(path)).unwrap().clone();
    files.get_mut(&path).unwrap()[20] ^= 1;
    let disk = FaultDisk::with(&files);
    let checkpoint = open(&disk).unwrap();
    assert!(matches!(compact_fully(&checkpoint), Err(StorageError::Damaged { .. })));
    assert!(checkpoint.damage().is_some_and(|damage| damage.contains(&path)) && disk.files().contains_key(&path));
}

#[test]
fn missing_short_or_swapped_file_is_damage_at_open() {
    let (files, _) = sample();
    let paths: Vec<&String> = files.keys().filter(|path| is_sorted_file(path)).collect();
    for (path, other) in paths.iter().zip(paths.iter().cycle().skip(1)) {
        let short = files[*path][..files[*path].len() - 1].to_vec();
        let swapped = files[*other].clone();
        for replacement in [None, Some(short), Some(swapped)] {
            let mut files = files.clone();
            files.remove(*path);
            files.extend(replacement.map(|bytes| (path.to_string(), bytes)));
            assert!(matches!(open(&FaultDisk::with(&files)), Err(StorageError::Damaged { .. })), "{path}");
        }
    }
}

#[test]
fn opening_reads_one_footer_per_file() {
    let (files, _) = sample();
    let watched = WatchedDisk::new(&FaultDisk::with(&files));
    let log = watched.log(is_sorted_file);
    let checkpoint = Checkpoint::open_with(watched.clone(), SETTINGS).unwrap();
    let inventory = checkpoint.inner.current().unwrap().inventory.clone();
    let footers: Vec<u64> = inventory.trees.iter().flat_map(Tree::files).map(|it| it.footer.length.into()).collect();
    assert!(footers.len() > 10);
    assert_eq!(sizes(&log, "read"), footers);
}

#[test]
fn filters_spare_the_reads_for_absent_keys_and_other_logs() {
    let watched = WatchedDisk::new(&FaultDisk::new());
    let checkpoint = Checkpoint::open(watched.clone()).unwrap();
    for level in 0..3 {
        let ids = || (level..30_000).step_by(4);
        let backlog = ids().map(|log| row(row_key(BACKLOG_KIND, log, 0), 0, 20));
        checkpoint.flush(&backlog.chain(rows(EXPIRING_KIND, 0, ids(), 0)).collect::<Vec<_>>(), b"").unwrap();
    }
    let log = watched.log(is_sorted_file);
    for id in (3..30_000).step_by(40) {
        assert_eq!(checkpoint.get(&row_key(EXPIRING_KIND, 0, id)).unwrap(), None);
        let from = row_key(BACKLOG_KIND, id, 0);
        let to = row_key(BACKLOG_KIND, id, u64::MAX);
        assert!(scan(&checkpoint, &from, &to, 1).unwrap().is_empty());
    }
    // The files have 480 data blocks, and without filters each would be read.
    assert!(sizes(&log, "read").len() < 80, "{} reads", sizes(&log, "read").len());
}

#[test]
fn levels_grow_with_the_logarithm_of_the_flushes() {
    let watched = WatchedDisk::new(&FaultDisk::new());
    let checkpoint = Checkpoint::open_with(watched.clone(), SETTINGS).unwrap();
    let log = watched.log(is_sorted_file);
    for round in 0..256 {
        checkpoint.flush(&rows(EXPIRING_KIND, 0, (round..2560).step_by(256), 0), b"").unwrap();
        compact_fully(&checkpoint).unwrap();
        assert!(checkpoint.usage().unwrap().levels <= 14, "round {round}");
    }
    let written = sizes(&log, "write").iter().sum::<u64>();
    let stored = checkpoint.usage().unwrap().sorted_bytes;
    assert!(written <= 6 * stored, "{written} bytes were written to store {stored}");
}

#[test]
fn expiry_drops_whole_files_without_reading_them() {
    let watched = WatchedDisk::new(&FaultDisk::new());
    let checkpoint = Checkpoint::open_with(watched.clone(), SETTINGS).unwrap();
    let mut state = State::new();
    for time in 1..4 {
        flush(&checkpoint, &mut state, &rows(EXPIRING_KIND, 0, time..time + 10, time));
    }
    let log = watched.log(is_sorted_file);
    flush(&checkpoint, &mut state, &[Change::Expire { before: Time(3) }]);
    assert_eq!(*log.lock(), [("remove", 0); 2]);
    assert_eq!(state.len(), 10);
    check(&checkpoint, &watched.disk, &state, "");
}

#[test]
fn scans_that_pass_many_tombstones_cause_a_merge() {
    let checkpoint = open(&FaultDisk::new()).unwrap();
    let mut state = State::new();
    flush(&checkpoint, &mut state, &rows(OTHER_KIND, 0, 0..1000, 0));
    flush(&checkpoint, &mut state, &removals(OTHER_KIND, 0, 0..200));
    let [from, to] = [0, 1000].map(|offset| row_key(OTHER_KIND, 0, offset));
    for _ in 0..10 {
        assert_eq!(compact_fully(&checkpoint).unwrap(), 0);
        scan(&checkpoint, &from, &to, 1).unwrap();
        // A flush ends the scans that could be continued.
        checkpoint.flush(&[], b"").unwrap();
    }
    assert!(compact_fully(&checkpoint).unwrap() > 0);
    assert_eq!(checkpoint.usage().unwrap().levels, 1);
}

/// A checkpoint on a disk with `free` bytes left. Each of its 16 levels has one file of about 220 KB, in which each of 8
/// logs has rows. Log 7 has nearly all rows, and they are empty.
fn nearly_full(free: u64) -> (FaultDisk, Checkpoint, State) {
    let disk = FaultDisk::new();
    let mut state = State::new();
    let settings =
        CheckpointSettings { block_bytes: 4096, filter_page_bytes: 32 << 10, sorted_file_bytes: 256 << 10, ..SETTINGS };
    let checkpoint = Checkpoint::open_with(Arc::new(disk.clone()), settings).unwrap();
    for level in 0..16 {
        let of_log = |log| {
            let (count, bytes) = if log == 7 { (2000, 0) } else { (24, 1000) };
            (level * count..(level + 1) * count).map(move |offset| row(row_key(BACKLOG_KIND, log, offset), 0, bytes))
        };
        flush(&checkpoint, &mut state, &(0..8).flat_map(of_log).collect::<Vec<_>>());
    }
    let capacity = used(&disk.files()) + free;
    disk.faults(|faults| faults.capacity = Some(capacity));
    checkpoint.set_low_on_space(true);
    (disk, checkpoint, state)
}

#[test]
fn merge_leaves_room_for_the_flush_that_frees_space() {
    let (disk, checkpoint, mut state) = nearly_full(2 << 20);
    while checkpoint.compact().unwrap() {
        assert!(disk.free_bytes().unwrap() >= Checkpoint::space_needed(&[]));
    }
    let everything = remove_all(state.keys().cloned());
    flush(&checkpoint, &mut state, &everything);
    compact_fully(&checkpoint).unwrap();
    assert_eq!(checkpoint.usage().unwrap().sorted_bytes, 0);
}

#[test]
fn nearly_full_disk_frees_a_few_large_rows_among_many_small_ones() {
    let (disk, checkpoint, mut state) = nearly_full(Checkpoint::space_needed(&[]));
    let before = checkpoint.usage().unwrap().sorted_bytes;
    flush(&checkpoint, &mut state, &[2, 5].map(|log| removals(BACKLOG_KIND, log, 0..16 * 24)).concat());
    compact_fully(&checkpoint).unwrap();
    assert!(checkpoint.usage().unwrap().sorted_bytes <= before - 2 * 16 * 24 * 1000);
    assert_eq!(compact_fully(&checkpoint).unwrap(), 0, "the sweep is not repeated");
    check(&checkpoint, &disk, &state, "");
}
