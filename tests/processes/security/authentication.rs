//! Logins over the native protocol: tokens, passwords and JWTs, and what the servers log about them.

use std::io::{BufRead as _, BufReader, Write as _};
use std::net::TcpListener;
use std::sync::{Arc, Mutex};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use mqtt_proto::v5;
use restante_broker::{ADMIN_TOKEN_FILE, generate_password, hash_token};
use restante_proto::request::command::Command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::security::access::{
    AccessAnswer, AccessChange, AccessQuery, AlsoDeleted, Identity, NamespaceQuota,
};
use restante_proto::security::auth::{AuthFailure, Credentials, LOGIN_TOKEN_DESCRIPTION, Secret};
use restante_proto::wire::client::{Reply, Request, StatusDetail};
use restante_proto::{CLIENT_MAGIC, CLIENT_VERSIONS, ErrorCode, Name, RequestId, Timestamp, limits};
use ring::signature::{Ed25519KeyPair, KeyPair as _};
use serde_json::{Value, json};

use crate::protocols::mqtt::client as mqtt;
use crate::support::http::request;
use crate::support::raw::Raw;
use crate::support::{Cluster, run, signal, wait_for};

const PASSWORD: &str = "correct horse battery";
const ISSUER: &str = "https://id.example.com";

fn name(text: &str) -> Name {
    Name::new(text).expect("a name")
}

fn admin_token() -> Secret {
    Secret::token([0xa7; 32])
}

fn in_seconds(seconds: u64) -> Timestamp {
    Timestamp(restante_runtime::unix_millis() + seconds * 1000)
}

/// Logs in to one server, on a new connection for each request.
#[derive(Clone)]
struct User {
    address: String,
    credentials: Option<Credentials>,
    namespace: Option<Name>,
}

impl User {
    fn at(&self, address: String) -> Self {
        Self { address, ..self.clone() }
    }

    fn with_token(&self, token: &Secret) -> Self {
        Self { credentials: Some(Credentials::Token(token.clone())), ..self.clone() }
    }

    fn with_password(&self, user: &str, password: &str) -> Self {
        let credentials = Credentials::Password { user: user.to_owned(), password: Secret::new(password) };
        Self { credentials: Some(credentials), ..self.clone() }
    }

    fn send_hello(&self) -> Raw {
        let mut raw = Raw::silent(&self.address);
        let credentials = self.credentials.clone();
        raw.write(&CLIENT_MAGIC);
        let agent = "test".to_owned();
        let namespace = self.namespace.clone();
        raw.request(&Request::Hello { versions: CLIENT_VERSIONS, cluster: None, agent, credentials, namespace });
        raw
    }

    /// Connects, and retries while the server cannot tell whether the credentials are valid.
    #[track_caller]
    fn connect(&self) -> Result<Raw, ErrorCode> {
        wait_for("an answer to the hello", || {
            let mut raw = self.send_hello();
            match raw.reply().expect("a reply").0 {
                Reply::Welcome { .. } => Some(Ok(raw)),
                Reply::Rejected { request_id: None, error_code } => Some(Err(error_code)),
                Reply::Redirect { .. } => None,
                other => panic!("{other:?}"),
            }
        })
    }

    #[track_caller]
    fn failure(&self) -> AuthFailure {
        match self.connect().map(drop) {
            Err(ErrorCode::Unauthenticated(failure)) => failure,
            other => panic!("{other:?}"),
        }
    }

    /// Makes a request, and repeats it after an election.
    #[track_caller]
    fn ask(&self, send: impl Fn(&mut Raw, RequestId)) -> Result<Reply, ErrorCode> {
        let request_id = u128::from(rand::random::<u64>());
        wait_for("a reply", || {
            let mut raw = self.connect().unwrap_or_else(|error| panic!("{error}"));
            send(&mut raw, request_id);
            let is_answer = |reply: &Reply| !matches!(reply, Reply::Pong(_) | Reply::Servers { .. });
            match raw.until_or_closed(|reply, _| is_answer(reply).then(|| reply.clone())).ok()? {
                Reply::Redirect { .. } | Reply::Rejected { error_code: ErrorCode::NoLeader | ErrorCode::Busy, .. } => {
                    None
                }
                Reply::Rejected { error_code, .. } => Some(Err(error_code)),
                reply => Some(Ok(reply)),
            }
        })
    }

