//! Tests that corrupted and missing WAL files are detected.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::*;
use crate::testing::FaultDisk;
use crate::wal::batch::SECTOR;
use crate::{MetaKey, ScrubCursor, salvage};
use restante_runtime as runtime;

const SEGMENT: u64 = 8 << 10;

type Files = BTreeMap<String, Vec<u8>>;

/// Returns the files and entries of a WAL with several segments.
fn sample() -> (Files, Vec<WalEntry>) {
    TestRuntime::install(5);
    let disk = FaultDisk::new();
    let entries = run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        log.put(MetaKey::Vote, Bytes::from_static(b"for b")).await.unwrap();
        for index in 1..=14 {
            append(&log, vec![entry(index, [10, 700, 2500][index as usize % 3])]).await.unwrap();
        }
        // Let the allocator finish.
        runtime::sleep(std::time::Duration::from_millis(10)).await;
        all(&log).await.unwrap()
    });
    (disk.kill().files(), entries)
}

fn reopen(files: &Files) -> Result<(Vec<WalEntry>, Option<Bytes>), WalError> {
    run(async {
        let log = open(&FaultDisk::with(files), SEGMENT).await?;
        Ok((all(&log).await?, log.get(MetaKey::Vote)))
    })
}

/// Returns the names of the segment files.
fn segments(files: &Files) -> Vec<String> {
    files.keys().filter(|name| name.ends_with(".seg")).cloned().collect()
}

fn written(bytes: &[u8]) -> usize {
    bytes.iter().rposition(|&byte| byte != 0).map_or(0, |last| (last + 1).next_multiple_of(SECTOR))
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn bit_flips_are_detected_or_harmless() {
    let (files, entries) = sample();
    assert!(files.len() >= 4, "{:?}", files.keys());
    let mut damaged = 0;
    let mut harmless = 0;
    for (name, bytes) in &files {
        for at in 0..bytes.len() {
            let mut files = files.clone();
            files.get_mut(name).unwrap()[at] ^= 1 << (at % 8);
            match reopen(&files) {
                // Flips in the header's padding and after the last batch are harmless.
                Ok(found) => {
                    assert_eq!((found.0, found.1.as_deref()), (entries.clone(), Some(&b"for b"[..])), "{name} {at}");
                    assert!(name.ends_with(".seg"), "{name} {at} was not noticed");
                    assert!((44..SECTOR).contains(&at) || at >= written(bytes), "{name} {at} was not noticed");
                    harmless += 1;
                }
                Err(WalError::Damaged { .. }) => damaged += 1,
                Err(WalError::NewerFormat { .. }) => panic!("{name} {at}: a flipped bit is no version"),
                Err(WalError::Io(error)) => panic!("{name} {at}: {error}"),
            }
        }
    }
    assert!(damaged > 15_000 && harmless > 1000, "{damaged} damaged, {harmless} harmless");
}

#[test]
fn salvage_recovers_entries_around_damage() {
    let (files, entries) = sample();
    let mut lost = 0;
    let mut first = 0;
    let mut last = 0;
    for name in segments(&files) {
        for at in (SECTOR..written(&files[&name])).step_by(97) {
            let mut files = files.clone();
            files.get_mut(&name).unwrap()[at] ^= 1 << (at % 8);
            let disk = FaultDisk::with(&files);
            let before = salvage(&disk, 0, 1).unwrap();
            assert_eq!(before, entries[..before.len()], "{name} {at}");
            // One batch is lost, and each has at most one entry.
            let behind = (before.len() + 1).min(entries.len());
            assert_eq!(salvage(&disk, 0, behind as u64 + 1).unwrap(), entries[behind..], "{name} {at}");
            lost += usize::from(before.len() < entries.len());
            first += usize::from(before.is_empty());
            last += usize::from(before.len() + 1 == entries.len());
        }
    }
    assert!(lost > 100 && first > 0 && last > 0, "{lost} lost one, {first} the first, {last} the last");
    // Salvage also returns a prefix when a whole file is missing.
    for name in files.keys() {
        let mut files = files.clone();
        files.remove(name);
        let before = salvage(&FaultDisk::with(&files), 0, 1).unwrap();
        assert_eq!(before, entries[..before.len()], "without {name}");
    }
}

#[test]
fn truncated_entries_are_not_salvaged() {
    TestRuntime::install(5);
    let disk = FaultDisk::new();
    let entries = run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        for (index, bytes) in [(1, 10), (2, 700), (3, 10), (4, 2500)] {
            append(&log, vec![entry(index, bytes)]).await.unwrap();
        }
        log.truncate_after(2).await.unwrap();
        append(&log, vec![entry(3, 50)]).await.unwrap();
        all(&log).await.unwrap()
    });
    let disk = disk.kill();
    for next in 1..5 {
        assert_eq!(salvage(&disk, 0, next).unwrap(), entries[next as usize - 1..], "from {next} on");
    }
}

