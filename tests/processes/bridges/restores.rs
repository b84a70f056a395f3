//! One side is restored from a backup, or started from an old copy of its directory.

use std::fs;
use std::path::PathBuf;

use restante_client::RetentionOptions;
use restante_client::bridge::Direction::{Inbound, Outbound};
use restante_client::bridge::{BridgePause, IncidentKind};

use super::*;
use crate::storage::forks::copy_directory;
use crate::support::wait::eventually;
use crate::support::{restante, run};

/// The two ways to go back in time. A rollback keeps the cluster's id.
#[derive(Debug, Clone, Copy, PartialEq)]
enum Method {
    Restore,
    Rollback,
}

impl Site {
    fn copy(&self) -> PathBuf {
        self.cluster.directory().join("copy")
    }

    fn save(&mut self, method: Method) {
        match method {
            Method::Restore => drop(self.cluster.run(&["backup", self.copy().to_str().unwrap()]).ok()),
            Method::Rollback => {
                self.cluster.kill(0);
                copy_directory(&self.cluster.data(0), &self.copy());
                self.cluster.start_server(0);
            }
        }
    }

    async fn go_back(&mut self, method: Method) {
        self.cluster.kill(0);
        fs::remove_dir_all(self.cluster.data(0)).unwrap();
        match method {
            Method::Restore => {
                drop(run(restante().arg("restore").arg(self.copy()).arg("--data").arg(self.cluster.data(0))).ok())
            }
            Method::Rollback => copy_directory(&self.copy(), &self.cluster.data(0)),
        }
        self.cluster.start_server(0);
        self.cluster.wait_for_leader();
        self.client = client(&self.cluster.addresses(), None).await;
    }

