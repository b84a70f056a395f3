//! Sessionless consumers and server assignment.

use super::*;
use restante_proto::messaging::consumer::{Attach, Attached, ConsumerLink, ConsumerSource, Transport};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::samples;
use restante_proto::security::permission::Grants;
use restante_proto::{ErrorCode, Name, NamespaceId, Time};

fn attach_sessionless(request_id: RequestId, expected: u64, prefetch: u32) -> Command<'static> {
    Attach::new(request_id, "b", ConsumerSource::Inbox { registration: None }, Transport::Poll, prefetch)
        .at(Epoch(expected))
}

fn ack_sessionless(registration: RegistrationId, epoch: u64, up_to: u64) -> Command<'static> {
    let epoch = Epoch(epoch);
    let up_to = Offset(up_to);
    Command::Ack { registration, epoch, up_to, ranges: vec![], request_id: Some(99), name: Some("b") }
}

fn acked(registration: RegistrationId, epoch: u64, up_to: u64) -> Response {
    Response::Acked { registration, epoch: Epoch(epoch), up_to: Offset(up_to) }
}

/// A state in which `a` has sent four messages to `b`.
fn with_backlog() -> (Fixture, RegistrationId) {
    let mut fixture = Fixture::default();
    fixture.register("a");
    let b = fixture.register("b");
    let producer = fixture.open(1, "a");
    (1..=4).for_each(|sequence| drop(fixture.send(producer, sequence, "b", b"x")));
    (fixture, b)
}

#[test]
fn sessionless_consumer_is_exclusive() {
    let (mut fixture, b) = with_backlog();
    let attached = |epoch| Response::Attached(Attached::exclusive(b, Epoch(epoch), 0, Offset(0)));
    assert_eq!(fixture.request(attach(1, "b", 0, 1)), attached(1));
    let effects = fixture.run(&[(attach_sessionless(2, 1, 2), b"")]);
    assert_eq!(effects[0], Effect::Fenced { registration: b, epoch: Epoch(1), by: Some(Epoch(2)) });
    assert_eq!(fixture.request(attach_sessionless(2, 1, 2)), attached(2), "the same request again");
    assert_eq!(
        fixture.request(attach_sessionless(3, 1, 2)),
        Response::Rejected(ErrorCode::EpochMismatch { current: Epoch(2) })
    );
    assert_eq!(fixture.run(&[(ack(b, 1, 4, &[]), b"")]), [], "the session is fenced");
    let view = fixture.state.consumer(b).expect("it is registered");
    assert_eq!((view.kind, view.attached, &*view.server), (ConsumerKind::Sessionless, true, "first"));
    assert!(
        !fixture
            .state
            .list_clients(&Grants::unrestricted(NamespaceId::DEFAULT), None, 9)
            .0
            .iter()
            .any(|row| row.online),
        "it has no connection"
    );
    // The prefetch windows of both earlier consumers are marked as redelivered.
    assert_eq!(fixture.request(attach(4, "b", 2, 9)), attached(3));
    assert_eq!(fixture.backlog(b), [(1, true), (2, true), (3, false), (4, false)]);
    // An attach that names another registration is rejected.
    let other =
        Attach::new(5, "b", ConsumerSource::Inbox { registration: Some(Id(1)) }, Transport::Poll, 1).at(Epoch(3));
    assert_eq!(fixture.request(other), Response::Rejected(ErrorCode::RegistrationEnded));
    // No server can report a sessionless consumer as lost.
    fixture.request(attach_sessionless(6, 3, 1));
    assert_eq!(
        fixture.run(&[(
            Command::ConsumerLost {
                link: ConsumerLink { consumer: b, epoch: Epoch(4), connection: 0 },
                server: "first",
                closed_by_client: false
            },
            b""
        )]),
        []
    );
    assert!(fixture.state.consumer(b).is_some_and(|consumer| consumer.attached));
}

#[test]
fn sessionless_ack_requires_the_current_epoch() {
    let (mut fixture, b) = with_backlog();
    let rejected = |error_code| Response::Rejected(error_code);
    let effects = fixture.run(&[(ack_sessionless(b, 0, 1), b"")]);
    let acked_effect = Effect::Acked { registration: b, epoch: Epoch(0), up_to: Offset(1) };
    assert_eq!(effects[0], acked_effect, "without a consumer, the current epoch is enough to ack");
    fixture.request(attach(1, "b", 0, 9));
    assert_eq!(fixture.request(ack_sessionless(b, 0, 4)), rejected(ErrorCode::EpochMismatch { current: Epoch(1) }));
    assert_eq!(fixture.request(ack_sessionless(b, 1, 4)), rejected(ErrorCode::AttachedBySession));
    fixture.run(&[(
        Command::ConsumerLost {
            link: ConsumerLink { consumer: b, epoch: Epoch(1), connection: 0 },
            server: "first",
            closed_by_client: false,
        },
        b"",
    )]);
    assert_eq!(
        fixture.request(ack_sessionless(b, 1, 4)),
        rejected(ErrorCode::AttachedBySession),
        "the session may resume"
    );
    fixture.request(attach_sessionless(2, 1, 9));
    assert_eq!(fixture.request(ack_sessionless(b, 2, 2)), acked(b, 2, 2));
    assert_eq!(fixture.request(ack_sessionless(b, 2, 1)), acked(b, 2, 2), "a stale ack changes nothing");
    fixture.request(Command::Detach { request_id: 3, consumer: b, epoch: Epoch(2), delivered: Some(2) });
    assert_eq!(fixture.request(ack_sessionless(b, 2, 3)), acked(b, 2, 3));
    // An ack for an ended registration is rejected even if the name is registered again.
    fixture.request(samples::deregister(4, "b", None));
    assert!(matches!(fixture.request(register(5, "b")), Response::Operated(Outcome::Registered { .. })));
    assert_eq!(fixture.request(ack_sessionless(b, 0, 4)), rejected(ErrorCode::RegistrationEnded));
}

