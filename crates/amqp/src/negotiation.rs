//! What the server offers in the handshake, and how it reads the client's answers.

use std::collections::BTreeMap;
use std::time::Duration;

use amq_protocol::protocol::connection::{Start, StartOk, Tune, TuneOk};
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use restante_proto::Name;
use restante_proto::routing::ConnectionLabel;
use restante_proto::security::auth::{Credentials, Secret};

use crate::codec::{CHANNELS_MAX, FRAME_BYTES_MAX, FRAME_BYTES_MIN, Negotiated};
use crate::failure::{Code, Failure};
use crate::field::Reader;

pub(crate) const TUNE: Tune = Tune { channel_max: CHANNELS_MAX, frame_max: FRAME_BYTES_MAX, heartbeat: 60 };

/// RabbitMQ's extensions. Clients use one only if it is announced.
const CAPABILITIES: [&str; 9] = [
    "authentication_failure_close",
    "basic.nack",
    "connection.blocked",
    "consumer_cancel_notify",
    "consumer_priorities",
    "direct_reply_to",
    "exchange_exchange_bindings",
    "per_consumer_qos",
    "publisher_confirms",
];

/// The server's first method. Some clients take the first mechanism that they know, so `EXTERNAL` is offered only where it works.
pub(crate) fn start(has_certificate: bool) -> Start {
    let capabilities = BTreeMap::from(CAPABILITIES.map(|name| (ShortString::from(name), AMQPValue::Boolean(true))));
    let mut server_properties = FieldTable::default();
    server_properties.insert("capabilities".into(), AMQPValue::FieldTable(capabilities.into()));
    for (name, text) in [
        ("product", "Restante"),
        ("version", env!("CARGO_PKG_VERSION")),
        ("platform", "Rust"),
        ("cluster_name", "restante"),
        ("information", concat!("Licensed under ", env!("CARGO_PKG_LICENSE"))),
    ] {
        server_properties.insert(name.into(), AMQPValue::LongString(text.into()));
    }
    let mechanisms = if has_certificate { "PLAIN AMQPLAIN EXTERNAL" } else { "PLAIN AMQPLAIN" };
    Start {
        version_major: 0,
        version_minor: 9,
        server_properties,
        mechanisms: mechanisms.into(),
        locales: "en_US".into(),
    }
}

/// The user name and the credentials of a client. With `EXTERNAL` it has neither.
pub(crate) fn login(hello: &StartOk) -> Result<(String, Option<Credentials>), Failure> {
    let mechanism = hello.mechanism.as_str();
    let response = hello.response.as_bytes();
    let given = match mechanism {
        "EXTERNAL" => return Ok((String::new(), None)),
        "PLAIN" => {
            // The first part asks to act as another user, and is ignored.
            let mut parts = response.splitn(3, |byte| *byte == 0).skip(1);
            parts.next().zip(parts.next())
        }
        "AMQPLAIN" => {
            let find = |wanted: &[u8]| {
                let mut entries = Reader(response);
                std::iter::from_fn(|| entries.entry()).find(|(name, _)| *name == wanted).map(|(_, field)| field.bytes)
            };
            find(b"LOGIN").zip(find(b"PASSWORD"))
        }
        _ => {
            let reason =
                format_args!("unknown authentication mechanism '{mechanism}'; use PLAIN, AMQPLAIN or EXTERNAL");
            return Err(Failure::new(Code::CommandInvalid, reason));
        }
    };
    let Some((Ok(user), password)) = given.map(|(user, password)| (str::from_utf8(user), password)) else {
        let reason = format_args!("the response for {mechanism} needs a user name in UTF-8 and a password");
        return Err(Failure::new(Code::AccessRefused, reason));
    };
    Ok((user.to_owned(), Some(credentials(user, password))))
}

/// A URL cannot have a password without a user name, so that is ignored beside a token.
pub(crate) fn credentials(user: &str, password: &[u8]) -> Credentials {
    let password = Secret::from_bytes(password);
    let is_jwt = password.expose().starts_with("eyJ") && password.expose().split('.').count() == 3;
    match user.is_empty() || password.is_token() || is_jwt {
        true => Credentials::Token(password),
        false => Credentials::Password { user: user.to_owned(), password },
    }
}

