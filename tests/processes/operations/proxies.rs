//! Servers behind a name, a proxy or a load balancer. `tests/interop/proxies.sh` runs real proxies.

use base64::Engine as _;
use serde_json::Value;

use crate::http::api::ready_cluster;
use crate::http::auth::{PASSWORD, admin_token, secured_cluster_with};
use crate::support::http::{Http, Response, expect_status, request};
use crate::support::traffic::{Plan, Traffic};
use crate::support::{Cluster, forwarder, run, signal, wait_for};

fn get_as(host: &str, address: &str, target: &str) -> Response {
    let mut http = Http::connect(address);
    http.write(format!("GET {target} HTTP/1.1\r\nHost: {host}\r\n\r\n").as_bytes());
    http.read(true).expect("a response")
}

fn basic(password: &str) -> String {
    format!("Basic {}", base64::engine::general_purpose::STANDARD.encode(format!("ann:{password}")))
}

#[test]
fn listed_hosts_are_allowed_and_probes_answer_under_any() {
    let cluster = ready_cluster(1, &[], &["--allow-host", "mq.internal,*.example.com"]);
    let get = |host, target| get_as(host, &cluster.address(0), target);
    for host in ["mq.internal:8080", "mq.example.com", "localhost"] {
        assert_eq!([get(host, "/v1/queues").status, get(host, "/").status], [200; 2], "{host}");
    }
    let problem = expect_status(&get("mq.other:8080", "/v1/queues"), 403);
    assert_eq!(problem["code"], "foreign_host");
    assert!(problem["detail"].as_str().is_some_and(|it| it.contains("\"mq.other\"") && it.contains("--allow-host")));
    assert_eq!(get("mq.other", "/inbox/bob").status, 403);
    for probe in ["/health/live", "/health/ready", "/metrics"] {
        wait_for(probe, || (get("mq.other", probe).status == 200).then_some(()));
    }
}

#[test]
fn hangup_reloads_the_allowed_hosts() {
    let config = tempfile::NamedTempFile::new().expect("a temporary file");
    let cluster = ready_cluster(1, &[], &["--config", &config.path().to_string_lossy()]);
    let status = || get_as("mq.internal", &cluster.address(0), "/").status;
    assert_eq!(status(), 403);
    std::fs::write(config.path(), "allow-host = [\"mq.internal\"]\n").expect("a writable file");
    signal(cluster.pid(0), "HUP");
    wait_for("the host to be allowed", || (status() == 200).then_some(()));
}

#[test]
fn lists_restrict_a_server_with_authentication() {
    let lists = ["--allow-host", "mq.internal", "--allow-origin", "https://*.example.com"];
    let (cluster, admin) = secured_cluster_with(1, &lists);
    let status = |host| get_as(host, &cluster.address(0), "/v1/queues").status;
    assert_eq!([status("mq.internal"), status("mq.other")], [401, 403]);
    admin.with("Origin", "https://app.example.com").expect("GET", "/v1/queues", Value::Null, 200);
    admin.with("Origin", "https://app.other").expect("GET", "/v1/queues", Value::Null, 403);
}

#[test]
fn routes_answer_under_the_base_path_and_link_to_it() {
    let cluster = ready_cluster(1, &["bob"], &["--base-path", "/apps/mq/"]);
    let get = |target: &str| request(&cluster.address(0), "GET", target, &[], None);
    for path in ["/", "/v1/clients/bob", "/v1/docs", "/inbox/bob", "/health/live", "/metrics"] {
        assert_eq!([get(&format!("/apps/mq{path}")).status, get(path).status], [200; 2], "{path}");
    }
    let redirect = get("/apps/mq?a=b");
    assert_eq!((redirect.status, redirect.header("location")), (307, Some("/apps/mq/?a=b")));
    assert_eq!(get("/apps/mqtt/v1/clients").status, 404);
    let problem = expect_status(&get("/apps/mq/v1/clients/nobody"), 404);
    assert_eq!(problem["type"], "/apps/mq/v1/docs#problem-not_registered");
    assert_eq!(get("/apps/mq/v1/openapi.json").json()["servers"][0]["url"], "/apps/mq");
    assert!(!get("/apps/mq/v1/docs").text.contains("=\"/"), "the API browser has an absolute link");
}

#[test]
fn session_behind_a_trusted_proxy_is_secure_and_limited_to_the_base_path() {
    let (cluster, admin) = secured_cluster_with(1, &["--trusted-proxies", "127.0.0.1", "--base-path", "/mq"]);
    admin.create_user("ann", &["manage queue:*"]);
    let address = cluster.address(0);
    let origin = format!("https://{address}");
    let call = |method, target, credential: (&str, &str)| {
        request(&address, method, target, &[("X-Forwarded-Proto", "https"), ("Origin", &origin), credential], None)
    };
    let login = call("POST", "/mq/v1/auth/session", ("Authorization", &basic(PASSWORD)));
    let (cookie, attributes) = login.header("set-cookie").and_then(|set| set.split_once("; ")).expect("a cookie");
    assert_eq!(attributes, "Path=/mq/; HttpOnly; SameSite=Strict; Secure");
    expect_status(&call("PUT", "/mq/v1/queues/jobs", ("Cookie", cookie)), 201);
}

