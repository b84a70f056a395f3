use amq_protocol::protocol::basic::{self, parse_properties};
use amq_protocol::protocol::{AMQPClass, BasicProperties};
use amq_protocol::types::AMQPValue;
use bytes::{Bytes, BytesMut};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::sample::select;
use restante_proto::queue::History;
use restante_proto::request::command::{decode_content, encode_content, task_and_payload};
use restante_proto::routing::headers::{self, Envelope};
use restante_proto::routing::{Death, DeathReason, Rerouted, Value};
use restante_proto::{Name, Timestamp};

use super::layout::{EXPIRATION, PROPERTIES, TABLE, flag};
use super::{Head, Properties, Stored};
use crate::codec::{self, Encoder, FRAME_BYTES_MIN, Frame};
use crate::failure::{Code, Failure};

fn short(bytes: &[u8]) -> Vec<u8> {
    [&[bytes.len() as u8][..], bytes].concat()
}

fn long(letter: &str, bytes: &[u8]) -> Vec<u8> {
    [letter.as_bytes(), &(bytes.len() as u32).to_be_bytes(), bytes].concat()
}

fn table(letter: &str, entries: &[(&str, Vec<u8>)]) -> Vec<u8> {
    long(
        letter,
        &Vec::from_iter(entries.iter().flat_map(|(name, value)| [short(name.as_bytes()), value.clone()])).concat(),
    )
}

fn properties(values: &[(usize, Vec<u8>)]) -> Vec<u8> {
    let flags: u16 = values.iter().map(|it| flag(it.0)).sum();
    flags.to_be_bytes().into_iter().chain(values.iter().flat_map(|it| it.1.clone())).collect()
}

fn with_headers(entries: &[(&str, Vec<u8>)]) -> Vec<u8> {
    properties(&[(TABLE, table("", entries))])
}

fn publish(exchange: &str, properties: &[u8]) -> Result<(Head, Bytes), Failure> {
    let mut content = BytesMut::new();
    let head = Properties::parse(properties)?.write_head(exchange, "jobs", &mut content)?;
    content.extend_from_slice(b"body");
    Ok((head, content.freeze()))
}

/// The route and the properties with which a message leaves the queue `jobs`.
fn deliver(content: &[u8], history: Option<&History>) -> (String, Vec<u8>) {
    let mut output = Encoder::new(FRAME_BYTES_MIN);
    let mut frames = Vec::new();
    let mut position = 0;
    output.deliver(
        1,
        "tag",
        1,
        false,
        &Stored { queue: "jobs", topic: None, ttl_ms: None, content, history, counts_deliveries: true },
    );
    while let Some(decoded) = codec::decode(&output.bytes[position..], u32::MAX).unwrap() {
        position += decoded.bytes;
        frames.push(decoded.frame);
    }
    match &frames[..] {
        [
            Frame::Method(AMQPClass::Basic(basic::AMQPMethod::Deliver(it))),
            Frame::Header { body_bytes: 4, properties },
            Frame::Body(b"body"),
        ] => (format!("{}:{}", it.exchange, it.routing_key), properties.to_vec()),
        other => panic!("{other:?}"),
    }
}

fn parsed(properties: &[u8]) -> BasicProperties {
    let (rest, properties) = parse_properties(properties).unwrap();
    assert!(rest.is_empty());
    properties
}

fn any_name() -> impl Strategy<Value = &'static str> {
    select(vec![
        "",
        "task",
        "é",
        "content-type",
        "amqp-types",
        "amqp-header-x",
        "amqp-priority",
        "amqp-exchange",
        "amqp-type",
    ])
}

fn any_string() -> BoxedStrategy<Vec<u8>> {
    prop_oneof![vec(any::<u8>(), 0..8), vec(0u8..128, 0..200)].boxed()
}

