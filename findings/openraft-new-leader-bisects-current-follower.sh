#!/usr/bin/env bash
# openraft 0.10.0-alpha.37: a new leader finds each follower's position by bisecting the whole log, even if that follower
# lacks nothing and rejects no append. It sends old entries one request at a time, and commits nothing meanwhile, so a
# failover takes more round trips the longer the log is. The Raft paper starts at the end of the log, which takes one.
#
# Output seen, in round trips from the election to the first commit:
#   10 entries: 2; 1000 entries: 7; 4000 entries: 9
set -euo pipefail

expected="10 entries: 2; 1000 entries: 7; 4000 entries: 9"

directory=$(mktemp -d)
trap 'rm -rf "$directory"' EXIT
cd "$directory"
mkdir src

cat >Cargo.toml <<'END'
[package]
name = "finding"
edition = "2024"

[dependencies]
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

use openraft::errors::{RPCError, ReplicationClosed, StreamingError};
use openraft::network::{RPCOption, v2::RaftNetworkV2};
use openraft::raft::*;
use openraft::type_config::alias::{SnapshotOf, VoteOf};
use openraft::{Config, RaftNetworkFactory, ServerState, SnapshotPolicy};
use openraft_memstore::{ClientRequest, TypeConfig as C};
use tokio::time::{Instant, sleep};

const ROUND_TRIP: Duration = Duration::from_millis(100);

/// Grants every vote at once, and accepts every append after a round trip.
struct Follower;

impl RaftNetworkFactory<C> for Follower {
    type Network = Self;

    async fn new_client(&mut self, _: u64, _: &()) -> Self {
        Self
    }
}

type Rpc<T> = Result<T, RPCError<C>>;

impl RaftNetworkV2<C> for Follower {
    type SnapshotData = std::io::Cursor<Vec<u8>>;

    async fn append_entries(&mut self, _: AppendEntriesRequest<C>, _: RPCOption) -> Rpc<AppendEntriesResponse<C>> {
        sleep(ROUND_TRIP).await;
        Ok(AppendEntriesResponse::Success)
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
        unreachable!("the log is never purged")
    }
}

async fn failover(entries: u64) -> String {
    let config = Config {
        heartbeat_interval: 700,
        election_timeout_min: 5000,
        election_timeout_max: 6000,
        snapshot_policy: SnapshotPolicy::Never,
        ..Config::default()
    };
    let (log, state) = openraft_memstore::new_mem_store();
    let raft = Raft::new(0, Arc::new(config), Follower, log, state).await.unwrap();
    raft.initialize(BTreeSet::from([0, 1, 2])).await.unwrap();
    raft.wait(None).applied_index(Some(1), "elected").await.unwrap();
    let mut last = 0;
    for serial in 0..entries {
        last = raft.client_write(ClientRequest { client: "a".into(), serial, status: "b".into() }).await.unwrap().log_id.index;
    }
    // A heartbeat of a later term makes this server a follower, so that it can be elected again.
    let vote = VoteOf::<C>::new_committed(5, 1);
    raft.append_entries(AppendEntriesRequest { vote, prev_log_id: None, entries: vec![], leader_commit: None }).await.unwrap();
    raft.wait(None).state(ServerState::Follower, "deposed").await.unwrap();
    raft.wait(None).state(ServerState::Leader, "elected again").await.unwrap();
    let elected = Instant::now();
    raft.wait(None).applied_index(Some(last + 1), "first commit").await.unwrap();
    raft.shutdown().await.unwrap();
    format!("{entries} entries: {}", elected.elapsed().as_millis() / ROUND_TRIP.as_millis())
}

#[tokio::main(flavor = "current_thread", start_paused = true)]
async fn main() {
    println!("{}; {}; {}", failover(10).await, failover(1000).await, failover(4000).await);
}
END

seen=$(cargo run --quiet)
echo "$seen"
[ "$seen" = "$expected" ] || { echo "the behaviour has changed; expected: $expected" >&2; exit 1; }
