//! Translates actions into packets, and reason codes into failures.

use mqtt_proto::v5::{self, Publish};
use mqtt_proto::{Pid, QoS};
use rand::RngExt;
use restante_proto::limits;
use restante_proto::messaging::session::{Replay, Source, Will};
use restante_proto::messaging::sharing::{Address, LastValue, Recipients, SendOptions};
use restante_proto::queue::Nack;
use restante_proto::request::command::encode_content;
use restante_proto::security::auth::Credentials;
use serde_json::json;

use crate::checkers::mqtt::mapping::{address_of, filter_of, headers_of, options_of, publish_of, qos_pid, topic_of};
use crate::history::{
    Action, Closing, Connect, DeliveryId, Failure, Known, Message, Sender, SessionOptions, Settle, SubscribeOptions,
};
use crate::plan::Protocol;
use crate::rng::SeededRng;

/// The default of `--mqtt-session-expiry`, as the Session Expiry Interval that means never.
const MQTT3_EXPIRY_S: u32 = u32::MAX;
/// The lowest Maximum Packet Size. It fits every packet but a PUBLISH.
const PACKET_BYTES_MIN: u32 = 64;
/// Maximum size of a will's payload. A CONNECT may have 56 KiB.
const WILL_BYTES_MAX: usize = 32 << 10;

/// See [`crate::transport::restrict`].
pub(in crate::transport) fn restrict(protocol: Protocol, action: Action) -> Option<Action> {
    let is_v5 = protocol == Protocol::Mqtt5;
    Some(match action {
        Action::Connect(connect) => Action::Connect(Connect {
            namespace: connect.namespace.filter(|_| is_v5),
            session: Some(restrict_session(is_v5, connect.session?)),
            ..connect
        }),
        Action::Send { from: from @ Sender::Producer(_), to, messages } => {
            let messages = messages.iter().map(|message| restrict_message(is_v5, &to, message));
            Action::Send { from, messages: messages.collect::<Option<_>>()?, to }
        }
        Action::Subscribe(source, SubscribeOptions { qos, no_local, retain_as_published, replay, identifier }) => {
            let options = SubscribeOptions {
                qos,
                no_local: is_v5 && no_local && !matches!(source, Source::Group { .. }),
                retain_as_published: is_v5 && retain_as_published,
                replay: if is_v5 { replay } else { Replay::Always },
                identifier: identifier.filter(|id| is_v5 && (1..1 << 28).contains(id)),
            };
            filter_of(&source).map(|_| Action::Subscribe(source, options))?
        }
        Action::Unsubscribe(source) => filter_of(&source).map(|_| Action::Unsubscribe(source))?,
        Action::Settle { consumer, delivery: delivery @ DeliveryId::Packet { .. }, settle } => {
            // The kind of subscription decides what a failure code does.
            let failure = |error| Settle::Nack(Nack::Retry { delay_ms: None, error });
            let settle = match settle {
                Settle::Nack(Nack::Retry { error, .. }) if is_v5 => failure(error),
                Settle::Nack(Nack::DeadLetter { reason }) if is_v5 => failure(Some(reason)),
                _ => Settle::Ack,
            };
            Action::Settle { consumer, delivery, settle }
        }
        Action::Close(handle, Closing::Disconnect { .. }) if !is_v5 => Action::Close(handle, Closing::Graceful),
        close @ Action::Close(..) => close,
        _ => return None,
    })
}

