//! Tests of the disk's durability rules and faults.

use super::*;
use crate::env::context::Context;
use crate::trace::{Trace, TraceOutput};

fn drive() -> Drive {
    Drive::new("a", 7, 0..=0)
}

fn write(disk: &SimDisk, path: &str, bytes: &[u8]) -> Arc<dyn File> {
    let file = disk.open(path, OpenMode::Create).unwrap();
    file.write_at(0, bytes).unwrap();
    file
}

fn read(disk: &SimDisk, path: &str) -> io::Result<Vec<u8>> {
    let file = disk.open(path, OpenMode::Existing)?;
    let mut bytes = vec![0; file.len()? as usize];
    file.read_at(0, &mut bytes)?;
    Ok(bytes)
}

/// For 100 seeds, runs `prepare` on a new disk, cuts the power and collects the result of `inspect`.
fn after_power_cuts<T>(prepare: impl Fn(&SimDisk), inspect: impl Fn(&SimDisk) -> T) -> Vec<T> {
    (0..100)
        .map(|seed| {
            let drive = Drive::new("a", seed, 0..=0);
            prepare(&drive.attach());
            drive.power_cut();
            inspect(&drive.attach())
        })
        .collect()
}

#[test]
fn synced_file_survives_power_cut() {
    let seen = after_power_cuts(
        |disk| {
            disk.create_directory("log").unwrap();
            write(disk, "log/1", &[7; 3000]).sync().unwrap();
            disk.sync_directory("log").unwrap();
            disk.sync_directory("").unwrap();
            // An unsynced append may be torn, but must not affect synced bytes.
            disk.open("log/1", OpenMode::Existing).unwrap().write_at(3000, &[8; 5000]).unwrap();
        },
        |disk| read(disk, "log/1").unwrap(),
    );
    assert!(seen.iter().all(|bytes| bytes.len() >= 3000 && bytes[..3000].iter().all(|b| *b == 7)));
    let lengths: std::collections::BTreeSet<usize> = seen.iter().map(Vec::len).collect();
    assert!(lengths.contains(&3000) && lengths.contains(&8000) && lengths.len() > 4, "{lengths:?}");
}

#[test]
fn power_cut_tears_unsynced_write_at_sector_boundaries() {
    let seen = after_power_cuts(
        |disk| {
            let file = write(disk, "f", &[1; 2048]);
            file.sync().unwrap();
            disk.sync_directory("").unwrap();
            file.write_at(0, &[2; 2048]).unwrap();
        },
        |disk| read(disk, "f").unwrap(),
    );
    let patterns: std::collections::BTreeSet<Vec<u8>> = seen
        .iter()
        .map(|bytes| {
            bytes
                .chunks(512)
                .map(|sector| {
                    assert!(sector.iter().all(|b| *b == sector[0]), "sector writes are atomic");
                    sector[0]
                })
                .collect()
        })
        .collect();
    assert!(patterns.contains(&vec![1; 4]) && patterns.contains(&vec![2; 4]), "{patterns:?}");
    // Sectors persist in any order: a later one can survive without an earlier one.
    assert!(patterns.iter().any(|p| p.windows(2).any(|w| w == [1, 2])), "{patterns:?}");
}

#[test]
fn new_entry_needs_directory_sync() {
    let seen = after_power_cuts(
        |disk| write(disk, "f", b"x").sync().unwrap(),
        |disk| read(disk, "f").map_err(|error| error.kind()),
    );
    assert!(seen.contains(&Err(ErrorKind::NotFound)));
    assert!(seen.contains(&Ok(b"x".to_vec())));

    let seen = after_power_cuts(
        |disk| {
            disk.create_directory("d").unwrap();
            write(disk, "d/f", b"x").sync().unwrap();
            // The entry for `d` itself is not synced, so its contents can be lost too.
            disk.sync_directory("d").unwrap();
        },
        |disk| disk.list("d").unwrap().len(),
    );
    assert!(seen.contains(&0) && seen.contains(&1));
}