#[test]
fn zeroed_sector_before_valid_data_is_damage() {
    let (files, entries) = sample();
    let of_segments: Files =
        files.iter().filter(|(name, _)| name.ends_with(".seg")).map(|(n, b)| (n.clone(), b.clone())).collect();
    let last = of_segments.iter().rposition(|(_, bytes)| written(bytes) > SECTOR).unwrap();
    for (position, (name, bytes)) in of_segments.iter().enumerate() {
        for sector in 0..written(bytes) / SECTOR {
            let mut files = files.clone();
            files.get_mut(name).unwrap()[sector * SECTOR..][..SECTOR].fill(0);
            match reopen(&files) {
                Err(WalError::Damaged { .. }) => {}
                // A zeroed sector in the last batch is indistinguishable from a torn write.
                Ok((found, _)) => {
                    assert!(position == last && found.len() == entries.len() - 1, "{name} {sector}");
                    assert_eq!(found, entries[..found.len()]);
                }
                Err(error) => panic!("{error}"),
            }
        }
    }
}

#[test]
fn a_missing_or_short_segment_is_damage() {
    let (files, _) = sample();
    for name in files.keys() {
        let mut files = files.clone();
        files.remove(name);
        let found = reopen(&files);
        assert!(
            matches!(found, Err(WalError::Damaged { .. })),
            "without {name}: {found:?} {:?}",
            files.get("log/newest")
        );
    }
    for (name, bytes) in &files {
        for length in [0, 1, 23, 100, 512, 1024, bytes.len().saturating_sub(512), bytes.len() - 1] {
            let mut files = files.clone();
            files.get_mut(name).unwrap().truncate(length);
            let cut = length < bytes.len();
            assert_eq!(matches!(reopen(&files), Err(WalError::Damaged { .. })), cut, "{name} with {length} bytes");
        }
        for garbage in [vec![0; bytes.len()], vec![0xa5; bytes.len()], bytes.iter().rev().copied().collect()] {
            let mut files = files.clone();
            files.insert(name.clone(), garbage);
            assert!(matches!(reopen(&files), Err(WalError::Damaged { .. })), "{name} with other content");
        }
    }
}

#[test]
fn missing_last_segments_are_detected() {
    let (files, _) = sample();
    let names = segments(&files);
    for kept in 0..names.len() {
        let mut files = files.clone();
        files.retain(|name, _| !names[kept..].contains(name));
        assert!(matches!(reopen(&files), Err(WalError::Damaged { .. })), "with {kept} segments");
        // The loss is detected even if the marker is lost too.
        files.retain(|name, _| name.ends_with(".seg"));
        assert!(kept == 0 || matches!(reopen(&files), Err(WalError::Damaged { .. })), "with {kept} segments, no note");
    }
}

/// Includes crashes in the middle of rolling to a new segment.
#[test]
#[ignore = "slow; run by tests/slow"]
fn any_file_lost_after_a_crash_is_detected() {
    for (seed, crash_after) in (0..12).flat_map(|seed| (0..110).map(move |after| (seed, after))) {
        TestRuntime::install(seed);
        let disk = FaultDisk::new();
        disk.faults(|faults| faults.crash_after = Some(crash_after));
        let mut voted = false;
        let mut durable = 0;
        run(async {
            let Ok(log) = open(&disk, SEGMENT).await else { return };
            voted = log.put(MetaKey::Vote, Bytes::from_static(b"for b")).await.is_ok();
            for index in 1..=14 {
                if append(&log, vec![entry(index, [10, 700, 2500][index as usize % 3])]).await.is_err() {
                    return;
                }
                durable = index as usize;
            }
        });
        let files = disk.kill().files();
        for name in files.keys() {
            let mut left = files.clone();
            left.remove(name);
            match reopen(&left) {
                Err(WalError::Damaged { .. }) => {}
                Ok((entries, vote)) => {
                    let forgotten = entries.len() < durable || (voted && vote.is_none());
                    assert!(!forgotten, "seed {seed}, crash after {crash_after}: the loss of {name} was not detected");
                }
                Err(other) => panic!("seed {seed}, dead after {crash_after}, without {name}: {other}"),
            }
        }
    }
}

