//! Bridges whose MQTT broker is another Restante. `tests/interop/mosquitto-bridges.sh` has those with Mosquitto.

use mqtt_proto::QoS;
use restante_client::Name;
use restante_client::bridge::{Bridge, BridgeSource, BridgeTarget, Direction};

use super::client::{Client, clean};
use super::{retained, single};
use crate::http::api::ready_cluster;
use crate::support::traffic::client;

#[tokio::test(flavor = "multi_thread")]
async fn overlapping_bridges_copy_last_values_and_carry_each_message_once() {
    let (_hub, hub_address) = single();
    let edge = ready_cluster(1, &[], &[&format!("--remote=name=hub,url=mqtt://{hub_address}")]);
    let mut here = Client::connect(&edge.address(0), &clean("here"), false);
    let mut there = Client::connect(&hub_address, &clean("there"), false);
    here.subscribe("t/#", QoS::Level1);
    there.subscribe("t/#", QoS::Level1);
    there.publish_packet(retained("t/old", "value"));
    assert_eq!(there.take(), "t/old value");

    let admin = client(&edge.addresses(), None).await;
    for (name, direction) in [("up", Direction::Outbound), ("down", Direction::Inbound)] {
        let source = BridgeSource::Topics(vec![Name::filter("t.>").unwrap()]);
        let target = BridgeTarget::Topics { strip: None, prefix: None };
        admin.bridge(name).put(Bridge::new(Name::new("hub").unwrap(), direction, source, target)).await.unwrap();
    }
    assert_eq!(here.take(), "t/old value");

    // An echo would arrive before the next message from the same side.
    let mut edge_device = Client::connect(&edge.address(0), &clean("device"), false);
    let mut hub_device = Client::connect(&hub_address, &clean("device"), false);
    for number in 0..4 {
        let device = if number % 2 == 0 { &mut edge_device } else { &mut hub_device };
        device.publish("t/a", &number.to_string());
        assert_eq!([here.take(), there.take()], [(); 2].map(|()| format!("t/a {number}")));
    }
}
