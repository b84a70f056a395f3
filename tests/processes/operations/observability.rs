//! Observability: metrics, health checks, console assets, `restante top` and log tracing.

use std::collections::BTreeMap;

use serde_json::json;

use crate::support;
use crate::support::http::{Http, ask, post};
use crate::support::traffic::{client, name, within};
use crate::support::{Cluster, wait_for};

/// Maps a metric name with its labels to its value.
type Samples = BTreeMap<String, f64>;

fn metrics_page(address: &str) -> String {
    let response = ask(address, "GET", "/metrics", None);
    assert_eq!(response.status, 200, "{response:?}");
    assert!(
        response.header("content-type").is_some_and(|kind| kind.starts_with("text/plain; version=0.0.4")),
        "{response:?}"
    );
    response.text
}

fn samples(page: &str) -> Samples {
    let lines = page.lines().filter(|line| !line.starts_with('#'));
    let sample = |line: &str| {
        let (name, value) = line.rsplit_once(' ').unwrap_or_else(|| panic!("no sample: {line:?}"));
        (name.to_owned(), value.parse().unwrap_or_else(|_| panic!("no number: {line:?}")))
    };
    lines.map(sample).collect()
}

/// Returns the declared metric names and their types.
fn families(page: &str) -> BTreeMap<String, String> {
    let declared = page.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split_once(' '));
    declared.map(|(name, kind)| (name.to_owned(), kind.to_owned())).collect()
}

fn ready_cluster(servers: usize, arguments: &[&str]) -> Cluster {
    let mut cluster = Cluster::prepare(servers).with_arguments(arguments);
    cluster.start_all();
    cluster.wait_for_leader();
    for address in cluster.addresses() {
        wait_for("a ready server", || (ask(&address, "GET", "/health/ready", None).status == 200).then_some(()));
    }
    cluster
}

fn register(address: &str, name: &str) {
    let port: u16 = address.rsplit_once(':').and_then(|(_, port)| port.parse().ok()).expect("a port");
    post(address, "/register", &json!({ "client_id": name, "port": port })).expect_status(200);
}

