//! Tests of logins, denials and revocations.

use restante_proto::AccessKind;
use restante_proto::messaging::retention::OpenCursor;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::security::auth::{AuthFailure, Secret};
use restante_proto::wire::client::{OutcomeRun, SendFailure};
use restante_runtime::tls::TlsError;

use super::*;
use crate::Credentials;
use crate::session::link::ServerLink;

const UNKNOWN_TOKEN: ErrorCode = ErrorCode::Unauthenticated(AuthFailure::UnknownToken);

fn with_token() -> ClientSettings {
    ClientSettings { credentials: Some(Credentials::token("hunter2")), ..settings() }
}

fn denied() -> ErrorCode {
    ErrorCode::PermissionDenied { user: "ann".into(), permission: "manage queue:jobs".into() }
}

fn unauthenticated(address: &str) -> Error {
    Error::Unauthenticated { address: address.into(), failure: AuthFailure::UnknownToken }
}

impl Harness {
    /// Lets the next server reject the hello.
    fn reject_hello(&mut self, error_code: ErrorCode) {
        self.next_address();
        self.session.connected(self.now);
        self.reply(&Reply::Rejected { request_id: None, error_code });
    }

    fn refuse_connection(&mut self) {
        self.next_address();
        self.session.disconnected(self.now, "connection refused");
    }

    fn delete_queue(&mut self) -> RequestId {
        self.session.operate(self.now, Operation::DeleteQueue { queue: name("jobs") }, 0);
        let [Sent::Other { request_id, .. }] = self.commands()[..] else { panic!("one command") };
        request_id
    }

    /// Takes the errors of the completed requests.
    fn failures(&mut self) -> Vec<Error> {
        let error = |output| if let Output::Response { result, .. } = output { result.err() } else { None };
        self.take_outputs().into_iter().filter_map(error).collect()
    }

    /// Ticks until the session asks for a token, and checks that it did not connect without one.
    fn await_fetch(&mut self) {
        self.take_outputs();
        self.advance(self.session.next_tick().unwrap().saturating_sub(self.now));
        assert!(matches!(self.take_outputs()[..], [Output::FetchToken]));
    }

    fn hello_token(&mut self) -> String {
        let mut out = BytesMut::new();
        self.session.transmit(self.now, &mut out);
        let frame = frame::split(&mut out.split_off(4), limits::CLIENT_FRAME_BYTES_MAX).unwrap().unwrap();
        match frame::take(&frame.payload).unwrap().0 {
            Request::Hello { credentials: Some(auth::Credentials::Token(token)), .. } => token.expose().to_owned(),
            other => panic!("{other:?}"),
        }
    }
}

#[test]
fn settings_do_not_print_secrets() {
    let password = ClientSettings { credentials: Some(Credentials::password("ann", "hunter2")), ..settings() };
    assert!(!format!("{:?} {password:?} {:?}", with_token(), ServerLink::new(&password)).contains("hunter2"));
}

#[test]
fn first_login_fails_once_every_server_was_tried() {
    let mut harness = Harness::new(with_token());
    harness.session.start(harness.now, 0);
    harness.reject_hello(UNKNOWN_TOKEN);
    harness.refuse_connection();
    assert_eq!(harness.failures(), []);
    harness.refuse_connection();
    assert_eq!(harness.failures(), [unauthenticated("a:1")]);
    assert!(harness.now < ms(100));
}

#[test]
fn lagging_and_misconfigured_servers_are_skipped() {
    let mut harness = Harness::new(with_token());
    harness.reject_hello(UNKNOWN_TOKEN);
    harness.next_address();
    harness.session.tls_failed(harness.now, TlsError::NotTls);
    assert_eq!(harness.connect(), "c:1");
    assert_eq!(harness.session.ended, None);
}

#[test]
fn minority_does_not_end_a_client_during_an_outage() {
    let mut harness = Harness::up(with_token());
    harness.session.disconnected(harness.now, "gone");
    for _ in 0..5 {
        harness.reject_hello(UNKNOWN_TOKEN);
        harness.refuse_connection();
        harness.refuse_connection();
    }
    harness.reject_hello(UNKNOWN_TOKEN);
    harness.next_address();
    harness.session.tls_failed(harness.now, TlsError::NotTls);
    assert_eq!(harness.session.ended, None);
    harness.refuse_connection();
    assert_eq!(harness.session.ended, Some(unauthenticated("b:1")));
}

