//! Clients whose addresses lead to more than one cluster.

use std::fs;

use restante_client::Client;
use serde_json::Value;

use crate::support::http::{ask, request};
use crate::support::process::{self, Logged, Process};
use crate::support::queues::drain;
use crate::support::traffic::{client, within};
use crate::support::wait::eventually;
use crate::support::{Cluster, problems, restante, run, wait_for};

async fn cluster_of(client: &Client) -> Option<String> {
    Some(client.admin().status().await.ok()?.cluster?.to_string())
}

#[tokio::test(flavor = "multi_thread")]
async fn clients_avoid_a_server_that_has_formed_a_cluster_of_its_own() {
    let mut cluster = Cluster::start(3);
    let id = cluster.wait_until_equal()["cluster"].as_str().unwrap().to_owned();
    cluster.run(&["queue", "create", "jobs"]).ok();
    // After c, this client tries a.
    let running = client(&cluster.addresses(), cluster.name(2).parse().ok()).await;

    let address = cluster.address(0);
    cluster.kill(0);
    let mut command = process::serve(restante());
    command.args(["--listen", &address, "--data"]).arg(cluster.directory().join("empty"));
    let _alone = Process::start(&mut command, Logged::Both, cluster.directory().join("alone.log"));
    wait_for("the single server to report the other cluster", || {
        let status: Value =
            serde_json::from_str(&cluster.run(&["status", "--json", "--servers", &address]).stdout).ok()?;
        (status["leader"] == "a" && problems(&status).contains(&format!("a member of cluster {id}"))).then_some(())
    });

    // Only the real cluster has the queue.
    cluster.run(&["queue", "send", "jobs", "from a new client"]).ok();
    cluster.kill(2);
    cluster.start_server(2);
    within("a send", running.queue("jobs").send("from a running client")).await.unwrap();
    assert_eq!(cluster_of(&running).await.as_ref(), Some(&id));

    assert_eq!(ask(&address, "GET", "/health/live", None).header("restante-claimed-by"), Some(id.as_str()));
    let expecting = |address: &str| request(address, "PUT", "/v1/queues/other", &[("Restante-Cluster", &id)], None);
    assert_eq!(expecting(&address).expect_status(421)["code"], "wrong_cluster");
    assert_eq!(ask(&address, "GET", "/v1/queues/other", None).status, 404);
    assert_eq!(expecting(&cluster.address(1)).header("restante-cluster"), Some(id.as_str()));
}

#[tokio::test(flavor = "multi_thread")]
async fn client_follows_a_restore() {
    let mut cluster = Cluster::start(1);
    cluster.run(&["queue", "create", "jobs"]).ok();
    let client = client(&cluster.addresses(), None).await;
    let queue = client.queue("jobs");
    queue.send("backed up").await.unwrap();
    let file = cluster.directory().join("backup").display().to_string();
    cluster.run(&["backup", &file]).ok();
    queue.send("lost").await.unwrap();
    let old = cluster_of(&client).await;

    cluster.kill(0);
    fs::remove_dir_all(cluster.data(0)).unwrap();
    run(restante().args(["restore", &file, "--data"]).arg(cluster.data(0))).ok();
    cluster.start_server(0);
    eventually("the restored cluster", async || cluster_of(&client).await.is_some_and(|id| Some(id) != old)).await;
    queue.send("afterwards").await.unwrap();
    assert_eq!(drain(&queue).await, ["backed up", "afterwards"]);
}