/// Checks the client's limits, and notes its capabilities. A limit of 0 leaves the server's.
pub(crate) fn tune(hello: &StartOk, chosen: &TuneOk) -> Result<Negotiated, Failure> {
    let limit = |name: &str, value: u32, min: u32, max: u32| match value {
        0 => Ok(max),
        _ if (min..=max).contains(&value) => Ok(value),
        _ => Err(Failure::new(
            Code::NotAllowed,
            format_args!("negotiated {name} = {value}, but it must be {min} to {max}"),
        )),
    };
    let capabilities = hello.client_properties.inner().get("capabilities").and_then(AMQPValue::as_field_table);
    let has = |name: &str| capabilities.is_some_and(|it| it.inner().get(name) == Some(&AMQPValue::Boolean(true)));
    let product = hello.client_properties.inner().get("product").and_then(AMQPValue::as_long_string);
    Ok(Negotiated {
        frame_max: limit("frame_max", chosen.frame_max, FRAME_BYTES_MIN, FRAME_BYTES_MAX)?,
        channel_max: limit("channel_max", chosen.channel_max.into(), 1, CHANNELS_MAX.into())? as u16,
        heartbeat: (chosen.heartbeat > 0).then(|| Duration::from_secs(chosen.heartbeat.into())),
        notifies_cancel: has("consumer_cancel_notify"),
        notifies_blocked: has("connection.blocked"),
        // Celery raises its prefetch for each countdown that it holds, and would otherwise stop receiving other tasks.
        changes_running_consumers: product.is_some_and(|name| name.as_bytes() == b"py-amqp"),
        ..Negotiated::default()
    })
}

/// The namespace of a virtual host, or `None` for that of the user.
pub(crate) fn namespace(virtual_host: &str) -> Result<Option<Name>, Failure> {
    match virtual_host.strip_prefix('/').unwrap_or(virtual_host) {
        "" => Ok(None),
        name => Name::new(name).map(Some).map_err(|bad| Failure::new(Code::NotAllowed, bad)),
    }
}

/// How listings show the client.
pub(crate) fn label(hello: &StartOk, peer: &str) -> ConnectionLabel {
    let property = |name: &str| hello.client_properties.inner().get(name)?.as_long_string().map(ToString::to_string);
    let clean = |text: &str| String::from(ShortString::truncated(text.replace(char::is_control, " ")));
    let product = Vec::from_iter(["product", "version", "product_version"].into_iter().filter_map(property)).join(" ");
    ConnectionLabel {
        name: clean(&property("connection_name").unwrap_or_default()),
        product: clean(&product),
        peer: clean(peer),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn log_in(mechanism: &str, response: &[u8]) -> Result<Option<Credentials>, Code> {
        let hello = StartOk { mechanism: mechanism.into(), response: response.into(), ..StartOk::default() };
        login(&hello).map(|it| it.1).map_err(|it| it.code)
    }

    /// oslo.messaging 18.4.0 and php-amqplib 3.7.5, recorded against RabbitMQ 4.2.5, use AMQPLAIN.
    #[test]
    fn mechanisms_give_credentials() {
        for given in [log_in("PLAIN", b"\0a\0b"), log_in("AMQPLAIN", b"\x05LOGINS\0\0\0\x01a\x08PASSWORDS\0\0\0\x01b")]
        {
            assert!(
                matches!(given, Ok(Some(Credentials::Password { user, password })) if user == "a" && password.expose() == "b")
            );
        }
        assert!(matches!(log_in("PLAIN", b"\0a\0eyJa.b.c"), Ok(Some(Credentials::Token(_)))));
        assert!(matches!(log_in("EXTERNAL", b""), Ok(None)));
        assert!(matches!(log_in("PLAIN", b"a"), Err(Code::AccessRefused)));
        assert!(matches!(log_in("GSSAPI", b""), Err(Code::CommandInvalid)));
    }

    /// pika 1.5.2 and aio-pika 10.2.1 require the first two (from their source). Without the third, Celery 5.7.0 was seen to lose
    /// its first send after a closed connection.
    #[test]
    fn required_capabilities_are_announced() {
        let properties = start(false).server_properties;
        let announced = properties.inner()["capabilities"].as_field_table().unwrap();
        assert!(["publisher_confirms", "basic.nack", "connection.blocked"].iter().all(|it| announced.contains_key(it)));
    }

    /// The producers of Celery 5.7.0, recorded against RabbitMQ 4.2.5, turn heartbeats off.
    #[test]
    fn client_may_only_lower_the_limits() {
        let tuned = |channel_max, frame_max| {
            let negotiated = tune(&StartOk::default(), &TuneOk { channel_max, frame_max, heartbeat: 0 }).ok()?;
            Some((negotiated.channel_max, negotiated.frame_max, negotiated.heartbeat))
        };
        assert_eq!([tuned(0, 0), tuned(1, 4096)], [Some((2047, 131_072, None)), Some((1, 4096, None))]);
        assert_eq!([tuned(2048, 0), tuned(0, 4095), tuned(0, 131_073)], [None; 3]);
    }
}
