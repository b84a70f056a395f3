//! Runs random operations with random crashes. Recovery must yield a prefix of the operations that includes every acked
//! one.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use parking_lot::Mutex;

use super::*;
use crate::MetaKey;
use crate::testing::{FaultDisk, Faults, SplitMix64};

const SEGMENT: u64 = 8 << 10;

#[derive(Debug, Clone)]
enum Op {
    Append(Vec<WalEntry>),
    Truncate(u64),
    PurgeBelow(u64),
    Put(MetaKey, Bytes),
}

/// The expected contents of the WAL.
#[derive(Debug, Clone, Default, PartialEq)]
struct Model {
    entries: BTreeMap<u64, WalEntry>,
    floor: u64,
    meta: BTreeMap<u8, Bytes>,
}

impl Model {
    fn apply(&mut self, op: &Op) {
        match op {
            Op::Append(entries) => self.entries.extend(entries.iter().map(|entry| (entry.index, entry.clone()))),
            Op::Truncate(next) => drop(self.entries.split_off(next)),
            Op::PurgeBelow(floor) => {
                self.floor = self.floor.max(*floor);
                self.entries = self.entries.split_off(&self.floor);
            }
            Op::Put(key, value) => drop(self.meta.insert(*key as u8, value.clone())),
        }
    }

    fn next(&self) -> u64 {
        self.entries.last_key_value().map_or(self.floor, |(last, _)| last + 1)
    }

    async fn of(log: &Wal) -> Result<Self, String> {
        let entries = all(log).await.map_err(|error| error.to_string())?;
        let meta = [MetaKey::Vote, MetaKey::Purged];
        Ok(Self {
            entries: entries.into_iter().map(|entry| (entry.index, entry)).collect(),
            floor: log.purged_below(),
            meta: meta.into_iter().filter_map(|key| Some((key as u8, log.get(key)?))).collect(),
        })
    }
}

/// The operations queued since the last restart, and how many were acked.
#[derive(Default)]
struct History {
    before: Model,
    ops: Vec<Op>,
    acked: Arc<Mutex<usize>>,
    committed: u64,
}

impl History {
    fn queued(&mut self, op: Op) -> usize {
        self.ops.push(op);
        self.ops.len()
    }

    /// Checks that `found` equals the model after some prefix that includes every acked operation.
    fn check(&mut self, found: Model, committed: Option<Bytes>) -> Result<(), String> {
        let acked = *self.acked.lock();
        let mut model = self.before.clone();
        for op in &self.ops[..acked] {
            model.apply(op);
        }
        let mut rest: VecDeque<&Op> = self.ops[acked..].iter().collect();
        while model != found {
            match rest.pop_front() {
                Some(op) => model.apply(op),
                None => {
                    return Err(format!(
                        "{} operations, {acked} acked; recovered entries {:?} with floor {} match no prefix",
                        self.ops.len(),
                        found.entries.keys().collect::<Vec<_>>(),
                        found.floor,
                    ));
                }
            }
        }
        if let Some(bytes) = committed {
            let value = u64::from_le_bytes(bytes[..].try_into().map_err(|_| "a short value")?);
            if value > self.committed {
                return Err(format!("committed {value} was never set"));
            }
        }
        self.before = found;
        self.ops = Vec::new();
        *self.acked.lock() = 0;
        Ok(())
    }
}

/// Simulates one process: opens and checks the WAL, then runs random operations until done or crashed.
async fn run_process(disk: &FaultDisk, rng: &mut SplitMix64, history: &mut History) -> Result<(), String> {
    let log = match open(disk, SEGMENT).await {
        Ok(log) => log,
        Err(WalError::Io(_)) if disk.is_dead() => return Ok(()),
        Err(error) => return Err(error.to_string()),
    };
    match Model::of(&log).await {
        Ok(found) => history.check(found, log.get(MetaKey::Committed))?,
        Err(_) if disk.is_dead() => return Ok(()),
        Err(error) => return Err(error),
    }
    let mut model = history.before.clone();
    for _ in 0..rng.below(60) {
        let ok = step(&log, rng, history, &mut model).await?;
        if !ok {
            break;
        }
    }
    Ok(())
}

