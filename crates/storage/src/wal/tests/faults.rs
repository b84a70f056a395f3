//! WAL tests with I/O errors and full disks.

use bytes::Bytes;

use super::*;
use crate::MetaKey;
use crate::testing::{FaultDisk, SplitMix64};
use restante_runtime as runtime;
use restante_runtime::Disk;

const SEGMENT: u64 = 16 << 10;

#[test]
fn failed_write_or_sync_poisons_the_wal() {
    for kind in ["write", "sync"] {
        TestRuntime::install(1);
        let disk = FaultDisk::new();
        run(async {
            let log = open(&disk, SEGMENT).await.unwrap();
            append(&log, vec![entry(1, 10)]).await.unwrap();
            disk.faults(|faults| faults.fails = Some(kind));
            let one = append(&log, vec![entry(2, 10)]);
            let two = append(&log, vec![entry(3, 10)]);
            let (one, two) = futures::join!(one, two);
            assert!(one.is_err() && two.is_err());
            disk.faults(|faults| faults.fails = None);
            assert!(append(&log, vec![entry(2, 10)]).await.unwrap_err().to_string().contains("injected"));
            assert!(log.put(MetaKey::Vote, Bytes::new()).await.is_err());
            assert!(log.read(1..2, 9).await.is_err());
            assert!(log.poisoned().is_some());
        });
        run(async {
            let log = open(&disk.crash(&mut SplitMix64(3)), SEGMENT).await.unwrap();
            assert_eq!(log.first_index(), Some(1));
        });
    }
}

#[test]
fn failed_batch_is_rolled_back() {
    for (seed, kind) in (0..200).flat_map(|seed| [(seed, "write in part"), (seed, "sync")]) {
        TestRuntime::install(seed);
        let disk = FaultDisk::new();
        run(async {
            let log = open(&disk, SEGMENT).await.unwrap();
            append(&log, vec![entry(1, 10)]).await.unwrap();
            // Let the allocator finish so that it does not consume the injected fault.
            runtime::sleep(std::time::Duration::from_millis(10)).await;
            // Fail only once, so that the rollback succeeds.
            disk.faults(|faults| {
                faults.fails = Some(kind);
                faults.fails_once = true;
            });
            assert!(append(&log, vec![entry(2, 3000)]).await.is_err());
        });
        run(async {
            let disk = if seed % 2 == 0 { disk.kill() } else { disk.crash(&mut SplitMix64(seed)) };
            let log = open(&disk, SEGMENT).await.unwrap();
            assert_eq!(all(&log).await.unwrap(), [entry(1, 10)], "{kind}, seed {seed}");
            append(&log, vec![entry(2, 10)]).await.unwrap();
        });
    }
}

#[test]
fn full_disk_is_reported_early_and_recovers() {
    TestRuntime::install(2);
    let disk = FaultDisk::new();
    disk.faults(|faults| faults.capacity = Some(4 * SEGMENT));
    let (good, full) = run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        let mut index = 1;
        let mut full_at = None;
        let error = loop {
            if log.disk_full() && full_at.is_none() {
                full_at = Some(index);
            }
            match append(&log, vec![entry(index, 1500)]).await {
                Ok(()) => index += 1,
                Err(error) => break error,
            }
            // Let the allocator check free space.
            runtime::sleep(std::time::Duration::from_millis(1)).await;
        };
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        // The early warning leaves about a segment for admitted writes.
        let left = (index - full_at.unwrap()) * 1500;
        assert!(left > SEGMENT / 2, "reported full at entry {full_at:?}, rejected entry {index}");
        assert_eq!(log.last(), Some(index - 1), "the rejected entry is removed");
        assert!(log.poisoned().is_none());
        assert_eq!(all(&log).await.unwrap().len() as u64, index - 1, "reads still work");
        assert_eq!(append(&log, vec![entry(index, 1500)]).await.unwrap_err().kind(), io::ErrorKind::StorageFull);
        // Meta and purge records must still fit, or space could never be freed.
        log.put(MetaKey::Vote, Bytes::from_static(b"c")).await.unwrap();
        log.purge(index - 3).await.unwrap();
        while log.disk_full() {
            runtime::sleep(std::time::Duration::from_millis(100)).await;
        }
        append(&log, vec![entry(index, 1500)]).await.unwrap();
        (index, full_at.unwrap())
    });
    assert!(full < good);
    run(async {
        let log = open(&disk.crash(&mut SplitMix64(4)), SEGMENT).await.unwrap();
        assert_eq!((log.first_index(), log.last()), (Some(good - 2), Some(good)));
        assert_eq!(log.get(MetaKey::Vote), Some(Bytes::from_static(b"c")));
    });
}