    #[track_caller]
    fn try_change(&self, change: AccessChange) -> Result<Reply, ErrorCode> {
        let operation = || Operation::Access(change.clone());
        self.ask(|raw, request_id| raw.command(&Command::Operate { request_id, operation: operation() }, &[]))
    }

    #[track_caller]
    fn change(&self, change: AccessChange) {
        self.try_change(change).expect("the change is allowed");
    }

    #[track_caller]
    fn set_password(&self, user: &str, password: &str) -> Result<Reply, ErrorCode> {
        self.ask(|raw, request_id| {
            raw.request(&Request::SetPassword { request_id, user: name(user), password: Some(Secret::new(password)) });
        })
    }

    /// Creates a user with the role `app` and [`PASSWORD`].
    #[track_caller]
    fn create_user(&self, user: &str) -> Self {
        self.change(AccessChange::CreateUser { user: name(user), roles: vec![name("app")] });
        self.set_password(user, PASSWORD).expect("a password");
        self.with_password(user, PASSWORD)
    }

    #[track_caller]
    fn create_token(&self, user: &str, expires_at: Option<Timestamp>) -> Secret {
        self.create_described_token(user, "", expires_at)
    }

    #[track_caller]
    fn create_described_token(&self, user: &str, description: &str, expires_at: Option<Timestamp>) -> Secret {
        let secret = Secret::token(rand::random());
        let reply = self.ask(|raw, request_id| {
            let user = name(user);
            let token = secret.clone();
            let description = description.to_owned();
            raw.request(&Request::CreateToken { request_id, user, token, description, expires_at });
        });
        assert!(
            matches!(reply, Ok(Reply::Operated { outcome: Outcome::TokenCreated(id), .. }) if id == hash_token(&secret).id()),
            "{reply:?}"
        );
        secret
    }

    #[track_caller]
    fn identity(&self) -> Identity {
        let query = || Query::Access(AccessQuery::Identity);
        match self.ask(|raw, request_id| raw.request(&Request::Query { request_id, query: query(), wait_ms: 0 })) {
            Ok(Reply::Answer { answer, .. }) => match *answer {
                Answer::Access(AccessAnswer::Identity(identity)) => identity,
                other => panic!("{other:?}"),
            },
            other => panic!("{other:?}"),
        }
    }
}

fn prepare(servers: usize, arguments: &[&str]) -> Cluster {
    let hash = hash_token(&admin_token()).to_string();
    Cluster::prepare(servers).with_arguments(&[&["--auth", "--admin-token-hash", &hash], arguments].concat())
}

/// Starts the servers, and returns the administrator at the first one as soon as they listen.
fn start(cluster: &mut Cluster) -> User {
    cluster.start_all();
    for address in cluster.addresses() {
        wait_for("a server to listen", || std::net::TcpStream::connect(&address).ok());
    }
    User { address: cluster.address(0), credentials: Some(Credentials::Token(admin_token())), namespace: None }
}

/// Waits until the server closes the connection, and returns the reason that it gave.
#[track_caller]
fn closing_reason(mut raw: Raw) -> ErrorCode {
    match raw.until_or_closed(|_, _| None::<()>) {
        Err(Some(Reply::Rejected { request_id: None, error_code })) => error_code,
        other => panic!("{other:?}"),
    }
}

