//! Every acked copy is delivered, still waits, or ends by a stated rule or as a gap that its reader is told of.

use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::sharing::{Address, SendOptions, Target, WhenFull};
use restante_proto::queue::QueueSetting;
use restante_proto::request::operation::Operation;
use restante_proto::routing::{ConnectionId, Policy, PolicyScope, RoutingChange, RoutingError, TOPIC_EXCHANGE, Value};
use restante_proto::security::access::{AccessChange, AlsoDeleted, ListChange};
use restante_proto::security::auth::{Actor, Claims, Subject, UserKind};
use restante_proto::{ErrorCode, NamespaceId, SendOutcome, SendRejection, Timestamp};

use crate::fixture::{Log, arguments, name, permissions, text};

const READING: &str = "subscribe topic:events";
const GUEST: [&str; 3] = [READING, "manage queue:own", "consume queue:own"];
const STORED: SendOutcome = SendOutcome::Reached { inboxes: 1, full: 0 };
const MISSED: SendOutcome = SendOutcome::Reached { inboxes: 0, full: 1 };

/// A sender, the user `guest`, and the queue `own`, which holds two messages.
fn start(mut log: Log) -> (Log, ConnectionId) {
    log.add_user("guest", &GUEST);
    log.declare_queue("own", &[]);
    log.set("own", QueueSetting::MaxMessages(Some(2)));
    let sender = log.connect();
    (log, sender)
}

/// Like [`start`], with a subscription of `guest`, who is disabled.
fn start_suspended(log: Log) -> (Log, ConnectionId) {
    let (mut log, sender) = start(log);
    log.act_as("guest", |log| log.subscribe("own", "events"));
    log.disable("guest");
    (log, sender)
}

fn publish(log: &mut Log, sender: ConnectionId, payloads: &[&str]) -> Vec<SendOutcome> {
    payloads.iter().map(|payload| log.send_plain(sender, Target::Topic("events"), payload).unwrap()).collect()
}

/// What each pending message of `own` reports as missed.
fn gaps(log: &Log) -> Vec<u64> {
    log.queue("own").messages.values().map(|it| it.history.missed).collect()
}

fn purge(log: &mut Log) {
    log.operate(Operation::Purge(Address::Queue(name("own")))).unwrap();
    log.wait(0);
}

#[test]
fn full_queue_of_a_manager_rejects_publishes_by_default() {
    let routes: [fn(&mut Log); 2] = [|log| log.subscribe("own", "events"), |log| log.bind(TOPIC_EXCHANGE, "own", "#")];
    for route in routes {
        let (mut log, sender) = start(Log::new());
        log.access(AccessChange::SetTopicCrossing { namespace: name("default"), enabled: true });
        route(&mut log);
        assert_eq!(publish(&mut log, sender, &["1", "2"]), [STORED; 2]);
        assert_eq!(publish(&mut log, sender, &["3"]), [SendOutcome::Rejected(SendRejection::SubscriberFull)]);
        assert_eq!(log.queue("own").counters.skipped, 0);
    }
}

#[test]
fn stated_skip_outlasts_a_repeated_subscription_and_reports_its_gap() {
    let (mut log, sender) = start(Log::new());
    log.subscribe_with("own", "events", Some(WhenFull::Skip));
    log.subscribe("own", "events");
    assert_eq!(publish(&mut log, sender, &["1", "2", "3", "4", "5"]), [STORED, STORED, MISSED, MISSED, MISSED]);
    log.restart();
    assert_eq!(gaps(&log), [0, 3]);
}

#[test]
fn queue_that_may_not_make_publishers_wait_keeps_copies_up_to_the_cluster_limit() {
    let unstated = |log: &mut Log| {
        let subscriber = Address::Queue(name("own"));
        log.operate(Operation::Subscribe { subscriber, filter: name("events"), when_full: WhenFull::Skip }).unwrap();
    };
    let routes: [fn(&mut Log); 2] = [unstated, |log| log.act_as("guest", |log| log.subscribe("own", "events"))];
    for route in routes {
        let (mut log, sender) = start(Log::new());
        log.operate(Operation::UpdateQuotas(vec![ClusterQuota::InboxMessages(Some(4))])).unwrap();
        route(&mut log);
        assert_eq!(publish(&mut log, sender, &["1", "2", "3", "4", "5"]), [STORED, STORED, STORED, STORED, MISSED]);
        assert_eq!(gaps(&log), [0, 0, 0, 1]);
    }
}