#[test]
fn one_of_two_servers_ends_a_client_that_cannot_reach_the_other() {
    let mut harness = Harness::new(with_token());
    harness.next_address();
    harness.session.connected(harness.now);
    let versions = restante_proto::CLIENT_VERSIONS;
    let servers = vec![address("a"), address("b")];
    harness.reply(&Reply::Welcome {
        versions,
        cluster: Some(ClusterId(7)),
        server: name("a"),
        servers,
        related: Box::default(),
    });
    harness.session.disconnected(harness.now, "removed");
    while let Some(dialed) = harness.try_next_address() {
        assert!(harness.now < ms(5000), "the client keeps trying");
        if dialed == "b:1" {
            harness.session.connected(harness.now);
            harness.reply(&Reply::Rejected { request_id: None, error_code: UNKNOWN_TOKEN });
        } else {
            harness.session.disconnected(harness.now, "refused");
        }
    }
    assert_eq!(harness.session.ended, Some(unauthenticated("b:1")));
}

#[test]
fn revocation_that_a_majority_confirms_is_not_put_to_a_lagging_server() {
    let mut harness = Harness::up(with_token());
    harness.session.disconnected(harness.now, "gone");
    harness.reject_hello(UNKNOWN_TOKEN);
    assert_eq!(harness.session.ended, None);
    harness.reject_hello(UNKNOWN_TOKEN);
    assert_eq!(harness.session.ended, Some(unauthenticated("b:1")));
}

#[test]
fn one_server_is_enough_to_confirm_a_revocation() {
    let mut harness = Harness::up(with_token());
    harness.reply(&Reply::Rejected { request_id: None, error_code: UNKNOWN_TOKEN });
    harness.reject_hello(UNKNOWN_TOKEN);
    harness.refuse_connection();
    assert_eq!(harness.session.ended, None, "the last server may accept the client");
    harness.refuse_connection();
    assert_eq!(harness.session.ended, Some(unauthenticated("b:1")));
}

#[test]
fn throttling_quotas_and_changed_permissions_are_retried() {
    let mut harness = Harness::new(with_token());
    let throttled = ErrorCode::Unauthenticated(AuthFailure::Throttled { retry_after_ms: 900 });
    (0..4).for_each(|_| harness.reject_hello(throttled.clone()));
    assert!(harness.now >= ms(900), "the first server is tried again after {:?}", harness.now);
    for error_code in [ErrorCode::QuotaExceeded(ExceededQuota::Connections(1)), ErrorCode::PermissionsChanged] {
        (0..4).for_each(|_| harness.reject_hello(error_code.clone()));
    }
    harness.connect();
    assert_eq!(harness.session.ended, None);
}

#[test]
fn revocation_ends_everything_and_leaves_transmitted_changes_unknown() {
    let mut harness = Harness::up(with_token());
    let producer = harness.producer(5);
    let consumer = harness.consumer(1);
    harness.send(producer, "transmitted");
    harness.session.query(harness.now, restante_proto::request::query::Query::Totals, ms(0), 0);
    harness.sent();
    harness.delete_queue();
    harness.reply(&Reply::Rejected { request_id: None, error_code: UNKNOWN_TOKEN });
    harness.send(producer, "queued");
    harness.session.register(harness.now, &name("carol"), 0);
    (0..2).for_each(|_| harness.reject_hello(UNKNOWN_TOKEN));

    let reason = unauthenticated("b:1");
    let (sends, others) = harness.take_outputs().into_iter().partition(|it| matches!(it, Output::PublishAck { .. }));
    harness.outputs = sends;
    let ended = || AbortReason::Ended(Box::new(reason.clone()));
    assert_eq!(harness.results(), [(1, Err(SendError::Unknown(ended()))), (2, Err(SendError::NotSent(ended())))]);
    harness.outputs = others;
    let unknown = Error::Unknown { operation: "applying the operation", cause: Some(Box::new(reason.clone())) };
    assert_eq!(harness.failures(), [reason.clone(), unknown, reason.clone()]);
    assert!(
        matches!(harness.session.next_delivery(harness.now, consumer), Next::Ended(Some(error)) if error == reason)
    );
}

#[test]
fn denial_of_a_resent_request_is_unknown() {
    let mut harness = Harness::up(with_token());
    let request_id = Some(harness.delete_queue());
    harness.reply(&Reply::Rejected { request_id, error_code: denied() });
    assert_eq!(harness.failures(), [Error::Rejected(denied())]);

    let request_id = Some(harness.delete_queue());
    harness.reply(&Reply::Rejected { request_id, error_code: ErrorCode::PermissionsChanged });
    harness.connect();
    harness.reply(&Reply::Rejected { request_id, error_code: denied() });
    assert!(
        matches!(&harness.failures()[..], [Error::Unknown { cause: Some(cause), .. }] if **cause == denied().into())
    );
}

