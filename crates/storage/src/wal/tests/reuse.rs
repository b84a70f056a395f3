//! Tests of segments whose files are reused.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use restante_runtime as runtime;

use super::*;
use crate::wal::batch::SECTOR;

const SEGMENT: u64 = 8 << 10;

type Files = BTreeMap<String, Vec<u8>>;

fn retired_files(disk: &FaultDisk) -> usize {
    disk.files().keys().filter(|name| name.ends_with(".old")).count()
}

/// Lets the background tasks finish. The clock is paused, so this takes no time.
async fn settle() {
    runtime::sleep(Duration::from_millis(10)).await;
}

/// Appends entries that take a batch of several sectors each.
async fn append_each(log: &Wal, indexes: Range<u64>) {
    for index in indexes {
        append(log, vec![entry(index, 1500)]).await.unwrap();
        settle().await;
    }
}

/// Returns the files of a WAL before and after the entry 21, which is in the middle of a reused file, with the name of
/// that file and the sectors of the entry's batch.
fn sample() -> (Files, Files, String, Range<usize>) {
    TestRuntime::install(5);
    let disk = FaultDisk::new();
    let (before, after) = run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        append_each(&log, 1..13).await;
        log.purge(11).await.unwrap();
        append_each(&log, 13..21).await;
        let before = disk.files();
        append_each(&log, 21..22).await;
        (before, disk.files())
    });
    let (name, new) = after.iter().find(|(name, bytes)| before[*name] != **bytes).unwrap();
    assert!(new.len() as u64 > SEGMENT, "{name} is reused");
    let sectors = new.chunks(SECTOR).zip(before[name].chunks(SECTOR)).enumerate();
    let changed: Vec<usize> = sectors.filter(|(_, (new, old))| new != old).map(|(at, _)| at).collect();
    let name = name.clone();
    (before, after, name, changed[0]..changed[changed.len() - 1] + 1)
}

fn last_entry(files: &Files) -> Result<u64, WalError> {
    run(async {
        let entries = all(&open(&FaultDisk::with(files), SEGMENT).await?).await?;
        assert!(entries.iter().zip(12..).all(|(found, index)| *found == entry(index, 1500)));
        Ok(entries[entries.len() - 1].index)
    })
}

#[test]
fn sectors_that_were_not_overwritten_make_a_torn_tail() {
    let (before, after, name, sectors) = sample();
    assert_eq!((last_entry(&before).unwrap(), last_entry(&after).unwrap()), (20, 21));
    for missing in 1..1 << sectors.len() {
        let mut files = after.clone();
        for sector in sectors.clone().filter(|sector| missing >> (sector - sectors.start) & 1 == 1) {
            let range = sector * SECTOR..(sector + 1) * SECTOR;
            files.get_mut(&name).unwrap()[range.clone()].copy_from_slice(&before[&name][range]);
        }
        assert_eq!(last_entry(&files).unwrap(), 20, "without the sectors {missing:b}");
    }
}

#[test]
fn bit_flips_in_a_reused_file_lose_no_entry_silently() {
    let (_, after, name, sectors) = sample();
    for at in (0..after[&name].len()).step_by(3) {
        let mut files = after.clone();
        files.get_mut(&name).unwrap()[at] ^= 1 << (at % 8);
        match last_entry(&files) {
            Ok(last) => assert!(last == 21 && !(SECTOR..sectors.end * SECTOR).contains(&at), "{at} was not noticed"),
            Err(error) => assert!(matches!(error, WalError::Damaged { .. }), "{at}: {error}"),
        }
    }
}

#[test]
fn retired_files_are_removed_after_a_while_or_at_a_restart() {
    TestRuntime::install(5);
    let disk = FaultDisk::new();
    run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        append_each(&log, 1..21).await;
        log.purge(19).await.unwrap();
        settle().await;
        assert!(retired_files(&disk) >= 3 && retired_files(&disk) == log.obsolete_segments());

        let restarted = FaultDisk::with(&disk.files());
        open(&restarted, SEGMENT).await.unwrap();
        assert_eq!(retired_files(&restarted), 0);

        runtime::sleep(Duration::from_secs(3)).await;
        assert_eq!((retired_files(&disk), log.obsolete_segments()), (0, 0));
    });
}

#[test]
fn file_that_is_being_read_is_not_reused() {
    TestRuntime::install(5);
    let disk = FaultDisk::new();
    run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        append_each(&log, 1..21).await;
        let (_, reads) = log.handle.shared.plan_read(1..12, u64::MAX).unwrap();
        log.purge(19).await.unwrap();
        append_each(&log, 21..60).await;
        let mut entries = Vec::new();
        reads.iter().for_each(|run| crate::wal::read_run(run, &mut entries).unwrap());
        assert!(entries.into_iter().eq((1..12).map(|index| entry(index, 1500))));
    });
}

#[test]
fn stale_sector_with_the_right_crc_is_not_taken_for_an_entry() {
    let (_, mut after, name, sectors) = sample();
    let sector = &mut after.get_mut(&name).unwrap()[(sectors.start + 2) * SECTOR..][..SECTOR];
    let crc = crc32c::crc32c(sector);
    // Adding the CRC's polynomial changes the data and keeps the CRC.
    sector.iter_mut().zip(0x1_05ec_76f1_u64.to_le_bytes()).for_each(|(byte, bits)| *byte ^= bits);
    assert_eq!(crc32c::crc32c(sector), crc);
    assert!(matches!(last_entry(&after), Err(WalError::Damaged { .. })));
}
