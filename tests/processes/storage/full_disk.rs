//! All servers run out of disk space at once.

use std::time::Duration;

use restante_client::{AbortReason, Client, ClientSettings, SendError};
use restante_proto::request::command::{self, Command, Headers};
use restante_proto::wire::client::{Reply, SendFailure};
use restante_proto::{ErrorCode, Offset, Sequence};
use serde_json::json;

use crate::http::api::message;
use crate::support::http::{ask, call, expect_status, limit_hits};
use crate::support::raw::Raw;
use crate::support::traffic::{client, name, within};
use crate::support::{Cluster, problems, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn full_disk_rejects_sends_serves_reads_and_loses_nothing() {
    // Use the smallest WAL, so that its preallocated space fills quickly.
    let sizes = ["--segment", "16MiB", "--checkpoint-interval-bytes", "32MiB"];
    let mut cluster = Cluster::prepare(3).with_arguments(&sizes);
    cluster.start_all();
    cluster.wait_for_leader();
    let good = client(&cluster.addresses(), None).await;
    for who in ["alice", "bob", "carol", "dave"] {
        good.register(&name(who)).await.unwrap();
    }
    let producer = good.open_producer(&name("alice")).await.unwrap();
    for n in 0..20 {
        producer.send(&name("bob"), format!("{n}")).await.unwrap().await.unwrap();
    }
    // An impossible reserve makes every disk count as full. The remaining WAL space is kept for commands that free
    // space.
    cluster.kill_all();
    cluster.set_arguments(&[&sizes[..], &["--disk-reserve", "100000000GiB"]].concat());
    cluster.start_all();
    cluster.wait_for_leader();
    let all_full = |status: &serde_json::Value| {
        ["a", "b", "c"].iter().all(|name| problems(status).contains(&format!("the disk of {name} is full")))
    };
    cluster.wait_until("full disks, and a leader", |status| all_full(status) && !status["leader"].is_null());
    // Load balancers must keep routing, or consumers could not free the space.
    for address in cluster.addresses() {
        wait_for("a server that serves", || {
            (ask(&address, "GET", "/health/serving", None).status == 200).then_some(())
        });
        assert_eq!(ask(&address, "GET", "/health/ready", None).status, 503);
    }
    cluster.wait_until("the verdict", |status| {
        status["health"] == "unavailable" && status["headline"].as_str().is_some_and(|text| text.contains("disk space"))
    });
    wait_for("the full disk to be logged", || cluster.log(0).contains("event=disk_full").then_some(()));
    let filler = good.open_producer(&name("carol")).await.unwrap();
    let mut filling = Vec::new();
    let dave = name("dave");
    for n in 0..20 {
        filling.push(filler.send(&dave, vec![n; 60_000]).await.unwrap());
    }

    let server = cluster.wait_for_leader();
    let mut raw = wait_for("a server that serves", || {
        let mut raw = Raw::silent(&cluster.address(server));
        raw.handshake().then_some(raw)
    });
    let raw_producer = raw.open_producer("alice");
    let content = command::encode_content(&Headers::new(), b"refused");
    let send = Command::Send { producer: raw_producer, sequence: Sequence(1), confirmed: Sequence(0), to: "bob" };
    let reason = raw.answer("a rejection", &send, &content, |reply| match reply {
        Reply::SendFailed { reason, .. } => Some(reason.clone()),
        _ => None,
    });
    assert_eq!(reason, SendFailure::Unavailable(ErrorCode::DiskFull));
    // The client keeps retrying, and reports the server's error when the send times out.
    let mut settings = ClientSettings::new(cluster.addresses());
    settings.send_timeout = Some(Duration::from_secs(2));
    let client = Client::connect_with(settings).await.unwrap();
    let timed = client.open_producer(&name("alice")).await.unwrap();
    let pending = timed.send(&name("bob"), "waits").await.unwrap();
    let Err(SendError::Unknown(AbortReason::TimedOut { last_error, .. })) = within("the send timeout", pending).await
    else {
        panic!("the send did not time out")
    };
    assert!(last_error.contains("disk is full"), "{last_error}");

    // Stored messages can still be consumed and acked.
    let mut consumer = client.consume(&name("bob"), 100).await.unwrap();
    for n in 0..10 {
        let delivery = within("a delivery", consumer.next()).await.unwrap().unwrap();
        assert_eq!(&delivery.payload[..], format!("{n}").as_bytes());
        consumer.ack_up_to(delivery.offset);
    }
    consumer.flush().await.unwrap();
    assert_eq!(client.clients().await.unwrap().len(), 4);
    let address = cluster.address(server);
    tokio::task::spawn_blocking(move || {
        assert!(limit_hits(&address, "disk_reserve") > 0);
        expect_status(&call(&address, "GET", "/clients/dave/inbox", None), 200);
        expect_status(&call(&address, "POST", "/clients/alice/inbox/consumer", Some(json!({}))), 200);
        let rejected = call(&address, "POST", "/messages", message("alice", "bob", "x"));
        assert_eq!(expect_status(&rejected, 503)["code"], "disk_full");
    })
    .await
    .unwrap();

    // Once space is available, the pending sends succeed without loss or duplicates.
    cluster.kill_all();
    cluster.set_arguments(&sizes);
    cluster.start_all();
    for (ack, offset) in filling.into_iter().zip(1..) {
        assert_eq!(within("a ack", ack).await.unwrap().offset, Offset(offset));
    }
    let ack = within("a ack", producer.send(&name("bob"), "after").await.unwrap()).await.unwrap();
    // There is no ordering between two producers.
    assert!([21, 22].contains(&ack.offset.0), "{ack:?}");
    consumer.close().await.unwrap();
    let mut consumer = client.consume(&name("bob"), 100).await.unwrap();
    let mut payloads = Vec::new();
    while payloads.len() < 12 {
        let delivery = within("a delivery", consumer.next()).await.unwrap().unwrap();
        payloads.push(String::from_utf8(delivery.payload.to_vec()).unwrap());
    }
    let late = payloads.split_off(10);
    let expected: Vec<String> = (10..20).map(|n| n.to_string()).collect();
    assert_eq!(payloads, expected);
    assert!(late == ["waits", "after"] || late == ["after", "waits"], "{late:?}");
    cluster.wait_until_equal();
}
