//! Namespaces, the ownership of ids, logins and the storage quota.

mod owners;
mod turns;

use restante_proto::limits::{DESTINATION_COST_BYTES, MESSAGE_OVERHEAD_BYTES, TOKENS_PER_USER_MAX};
use restante_proto::messaging::consumer::{Attach, Attached, ConsumerLink};
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::retention::{Retention, Start};
use restante_proto::messaging::sharing::{SendOptions, Target, WhenFull};
use restante_proto::queue::{LeaseStatus, Settlement};
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::request::samples;
use restante_proto::security::access::{AccessChange, ListChange, NamespaceQuota, TokenKind};
use restante_proto::security::auth::{Actor, AuthFailure, Claims, Login, Proof, Subject, TokenHash, UserKind};
use restante_proto::security::permission::Grants;
use restante_proto::wire::client::SendFailure;
use restante_proto::{ErrorCode, Name, NamespaceId, SendOutcome, SendRejection, Tag, Time};

use super::*;

const DEFAULT: NamespaceId = NamespaceId::DEFAULT;
const ACME: NamespaceId = NamespaceId(1);

fn name(text: &str) -> Name {
    Name::new(text).unwrap()
}

fn user(namespace: NamespaceId, user: &str) -> Actor {
    Actor {
        namespace,
        subject: Some(Arc::new(Subject {
            namespace,
            name: name(user),
            kind: UserKind::External(Claims::permanent(vec![name("app")])),
        })),
    }
}

fn server(namespace: NamespaceId) -> Actor {
    Actor { namespace, subject: None }
}

fn hash(number: u8) -> TokenHash {
    TokenHash([number; 32])
}

fn outcomes(effects: Vec<Effect>) -> Vec<Result<SendOutcome, SendFailure>> {
    effects
        .into_iter()
        .filter_map(
            |effect| if let Effect::Sent { result, .. } = effect { Some(result.map(|ack| ack.outcome)) } else { None },
        )
        .collect()
}

impl Fixture {
    fn with_acme() -> Self {
        let mut fixture = Self::default();
        fixture.change(DEFAULT, AccessChange::CreateNamespace { namespace: name("acme"), quotas: Vec::new() }).unwrap();
        fixture
    }

    /// Applies a command for `actor`. Every command is followed by a restart, which also checks the accounting.
    fn run_as(&mut self, actor: &Actor, command: Command<'_>, content: &[u8]) -> Vec<Effect> {
        let effects = self.run(&[(Command::ActAs(actor.clone()), b""), (command, content)]);
        self.restart();
        effects
    }

    fn request_as(&mut self, actor: &Actor, command: Command<'_>) -> Response {
        let response = |effect| if let Effect::Responded { response, .. } = effect { Some(response) } else { None };
        self.run_as(actor, command, b"").into_iter().find_map(response).expect("a response")
    }

    fn operate_as(&mut self, actor: &Actor, operation: Operation) -> Result<Outcome, ErrorCode> {
        match self.request_as(actor, Command::Operate { request_id: self.sequence.into(), operation }) {
            Response::Operated(outcome) => Ok(outcome),
            Response::Rejected(code) => Err(code),
            other => panic!("{other:?}"),
        }
    }

    fn change(&mut self, namespace: NamespaceId, change: AccessChange) -> Result<(), ErrorCode> {
        self.operate_as(&server(namespace), Operation::Access(change)).map(drop)
    }

    fn add_user(&mut self, user: &str, permissions: &[&str]) {
        let permissions = permissions.iter().map(|text| text.parse().unwrap()).collect();
        self.change(DEFAULT, AccessChange::CreateRole { role: name(user), permissions }).unwrap();
        self.change(DEFAULT, AccessChange::CreateUser { user: name(user), roles: vec![name(user)] }).unwrap();
    }

    fn add_token(&mut self, number: u8, kind: TokenKind) -> Login {
        self.change(DEFAULT, AccessChange::AddToken { hash: hash(number), kind, expires_at: Some(Timestamp(1000)) })
            .unwrap();
        self.state.login_with_token(hash(number), Timestamp(0)).unwrap().0
    }

