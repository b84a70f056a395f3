//! Goldens of exchanges, bindings, declared queues and connections.

use restante_proto::Timestamp;
use restante_proto::messaging::consumer::ConsumerSource;
use restante_proto::messaging::sharing::Target;
use restante_proto::queue::History;
use restante_proto::routing::{
    Arguments, Binding, BindingInfo, BindingTarget, ConnectionInfo, ConnectionLabel, Death, DeathReason,
    DeclaredQueueInfo, ExchangeDeclaration, ExchangeInfo, ExchangeKind, QueueDeclaration, Rerouted, RoutingAnswer,
    RoutingChange, RoutingError, RoutingOutcome, RoutingQuery, Value,
};
use restante_proto::wire::frame;

use crate::{Golden, ID, name, queues};

fn arguments() -> Arguments {
    let values = [('V', ""), ('t', "true"), ('l', "-300"), ('S', "eu"), ('d', "0.5")];
    values.map(|(letter, text)| (letter.to_string(), Value::of_text(letter, text))).into()
}

pub(crate) fn binding() -> Binding {
    Binding {
        source: name("orders"),
        target: BindingTarget::Queue(name("jobs")),
        key: "#".into(),
        arguments: arguments(),
    }
}

fn exchange() -> ExchangeDeclaration {
    ExchangeDeclaration {
        internal: true,
        alternate: Some("rest".into()),
        ..ExchangeDeclaration::new(ExchangeKind::Topic)
    }
}

fn queue() -> QueueDeclaration {
    QueueDeclaration { durable: true, auto_delete: false, exclusive: true, arguments: arguments() }
}

fn label() -> ConnectionLabel {
    ConnectionLabel { name: "mailer".into(), product: "pika".into(), peer: "127.0.0.1:1".into() }
}

#[test]
fn changes() {
    let mut golden = Golden::open("routing-changes.hex");
    let changes = [
        RoutingChange::OpenConnection { server: name("a"), label: label() },
        RoutingChange::CloseConnection(ID),
        RoutingChange::CancelConsumer(ID),
        RoutingChange::DeclareExchange { name: name("orders"), declaration: exchange() },
        RoutingChange::DeleteExchange { name: name("orders"), if_unused: true },
        RoutingChange::Bind(binding()),
        RoutingChange::Unbind(binding()),
        RoutingChange::DeclareQueue { name: name("jobs"), declaration: queue() },
        RoutingChange::TouchQueue(name("jobs")),
        RoutingChange::OverrideArguments { name: name("jobs"), overrides: arguments() },
        RoutingChange::PurgeQueue(name("jobs")),
        RoutingChange::DeleteQueue { name: name("jobs"), if_unused: true, if_empty: false },
    ];
    golden.value("changes", &changes);
    let counts = RoutingOutcome::Queue { existed: true, messages: 300, consumers: 2 };
    golden.value("outcomes", &[RoutingOutcome::Opened(ID), counts, RoutingOutcome::Done { existed: true }]);
    let errors = [
        RoutingError::NoSuchExchange(name("orders")),
        RoutingError::Inequivalent { argument: "a".into(), received: "b".into(), current: "c".into() },
        RoutingError::InvalidArgument { argument: "a".into(), reason: "b".into() },
        RoutingError::ReservedName,
        RoutingError::Locked { server: Some(name("a")) },
        RoutingError::ExclusiveUse,
        RoutingError::InUse,
        RoutingError::NotEmpty,
        RoutingError::ConnectionEnded,
        RoutingError::TooMany { objects: "bindings".into(), limit: 300 },
    ];
    golden.value("errors", &errors);
    golden.value("kinds", &ExchangeKind::ALL);
    golden.check("target", &frame::encode(&Target::Exchange("orders")));
    golden.value(
        "source",
        &ConsumerSource::Bound { connection: ID, is_exclusive: true, priority: -300, label: queues::label() },
    );
    golden.finish();
}

