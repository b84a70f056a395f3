//! Every kind of route beside a healthy one, and the crossing between topics and `amq.topic`.

use restante_proto::messaging::sharing::Target;
use restante_proto::queue::QueueSetting;
use restante_proto::request::operation::Operation;
use restante_proto::routing::{ConnectionId, ExchangeKind, RouteKind, TOPIC_EXCHANGE, Value};
use restante_proto::security::access::{AccessChange, ListChange};
use restante_proto::security::auth::{Actor, Claims, Subject, UserKind};
use restante_proto::security::ownership::SharedObject;
use restante_proto::wire::client::SendFailure;
use restante_proto::{NamespaceId, SendOutcome, SendRejection, Timestamp};

use crate::fixture::{Log, name, permissions, text};

/// The topic, or the exchange.
const SOURCE: &str = "events";
const READING: [&str; 2] = ["subscribe topic:events", "subscribe exchange:events"];
const OWNING: [&str; 2] = ["manage queue:own", "consume queue:own"];

#[derive(Debug, Clone, Copy)]
enum Trouble {
    Full,
    /// The owner of the route loses the permission to read the source.
    Forbidden,
    Deleted,
    Paused,
    /// The owner of the route is disabled.
    Disabled,
}

const TROUBLES: [Trouble; 5] =
    [Trouble::Full, Trouble::Forbidden, Trouble::Deleted, Trouble::Paused, Trouble::Disabled];

/// What becomes of the copies for a target in trouble.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Handling {
    Delivered,
    /// They are counted as skipped.
    Skipped,
    /// They arrive once the target has room, or the owner is back.
    Parked,
    /// The route has ended with its target.
    Unrouted,
}

/// The handling for each of [`TROUBLES`], and the next kind. A new kind of route does not compile without its row.
fn row(kind: RouteKind) -> ([Handling; 5], Option<RouteKind>) {
    use Handling::*;
    match kind {
        RouteKind::Subscription => ([Delivered, Skipped, Unrouted, Delivered, Parked], Some(RouteKind::Binding)),
        RouteKind::Binding => ([Delivered, Skipped, Unrouted, Delivered, Parked], Some(RouteKind::DeadLetter)),
        RouteKind::DeadLetter => ([Parked, Skipped, Unrouted, Delivered, Parked], None),
    }
}

fn kinds() -> impl Iterator<Item = RouteKind> {
    std::iter::successors(Some(RouteKind::Subscription), |kind| row(*kind).1)
}

impl Log {
    fn add_route(&mut self, kind: RouteKind, queue: &str) {
        match kind {
            RouteKind::Subscription => self.subscribe(queue, SOURCE),
            RouteKind::Binding | RouteKind::DeadLetter => self.bind(SOURCE, queue, ""),
        }
    }

    fn feed(&mut self, sender: ConnectionId, kind: RouteKind, payload: &str) {
        let sent = match kind {
            RouteKind::Subscription => self.send_plain(sender, Target::Topic(SOURCE), payload),
            RouteKind::Binding => self.publish(sender, SOURCE, "", payload),
            RouteKind::DeadLetter => self.publish(sender, "", "delay", payload),
        };
        assert!(!matches!(sent, Err(_) | Ok(SendOutcome::Rejected(_))), "{kind:?}: {sent:?}");
        self.wait(10);
    }
}

/// The user `guest` has a route of this kind to the queue `own`, beside one to `healthy`.
fn with_routes(kind: RouteKind) -> (Log, ConnectionId) {
    let mut log = Log::new();
    log.add_user("guest", &[READING, OWNING].concat());
    log.declare_exchange(SOURCE, ExchangeKind::Fanout);
    log.declare_queue("delay", &[("x-message-ttl", Value::Integer(5)), ("x-dead-letter-exchange", text(SOURCE))]);
    log.declare_queue("own", &[]);
    log.declare_queue("healthy", &[]);
    log.act_as("guest", |log| log.add_route(kind, "own"));
    log.add_route(kind, "healthy");
    let sender = log.connect();
    (log, sender)
}