    fn register_as(&mut self, actor: &Actor, name: &str) -> RegistrationId {
        let Response::Operated(Outcome::Registered { registration }) =
            self.request_as(actor, register(self.new_id(), name))
        else {
            panic!("{name}")
        };
        registration
    }

    fn open_as(&mut self, actor: &Actor) -> ProducerId {
        let open = samples::open_producer(1, ANONYMOUS);
        let Response::Operated(Outcome::ProducerOpened { producer, .. }) = self.request_as(actor, open) else {
            panic!("no producer")
        };
        producer
    }

    fn send_as(&mut self, actor: &Actor, producer: ProducerId, to: Target<'_>, options: SendOptions) -> SendOutcome {
        let confirmed = self.state.producer(producer).unwrap().last;
        let send = Command::SendWithOptions { producer, sequence: Sequence(confirmed.0 + 1), confirmed, to, options };
        outcomes(self.run_as(actor, send, b"\0x")).remove(0).unwrap()
    }

    fn subscribe_as(&mut self, actor: &Actor, client: &str, filter: &str) {
        let subscribe = samples::subscribe(self.new_id(), client, filter, WhenFull::Skip);
        assert_eq!(self.request_as(actor, subscribe), Response::Operated(Outcome::Done));
    }

    fn login_error(&self, login: &Login) -> Option<AuthFailure> {
        self.state.grants(login, DEFAULT, Timestamp(0)).err()
    }
}

#[test]
fn namespaces_have_their_own_names_subscriptions_and_schedules() {
    let mut fixture = Fixture::with_acme();
    let inboxes = [DEFAULT, ACME].map(|namespace| fixture.register_as(&server(namespace), "bob"));
    [DEFAULT, ACME].into_iter().for_each(|namespace| fixture.subscribe_as(&server(namespace), "bob", ">"));
    let acme = server(ACME);
    let delayed = SendOptions { delay_ms: 10, ..SendOptions::default() };
    let producer = fixture.open_as(&acme);
    for to in [Target::Client("bob"), Target::Topic("news"), Target::Broadcast] {
        fixture.send_as(&acme, producer, to.clone(), SendOptions::default());
        fixture.send_as(&acme, producer, to, delayed);
    }
    let scheduled = |namespace| {
        let query = Query::Scheduled { to: None, after: None, limit: 10 };
        fixture.state.answer(&Grants::unrestricted(namespace), &query, Time(0), 1 << 20).unwrap().1.len()
    };
    assert_eq!([DEFAULT, ACME].map(scheduled), [0, 3]);
    fixture.time = 10;
    fixture.entry(&[]);
    assert_eq!(inboxes.map(|inbox| fixture.pending(inbox).len()), [0, 6]);
}

#[test]
fn producer_and_inbox_epoch_do_not_exist_for_another_user() {
    let mut fixture = Fixture::default();
    let alice = user(DEFAULT, "alice");
    let eve = user(DEFAULT, "eve");
    let inbox = fixture.register_as(&alice, "alice");
    let producer = fixture.open_as(&alice);
    assert_ne!(fixture.open_as(&eve), producer, "the same request id opens another producer");
    assert_eq!(
        outcomes(fixture.run_as(&eve, send(producer, 1, 0, "alice"), b"\0")),
        [Err(SendFailure::ProducerClosed)]
    );
    fixture.request_as(&eve, Operation::CloseProducer { producer }.command(2));
    fixture.send_as(&alice, producer, Target::Client("alice"), SendOptions::default());
    fixture.request_as(&alice, attach(3, "alice", 0, 10));
    fixture.run_as(&eve, ack(inbox, 1, 1, &[]), b"");
    let detach = Command::Detach { request_id: 4, consumer: inbox, epoch: Epoch(1), delivered: None };
    assert!(matches!(fixture.request_as(&eve, detach), Response::Rejected(_)));
    assert_eq!(fixture.pending(inbox).len(), 1);
    fixture.run_as(&alice, ack(inbox, 1, 1, &[]), b"");
    assert_eq!(fixture.pending(inbox).len(), 0);
}