#[test]
fn nothing_but_the_reason_is_sent_before_authentication() {
    let mut cluster = prepare(1, &[]);
    let admin = start(&mut cluster);
    assert_eq!(admin.identity().user, Some(name("admin")), "the first login is never rejected");
    let only_reply = |mut raw: Raw| {
        let reply = raw.reply().expect("a reply").0;
        assert_eq!(raw.reply(), None);
        let Reply::Rejected { request_id: None, error_code } = reply else { panic!("{reply:?}") };
        error_code
    };
    let stranger = User { credentials: None, ..admin.clone() };
    assert_eq!(only_reply(stranger.send_hello()), ErrorCode::Unauthenticated(AuthFailure::Missing));
    for token in [Secret::token([1; 32]), Secret::new("x"), Secret::new(hash_token(&admin_token()).to_string())] {
        assert_eq!(admin.with_token(&token).failure(), AuthFailure::UnknownToken);
    }
    assert!(matches!(admin.with_token(&Secret::new("a.b.c")).failure(), AuthFailure::InvalidJwt(_)));
    let mut raw = Raw::silent(&admin.address);
    raw.write(&[&CLIENT_MAGIC[..], &(limits::HELLO_BYTES_MAX as u32 + 1).to_le_bytes()].concat());
    assert!(matches!(only_reply(raw), ErrorCode::Malformed(_)));
}

#[test]
fn every_change_of_a_password_revokes_the_tokens_of_logins() {
    let mut cluster = prepare(1, &[]);
    let admin = start(&mut cluster);
    let alice = admin.create_user("alice");
    let service = admin.with_token(&admin.create_token("alice", None));
    let log_in = || admin.with_token(&admin.create_described_token("alice", LOGIN_TOKEN_DESCRIPTION, None));
    let wait_until_revoked = |login: User| wait_for("the revocation", || login.connect().err());

    let login = log_in();
    admin.set_password("alice", PASSWORD).expect("a password");
    assert_eq!(login.failure(), AuthFailure::UnknownToken);

    // This change closes the connection that has asked for it.
    let login = log_in();
    let mut open = alice.connect().expect("a login");
    open.request(&Request::SetPassword { request_id: 1, user: name("alice"), password: None });
    wait_until_revoked(login);

    let login = log_in();
    admin.change(AccessChange::ImportPassword { user: name("alice"), hash: generate_password().1 });
    wait_until_revoked(login);

    // The caller of this one does not wait for the answer.
    admin.change(AccessChange::CreateUser { user: name("root"), roles: vec![name("admin")] });
    admin.set_password("root", PASSWORD).expect("a password");
    let login = admin.with_token(&admin.create_described_token("root", LOGIN_TOKEN_DESCRIPTION, None));
    let mut open = admin.with_password("root", PASSWORD).connect().expect("a login");
    let change = AccessChange::ImportPassword { user: name("root"), hash: generate_password().1 };
    open.command(&Operation::Access(change).command(1), &[]);
    open.half_close();
    wait_until_revoked(login);
    assert_eq!(service.identity().user, Some(name("alice")));
}

#[test]
fn deleting_a_user_reports_what_has_ended_with_it() {
    let mut cluster = prepare(1, &[]);
    let admin = start(&mut cluster);
    cluster.set_token(admin_token().expose());
    cluster.run(&["queue", "create", "jobs"]).ok();
    for user in ["idle", "native", "web"] {
        admin.change(AccessChange::CreateUser { user: name(user), roles: vec![name("app")] });
    }
    for user in ["native", "web"] {
        let token = admin.create_token(user, None);
        run(cluster.restante(&["queue", "subscribe", "jobs", user]).env("RESTANTE_TOKEN", token.expose())).ok();
    }
    for (user, objects) in [("idle", false), ("native", true)] {
        admin.change(AccessChange::DeleteUser {
            user: name(user),
            also: AlsoDeleted { objects, delayed_messages: false },
        });
    }
    let bearer = format!("Bearer {}", admin_token().expose());
    assert_eq!(
        request(&admin.address, "DELETE", "/v1/users/web?objects=true", &[("Authorization", &bearer)], None).status,
        204
    );
    let events = || cluster.run(&["status", "--events"]).ok();
    for user in ["native", "web"] {
        let reported = format!("user {user} in namespace default was deleted, which has ended");
        wait_for(&reported, || events().contains(&reported).then_some(()));
    }
    assert!(events().contains("(subscriptions: 1)") && !events().contains("user idle"), "{}", events());
}

