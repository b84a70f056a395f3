//! Exchanges, bindings, and the sends of connections.

use restante_model::Event;
use restante_proto::messaging::sharing::{Address, SendOptions, Target};
use restante_proto::queue::QueueSetting;
use restante_proto::request::command::{Command, encode_content};
use restante_proto::request::operation::Operation;
use restante_proto::request::run::SendGroup;
use restante_proto::routing::ExchangeKind::{Direct, Fanout, Topic};
use restante_proto::routing::RoutingChange::{Bind, DeclareExchange, DeleteExchange, Unbind};
use restante_proto::routing::{
    Binding, ConnectionId, ExchangeDeclaration, ExchangeInfo, RoutingAnswer, RoutingError, RoutingOutcome,
    RoutingQuery, Value, headers,
};
use restante_proto::security::access::{AccessChange, AlsoDeleted, ListChange};
use restante_proto::security::auth::Actor;
use restante_proto::wire::client::SendFailure;
use restante_proto::{ErrorCode, NamespaceId, SendOutcome, SendRejection, Sequence};

use crate::fixture::*;

type Sent = Result<SendOutcome, SendFailure>;

/// Adds the queues `a` and `b`, and a connection.
fn with_queues(mut log: Log) -> (Log, ConnectionId) {
    log.declare_queue("a", &[]);
    log.declare_queue("b", &[]);
    let connection = log.connect();
    (log, connection)
}

fn reached(inboxes: u32) -> Sent {
    Ok(SendOutcome::Reached { inboxes, full: 0 })
}

fn declare(log: &mut Log, exchange: &str, declaration: ExchangeDeclaration) -> Result<RoutingOutcome, ErrorCode> {
    log.change(None, DeclareExchange { name: name(exchange), declaration })
}

fn info(log: &Log, exchange: &str) -> Option<ExchangeInfo> {
    let RoutingAnswer::Exchange(info) = log.query(RoutingQuery::Exchange(name(exchange))) else {
        panic!("another answer")
    };
    info
}

/// Publishes a run to `amq.direct`. The payload of each message is its position.
fn publish_run(log: &mut Log, producer: ConnectionId, keys: &[&str]) -> Vec<Sent> {
    let content = |(index, key): (usize, &&str)| {
        encode_content(&vec![(headers::ROUTING_KEY.to_owned(), key.to_string())], index.to_string().as_bytes())
    };
    let contents = Vec::from_iter(keys.iter().enumerate().map(content));
    let confirmed = log.model.producers[&producer].last;
    let groups = vec![SendGroup {
        to: Target::Exchange("amq.direct"),
        count: keys.len() as u32,
        options: None,
        keys: Vec::new(),
    }];
    let sequence = Sequence(confirmed.0 + 1);
    let sizes = contents.iter().map(|it| it.len() as u32).collect();
    let events = log.apply(&Command::SendBatch { producer, sequence, confirmed, groups, sizes }, &contents.concat());
    events.into_iter().filter_map(|it| if let Event::Sent { result, .. } = it { Some(result) } else { None }).collect()
}

/// Celery 5.7.0 binds `#` and `worker.#` for events, and patterns that begin with `#` for delays (recorded traffic).
#[test]
fn topic_wildcards_may_be_anywhere() {
    let (mut log, connection) = with_queues(Log::new());
    for (pattern, matching, others) in [
        ("#", &["", "a.b"][..], &[][..]),
        ("worker.#", &["worker", "worker.a.b"], &["workers", "a.worker"]),
        ("#.celery", &["celery", "0.1.celery"], &["celery.a"]),
        ("*", &["a", "#"], &["", "a.b"]),
        ("a.#.#.*", &["a.b", "a.", "a.b.c.d"], &["a"]),
        ("a#", &["a#"], &["a", "a#.b"]),
        ("", &[""], &[".", "a"]),
    ] {
        log.bind("amq.topic", "a", pattern);
        for key in matching.iter().chain(others) {
            let expected = reached(matching.contains(key).into());
            assert_eq!(log.publish(connection, "amq.topic", key, ""), expected, "{pattern:?} and {key:?}");
        }
        log.change(None, Unbind(binding("amq.topic", "a", pattern))).unwrap();
    }
}

