//! Wills that a server's failure causes.

use std::time::Duration;

use mqtt_proto::{QoS, QosPid, v5};

use super::client::{Client, clean, message, persistent};
use super::{ready_cluster, with_will};
use crate::support::http::ask;
use crate::support::{signal, wait_for};

#[test]
fn failed_server_causes_the_wills_only_of_devices_that_do_not_return() {
    for (servers, is_graceful) in [(1, false), (3, true)] {
        let mut cluster = ready_cluster(servers, &[], &[]);
        let _stranded = ["returns", "gone"].map(|id| {
            let connect = with_will(persistent(id), &format!("{id} offline"), 3000);
            let mut device = Client::connect(&cluster.address(0), &connect, false);
            device.publish("status", "online");
            device
        });
        if is_graceful {
            cluster.stop(0);
        } else {
            cluster.kill(0);
            cluster.start_server(0);
        }
        let address = cluster.address(servers - 1);
        let mut watcher = Client::connect(&address, &clean("watcher"), false);
        watcher.subscribe("status", QoS::Level1);
        let mut device = Client::connect(&address, &with_will(clean("renamed"), "returns offline", 0), false);
        // Without the wills on its topic, this publish would be relayed.
        device.send(message(QosPid::Level0, "status", "online"));
        assert_eq!(watcher.take(), "status online");

        // A clean start ends the delay of a will. Before the cluster has noticed the loss, it would be a takeover.
        for id in ["returns", "gone"] {
            let client = || ask(&address, "GET", &format!("/v1/clients/{id}"), None).text;
            wait_for("the client to go offline", || client().contains(r#""online":false"#).then_some(()));
            Client::connect(&address, &clean(id), false).disconnect();
        }
        assert_eq!(watcher.take(), "status gone offline");
    }
}

#[test]
fn thawed_server_causes_the_wills_only_of_devices_that_do_not_return() {
    let cluster = ready_cluster(3, &[], &[]);
    let leader = cluster.wait_for_leader();
    let frozen = (leader + 1) % 3;
    let address = cluster.address(leader);
    let mut watcher = Client::connect(&address, &clean("watcher"), false);
    watcher.subscribe("status", QoS::Level1);
    // The silent connections time out after their server has caught up. The delay puts the expected will last.
    let [closed, _silent, _gone] = [("closed", 0), ("silent", 0), ("gone", 1)].map(|(id, delay)| {
        let mut connect = with_will(persistent(id), &format!("{id} offline"), delay);
        connect.keep_alive = 3;
        Client::connect(&cluster.address(frozen), &connect, false)
    });
    signal(cluster.pid(frozen), "STOP");
    drop(closed);
    let _returned = ["closed", "silent"].map(|id| {
        let connect = with_will(clean(&format!("{id}-again")), &format!("{id} offline"), 0);
        let mut device = Client::connect(&address, &connect, false);
        device.publish("status", "online");
        assert_eq!(watcher.take(), "status online");
        device
    });
    // A shorter pause is not a failure.
    std::thread::sleep(Duration::from_secs(1));
    signal(cluster.pid(frozen), "CONT");
    assert_eq!(watcher.take(), "status gone offline");
}

#[test]
fn abandoned_connect_takes_no_session_over_and_causes_no_will() {
    let cluster = ready_cluster(3, &[], &[]);
    let leader = cluster.wait_for_leader();
    let frozen = (leader + 1) % 3;
    let address = cluster.address(leader);
    let mut watcher = Client::connect(&address, &clean("watcher"), false);
    watcher.subscribe("status", QoS::Level1);
    signal(cluster.pid(frozen), "STOP");
    for (id, publishes) in [("device", false), ("device", true), ("random-1", false), ("random-2", true)] {
        let mut abandoned = Client::open(&cluster.address(frozen));
        abandoned.send(with_will(clean(id), "offline", 0));
        if publishes {
            abandoned.send(message(QosPid::Level0, "status", "stale"));
        }
    }
    let mut device = Client::connect(&address, &with_will(clean("device"), "offline", 0), false);
    // A shorter pause is not a failure.
    std::thread::sleep(Duration::from_millis(1500));
    signal(cluster.pid(frozen), "CONT");
    wait_for("the CONNECTs to be dropped", || {
        let metrics = ask(&cluster.address(frozen), "GET", "/metrics", None).text;
        metrics.contains("restante_mqtt_incidents_total{kind=\"connect_rejected\"} 4\n").then_some(())
    });
    device.publish("status", "online");
    assert_eq!(watcher.take(), "status online");

    // A client that never waits for its CONNACK is served.
    let mut sensor = Client::open(&address);
    sensor.send(with_will(clean("sensor"), "offline", 0));
    sensor.send(message(QosPid::Level0, "status", "reading"));
    sensor.send(v5::Disconnect::new_normal());
    drop(sensor);
    assert_eq!(watcher.take(), "status reading");
}
