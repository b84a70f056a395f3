//! Packets from an MQTT client, against a broker that stores every publish and delivers it back.

use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use mqtt_proto::{Protocol, v3, v5};
use restante_broker::SessionEvent;
use restante_mqtt::codec::{self, Encoder};
use restante_mqtt::session::{MqttSession, Terms};
use restante_proto::messaging::session::SessionState;
use restante_proto::messaging::sharing::Target;
use restante_proto::request::command::{self, Command};
use restante_proto::request::run::SingleSend;
use restante_proto::security::permission::Grants;
use restante_proto::wire::client::{Delivery, OutcomeRun, Reply};
use restante_proto::{Epoch, Id, Name, NamespaceId, Offset, SendAck, SendOutcome, Timestamp};
use restante_state::check_command;

/// Feeds the input to a session, in pieces. The first byte chooses the protocol version and the size of the pieces.
///
/// # Panics
/// If the session submits a command that the broker would reject as malformed, or writes a malformed packet.
pub fn mqtt(data: &[u8]) {
    let Some((choice, data)) = data.split_first() else { return };
    let protocol = [Protocol::V500, Protocol::V311, Protocol::V310][usize::from(choice % 3)];
    let mut session = open(protocol);
    let mut input = BytesMut::new();
    let mut last_offset = 0;
    let now = restante_runtime::now();
    let grants = Arc::new(Grants::unrestricted(NamespaceId::DEFAULT));
    for piece in data.chunks(usize::from(*choice) + 1) {
        input.extend_from_slice(piece);
        session.on_input(&mut input, usize::MAX, Some(&grants));
        if let Some((_, offer)) = session.take_offer() {
            session.on_offer_ended(offer.len() / 2);
        }
        for command in [session.take_acks(), session.take_commands()].concat() {
            answer(&command, &mut last_offset).into_iter().for_each(|event| session.on_event(event, now));
        }
        session.advance(now);
    }
    session.close(restante_proto::Time(0), None).iter().for_each(|command| drop(answer(command, &mut last_offset)));

    let output = session.output();
    while let Some(bytes) = codec::packet_bytes(output, usize::MAX).expect("a valid header") {
        let packet = output.split_to(bytes);
        match protocol {
            Protocol::V500 => assert!(matches!(v5::Packet::decode(&packet), Ok(Some(_))), "{packet:?}"),
            _ => assert!(matches!(v3::Packet::decode(&packet), Ok(Some(_))), "{packet:?}"),
        }
    }
    assert!(output.is_empty());
}

fn name(text: &str) -> Name {
    Name::new(text).expect("a valid name")
}

fn open(protocol: Protocol) -> MqttSession {
    let terms = Terms {
        client: name("client"),
        server: name("a"),
        window: 4,
        expiry_ms: Some(0),
        denied_filters: vec!["denied".to_owned()],
        is_bridge: false,
        max_lease: std::time::Duration::MAX,
        max_payload: 1 << 20,
        request_id: 0,
    };
    let state = SessionState {
        is_resumed: true,
        registration: Id(0),
        epoch: Epoch(1),
        acked: Offset(0),
        producer: Id(1),
        subscriptions: Vec::new(),
        received: vec![1],
        releasing: vec![2],
        copies: Vec::new(),
        superseded: Vec::new(),
        replays: Vec::new(),
    };
    MqttSession::new(terms, &state, Encoder::new(protocol, &v5::ConnectProperties::default()), restante_runtime::now())
}

/// The events with which the broker answers a command.
fn answer(encoded: &Bytes, last_offset: &mut u64) -> Vec<SessionEvent> {
    let (command, contents) = check_command(command::KIND, encoded).expect("a well-formed command");
    let event = |reply| SessionEvent { reply, contents: Vec::new() };
    let producer = match command {
        Command::Send { producer, .. }
        | Command::SendBatch { producer, .. }
        | Command::SendWithOptions { producer, .. } => producer,
        Command::UpdateSession { request_id, .. } => {
            return vec![event(Reply::SessionUpdated { request_id, copied: Box::default() })];
        }
        _ => return Vec::new(),
    };
    let mut events = Vec::new();
    for SingleSend { sequence, to, content, .. } in command.single_sends(contents) {
        *last_offset += 1;
        let offset = Offset(*last_offset);
        let message = Id(*last_offset);
        let outcomes = vec![OutcomeRun::from(SendAck::new(SendOutcome::Accepted(offset), Id(offset.0)))];
        events.push(event(Reply::PublishAcks { producer, first: sequence, outcomes }));
        let delivery = Delivery {
            offset,
            message,
            from: name("client"),
            producer,
            sequence,
            timestamp: Timestamp(0),
            redelivered: false,
            content_bytes: content.len() as u32,
            topic: if let Target::Topic(topic) = to { Some(name(topic)) } else { None },
            receipt: None,
            ttl_ms: None,
            priority: 0,
            history: None,
        };
        let reply = Reply::Deliver { registration: Id(0), epoch: Epoch(1), deliveries: vec![delivery.into()] };
        events.push(SessionEvent { reply, contents: vec![encoded.slice_ref(content)] });
    }
    events
}