#[test]
fn assign_server_is_compare_and_set() {
    let (mut fixture, b) = with_backlog();
    let mut request_id = 100;
    let mut set = |server: &str, instead_of: Option<&str>| {
        request_id += 1;
        Operation::AssignServer {
            name: "b".parse().expect("a name"),
            server: server.parse().expect("a name"),
            instead_of: instead_of.map(|server: &str| server.parse().expect("a name")),
        }
        .command(request_id)
    };
    let server = |fixture: &Fixture| {
        fixture
            .state
            .registration(NamespaceId::DEFAULT, "b")
            .map(|existing| existing.server.to_string())
            .unwrap_or_default()
    };
    assert_eq!(fixture.request(set("two", None)), Response::Operated(Outcome::Done));
    let moved = ErrorCode::ServerMismatch { server: Name::new("two").expect("a name") };
    assert_eq!(fixture.request(set("three", Some("first"))), Response::Rejected(moved));
    assert_eq!(
        fixture.request(set("two", Some("first"))),
        Response::Operated(Outcome::Done),
        "the client is already assigned there"
    );
    assert_eq!(fixture.request(set("three", Some("two"))), Response::Operated(Outcome::Done));
    // A connected consumer stays assigned to its session's server, so that it is found when that server fails.
    fixture.request(attach(1, "b", 0, 9));
    fixture.request(set("two", None));
    assert_eq!(server(&fixture), "first");
    assert_eq!(
        fixture.state.consumers_at("first", &mut Default::default(), 9),
        [ConsumerLink { consumer: b, epoch: Epoch(1), connection: 0 }]
    );
    assert!(fixture.state.consumers_at("two", &mut Default::default(), 9).is_empty());
    fixture.run(&[(Command::ReassignClients { from: "first", to: vec!["two"], until: Time(9) }, b"")]);
    assert_eq!(
        (server(&fixture).as_str(), fixture.state.consumer(b).map(|consumer| consumer.attached)),
        ("two", Some(false))
    );
    let unknown_client = Operation::AssignServer {
        name: "unknown".parse().expect("a name"),
        server: "two".parse().expect("a name"),
        instead_of: None,
    }
    .command(9);
    assert_eq!(fixture.request(unknown_client), Response::Rejected(ErrorCode::NotRegistered));
}

#[test]
fn reassignment_spreads_clients_and_honours_its_deadline() {
    let mut fixture = Fixture::default();
    let names = ["a", "b", "c", "d"];
    let ids = names.map(|name| fixture.register(name));
    fixture.request(attach(1, "b", 0, 9));
    fixture.time = 100;
    let moves = |until| Command::ReassignClients { from: "first", to: vec!["first", "one", "two"], until: Time(until) };
    let servers = |fixture: &Fixture| {
        names.map(|name| fixture.state.registration(NamespaceId::DEFAULT, name).expect("there").server.to_string())
    };
    assert_eq!(fixture.run(&[(moves(99), b"")]), [], "the deadline has passed");
    let alone = Command::ReassignClients { from: "first", to: vec!["first"], until: Time(100) };
    assert_eq!(fixture.run(&[(alone, b"")]), []);
    assert_eq!(servers(&fixture), ["first"; 4]);
    let left = Effect::ConsumerDetached {
        link: ConsumerLink { consumer: ids[1], epoch: Epoch(1), connection: 0 },
        server: Name::new("first").expect("a name"),
    };
    assert_eq!(fixture.run(&[(moves(100), b"")]), [left], "the consumer on the failed server is lost");
    let moved = servers(&fixture);
    assert!(moved.contains(&"one".to_owned()) && moved.contains(&"two".to_owned()), "{moved:?}");
    assert_eq!(fixture.state.assigned_servers().map(|server| server.to_string()).collect::<Vec<_>>(), ["one", "two"]);
    assert_eq!(fixture.run(&[(moves(100), b"")]), [], "no clients are left to reassign");
    assert_eq!(servers(&fixture), moved);
    // The consumer reconnects and is assigned to its new server.
    let again = Attach::inbox(1, "b", "two", 9).at(Epoch(0));
    assert!(matches!(
        fixture.request(again),
        Response::Attached(Attached { link: ConsumerLink { epoch: Epoch(1), .. }, .. })
    ));
    assert_eq!(servers(&fixture)[1], "two");
}