#[test]
fn headers_match_by_type_and_mode() {
    let (mut log, connection) = with_queues(Log::new());
    let sent = [(headers::TYPES, "I"), ("size", "1"), ("x-zone", "eu")];
    for (mode, size, zone, copies) in [
        ("all", Value::Integer(1), "us", 1),
        ("all", text("1"), "eu", 0),
        ("all-with-x", Value::Void, "eu", 1),
        ("all-with-x", Value::Void, "us", 0),
        ("any", Value::Integer(2), "eu", 0),
        ("any-with-x", Value::Integer(2), "eu", 1),
    ] {
        let arguments = arguments(&[("x-match", text(mode)), ("size", size), ("x-zone", text(zone))]);
        let binding = Binding { arguments, ..binding("amq.match", "a", "ignored") };
        log.change(None, Bind(binding.clone())).unwrap();
        let outcome = log.send(connection, Target::Exchange("amq.match"), SendOptions::default(), &sent, "");
        assert_eq!(outcome, reached(copies), "{binding:?}");
        log.change(None, Unbind(binding)).unwrap();
    }
}

/// Celery 5.7.0 passes the delays of quorum queues through 29 chained exchanges (recorded traffic).
#[test]
fn chains_and_cycles_give_each_queue_one_copy() {
    let (mut log, connection) = with_queues(Log::new());
    (0..29).for_each(|level| log.declare_exchange(&level.to_string(), Topic));
    (0..29).for_each(|level| log.bind_exchange(&level.to_string(), &((level + 1) % 29).to_string(), "0.#"));
    for (exchange, queue) in [("3", "a"), ("28", "a"), ("28", "b")] {
        log.bind(exchange, queue, "#.celery");
    }
    log.restart();
    assert_eq!(log.publish(connection, "0", "0.celery", "task"), reached(2));
    assert_eq!([log.payloads("a"), log.payloads("b")], [["task"]; 2]);
}

#[test]
fn alternate_exchange_gets_only_what_matches_no_binding() {
    let (mut log, connection) = with_queues(Log::new());
    for (exchange, alternate, internal) in [("first", "second", false), ("second", "", true)] {
        let alternate = Some(alternate.to_owned());
        declare(&mut log, exchange, ExchangeDeclaration { alternate, internal, ..ExchangeDeclaration::new(Direct) })
            .unwrap();
    }
    assert_eq!(log.publish(connection, "first", "b", "1"), reached(1));
    log.bind("first", "a", "b");
    assert_eq!(log.publish(connection, "first", "b", "2"), reached(1));
    assert_eq!([log.payloads("a"), log.payloads("b")], [["2"], ["1"]]);
    assert_eq!(log.publish(connection, "second", "b", ""), Ok(SendOutcome::Rejected(SendRejection::InternalExchange)));
    assert_eq!(log.publish(connection, "third", "b", ""), Ok(SendOutcome::Rejected(SendRejection::NoSuchExchange)));
}

/// rascal 21.0.1, FastStream 0.7.8 and taskiq-aio-pika 0.6.1 publish with `mandatory` (recorded traffic).
#[test]
fn unroutable_messages_are_counted_and_rejected_if_mandatory() {
    let (mut log, connection) = with_queues(Log::new());
    log.declare_exchange("own", Direct);
    for exchange in ["own", "amq.direct"] {
        log.bind(exchange, "a", "known");
        log.restart();
        let to = Target::Exchange(exchange);
        let options = SendOptions { mandatory: true, ..SendOptions::default() };
        assert_eq!(log.send(connection, to.clone(), options, &[(headers::COPY_KEY, "known")], ""), reached(1));
        assert_eq!(log.send(connection, to, options, &[], ""), Ok(SendOutcome::Rejected(SendRejection::NoSubscribers)));
        assert_eq!(log.publish(connection, exchange, "unknown", ""), reached(0));
        log.restart();
        assert_eq!(info(&log, exchange).map(|it| (it.published, it.unroutable)), Some((3, 2)));
    }
}