#[test]
fn leases_cursors_and_anonymous_keys_belong_to_their_user() {
    let mut fixture = Fixture::default();
    let alice = user(DEFAULT, "alice");
    let eve = user(DEFAULT, "eve");
    fixture.operate_as(&alice, Operation::CreateQueue { queue: name("jobs"), settings: Vec::new() }).unwrap();
    let keyed = SendOptions { idempotency_key: Some(7), ..SendOptions::default() };
    for (actor, offset) in [(&eve, 1), (&alice, 2), (&alice, 2)] {
        let producer = fixture.open_as(actor);
        assert_eq!(
            fixture.send_as(actor, producer, Target::Queue("jobs"), keyed),
            SendOutcome::Accepted(Offset(offset))
        );
    }
    let receive = Command::Receive {
        request_id: 1,
        queue: "jobs",
        max_messages: 1,
        max_bytes: 100,
        lease_ms: None,
        label: Default::default(),
        connection: None,
    };
    let Response::Attached(Attached { link: ConsumerLink { consumer, .. }, .. }) = fixture.request_as(&alice, receive)
    else {
        panic!("no consumer")
    };
    let settlements = vec![(Tag(1).into(), Settlement::Ack)];
    fixture.request_as(&eve, Command::Settle { request_id: 2, consumer, started: Tag(1), settlements, prefetch: None });
    fixture.request_as(&eve, Command::Detach { request_id: 3, consumer, epoch: Epoch(0), delivered: Some(1) });
    assert_eq!(fixture.state.lease_status(Principal::of(&alice), consumer, Tag(1)), LeaseStatus::Leased);
    let elsewhere = Command::Receive {
        request_id: 1,
        queue: "other",
        max_messages: 1,
        max_bytes: 1,
        lease_ms: None,
        label: Default::default(),
        connection: None,
    };
    assert_eq!(fixture.request_as(&alice, elsewhere), Response::Rejected(ErrorCode::NoSuchQueue));

    let retain = Operation::SetRetention { topic: name("events"), retention: Some(Retention::default()) };
    fixture.operate_as(&alice, retain).unwrap();
    let open = Attach::cursor(2, "events", name("audit"), Start::Earliest).at(Epoch(0));
    assert!(matches!(fixture.request_as(&alice, open.clone()), Response::Attached(_)));
    assert_eq!(fixture.request_as(&eve, open), Response::Rejected(ErrorCode::NotOwner));
}

#[test]
fn denied_sends_consume_their_sequences_but_keep_earlier_outcomes() {
    let mut fixture = Fixture::default();
    let alice = user(DEFAULT, "alice");
    fixture.register_as(&alice, "alice");
    let producer = fixture.open_as(&alice);
    fixture.run_as(&alice, send(producer, 1, 0, "alice"), b"\0");
    let denied = Ok(SendOutcome::Rejected(SendRejection::PermissionDenied));
    let deny = Command::DenySends {
        producer,
        sequence: Sequence(1),
        confirmed: Sequence(0),
        count: 2,
        rejection: restante_proto::SendRejection::PermissionDenied,
    };
    assert_eq!(outcomes(fixture.run_as(&alice, deny, b"")), [Ok(SendOutcome::Accepted(Offset(1))), denied.clone()]);
    assert_eq!(
        outcomes(fixture.run_as(&alice, send(producer, 2, 0, "alice"), b"\0")),
        [denied],
        "the outcome is final"
    );
}