/// The first copy may have deleted the client's own namespace.
#[test]
fn missing_namespace_after_a_resend_is_unknown() {
    let mut harness = Harness::up(with_token());
    harness.delete_queue();
    harness.session.disconnected(harness.now, "gone");
    for _ in 0..3 {
        harness.reject_hello(ErrorCode::NotFound { kind: AccessKind::Namespace, name: "own".into() });
    }
    assert!(matches!(harness.failures()[..], [Error::Unknown { .. }]));
}

/// A delayed first copy may still attach once the name is registered.
#[test]
fn rejection_of_a_resent_attach_is_unknown() {
    for is_resent in [false, true] {
        let mut harness = Harness::up(settings());
        harness.session.attach(harness.now, &name("bob"), 10, 0);
        let [Sent::Attach { request_id, .. }] = harness.commands()[..] else { panic!("one command") };
        if is_resent {
            harness.reconnect();
        }
        harness.reply(&Reply::Rejected { request_id: Some(request_id), error_code: ErrorCode::NotRegistered });
        let errors = harness.failures();
        assert_eq!((errors.len(), matches!(errors[0], Error::Unknown { .. })), (1, is_resent), "{errors:?}");
    }
}

/// A server would close the connection for it, and again after each reconnect.
#[test]
fn invalid_operation_fails_without_being_sent() {
    let mut harness = Harness::up(settings());
    harness.session.operate(harness.now, Operation::Register { name: name("$auto-1"), server: name("a") }, 0);
    assert_eq!(harness.commands(), []);
    assert!(matches!(harness.failures()[..], [Error::Rejected(ErrorCode::InvalidSetting(_))]));
}

#[test]
fn denial_of_a_resent_ack_is_unknown() {
    let mut harness = Harness::up(with_token());
    for (tag, is_resent) in [(1, false), (2, true)] {
        harness.session.settle_lease(LeaseId { consumer: Id(9), tag: Tag(tag) }, None, Some(0));
        if is_resent {
            harness.sent();
            harness.session.disconnected(harness.now, "gone");
            harness.connect();
        }
        let [Sent::Settle { request_id, .. }] = harness.commands()[..] else { panic!("one command") };
        harness.reply(&Reply::Rejected { request_id: Some(request_id), error_code: denied() });
        let errors = harness.failures();
        assert_eq!((errors.len(), matches!(errors[0], Error::Unknown { .. })), (1, is_resent), "{errors:?}");
    }
}

#[test]
fn denied_send_names_the_permission_unless_an_earlier_copy_was_stored() {
    let mut harness = Harness::up(with_token());
    let producer = harness.producer(5);
    for payload in ["1", "2", "3"] {
        harness.send(producer, payload);
    }
    harness.sent();
    let user = "ann".to_owned();
    let permission = "send client:bob".to_owned();
    harness.reply(&Reply::SendDenied { producer: Id(5), first: Sequence(1), count: 2, user, permission });
    assert_eq!(harness.results(), []);
    harness.publish_acks(5, 1..=1);
    let outcomes = vec![OutcomeRun { first: SendRejection::PermissionDenied.into(), count: 2 }];
    harness.reply(&Reply::PublishAcks { producer: Id(5), first: Sequence(2), outcomes });
    let lacks = |permission: Option<&str>| Err(SendError::PermissionDenied { permission: permission.map(Into::into) });
    assert_eq!(harness.results(), [(1, Ok(101)), (2, lacks(Some("send client:bob"))), (3, lacks(None))]);
    assert!(harness.session.producers.all[producer].denials.is_empty());
    assert!(matches!(harness.send(producer, "4"), SendAttempt::Sent(Sequence(4))));
}