#[test]
fn password_logins_end_when_the_password_changes_or_the_user_is_disabled() {
    let mut cluster = prepare(1, &[]);
    let admin = start(&mut cluster);
    let alice = admin.create_user("alice");
    assert_eq!(admin.with_password("default/alice", PASSWORD).identity().user, Some(name("alice")));
    for (user, password) in [("alice", "wrong"), ("nobody", PASSWORD), ("admin", ""), ("shop/alice", PASSWORD)] {
        assert_eq!(admin.with_password(user, password).failure(), AuthFailure::WrongPassword, "{user}");
    }
    assert!(matches!(admin.set_password("alice", "short"), Err(ErrorCode::InvalidSetting(_))));
    assert!(matches!(alice.set_password("admin", PASSWORD), Err(ErrorCode::PermissionDenied { .. })));

    let open = alice.connect().expect("a login");
    admin.set_password("alice", "another password").expect("a password");
    assert_eq!(closing_reason(open), ErrorCode::Unauthenticated(AuthFailure::Revoked));
    assert_eq!(alice.failure(), AuthFailure::WrongPassword, "the old password is not cached");

    let renewed = admin.with_password("alice", "another password");
    let open = renewed.connect().expect("a login");
    admin.change(AccessChange::UpdateUser { user: name("alice"), roles: None, disabled: Some(true) });
    assert_eq!(closing_reason(open), ErrorCode::Unauthenticated(AuthFailure::Disabled));
    assert_eq!((renewed.failure(), alice.failure()), (AuthFailure::Disabled, AuthFailure::WrongPassword));
}

#[test]
fn guessing_is_throttled_without_locking_out_tokens_or_other_users() {
    let mut cluster = prepare(1, &[]);
    let admin = start(&mut cluster);
    admin.create_user("alice");
    let bob = admin.create_user("bob");
    let token = admin.create_token("alice", None);
    for user in ["alice", "nobody"] {
        let is_throttled = |guess: &u32| match admin.with_password(user, &guess.to_string()).failure() {
            AuthFailure::WrongPassword => false,
            AuthFailure::Throttled { retry_after_ms } => retry_after_ms > 0,
            other => panic!("{other:?}"),
        };
        assert!((0..100).find(is_throttled).is_some_and(|guesses| guesses >= 10), "{user}");
    }
    assert_eq!(admin.with_token(&token).identity().user, Some(name("alice")));
    assert_eq!(bob.identity().user, Some(name("bob")));
}

#[test]
fn expiry_closes_the_connection() {
    let mut cluster = prepare(1, &[]);
    let admin = start(&mut cluster);
    // On a slow machine, a token may expire before it is used.
    let (user, open, expires_at) = wait_for("a login before the expiry", || {
        let expires_at = in_seconds(3);
        let user = admin.with_token(&admin.create_token("admin", Some(expires_at)));
        user.connect().ok().map(|open| (user, open, expires_at))
    });
    assert_eq!(closing_reason(open), ErrorCode::Unauthenticated(AuthFailure::Expired(expires_at)));
    assert!(matches!(user.failure(), AuthFailure::Expired(_) | AuthFailure::UnknownToken));
}