#[test]
fn held_copies_are_released_in_order_before_later_ones() {
    let (mut log, sender) = start_suspended(Log::with_budget(2));
    let mut payloads = vec!["1", "2", "3", "4", "5", "6", "7", "8", "9"];
    assert_eq!(publish(&mut log, sender, &payloads), [STORED; 9]);
    log.restart();
    assert!(log.payloads("own").is_empty());

    log.enable("guest");
    publish(&mut log, sender, &["later"]);
    assert!(log.payloads("own").len() < 9, "the release must still be unfinished");
    log.restart();
    log.wait(0);
    payloads.push("later");
    assert_eq!(log.payloads("own"), payloads);
    assert_eq!(gaps(&log), [0; 10]);
}

#[test]
fn held_copies_go_to_a_new_login_after_a_jwt_has_expired() {
    let (mut log, sender) = start(Log::new());
    let subscribe_with_jwt = |log: &mut Log| {
        let issued_at = log.model.now.utc;
        let claims = Claims { roles: vec![name("guest")], issued_at, expires_at: Timestamp(issued_at.0 + 10) };
        let subject = Subject { namespace: NamespaceId::DEFAULT, name: name("bob"), kind: UserKind::External(claims) };
        log.actor.subject = Some(subject.into());
        log.subscribe("own", "events");
        log.actor = Actor::default();
        log.wait(0);
    };
    subscribe_with_jwt(&mut log);
    log.wait(20);
    assert_eq!(publish(&mut log, sender, &["1", "2", "3"]), [STORED; 3]);
    assert!(log.payloads("own").is_empty());
    subscribe_with_jwt(&mut log);
    assert_eq!(log.payloads("own"), ["1", "2", "3"]);
}

#[test]
fn held_copies_go_to_an_adopter() {
    let (mut log, sender) = start_suspended(Log::new());
    publish(&mut log, sender, &["1"]);
    log.add_user("heir", &GUEST);
    let objects = log.model.shared_objects(NamespaceId::DEFAULT).into_iter().collect();
    log.access(AccessChange::HandOver { from: name("guest"), to: name("heir"), objects });
    log.wait(0);
    assert_eq!(log.payloads("own"), ["1"]);
}

#[test]
fn held_copies_end_as_a_gap_if_the_permission_is_revoked() {
    let (mut log, sender) = start_suspended(Log::new());
    publish(&mut log, sender, &["secret", "secret"]);
    let change = |log: &mut Log, permissions| {
        log.access(AccessChange::UpdateRole { role: name("guest"), permissions });
        log.wait(0);
    };
    change(&mut log, ListChange::Remove(permissions(&[READING])));
    log.enable("guest");
    change(&mut log, ListChange::Add(permissions(&[READING])));
    publish(&mut log, sender, &["public"]);
    assert_eq!((log.payloads("own"), gaps(&log)), (vec!["public".to_owned()], vec![2]));
    assert_eq!(log.queue("own").counters.skipped, 2);
}

#[test]
fn gap_past_the_share_follows_the_held_copies() {
    let (mut log, sender) = start_suspended(Log::new());
    log.operate(Operation::UpdateQuotas(vec![ClusterQuota::OfflineBytes(5000)])).unwrap();
    let payload = "x".repeat(1000);
    assert_eq!(publish(&mut log, sender, &[payload.as_str(); 5]), [STORED, STORED, MISSED, MISSED, MISSED]);
    log.enable("guest");
    log.wait(0);
    assert_eq!(gaps(&log), [0, 3]);
}

#[test]
fn absent_reader_without_a_share_leaves_storage_for_the_others() {
    let (mut log, sender) = start(Log::new());
    log.act_as("guest", |log| log.subscribe("own", "events"));
    log.declare_queue("other", &[]);
    log.operate(Operation::UpdateQuotas(vec![ClusterQuota::StorageBytes(Some(1 << 20))])).unwrap();
    let payload = "x".repeat(50_000);
    let outcomes = publish(&mut log, sender, &[payload.as_str(); 25]);
    assert_eq!(outcomes, [[STORED; 15].as_slice(), &[MISSED; 10]].concat());
    assert!(matches!(log.send_plain(sender, Target::Queue("other"), &payload), Ok(SendOutcome::Accepted(_))));
}