fn handling(kind: RouteKind, trouble: Trouble) -> Handling {
    let (mut log, sender) = with_routes(kind);
    log.feed(sender, kind, "before");
    match trouble {
        Trouble::Full => log.set("own", QueueSetting::MaxMessages(Some(1))),
        Trouble::Forbidden => log.access(AccessChange::UpdateRole {
            role: name("guest"),
            permissions: ListChange::Remove(permissions(&READING)),
        }),
        Trouble::Deleted => drop(log.operate(Operation::DeleteQueue { queue: name("own") }).unwrap()),
        Trouble::Paused => log.set("own", QueueSetting::Paused(true)),
        Trouble::Disabled => log.disable("guest"),
    }
    log.feed(sender, kind, "first");
    log.feed(sender, kind, "second");
    assert_eq!(log.payloads("healthy"), ["before", "first", "second"], "{kind:?} {trouble:?}");
    log.restart();
    if let Trouble::Deleted = trouble {
        log.declare_queue("own", &[]);
        log.feed(sender, kind, "later");
        assert!(log.payloads("own").is_empty(), "{kind:?}: a new queue has inherited the route");
        return Handling::Unrouted;
    }
    let at_once = log.payloads("own").len();
    log.set("own", QueueSetting::MaxMessages(None));
    log.enable("guest");
    log.wait(0);
    match (at_once, log.payloads("own").len(), log.queue("own").counters.skipped) {
        (3, 3, 0) => Handling::Delivered,
        (1, 3, 0) => Handling::Parked,
        (1, 1, 2) => Handling::Skipped,
        counts => panic!("{kind:?} {trouble:?}: messages have vanished: {counts:?}"),
    }
}

#[test]
fn trouble_of_a_target_stays_its_own() {
    for kind in kinds() {
        assert_eq!(TROUBLES.map(|trouble| handling(kind, trouble)), row(kind).0, "{kind:?}");
    }
}

#[test]
fn route_outlasts_an_owner_if_it_was_repeated_or_handed_over() {
    for (kind, is_repeated) in kinds().flat_map(|kind| [(kind, true), (kind, false)]) {
        let (mut log, sender) = with_routes(kind);
        log.add_user("heir", &[READING, OWNING].concat());
        if is_repeated {
            log.act_as("heir", |log| log.add_route(kind, "own"));
        } else {
            let objects: Vec<SharedObject> = log.model.shared_objects(NamespaceId::DEFAULT).into_iter().collect();
            log.access(AccessChange::HandOver { from: name("guest"), to: name("heir"), objects });
        }
        log.disable("guest");
        log.feed(sender, kind, "disabled");
        log.access(AccessChange::DeleteUser { user: name("guest"), also: Default::default() });
        log.wait(0);
        log.feed(sender, kind, "deleted");
        assert_eq!(log.payloads("own"), ["disabled", "deleted"], "{kind:?}, repeated: {is_repeated}");
    }
}

#[test]
fn dead_letters_move_when_a_corrected_clock_makes_the_jwt_of_their_route_valid_again() {
    let mut log = Log::new();
    log.declare_queue("target", &[]);
    let issued_at = log.model.now.utc;
    let claims = Claims { roles: vec![name("app")], issued_at, expires_at: Timestamp(issued_at.0 + 10) };
    let subject = Subject { namespace: NamespaceId::DEFAULT, name: name("bob"), kind: UserKind::External(claims) };
    log.actor.subject = Some(subject.into());
    let route = [("x-dead-letter-exchange", text("")), ("x-dead-letter-routing-key", text("target"))];
    log.declare_queue("source", &[&route[..], &[("x-message-ttl", Value::Integer(20))]].concat());
    log.actor = Actor::default();
    let sender = log.connect();
    log.publish(sender, "", "source", "expired").unwrap();
    log.wait(30);
    assert!(log.payloads("target").is_empty());

    log.set_utc(issued_at);
    assert_eq!(log.payloads("target"), ["expired"]);
}

#[test]
fn binding_of_a_manager_makes_publishers_wait() {
    let mut log = Log::new();
    log.declare_queue("own", &[]);
    log.set("own", QueueSetting::MaxMessages(Some(1)));
    log.bind("amq.fanout", "own", "");
    let sender = log.connect();
    log.publish(sender, "amq.fanout", "", "first").unwrap();
    assert_eq!(log.publish(sender, "amq.fanout", "", "second"), Err(SendFailure::Blocked(SendRejection::QueueFull)));
}