fn restrict_session(is_v5: bool, session: SessionOptions) -> SessionOptions {
    let is_clean = session.is_clean || (!is_v5 && session.client.is_none());
    let will = session.will.and_then(|(will, mut message)| {
        message.payload.truncate(WILL_BYTES_MAX);
        message.options = SendOptions { ttl_ms: will.ttl_ms, last_value: will.last_value, ..SendOptions::default() };
        let message = restrict_message(is_v5, &Recipients::Topic(will.topic.clone()), &message)?;
        let SendOptions { ttl_ms, last_value, .. } = message.options;
        let delay_ms = if is_v5 { u64::from(seconds(will.delay_ms)) * 1000 } else { 0 };
        Some((Will { topic: will.topic, last_value, ttl_ms, delay_ms }, message))
    });
    SessionOptions {
        is_clean,
        expiry_s: if is_v5 { session.expiry_s } else { MQTT3_EXPIRY_S * u32::from(!is_clean) },
        will,
        receive_maximum: session.receive_maximum.filter(|count| is_v5 && *count > 0),
        max_packet_bytes: session.max_packet_bytes.filter(|_| is_v5).map(|bytes| bytes.max(PACKET_BYTES_MIN)),
        is_bridge: session.is_bridge && !is_v5,
        ..session
    }
}

fn restrict_message(is_v5: bool, to: &Recipients, message: &Message) -> Option<Message> {
    let mut publish = publish(to, message)?;
    if !is_v5 {
        publish.properties = v5::PublishProperties::default();
    }
    let headers = headers_of(&publish);
    let options = options_of(&publish);
    let qos = Some(publish.qos_pid.qos() as u8);
    let fits = (message.qos.is_some() || publish.payload.len() <= limits::HTTP_SMALL_BYTES)
        && encode_content(&headers, &[]).len() <= limits::HEADERS_BYTES_MAX;
    fits.then_some(Message { headers, payload: publish.payload, options, idempotency_key: None, qos })
}

fn seconds(millis: u64) -> u32 {
    millis.div_ceil(1000).try_into().unwrap_or(u32::MAX)
}

/// The PUBLISH that sends `message`, without its packet id. `None` if MQTT cannot name the recipients.
pub(super) fn publish(to: &Recipients, message: &Message) -> Option<Publish> {
    let address = match to.clone() {
        Recipients::Client(name) => Address::Inbox(name),
        Recipients::Queue(name) => Address::Queue(name),
        Recipients::Topic(name) => Address::Topic(name),
        Recipients::Clients(_)
        | Recipients::Broadcast
        | Recipients::AckAndSend(_)
        | Recipients::Job(_)
        | Recipients::Position(_)
        | Recipients::Exchange(_) => return None,
    };
    let topic = topic_of(&address).filter(|topic| address_of(topic).as_ref() == Some(&address))?;
    let mut publish = publish_of(topic, &message.headers, message.payload.clone());
    publish.qos_pid = qos_pid(message.qos.unwrap_or(1), Pid::default());
    publish.retain |= message.options.last_value.is_some();
    publish.properties.message_expiry_interval = Some(seconds(message.options.ttl_ms)).filter(|it| *it > 0);
    if message.options.last_value == Some(LastValue::Clear) && matches!(address, Address::Topic(_)) {
        publish.payload.clear();
    }
    Some(publish)
}

/// The CONNECT for a restricted action. What the action leaves open is drawn from `rng`.
pub(super) fn connect(connect: &Connect, session: &SessionOptions, rng: &mut SeededRng) -> v5::Connect {
    let protocol = match connect.protocol {
        Protocol::Mqtt5 => mqtt_proto::Protocol::V500,
        _ if rng.random_bool(0.25) => mqtt_proto::Protocol::V310,
        _ => mqtt_proto::Protocol::V311,
    };
    let (username, password) = match &connect.credentials {
        Some(Credentials::Password { user, password }) => (Some(user.as_str()), Some(password)),
        Some(Credentials::Token(token)) if token.is_token() && rng.random() => (Some("ignored"), Some(token)),
        Some(Credentials::Token(token)) => (Some(""), Some(token)),
        None => (None, None),
    };
    let namespace =
        connect.namespace.as_deref().map(|name| v5::UserProperty { name: "namespace".into(), value: name.into() });
    let properties = v5::ConnectProperties {
        session_expiry_interval: Some(session.expiry_s).filter(|seconds| *seconds > 0 || rng.random()),
        receive_max: session.receive_maximum,
        max_packet_size: session.max_packet_bytes,
        topic_alias_max: rng.random_bool(0.7).then(|| rng.random_range(0..4)),
        request_response_info: Some(session.max_packet_bytes.is_none()),
        request_problem_info: rng.random_bool(0.5).then(|| rng.random()),
        user_properties: namespace.into_iter().collect(),
        ..v5::ConnectProperties::default()
    };
    v5::Connect {
        protocol,
        clean_start: session.is_clean,
        keep_alive: session.keep_alive_s,
        properties,
        client_id: session.client.as_deref().unwrap_or_default().into(),
        last_will: session.will.as_ref().and_then(|(will, message)| last_will(will, message)),
        username: username.map(Into::into),
        password: password.map(|secret| secret.expose().to_owned().into()),
    }
}

