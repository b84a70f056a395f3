//! WAL append latency and throughput. Results depend mostly on the disk that holds the temporary directory.
//!
//! `one_at_a_time` measures a write, its sync and the two thread handoffs. `pipelined` keeps 64 entries in flight.
//! `raw_write_and_sync` is the baseline without the WAL.

use std::sync::Arc;

use bytes::Bytes;
use divan::Bencher;
use divan::counter::{BytesCount, ItemsCount};
use restante_runtime::{Disk, OpenMode, RealDisk};
use restante_storage::{Wal, WalEntry, WalSettings};
use tokio::sync::oneshot;

const ENTRIES: u64 = 64;

fn main() {
    divan::main();
}

struct Fixture {
    runtime: tokio::runtime::Runtime,
    log: Wal,
    next: u64,
    _directory: tempfile::TempDir,
}

fn fixture() -> Fixture {
    let Ok(directory) = tempfile::tempdir() else { panic!("no temporary directory") };
    let Ok(runtime) = tokio::runtime::Builder::new_current_thread().enable_all().build() else { panic!("no runtime") };
    let disk: Arc<dyn Disk> = match RealDisk::new(directory.path()) {
        Ok(disk) => Arc::new(disk),
        Err(error) => panic!("{error}"),
    };
    let settings = WalSettings { segment_bytes: 16 << 20, cache_bytes: 1 << 20, shard: 0, reserve_bytes: 0 };
    match runtime.block_on(Wal::open(disk, settings)) {
        Ok(log) => Fixture { runtime, log, next: 1, _directory: directory },
        Err(error) => panic!("{error}"),
    }
}

impl Fixture {
    fn append(&mut self, bytes: usize) -> oneshot::Receiver<bool> {
        let (sender, done) = oneshot::channel();
        let entry = WalEntry { index: self.next, head: Bytes::new(), body: Bytes::from(vec![7; bytes]) };
        self.next += 1;
        self.log.append(vec![entry], Box::new(move |result| sender.send(result.is_ok()).unwrap_or_default()));
        done
    }
}

#[divan::bench(args = [256, 65_536], sample_count = 200)]
fn one_at_a_time(bencher: Bencher<'_, '_>, bytes: usize) {
    let mut fixture = fixture();
    bencher.counter(BytesCount::new(bytes)).bench_local(|| {
        let done = fixture.append(bytes);
        assert_eq!(fixture.runtime.block_on(done), Ok(true));
    });
}

#[divan::bench(args = [256, 65_536], sample_count = 50)]
fn pipelined(bencher: Bencher<'_, '_>, bytes: usize) {
    let mut fixture = fixture();
    bencher.counter(ItemsCount::new(ENTRIES)).bench_local(|| {
        let pending: Vec<_> = (0..ENTRIES).map(|_| fixture.append(bytes)).collect();
        fixture.runtime.block_on(async {
            for done in pending {
                assert_eq!(done.await, Ok(true));
            }
        });
    });
}

#[divan::bench(args = [512, 65_536], sample_count = 200)]
fn raw_write_and_sync(bencher: Bencher<'_, '_>, bytes: usize) {
    let Ok(directory) = tempfile::tempdir() else { panic!("no temporary directory") };
    let opened = RealDisk::new(directory.path()).and_then(|disk| disk.open("file", OpenMode::Create));
    let file = match opened {
        Ok(file) => file,
        Err(error) => panic!("{error}"),
    };
    let written = file.write_at(0, &vec![0; 16 << 20]).and_then(|()| file.sync());
    assert!(written.is_ok(), "{written:?}");
    let piece = vec![7; bytes];
    let mut at = 0;
    bencher.counter(BytesCount::new(bytes)).bench_local(|| {
        at = (at + bytes as u64) % (8 << 20);
        file.write_at(at, &piece).and_then(|()| file.sync())
    });
}