#[test]
fn rename_is_atomic_and_never_loses_the_file() {
    let prepare = |disk: &SimDisk| {
        write(disk, "old", b"old").sync().unwrap();
        write(disk, "new", b"new").sync().unwrap();
        disk.create_directory("d").unwrap();
        disk.sync_directory("").unwrap();
    };
    let seen = after_power_cuts(
        |disk| {
            prepare(disk);
            disk.rename("new", "old").unwrap();
        },
        |disk| (read(disk, "old").unwrap(), disk.list("").unwrap().contains(&"new".to_owned())),
    );
    for one in &seen {
        assert!(*one == (b"old".to_vec(), true) || *one == (b"new".to_vec(), false), "{one:?}");
    }
    assert!(seen.iter().any(|one| one.1) && seen.iter().any(|one| !one.1));

    let seen = after_power_cuts(
        |disk| {
            prepare(disk);
            disk.rename("old", "d/old").unwrap();
        },
        |disk| (read(disk, "old").is_ok(), read(disk, "d/old").is_ok()),
    );
    assert!(seen.iter().all(|(here, there)| *here || *there));
    assert!(seen.contains(&(true, false)) && seen.contains(&(false, true)));

    // Syncing the source directory also persists the new name, because a journal orders the two changes.
    let seen = after_power_cuts(
        |disk| {
            prepare(disk);
            disk.rename("old", "d/old").unwrap();
            disk.sync_directory("").unwrap();
        },
        |disk| (read(disk, "old").is_ok(), read(disk, "d/old").is_ok()),
    );
    assert!(seen.iter().all(|one| *one == (false, true)));
}

#[test]
fn removal_needs_directory_sync() {
    let prepare = |disk: &SimDisk| {
        write(disk, "f", b"x").sync().unwrap();
        disk.sync_directory("").unwrap();
        disk.remove("f").unwrap();
    };
    let seen = after_power_cuts(prepare, |disk| read(disk, "f").is_ok());
    assert!(seen.contains(&true) && seen.contains(&false));
    let seen = after_power_cuts(
        |disk| {
            prepare(disk);
            disk.sync_directory("").unwrap();
        },
        |disk| read(disk, "f").is_ok(),
    );
    assert!(!seen.contains(&true));
}

#[test]
fn process_death_revokes_access_and_keeps_data() {
    let drive = drive();
    let first = drive.attach();
    let lock = first.lock().unwrap();
    assert_eq!(first.lock().err().map(|e| e.kind()), Some(ErrorKind::WouldBlock));
    let file = write(&first, "f", b"written, not synced");

    drive.process_died();
    let second = drive.attach();
    let _lock = second.lock().unwrap();
    // A late destructor can neither write nor release the new process's lock.
    assert!(file.write_at(0, b"written after exit").is_err());
    drop(lock);
    assert!(second.lock().is_err());
    assert_eq!(read(&second, "f").unwrap(), b"written, not synced");
}

#[test]
fn retrying_failed_sync_does_not_persist_data() {
    let seeds_that_lose = (0..50).filter(|seed| {
        let drive = Drive::new("a", *seed, 0..=0);
        let disk = drive.attach();
        let file = write(&disk, "f", &[1; 512]);
        file.sync().unwrap();
        disk.sync_directory("").unwrap();
        file.write_at(0, &[2; 512]).unwrap();
        drive.set_faults(DiskFaults { sync_error: 1.0, ..DiskFaults::default() });
        assert!(file.sync().is_err());
        drive.set_faults(DiskFaults::default());
        file.sync().unwrap();
        assert_eq!(read(&disk, "f").unwrap(), [2; 512], "the page cache still has the data");
        drive.power_cut();
        read(&drive.attach(), "f").unwrap() == [1; 512]
    });
    assert!(seeds_that_lose.count() > 5);
}

#[test]
fn eviction_drops_clean_pages_only() {
    let drive = drive();
    let disk = drive.attach();
    let file = write(&disk, "f", &[1; 1024]);
    file.sync().unwrap();
    file.write_at(0, &[2; 512]).unwrap();
    drive.set_faults(DiskFaults { sync_error: 1.0, ..DiskFaults::default() });
    assert!(file.sync().is_err());
    drive.set_faults(DiskFaults::default());
    file.write_at(512, &[3; 512]).unwrap();
    file.evict_cache(0, 1024);
    assert_eq!(read(&disk, "f").unwrap(), [[1; 512], [3; 512]].concat());
    // Rewriting the sector makes it dirty again, so it is not evicted.
    file.write_at(0, &[4; 512]).unwrap();
    file.evict_cache(0, 1024);
    assert_eq!(read(&disk, "f").unwrap(), [[4; 512], [3; 512]].concat());
}

