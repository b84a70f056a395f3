//! WAL tests, on a fault-injecting disk and on a real one.

mod crashes;
mod damage;
mod faults;
mod real;
mod reuse;

use std::future::Future;
use std::io;
use std::sync::Arc;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::{Wal, WalEntry, WalError, WalSettings};
use crate::testing::{FaultDisk, TestRuntime};

fn settings(segment_bytes: u64) -> WalSettings {
    WalSettings { segment_bytes, cache_bytes: 4096, shard: 0, reserve_bytes: 0 }
}

fn run<T>(future: impl Future<Output = T>) -> T {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_time().start_paused(true).build();
    runtime.unwrap().block_on(future)
}

async fn open(disk: &FaultDisk, segment_bytes: u64) -> Result<Wal, WalError> {
    Wal::open(Arc::new(disk.clone()), settings(segment_bytes)).await
}

fn entry(index: u64, bytes: usize) -> WalEntry {
    let body: Vec<u8> = (0..bytes).map(|i| (index as usize * 31 + i * 7) as u8).collect();
    WalEntry { index, head: Bytes::from(index.to_le_bytes().to_vec()), body: body.into() }
}

async fn append(log: &Wal, entries: Vec<WalEntry>) -> io::Result<()> {
    let (sender, receiver) = oneshot::channel();
    log.append(entries, Box::new(move |result| drop(sender.send(result))));
    receiver.await.unwrap()
}

async fn all(log: &Wal) -> io::Result<Vec<WalEntry>> {
    log.read(0..u64::MAX, u64::MAX).await
}
