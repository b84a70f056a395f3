//! An object needs the same permissions under each of its names.

use mqtt_proto::v5::{self, ConnectReasonCode, DisconnectReasonCode, Packet, PubackReasonCode, SubscribeReasonCode};
use mqtt_proto::{QoS, QosPid};
use serde_json::{Value, json};

use super::client::{Client, clean, message, options, pid};
use super::{secured_cluster, with_will};

fn login(id: &str, token: &str) -> v5::Connect {
    v5::Connect { password: Some(token.to_owned().into()), ..clean(id) }
}

#[test]
fn queue_of_a_group_needs_subscribe_on_every_protocol() {
    let (cluster, admin) = secured_cluster(1);
    let (payroll, _) = admin.create_user("payroll", &["consume queue:$share/*", "subscribe topic:hr.pay"]);
    let (kiosk, _) = admin.create_user("kiosk", &["consume queue:$share/*", "subscribe topic:public.>"]);
    let mut member = Client::connect(&cluster.address(0), &login("", &payroll), false);
    member.subscribe("$share/g/hr/pay", QoS::Level1);

    let mut outsider = Client::connect(&cluster.address(0), &login("", &kiosk), false);
    for filter in ["$share/g/hr/pay", "$queue/$share/g/hr/pay", "$queue/%24share/g/hr/pay.dlq"] {
        assert_eq!(
            outsider.try_subscribe(filter, options(QoS::Level1)),
            SubscribeReasonCode::NotAuthorized,
            "{filter}"
        );
    }
    let peek = "/v1/queues/%24share%2Fg%2Fhr%2Fpay/messages";
    admin.bearer(&payroll).expect("GET", peek, Value::Null, 200);
    let denial = admin.bearer(&kiosk).expect("GET", peek, Value::Null, 403);
    assert!(denial.to_string().contains("subscribe topic:hr.pay"), "{denial}");
}

#[test]
fn response_topic_is_resolved_and_then_checked() {
    let (cluster, admin) = secured_cluster(1);
    let (token, _) =
        admin.create_user("kiosk", &["publish topic:status", "subscribe topic:replies.>", "send queue:own"]);
    let mut client = Client::connect(&cluster.address(0), &login("", &token), false);
    let mut publish = |response_topic: &str| {
        let mut request = message(QosPid::Level1(pid(1)), "status", "x");
        request.properties.response_topic = response_topic.try_into().ok();
        client.send(request);
        let Packet::Puback(ack) = client.next() else { panic!("expected a PUBACK") };
        ack.reason_code
    };
    for topic in ["status", "replies/1", "$queue/%6fwn", "$inbox/$auto-user/kiosk/1"] {
        assert_ne!(publish(topic), PubackReasonCode::NotAuthorized, "{topic}");
    }
    for topic in ["doors/open", "replies.1", "$queue/payouts", "$queue/%70ayouts", "$inbox/treasurer"] {
        assert_eq!(publish(topic), PubackReasonCode::NotAuthorized, "{topic}");

        let mut connect = with_will(login("", &token), "x", 0);
        connect.last_will.as_mut().unwrap().properties.response_topic = topic.try_into().ok();
        assert_eq!(Client::try_connect(&cluster.address(0), &connect).1.reason_code, ConnectReasonCode::NotAuthorized);

        let request =
            json!({ "to": { "topic": "status" }, "payload": "x", "headers": { "mqtt-response-topic": topic } });
        admin.bearer(&token).expect("POST", "/v1/messages", request, 403);
    }
}

#[test]
fn client_id_without_a_permission_is_private_to_its_user() {
    let (cluster, admin) = secured_cluster(1);
    let address = cluster.address(0);
    let (sensor, _) = admin.create_user("sensor", &["publish topic:t"]);
    let (display, _) = admin.create_user("display", &["subscribe topic:t"]);
    let squatter = login("$auto-user/sensor/id", &display);
    assert_eq!(Client::try_connect(&address, &squatter).1.reason_code, ConnectReasonCode::NotAuthorized);

    let mut subscriber = Client::connect(&address, &login("id", &display), false);
    subscriber.subscribe("t", QoS::Level1);
    let mut first = Client::connect(&address, &login("id", &sensor), false);
    let mut second = Client::connect(&address, &login("id", &sensor), false);
    first.expect_disconnect(DisconnectReasonCode::SessionTakenOver);
    second.publish("t", "21");
    assert_eq!(subscriber.take(), "t 21");
}