#[test]
fn lagging_server_accepts_a_new_token_and_closes_its_connection_on_revocation() {
    let mut cluster = prepare(3, &[]);
    let admin = start(&mut cluster);
    let lagging = admin.at(cluster.address(2));
    lagging.identity();
    signal(cluster.pid(2), "STOP");
    let token = admin.create_token("admin", None);
    let mut early = lagging.with_token(&token).send_hello();
    signal(cluster.pid(2), "CONT");
    let reply = early.reply().expect("a reply").0;
    assert!(matches!(reply, Reply::Welcome { .. } | Reply::Redirect { .. }), "{reply:?}");

    lagging.identity();
    let open = lagging.with_token(&token).connect().expect("a login");
    admin.change(AccessChange::RevokeToken { token: hash_token(&token).id() });
    assert_eq!(closing_reason(open), ErrorCode::Unauthenticated(AuthFailure::UnknownToken));
    assert_eq!(lagging.with_token(&token).failure(), AuthFailure::UnknownToken);
}

#[test]
fn without_a_leader_a_known_admin_gets_the_status_and_nobody_is_called_wrong() {
    let mut cluster = prepare(3, &[]);
    let admin = start(&mut cluster);
    let alice = admin.create_user("alice");
    cluster.kill(1);
    cluster.kill(2);
    let status = |user: &User| {
        user.ask(|raw, request_id| raw.request(&Request::Status { request_id, detail: StatusDetail::default() }))
    };
    wait_for("the loss of the leader", || match status(&admin) {
        Ok(Reply::Status { status, .. }) => status.leader.is_none().then_some(()),
        other => panic!("{other:?}"),
    });
    assert!(matches!(status(&alice), Err(ErrorCode::PermissionDenied { .. })));
    for stranger in [admin.with_token(&Secret::token([1; 32])), admin.with_password("alice", "wrong")] {
        let mut raw = stranger.send_hello();
        assert_eq!(raw.reply().map(|(reply, _)| reply), Some(Reply::Redirect { reason: ErrorCode::NoLeader }));
        assert_eq!(raw.reply(), None);
    }
}

#[test]
fn connections_count_against_the_quota_of_the_namespace() {
    let mut cluster = prepare(1, &[]);
    let admin = start(&mut cluster);
    let quotas = vec![NamespaceQuota::Connections(Some(1))];
    admin.change(AccessChange::CreateNamespace { namespace: name("shop"), quotas });
    User { namespace: Some(name("shop")), ..admin.clone() }.create_user("alice");
    let alice = admin.with_password("shop/alice", PASSWORD);
    let first = wait_for("the administrator's connections to be released", || alice.connect().ok());
    assert!(matches!(alice.connect().map(drop), Err(ErrorCode::QuotaExceeded(_))));
    drop(first);
    wait_for("the connection to be released", || alice.connect().ok());
}

#[test]
fn hash_in_the_data_directory_restores_access_and_a_revoked_token_stays_revoked() {
    let mut cluster = prepare(1, &[]);
    let admin = start(&mut cluster);
    let second = admin.with_token(&admin.create_token("admin", None));
    second.change(AccessChange::RevokeToken { token: hash_token(&admin_token()).id() });
    cluster.kill(0);
    start(&mut cluster);
    // Wait for a leader by making a query. Until then the server checks logins against its last checkpoint, which may
    // predate the revocation, and allows only status requests.
    second.identity();
    assert_eq!(admin.failure(), AuthFailure::UnknownToken);

    let token = Secret::token([2; 32]);
    let file = cluster.data(0).join(ADMIN_TOKEN_FILE);
    std::fs::write(&file, format!("{}\n", hash_token(&token))).expect("a file");
    wait_for("the token to be installed", || (!file.exists()).then_some(()));
    assert_eq!(admin.with_token(&token).identity().roles, [name("admin")]);
}

