//! Credentials, sessions, tickets and the access routes over HTTP.

use base64::Engine as _;
use restante_proto::security::auth::Secret;
use serde_json::{Value, json};
use tungstenite::Message;

use super::api::{field, ready_cluster};
use super::inbox::Events;
use crate::support::http::{Http, Response, call, expect_status, request};
use crate::support::{Cluster, TIMEOUT, wait_for};

pub(crate) const PASSWORD: &str = "correct horse: é";

/// Sends requests to one server, always with the same headers.
#[derive(Clone)]
pub(crate) struct Agent {
    address: String,
    headers: Vec<(&'static str, String)>,
}

impl Agent {
    fn anonymous(&self) -> Self {
        Self { address: self.address.clone(), headers: Vec::new() }
    }

    fn at(&self, address: String) -> Self {
        Self { address, ..self.clone() }
    }

    pub(crate) fn with(&self, name: &'static str, value: impl Into<String>) -> Self {
        let mut agent = self.clone();
        agent.headers.push((name, value.into()));
        agent
    }

    pub(crate) fn bearer(&self, token: &str) -> Self {
        self.anonymous().with("Authorization", format!("Bearer {token}"))
    }

    pub(crate) fn basic(&self, user: &str, password: &str) -> Self {
        let encoded = base64::engine::general_purpose::STANDARD.encode(format!("{user}:{password}"));
        self.anonymous().with("Authorization", format!("Basic {encoded}"))
    }

    /// Sends a request, with `body` unless that is null.
    pub(crate) fn send(&self, method: &str, target: &str, body: &Value) -> Response {
        let mut headers: Vec<_> = self.headers.iter().map(|(name, value)| (*name, value.as_str())).collect();
        headers.push(("Content-Type", "application/json"));
        let body = (!body.is_null()).then(|| body.to_string());
        request(&self.address, method, target, &headers, body.as_deref().map(str::as_bytes))
    }

    #[track_caller]
    pub(crate) fn expect(&self, method: &str, target: &str, body: Value, status: u16) -> Value {
        expect_status(&self.send(method, target, &body), status)
    }

    #[track_caller]
    fn get(&self, target: &str, status: u16) -> Value {
        self.expect("GET", target, Value::Null, status)
    }

    /// Creates a user with [`PASSWORD`] and a role of the same name, and returns a token of the user and its id.
    #[track_caller]
    pub(crate) fn create_user(&self, name: &str, permissions: &[&str]) -> (String, String) {
        self.expect("POST", "/v1/roles", json!({ "name": name, "permissions": permissions }), 201);
        self.expect("POST", "/v1/users", json!({ "name": name, "roles": [name] }), 201);
        self.expect("PUT", &format!("/v1/users/{name}/password"), json!({ "password": PASSWORD }), 204);
        let created = self.expect("POST", "/v1/tokens", json!({ "user": name }), 201);
        (text(&created["token"]), text(&created["id"]))
    }