#[test]
fn queue_with_held_copies_is_not_empty() {
    let (mut log, sender) = start_suspended(Log::new());
    publish(&mut log, sender, &["1"]);
    let delete = RoutingChange::DeleteQueue { name: name("own"), if_unused: false, if_empty: true };
    assert_eq!(log.change(None, delete), Err(RoutingError::NotEmpty.into()));
}

#[test]
fn policy_ttl_spares_the_copies_that_are_held_when_it_is_set() {
    let (mut log, sender) = start_suspended(Log::new());
    publish(&mut log, sender, &["before"]);
    let policy = Policy {
        name: name("ttl"),
        pattern: "^own$".into(),
        scope: PolicyScope::Queues,
        priority: 0,
        definition: arguments(&[("message-ttl", Value::Integer(10))]),
        covers_undeclared: false,
    };
    log.change(None, RoutingChange::SetPolicy(policy)).unwrap();
    log.wait(1);
    publish(&mut log, sender, &["after"]);
    log.restart();
    log.wait(100);
    log.enable("guest");
    log.wait(0);
    log.restart();
    assert_eq!(log.payloads("own"), ["before"]);
}

#[test]
fn purge_discards_held_copies() {
    let (mut log, sender) = start_suspended(Log::new());
    publish(&mut log, sender, &["1", "2"]);
    purge(&mut log);
    publish(&mut log, sender, &["3"]);
    log.enable("guest");
    log.wait(0);
    assert_eq!((log.payloads("own"), log.queue("own").counters.purged), (vec!["3".to_owned()], 2));
}

#[test]
fn last_owner_of_a_subscription_is_deleted_only_with_it() {
    let (mut log, sender) = start(Log::new());
    log.act_as("guest", |log| log.subscribe("own", "events"));
    let delete = |also| Operation::Access(AccessChange::DeleteUser { user: name("guest"), also });
    assert!(matches!(log.operate(delete(AlsoDeleted::default())), Err(ErrorCode::InUse { .. })));
    assert_eq!(publish(&mut log, sender, &["1"]), [STORED]);
    log.operate(delete(AlsoDeleted { objects: true, delayed_messages: false })).unwrap();
    log.wait(0);
    assert_eq!(publish(&mut log, sender, &["2"]), [SendOutcome::Reached { inboxes: 0, full: 0 }]);
}

#[test]
fn delayed_job_outlasts_its_sender_unless_the_request_says_otherwise() {
    for (delayed_messages, expected) in [(false, 1), (true, 0)] {
        let (mut log, _) = start(Log::new());
        log.add_user("web", &["send queue:own"]);
        log.act_as("web", |log| {
            let sender = log.connect();
            log.send(sender, Target::Queue("own"), SendOptions { delay_ms: 10, ..Default::default() }, &[], "job")
                .unwrap();
        });
        log.access(AccessChange::DeleteUser {
            user: name("web"),
            also: AlsoDeleted { objects: false, delayed_messages },
        });
        log.wait(0);
        log.restart();
        log.wait(10);
        assert_eq!(log.payloads("own").len(), expected);
    }
}

#[test]
fn dead_letter_that_waits_for_a_target_survives_its_deletion() {
    let mut log = Log::new();
    let sender = log.connect();
    log.declare_queue("full", &[("x-max-length", Value::Integer(0)), ("x-overflow", text("reject-publish"))]);
    log.bind("amq.fanout", "full", "");
    log.declare_queue("jobs", &[("x-message-ttl", Value::Integer(10)), ("x-dead-letter-exchange", text("amq.fanout"))]);
    log.send_plain(sender, Target::Queue("jobs"), "letter").unwrap();
    log.wait(10);
    log.change(None, RoutingChange::DeleteQueue { name: name("full"), if_unused: false, if_empty: false }).unwrap();
    log.wait(0);
    assert_eq!(log.payloads("jobs.dlq"), ["letter"]);
}