#[test]
fn users_tokens_and_revocations_survive_backup_and_restore() {
    let mut cluster = prepare(1, &[]);
    let admin = start(&mut cluster);
    let alice = admin.create_user("alice");
    let kept = alice.create_token("alice", None);
    let revoked = alice.create_token("alice", None);
    admin.change(AccessChange::RevokeToken { token: hash_token(&revoked).id() });
    let file = cluster.directory().join("backup").display().to_string();
    run(cluster.restante(&["backup", &file]).env("RESTANTE_TOKEN", admin_token().expose())).ok();
    assert_no_secret(&std::fs::read(&file).expect("a backup"), &[PASSWORD, kept.expose(), admin_token().expose()]);

    let mut restored = Cluster::prepare(1).with_arguments(&["--auth"]);
    let ran = restored.run(&["restore", &file, "--data", &restored.data(0).display().to_string()]);
    assert!(
        ran.stderr.contains("valid again") && ran.stderr.contains("tokens: 2, sessions: 0, passwords: 1"),
        "{ran:#?}"
    );
    ran.ok();
    let admin = start(&mut restored);
    assert_eq!(admin.identity().roles, [name("admin")]);
    for user in [admin.with_password("alice", PASSWORD), admin.with_token(&kept)] {
        assert_eq!(user.identity().roles, [name("app")]);
    }
    assert_eq!(admin.with_token(&revoked).failure(), AuthFailure::UnknownToken);
}

#[test]
fn restore_revokes_credentials_on_all_servers_or_on_none() {
    let mut cluster = prepare(1, &[]);
    let token = start(&mut cluster).create_user("alice").create_token("alice", None);
    let file = cluster.directory().join("backup").display().to_string();
    run(cluster.restante(&["backup", &file]).env("RESTANTE_TOKEN", admin_token().expose())).ok();

    let mut restored = prepare(2, &[]);
    let [a, b] = [0, 1].map(|index| restored.data(index).display().to_string());
    restored.run(&["restore", &file, "--data", &a, "--revoke-credentials"]).ok();
    restored.run(&["restore", &file, "--data", &b]).ok();
    start(&mut restored);
    wait_for("the mismatch to be logged", || restored.log(0).contains("--revoke-credentials").then_some(()));
    restored.kill(1);
    std::fs::remove_dir_all(&b).expect("a directory");
    restored.run(&["restore", &file, "--data", &b, "--revoke-credentials"]).ok();
    let admin = start(&mut restored);
    for admin in restored.addresses().into_iter().map(|address| admin.at(address)) {
        assert_eq!(admin.failure(), AuthFailure::UnknownToken, "the hash in the settings is not installed again");
        assert_eq!(admin.with_token(&token).failure(), AuthFailure::UnknownToken);
        assert_eq!(admin.with_password("alice", PASSWORD).failure(), AuthFailure::WrongPassword);
    }
    let recovered = restored.run(&["auth", "recover", "--data", &a, "--wait", "30s"]).ok();
    let token = admin.with_token(&Secret::new(recovered.trim())).create_token("alice", None);
    assert_eq!(admin.with_token(&token).identity().roles, [name("app")]);
}

#[track_caller]
fn assert_no_secret(bytes: &[u8], secrets: &[&str]) {
    let text = String::from_utf8_lossy(bytes);
    for secret in secrets {
        let as_numbers = format!("{:?}", secret.as_bytes());
        assert!(!text.contains(secret) && !text.contains(as_numbers.trim_matches(['[', ']'])), "{secret} is shown");
    }
}