#[test]
fn reads() {
    use DeathReason::{DeliveryLimit, Expired, MaxLength, Rejected};
    let mut golden = Golden::open("routing-reads.hex");
    let limit = 300;
    let target = Some(BindingTarget::Exchange(name("rest")));
    let user = || Some(name("bob"));
    let queries = [
        RoutingQuery::Exchange(name("orders")),
        RoutingQuery::Exchanges { after: Some(name("orders")), limit },
        RoutingQuery::IsBound(binding()),
        RoutingQuery::Bindings { source: Some(name("orders")), target, after: Some(binding()), limit },
        RoutingQuery::Queue(name("jobs")),
        RoutingQuery::Connections { after: Some(ID), limit },
    ];
    golden.value("queries", &queries);
    let listed = ExchangeInfo {
        name: name("orders"),
        declaration: exchange(),
        owner: user(),
        bindings: 1,
        published: 3,
        unroutable: 2,
        policy: None,
        delayed: 0,
    };
    let declared = DeclaredQueueInfo {
        declaration: Some(queue()),
        overrides: arguments(),
        exclusive_to: Some((ID, name("a"))),
        is_expiring: true,
        messages: 2,
        consumers: 3,
        waiting_dead_letters: 4,
        ..DeclaredQueueInfo::default()
    };
    let connection = ConnectionInfo {
        id: ID,
        server: name("a"),
        user: user(),
        label: label(),
        opened_at: Timestamp(1),
        consumers: 2,
        unacked: 3,
    };
    let answers = [
        RoutingAnswer::Exchange(Some(listed.clone())),
        RoutingAnswer::Exchanges(vec![listed], true),
        RoutingAnswer::IsBound(true),
        RoutingAnswer::Bindings(
            vec![BindingInfo { binding: binding(), owner: user(), is_suspended: true, owners: Vec::new() }],
            false,
        ),
        RoutingAnswer::Queue(Some(declared)),
        RoutingAnswer::Connections(vec![connection], true),
    ];
    golden.value("answers", &answers);
    let death = |reason| Death {
        queue: name("jobs"),
        reason,
        count: 300,
        at: Timestamp(5),
        exchange: "orders".into(),
        routing_key: "eu".into(),
        had_copies: true,
        is_first: false,
    };
    let deaths = [Rejected, Expired, MaxLength, DeliveryLimit].map(death).to_vec();
    let route = Rerouted {
        exchange: "dead".into(),
        routing_key: "late".into(),
        has_copies: true,
        deaths,
        previous_exchange: "retry".into(),
    };
    let history = History { rerouted: Some(Box::new(route)), ..History::default() };
    golden.frame("history", restante_proto::wire::client::REPLY_KIND, &history, &[]);
    golden.finish();
}

#[test]
fn policies() {
    use restante_proto::routing::{AppliedPolicy, Policy, PolicyEffect, PolicyList, PolicyScope, QueueType};
    let mut golden = Golden::open("policies.hex");
    let policy = Policy {
        name: name("ttl"),
        pattern: "^jobs".into(),
        scope: PolicyScope::QuorumQueues,
        priority: -300,
        definition: arguments(),
        covers_undeclared: true,
    };
    let changes = [
        RoutingChange::SetPolicy(policy.clone()),
        RoutingChange::DeletePolicy(name("ttl")),
        RoutingChange::SetDefaultQueueType(QueueType::Quorum),
    ];
    golden.value("changes", &changes);
    golden.value("scopes", &PolicyScope::ALL);
    let new = Some(Box::new(policy.clone()));
    let effects = RoutingQuery::PolicyEffects { name: name("ttl"), policy: new, after: Some(name("jobs")), limit: 300 };
    golden.value("queries", &[RoutingQuery::Policies, effects]);
    golden.value("applied", &AppliedPolicy::from(&policy));
    let effect = PolicyEffect {
        queue: name("jobs"),
        policy: Some(name("ttl")),
        changes: vec![("x-message-ttl".into(), None, Some(Value::Integer(300)))],
        removed: 2,
        dead_letters: true,
        expires_with: Some(3),
    };
    let list = PolicyList { policies: vec![policy], default_queue_type: QueueType::Classic, is_applying: true };
    golden.value("answers", &[RoutingAnswer::Policies(list), RoutingAnswer::PolicyEffects(vec![effect], true)]);
    golden.finish();
}

#[test]
fn dry_runs() {
    use restante_proto::routing::dry_run::*;
    let mut golden = Golden::open("dry-runs.hex");
    let headers = vec![("h".to_owned(), "1".to_owned())];
    let query = |source| RoutingQuery::DryRun(DryRunRequest { source, headers: headers.clone(), payload_bytes: 300 });
    golden.value("queries", &[DryRunSource::Topic(name("orders")), DryRunSource::Exchange("x".into())].map(query));
    let place = DryRunPlace::new(DryRunPlaceKind::Queue, "jobs");
    let route = |status| DryRunRoute::new(DryRunRouteKind::Binding, Some("x"), "eu", place.clone(), status);
    let answer = DryRun {
        rejection: Some(restante_proto::SendRejection::QueueFull),
        is_unroutable: false,
        targets: vec![DryRunTarget { outcome: DryRunOutcome::Delivered, place: place.clone(), is_offline: true }],
        more_targets: 2,
        hidden_targets: Some(3),
        routes: vec![route(DryRunStatus::Followed)],
        misses: vec![DryRunRoute { unmatched: arguments(), ..route(DryRunStatus::HeaderMismatch) }],
    };
    golden.value("answer", &RoutingAnswer::DryRun(answer));
    golden.finish();
}

#[test]
fn kept_copies() {
    use restante_proto::messaging::sharing::{Address, WhenFull};
    use restante_proto::queue::Tags;
    use restante_proto::request::query::{Stats, Subscription};
    use restante_proto::{Sequence, Tag};
    let mut golden = Golden::open("kept-copies.hex");
    let acks = vec![(ID, Tags { first: Tag(2), last: Tag(300) })];
    golden.value("announcement", &RoutingChange::AnnounceAcks { up_to: Sequence(300), acks });
    golden.value("gap", &History { missed: 300, ..History::default() });
    golden.value("held", &Stats { suspended: 300, ..Stats::default() });
    let subscription = Subscription {
        subscriber: Address::Queue(name("jobs")),
        subscriber_id: ID,
        filter: name("orders.>"),
        when_full: WhenFull::Skip,
        suspended: false,
        owners: Vec::new(),
        is_stated: true,
    };
    golden.value("stated", &subscription);
    golden.finish();
}