#[test]
fn disk_is_full_below_the_reserve_and_half_of_it_stays_free() {
    const RESERVE: u64 = 8 * SEGMENT;
    TestRuntime::install(2);
    let disk = FaultDisk::new();
    disk.faults(|faults| faults.capacity = Some(RESERVE + 6 * SEGMENT));
    run(async {
        let settings = WalSettings { reserve_bytes: RESERVE, ..settings(SEGMENT) };
        let log = Wal::open(Arc::new(disk.clone()), settings).await.unwrap();
        let mut index = 1;
        let mut appended_while_full = 0;
        while append(&log, vec![entry(index, 1500)]).await.is_ok() {
            index += 1;
            // Let the allocator check free space.
            runtime::sleep(std::time::Duration::from_millis(1)).await;
            let free = disk.free_bytes().unwrap();
            assert_eq!(log.disk_full(), free < RESERVE, "{free} bytes are free");
            appended_while_full += u64::from(log.disk_full());
        }
        assert!(appended_while_full * 1500 > SEGMENT, "acks must still fit after sends are rejected");
        assert!(disk.free_bytes().unwrap() >= RESERVE / 2);
    });
}

#[test]
fn wal_goes_on_in_its_own_files_while_another_program_takes_all_space() {
    TestRuntime::install(2);
    let disk = FaultDisk::new();
    // The marker of the newest segment needs a little space, which the ballast provides in a server.
    let take_all = || {
        let used: usize = disk.files().values().map(Vec::len).sum();
        disk.faults(|faults| faults.capacity = Some(faults.capacity.unwrap_or(u64::MAX).min(used as u64 + 512)));
    };
    let pause = || runtime::sleep(std::time::Duration::from_millis(1));
    let last = 8 * SEGMENT / 1500;
    run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        append(&log, vec![entry(1, 1500)]).await.unwrap();
        while log.bytes_on_disk() < 2 * SEGMENT {
            pause().await;
        }
        take_all();
        log.observe_free_space(disk.free_bytes().unwrap());
        while !log.disk_full() {
            pause().await;
        }
        log.set_recycling(true);
        for index in 2..=last {
            append(&log, vec![entry(index, 1500)]).await.unwrap();
            pause().await;
            log.purge(index - 1).await.unwrap();
            pause().await;
            take_all();
        }
    });
    run(async {
        let log = open(&disk.kill(), SEGMENT).await.unwrap();
        assert_eq!(all(&log).await.unwrap(), [entry(last, 1500)]);
    });
}

#[test]
fn append_rejected_on_full_disk_is_not_written() {
    TestRuntime::install(2);
    let disk = FaultDisk::new();
    disk.faults(|faults| faults.capacity = Some(2 * SEGMENT));
    let last = run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        let mut index = 1;
        while append(&log, vec![entry(index, 3000)]).await.is_ok() {
            index += 1;
        }
        // A smaller entry still fits.
        append(&log, vec![entry(index, 1)]).await.unwrap();
        index
    });
    run(async {
        let log = open(&disk.kill(), SEGMENT).await.unwrap();
        assert_eq!(all(&log).await.unwrap().last(), Some(&entry(last, 1)));
    });
}

#[test]
fn leftover_spare_segment_is_not_damage() {
    TestRuntime::install(2);
    let disk = FaultDisk::new();
    run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        append(&log, vec![entry(1, 10)]).await.unwrap();
        // Let the allocator finish.
        runtime::sleep(std::time::Duration::from_millis(10)).await;
        let used = disk.files().values().map(|bytes| bytes.len() as u64).sum::<u64>();
        disk.faults(|faults| faults.capacity = Some(used));
        // This needs a larger segment than the spare, and even the marker does not fit.
        let error = append(&log, vec![entry(2, 2 * SEGMENT as usize)]).await.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::StorageFull);
        disk.faults(|faults| faults.capacity = None);
        while log.disk_full() {
            runtime::sleep(std::time::Duration::from_millis(100)).await;
        }
        for index in 2..=3 {
            append(&log, vec![entry(index, 10_000)]).await.unwrap();
        }
    });
    let skipped = "log/00000000000000000002.seg";
    assert!(disk.files().contains_key(skipped), "the skipped spare still exists");
    let disk = disk.kill();
    run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        assert_eq!(all(&log).await.unwrap(), [entry(1, 10), entry(2, 10_000), entry(3, 10_000)]);
    });
    assert!(!disk.files().contains_key(skipped));
}

#[test]
fn large_entries_share_segments_unless_space_is_scarce() {
    let entries: Vec<_> = (1..=10).map(|index| entry(index, SEGMENT as usize)).collect();
    for (capacity, expected) in [(None, 1..=3), (Some(32 * SEGMENT), 10..=11)] {
        TestRuntime::install(2);
        let disk = FaultDisk::new();
        disk.faults(|faults| faults.capacity = capacity);
        run(async {
            let log = open(&disk, SEGMENT).await.unwrap();
            for entry in &entries {
                append(&log, vec![entry.clone()]).await.unwrap();
                // Let the allocator finish.
                runtime::sleep(std::time::Duration::from_millis(10)).await;
            }
            let segments = disk.files().keys().filter(|name| name.contains(".seg")).count();
            assert!(expected.contains(&segments), "{segments} segments with a capacity of {capacity:?}");
            assert!(log.bytes_in_use() < 13 * SEGMENT, "unwritten space does not count");
        });
        run(async {
            let log = open(&disk.crash(&mut SplitMix64(1)), SEGMENT).await.unwrap();
            assert_eq!(all(&log).await.unwrap(), entries);
        });
    }
}

