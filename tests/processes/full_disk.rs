//! Every server's disk is full at once.

use std::time::Duration;

use restante_client::{Client, ClientSettings, Doubt, SendError};
use restante_proto::client::{Reply, SendFailure};
use restante_proto::command::{self, Command, Headers};
use restante_proto::{Number, Position, Refusal};
use serde_json::json;

use super::api::{call, is, message};
use crate::support::http::hits;
use crate::support::raw::Raw;
use crate::support::traffic::{client, name, within};
use crate::support::{Cluster, problems, wait_for};

#[tokio::test(flavor = "multi_thread")]
async fn a_full_disk_refuses_sends_serves_reads_and_loses_nothing() {
    // The smallest log there may be: it takes no long to fill what it has already.
    let sizes = ["--segment", "16MiB", "--checkpoint-log", "32MiB"];
    let mut cluster = Cluster::prepare(3).with_arguments(&sizes);
    cluster.start_all();
    cluster.wait_for_leader();
    let good = client(&cluster.addresses(), None).await;
    for who in ["alice", "bob", "carol", "dave"] {
        good.register(&name(who)).await.unwrap();
    }
    let stream = good.open_stream(&name("alice")).await.unwrap();
    for n in 0..20 {
        stream.send(&name("bob"), format!("{n}")).await.unwrap().await.unwrap();
    }
    // No disk has as much left: what the log has is all there is, and is for what makes room.
    cluster.kill_all();
    cluster.set_arguments(&[&sizes[..], &["--disk-reserve", "100000000GiB"]].concat());
    cluster.start_all();
    cluster.wait_for_leader();
    let all_full = |status: &serde_json::Value| {
        let problems = problems(status);
        let full = |who: &str| {
            problems.lines().any(|l| l.starts_with(&format!("{who} says")) && l.contains("the disk is full"))
        };
        full("a") && full("b") && full("c")
    };
    cluster.wait_until("full disks, and a leader", |status| all_full(status) && !status["leader"].is_null());
    let filler = good.open_stream(&name("carol")).await.unwrap();
    let (mut filling, dave) = (Vec::new(), name("dave"));
    for n in 0..20 {
        filling.push(filler.send(&dave, vec![n; 60_000]).await.unwrap());
    }

    let home = cluster.wait_for_leader();
    let mut raw = wait_for("a server that serves", || {
        let mut raw = Raw::silent(&cluster.address(home));
        raw.greet().then_some(raw)
    });
    let numbered = raw.open_stream("alice");
    let content = command::encode_content(&Headers::new(), b"refused");
    let send = Command::Send { stream: numbered, number: Number(1), confirmed: Number(0), to: "bob" };
    let reason = raw.answer("a refusal", &send, &content, |reply| match reply {
        Reply::SendFailed { reason, .. } => Some(reason.clone()),
        _ => None,
    });
    assert_eq!(reason, SendFailure::Unavailable(Refusal::DiskFull));
    // The library goes on trying, and says why when its patience ends.
    let mut settings = ClientSettings::new(cluster.addresses());
    settings.send_timeout = Some(Duration::from_secs(2));
    let client = Client::connect_with(settings).await.unwrap();
    let impatient = client.open_stream(&name("alice")).await.unwrap();
    let pending = impatient.send(&name("bob"), "waits").await.unwrap();
    let Err(SendError::Unknown(Doubt::TimedOut { trouble, .. })) = within("patience to end", pending).await else {
        panic!("it was answered")
    };
    assert!(trouble.contains("disk is full"), "{trouble}");

    // What is there can be read, and be acknowledged.
    let mut inbox = client.listen(&name("bob"), 100).await.unwrap();
    for n in 0..10 {
        let delivery = within("a delivery", inbox.next()).await.unwrap().unwrap();
        assert_eq!(&delivery.body[..], format!("{n}").as_bytes());
        inbox.acknowledge(delivery.position);
    }
    inbox.flush().await.unwrap();
    assert_eq!(client.who().await.unwrap().len(), 4);
    let address = cluster.address(home);
    tokio::task::spawn_blocking(move || {
        assert!(hits(&address, "disk_reserve") > 0);
        is(&call(&address, "GET", "/clients/dave/inbox", None), 200);
        is(&call(&address, "POST", "/clients/alice/inbox/reader", Some(json!({}))), 200);
        let refused = call(&address, "POST", "/messages", message("alice", "bob", "x"));
        assert_eq!(is(&refused, 503)["code"], "disk_full");
    })
    .await
    .unwrap();

    // There is room again: the send that waited gets through by itself, and nothing is lost or doubled.
    cluster.kill_all();
    cluster.set_arguments(&sizes);
    cluster.start_all();
    for (receipt, position) in filling.into_iter().zip(1..) {
        assert_eq!(within("a receipt", receipt).await.unwrap().position, Position(position));
    }
    let receipt = within("a receipt", stream.send(&name("bob"), "after").await.unwrap()).await.unwrap();
    // Two streams have no order between them.
    assert!([21, 22].contains(&receipt.position.0), "{receipt:?}");
    inbox.close().await.unwrap();
    let mut inbox = client.listen(&name("bob"), 100).await.unwrap();
    let mut bodies = Vec::new();
    while bodies.len() < 12 {
        let delivery = within("a delivery", inbox.next()).await.unwrap().unwrap();
        bodies.push(String::from_utf8(delivery.body.to_vec()).unwrap());
    }
    let late = bodies.split_off(10);
    let expected: Vec<String> = (10..20).map(|n| n.to_string()).collect();
    assert_eq!(bodies, expected);
    assert!(late == ["waits", "after"] || late == ["after", "waits"], "{late:?}");
    cluster.wait_until_equal();
}
