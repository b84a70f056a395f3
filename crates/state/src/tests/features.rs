//! How features combine. `docs/reference/features.md` states these rules.

use restante_proto::messaging::consumer::{Attach, ConsumerLink, ConsumerSource, Transport};
use restante_proto::messaging::internal::{internal_request_id, reply_name};
use restante_proto::messaging::sharing::{DeliveryOutcome, InboxSettings, Overflow, SendOptions, Target, WhenFull};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::samples;
use restante_proto::security::permission::Grants;
use restante_proto::wire::client::PresenceChange;
use restante_proto::{ErrorCode, Name, NamespaceId, Time, Timestamp, limits};

use super::*;

const REPLY_INBOX: &str = "a.replies-0123456789abcdef";
const INBOX_MESSAGES: u64 = 3;

/// How a message from `a` is addressed so that it reaches `b`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Route {
    Client,
    List,
    Topic,
    Filter,
    Broadcast,
}

/// When the message enters the inbox. It is sent at time 0, and is due at time 100 at the latest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Start {
    AtOnce,
    Delay,
    Instant,
}

/// What happens right after the send.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Interruption {
    None,
    /// The send is repeated.
    Resend,
    Takeover,
    Restore,
}

/// How the message leaves the inbox.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum End {
    Ack,
    Ttl,
    Deadline,
    Overflow,
    Deregistration,
}

impl Fixture {
    fn advance_to(&mut self, time: u64) {
        self.time = time;
        self.entry(&[]);
    }

    /// Attaches a sessionless consumer to `name`, fencing the current one.
    fn take_over(&mut self, name: &str) {
        let expected = self.state.registration(NamespaceId::DEFAULT, name).expect("a client").epoch;
        let request_id = expected.0.into();
        let attach = Attach::new(request_id, name, ConsumerSource::Inbox { registration: None }, Transport::Poll, 9)
            .at(expected);
        assert!(matches!(self.request(attach), Response::Attached(_)));
    }

    fn ack_all(&mut self, name: &str) {
        let RegistrationView { registration, epoch, .. } =
            self.state.registration(NamespaceId::DEFAULT, name).expect("a client");
        let Some(up_to) = self.pending(registration).last().map(|last| last.offset) else { return };
        let ack =
            Command::Ack { registration, epoch, up_to, ranges: Vec::new(), request_id: Some(1), name: Some(name) };
        assert!(matches!(self.request(ack), Response::Acked { .. }));
    }

    /// Replaces the state with a restored backup of it.
    fn restore(&mut self) {
        let record = |change| match change {
            Change::Put { key, head, content } => Some((key, Bytes::from([head, content.to_vec()].concat()))),
            _ => None,
        };
        let applied = self.state.applied() + 1000;
        self.flush();
        let backup = self.store.records().into_iter();
        let restored = backup.filter_map(|(key, value)| restored_record(&key, &value, applied).expect("a record"));
        self.store = Arc::new(restored.filter_map(record).collect());
        self.state = StateMachine::load(self.store.clone()).expect("a consistent backup");
        self.sequence = 0;
    }

    /// Applies one command and returns the presence changes that it causes.
    fn presence_of(&mut self, command: Command<'_>) -> Vec<PresenceChange> {
        let mut frames = BytesMut::new();
        command.put(&mut frames, b"");
        self.sequence += 1;
        let change = |effect| if let Effect::Presence(_, event) = effect { Some(event.change) } else { None };
        self.entry(&[batch(ORIGIN, self.sequence, frames.freeze(), 1)]).into_iter().filter_map(change).collect()
    }
}

#[test]
fn receipts_and_retention_hold_for_every_route_start_interruption_and_end() {
    for route in [Route::Client, Route::List, Route::Topic, Route::Filter, Route::Broadcast] {
        for start in [Start::AtOnce, Start::Delay, Start::Instant] {
            for interruption in
                [Interruption::None, Interruption::Resend, Interruption::Takeover, Interruption::Restore]
            {
                for end in [End::Ack, End::Ttl, End::Deadline, End::Overflow, End::Deregistration] {
                    check_combination(route, start, interruption, end);
                }
            }
        }
    }
}