#[test]
fn listings_show_only_what_the_user_may_monitor() {
    let mut fixture = Fixture::default();
    fixture.add_user("b", &["consume client:${user}", "monitor client:d*", "monitor client:d1", "monitor queue:b"]);
    for other in ["a", "b", "bb", "d1", "d2", "e"] {
        fixture.register(other);
        fixture
            .operate_as(&server(DEFAULT), Operation::CreateQueue { queue: name(other), settings: Vec::new() })
            .unwrap();
    }
    let login = fixture.add_token(1, TokenKind::Api { user: name("b"), description: String::new() });
    let grants = fixture.state.grants(&login, DEFAULT, Timestamp(0)).unwrap();
    let page = |after: Option<&str>| {
        let (clients, more) = fixture.state.list_clients(&grants, after.map(name).as_ref(), 2);
        (Vec::from_iter(clients.into_iter().map(|client| client.name)), more)
    };
    assert_eq!([page(None), page(Some("d1"))], [(vec![name("b"), name("d1")], true), (vec![name("d2")], false)]);
    let answer = fixture.state.answer(&grants, &Query::Queues { after: None, limit: 10 }, Time(0), 0).unwrap().0;
    assert!(matches!(answer, Answer::Queues(page) if page.items.len() == 1));
}

#[test]
fn session_and_ticket_end_with_the_credential_that_started_them() {
    let mut fixture = Fixture::default();
    fixture.add_user("alice", &[]);
    let api = || TokenKind::Api { user: name("alice"), description: String::new() };
    let token = fixture.add_token(1, api());
    let session = fixture.add_token(2, TokenKind::Session(token.clone()));
    let ticket = fixture.add_token(3, TokenKind::Ticket(session.clone()));
    assert_eq!(fixture.state.grants(&ticket, DEFAULT, Timestamp(1000)), Err(AuthFailure::Expired(Timestamp(1000))));
    assert_eq!(fixture.state.grants(&ticket, ACME, Timestamp(0)), Err(AuthFailure::OtherNamespace));
    fixture.change(DEFAULT, AccessChange::RevokeToken { token: hash(1).id() }).unwrap();
    fixture.add_token(1, api());
    assert_eq!(
        [&session, &ticket].map(|login| fixture.login_error(login)),
        [const { Some(AuthFailure::UnknownToken) }; 2]
    );

    let set_password = || AccessChange::SetPasswordHash { user: name("alice"), hash: Some("hash".to_owned()) };
    fixture.change(DEFAULT, set_password()).unwrap();
    let session =
        fixture.add_token(4, TokenKind::Session(fixture.state.login_with_password("default/alice").unwrap().1));
    fixture.change(DEFAULT, set_password()).unwrap();
    assert_eq!([&session, &token].map(|login| fixture.login_error(login)), [Some(AuthFailure::Revoked), None]);
    fixture
        .change(DEFAULT, AccessChange::UpdateUser { user: name("alice"), roles: None, disabled: Some(true) })
        .unwrap();
    assert_eq!(fixture.login_error(&token), Some(AuthFailure::Disabled));
}

#[test]
fn new_ticket_replaces_the_oldest_at_the_limit() {
    let mut fixture = Fixture::default();
    fixture.add_user("alice", &[]);
    let login = fixture.add_token(0, TokenKind::Api { user: name("alice"), description: String::new() });
    // Descending hashes, so that the oldest ticket is not the first by id.
    (1..=TOKENS_PER_USER_MAX as u8 + 1)
        .rev()
        .for_each(|number| drop(fixture.add_token(number, TokenKind::Ticket(login.clone()))));
    let missing =
        (0..=TOKENS_PER_USER_MAX as u8 + 1).filter(|number| fixture.state.token_user(hash(*number).id()).is_none());
    assert_eq!(Vec::from_iter(missing), [TOKENS_PER_USER_MAX as u8 + 1]);
}

#[test]
fn user_of_an_identity_provider_does_not_replace_the_sessions_of_its_namesake() {
    let mut fixture = Fixture::default();
    fixture.add_user("alice", &[]);
    let token = fixture.add_token(0, TokenKind::Api { user: name("alice"), description: String::new() });
    let session = fixture.add_token(1, TokenKind::Session(token));
    let subject = Arc::new(Subject {
        namespace: DEFAULT,
        name: name("alice"),
        kind: UserKind::External(Claims::permanent(Vec::new())),
    });
    let external = Login { subject, proof: Proof::Jwt, expires_at: None };
    (2..TOKENS_PER_USER_MAX as u8 + 4)
        .for_each(|number| drop(fixture.add_token(number, TokenKind::Session(external.clone()))));
    assert_eq!(fixture.login_error(&session), None);
}