#[test]
fn stalled_sync_is_durable_once_finished() {
    let installed = Context::install(&Default::default(), Trace::new(TraceOutput::Discard));
    let drive = drive();
    let second = Duration::from_secs(1);
    let at = |now: Duration| installed.0.set_between_steps(Some(now));
    at(Duration::ZERO);
    let disk = drive.attach();
    let file = write(&disk, "f", &[1; 512]);
    disk.sync_directory("").unwrap();
    drive.set_faults(DiskFaults { stuck_until: second, ..DiskFaults::default() });
    file.sync().unwrap();
    at(second);
    // A later stalled sync and a failed sync must not undo the completed one.
    drive.set_faults(DiskFaults { stuck_until: second * 2, ..DiskFaults::default() });
    write(&disk, "g", &[2; 512]).sync().unwrap();
    file.write_at(512, &[3; 512]).unwrap();
    drive.set_faults(DiskFaults { sync_error: 1.0, ..DiskFaults::default() });
    assert!(file.sync().is_err());
    file.evict_cache(0, 1024);
    drive.power_cut();
    assert_eq!(read(&drive.attach(), "f").unwrap()[..512], [1; 512]);
}

#[test]
fn errors_are_injected_only_while_enabled() {
    let drive = drive();
    let disk = drive.attach();
    let file = write(&disk, "f", &[1; 4096]);
    drive.set_faults(DiskFaults { read_error: 1.0, write_error: 1.0, ..DiskFaults::default() });
    assert!(file.read_at(0, &mut [0; 8]).is_err());
    let error = file.write_at(0, &[2; 4096]).unwrap_err().to_string();
    assert!(error.contains("the disk of a/f") && error.contains("input/output"), "{error}");
    drive.set_faults(DiskFaults::default());
    let mut bytes = [0; 4096];
    file.read_at(0, &mut bytes).unwrap();
    let written = bytes.iter().take_while(|b| **b == 2).count();
    assert!(bytes[written..].iter().all(|b| *b == 1), "a failed write leaves a prefix");
}

#[test]
fn only_repeated_read_errors_count_as_damage() {
    let drive = drive();
    let file = write(&drive.attach(), "f", &[1; 8]);
    drive.set_faults(DiskFaults { read_error: 1.0, ..DiskFaults::default() });
    for attempt in 1..=3 {
        assert!(file.read_at(0, &mut [0; 8]).is_err());
        drive.mark_damaged_if_unreadable();
        assert_eq!(drive.is_undamaged(), attempt < 3, "after {attempt} failed reads");
    }
}

#[test]
fn full_disk_rejects_growth_but_allows_overwrites() {
    let drive = drive();
    drive.set_limit(Some(8192));
    let disk = drive.attach();
    let file = write(&disk, "f", &[1; 8192]);
    assert_eq!(disk.free_bytes().unwrap(), 0);
    assert_eq!(file.write_at(8192, &[1]).unwrap_err().kind(), ErrorKind::StorageFull);
    file.write_at(100, &[2; 100]).unwrap();
    file.sync().unwrap();
    disk.remove("f").unwrap();
    drop(file);
    disk.sync_directory("").unwrap();
    assert_eq!((disk.free_bytes().unwrap(), drive.used_bytes()), (8192, 0));
    write(&disk, "g", &[1; 4096]);
}

#[test]
fn scheduled_power_cut_interrupts_a_write() {
    let seen: std::collections::BTreeSet<usize> = (0..100)
        .map(|seed| {
            let drive = Drive::new("a", seed, 0..=0);
            let disk = drive.attach();
            let file = write(&disk, "f", &[1; 4096]);
            file.sync().unwrap();
            disk.sync_directory("").unwrap();
            drive.schedule_power_cut(1);
            file.write_at(0, &[2; 512]).unwrap();
            assert!(!drive.is_powered_off());
            assert!(file.write_at(512, &[2; 2048]).is_err());
            assert!(drive.is_powered_off() && file.sync().is_err() && disk.list("").is_err());
            drive.power_cut();
            let bytes = read(&drive.attach(), "f").unwrap();
            assert!(bytes[2560..].iter().all(|b| *b == 1));
            let whole = |sector: &[u8]| sector.iter().all(|b| *b == sector[0]);
            assert!(bytes.chunks(512).all(whole), "sector writes are atomic");
            bytes.iter().filter(|b| **b == 2).count()
        })
        .collect();
    assert!(seen.contains(&0) && seen.len() > 4, "{seen:?}");
}

#[test]
fn ordered_power_cut_keeps_first_sectors() {
    let drive = drive();
    let disk = drive.attach();
    let file = write(&disk, "f", &[1; 4096]);
    file.sync().unwrap();
    disk.sync_directory("").unwrap();
    file.write_at(512, &[2; 2048]).unwrap();
    drive.power_cut_after(2);
    let bytes = read(&drive.attach(), "f").unwrap();
    assert!(bytes[512..1536].iter().all(|b| *b == 2) && bytes[1536..].iter().all(|b| *b == 1));
}