fn check_combination(route: Route, start: Start, interruption: Interruption, end: End) {
    let case = format!("{route:?}, {start:?}, {interruption:?}, {end:?}");
    let mut fixture = Fixture::default();
    fixture.run(&[(samples::set_quotas(1000, Quotas { inbox_messages: INBOX_MESSAGES, ..Quotas::default() }), b"")]);
    let [a, b, reply_inbox] = ["a", "b", REPLY_INBOX].map(|name| fixture.register(name));
    fixture.request(samples::create_topic(1, "x.y"));
    let settings = InboxSettings { overflow: Overflow::DropOldest, retain_messages: 9, ..InboxSettings::default() };
    fixture.request(samples::set_inbox(fixture.new_id(), "b", settings));
    let filter = if route == Route::Filter { "x.*" } else { "x.y" };
    assert_eq!(
        fixture.request(samples::subscribe(fixture.new_id(), "b", filter, WhenFull::Skip)),
        Response::Operated(Outcome::Done)
    );
    fixture.take_over("b");

    let producer = fixture.open(internal_request_id(1), "a");
    let to = match route {
        Route::Client => Target::Client("b"),
        Route::List => Target::Clients(vec!["b", "b"]),
        Route::Topic | Route::Filter => Target::Topic("x.y"),
        Route::Broadcast => Target::Broadcast,
    };
    let due = if start == Start::AtOnce { 0 } else { 100 };
    let options = SendOptions {
        receipt: true,
        delay_ms: if start == Start::Delay { due } else { 0 },
        deliver_at: (start == Start::Instant).then_some(Timestamp(due)),
        // A TTL starts when the message is due, but a deadline is fixed. Both end at time 150.
        ttl_ms: if end == End::Ttl { 150 - due } else { 9000 },
        deadline: (end == End::Deadline).then_some(Time(150)),
        ..SendOptions::default()
    };
    let tracked = Command::SendWithOptions { producer, sequence: Sequence(1), confirmed: Sequence(0), to, options };
    fixture.run(&[(tracked.clone(), b"x")]);
    match interruption {
        Interruption::None => {}
        Interruption::Resend => drop(fixture.run(&[(tracked, b"x")])),
        Interruption::Takeover => fixture.take_over("b"),
        Interruption::Restore => fixture.restore(),
    }
    fixture.advance_to(99);
    assert_eq!(fixture.pending(b).len(), usize::from(due == 0), "{case}: before the due time");
    fixture.advance_to(149);
    let marks: Vec<bool> = fixture.pending(b).iter().map(|message| message.redelivered).collect();
    let may_have_been_seen = due == 0 && matches!(interruption, Interruption::Takeover | Interruption::Restore);
    assert_eq!(marks, [may_have_been_seen], "{case}: one copy, marked only if a consumer may have seen it");
    assert_eq!(fixture.pending(reply_inbox), [], "{case}: a reply inbox gets no broadcast");

    // A broadcast also reaches its sender.
    fixture.ack_all("a");
    let mut expected = DeliveryOutcome { acked: u32::from(route == Route::Broadcast), ..DeliveryOutcome::default() };
    match end {
        End::Ack => {
            fixture.ack_all("b");
            expected.acked += 1;
        }
        End::Ttl | End::Deadline => expected.expired = 1,
        End::Overflow => {
            let flood = fixture.open(2, "a");
            (1..=INBOX_MESSAGES).for_each(|sequence| drop(fixture.send(flood, sequence, "b", b"y")));
            expected.dropped = 1;
        }
        End::Deregistration => {
            fixture.request(samples::deregister(1, "b", Some(b)));
            expected.ended = 1;
        }
    }
    fixture.advance_to(150);
    fixture.request(Operation::CloseProducer { producer }.command(1));
    let outcomes: Vec<_> = fixture.pending(a).iter().map(|message| Some(message.receipt?.outcome)).collect();
    assert_eq!(outcomes, [Some(expected)], "{case}: one delivery receipt");
    fixture.advance_to(20_000);
    let retained = fixture.state.inbox_settings_of(NamespaceId::DEFAULT, "b").map_or(0, |(_, retained)| retained);
    assert_eq!(retained, u64::from(end == End::Ack), "{case}: only an acked message is retained, beyond its TTL");
}

#[test]
fn message_that_is_stored_or_due_after_its_deadline_expires() {
    let mut fixture = Fixture::default();
    let a = fixture.register("a");
    let producer = fixture.open(1, "a");
    fixture.time = 100;
    assert_eq!(fixture.request(Operation::ReadClock.command(1)), Response::Operated(Outcome::Clock(Time(100))));
    for (sequence, deadline, delay_ms) in [(1, 110, 20), (2, 90, 0)] {
        let options = SendOptions { ttl_ms: 9000, delay_ms, deadline: Some(Time(deadline)), ..SendOptions::default() };
        let sequence = Sequence(sequence);
        let confirmed = Sequence(0);
        let to = Target::Client("a");
        fixture.run(&[(Command::SendWithOptions { producer, sequence, confirmed, to, options }, b"x")]);
    }
    let expiries: Vec<_> =
        fixture.state.backlog(a, Offset(0), 9, 99).unwrap().iter().map(|message| message.expires_at).collect();
    assert_eq!(expiries, [Some(Time(90))], "servers withhold it until the next entry removes it");
    fixture.advance_to(120);
    assert_eq!((fixture.pending(a), fixture.state.totals().messages), (vec![], 0));
}