#[test]
fn stale_marker_is_damage_and_newer_format_is_reported() {
    let (files, _) = sample();
    let disk = FaultDisk::with(&files);
    let marker = crate::wal::newest::NewestMarker { newest: 1, current: 1 };
    crate::wal::newest::write(&disk, marker).unwrap();
    let error = reopen(&disk.files()).unwrap_err();
    assert!(matches!(error, WalError::Damaged { .. }), "{error}");
    let kind = crate::small_file::FileKind { magic: *b"RSTNEWS\n", format: 2 };
    crate::small_file::write(&disk, "log", "log/newest", kind, b"later").unwrap();
    assert!(matches!(reopen(&disk.files()), Err(WalError::NewerFormat { on_read_error: 2, known: 1, .. })));
}

async fn scrub(log: &Wal) -> io::Result<(u64, u32)> {
    let mut position = Some(ScrubCursor::default());
    let mut bytes = 0;
    let mut steps = 0;
    while let Some(from) = position {
        let (next, read) = log.scrub(from, 1500).await?;
        position = next;
        bytes += read;
        steps += 1;
    }
    Ok((bytes, steps))
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn scrub_detects_bit_flips_in_written_data_only() {
    let (files, entries) = sample();
    run(async {
        let disk = FaultDisk::with(&files);
        let log = open(&disk, SEGMENT).await.unwrap();
        let total: usize =
            segments(&files).iter().map(|name| written(&files[name])).filter(|used| *used > SECTOR).sum();
        let (bytes, steps) = scrub(&log).await.unwrap();
        assert!(bytes as usize == total && steps > 10, "{bytes} of {total} bytes in {steps} steps");
        for name in segments(&files) {
            let file = restante_runtime::Disk::open(&disk, &name, restante_runtime::OpenMode::Existing).unwrap();
            let content = disk.files()[&name].clone();
            let used = Some(written(&content)).filter(|used| *used > SECTOR).unwrap_or(0);
            for at in 0..content.len() {
                file.write_at(at as u64, &[content[at] ^ (1 << (at % 8))]).unwrap();
                let counts = at < used && !(44..SECTOR).contains(&at);
                assert_eq!(scrub(&log).await.is_err(), counts, "{name} {at}");
                file.write_at(at as u64, &content[at..=at]).unwrap();
            }
        }
        // Scrub findings do not poison the WAL.
        append(&log, vec![entry(entries.len() as u64 + 1, 10)]).await.unwrap();
        scrub(&log).await.unwrap();
        let newest = "log/newest".to_owned();
        for name in segments(&files).into_iter().chain([newest]) {
            restante_runtime::Disk::rename(&disk, &name, "log/elsewhere").unwrap();
            assert_eq!(scrub(&log).await.unwrap_err().kind(), io::ErrorKind::InvalidData, "without {name}");
            restante_runtime::Disk::rename(&disk, "log/elsewhere", &name).unwrap();
        }
        // A purge in the middle of a scrub is not damage.
        let (next, _) = log.scrub(ScrubCursor::default(), 1500).await.unwrap();
        log.purge(10).await.unwrap();
        log.scrub(next.unwrap(), 1500).await.unwrap();
        scrub(&log).await.unwrap();
    });
}

#[test]
fn newer_format_is_reported() {
    let (mut files, _) = sample();
    let bytes = files.values_mut().find(|bytes| bytes.len() > 512).unwrap();
    bytes[8..12].copy_from_slice(&9u32.to_le_bytes());
    let crc = crc32c::crc32c(&bytes[..40]);
    bytes[40..44].copy_from_slice(&crc.to_le_bytes());
    let error = reopen(&files).unwrap_err();
    assert!(matches!(error, WalError::NewerFormat { on_read_error: 9, .. }));
    assert!(error.to_string().contains("upgrade this server"), "{error}");
}

#[test]
fn read_detects_corruption_while_open() {
    TestRuntime::install(5);
    let disk = FaultDisk::new();
    run(async {
        let log = open(&disk, 1 << 20).await.unwrap();
        for index in 1..=30 {
            append(&log, vec![entry(index, 1000)]).await.unwrap();
        }
        let file =
            restante_runtime::Disk::open(&disk, "log/00000000000000000001.seg", restante_runtime::OpenMode::Existing);
        let file = file.unwrap();
        // Corrupt the body of the first entry, which has been evicted from the cache.
        let mut byte = [0];
        file.read_at(1024 + 100, &mut byte).unwrap();
        file.write_at(1024 + 100, &[byte[0] ^ 4]).unwrap();
        let error = log.read(1..31, u64::MAX).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::InvalidData);
        let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<WalError>());
        assert!(matches!(inner, Some(WalError::Damaged { segment: 1, .. })), "{error}");
        // Damage found by a read poisons the WAL.
        assert_eq!(log.poisoned().unwrap().kind(), io::ErrorKind::InvalidData);
        assert!(append(&log, vec![entry(31, 10)]).await.is_err());
    });
}
