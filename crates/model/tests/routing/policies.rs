//! Policies, and exchanges that delay messages.

use restante_proto::limits::POLICY_QUEUES_PER_ENTRY_MAX;
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::request::operation::Operation;
use restante_proto::routing::headers::{DELAY, EXCHANGE, ROUTING_KEY};
use restante_proto::routing::{
    ConnectionId, ExchangeDeclaration, ExchangeKind, Policy, PolicyScope, RoutingAnswer, RoutingChange, RoutingQuery,
    Value,
};

use crate::fixture::*;

fn policy(policy_name: &str, pattern: &str, priority: i32, definition: &[(&str, Value)]) -> Policy {
    Policy {
        name: name(policy_name),
        pattern: pattern.to_owned(),
        scope: PolicyScope::All,
        priority,
        definition: arguments(definition),
        covers_undeclared: false,
    }
}

fn ttl_policy(policy_name: &str, pattern: &str, priority: i32, millis: i64) -> Policy {
    policy(policy_name, pattern, priority, &[("message-ttl", Value::Integer(millis))])
}

fn set(log: &mut Log, policy: Policy) {
    log.change(None, RoutingChange::SetPolicy(policy)).unwrap();
}

fn ttl_of(log: &Log, queue: &str) -> Option<u64> {
    log.queue(queue).queue.settings.ttl_ms
}

#[test]
fn highest_policy_covers_present_and_future_queues_and_an_override_beats_it() {
    let mut log = Log::new();
    log.declare_queue("jobs.old", &[]);
    log.declare_queue("jobs.short", &[("x-message-ttl", Value::Integer(5))]);
    log.declare_queue("mail", &[]);
    set(&mut log, ttl_policy("all", "", 0, 900));
    set(&mut log, ttl_policy("jobs", "^jobs", 1, 100));
    log.declare_queue("jobs.new", &[]);
    let overrides = arguments(&[("x-message-ttl", Value::Integer(700))]);
    log.change(None, RoutingChange::OverrideArguments { name: name("jobs.new"), overrides }).unwrap();
    log.restart();
    let ttls = |log: &Log| ["jobs.old", "jobs.short", "jobs.new", "mail"].map(|queue| ttl_of(log, queue).unwrap());
    assert_eq!(ttls(&log), [100, 5, 700, 900]);
    log.change(None, RoutingChange::DeletePolicy(name("jobs"))).unwrap();
    assert_eq!(ttls(&log), [900, 5, 700, 900]);
}

#[test]
fn policy_covers_an_undeclared_queue_only_if_it_opts_in() {
    let mut log = Log::new();
    log.operate(Operation::CreateQueue { queue: name("tasks"), settings: Vec::new() }).unwrap();
    set(&mut log, ttl_policy("all", "", 0, 900));
    assert_eq!(ttl_of(&log, "tasks"), None);
    set(&mut log, Policy { covers_undeclared: true, ..ttl_policy("all", "", 0, 900) });
    assert_eq!(ttl_of(&log, "tasks"), Some(900));
    log.change(None, RoutingChange::DeletePolicy(name("all"))).unwrap();
    assert_eq!(ttl_of(&log, "tasks"), None);
}

#[test]
fn policy_reaches_many_queues_over_several_entries_and_a_restart() {
    let mut log = Log::new();
    let queues = Vec::from_iter((0..POLICY_QUEUES_PER_ENTRY_MAX + 10).map(|number| format!("q{number}")));
    queues.iter().for_each(|queue| log.declare_queue(queue, &[]));
    set(&mut log, ttl_policy("all", "", 0, 900));
    let covered = |log: &Log| queues.iter().filter(|queue| ttl_of(log, queue).is_some()).count();
    assert_eq!(covered(&log), POLICY_QUEUES_PER_ENTRY_MAX);
    log.restart();
    log.wait(0);
    assert_eq!(covered(&log), queues.len());
}

#[test]
fn dry_run_counts_what_a_limit_would_discard() {
    let mut log = Log::new();
    let connection = log.connect();
    log.declare_queue("jobs", &[]);
    for payload in ["a", "b", "c"] {
        log.send(connection, Target::Queue("jobs"), SendOptions::default(), &[], payload).unwrap();
    }
    let short = policy("short", "", 0, &[("max-length", Value::Integer(1))]);
    let query =
        RoutingQuery::PolicyEffects { name: name("short"), policy: Some(short.clone().into()), after: None, limit: 9 };
    let RoutingAnswer::PolicyEffects(effects, false) = log.query(query) else { panic!("one page") };
    assert_eq!((effects[0].removed, effects[0].dead_letters, log.payloads("jobs").len()), (2, false, 3));
    set(&mut log, short);
    log.wait(0);
    assert_eq!(log.payloads("jobs"), ["c"]);
}