#[test]
fn internal_objects_are_not_listed_counted_or_charged_to_quotas() {
    let mut fixture = Fixture::default();
    fixture
        .run(&[(samples::set_quotas(1001, Quotas { clients: 2, producers_per_client: 1, ..Quotas::default() }), b"")]);
    fixture.register("a");
    assert_eq!(fixture.presence_of(register(1, REPLY_INBOX)), []);
    assert_eq!(fixture.presence_of(attach(1, REPLY_INBOX, 0, 9)), []);
    let [internal, _] = [1, 2].map(|id| fixture.open(internal_request_id(id), "a"));
    fixture.send(internal, 1, REPLY_INBOX, b"a reply");
    // Both quotas still have room, and once they are used up, internal objects still fit.
    fixture.register("b");
    fixture.open(1, "a");
    fixture.register("b.replies-0123456789abcdef");
    fixture.open(internal_request_id(3), "a");

    let Totals { clients, producers, backlog, backlog_bytes, .. } = fixture.state.visible_totals();
    assert_eq!((clients, producers, backlog, backlog_bytes), (2, 1, 0, 0));
    let (rows, more) = fixture.state.list_clients(&Grants::unrestricted(NamespaceId::DEFAULT), None, 2);
    let rows: Vec<_> = rows.iter().map(|row| (&*row.name, row.producers)).collect();
    assert_eq!((rows, more), (vec![("a", 1), ("b", 0)], false));
    assert_eq!(
        (
            fixture.state.client(NamespaceId::DEFAULT, REPLY_INBOX),
            fixture.state.registration(NamespaceId::DEFAULT, REPLY_INBOX)
        ),
        (None, None)
    );
    let unknown = Response::Rejected(ErrorCode::NotRegistered);
    assert_eq!(fixture.request(samples::subscribe(fixture.new_id(), REPLY_INBOX, ">", WhenFull::Skip)), unknown);
    assert_eq!(fixture.request(samples::open_producer(1, REPLY_INBOX)), unknown);
    assert_eq!(fixture.presence_of(samples::deregister(1, REPLY_INBOX, None)), []);
}

#[test]
fn reply_inboxes_are_limited_per_requester() {
    let mut fixture = Fixture::default();
    let limit = limits::REPLY_INBOXES_PER_CLIENT_MAX;
    let name = |from: &str, random| reply_name(&Name::new(from).expect("a name"), random).expect("a name");
    (0..limit).for_each(|random| _ = fixture.register(&name("a", random)));
    let rejected = Response::Rejected(ErrorCode::TooManyRequesters { limit });
    assert_eq!(fixture.request(register(1, &name("a", limit))), rejected);
    fixture.register(&name("b", 0));
    fixture.request(samples::deregister(1, &name("a", 0), None));
    fixture.register(&name("a", limit));
}

#[test]
fn streaming_consumer_is_online_until_its_stream_or_server_is_gone() {
    use PresenceChange::{Offline, Online};
    let mut fixture = Fixture::default();
    let registration = fixture.register("b");
    let socket = |expected: u64| {
        Attach::new(
            (10 + expected).into(),
            "b",
            ConsumerSource::Inbox { registration: None },
            Transport::Stream("first"),
            9,
        )
        .at(Epoch(expected))
    };
    let opened = |epoch, server| {
        Attach {
            resumes: Some(registration),
            ..Attach::new(8, "b", ConsumerSource::Inbox { registration: None }, Transport::Stream(server), 0)
        }
        .at(Epoch(epoch))
    };
    let lost = |epoch, server| Command::ConsumerLost {
        link: ConsumerLink { consumer: registration, epoch: Epoch(epoch), connection: 0 },
        server,
        closed_by_client: false,
    };
    let moved = |from| PresenceChange::Moved { from: Name::new(from).expect("a name") };
    for (command, expected) in [
        (opened(0, "first"), vec![]),
        (socket(0), vec![Online]),
        // A takeover between connected consumers is no change, whatever their protocols.
        (attach(1, "b", 1, 9), vec![]),
        (opened(2, "second"), vec![]),
        (socket(2), vec![]),
        (lost(1, "first"), vec![]),
        (lost(3, "second"), vec![]),
        (lost(3, "first"), vec![Offline]),
        (opened(3, "second"), vec![moved("first"), Online]),
        (
            Command::ReassignClients { from: "second", to: vec!["first"], until: Time(9) },
            vec![Offline, moved("second")],
        ),
        (opened(3, "first"), vec![Online]),
        (Command::Detach { request_id: 1, consumer: registration, epoch: Epoch(3), delivered: None }, vec![Offline]),
        (opened(3, "first"), vec![]),
    ] {
        assert_eq!(fixture.presence_of(command.clone()), expected, "{command:?}");
    }
}