#[test]
fn throttle_and_audit_log_see_the_client_behind_a_trusted_proxy() {
    let (cluster, admin) = secured_cluster_with(1, &["--trusted-proxies", "127.0.0.0/8"]);
    admin.create_user("ann", &["manage queue:*"]);
    let address = cluster.address(0);
    let log_in = |client: &str, password: &str| {
        let headers = [("X-Forwarded-For", client), ("Authorization", &basic(password))];
        request(&address, "GET", "/v1/auth/identity", &headers, None).status
    };
    assert!((0..100).any(|n| log_in("203.0.113.7, 192.0.2.1", &format!("guess {n}")) == 429));
    assert_eq!(log_in("192.0.2.2", PASSWORD), 200);

    // After a PROXY header the peer is the client, whose own claims do not count.
    let mut http = Http::connect(&address);
    http.write(b"PROXY TCP4 192.0.2.3 127.0.0.1 4000 80\r\nGET /v1/auth/identity HTTP/1.1\r\n");
    http.write(format!("X-Forwarded-For: 203.0.113.7\r\nAuthorization: {}\r\n\r\n", basic(PASSWORD)).as_bytes());
    http.read(true).expect("a response").expect_status(200);
    for client in ["192.0.2.1", "192.0.2.2", "192.0.2.3:4000"] {
        wait_for(client, || cluster.log(0).contains(client).then_some(()));
    }
    assert!(!cluster.log(0).contains("203.0.113.7"));
}

#[test]
fn clients_of_a_trusted_proxy_share_the_connections_by_their_own_addresses() {
    let greedy: [&[u8]; 2] = [
        b"PROXY TCP4 192.0.2.1 127.0.0.1 4000 80\r\nGET /v1/queues HTTP/1.1\r\nHost: localhost\r\n\r\n",
        b"GET /v1/queues HTTP/1.1\r\nHost: localhost\r\nX-Forwarded-For: 192.0.2.1\r\n\r\n",
    ];
    for start in greedy {
        let (cluster, admin) = secured_cluster_with(1, &["--trusted-proxies", "127.0.0.1", "--connections", "8"]);
        admin.create_user("ann", &["manage queue:*"]);
        let open = |start: &[u8]| {
            let mut http = Http::connect(&cluster.address(0));
            http.write(
                &[&start[..start.len() - 2], format!("Authorization: {}\r\n\r\n", basic(PASSWORD)).as_bytes()].concat(),
            );
            http.read(true).is_some_and(|response| response.status == 200).then_some(http)
        };
        let held = Vec::from_iter(std::iter::from_fn(|| open(start)).take(100));
        assert!(held.len() <= 8);
        let other = String::from_utf8_lossy(start).replace("192.0.2.1", "192.0.2.2");
        assert!(open(other.as_bytes()).is_some(), "{other}");
    }
}

#[test]
fn untrusted_peer_cannot_claim_an_address() {
    let (cluster, _) = secured_cluster_with(1, &["--trusted-proxies", "10.0.0.0/8"]);
    let bearer = format!("Bearer {}", admin_token().expose());
    let headers = [("X-Forwarded-For", "192.0.2.1"), ("X-Forwarded-Proto", "https"), ("Authorization", &bearer)];
    let login = request(&cluster.address(0), "POST", "/v1/auth/session", &headers, None);
    assert!(login.header("set-cookie").is_some_and(|set| !set.contains("Secure")), "{login:?}");
    let mut http = Http::connect(&cluster.address(0));
    http.write(b"PROXY TCP4 192.0.2.1 127.0.0.1 4000 80\r\nGET /health/live HTTP/1.1\r\n\r\n");
    assert!(http.is_closed());
    wait_for("the reason", || cluster.log(0).contains("--trusted-proxies").then_some(()));
    assert!(!cluster.log(0).contains("192.0.2.1"));
}

#[tokio::test(flavor = "multi_thread")]
async fn traffic_through_a_balancer_survives_a_drain_and_the_leaders_death() {
    let mut cluster = Cluster::start(3);
    let balancer = forwarder::start(cluster.addresses());
    let traffic = Traffic::start(vec![balancer.clone()], Plan::default()).await;
    traffic.wait_for_progress(200);
    for command in ["drain", "undrain"] {
        cluster.run(&["server", command, "b", "--servers", &balancer]).ok();
        traffic.wait_for_progress(200);
    }
    let leader = cluster.wait_for_leader();
    cluster.kill(leader);
    traffic.wait_for_progress(200);
    traffic.finish().await;
}

#[test]
fn commands_reach_a_chosen_server_through_a_balancer() {
    let cluster = Cluster::start(3);
    let balancer = forwarder::start(cluster.addresses());
    // The search for a server ends after the connect timeout, which a loaded machine could otherwise use up.
    let command = |arguments: &[&str]| {
        run(cluster.restante(arguments).args(["--json", "--connect-timeout", "10s", "--servers", &balancer])).json()
    };
    for server in ["c", "b", "a"] {
        let mut names = (0..).map(|attempt| format!("{server}{attempt}"));
        wait_for("a registration at the chosen server", || {
            (command(&["register", &names.next()?, "--server", server])["server"] == server).then_some(())
        });
    }
    let file = cluster.directory().join("backup");
    assert!(command(&["backup", &file.to_string_lossy()])["bytes"].as_u64() > Some(0));
}