#[test]
fn ttl_of_a_policy_spares_the_messages_that_a_queue_holds() {
    let mut log = Log::new();
    let connection = log.connect();
    log.declare_queue("jobs", &[]);
    let send = |log: &mut Log, payload| {
        log.send(connection, Target::Queue("jobs"), SendOptions::default(), &[], payload).unwrap();
    };
    send(&mut log, "old");
    log.wait(5000);
    let short = ttl_policy("short", "", 0, 1000);
    let query =
        RoutingQuery::PolicyEffects { name: name("short"), policy: Some(short.clone().into()), after: None, limit: 9 };
    let RoutingAnswer::PolicyEffects(effects, false) = log.query(query) else { panic!("one page") };
    assert_eq!(effects[0].removed, 0);
    set(&mut log, short);
    send(&mut log, "new");
    log.restart();
    assert_eq!(log.payloads("jobs"), ["old", "new"]);
    log.wait(1000);
    assert_eq!(log.payloads("jobs"), ["old"], "a later message expires behind it");

    set(&mut log, ttl_policy("short", "", 0, 2000));
    log.wait(5000);
    assert_eq!(log.payloads("jobs"), ["old"]);
    let overrides = arguments(&[("x-message-ttl", Value::Integer(700))]);
    log.change(None, RoutingChange::OverrideArguments { name: name("jobs"), overrides }).unwrap();
    assert!(log.payloads("jobs").is_empty(), "a TTL that is set on the queue itself applies to all");
}

#[test]
fn spared_message_keeps_the_ttl_that_it_had() {
    let mut log = Log::new();
    let connection = log.connect();
    log.declare_queue("jobs", &[("x-message-ttl", Value::Integer(5000))]);
    log.send(connection, Target::Queue("jobs"), SendOptions::default(), &[], "old").unwrap();
    set(&mut log, ttl_policy("short", "", 0, 1000));
    set(&mut log, ttl_policy("short", "", 0, 100));
    log.wait(4000);
    assert_eq!(log.payloads("jobs"), ["old"]);
    log.wait(1000);
    assert!(log.payloads("jobs").is_empty());
}

fn publish_later(log: &mut Log, by: ConnectionId, delay: &str, payload: &str) {
    let headers = [(DELAY, delay), (EXCHANGE, "later"), (ROUTING_KEY, "eu")];
    log.send(by, Target::Exchange("later"), SendOptions::default(), &headers, payload).unwrap();
}

#[test]
fn delayed_message_follows_the_bindings_at_its_due_time() {
    let mut log = Log::new();
    let connection = log.connect();
    let declaration = ExchangeDeclaration { is_delayed: true, ..ExchangeDeclaration::new(ExchangeKind::Direct) };
    log.change(None, RoutingChange::DeclareExchange { name: name("later"), declaration }).unwrap();
    log.declare_queue("jobs", &[]);
    publish_later(&mut log, connection, "200", "second");
    publish_later(&mut log, connection, "100", "first");
    log.bind("later", "jobs", "eu");
    publish_later(&mut log, connection, "-100", "negated");
    log.restart();
    log.wait(99);
    assert_eq!(log.payloads("jobs"), ["negated"]);
    log.wait(101);
    assert_eq!(log.payloads("jobs"), ["negated", "first", "second"]);
}

#[test]
fn delayed_message_exceeds_a_limit_that_would_refuse_it_and_keeps_its_exchange() {
    let mut log = Log::new();
    let connection = log.connect();
    let declaration =
        ExchangeDeclaration { is_delayed: true, auto_delete: true, ..ExchangeDeclaration::new(ExchangeKind::Direct) };
    log.change(None, RoutingChange::DeclareExchange { name: name("later"), declaration }).unwrap();
    log.declare_queue("jobs", &[("x-max-length", Value::Integer(0)), ("x-overflow", text("reject-publish"))]);
    log.bind("later", "jobs", "eu");
    publish_later(&mut log, connection, "100", "due");
    log.change(None, RoutingChange::Unbind(binding("later", "jobs", "eu"))).unwrap();
    assert!(log.change(None, RoutingChange::DeleteExchange { name: name("later"), if_unused: true }).is_err());
    log.bind("later", "jobs", "eu");
    log.wait(100);
    assert_eq!(log.payloads("jobs"), ["due"]);
}

#[test]
fn default_exchange_of_a_policy_needs_permissions_unless_the_policy_has_the_key() {
    let mut log = Log::new();
    log.declare_queue("jobs", &[]);
    let route = [("dead-letter-exchange", text("")), ("dead-letter-routing-key", text("failed"))];
    for (keys, is_trusted) in [(1, false), (2, true)] {
        set(&mut log, policy("route", "", 0, &route[..keys]));
        assert_eq!(log.queue("jobs").queue.amqp.as_ref().unwrap().rules.has_policy_route, is_trusted);
    }
}