#[test]
fn jwt_loses_the_placeholder_to_a_stored_user_of_its_name() {
    let mut fixture = Fixture::default();
    fixture.add_user("device", &["consume client:${user}", "send queue:jobs"]);
    let kind = UserKind::External(Claims::permanent(vec![name("device")]));
    let subject = Arc::new(Subject { namespace: DEFAULT, name: name("alice"), kind });
    let login = Login { subject, proof: Proof::Jwt, expires_at: None };
    let permissions = |state: &StateMachine| state.grants(&login, DEFAULT, Timestamp(0)).unwrap().describe();
    assert_eq!(permissions(&fixture.state), ["send queue:jobs", "consume client:alice"]);
    let revision = fixture.state.access_revision();
    fixture.change(DEFAULT, AccessChange::CreateUser { user: name("alice"), roles: Vec::new() }).unwrap();
    assert_eq!(permissions(&fixture.state), ["send queue:jobs"]);
    assert_ne!(fixture.state.access_revision(), revision, "open connections are checked again");
}

#[test]
fn reused_name_does_not_revive_certificates() {
    let mut fixture = Fixture::with_acme();
    let create = |user| AccessChange::CreateUser { user: name(user), roles: Vec::new() };
    let accepts =
        |state: &StateMachine, user, at| state.login_with_certificate(user, Timestamp(at), Timestamp::MAX).is_ok();
    fixture.time = 10;
    for change in [
        create("ann"),
        AccessChange::DeleteUser { user: name("ann"), also: Default::default() },
        create("ann"),
        create("bob"),
    ] {
        fixture.change(ACME, change).unwrap();
    }
    assert!(!accepts(&fixture.state, "acme/ann", 9) && accepts(&fixture.state, "acme/ann", 10));
    assert!(accepts(&fixture.state, "acme/bob", 1), "a certificate may be older than the first user of its name");

    fixture.time = 20;
    fixture.change(DEFAULT, AccessChange::DeleteNamespace { namespace: name("acme"), with_contents: false }).unwrap();
    fixture.change(DEFAULT, AccessChange::CreateNamespace { namespace: name("acme"), quotas: Vec::new() }).unwrap();
    fixture.change(NamespaceId(2), create("bob")).unwrap();
    assert!(!accepts(&fixture.state, "acme/bob", 19) && accepts(&fixture.state, "acme/bob", 20));
}

#[test]
fn queue_cannot_share_the_dead_letter_queue_of_an_inbox() {
    let create = Operation::CreateQueue { queue: name("mail.inbox"), settings: Vec::new() };
    assert!(matches!(Fixture::default().operate_as(&server(DEFAULT), create), Err(ErrorCode::InvalidSetting(_))));
}

#[test]
fn revoked_admin_token_is_not_installed_again() {
    let mut fixture = Fixture::default();
    let mut is_admin_after = |change, number| {
        fixture.change(DEFAULT, change).unwrap();
        let login = fixture.state.login_with_token(hash(number), Timestamp(0));
        login.is_ok_and(|(login, _)| fixture.state.grants(&login, DEFAULT, Timestamp(0)).unwrap().is_cluster_admin())
    };
    assert!(is_admin_after(AccessChange::InstallAdminToken { hash: hash(1) }, 1));
    assert!(!is_admin_after(AccessChange::DeleteUser { user: name("admin"), also: Default::default() }, 1));
    assert!(!is_admin_after(AccessChange::InstallAdminToken { hash: hash(1) }, 1));
    assert!(is_admin_after(AccessChange::InstallAdminToken { hash: hash(2) }, 2));
    assert!(is_admin_after(AccessChange::InstallAdminToken { hash: hash(3) }, 2));
    assert!(!is_admin_after(AccessChange::UpdateUser { user: name("admin"), roles: None, disabled: Some(true) }, 2));
    assert!(
        !is_admin_after(AccessChange::InstallAdminToken { hash: hash(4) }, 2),
        "a disabled admin's tokens stay dead"
    );
}

