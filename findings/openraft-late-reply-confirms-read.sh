#!/usr/bin/env bash
# openraft 0.10.0-alpha.37: with pipelined appends, a leader confirms a ReadIndex read although no follower has answered
# any request that was sent after the read began. Replies are matched by log id, so the late reply to an append also
# counts for the empty append that announces its commit. With one append at a time, the read is not confirmed.
#
# Output seen:
#   pipeline depth 1: not confirmed; pipeline depth 8: confirmed
set -euo pipefail

expected="pipeline depth 1: not confirmed; pipeline depth 8: confirmed"

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
mkdir src

cat >Cargo.toml <<'END'
[package]
name = "finding"
edition = "2024"

[dependencies]
futures = "=0.3.31"
openraft = "=0.10.0-alpha.37"
openraft-macros = "=0.10.0-alpha.37"
openraft-memstore = "=0.10.0-alpha.37"
openraft-rt = "=0.10.0-alpha.37"
openraft-rt-tokio = "=0.10.0-alpha.37"
tokio = { version = "1", features = ["macros", "rt", "test-util"] }

[profile.dev]
debug = false
END

cat >src/main.rs <<'END'
use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt};
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, v2::RaftNetworkV2};
use openraft::raft::*;
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{Config, RaftNetworkFactory, ReadPolicy};
use openraft_memstore::{ClientRequest, TypeConfig as C};
use tokio::time::{Instant, sleep, sleep_until, timeout};

const WRITE_AT: Duration = Duration::from_millis(1000);
const READ_AT: Duration = Duration::from_millis(1010);

/// Answers at once before the write, late between the write and the read, and not at all from the read on.
#[derive(Clone, Copy)]
struct Follower {
    id: u64,
    start: Instant,
    depth: usize,
}

impl Follower {
    async fn delay(self) {
        if self.start.elapsed() >= READ_AT {
            std::future::pending().await
        } else if self.start.elapsed() >= WRITE_AT {
            sleep(Duration::from_millis(20 * self.id)).await
        }
    }
}

impl RaftNetworkFactory<C> for Follower {
    type Network = Self;

    async fn new_client(&mut self, id: u64, _: &()) -> Self {
        Self { id, ..*self }
    }
}

type Rpc<T> = Result<T, RPCError<C>>;

impl RaftNetworkV2<C> for Follower {
    type SnapshotData = std::io::Cursor<Vec<u8>>;

    async fn append_entries(&mut self, _: AppendEntriesRequest<C>, _: RPCOption) -> Rpc<AppendEntriesResponse<C>> {
        self.delay().await;
        Ok(AppendEntriesResponse::Success)
    }

    fn stream_append<'s, S>(&'s mut self, input: S, _: RPCOption) -> BoxFuture<'s, Rpc<BoxStream<'s, Rpc<StreamAppendResult<C>>>>>
    where
        S: Stream<Item = AppendEntriesRequest<C>> + Send + Unpin + 'static,
    {
        let this = *self;
        let replies = input.map(move |append| async move {
            this.delay().await;
            Ok(Ok(append.entries.last().map(|entry| entry.log_id).or(append.prev_log_id)))
        });
        Box::pin(async move { Ok(replies.buffered(this.depth).boxed()) })
    }

    async fn vote(&mut self, request: VoteRequest<C>, _: RPCOption) -> Rpc<VoteResponse<C>> {
        Ok(VoteResponse::new(request.vote, None, true))
    }

    async fn full_snapshot(
        &mut self,
        _: VoteOf<C>,
        _: SnapshotOf<C, Self::SnapshotData>,
        _: impl Future<Output = ReplicationClosed> + Send + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<C>, StreamingError<C>> {
        unreachable!("the log is short")
    }
}

async fn read(depth: usize) -> String {
    let config = Config { heartbeat_interval: 700, election_timeout_min: 5000, election_timeout_max: 6000, ..Config::default() };
    let ((log, state), start) = (openraft_memstore::new_mem_store(), Instant::now());
    let raft = Raft::new(0, Arc::new(config), Follower { id: 0, start, depth }, log, state).await.unwrap();
    raft.initialize(BTreeSet::from([0, 1, 2])).await.unwrap();
    sleep_until(start + WRITE_AT).await;
    let write = raft.client_write(ClientRequest { client: "a".into(), serial: 1, status: "b".into() });
    let read = async {
        sleep_until(start + READ_AT).await;
        timeout(Duration::from_secs(1), raft.get_read_linearizer(ReadPolicy::ReadIndex)).await
    };
    let (written, read) = tokio::join!(write, read);
    written.unwrap();
    format!("pipeline depth {depth}: {}", if matches!(read, Ok(Ok(_))) { "confirmed" } else { "not confirmed" })
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() {
    println!("{}; {}", read(1).await, read(8).await);
}
END

seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
