use super::arguments::{HeaderMatch, LengthOverflow};
use super::headers::{self, Envelope};
use super::*;
use crate::request::command::encode_content;
use crate::security::permission::Permission;
use crate::wire::frame;
use crate::{Release, limits};

fn arguments(entries: &[(&str, char, &str)]) -> Arguments {
    entries.iter().map(|(name, letter, text)| ((*name).to_owned(), Value::of_text(*letter, text))).collect()
}

fn queue(entries: &[(&str, char, &str)]) -> QueueDeclaration {
    QueueDeclaration { durable: true, arguments: arguments(entries), ..QueueDeclaration::default() }
}

/// Recorded against RabbitMQ 4.2.5: clients send one TTL as `I`, `l` or `L`, and unknown arguments are not compared.
#[test]
fn declarations_are_compared_by_the_values_of_known_arguments() {
    let first = queue(&[("x-message-ttl", 'I', "5")]);
    let same = queue(&[("x-message-ttl", 'L', "5"), ("x-queue-type", 'S', "classic"), ("team", 'S', "a")]);
    assert_eq!(first.check_equivalent(&same), Ok(()));
    let error = first.check_equivalent(&queue(&[])).unwrap_err().to_string();
    assert!(error.starts_with("x-message-ttl is '5', not none"), "{error}");
}

/// The source of oslo.messaging 18.4.0 looks for `inequivalent arg 'durable'`.
#[test]
fn durable_is_compared_first() {
    let checked = queue(&[("x-expires", 'I', "5")]).check_equivalent(&QueueDeclaration::default());
    assert!(matches!(checked, Err(RoutingError::Inequivalent { argument, .. }) if argument == "durable"));
}

/// Recorded from Celery 5.7.0 with quorum queues: the longest of its delay queues.
#[test]
fn celery_delay_queue_is_valid_and_can_be_overridden() {
    let declaration = queue(&[
        ("x-queue-type", 'S', "quorum"),
        ("x-message-ttl", 'L', "134217728000"),
        ("x-overflow", 'S', "reject-publish"),
        ("x-dead-letter-strategy", 'S', "at-least-once"),
        ("x-dead-letter-exchange", 'S', "celery_delayed_26"),
    ]);
    let rules = QueueRules::of(&declaration, &Arguments::new()).unwrap();
    assert_eq!((rules.message_ttl_ms, rules.overflow), (Some(1000 << 27), LengthOverflow::RejectPublish));
    let overridden =
        QueueRules::of(&declaration, &arguments(&[("x-message-ttl", 'V', ""), ("x-max-length", 'b', "0")]));
    assert_eq!(overridden, Ok(QueueRules { message_ttl_ms: None, max_length: Some(0), ..rules }));
}

#[test]
fn invalid_argument_is_named() {
    for entry in [
        ("x-expires", 'I', "0"),
        ("x-message-ttl", 'I', "-1"),
        ("x-max-length", 'S', "1"),
        ("x-max-priority", 'I', "256"),
        ("x-overflow", 'S', "drop"),
        ("x-queue-type", 'S', "stream"),
        ("x-dead-letter-exchange", 'S', "\n"),
        ("x-dead-letter-routing-key", 'S', "k"),
    ] {
        let rules = QueueRules::of(&queue(&[entry]), &Arguments::new());
        assert!(
            matches!(rules, Err(RoutingError::InvalidArgument { argument, .. }) if argument == entry.0),
            "{entry:?}"
        );
    }
    assert!(HeaderMatch::of(&arguments(&[("x-match", 'S', "most")])).is_err());
    let declaration = queue(&[("note", 'S', &"a".repeat(limits::ARGUMENT_TABLE_BYTES_MAX))]);
    assert!(RoutingChange::DeclareQueue { name: Name::new("q").unwrap(), declaration }.validate().is_err());
}

#[test]
fn head_of_any_content_reads_like_the_content() {
    let escaped = headers::header_name("content-type");
    let pairs = [
        (headers::ROUTING_KEY, "a"),
        ("content-type", "text/plain"),
        ("retries", "3"),
        (&*escaped, "true"),
        (headers::TYPES, "It"),
        (headers::COPY_KEY, "b"),
        ("task", "7"),
    ];
    let content = encode_content(&pairs.map(|(name, text)| (name.to_owned(), text.to_owned())).to_vec(), b"body");
    assert_eq!(Vec::from_iter(Envelope::of(&content).keys()), ["a", "b"]);
    let expected = arguments(&[("retries", 'l', "3"), ("content-type", 't', "true"), ("task", 'S', "7")]);
    assert_eq!((headers::table(&content), headers::head(&content).len()), (expected, content.len() - 4));
    for cut in (0..=content.len()).map(|length| &content[..length]) {
        let head = headers::head(cut);
        assert_eq!((Envelope::of(head), headers::table(head)), (Envelope::of(cut), headers::table(cut)));
    }
}

#[test]
fn size_of_a_route_is_an_upper_bound() {
    let long = "a".repeat(255);
    let death = Death {
        queue: Name::new(&long).unwrap(),
        reason: DeathReason::Expired,
        count: u64::MAX,
        at: Timestamp(u64::MAX),
        exchange: long.clone(),
        routing_key: long.clone(),
        had_copies: true,
        is_first: true,
    };
    let deaths = vec![death; limits::DEATHS_MAX];
    let route = Rerouted {
        exchange: long.clone(),
        routing_key: long.clone(),
        has_copies: true,
        deaths,
        previous_exchange: long,
    };
    assert!(frame::encode(&route).len() <= route.bytes());
}

#[test]
fn permission_on_exchanges_is_a_plain_grant_of_release_0_3() {
    for text in ["publish exchange:orders", "subscribe exchange:${user}/*", "monitor exchange:*"] {
        let permission: Permission = text.parse().unwrap();
        assert_eq!((permission.to_string().as_str(), Release::of(&permission)), (text, Release::V0_3));
    }
    for text in ["send exchange:a", "deny publish exchange:a", "publish exchange:${client_id}", "publish exchange:a.>"]
    {
        assert!(text.parse::<Permission>().is_err(), "{text}");
    }
}