#[test]
fn probe_triggers_armed_power_cut() {
    let drive = drive();
    let disk = drive.attach();
    let file = write(&disk, "f", b"x");
    drive.with_power_cut_at_probe(1, || {
        file.sync().unwrap();
        ambush::on_probe();
        file.sync().unwrap();
        assert!(file.sync().is_err() && drive.is_powered_off());
    });
    drive.power_cut();
    drive.with_power_cut_at_probe(0, || ());
    ambush::on_probe();
    write(&drive.attach(), "g", b"it is over");
}

#[test]
fn odd_seed_defers_copy_until_sync() {
    for (seed, waits) in [(2, false), (3, true)] {
        let drive = drive();
        drive.copy_before(1, seed);
        let file = write(&drive.attach(), "f", b"x");
        assert_eq!(drive.take_copy().is_none(), waits);
        file.sync().unwrap();
        assert_eq!(drive.take_copy().is_some(), waits);
    }
}

#[test]
fn wiped_disk_is_empty() {
    let drive = drive();
    let disk = drive.attach();
    write(&disk, "f", b"x").sync().unwrap();
    disk.sync_directory("").unwrap();
    drive.wipe();
    assert!(disk.list("").is_err());
    assert!(drive.attach().list("").unwrap().is_empty());
}

#[test]
fn restored_disk_matches_saved_image() {
    let drive = drive();
    let disk = drive.attach();
    write(&disk, "f", b"x").sync().unwrap();
    disk.sync_directory("").unwrap();
    let used = drive.used_bytes();
    drive.save_image(&mut seeded_rng(7, "a test"));
    write(&disk, "f", b"y").sync().unwrap();
    write(&disk, "g", b"z").sync().unwrap();
    assert!(drive.restore_image());
    let disk = drive.attach();
    assert_eq!((disk.list("").unwrap(), read(&disk, "f").unwrap()), (vec!["f".to_owned()], b"x".to_vec()));
    assert_eq!(drive.used_bytes(), used);
    assert!(!drive.restore_image(), "the image was already restored");
}

#[test]
fn detects_leaked_temp_files() {
    let begin = |paths: &[&str]| {
        let drive = drive();
        let disk = drive.attach();
        ["log", "checkpoint"].iter().for_each(|path| disk.create_directory(path).unwrap());
        paths.iter().for_each(|path| drop(write(&disk, path, b"x")));
        (drive, disk)
    };
    assert_eq!(begin(&["log/1.new", "log/2.new", "checkpoint/1.new", "checkpoint/state"]).0.leaked_temp_file(), None);
    assert!(begin(&["log/1.new", "log/2.new", "log/3.new"]).0.leaked_temp_file().is_some());
    assert!(
        begin(&["checkpoint/1.new", "checkpoint/2.new"]).0.leaked_temp_file().is_some(),
        "only one temporary checkpoint is allowed"
    );
    let (drive, disk) = begin(&["checkpoint/1.new"]);
    disk.remove("checkpoint/1.new").unwrap();
    write(&disk, "checkpoint/2.new", b"x");
    assert_eq!(drive.leaked_temp_file(), None);
}

#[test]
fn files_shrink_and_grow_with_zeros() {
    let drive = drive();
    let disk = drive.attach();
    let file = write(&disk, "f", &[1; 10_000]);
    file.set_len(100).unwrap();
    file.set_len(9000).unwrap();
    let bytes = read(&disk, "f").unwrap();
    assert!(bytes[..100].iter().all(|b| *b == 1) && bytes[100..].iter().all(|b| *b == 0) && bytes.len() == 9000);
    assert_eq!(file.read_at(8999, &mut [0; 2]).unwrap_err().kind(), ErrorKind::UnexpectedEof);
}

#[test]
fn validates_paths() {
    let disk = drive().attach();
    assert_eq!(disk.open("no/f", OpenMode::Create).unwrap_err().kind(), ErrorKind::NotFound);
    assert_eq!(disk.open("f", OpenMode::Existing).unwrap_err().kind(), ErrorKind::NotFound);
    write(&disk, "f", b"");
    assert_eq!(disk.open("f", OpenMode::CreateNew).unwrap_err().kind(), ErrorKind::AlreadyExists);
    for bad in ["../f", "a//b", "./f", ""] {
        assert_eq!(disk.open(bad, OpenMode::Create).unwrap_err().kind(), ErrorKind::InvalidInput, "{bad}");
    }
    disk.create_directory("d/e").unwrap();
    assert_eq!(disk.rename("d", "d/e/f").unwrap_err().kind(), ErrorKind::InvalidInput);
    assert_eq!(disk.list("").unwrap(), ["d", "f"]);
    assert!(disk.list("nowhere").unwrap().is_empty());
}