#[test]
fn votes_survive_segment_removal() {
    TestRuntime::install(3);
    let disk = FaultDisk::new();
    run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        log.put(MetaKey::Vote, Bytes::from_static(b"for b in term 7")).await.unwrap();
        log.put_lazy(MetaKey::Committed, Bytes::from_static(b"3")).unwrap();
        for index in 1..=60 {
            append(&log, vec![entry(index, 1500)]).await.unwrap();
        }
        let before = log.bytes_on_disk();
        log.purge(59).await.unwrap();
        assert!(log.bytes_on_disk() < before / 2, "{before} bytes before the purge, {} after", log.bytes_on_disk());
        // The clock is paused, so this returns once the cleaner is idle.
        restante_runtime::sleep(std::time::Duration::from_millis(10)).await;
        assert!(!disk.files().contains_key("log/00000000000000000001.seg"));
    });
    run(async {
        let log = open(&disk.crash(&mut SplitMix64(1)), SEGMENT).await.unwrap();
        assert_eq!(log.get(MetaKey::Vote), Some(Bytes::from_static(b"for b in term 7")));
        assert_eq!(log.get(MetaKey::Committed), Some(Bytes::from_static(b"3")));
        assert_eq!(all(&log).await.unwrap(), [entry(60, 1500)]);
    });
}

#[test]
fn non_contiguous_append_is_rejected() {
    run(async {
        let log = open(&FaultDisk::new(), SEGMENT).await.unwrap();
        append(&log, vec![entry(5, 1), entry(6, 1)]).await.unwrap();
        for wrong in [vec![entry(6, 1)], vec![entry(8, 1)], vec![entry(7, 1), entry(9, 1)]] {
            assert_eq!(append(&log, wrong).await.unwrap_err().kind(), io::ErrorKind::InvalidInput);
        }
        append(&log, vec![entry(7, 1)]).await.unwrap();
        log.purge(20).await.unwrap();
        assert_eq!((log.first_index(), log.last(), log.purged_below()), (None, None, 21));
        assert!(append(&log, vec![entry(20, 1)]).await.is_err());
        append(&log, vec![entry(21, 1)]).await.unwrap();
    });
}

#[test]
fn read_respects_limit_but_returns_one_entry() {
    run(async {
        let log = open(&FaultDisk::new(), 1 << 20).await.unwrap();
        append(&log, (0..50).map(|index| entry(index, 992)).collect()).await.unwrap();
        assert_eq!(log.read(3..50, 1).await.unwrap(), [entry(3, 992)]);
        assert_eq!(log.read(40..60, 3000).await.unwrap().len(), 3);
        assert_eq!(log.read(60..70, 3000).await.unwrap(), []);
        assert_eq!(all(&log).await.unwrap().len(), 50);
    });
}

#[test]
fn dropping_last_handle_closes_the_wal() {
    run(async {
        let disk = FaultDisk::new();
        let log = open(&disk, SEGMENT).await.unwrap();
        let (sender, receiver) = oneshot::channel::<()>();
        log.append(vec![entry(1, 1)], Box::new(move |_| drop(sender)));
        drop(log);
        assert!(receiver.await.is_err(), "the pending callback is dropped");
    });
}

#[test]
fn released_wal_leaves_successors_files_alone() {
    for seed in 0..50 {
        TestRuntime::install(seed);
        let disk = FaultDisk::new();
        run(async {
            let old = open(&disk, SEGMENT).await.unwrap();
            for index in 1..=30 {
                append(&old, vec![entry(index, 1500)]).await.unwrap();
            }
            // The purge starts removing segments in the background.
            old.purge(29).await.unwrap();
            old.release().await;
            disk.rename("log", "old").unwrap();
            let new = open(&disk, SEGMENT).await.unwrap();
            append(&new, vec![entry(1, 10)]).await.unwrap();
            assert!(old.purge(30).await.is_err(), "a released WAL rejects calls");
            runtime::sleep(std::time::Duration::from_secs(2)).await;
        });
        run(async {
            let log = open(&disk.kill(), SEGMENT).await.unwrap();
            assert_eq!(all(&log).await.unwrap(), [entry(1, 10)], "seed {seed}");
        });
    }
}

#[test]
fn newest_entries_are_cached_after_open() {
    TestRuntime::install(5);
    let disk = FaultDisk::new();
    run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        for index in 1..=20 {
            append(&log, vec![entry(index, 500)]).await.unwrap();
        }
    });
    run(async {
        let disk = disk.kill();
        let log = open(&disk, SEGMENT).await.unwrap();
        assert_eq!(log.read(1..3, u64::MAX).await.unwrap(), [entry(1, 500), entry(2, 500)]);
        disk.faults(|faults| faults.fails = Some("read"));
        assert_eq!(log.read(18..21, u64::MAX).await.unwrap(), [entry(18, 500), entry(19, 500), entry(20, 500)]);
        assert!(log.read(1..3, u64::MAX).await.is_err(), "old entries are not cached");
    });
}
