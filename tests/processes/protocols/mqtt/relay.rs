//! Publishes at QoS 0 that bypass the log.

use mqtt_proto::{QoS, QosPid, v5};

use super::client::{Client, clean, message, persistent, pid, text};
use crate::http::api::ready_cluster;
use crate::limits::log_cost::metric;
use crate::support::{Cluster, wait_for};

fn relayed(cluster: &Cluster) -> u64 {
    metric(&cluster.address(0), "restante_mqtt_relayed_messages_total")
}

/// A cluster that relays from a publisher to a subscriber at each server. The subscribers have a Receive Maximum of 1.
fn relaying() -> (Cluster, Client, [Client; 3]) {
    let cluster = ready_cluster(3, &[], &[]);
    let mut subscribers = [0, 1, 2].map(|server| {
        let mut connect = clean(&format!("display{server}"));
        connect.properties.receive_max = Some(1);
        let mut client = Client::connect(&cluster.address(server), &connect, false);
        client.subscribe("t", QoS::Level1);
        client
    });
    let mut sensor = Client::connect(&cluster.address(0), &clean("sensor"), false);
    wait_for("the relay links to open", || {
        sensor.send(message(QosPid::Level0, "t", "first"));
        subscribers.iter_mut().for_each(|it| assert_eq!(it.take(), "t first"));
        (relayed(&cluster) > 0).then_some(())
    });
    (cluster, sensor, subscribers)
}

#[test]
fn relayed_publishes_keep_their_place_among_stored_ones() {
    let (cluster, mut sensor, subscribers) = relaying();
    // The subscribers do not ack yet, so the stored messages exceed their prefetch.
    for round in 0..80 {
        sensor.publish("t", &format!("stored {round}"));
        let before = relayed(&cluster);
        sensor.send(message(QosPid::Level0, "t", &format!("relayed {round}")));
        wait_for("the publish to be relayed", || (relayed(&cluster) > before).then_some(()));
    }
    sensor.send(message(QosPid::Level0, "t", "last"));
    sensor.disconnect();
    for mut subscriber in subscribers {
        for round in 0..80 {
            assert_eq!(subscriber.take(), format!("t stored {round}"));
            assert_eq!(subscriber.take(), format!("t relayed {round}"));
        }
        assert_eq!(subscriber.take(), "t last");
    }
}

#[test]
fn new_subscription_at_another_server_gets_the_next_publish() {
    let (cluster, mut sensor, _subscribers) = relaying();
    for (connect, filter) in [(clean("late"), "t"), (clean("member"), "$share/g/t"), (persistent("logger"), "t")] {
        let mut client = Client::connect(&cluster.address(1), &connect, false);
        client.subscribe(filter, QoS::Level0);
        sensor.send(message(QosPid::Level0, "t", "next"));
        assert_eq!(text(&client.receive()), "t next");
        client.send(v5::Unsubscribe::new(pid(1), vec![filter.try_into().unwrap()]));
        assert!(matches!(client.next(), v5::Packet::Unsuback(_)));
    }
}