    #[track_caller]
    fn ticket(&self) -> String {
        text(&self.expect("POST", "/v1/auth/tickets", Value::Null, 201)["ticket"])
    }
}

#[track_caller]
fn text(value: &Value) -> String {
    value.as_str().expect("a string").to_owned()
}

pub(crate) fn admin_token() -> Secret {
    Secret::token([7; 32])
}

/// Starts a cluster with authentication, and returns it with its administrator at the first server.
pub(crate) fn secured_cluster(servers: usize) -> (Cluster, Agent) {
    secured_cluster_with(servers, &[])
}

/// Like [`secured_cluster`], with more arguments for `serve`.
pub(crate) fn secured_cluster_with(servers: usize, arguments: &[&str]) -> (Cluster, Agent) {
    let hash = restante_broker::hash_token(&admin_token()).to_string();
    let mut cluster =
        Cluster::prepare(servers).with_arguments(&[&["--auth", "--admin-token-hash", &hash], arguments].concat());
    cluster.set_environment("RESTANTE_LOG", "info,restante_http=trace");
    cluster.start_all();
    let admin = Agent { address: cluster.address(0), headers: Vec::new() }.bearer(admin_token().expose());
    for address in cluster.addresses() {
        wait_for("the server to listen", || Http::try_connect(&address));
        let admin = admin.at(address);
        let is_ok = |target| admin.send("GET", target, &Value::Null).status == 200;
        wait_for("the admin token to be installed", || (is_ok("/health/ready") && is_ok("/v1/users")).then_some(()));
    }
    (cluster, admin)
}

#[test]
fn metrics_token_opens_only_the_metrics_even_before_bootstrap() {
    let hash = restante_broker::hash_token(&Secret::new("scraper")).to_string();
    let admin_hash = restante_broker::hash_token(&admin_token()).to_string();
    let arguments = ["--auth", "--admin-token-hash", &admin_hash, "--metrics-token-hash", &hash];
    let mut cluster = Cluster::prepare(2).with_arguments(&arguments);
    cluster.start_server(0);
    wait_for("the server to listen", || Http::try_connect(&cluster.address(0)));
    let scraper = Agent { address: cluster.address(0), headers: Vec::new() }.bearer("scraper");
    let status = |agent: &Agent, target| agent.send("GET", target, &Value::Null).status;
    assert_eq!((status(&scraper, "/metrics"), status(&scraper.bearer("other"), "/metrics")), (200, 401));

    cluster.start_server(1);
    let admin = scraper.bearer(admin_token().expose());
    wait_for("the admin token to be installed", || (status(&admin, "/v1/users") == 200).then_some(()));
    assert_eq!(status(&scraper, "/metrics"), 200);
    for (agent, target) in [(&scraper.bearer(&hash), "/metrics"), (&scraper, "/v1/status"), (&scraper, "/v1/queues")] {
        assert_eq!(status(agent, target), 401, "{target}");
    }
}

#[test]
fn only_health_checks_and_static_pages_are_public() {
    let (cluster, admin) = secured_cluster(1);
    let stranger = admin.anonymous();
    for path in ["/", "/console/main.js", "/v1/docs", "/v1/openapi.json", "/health/live", "/health/ready"] {
        let response = stranger.send("GET", path, &Value::Null);
        assert_eq!((response.status, response.header("x-content-type-options")), (200, Some("nosniff")), "{path}");
        assert!(!response.header("x-request-id").expect("an id").starts_with(&format!("{}-", cluster.name(0))));
    }
    for path in ["/metrics", "/v1/cluster", "/v1/status", "/v1/events", "/v1/auth/identity", "/v1/missing"] {
        let response = stranger.send("GET", path, &Value::Null);
        assert_eq!(expect_status(&response, 401)["code"], "unauthenticated", "{path}");
        assert_eq!(response.header("www-authenticate"), Some("Bearer realm=\"restante\""), "{path}");
    }
    let (token, _) = admin.create_user("ann", &[]);
    assert_eq!(admin.bearer(&token).get("/metrics", 403)["permission"], "monitor cluster");
    admin.expect("POST", "/v1/roles/ann/grant", json!({ "permissions": ["monitor cluster"] }), 204);
    assert_eq!(admin.bearer(&token).send("GET", "/metrics", &Value::Null).status, 200);
    // A load balancer may use any name.
    let mut http = Http::connect(&cluster.address(0));
    http.write(
        format!("GET /v1/status HTTP/1.1\r\nHost: lb.example\r\nAuthorization: Bearer {token}\r\n\r\n").as_bytes(),
    );
    assert_eq!(http.read(true).expect("a response").status, 200);
    // The next request on the connection may be another client's.
    assert_eq!(http.ask("GET", "/v1/status", None).status, 401);
}

#[test]
fn stranger_is_rejected_before_its_body_and_disconnected() {
    let (cluster, _) = secured_cluster(1);
    for path in ["/v1/messages", "/share"] {
        let mut http = Http::connect(&cluster.address(0));
        http.write(format!("POST {path} HTTP/1.1\r\nHost: localhost\r\nContent-Length: 1000000\r\n\r\n").as_bytes());
        assert_eq!(http.read(true).expect("a response").status, 401, "{path}");
        assert!(http.is_closed(), "{path}");
    }
}

#[test]
fn users_roles_and_tokens_are_managed_and_no_secret_is_logged() {
    let (cluster, admin) = secured_cluster(1);
    admin.expect("PUT", "/v1/queues/jobs", Value::Null, 201);
    let (token, id) = admin.create_user("ann", &["send queue:${user}"]);
    let ann = admin.bearer(&token);
    let job = json!({ "to": { "queue": "jobs" }, "payload": "x" });
    let identity = ann.get("/v1/auth/identity", 200);
    assert_eq!((&identity["user"], &identity["permissions"]), (&json!("ann"), &json!(["send queue:ann"])));
    assert_eq!(ann.expect("POST", "/v1/messages", job.clone(), 403)["permission"], "send queue:jobs");
    assert_eq!(ann.get("/v1/auth/check?permission=send+queue:jobs", 200)["allowed"], false);

    let permissions = json!({ "permissions": ["send queue:jobs"] });
    assert_eq!(admin.expect("POST", "/v1/roles/ann/revoke", permissions.clone(), 409)["code"], "not_granted");
    admin.expect("PATCH", "/v1/roles/ann", permissions, 204);
    assert_eq!(admin.get("/v1/auth/check?permission=send+queue:jobs&user=ann", 200)["allowed"], true);
    ann.expect("POST", "/v1/messages", job, 201);
    assert_eq!(admin.expect("DELETE", "/v1/roles/ann", Value::Null, 409)["code"], "in_use");
    assert_eq!(admin.expect("POST", "/v1/users", json!({ "name": "ann" }), 409)["code"], "already_exists");

    // A token cannot make itself permanent, but a password can make a token.
    ann.expect("POST", "/v1/tokens", Value::Null, 403);
    let with_password = admin.basic("ann", PASSWORD);
    let created = with_password.send("POST", "/v1/tokens", &json!({ "expires_at": "2999-01-01T00:00:00Z" }));
    assert_eq!((created.status, created.header("cache-control")), (201, Some("no-store")));
    let first = ann.get("/v1/tokens?limit=1", 200);
    let second = ann.get(&format!("/v1/tokens?limit=1&after={}", text(&first["next"])), 200);
    assert_eq!((field(&second["tokens"], "user"), &second["next"]), (json!(["ann"]), &Value::Null));
    assert!(!format!("{first}{second}").contains("rst_"));

    assert!(!ann.expect("DELETE", &format!("/v1/tokens/{token}"), Value::Null, 404).to_string().contains(&token));
    let ticket = ann.ticket();
    assert!(!ann.anonymous().get(&format!("/v1/queues?ticket={ticket}"), 401).to_string().contains(&ticket));
    // These requests revoke their own credentials, and are still answered.
    ann.expect("DELETE", &format!("/v1/tokens/{id}"), Value::Null, 204);
    ann.get("/v1/auth/identity", 401);
    with_password.expect("PUT", "/v1/users/ann/password", json!({ "password": "another password" }), 204);
    with_password.get("/v1/auth/identity", 401);
    admin.expect("PATCH", "/v1/users/ann", json!({ "disabled": true }), 204);
    admin.basic("ann", "another password").get("/v1/auth/identity", 401);
    admin.expect("DELETE", "/v1/users/ann", Value::Null, 204);
    assert_eq!(field(&admin.get("/v1/users", 200)["users"], "name"), json!(["admin"]));

    let log = cluster.log(0);
    assert!(log.contains("/v1/tokens/rst_"), "requests are logged");
    for secret in [&token, &ticket, PASSWORD, admin_token().expose()] {
        assert!(!log.contains(secret), "{secret}");
    }
}

#[test]
fn wrong_passwords_are_throttled() {
    let (_cluster, admin) = secured_cluster(1);
    admin.create_user("ann", &[]);
    let guess = |n| admin.basic("ann", &format!("guess {n}")).send("POST", "/v1/auth/session", &Value::Null);
    // A device that repeats an old password makes only one guess.
    assert!((0..30).all(|_| guess(0).status == 401));
    let response = (1..100).map(guess).find(|response| response.status != 401).expect("a throttled login");
    assert_eq!(expect_status(&response, 429)["code"], "throttled");
    assert!(response.header("retry-after").is_some_and(|seconds| seconds.parse::<u64>().is_ok()));
}

#[test]
fn cookie_works_only_for_the_servers_own_pages() {
    let (cluster, admin) = secured_cluster(1);
    admin.create_user("ann", &["manage queue:*"]);
    let own = format!("http://{}", cluster.address(0));
    let with_password = admin.basic("ann", PASSWORD);
    with_password.with("Origin", "http://other.example").expect("POST", "/v1/auth/session", Value::Null, 403);
    let response = with_password.with("Origin", &own).send("POST", "/v1/auth/session", &Value::Null);
    let (cookie, attributes) = response.header("set-cookie").and_then(|set| set.split_once("; ")).expect("a cookie");
    assert_eq!(attributes, "Path=/; HttpOnly; SameSite=Strict");

    let browser = admin.anonymous().with("Cookie", cookie);
    let page = browser.with("Origin", &own);
    page.expect("PUT", "/v1/queues/jobs", Value::Null, 201);
    let foreign = [browser.with("Origin", "http://127.0.0.1:1"), browser.with("Sec-Fetch-Site", "same-site")];
    for agent in foreign.iter().chain([&browser]) {
        assert_eq!(agent.expect("DELETE", "/v1/queues/jobs", Value::Null, 403)["code"], "foreign_origin");
    }
    foreign[0].get("/v1/queues", 403);
    let with_token = admin.with("Origin", "https://app.example").send("GET", "/v1/queues", &Value::Null);
    assert_eq!(
        (with_token.status, with_token.header("access-control-allow-origin")),
        (200, Some("https://app.example"))
    );
    assert_eq!(with_token.header("access-control-allow-credentials"), None);

    admin.bearer(cookie.split_once('=').expect("a value").1).get("/v1/queues", 401);
    page.expect("POST", "/v1/auth/session", Value::Null, 401);
    let response = page.send("DELETE", "/v1/auth/session", &Value::Null);
    assert!(response.header("set-cookie").is_some_and(|set| set.ends_with("Max-Age=0")), "{response:?}");
    page.get("/v1/queues", 401);
}

#[test]
fn revocation_ends_streams_and_long_polls_at_every_server_and_says_why() {
    let (cluster, admin) = secured_cluster(3);
    admin.expect("POST", "/v1/clients", json!({ "name": "ann" }), 201);
    let (token, id) = admin.create_user("ann", &["consume client:ann"]);
    let ticket = admin.bearer(&token).ticket();
    let there = cluster.address(1);
    admin.anonymous().get(&format!("/v1/clients/ann/inbox/events?ticket={token}"), 401);
    admin.bearer(&ticket).get("/v1/clients/ann/inbox", 401);

    let events = format!("/v1/clients/ann/inbox/events?ticket={ticket}");
    admin.expect("POST", "/v1/roles/ann/grant", json!({ "permissions": ["send queue:*"] }), 204);
    let mut wider = Events::open(&cluster.address(0), &events);
    wider.next("inbox").expect("the stream starts");
    admin.expect("POST", "/v1/roles/ann/revoke", json!({ "permissions": ["send queue:*"] }), 204);
    assert_eq!(wider.next("end").expect("a reason")["code"], "permissions_changed");

    let mut stream = Events::open(&cluster.address(0), &events);
    stream.next("inbox").expect("the stream starts");
    let connection = std::net::TcpStream::connect(&there).expect("the server listens");
    connection.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
    // A read brings that server up to date, so that the next change is the first that the socket sees.
    admin.at(there.clone()).get("/v1/roles/ann", 200);
    let url = format!("ws://{there}/v1/clients/ann/inbox/socket?ticket={ticket}");
    let (mut socket, _) = tungstenite::client(url, connection).expect("a WebSocket");
    let mut polls = ["/v1/clients/ann/inbox", "/inbox/ann"].map(|path| {
        let mut http = Http::connect(&there);
        let head = format!("GET {path}?wait=60 HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n");
        http.write(head.as_bytes());
        http
    });
    admin.expect("DELETE", &format!("/v1/tokens/{id}"), Value::Null, 204);

    assert_eq!(stream.next("end").expect("a reason")["code"], "unauthenticated");
    let close = loop {
        if let Message::Close(close) = socket.read().expect("a frame") {
            break close.expect("a reason");
        }
    };
    assert_eq!(u16::from(close.code), 1008, "{close}");
    for poll in &mut polls {
        assert_eq!(poll.read(true).expect("a response").status, 401);
        assert!(poll.is_closed());
    }
}

#[test]
fn namespace_is_selected_by_header_or_query_and_limits_its_connections() {
    let (cluster, admin) = secured_cluster(1);
    admin.expect("POST", "/v1/namespaces", json!({ "name": "shop", "quotas": { "storage_bytes": 1_000_000 } }), 201);
    let (token, _) = admin.with("Restante-Namespace", "shop").create_user("ann", &["admin"]);
    admin.expect("PUT", "/v1/queues/jobs?namespace=shop", Value::Null, 201);
    admin.get("/v1/queues/jobs", 404);
    admin.basic("shop/ann", PASSWORD).get("/v1/queues/jobs", 200);
    assert_eq!(admin.bearer(&token).get("/v1/queues?namespace=default", 403)["code"], "other_namespace");
    assert_eq!(admin.get("/v1/queues?namespace=missing", 404)["code"], "not_found");
    assert_eq!(admin.expect("DELETE", "/v1/namespaces/shop", Value::Null, 409)["code"], "in_use");

    admin.expect("PATCH", "/v1/namespaces/shop/quotas", json!({ "connections": 1, "storage_bytes": null }), 204);
    let quotas = json!({ "storage_bytes": null, "connections": 1, "messages_per_second": null });
    assert_eq!(admin.get("/v1/namespaces/shop", 200)["quotas"], quotas);
    let head = format!("GET /v1/queues HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer {token}\r\n\r\n");
    let connect = || {
        let mut http = Http::connect(&cluster.address(0));
        http.write(head.as_bytes());
        (http.read(true).expect("a response").status == 200).then_some(http)
    };
    let held = wait_for("earlier connections to close", connect);
    assert_eq!(admin.bearer(&token).get("/v1/queues", 429)["code"], "quota_exceeded");
    drop(held);
    wait_for("the connection to be released", connect);
}

#[test]
fn legacy_routes_take_a_token() {
    let (cluster, admin) = secured_cluster(1);
    let register = |name: &str| json!({ "client_id": name, "server": cluster.name(0) });
    let ann = admin.bearer(&admin.create_user("ann", &["manage client:ann", "send client:*"]).0);
    admin.anonymous().send("POST", "/register", &register("ann")).expect_message(401, "Unauthorized");
    ann.send("POST", "/register", &register("ann")).expect_status(200);
    assert_eq!(ann.send("POST", "/register", &register("bob")).expect_status(403)["permission"], "manage client:bob");
    admin.send("POST", "/register", &register("bob")).expect_status(200);
    let share = |from: &str| json!({ "sender_id": from, "receiver_id": "bob", "message": "hello" });
    ann.send("POST", "/share", &share("ann")).expect_message(200, "Message from ann to bob: hello");
    ann.send("POST", "/share", &share("bob")).expect_message(403, "Forbidden");
}

#[test]
fn credentials_are_ignored_while_authentication_is_off() {
    let cluster = ready_cluster(1, &[], &[]);
    let address = cluster.address(0);
    let response = request(&address, "GET", "/v1/auth/identity", &[("Authorization", "Negotiate for-a-proxy")], None);
    assert_eq!(expect_status(&response, 200)["user"], Value::Null);
    assert_eq!(expect_status(&call(&address, "POST", "/auth/session", None), 409)["code"], "authentication_off");
}
