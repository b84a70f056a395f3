//! What namespaces and users own and are charged for: the usage view, quotas and shares, and the status of a tenant.

use mqtt_proto::{QoS, QosPid, v5};
use serde_json::{Value, json};

use crate::http::api::{payloads, ready_cluster};
use crate::http::auth::{Agent, admin_token, secured_cluster, secured_cluster_with};
use crate::protocols::mqtt::client::{Client, message, persistent};
use crate::support::http::call;
use crate::support::{Cluster, Ran, problems, run, run_briefly, wait_for};

/// A user who acts through the CLI and over HTTP.
struct User<'a> {
    cluster: &'a Cluster,
    token: String,
    http: Agent,
}

impl<'a> User<'a> {
    fn root(cluster: &'a Cluster, http: Agent) -> Self {
        Self { cluster, token: admin_token().expose().to_owned(), http }
    }

    /// Creates a user with a role of the same name.
    fn add(&self, namespace: &str, name: &str, permissions: &[&str]) -> Self {
        let admin = self.http.with("Restante-Namespace", namespace);
        admin.expect("POST", "/v1/roles", json!({ "name": name, "permissions": permissions }), 201);
        admin.expect("POST", "/v1/users", json!({ "name": name, "roles": [name] }), 201);
        let created = admin.expect("POST", "/v1/tokens", json!({ "user": name }), 201);
        let token = created["token"].as_str().expect("a token").to_owned();
        Self { cluster: self.cluster, http: self.http.bearer(&token), token }
    }

    fn cli(&self, line: &str) -> Ran {
        run(self.cluster.restante(&line.split(' ').collect::<Vec<_>>()).env("RESTANTE_TOKEN", &self.token))
    }

    #[track_caller]
    fn get(&self, target: &str) -> Value {
        self.http.expect("GET", target, Value::Null, 200)
    }

    /// Posts numbered bodies until one is refused, and returns that problem.
    fn fill(&self, target: &str, body: impl Fn(u32) -> Value) -> Value {
        let refused = (0..200).map(|n| self.http.send("POST", target, &body(n))).find(|it| it.status >= 300);
        serde_json::from_str(&refused.expect("a limit").text).expect("a problem")
    }