#[test]
fn audit_log_records_logins_denials_and_administration_and_no_log_has_a_secret() {
    let provider = Provider::start();
    let key = SigningKey::new(1);
    provider.publish(&[&key]);
    let mut cluster = prepare(1, &[&jwt_arguments(&provider.url)[..], &["--log-format", "json"]].concat());
    cluster.set_environment("RESTANTE_LOG", "trace");
    let admin = start(&mut cluster);
    let alice = admin.create_user("alice");
    let token = alice.create_token("alice", None);
    let unknown = Secret::token([0x5c; 32]);
    let jwt = key.sign(json!({}));
    let foreign = key.sign(json!({ "aud": "another" }));
    for user in [admin.with_token(&token), admin.with_token(&token), admin.with_token(&jwt)] {
        user.identity();
    }
    admin.with_token(&unknown).failure();
    admin.with_token(&foreign).failure();
    admin.with_password("alice", "a wrong password").failure();
    admin.with_password("a password typed as the name", "").failure();
    alice
        .try_change(AccessChange::DeleteUser { user: name("admin"), also: AlsoDeleted::default() })
        .expect_err("a denial");
    cluster.stop(0);

    let log = cluster.log(0);
    let hash = hash_token(&token).to_string();
    let tokens = [admin_token(), token, unknown, jwt, foreign];
    let others = [PASSWORD, "a wrong password", "a password typed as the name", "$argon2", &hash];
    assert_no_secret(log.as_bytes(), &tokens.iter().map(Secret::expose).chain(others).collect::<Vec<_>>());
    let lines = log.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    let events: Vec<_> = lines
        .filter(|line| line["target"] == "audit")
        .map(|line| line.get("fields").unwrap_or(&line).clone())
        .collect();
    for (expected, count) in [
        (json!({ "event": "login", "user": "alice", "method": "token" }), 1),
        (json!({ "event": "login", "user": "alice", "method": "password" }), 1),
        (json!({ "event": "login", "user": "carol", "method": "jwt" }), 1),
        (json!({ "event": "login_failed", "user": "alice", "method": "password" }), 1),
        (json!({ "event": "login_failed", "user": null }), 3),
        (json!({ "event": "denied", "user": "alice", "permission": "admin" }), 1),
        (json!({ "event": "admin", "user": "admin", "action": "set the password of user alice" }), 1),
    ] {
        let fields = expected.as_object().expect("an object");
        let found = events.iter().filter(|event| fields.iter().all(|(field, value)| event[field] == *value));
        assert_eq!(found.count(), count, "{expected} in {events:#?}");
    }
}

fn jwt_arguments(url: &str) -> [&str; 8] {
    ["--jwt-jwks-url", url, "--jwt-issuer", ISSUER, "--jwt-audience", "restante", "--jwt-roles-claim", "realm.roles"]
}

/// Encodes a JWT with the signature that `sign` returns.
pub fn jwt<S: AsRef<[u8]>>(header: &Value, claims: &Value, sign: impl Fn(&[u8]) -> S) -> String {
    let message = [header, claims].map(|part| URL_SAFE_NO_PAD.encode(part.to_string())).join(".");
    format!("{message}.{}", URL_SAFE_NO_PAD.encode(sign(message.as_bytes())))
}

/// An Ed25519 key of an identity provider.
struct SigningKey {
    id: String,
    key: Ed25519KeyPair,
}

impl SigningKey {
    fn new(seed: u8) -> Self {
        Self { id: format!("key-{seed}"), key: Ed25519KeyPair::from_seed_unchecked(&[seed; 32]).expect("a seed") }
    }

    /// Signs a token for the user carol with the role `app`, with `changes` to its claims.
    fn sign(&self, changes: Value) -> Secret {
        let exp = in_seconds(3600).0 / 1000;
        let realm = json!({ "roles": ["app"] });
        let mut claims = json!({ "iss": ISSUER, "aud": "restante", "sub": "carol", "exp": exp, "realm": realm });
        claims.as_object_mut().expect("an object").extend(changes.as_object().expect("an object").clone());
        Secret::new(jwt(&json!({ "alg": "EdDSA", "kid": self.id }), &claims, |message| self.key.sign(message)))
    }
}

/// Serves a key set over HTTP until the tests end.
struct Provider {
    url: String,
    body: Arc<Mutex<String>>,
}

impl Provider {
    fn start() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").expect("a port");
        let url = format!("http://{}/keys", listener.local_addr().expect("an address"));
        let body = Arc::new(Mutex::new(String::new()));
        let served = body.clone();
        std::thread::spawn(move || {
            for mut stream in listener.incoming().flatten() {
                BufReader::new(&stream).lines().map_while(Result::ok).find(String::is_empty);
                let body = served.lock().expect("no panic").clone();
                let _ = write!(stream, "HTTP/1.1 200 OK\r\nContent-Length: {}\r\n\r\n{body}", body.len());
            }
        });
        Self { url, body }
    }

    fn publish(&self, keys: &[&SigningKey]) {
        let public = |key: &&SigningKey| json!({ "kty": "OKP", "crv": "Ed25519", "kid": key.id, "x": URL_SAFE_NO_PAD.encode(key.key.public_key()) });
        *self.body.lock().expect("no panic") =
            json!({ "keys": keys.iter().map(public).collect::<Vec<_>>() }).to_string();
    }
}