#[test]
fn topics_and_amq_topic_meet_once_the_namespace_allows_it() {
    let mut log = Log::new();
    let sender = log.connect();
    ["bound", "subscribed", "both"].into_iter().for_each(|queue| log.declare_queue(queue, &[]));
    ["bound", "both"].into_iter().for_each(|queue| log.bind(TOPIC_EXCHANGE, queue, "#"));
    ["subscribed", "both"].into_iter().for_each(|queue| log.subscribe(queue, "sensors.>"));
    let send = |log: &mut Log, topic: &str, suffix: &str| {
        log.send_plain(sender, Target::Topic(topic), &format!("topic {suffix}")).unwrap();
        log.publish(sender, TOPIC_EXCHANGE, topic, &format!("exchange {suffix}")).unwrap();
    };
    log.access(AccessChange::SetTopicCrossing { namespace: name("default"), enabled: false });
    send(&mut log, "sensors.7", "off");
    log.access(AccessChange::SetTopicCrossing { namespace: name("default"), enabled: true });
    send(&mut log, "sensors.7", "on");
    send(&mut log, "$sys.load", "reserved");
    assert_eq!(log.payloads("subscribed"), ["topic off", "topic on", "exchange on"]);
    assert_eq!(log.payloads("bound"), ["exchange off", "topic on", "exchange on", "exchange reserved"]);
    assert_eq!(log.payloads("both"), ["topic off", "exchange off", "topic on", "exchange on", "exchange reserved"]);
}

/// Together they take too long to match against a long key of the word `a`.
fn costly_patterns() -> impl Iterator<Item = String> {
    (0..300).map(|number| {
        let prefix = String::from_iter((0..9).map(|bit| if number >> bit & 1 == 1 { "a." } else { "*." }));
        format!("#.{prefix}{}zz", "*.".repeat(100))
    })
}

#[test]
fn costly_patterns_of_one_user_do_not_stop_the_bindings_of_others() {
    let mut log = Log::new();
    log.add_user("guest", &[READING, OWNING].concat());
    log.declare_exchange(SOURCE, ExchangeKind::Topic);
    log.declare_queue("delay", &[("x-message-ttl", Value::Integer(5)), ("x-dead-letter-exchange", text(SOURCE))]);
    ["own", "healthy"].into_iter().for_each(|queue| log.declare_queue(queue, &[]));
    log.bind(SOURCE, "healthy", "#");
    log.bind("amq.fanout", "delay", "");
    log.act_as("guest", |log| costly_patterns().for_each(|pattern| log.bind(SOURCE, "own", &pattern)));
    let sender = log.connect();
    let key = ["a"; 127].join(".");
    let reached = log.publish(sender, "amq.fanout", &key, "dead letter");
    log.wait(10);
    assert_eq!(log.publish(sender, SOURCE, &key, "published"), reached);
    assert_eq!(log.payloads("healthy"), ["dead letter", "published"]);
}

#[test]
fn sender_cannot_fill_a_delay_queue_through_a_key_that_its_route_may_not_follow() {
    let mut log = Log::new();
    log.add_user("service", &["consume queue:delay", "send queue:healthy"]);
    let arguments = [("x-message-ttl", Value::Integer(5)), ("x-dead-letter-exchange", text(""))];
    log.act_as("service", |log| log.declare_queue("delay", &arguments));
    log.set("delay", QueueSetting::MaxMessages(Some(4)));
    ["forbidden", "healthy"].into_iter().for_each(|queue| log.declare_queue(queue, &[]));
    log.bind("amq.fanout", "delay", "");
    let sender = log.connect();
    for key in ["forbidden"; 6].into_iter().chain(["healthy"]) {
        log.publish(sender, "amq.fanout", key, key).unwrap();
        log.wait(10);
    }
    assert_eq!((log.payloads("healthy").len(), log.queue("forbidden").counters.skipped), (1, 4));
}

#[test]
fn publish_that_is_too_costly_to_match_for_a_manager_is_rejected() {
    let mut log = Log::new();
    log.declare_exchange(SOURCE, ExchangeKind::Topic);
    ["own", "healthy"].into_iter().for_each(|queue| log.declare_queue(queue, &[]));
    log.bind(SOURCE, "healthy", "#");
    costly_patterns().for_each(|pattern| log.bind(SOURCE, "own", &pattern));
    let sender = log.connect();
    log.publish(sender, SOURCE, "a", "cheap").unwrap();
    let effects = log.publish_without_model(sender, SOURCE, &["a"; 127].join("."));
    assert!(matches!(&effects[..], [_, sent] if sent.contains("Rejected(TooManyInboxes")), "{effects:?}");
}
