//! Documented rules that need a particular situation, and that clients would not notice being broken.

use std::time::Duration;

use restante_proto::limits::{HTTP_BODY_TIMEOUT, HTTP_HEAD_TIMEOUT};
use restante_runtime::{self as runtime, Host};
use restante_sim::history::Observation;
use restante_sim::run::Outcome;
use restante_sim::scenario::ClientContext;
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use crate::support::{Fallible, Scripted, passes, passes_with};

const LIGHT_LOAD: &str = "clients 2\noperations 40\ntick 5ms";

/// Whether the operator completed the task that is described as `task`.
fn is_done(outcome: &Outcome, task: &str) -> bool {
    let finished = outcome.history.entries.iter().find_map(|entry| match &entry.observation {
        Observation::AdminFinished { what, how } if what == task => Some(how == "done"),
        _ => None,
    });
    finished.unwrap_or_else(|| panic!("the operator never finished `{task}`"))
}

#[test]
fn drain_is_rejected_while_no_other_server_can_take_over() {
    let faults = "at 500ms for 5s drain a\nat 1s for 4s crash b\nat 3s for 1500ms drain c";
    let outcome = passes(&format!("{LIGHT_LOAD}\nduration 5s\n{faults}"));
    assert!(is_done(&outcome, "drain a"));
    assert!(!is_done(&outcome, "drain c"), "a is drained and b is down");
    assert_eq!(outcome.coverage.hits("DrainedLeaderServes"), 0, "c was drained nevertheless");
}

#[test]
fn leadership_is_not_transferred_to_an_unreachable_server() {
    let faults = "at 500ms for 1s transfer a\nat 1500ms for 3s crash b";
    let elections = |more: &str| {
        let outcome = passes(&format!("{LIGHT_LOAD}\nduration 4500ms\n{faults}\n{more}"));
        outcome.coverage.hits("LeaderElected")
    };
    assert_eq!(elections("at 3500ms for 500ms transfer b"), elections(""), "the leader must not step down");
}

/// Nothing else reads the checkpoint here: all payloads are in memory.
#[test]
fn scrub_finds_damage_in_an_unused_checkpoint() {
    let flips: String = (0..8).map(|n| format!("at {}ms for 1ms flip b checkpoint\n", 2000 + n)).collect();
    let outcome = passes(&format!("{LIGHT_LOAD}\nsegment-bytes 131072\nscrub-ms 1000\nduration 4s\n{flips}"));
    assert_eq!(outcome.coverage.hits("CheckpointDamageFoundOnRead"), 0);
    assert_eq!(outcome.coverage.hits("DataQuarantined"), 1);
}

/// Both servers wait for `a` to return, and then each could count the other as healthy. The quarantine checker verifies
/// that they take turns.
#[test]
fn damaged_majority_quarantines_one_server_at_a_time() {
    let faults = "at 1s for 2s crash a\nat 1500ms for 1ms flip b identity\nat 1500ms for 1ms flip c identity";
    let outcome = passes(&format!("{LIGHT_LOAD}\nsegment-bytes 131072\nscrub-ms 1000\nduration 9s\n{faults}"));
    assert_eq!(outcome.coverage.hits("DataQuarantined"), 2);
}

async fn leave_requests_unfinished(ClientContext { host, .. }: ClientContext) -> Fallible {
    runtime::sleep(Duration::from_secs(1)).await;
    let head = "POST /v1/clients HTTP/1.1\r\nhost: a:8080\r\ncontent-type: application/json\r\n";
    let body = format!("{head}content-length: 100\r\n\r\n{{");
    let head = is_closed(&host, head, HTTP_HEAD_TIMEOUT);
    let body = is_closed(&host, &body, HTTP_BODY_TIMEOUT);
    futures::future::try_join(head, body).await?;
    Ok(())
}

/// Sends the start of a request, and fails unless the server closes the connection once `limit` has passed.
async fn is_closed(host: &Host, request: &str, limit: Duration) -> Result<(), String> {
    let mut connection = host.network.connect("a:8080").await.map_err(|error| error.to_string())?;
    connection.writer.write_all(request.as_bytes()).await.map_err(|error| error.to_string())?;
    connection.writer.flush().await.map_err(|error| error.to_string())?;
    let mut response = Vec::new();
    let closed = runtime::timeout(limit + Duration::from_secs(3), connection.reader.read_to_end(&mut response)).await;
    closed.map(drop).map_err(|_| format!("the server still waits for the rest of {request:?} after {limit:?}"))
}

#[test]
fn unfinished_http_requests_time_out() {
    passes_with(&Scripted(leave_requests_unfinished), "servers a\nclients 1\ntick 10ms\nduration 35s");
}