fn any_value() -> impl Strategy<Value = Vec<u8>> {
    let widths = Vec::from_iter(b"VbBsuIiDlT".iter().copied().zip([0, 1, 1, 2, 2, 4, 4, 5, 8, 8]));
    let leaf = prop_oneof![
        (select(widths), any::<[u8; 8]>())
            .prop_map(|((letter, width), bytes)| [&[letter][..], &bytes[..width]].concat()),
        (0u8..2).prop_map(|it| Vec::from([b't', it])),
        any::<f32>().prop_map(|it| [&b"f"[..], &it.to_be_bytes()].concat()),
        any::<f64>().prop_map(|it| [&b"d"[..], &it.to_be_bytes()].concat()),
        (select(Vec::from(["S", "x"])), any_string()).prop_map(|(letter, bytes)| long(letter, &bytes)),
    ];
    leaf.prop_recursive(2, 4, 2, |inner| {
        let array = vec(inner.clone(), 0..3).prop_map(|items| long("A", &items.concat()));
        prop_oneof![array, vec((any_name(), inner), 0..3).prop_map(|entries| table("F", &entries))]
    })
}

fn any_properties() -> impl Strategy<Value = Vec<u8>> {
    let values = PROPERTIES.iter().enumerate().map(|(position, (_, letter))| {
        let value = match letter {
            b'F' => vec((any_name(), any_value()), 0..12).prop_map(|entries| table("", &entries)).boxed(),
            b'B' => vec(any::<u8>(), 1).boxed(),
            b'T' => vec(any::<u8>(), 8).boxed(),
            _ if position == EXPIRATION => any::<u32>().prop_map(|ms| short(ms.to_string().as_bytes())).boxed(),
            _ => any_string().prop_map(|bytes| short(&bytes)).boxed(),
        };
        proptest::option::of((Just(position), value))
    });
    Vec::from_iter(values).prop_map(|values| properties(&Vec::from_iter(values.into_iter().flatten())))
}

proptest! {
    #[test]
    fn properties_arrive_unchanged(sent in any_properties(), exchange in select(Vec::from(["", "x"]))) {
        let (head, content) = publish(exchange, &sent).unwrap();
        prop_assert_eq!(head.is_direct, exchange.is_empty());
        prop_assert_eq!(decode_content(&content).unwrap().1, "body");
        prop_assert_eq!(deliver(&content, None), (format!("{exchange}:jobs"), sent));
    }

    #[test]
    fn forged_headers_give_well_formed_frames(
        letters in "[tbBsuIilLTfdDXxAFVé]{0,6}",
        entries in vec((any_name(), select(Vec::from([1, 1, 99])), "[0-9]{0,4}|[A-Z]{4}|é{130}"), 0..8),
    ) {
        let entries = entries.into_iter().map(|(name, times, text)| (name.repeat(times), text));
        let headers = [(headers::TYPES.to_owned(), letters)].into_iter().chain(entries).collect();
        parsed(&deliver(&encode_content(&headers, b"body"), None).1);
    }
}

/// Celery 5.7.0, recorded against RabbitMQ 4.2.5, names the task in a header. py-amqp 5.4.2 writes a large integer as `L`.
#[test]
fn celery_task_is_a_job() {
    let task = |letter| with_headers(&[("task", long("S", b"app.add")), ("n", vec![letter, 0, 0, 0, 1, 0, 0, 0, 0])]);
    let (_, content) = publish("", &task(b'L')).unwrap();
    assert_eq!(task_and_payload(&content), (Some("app.add"), &b"body"[..]));
    assert_eq!(headers::table(&content)["n"], Value::Integer(1 << 32));
    assert_eq!(deliver(&content, None).1, task(b'l'));
}

#[test]
fn large_headers_are_routed_and_arrive_whole() {
    let sent = with_headers(&vec![("a", long("S", &[b'a'; 200])); 200]);
    let (head, content) = publish("", &sent).unwrap();
    assert_eq!((head.is_direct, Envelope::of(&content).routing_key), (false, Some("jobs")));
    assert_eq!(deliver(&content, None).1, sent);
}