fn last_will(will: &Will, message: &Message) -> Option<v5::LastWill> {
    let Publish { retain, qos_pid, topic_name, payload, properties, .. } =
        publish(&Recipients::Topic(will.topic.clone()), message)?;
    let properties = v5::WillProperties {
        delay_interval: Some(seconds(will.delay_ms)).filter(|it| *it > 0),
        payload_is_utf8: properties.payload_is_utf8,
        message_expiry_interval: properties.message_expiry_interval,
        content_type: properties.content_type,
        response_topic: properties.response_topic,
        correlation_data: properties.correlation_data,
        user_properties: properties.user_properties,
    };
    Some(v5::LastWill { qos: qos_pid.qos(), retain, topic_name, payload, properties })
}

/// The SUBSCRIBE for one source, without its packet id.
pub(super) fn subscribe(source: &Source, options: SubscribeOptions) -> Option<v5::Subscribe> {
    let SubscribeOptions { qos, no_local, retain_as_published, replay, identifier } = options;
    let retain_handling = match replay {
        Replay::Always => v5::RetainHandling::SendAtSubscribe,
        Replay::IfNew => v5::RetainHandling::SendAtSubscribeIfNotExist,
        Replay::Never => v5::RetainHandling::DoNotSend,
    };
    let options =
        v5::SubscriptionOptions { max_qos: QoS::from_u8(qos).ok()?, no_local, retain_as_published, retain_handling };
    let mut packet = v5::Subscribe::new(Pid::default(), vec![(filter_of(source)?, options)]);
    packet.properties.subscription_id = identifier.and_then(|id| id.try_into().ok());
    Some(packet)
}

/// The DISCONNECT with these options.
pub(super) fn disconnect(publishes_will: bool, expiry_s: Option<u32>) -> v5::Disconnect {
    use v5::DisconnectReasonCode::{DisconnectWithWillMessage, NormalDisconnect};
    let mut packet = v5::Disconnect::new(if publishes_will { DisconnectWithWillMessage } else { NormalDisconnect });
    packet.properties.session_expiry_interval = expiry_s;
    packet
}

/// The errors that the failure code of a CONNACK, a SUBACK or a DISCONNECT can stand for.
pub(super) fn failure(code: u8) -> Failure {
    let errors: &[&str] = match code {
        0x80 => &["PermissionDenied", "NoSuchQueue", "QuotaExceeded", "ShareExceeded"],
        0x85 => &["ReservedName", "AlreadyRegistered"],
        0x86 => &["Unauthenticated"],
        0x87 => &["PermissionDenied", "Unauthenticated", "NotFound", "NotOwner"],
        0x8e => &["EpochMismatch"],
        0x8f => &["NoSuchQueue"],
        0x97 => &["QuotaExceeded", "ShareExceeded", "TooManyClients"],
        0x98 => &["PermissionsChanged", "NoSuchQueue"],
        _ => return Failure::Closed(format!("the server sent the reason code {code:#04x}")),
    };
    Failure::Rejected(Known::partly(json!({ "$any": errors })))
}