/// oslo.messaging 18.4.0 looks for `durable` in the error of a declaration (its source).
#[test]
fn declarations_are_strict_and_the_prefix_is_reserved() {
    let mut log = Log::new();
    let topic = ExchangeDeclaration::new(Topic);
    for (exchange, existed) in [("own", false), ("own", true), ("amq.topic", true)] {
        assert_eq!(declare(&mut log, exchange, topic.clone()), Ok(RoutingOutcome::Done { existed }));
    }
    let error = declare(&mut log, "own", ExchangeDeclaration { durable: false, ..topic.clone() }).unwrap_err();
    assert!(error.to_string().contains("durable"), "{error}");
    assert_eq!(declare(&mut log, "amq.own", topic), Err(RoutingError::ReservedName.into()));
    log.bind_exchange("own", "amq.topic", "");
    let mut delete = |exchange| log.change(None, DeleteExchange { name: name(exchange), if_unused: true });
    assert_eq!(delete("amq.topic"), Err(RoutingError::ReservedName.into()));
    assert_eq!(delete("own"), Err(RoutingError::InUse.into()));
    assert_eq!(delete("missing"), Ok(RoutingOutcome::Done { existed: false }));
}

/// oslo.messaging 18.4.0 uses auto-delete fanout exchanges (recorded traffic).
#[test]
fn auto_delete_exchanges_end_with_their_last_binding() {
    let (mut log, _) = with_queues(Log::new());
    for exchange in ["outer", "inner"] {
        declare(&mut log, exchange, ExchangeDeclaration { auto_delete: true, ..ExchangeDeclaration::new(Fanout) })
            .unwrap();
    }
    log.bind_exchange("outer", "inner", "");
    log.bind("inner", "a", "");
    log.bind("inner", "b", "");
    log.change(None, Unbind(binding("inner", "a", ""))).unwrap();
    assert_eq!(log.state.totals().exchanges, 2);
    log.operate(Operation::DeleteQueue { queue: name("b") }).unwrap();
    assert_eq!([info(&log, "outer"), info(&log, "inner")], [None, None]);
}

#[test]
fn new_objects_do_not_inherit_bindings_that_await_removal() {
    let exchange = Operation::Routing {
        connection: None,
        change: Box::new(DeleteExchange { name: name("own"), if_unused: false }),
    };
    for deletion in [exchange, Operation::DeleteQueue { queue: name("a") }] {
        let (mut log, connection) = with_queues(Log::with_budget(1));
        log.declare_exchange("own", Direct);
        (0..10).for_each(|key| log.bind("own", "a", &key.to_string()));
        log.operate(deletion).unwrap();
        assert_eq!(log.state.totals().bindings, 9);
        log.declare_exchange("own", Direct);
        log.declare_queue("a", &[]);
        log.restart();
        assert_eq!(log.publish(connection, "own", "9", ""), reached(0));
        log.bind("own", "a", "9");
        log.wait(0);
        assert_eq!((log.publish(connection, "own", "9", ""), log.state.totals().bindings), (reached(1), 1));
    }
}

#[test]
fn bindings_act_with_the_permissions_of_their_owner() {
    let (mut log, connection) = with_queues(Log::new());
    let user = name("alice");
    log.operate(Operation::Access(AccessChange::CreateUser { user: user.clone(), roles: vec![name("app")] })).unwrap();
    log.actor.subject = Some(log.model.stored_user(NamespaceId::DEFAULT, &user));
    log.declare_exchange("own", Fanout);
    log.bind("own", "a", "");
    log.bind("own", "b", "");
    log.actor = Actor::default();
    assert_eq!(log.publish(connection, "own", "", ""), reached(2));
    let roles = Some(ListChange::Replace(vec![name("monitor")]));
    log.operate(Operation::Access(AccessChange::UpdateUser { user: user.clone(), roles, disabled: None })).unwrap();
    assert_eq!(log.publish(connection, "own", "", ""), reached(0));
    log.bind("own", "a", "");
    log.access(AccessChange::DeleteUser { user, also: AlsoDeleted { objects: true, delayed_messages: false } });
    assert_eq!((log.publish(connection, "own", "", ""), log.state.totals().bindings), (reached(1), 1));
}