    /// Waits for the first incident of a bridge, and returns its kind and its count.
    async fn incident(&self, bridge: &str) -> (IncidentKind, u64) {
        let (_, incident) = self.until(bridge, |it| !it.incidents.is_empty()).await.incidents[0];
        (incident.kind, incident.messages)
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn new_messages_of_a_source_that_went_back_are_not_skipped() {
    for method in [Method::Restore, Method::Rollback] {
        let (edge, mut hub) = Site::pair(1).await;
        hub.client.topic("t").retain(RetentionOptions::new()).await.unwrap();
        let bridges = [("buffered", topics("t")), ("retained", BridgeSource::Retained(name("t")))];
        let set_paused = async |is_paused| {
            for (bridge, _) in &bridges {
                let bridge = edge.client.bridge(bridge);
                if is_paused { bridge.pause().await } else { bridge.resume().await }.unwrap();
            }
        };
        for (bridge, source) in bridges.clone() {
            edge.client.queue(bridge).create(QueueOptions::new()).await.unwrap();
            edge.bridge(bridge, Inbound, source, BridgeTarget::Queue(name(bridge))).await;
            edge.idle(bridge).await;
        }
        set_paused(true).await;
        hub.publish("t", 0..10).await;
        hub.save(method);
        set_paused(false).await;
        hub.publish("t", 10..50).await;
        for (bridge, _) in &bridges {
            edge.expect(bridge, 0..50).await;
        }

        // The new messages take offsets that the destination has already passed, and more.
        set_paused(true).await;
        hub.go_back(method).await;
        hub.publish("t", 100..180).await;
        set_paused(false).await;
        for (bridge, _) in &bridges {
            assert_eq!(edge.incident(bridge).await.0, IncidentKind::SourceReset, "{method:?} {bridge}");
            eventually("the last message", async || edge.messages(bridge, 130).await.last().unwrap().payload == "179")
                .await;
            let messages = edge.messages(bridge, 130).await;
            let unmarked = messages.iter().filter(|it| header(it, "bridge-repeat").is_none());
            let numbers =
                Vec::from_iter(unmarked.map(|it| str::from_utf8(&it.payload).unwrap().parse::<u32>().unwrap()));
            assert_eq!(numbers, Vec::from_iter((0..50).chain(100..180)), "{method:?} {bridge}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn delayed_message_of_a_source_that_was_rolled_back_is_not_skipped() {
    let (edge, mut hub) = Site::pair(1).await;
    let topic = hub.client.topic("t");
    topic.retain(RetentionOptions::new()).await.unwrap();
    edge.client.queue("copy").create(QueueOptions::new()).await.unwrap();
    edge.bridge("down", Inbound, BridgeSource::Retained(name("t")), BridgeTarget::Queue(name("copy"))).await;
    hub.client
        .publish("t", restante_client::Message::new("100").delay(std::time::Duration::from_secs(5)))
        .await
        .unwrap();
    hub.save(Method::Rollback);
    hub.publish("t", 0..3).await;
    edge.messages("copy", 3).await;
    edge.client.bridge("down").pause().await.unwrap();

    // The delayed message takes an offset that the destination has passed, and is older than the messages there.
    hub.go_back(Method::Rollback).await;
    eventually("the delayed message", async || hub.cluster.run(&["topic", "read", "t"]).stdout.contains("100")).await;
    hub.publish("t", 101..105).await;
    edge.client.bridge("down").resume().await.unwrap();
    eventually("the last message", async || edge.messages("copy", 3).await.iter().any(|it| it.payload == "104")).await;
    assert!(edge.messages("copy", 3).await.iter().any(|it| it.payload == "100"));
}

#[tokio::test(flavor = "multi_thread")]
async fn destination_that_went_back_is_refilled_or_reported() {
    for method in [Method::Restore, Method::Rollback] {
        let (edge, mut hub) = Site::pair(1).await;
        edge.client.topic("t").retain(RetentionOptions::new()).await.unwrap();
        let bridges = [("buffered", topics("t")), ("retained", BridgeSource::Retained(name("t")))];
        for (bridge, source) in bridges.clone() {
            hub.client.queue(bridge).create(QueueOptions::new()).await.unwrap();
            edge.bridge(bridge, Outbound, source, BridgeTarget::Queue(name(bridge))).await;
        }
        for numbers in [0..10, 10..30] {
            edge.publish("t", numbers.clone()).await;
            for (bridge, _) in &bridges {
                edge.idle(bridge).await;
            }
            if numbers.start == 0 {
                hub.save(method);
            }
        }
        hub.go_back(method).await;
        edge.publish("t", 30..40).await;
        hub.expect("retained", 0..40).await;
        hub.expect("buffered", (0..10).chain(30..40)).await;
        assert_eq!(edge.incident("retained").await, (IncidentKind::Rewound, 20), "{method:?}");
        assert_eq!(edge.incident("buffered").await, (IncidentKind::DestinationLost, 20), "{method:?}");
        eventually("the problem", async || edge.problem_codes().contains(&"bridge_incident".to_owned())).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn destination_that_goes_back_to_before_the_restore_of_the_source_is_refilled() {
    let (mut edge, mut hub) = Site::pair(1).await;
    edge.client.topic("t").retain(RetentionOptions::new()).await.unwrap();
    hub.client.queue("copy").create(QueueOptions::new()).await.unwrap();
    edge.bridge("up", Outbound, BridgeSource::Retained(name("t")), BridgeTarget::Queue(name("copy"))).await;
    edge.publish("t", 0..10).await;
    edge.idle("up").await;
    hub.save(Method::Restore);
    edge.save(Method::Restore);
    edge.go_back(Method::Restore).await;
    edge.client.bridge("up").resume().await.unwrap();
    edge.publish("t", 10..20).await;
    edge.idle("up").await;

    hub.go_back(Method::Restore).await;
    hub.expect("copy", 0..20).await;
    let (_, last) = edge.idle("up").await.incidents.pop().unwrap();
    assert_eq!((last.kind, last.messages), (IncidentKind::Rewound, 10));
}

#[tokio::test(flavor = "multi_thread")]
async fn bridges_of_a_restored_cluster_start_paused() {
    let (mut edge, hub) = Site::pair(1).await;
    hub.collect("all", "t").await;
    edge.bridge("up", Outbound, topics("t"), SAME_TOPICS).await;
    edge.publish("t", 0..10).await;
    edge.idle("up").await;
    edge.save(Method::Restore);
    edge.go_back(Method::Restore).await;
    edge.publish("t", 10..20).await;
    eventually("the problem", async || edge.problem_codes().contains(&"bridge_paused".to_owned())).await;
    let info = edge.client.bridge("up").info().await.unwrap();
    assert_eq!((info.pause, info.source.unwrap().unsent), (Some(BridgePause::Restored), 10));
    hub.expect("all", 0..10).await;

    edge.client.bridge("up").resume().await.unwrap();
    hub.expect("all", 0..20).await;
}