#[test]
fn server_that_restarts_while_the_provider_is_down_accepts_its_jwts() {
    let provider = Provider::start();
    let key = SigningKey::new(1);
    provider.publish(&[&key]);
    let mut cluster = prepare(1, &jwt_arguments(&provider.url));
    let carol = start(&mut cluster).with_token(&key.sign(json!({})));
    carol.identity();
    wait_for("the saved keys", || cluster.data(0).join("checkpoint/provider-keys").exists().then_some(()));
    cluster.kill(0);
    provider.body.lock().expect("no panic").clear();
    start(&mut cluster);
    assert_eq!(carol.identity().user, Some(name("carol")));
    assert!(cluster.log(0).contains("cannot fetch the keys of the identity provider"));
}

#[test]
fn jwts_follow_the_key_rotation_of_the_provider() {
    let provider = Provider::start();
    let old = SigningKey::new(1);
    let new = SigningKey::new(2);
    let mut cluster = prepare(1, &jwt_arguments(&provider.url));
    let admin = start(&mut cluster);
    admin.identity();
    let carol = |key: &SigningKey, changes| admin.with_token(&key.sign(changes));
    let before = carol(&old, json!({}));
    let reply = before.send_hello().reply().expect("a reply").0;
    assert!(matches!(reply, Reply::Redirect { .. }), "without keys, the server cannot tell: {reply:?}");

    provider.publish(&[&old]);
    let identity = before.identity();
    assert_eq!((identity.user, identity.roles), (Some(name("carol")), vec![name("app")]));
    assert_eq!(carol(&old, json!({ "exp": 1 })).failure(), AuthFailure::Expired(Timestamp(1000)));
    for rejected in [carol(&old, json!({ "iss": "https://other.example.com" })), carol(&new, json!({}))] {
        assert!(matches!(rejected.failure(), AuthFailure::InvalidJwt(_)));
    }

    provider.publish(&[&new]);
    let after = carol(&new, json!({}));
    let open = after.connect().expect("the first token with the new key is accepted");
    assert!(matches!(before.failure(), AuthFailure::InvalidJwt(_)));

    admin.change(AccessChange::CreateUser { user: name("carol"), roles: Vec::new() });
    admin.change(AccessChange::UpdateUser { user: name("carol"), roles: None, disabled: Some(true) });
    assert_eq!(closing_reason(open), ErrorCode::Unauthenticated(AuthFailure::Disabled));
    assert_eq!(after.failure(), AuthFailure::Disabled);
}

#[test]
fn mqtt_client_logs_in_with_a_jwt() {
    let provider = Provider::start();
    let key = SigningKey::new(1);
    provider.publish(&[&key]);
    let mut cluster = prepare(1, &jwt_arguments(&provider.url));
    let address = start(&mut cluster).address;
    let connect = |signer: &SigningKey, changes| {
        let password = Some(signer.sign(changes).expose().to_owned().into());
        mqtt::Client::try_connect(&address, &v5::Connect { username: Some("any".into()), password, ..mqtt::clean("") })
    };
    let (mut client, connack) = connect(&key, json!({}));
    assert_eq!(connack.reason_code, v5::ConnectReasonCode::Success, "{connack:?}");
    client.publish("t", "x");
    for (signer, changes) in [(&SigningKey::new(2), json!({})), (&key, json!({ "exp": 1 }))] {
        assert_eq!(connect(signer, changes).1.reason_code, v5::ConnectReasonCode::NotAuthorized);
    }
}
