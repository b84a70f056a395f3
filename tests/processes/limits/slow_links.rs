//! Jobs whose message and result each take longer to transfer than their lease lasts, and clients that are far from their servers.

use std::process::Stdio;
use std::time::Duration;

use serde_json::{Value, json};

use crate::cli::queues::Background;
use crate::http::api::Api;
use crate::http::inbox::{next_frame, send_frame, socket};
use crate::http::queues::with_queue;
use crate::security::tls::cluster::SecureCluster;
use crate::support::{Cluster, forwarder, restante, wait_for};

const JOB_BYTES: usize = 250_000;

/// Starts a server with one job of a single attempt. Returns its API, and an address at which 250 kB take four seconds.
fn with_job(bytes: usize) -> (Cluster, Api, String) {
    let (cluster, api) = with_queue(json!({ "lease_ms": 2000, "max_attempts": 1, "result_ttl_ms": 3_600_000 }));
    let messages = [json!({ "to": { "queue": "jobs" }, "payload": "x".repeat(bytes) })];
    api.post("/messages/batch", json!({ "messages": messages }), 200);
    let slow = forwarder::slow(cluster.addresses(), JOB_BYTES as u32 / 4);
    (cluster, api, slow)
}

fn counters(api: &Api) -> Value {
    api.get("/queues/jobs")["stats"]["counters"].take()
}

#[test]
fn poller_completes_its_job() {
    let (_cluster, _, slow) = with_job(JOB_BYTES);
    let slow = Api(slow);
    let job = slow.post("/queues/jobs/receive", json!({}), 200)["messages"][0].take();
    slow.post(&format!("/leases/{}/ack", job["lease"].as_str().unwrap()), json!({ "result": job["payload"] }), 200);
}

#[test]
fn websocket_consumer_completes_its_job() {
    let (_cluster, api, slow) = with_job(JOB_BYTES);
    let mut worker = socket(&slow, "/queues/jobs/socket?request_id=a");
    let job = next_frame(&mut worker, "leased").unwrap()["messages"][0].take();
    let settlements = [json!({ "from": 1, "action": "ack", "result": job["payload"] })];
    send_frame(&mut worker, &json!({ "type": "settle", "settlements": settlements }));
    next_frame(&mut worker, "settled").unwrap();
    assert_eq!(counters(&api)["acked"], 1);
}

#[test]
fn native_worker_completes_its_job() {
    let (_cluster, api, slow) = with_job(JOB_BYTES);
    let worker = restante().args(["work", "jobs", "--servers", &slow, "--", "cat"]).stdout(Stdio::null()).spawn();
    let _worker = Background(worker.unwrap());
    wait_for("the job to complete", || (counters(&api)["acked"] == 1).then_some(()));
}

#[test]
fn renewals_end_when_the_job_has_arrived() {
    let (_cluster, api, _) = with_job(20_000);
    let mut worker = socket(&api.0, "/queues/jobs/socket?request_id=a&lease_ms=200");
    assert_eq!(next_frame(&mut worker, "lost").unwrap()["status"], "expired");
    send_frame(&mut worker, &json!({ "type": "detach" }));
    next_frame(&mut worker, "detached").unwrap();
    api.post("/queues/jobs/receive?wait=20", json!({ "lease_ms": 200 }), 200);
    wait_for("the lease to expire", || (counters(&api)["dead_lettered"] == 1).then_some(()));
}

#[test]
fn default_timeouts_allow_a_round_trip_of_one_and_a_half_seconds_with_tls() {
    let cluster = SecureCluster::start(1, "");
    cluster.run("queue create jobs").ok();
    let distant = forwarder::distant(cluster.addresses["a"].clone(), Duration::from_millis(1500));
    let access = format!("--servers {distant} --ca restante-cluster/server-ca.pem");
    std::thread::scope(|scope| {
        for line in ["status", "send --queue jobs hello"] {
            let mut command = cluster.command(&format!("{line} {access}"));
            command.env("RESTANTE_TOKEN", cluster.admin_token());
            scope.spawn(move || crate::support::run(&mut command).ok());
        }
    });
}