#[test]
fn routes_outlast_a_user_once_another_has_declared_them() {
    let (mut log, connection) = with_queues(Log::new());
    let users = Vec::from_iter((0..10).map(|number| name(&format!("user{number}"))));
    for user in &users {
        log.operate(Operation::Access(AccessChange::CreateUser { user: user.clone(), roles: vec![name("app")] }))
            .unwrap();
        log.actor.subject = Some(log.model.stored_user(NamespaceId::DEFAULT, user));
        let alternate = Some("amq.fanout".to_owned());
        declare(&mut log, "own", ExchangeDeclaration { alternate, ..ExchangeDeclaration::new(Direct) }).unwrap();
        log.declare_queue("delay", &[("x-message-ttl", Value::Integer(5)), ("x-dead-letter-exchange", text("own"))]);
        log.bind("amq.fanout", "a", "");
        log.actor = Actor::default();
    }
    assert_eq!((log.state.totals().bindings, info(&log, "amq.fanout").unwrap().bindings), (8, 1));
    // Neither the first user nor the latest remains.
    for user in users.into_iter().filter(|user| user.as_str() != "user1") {
        log.operate(Operation::Access(AccessChange::DeleteUser { user, also: Default::default() })).unwrap();
    }
    log.restart();
    log.publish(connection, "", "delay", "late").unwrap();
    log.wait(10);
    assert_eq!(log.payloads("a"), ["late"]);
    log.bind("amq.fanout", "a", "");
    log.change(None, Unbind(binding("amq.fanout", "a", ""))).unwrap();
    assert_eq!(log.state.totals().bindings, 0);
}

#[test]
fn run_is_divided_by_its_routes() {
    let (mut log, connection) = with_queues(Log::new());
    log.bind("amq.direct", "a", "a");
    log.bind("amq.direct", "b", "b");
    assert_eq!(
        publish_run(&mut log, connection, &["a", "a", "b", "b", "b", "c", "a"]),
        [1, 1, 1, 1, 1, 0, 1].map(reached)
    );
    assert_eq!([log.payloads("a"), log.payloads("b")], [["0", "1", "6"], ["2", "3", "4"]]);
}

/// Celery 5.7.0, Dramatiq 2.2.1 and Symfony Messenger 7.4.21 use no confirms, and would not notice a rejection (recorded traffic).
#[test]
fn quota_blocks_a_connection_and_keeps_its_order() {
    let (mut log, connection) = with_queues(Log::new());
    log.operate(Operation::UpdateQueue { queue: name("b"), settings: vec![QueueSetting::MaxMessages(Some(1))] })
        .unwrap();
    log.bind("amq.direct", "a", "");
    log.bind("amq.direct", "b", "");
    let blocked = Err(SendFailure::Blocked(SendRejection::QueueFull));
    let gap = Err(SendFailure::Gap { expected: Sequence(2) });
    assert_eq!(publish_run(&mut log, connection, &[""; 3]), [reached(2), blocked.clone(), gap]);
    assert_eq!(log.send(connection, Target::Queue("b"), SendOptions::default(), &[], ""), blocked);
    log.operate(Operation::Purge(Address::Queue(name("b")))).unwrap();
    assert_eq!(log.publish(connection, "amq.direct", "", "1"), reached(2));
    assert_eq!(log.payloads("a"), ["0", "1"]);
}

#[test]
fn length_limit_refuses_only_the_copy_of_its_queue() {
    let (mut log, connection) = with_queues(Log::new());
    log.declare_queue("short", &[("x-max-length", Value::Integer(1)), ("x-overflow", text("reject-publish"))]);
    log.bind("amq.direct", "a", "");
    log.bind("amq.direct", "short", "");
    assert_eq!(
        publish_run(&mut log, connection, &[""; 2]),
        [reached(2), Ok(SendOutcome::Reached { inboxes: 1, full: 1 })]
    );
    let refused = log.send(connection, Target::Queue("short"), SendOptions::default(), &[], "");
    assert_eq!(refused, Ok(SendOutcome::Rejected(SendRejection::LengthLimit)));
}

#[test]
fn message_larger_than_a_quota_is_rejected_and_blocks_nothing() {
    let (mut log, connection) = with_queues(Log::new());
    log.operate(Operation::UpdateQueue { queue: name("b"), settings: vec![QueueSetting::MaxBytes(Some(4096))] })
        .unwrap();
    log.bind("amq.direct", "a", "");
    log.bind("amq.direct", "b", "");
    let large = "x".repeat(4096);
    let rejected = Ok(SendOutcome::Rejected(SendRejection::LargerThanQueue));
    assert_eq!(log.publish(connection, "amq.direct", "", &large), rejected);
    assert_eq!(log.send(connection, Target::Queue("b"), SendOptions::default(), &[], &large), rejected);
    assert_eq!(log.publish(connection, "amq.direct", "", "small"), reached(2));
    assert_eq!(log.payloads("a"), ["small"]);
}