/// Runs one random operation. Returns `false` if the process has crashed.
async fn step(log: &Wal, rng: &mut SplitMix64, history: &mut History, model: &mut Model) -> Result<bool, String> {
    let next = model.next();
    let op = match rng.below(20) {
        0..10 => {
            let size = [0, 40, 400, 3000][rng.below(4) as usize] + if rng.below(60) == 0 { 12_000 } else { 0 };
            let stamp = rng.next().to_le_bytes().to_vec();
            let entries = (next..=next + rng.below(4)).map(|index| {
                let mut entry = entry(index, size);
                entry.head = stamp.clone().into();
                entry
            });
            Op::Append(entries.collect())
        }
        10 if !model.entries.is_empty() => Op::Truncate(next - rng.below(model.entries.len().min(6) as u64 + 1)),
        11 if !model.entries.is_empty() => Op::PurgeBelow((next - rng.below(model.entries.len() as u64 + 1)).max(1)),
        12 if rng.below(8) == 0 => Op::PurgeBelow(next + 1 + rng.below(5)),
        13 | 14 => Op::Put(MetaKey::Vote, rng.next().to_le_bytes().to_vec().into()),
        15 => Op::Put(MetaKey::Purged, vec![7; rng.below(700) as usize].into()),
        16 => {
            history.committed += 1;
            return Ok(log.put_lazy(MetaKey::Committed, history.committed.to_le_bytes().to_vec().into()).is_ok());
        }
        17 => {
            // Every entry is readable immediately, whether or not it is durable.
            return match log.read(0..u64::MAX, u64::MAX).await {
                Ok(found) if found.iter().eq(model.entries.values()) => Ok(true),
                Ok(found) => Err(format!("read {} entries of {}", found.len(), model.entries.len())),
                Err(_) => Ok(false),
            };
        }
        _ => {
            tokio::task::yield_now().await;
            return Ok(true);
        }
    };
    let position = history.queued(op.clone());
    model.apply(&op);
    let acked = history.acked.clone();
    let done = match op {
        Op::Append(entries) => {
            log.append(
                entries,
                Box::new(move |result| {
                    if result.is_ok() {
                        let mut acked = acked.lock();
                        assert!(*acked < position, "{position} is acknowledged after {acked}");
                        *acked = position;
                    }
                }),
            );
            return Ok(log.poisoned().is_none());
        }
        Op::Truncate(next) => log.truncate_after(next.checked_sub(1)).await,
        Op::PurgeBelow(floor) => log.purge(floor - 1).await,
        Op::Put(key, value) => log.put(key, value).await,
    };
    if done.is_ok() {
        *acked.lock() = position;
    }
    Ok(done.is_ok())
}

/// Runs `restarts` processes in turn on one disk.
fn run_with_restarts(seed: u64, restarts: u64, faults: &Faults) -> Result<(), String> {
    TestRuntime::install(seed);
    let mut rng = SplitMix64(seed ^ 0xabcd);
    let mut disk = FaultDisk::new();
    disk.faults(|current| *current = faults.clone());
    let mut history = History::default();
    for life in 0..restarts {
        if rng.below(5) > 0 {
            let scale = 3 + rng.below(6);
            let after = rng.below(1 << scale);
            disk.faults(|faults| faults.crash_after = Some(after));
        }
        run(run_process(&disk, &mut rng, &mut history))
            .map_err(|error| format!("seed {seed}, life {life}: {error}"))?;
        disk = if rng.below(4) == 0 { disk.kill() } else { disk.crash(&mut rng) };
    }
    Ok(())
}

#[test]
fn acked_writes_survive_random_crashes() {
    // Seed 256 kills the process after zeroing a spare's torn batch and before the sync.
    for seed in (0..10).chain([256]) {
        run_with_restarts(seed, 60, &Faults::default()).unwrap();
    }
}

#[test]
#[ignore = "slow; run by tests/slow"]
fn acked_writes_survive_many_random_crashes() {
    (10..100).for_each(|seed| run_with_restarts(seed, 60, &Faults::default()).unwrap());
}

#[test]
fn missing_syncs_are_detected() {
    let caught = |faults: Faults| (0..20).filter(|&seed| run_with_restarts(seed, 60, &faults).is_err()).count();
    assert_eq!(caught(Faults { no_sync: true, ..Faults::default() }), 20, "seeds that detect missing file syncs");
    assert_eq!(
        caught(Faults { no_directory_sync: true, ..Faults::default() }),
        20,
        "seeds that detect missing directory syncs"
    );
}

#[test]
fn last_removable_entry_ends_a_segment_of_an_earlier_run() {
    TestRuntime::install(5);
    let disk = FaultDisk::new();
    run(async {
        let log = open(&disk, SEGMENT).await.unwrap();
        for index in 1..=40 {
            append(&log, vec![entry(index, 1500)]).await.unwrap();
        }
    });
    run(async {
        let log = open(&disk.kill(), SEGMENT).await.unwrap();
        let last = log.last_removable(40, 0).unwrap();
        assert_eq!(log.last_removable(last, 0), Some(last));
        assert!(log.last_removable(last - 1, 0) < Some(last - 1), "only whole segments count");
        assert!(log.last_removable(40, SEGMENT) < Some(last));
        assert_eq!(log.last_removable(40, u64::MAX), None);
        let before = log.bytes_on_disk();
        log.purge(last).await.unwrap();
        assert!(log.bytes_on_disk() < before && log.last_removable(40, 0).is_none());
    });
}