#[test]
fn metrics_documentation_matches_endpoint() {
    let store = tempfile::tempdir().expect("a directory");
    let remote = "--remote=name=hub,url=restante://127.0.0.1:1";
    let cluster = ready_cluster(3, &["--zone", "west", remote, "--object-store", &store.path().display().to_string()]);
    let leader = cluster.wait_for_leader();
    // The series of queues, tasks, topics, cursors, exchanges, bridges and storage quotas appear only once there is one.
    let quota = Some(r#"{"storage_bytes": 1000000}"#);
    assert_eq!(ask(&cluster.address(leader), "PATCH", "/v1/namespaces/default/quotas", quota).status, 204);
    ask(&cluster.address(leader), "PUT", "/v1/queues/jobs", Some("{}")).expect_status(201);
    ask(&cluster.address(leader), "PUT", "/v1/topics/orders/retention", Some("{}")).expect_status(200);
    ask(&cluster.address(leader), "PUT", "/v1/topics/orders/cursors/billing", Some("{}")).expect_status(200);
    let api = crate::http::api::Api(cluster.address(leader));
    api.post("/messages", json!({ "to": { "queue": "jobs" }, "payload": "{}", "headers": { "task": "mail" } }), 201);
    api.bodiless("POST", &crate::http::queues::lease(&crate::http::queues::receive(&api), "ack"), 200);
    assert_eq!(ask(&cluster.address(leader), "PUT", "/v1/exchanges/events", Some(r#"{"type": "topic"}"#)).status, 204);
    // A full queue is a problem at once.
    ask(&cluster.address(leader), "PUT", "/v1/queues/full", Some(r#"{"max_messages": 1}"#)).expect_status(201);
    api.post("/messages", json!({ "to": { "queue": "full" }, "payload": "{}" }), 201);
    // A full buffer has a time until it is full.
    let bridge = json!({ "remote": "hub", "direction": "outbound", "from": { "topics": ["up"] }, "max_bytes": 300 });
    ask(&cluster.address(leader), "PUT", "/v1/bridges/up", Some(&bridge.to_string())).expect_status(201);
    api.post("/messages", json!({ "to": { "topic": "up" }, "payload": "{}" }), 201);
    // A server declares its zone shortly after its start.
    let declared = wait_for("a zone and a problem", || {
        let declared = families(&metrics_page(&cluster.address(leader)));
        ["restante_zone_voters", "restante_problems"].iter().all(|it| declared.contains_key(*it)).then_some(declared)
    });
    assert!(declared.len() > 30, "{declared:?}");
    let document =
        std::fs::read_to_string(concat!(env!("CARGO_MANIFEST_DIR"), "/docs/reference/metrics.md")).expect("the page");
    let listed: BTreeMap<String, String> = document
        .lines()
        .filter_map(|line| {
            let mut cells = line.strip_prefix("| `restante_")?.split('|').map(str::trim);
            let name = cells.next()?.trim_end_matches('`');
            Some((format!("restante_{name}"), cells.next()?.to_owned()))
        })
        // Only a server with TLS has these series.
        .filter(|(name, _)| !name.starts_with("restante_tls_certificate_"))
        .collect();
    if listed != declared {
        let text = metrics_page(&cluster.address(leader));
        let help = |name: &str| {
            let line = text.lines().find_map(|line| line.strip_prefix(&format!("# HELP {name} ")));
            line.unwrap_or_default().to_owned()
        };
        let rows: Vec<String> =
            declared.iter().map(|(name, kind)| format!("| `{name}` | {kind} | {} |", help(name))).collect();
        panic!("the metrics reference is out of date. Current metrics:\n{}", rows.join("\n"));
    }
    // Every sample must belong to a declared metric family.
    for (name, value) in samples(&metrics_page(&cluster.address(leader))) {
        let base = name.split('{').next().unwrap_or_default();
        let family = ["_bucket", "_sum", "_count"].iter().find_map(|end| base.strip_suffix(end)).unwrap_or(base);
        assert!(declared.contains_key(base) || declared.contains_key(family), "{name} has no TYPE line");
        assert!(value >= 0.0, "{name} {value}");
    }
}

#[test]
fn traffic_is_counted_on_the_server_that_handles_it() {
    let cluster = ready_cluster(3, &[]);
    let leader = cluster.wait_for_leader();
    let here = cluster.address(leader);
    let there = cluster.address((leader + 1) % 3);
    register(&here, "alice");
    register(&here, "bob");
    let before = samples(&metrics_page(&there));
    for n in 0..10 {
        post(&there, "/share", &json!({ "sender_id": "alice", "receiver_id": "bob", "message": n })).expect_status(200);
    }
    post(&there, "/share", &json!({ "sender_id": "alice", "receiver_id": "unknown", "message": "x" }))
        .expect_message(400, "Invalid data");
    let after = samples(&metrics_page(&there));
    let grew = |name: &str| after[name] - before.get(name).copied().unwrap_or(0.0);
    assert_eq!(grew("restante_messages_accepted_total"), 10.0);
    assert_eq!(grew("restante_messages_rejected_total"), 1.0);
    assert!(grew("restante_publish_ack_latency_seconds_count") >= 10.0);
    assert!(after["restante_publish_ack_latency_seconds_sum"] > 0.0);
    assert!(grew("restante_wal_sync_seconds_count") >= 1.0);
    assert_eq!(grew("restante_http_requests_total{status=\"4xx\"}"), 1.0);
    assert_eq!(after["restante_backlog_messages"], 10.0);
    assert!(grew("restante_network_bytes_total{connections=\"accepted\",direction=\"received\"}") > 1000.0);
    let to_leader =
        format!("restante_network_bytes_total{{connections=\"{}\",direction=\"sent\"}}", cluster.name(leader));
    assert!(grew(&to_leader) > 0.0, "batches go to the leader: {after:?}");
    assert_eq!(
        samples(&metrics_page(&here))["restante_messages_accepted_total"],
        0.0,
        "the sends arrived at another server"
    );
    // The consumer may connect to any server, so sum the counters over all of them.
    cluster.run(&["consume", "bob", "--count", "10"]).ok();
    wait_for("the acks to be counted", || {
        let pages: Vec<Samples> = cluster.addresses().iter().map(|address| samples(&metrics_page(address))).collect();
        let sum = |name: &str| pages.iter().map(|page| page[name]).sum::<f64>();
        assert!(sum("restante_messages_delivered_total") >= 10.0);
        (sum("restante_messages_acked_total") == 10.0).then_some(())
    });
    let led = samples(&metrics_page(&here));
    assert_eq!((led["restante_role{role=\"leader\"}"], led["restante_role{role=\"follower\"}"]), (1.0, 0.0));
    assert!(led["restante_elections_won_total"] >= 1.0);
    let lag = format!("restante_replication_lag_entries{{server=\"{}\"}}", cluster.name((leader + 1) % 3));
    assert!(led.contains_key(&lag), "{led:?}");
}

#[test]
fn each_limit_that_is_hit_is_counted() {
    let cluster = ready_cluster(1, &["--connections", "12", "--clients", "2", "--inbox-messages", "3"]);
    let address = cluster.address(0);
    register(&address, "alice");
    register(&address, "bob");
    let third = post(&address, "/v1/clients", &json!({ "name": "carol" }));
    assert_eq!(third.status, 429, "{third:?}");
    let share =
        || post(&address, "/share", &json!({ "sender_id": "alice", "receiver_id": "bob", "message": "x" })).status;
    assert_eq!([share(), share(), share(), share()], [200, 200, 200, 422]);
    let large = "x".repeat((8 << 20) + 1);
    assert_eq!(ask(&address, "POST", "/share", Some(&large)).status, 413);
    let mut held = Vec::new();
    let rejected = wait_for("a connection to be rejected", || {
        let mut http = Http::connect(&address);
        http.send("GET", "/v1/status", None);
        let response = http.read(true)?;
        held.push(http);
        (response.status == 503).then_some(response)
    });
    assert_eq!(rejected.header("content-type"), Some("application/problem+json"), "{rejected:?}");
    assert_eq!(rejected.header("connection"), Some("close"), "{rejected:?}");
    // Health checks and metrics still respond at the connection limit, so monitors do not report the server as dead.
    assert_eq!(ask(&address, "GET", "/health/live", None).text, "alive\n");
    let hits = samples(&metrics_page(&address));
    drop(held);
    for (limit, least) in [("clients", 1.0), ("inbox", 1.0), ("http_body_bytes", 1.0), ("connections", 1.0)] {
        let counted = hits[&format!("restante_limit_hits_total{{limit=\"{limit}\"}}")];
        assert!(counted >= least, "{limit}: {counted}");
    }
    assert_eq!(hits["restante_limit_hits_total{limit=\"backups\"}"], 0.0);
}

#[test]
fn readiness_needs_quorum_but_liveness_does_not() {
    let mut cluster = ready_cluster(3, &[]);
    let left = cluster.wait_for_leader();
    let address = cluster.address(left);
    assert_eq!(ask(&address, "GET", "/health/live", None).text, "alive\n");
    assert_eq!(ask(&address, "GET", "/health/ready", None).text, "ready\n");
    (0..3).filter(|index| *index != left).for_each(|index| cluster.kill(index));
    let unready = wait_for("the server to become unready", || {
        Some(ask(&address, "GET", "/health/ready", None)).filter(|r| r.status == 503)
    });
    assert!(unready.text.starts_with("not ready: "), "{unready:?}");
    assert_eq!(ask(&address, "GET", "/health/live", None).status, 200);
    assert_eq!(samples(&metrics_page(&address))["restante_ready"], 0.0);
    cluster.start_all();
    wait_for("the server to become ready", || {
        (ask(&address, "GET", "/health/ready", None).status == 200).then_some(())
    });
}

#[test]
fn console_assets_are_embedded() {
    let cluster = ready_cluster(1, &[]);
    let address = cluster.address(0);
    let index = ask(&address, "GET", "/", None);
    assert_eq!((index.status, index.header("content-type")), (200, Some("text/html; charset=utf-8")));
    assert!(index.header("content-security-policy").is_some_and(|policy| policy.starts_with("default-src 'none'")));
    // Every asset that the index page references must be served.
    let named = index.text.split('"').filter(|text| text.starts_with("console/"));
    let named: Vec<String> = named.map(|path| format!("/{path}")).collect();
    assert!(named.len() >= 3, "{named:?}");
    for path in named.iter().map(String::as_str).chain(["/v1/docs", "/v1/docs/main.js"]) {
        let file = ask(&address, "GET", path, None);
        assert_eq!(file.status, 200, "{path}");
        assert!(!file.text.contains("https://"), "{path} would load something from the network");
    }
    assert_eq!(ask(&address, "POST", "/", Some("{}")).status, 405);
    assert_eq!(ask(&address, "GET", "/console/nothing.js", None).status, 404);
}

#[test]
fn top_shows_the_cluster_without_a_terminal() {
    let cluster = ready_cluster(3, &[]);
    let shown = wait_for("the whole cluster through one address", || {
        let arguments = ["top", "--once", "--interval", "100ms", "--servers", &cluster.address(1)];
        let shown = support::run(support::restante().args(arguments)).ok();
        (shown.contains("healthy") && shown.contains("BUSIEST QUEUES")).then_some(shown)
    });
    for index in 0..3 {
        assert!(shown.contains(&cluster.address(index)), "{shown}");
    }
    let unreachable = support::run(support::restante().args(["top", "--once", "--servers", "127.0.0.1:1"]));
    unreachable.fails(4, "no server is reachable");
}

#[tokio::test(flavor = "multi_thread")]
async fn message_can_be_traced_through_server_logs() {
    let mut cluster = Cluster::prepare(3);
    cluster.set_environment("RESTANTE_LOG", "restante=debug");
    cluster.start_all();
    let leader = cluster.wait_for_leader();
    for address in cluster.addresses() {
        wait_for("a ready server", || (ask(&address, "GET", "/health/ready", None).status == 200).then_some(()));
    }
    let followers: Vec<usize> = (0..3).filter(|index| *index != leader).collect();
    let bob_client = client(&cluster.addresses(), Some(name(&cluster.name(followers[0])))).await;
    for client_name in ["alice", "bob"] {
        bob_client.register(&name(client_name)).await.unwrap();
    }
    let mut consumer = bob_client.consume(&name("bob"), 10).await.unwrap();
    let body = r#"{"from": "alice", "to": "bob", "payload": "hello"}"#;
    let address = cluster.address(followers[1]);
    let head = format!(
        "POST /v1/messages HTTP/1.1\r\nHost: {address}\r\nX-Request-Id: order-17\r\nContent-Type: application/json\r\nContent-Length: {}\r\n\r\n",
        body.len()
    );
    let mut http = Http::connect(&address);
    http.write(format!("{head}{body}").as_bytes());
    assert_eq!(http.read(true).expect("a response").status, 201);
    within("a delivery", consumer.next()).await.expect("the consumer is open").expect("a delivery");
    let line = |index: usize, words: &[&str]| {
        wait_for("a line in the log", || {
            let log = cluster.log(index);
            log.lines().find(|line| words.iter().all(|word| line.contains(word))).map(str::to_owned)
        })
    };
    let outcome_line = line(followers[1], &["order-17", "outcome", "send="]);
    let send = outcome_line.split_whitespace().find(|word| word.starts_with("send=")).expect("a send id");
    line(leader, &[send, "proposed"]);
    line(followers[0], &[send, "delivered to the consumer", "offset=1"]);
}