#[test]
fn producer_that_cannot_reopen_says_why_and_tries_again() {
    let mut harness = Harness::up(settings());
    let producer = harness.producer(5);
    let opening = |harness: &mut Harness| match harness.commands()[..] {
        [Sent::Other { request_id, what: "OpenProducer" }] => request_id,
        ref other => panic!("{other:?}"),
    };
    harness.send(producer, "1");
    harness.sent();
    harness.reply(&Reply::SendFailed { producer: Id(5), sequence: Sequence(1), reason: SendFailure::ProducerClosed });
    let request_id = Some(opening(&mut harness));
    harness.reply(&Reply::Rejected { request_id, error_code: denied() });
    assert_eq!(harness.results(), [(1, Err(SendError::NotSent(AbortReason::NotReopened(denied()))))]);

    // A send that is blocked on the attempt gets its error, instead of starting another one.
    assert!(matches!(harness.send(producer, "2"), SendAttempt::InFlightLimit));
    let request_id = Some(opening(&mut harness));
    harness.reply(&Reply::Rejected { request_id, error_code: denied() });
    assert!(matches!(harness.send(producer, "2"), SendAttempt::Failed(error) if error == denied().into()));

    assert!(matches!(harness.send(producer, "3"), SendAttempt::InFlightLimit));
    let request_id = opening(&mut harness);
    harness.reply(&Reply::Operated {
        request_id,
        outcome: Outcome::ProducerOpened { producer: Id(6), registration: Id(1) },
    });
    harness.send(producer, "3");
    assert_eq!(sequences(&harness.commands()), [1]);
}

#[test]
fn token_source_is_called_for_each_hello_but_not_for_each_attempt() {
    let source = Credentials::token_source(|| async { Err::<String, _>("the driver calls this") });
    let mut harness = Harness::new(ClientSettings { credentials: Some(source), ..settings() });
    harness.await_fetch();
    harness.session.token_fetched(harness.now, Err("the provider is down".into()));
    assert!(harness.session.timeout_error_for("").to_string().contains("the provider is down"));
    harness.await_fetch();
    harness.session.token_fetched(harness.now, Ok(Secret::new("first")));
    harness.refuse_connection();
    harness.connect();
    assert_eq!(harness.hello_token(), "first");

    let expired = ErrorCode::Unauthenticated(AuthFailure::Expired(Timestamp(0)));
    harness.reply(&Reply::Rejected { request_id: None, error_code: expired });
    harness.await_fetch();
    harness.session.token_fetched(harness.now, Ok(Secret::new("second")));
    harness.connect();
    assert_eq!((harness.hello_token().as_str(), &harness.session.ended), ("second", &None));
}

#[test]
fn slow_logins_get_more_time() {
    let allowed = |settings| {
        let mut harness = Harness::new(settings);
        [(); 8].map(|()| {
            harness.next_address();
            harness.session.connected(harness.now);
            (harness.session.next_tick().unwrap() - harness.now).as_millis()
        })
    };
    let with_password = ClientSettings { credentials: Some(Credentials::password("a", "b")), ..settings() };
    assert_eq!(allowed(with_password), [2000, 2500, 3000, 3500, 4000, 4500, 5000, 5000]);
    assert_eq!(allowed(with_token()), [500, 500, 500, 1000, 1000, 1000, 1500, 1500]);
}

#[test]
fn denied_ack_fails_the_close_of_its_consumer() {
    let mut harness = Harness::up(with_token());
    let consumer = harness.consumer(1);
    harness.deliver(1, [1]);
    harness.session.next_delivery(harness.now, consumer);
    harness.session.ack_one(consumer, Offset(1));
    harness.session.detach(consumer, Some(0));
    harness.reply(&Reply::Rejected { request_id: None, error_code: ErrorCode::PermissionsChanged });
    harness.connect();
    harness.sent();
    harness.reply(&Reply::AckDenied { registration: Id(2), epoch: Epoch(1), user: "ann".into() });
    let denial = ErrorCode::PermissionDenied { user: "ann".into(), permission: "consume client:bob".into() };
    let unknown = Error::Unknown { operation: "flushing acks", cause: Some(Box::new(denial.into())) };
    assert_eq!(harness.failures(), [unknown]);
    assert!(harness.session.consumers.all.is_empty() && harness.session.requests.is_empty());
}

#[test]
fn fencing_of_a_resent_commit_is_unknown() {
    for is_resent in [false, true] {
        let mut harness = Harness::up(settings());
        let cursor = OpenCursor { topic: name("orders"), name: name("billing"), epoch: Epoch(1) };
        harness.session.operate(harness.now, Operation::CommitCursor { cursor, up_to: Offset(7), close: false }, 0);
        let [Sent::Other { request_id, .. }] = harness.commands()[..] else { panic!("one command") };
        if is_resent {
            harness.reconnect();
        }
        harness.reply(&Reply::Rejected { request_id: Some(request_id), error_code: ErrorCode::CursorTaken });
        match &harness.failures()[..] {
            [Error::Unknown { cause: Some(cause), .. }] if is_resent => assert!(cause.is_cursor_lost()),
            [error] => assert_eq!((error, is_resent), (&ErrorCode::CursorTaken.into(), false)),
            other => panic!("{other:?}"),
        }
    }
}