/// taskiq-aio-pika 0.6.1, recorded against RabbitMQ 4.2.5, delays a task by its expiration.
#[test]
fn expiration_is_a_ttl() {
    let ttl = |text: &str| publish("", &properties(&[(EXPIRATION, short(text.as_bytes()))])).map(|it| it.0.ttl_ms);
    assert_eq!(["0", "1500"].map(ttl), [Ok(1), Ok(1500)]);
    assert!(["", "-1", "1.5", "315360000001"].iter().all(|it| ttl(it).unwrap_err().code == Code::PreconditionFailed));
}

#[test]
fn gap_is_reported_with_its_own_delivery_only() {
    let gap = History { missed: 7, ..History::default() };
    let (_, plain) = publish("", &[0, 0]).unwrap();
    let (_, received) = deliver(&plain, Some(&gap));
    assert_eq!(received, with_headers(&[("x-missed-count", vec![b'l', 0, 0, 0, 0, 0, 0, 0, 7])]));

    let (_, forwarded) = publish("", &received).unwrap();
    assert!(headers::table(&forwarded).is_empty());
    let from_other_protocol = encode_content(&vec![("x-missed-count".to_owned(), "3".to_owned())], b"body");
    for content in [&forwarded[..], &from_other_protocol[..]] {
        assert_eq!(deliver(content, None).1, with_headers(&[]));
        assert_eq!(deliver(content, Some(&gap)).1, received);
    }
}

/// As recorded from RabbitMQ 4.2.5: a dead letter loses its expiration, and a republished `x-death` starts again.
#[test]
fn dead_letter_has_its_deaths_and_no_blind_copies() {
    let keys = |key: &[u8]| long("A", &long("S", key));
    let entries = table("", &[("CC", keys(b"copy")), ("BCC", keys(b"blind")), ("x-death", keys(b"old"))]);
    let (head, content) = publish("", &properties(&[(TABLE, entries), (EXPIRATION, short(b"9"))])).unwrap();
    assert_eq!((head.is_direct, Envelope::of(&content).copy_keys), (false, vec!["copy", "blind"]));
    let death = |queue, is_first| Death {
        queue: Name::new(queue).unwrap(),
        reason: DeathReason::Expired,
        count: 2,
        at: Timestamp(5000),
        exchange: String::new(),
        routing_key: "jobs".to_owned(),
        had_copies: is_first,
        is_first,
    };
    let deaths = vec![death("b", false), death("a", true)];
    let rerouted = Rerouted {
        exchange: "dlx".to_owned(),
        routing_key: "dead".to_owned(),
        has_copies: false,
        deaths,
        previous_exchange: "retry".to_owned(),
    };
    let history = History { deliveries: 4, attempts: 1, rerouted: Some(Box::new(rerouted)), ..History::default() };
    let (route, received) = deliver(&content, Some(&history));
    let received = parsed(&received);
    let text = |text: &str| AMQPValue::LongString(text.into());
    let headers = received.headers().as_ref().unwrap().inner();
    assert_eq!((route.as_str(), received.expiration(), headers.len()), ("dlx:dead", &None, 8));
    assert_eq!((&headers["x-first-death-queue"], &headers["x-last-death-queue"]), (&text("a"), &text("b")));
    assert_eq!((&headers["x-first-death-exchange"], &headers["x-last-death-exchange"]), (&text(""), &text("retry")));
    assert_eq!(headers["x-delivery-count"], AMQPValue::LongLongInt(1));
    let first = headers["x-death"].as_array().unwrap().as_slice()[1].as_field_table().unwrap().inner();
    assert_eq!((&first["original-expiration"], &first["time"]), (&text("9"), &AMQPValue::Timestamp(5)));
    assert_eq!(first["routing-keys"].as_array().unwrap().as_slice(), [text("jobs"), text("copy")]);
}