#[test]
fn storage_quota_stops_a_run_at_the_same_message_as_single_sends() {
    let mut fixture = Fixture::with_acme();
    let acme = server(ACME);
    let inbox = fixture.register_as(&acme, "bob");
    let producer = fixture.open_as(&acme);
    let limit = DESTINATION_COST_BYTES + 3 * (MESSAGE_OVERHEAD_BYTES + 1);
    let quotas = vec![NamespaceQuota::StorageBytes(Some(limit))];
    fixture.change(DEFAULT, AccessChange::UpdateNamespace { namespace: name("acme"), quotas }).unwrap();
    let sequence = Sequence(1);
    let confirmed = Sequence(0);
    let to = Target::Client("bob");
    let effects = fixture.run_as(&acme, Command::plain_run(producer, sequence, confirmed, to, vec![1; 5]), &[0; 5]);
    assert_eq!(outcomes(effects).pop(), Some(Ok(SendOutcome::Rejected(SendRejection::StorageQuota { limit }))));
    assert_eq!(fixture.pending(inbox).len(), 3);
    assert!(matches!(
        fixture.request_as(&acme, register(fixture.new_id(), "carol")),
        Response::Rejected(ErrorCode::QuotaExceeded(_))
    ));
    fixture.register("carol");
    fixture.request_as(&acme, attach(3, "bob", 0, 10));
    fixture.run_as(&acme, ack(inbox, 1, 3, &[]), b"");
    assert_eq!(fixture.state.namespace_info(ACME).unwrap().stored_bytes, DESTINATION_COST_BYTES);
}

#[test]
fn deleted_namespace_leaves_nothing_and_takes_no_late_command() {
    let mut fixture = Fixture::with_acme();
    let acme = server(ACME);
    fixture.change(ACME, AccessChange::CreateUser { user: name("alice"), roles: vec![name("app")] }).unwrap();
    let kind = TokenKind::Api { user: name("alice"), description: String::new() };
    fixture.change(ACME, AccessChange::AddToken { hash: hash(1), kind, expires_at: None }).unwrap();
    assert!(fixture.change(DEFAULT, AccessChange::RevokeToken { token: hash(1).id() }).is_err());
    fixture.register_as(&acme, "bob");
    let producer = fixture.open_as(&acme);
    let delete = || AccessChange::DeleteNamespace { namespace: name("acme"), with_contents: false };
    assert!(matches!(fixture.change(DEFAULT, delete()), Err(ErrorCode::InUse { .. })));
    fixture.request_as(&acme, samples::deregister(fixture.new_id(), "bob", None));
    fixture.change(DEFAULT, delete()).unwrap();
    assert_eq!((fixture.state.producer(producer), fixture.state.token_user(hash(1).id())), (None, None));
    assert!(matches!(
        fixture.request_as(&acme, register(fixture.new_id(), "bob")),
        Response::Rejected(ErrorCode::NotFound { .. })
    ));
}

#[test]
fn imported_user_keeps_its_hash_and_never_replaces_another() {
    let mut fixture = Fixture::with_acme();
    let import = |user, hash: &str| AccessChange::ImportUser { user: name(user), roles: Vec::new(), hash: hash.into() };
    fixture.change(DEFAULT, import("site/7", "first")).unwrap();
    assert!(matches!(fixture.change(DEFAULT, import("site/7", "second")), Err(ErrorCode::AlreadyExists { .. })));
    let (stored, login) = fixture.state.login_with_password("site/7").unwrap();
    assert_eq!(stored, "first");
    fixture.change(DEFAULT, AccessChange::ImportPassword { user: name("site/7"), hash: "second".into() }).unwrap();
    assert!(fixture.state.check_login(&login, Timestamp(0)).is_err());
    fixture.change(DEFAULT, import("acme/7", "first")).unwrap();
    assert!(fixture.state.login_with_password("acme/7").is_none(), "a namespace takes precedence");
}