    fn session(&self, id: &str) -> v5::Connect {
        v5::Connect { password: Some(self.token.clone().into()), ..persistent(id) }
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().expect("a list")
}

fn sum(list: &Value, pointer: &str) -> u64 {
    items(list).iter().filter_map(|item| item.pointer(pointer)?.as_u64()).sum()
}

#[track_caller]
fn assert_has(text: &str, part: &str) {
    assert!(text.contains(part), "{part:?} is not in\n{text}");
}

#[test]
fn usage_adds_up_and_every_kind_can_be_listed_and_deleted() {
    let (cluster, admin) = secured_cluster(1);
    let root = User::root(&cluster, admin);
    root.cli("namespace create acme").ok();
    let ann = root.add("acme", "ann", &["admin"]);
    for line in [
        "register bob",
        "queue create jobs",
        "queue create mail",
        "queue subscribe jobs news",
        "topic retain news",
        "cursor move news one earliest",
        "cursor move news two earliest",
        "send --topic news --idempotency-key k hello",
        "send --topic news --delay 1h later",
    ] {
        ann.cli(line).ok();
    }
    let mut device = Client::connect(&cluster.address(0), &ann.session("device"), false);
    let value = message(QosPid::Level0, "state", "on");
    device.publish_packet(v5::Publish { retain: true, ..value });
    device.disconnect();

    let usage = ann.cli("usage --json").json();
    let total = sum(&usage["kinds"], "/bytes");
    assert_eq!(sum(&usage["accounts"], "/usage/stored_bytes"), total);
    for source in [&usage, &ann.get("/v1/usage"), &ann.get("/v1/namespaces/acme")] {
        assert_eq!(source["stored_bytes"], total);
    }
    assert_has(&root.cli("usage").ok(), "acme");
    assert!(!ann.cli("usage").ok().contains("default"));

    // The first account has the results of the operations with which `admin` created the user.
    let account = ann.get("/v1/usage/accounts?after=namespace")["accounts"][1].take();
    assert_eq!(account["user"], "ann");
    let queues = format!("/v1/usage/objects?kind=queues&account={}", account["id"].as_str().unwrap());
    let first = ann.get(&format!("{queues}&limit=1"))["objects"][0].take();
    let second = ann.get(&format!("{queues}&after={}", first["key"].as_str().unwrap()))["objects"][0].take();
    assert_eq!([&first["name"], &second["name"]], ["jobs", "mail"]);
    let mail = format!("{queues}&key={}", second["key"].as_str().unwrap());
    assert_eq!(ann.http.expect("DELETE", &mail, Value::Null, 200)["removed"], 1);

    let cli = |line: &str| root.cli(&format!("{line} --namespace acme"));
    cli("user delete ann").fails(
        2,
        "2 cursors, and stop these, unless you pass --hand-over-to USER:\n  subscription of queue jobs to news",
    );
    cli("usage delete cursors").fails(2, "would delete 2 cursors");
    cli("usage delete cursors nothing --yes").fails(3, "no cursors match");
    cli("usage delete users --yes").fails(2, "give a NAME");
    assert_eq!(cli("usage delete cursors --user eve --yes --json").json()["removed"], 0);
    assert_eq!(cli("usage delete cursors news one --yes --json").json()["removed"], 1);
    for (selection, listed) in [
        ("delayed-messages", "later"),
        ("idempotency-keys", "anonymous"),
        ("last-values", "state"),
        ("sessions", "device"),
        ("subscriptions", "jobs"),
        ("cursors", "two"),
        ("clients", "bob"),
        ("queues", "jobs"),
        ("retained-topics", "news"),
        ("topics", "news"),
        ("tokens ann", "ann"),
        ("users ann", "ann"),
        ("roles ann", "ann"),
    ] {
        assert_has(&cli(&format!("usage list {}", selection.trim_end_matches(" ann"))).ok(), listed);
        assert_has(&cli(&format!("usage delete {selection} --yes")).ok(), "deleted 1 ");
    }
    wait_for("the namespace to be empty", || (root.get("/v1/namespaces/acme")["stored_bytes"] == 0).then_some(()));
}

#[test]
fn storage_quota_bounds_the_catalog_and_a_full_namespace_is_deleted_at_once() {
    let (cluster, admin) = secured_cluster(1);
    let root = User::root(&cluster, admin);
    root.cli("namespace create acme --max-bytes 32KiB").ok();
    let tenant = root.add("acme", "tenant", &["admin"]);
    let padding = "x".repeat(200);
    tenant.cli("topic retain events").ok();
    assert_eq!(tenant.fill("/v1/topics", |n| json!({ "name": format!("{n}{padding}") }))["code"], "quota_exceeded");
    tenant.http.expect("POST", "/v1/topics/events/cursors/reader/open", json!({}), 429);
    let permissions: Vec<_> = (0..128).map(|n| format!("send queue:{n}{padding}")).collect();
    tenant.http.expect("POST", "/v1/roles", json!({ "name": "large", "permissions": permissions }), 429);

    for (user, health) in [(&root, "healthy"), (&tenant, "degraded")] {
        let status = user.cli("status --json").json();
        assert_eq!(status["health"], health);
        assert_has(&problems(&status), "namespace acme has reached its limit of storage");
    }
    assert_eq!(root.http.send("GET", "/health/ready", &Value::Null).status, 200);

    root.http.expect("DELETE", "/v1/namespaces/acme", Value::Null, 409);
    root.cli("namespace delete acme").fails(2, "1 user and all messages");
    root.cli("namespace delete acme --yes").ok();
    root.http.expect("GET", "/v1/namespaces/acme", Value::Null, 404);
    root.cli("namespace create shop").ok();
    root.cli("queue create jobs --namespace shop").ok();
    root.http.expect("DELETE", "/v1/namespaces/shop?with_contents=true", Value::Null, 204);
    wait_for("the problem to end", || (!problems(&root.get("/v1/cluster")).contains("acme has reached")).then_some(()));
}

#[test]
fn greedy_user_stops_at_its_share_and_other_tenants_do_not_see_it() {
    let (cluster, admin) = secured_cluster_with(1, &["--storage-bytes", "128KiB"]);
    let root = User::root(&cluster, admin);
    root.cli("namespace create acme").ok();
    let own_queue = ["manage queue:${user}", "send queue:${user}"];
    let [greedy, modest] = ["greedy", "modest"].map(|name| root.add("default", name, &own_queue));
    let tenant = root.add("acme", "tenant", &own_queue);
    greedy.cli("queue create greedy").ok();
    let problem = greedy.fill("/v1/messages", |_| json!({ "to": { "queue": "greedy" }, "payload": "x".repeat(2000) }));
    assert_eq!([&problem["code"], &problem["kind"], &problem["scope"]], ["share_exceeded", "storage-bytes", "user"]);
    assert!(problem["status"] == 409 && problem["limit"].is_u64(), "{problem}");
    assert_has(&root.http.send("GET", "/metrics", &Value::Null).text, "limit=\"share\"} 1");
    for (user, queue) in [(&modest, "modest"), (&tenant, "tenant")] {
        user.cli(&format!("queue create {queue}")).ok();
        user.cli(&format!("queue send {queue} hello")).ok();
        assert_eq!(user.get("/v1/status/namespace")["health"], "healthy");
        assert!(!user.cli("usage").ok().contains("greedy"));
    }
    for status in [root.get("/v1/cluster"), greedy.get("/v1/status/namespace")] {
        assert_has(&problems(&status), "user greedy of namespace default has");
        assert_has(&problems(&status), "a send of user greedy of namespace default was rejected");
    }

    assert_eq!(tenant.cli("status --json").json(), tenant.get("/v1/status/namespace"));
    for line in ["status", "top --once --interval 100ms"] {
        let shown = tenant.cli(line).ok();
        assert_has(&shown, "namespace acme needs no attention");
        assert!(!["greedy", "leader", "127.0.0.1", "lacks"].iter().any(|word| shown.contains(word)), "{shown}");
    }

    assert!(root.cli("quota set --storage-bytes none --json").json()["storage_bytes"].is_null());
    greedy.cli("queue send greedy more").ok();
}

#[test]
fn mqtt_session_belongs_to_its_user_and_ends_with_it() {
    let (cluster, admin) = secured_cluster(1);
    let root = User::root(&cluster, admin);
    let address = cluster.address(0);
    let add = |name, topics| root.add("default", name, &["manage client:js_*", "consume client:js_*", topics]);
    let payroll = add("payroll", "subscribe topic:hr.>");
    let kiosk = add("kiosk", "subscribe topic:public.>");
    let mut client = Client::connect(&address, &payroll.session("js_1"), false);
    client.subscribe("hr/+", QoS::Level1);
    client.disconnect();
    root.cli("send --topic hr.pay salary").ok();

    let (_, connack) = Client::try_connect(&address, &kiosk.session("js_1"));
    assert_eq!(connack.reason_code, v5::ConnectReasonCode::NotAuthorized);
    for (method, target) in [("GET", "inbox"), ("GET", "inbox/retained"), ("POST", "inbox/consumer")] {
        let problem = kiosk.http.expect(method, &format!("/v1/clients/js_1/{target}"), Value::Null, 403);
        assert_eq!(problem["code"], "not_owner");
    }

    root.cli("user delete payroll --yes").ok();
    wait_for("the session to end", || items(&root.get("/v1/clients")["clients"]).is_empty().then_some(()));
    let mut client = Client::connect(&address, &kiosk.session("js_1"), false);
    client.subscribe("public/+", QoS::Level1);
    root.cli("send --topic hr.pay salary").ok();
    root.cli("send --topic public.news hello").ok();
    assert_eq!(client.take(), "public/news hello");
}

#[test]
fn subscription_is_suspended_while_its_user_has_no_role() {
    let (cluster, admin) = secured_cluster(1);
    let root = User::root(&cluster, admin);
    assert!(root.get("/v1/quotas")["storage_bytes"].is_u64(), "a secured cluster has a storage quota");
    let erin = root.add("default", "erin", &["manage client:erin", "consume client:erin", "subscribe topic:hr.>"]);
    erin.cli("register erin").ok();
    erin.cli("topic subscribe erin hr.>").ok();
    let set_roles = |roles: &[&str]| {
        assert!(root.http.send("PATCH", "/v1/users/erin", &json!({ "roles": roles })).status < 300);
    };
    set_roles(&[]);
    root.cli("send --topic hr.pay secret").ok();
    assert_has(&root.cli("status").ok(), "user erin of namespace default has suspended subscriptions");
    assert_has(&root.cli("usage list subscriptions").ok(), "suspended");
    set_roles(&["erin"]);
    root.cli("send --topic hr.pay allowed").ok();
    assert_eq!(payloads(&erin.get("/v1/clients/erin/inbox")), ["allowed"]);
    let problems = problems(&root.get("/v1/cluster"));
    assert!(
        !problems.contains("has suspended") && problems.contains("the inbox erin in namespace default has missed"),
        "{problems}"
    );
}

#[test]
fn copies_of_a_disabled_owner_are_held_until_it_is_enabled() {
    let (cluster, admin) = secured_cluster(1);
    let root = User::root(&cluster, admin);
    let erin = root.add("default", "erin", &["manage queue:pay", "subscribe topic:hr.>"]);
    root.cli("queue create pay").ok();
    erin.cli("queue subscribe pay hr.>").ok();
    root.cli("user disable erin").ok();
    root.cli("publish hr.pay one").ok();
    root.cli("publish hr.pay two").ok();
    let counts = || {
        let stats = root.get("/v1/queues/pay")["stats"].take();
        json!([stats["ready"], stats["suspended"], stats["counters"]["skipped"]])
    };
    assert_eq!(counts(), json!([0, 2, 0]));
    assert_has(&root.cli("queue show pay").ok(), "2 held until an owner");
    root.cli("queue purge pay").fails(2, "would drop 2 messages");
    root.cli("queue delete pay").fails(2, "would drop 2 messages");
    root.cli("user delete erin")
        .fails(2, "end as a gap, and are never delivered. Their targets have at least 2 held messages.");
    for line in ["why pay", "queue peek pay"] {
        assert_has(&root.cli(line).stderr, "2 messages held outside the queue until an owner");
    }
    let dry_run = root.cli("publish hr.pay x --dry-run").stdout;
    assert_has(&dry_run, "held if its route's owner is disabled or expired");
    assert_has(&dry_run, "its owner is disabled, has an expired login or has lost a permission");

    root.cli("user enable erin").ok();
    root.cli("publish hr.pay three").ok();
    wait_for("the release", || (counts() == json!([3, 0, 0])).then_some(()));
    assert_eq!(payloads(&root.get("/v1/queues/pay/messages")), ["one", "two", "three"]);
    assert!(!root.cli("queue show pay").ok().contains("suspended"));
}

#[test]
fn status_names_the_held_copies_that_make_a_queue_miss_messages() {
    let (cluster, admin) = secured_cluster(1);
    let root = User::root(&cluster, admin);
    let erin = root.add("default", "erin", &["manage queue:pay", "subscribe topic:hr.>"]);
    root.cli("quota set --offline-bytes 200KiB").ok();
    root.cli("queue create pay").ok();
    erin.cli("queue subscribe pay hr.>").ok();
    assert_has(&root.cli("queue subscriptions pay").ok(), "keep (not stated)");
    root.cli("user disable erin").ok();
    let message = json!({ "to": { "topic": "hr.pay" }, "payload": "x".repeat(10_000) });
    for _ in 0..40 {
        assert!(root.http.send("POST", "/v1/messages", &message).status < 300);
    }
    let status = wait_for("the misses to be reported", || {
        Some(root.cli("status").stdout).filter(|status| status.contains("its held copies have used their share"))
    });
    assert!(status.contains("user hand-over") && !status.contains("Consume faster"), "{status}");
}

#[test]
fn user_delete_says_what_ends_and_cancels_delayed_messages_only_on_request() {
    let (cluster, admin) = secured_cluster(1);
    let root = User::root(&cluster, admin);
    root.cli("queue create pay").ok();
    for name in ["erin", "finn"] {
        let user = root.add("default", name, &["manage queue:pay", "send queue:pay", "subscribe topic:hr.>"]);
        user.cli(&format!("queue subscribe pay hr.{name}.>")).ok();
        user.cli(&format!("queue send pay --delay 1h {name}")).ok();
    }
    let subscriptions = || items(&root.get("/v1/queues/pay/subscriptions")["subscriptions"]).len();
    let delayed = || root.get("/v1/queues/pay")["stats"]["delayed"].take();
    root.cli("user delete erin").fails(2, "Its 1 delayed message will still be delivered");
    root.cli("user delete erin --cancel-delayed").fails(2, "cancel 1 delayed message");
    assert_eq!((subscriptions(), delayed()), (2, json!(2)));

    assert_has(&root.cli("user delete erin --yes").ok(), "subscription of queue pay to hr.erin.>");
    assert_eq!((subscriptions(), delayed()), (1, json!(2)));
    root.cli("user delete finn --cancel-delayed --yes").ok();
    wait_for("the cancellation", || (delayed() == 1).then_some(()));
    assert_eq!(subscriptions(), 0);
    assert_has(&root.cli("delayed list --queue pay").ok(), "erin");
}

#[test]
fn offline_session_quota_can_be_none() {
    let cluster = ready_cluster(1, &[], &[]);
    let patch = |value: Value| {
        let changes = json!({ "offline_session_bytes": value });
        call(&cluster.address(0), "PATCH", "/quotas", Some(changes)).expect_status(200);
    };
    let quota = || cluster.run(&["quota", "show", "--json"]).json().get("offline_session_bytes").cloned();
    assert_eq!(quota(), Some(Value::Null));
    patch(json!(1000));
    assert_eq!(quota(), Some(json!(1000)));
    cluster.run(&["quota", "set", "--offline-session-bytes", "none"]).ok();
    let text = cluster.run(&["quota", "show"]).ok();
    assert!(text.lines().any(|line| line.contains("offline-session-bytes") && line.ends_with("none")), "{text}");
    cluster.run(&["quota", "set", "--offline-session-bytes", "1KiB"]).ok();
    assert_eq!(quota(), Some(json!(1024)));
    patch(Value::Null);
    assert_eq!(quota(), Some(Value::Null));
}

#[test]
fn pipeline_drains_a_namespace_at_its_storage_quota() {
    let cluster = ready_cluster(1, &[], &[]);
    let cli = |line: &str| cluster.run(&line.split(' ').collect::<Vec<_>>());
    assert!(cli("quota show --json").json()["storage_bytes"].is_null());
    for line in ["namespace set default --max-bytes 16KiB", "queue create images", "queue create sizes"] {
        cli(line).ok();
    }
    let job = json!({ "to": { "queue": "images" }, "payload": "x".repeat(1000) });
    let sent = (0..50).position(|_| call(&cluster.address(0), "POST", "/messages", Some(job.clone())).status == 409);
    let sent = sent.expect("the quota is reached");
    let line = format!("work images --count {sent} --send-to sizes -- wc -c");
    run_briefly(&mut cluster.restante(&line.split(' ').collect::<Vec<_>>())).ok();
    assert_eq!(cli("queue show images --json").json()["stats"]["counters"]["acked"], sent);
    assert_eq!(cli("queue show sizes --json").json()["stats"]["ready"], sent);
}
