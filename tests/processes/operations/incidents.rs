//! What an operator sees of an incident: the view of the cluster through one address, and the default logs.

use std::net::{TcpListener, TcpStream};

use serde_json::{Value, json};

use crate::support::http::ask;
use crate::support::{Cluster, row, signal, wait_for};

/// Polls `GET /v1/cluster` at `address` until `condition` holds.
#[track_caller]
fn wait_for_view(address: &str, what: &str, condition: impl Fn(&Value) -> bool) -> Value {
    wait_for(what, || {
        let response = ask(address, "GET", "/v1/cluster", None);
        assert_eq!(response.status, 200, "{response:?}");
        serde_json::from_str(&response.text).ok().filter(&condition)
    })
}

/// The entries of the list `field` in a view that have this code.
fn with_code<'a>(view: &'a Value, field: &str, code: &'a str) -> impl Iterator<Item = &'a Value> + use<'a> {
    view[field].as_array().into_iter().flatten().filter(move |entry| entry["code"] == code)
}

/// Waits until one of the servers has logged the event `code` with `text`.
#[track_caller]
fn wait_for_event(cluster: &Cluster, code: &str, text: &str) {
    let is_wanted = |line: &str| line.contains(text) && line.ends_with(&format!("event={code}"));
    wait_for(&format!("the event {code} with {text:?}"), || {
        (0..cluster.len()).any(|index| cluster.log(index).lines().any(is_wanted)).then_some(())
    });
}

/// Forwards connections to `target` until the test process exits, and returns its own address.
fn forward_to(target: String) -> String {
    let listener = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let address = listener.local_addr().expect("an address").to_string();
    std::thread::spawn(move || {
        for client in listener.incoming().flatten() {
            let Ok(server) = TcpStream::connect(&target) else { continue };
            for (from, to) in [(&client, &server), (&server, &client)] {
                let mut from = from.try_clone().expect("a handle");
                let mut to = to.try_clone().expect("a handle");
                std::thread::spawn(move || {
                    drop(std::io::copy(&mut from, &mut to));
                    drop(to.shutdown(std::net::Shutdown::Both));
                });
            }
        }
    });
    address
}

#[test]
fn one_address_shows_and_drains_every_server() {
    let cluster = Cluster::start(3);
    for line in ["register alice", "queue create jobs", "queue send jobs one", "send --from alice --to alice two"] {
        cluster.run(&line.split(' ').collect::<Vec<_>>()).ok();
    }
    let proxy = forward_to(cluster.address(0));
    let status = wait_for("a complete status", || {
        let status: Value =
            serde_json::from_str(&cluster.run(&["status", "--json", "--servers", &proxy]).stdout).ok()?;
        let has_reported = |server: &Value| server["state"] == "serving";
        (status["health"] == "healthy"
            && status["backlog"] == 2
            && status["servers"].as_array()?.iter().all(has_reported))
        .then_some(status)
    });
    assert_eq!((&status["queues"], &status["queue_backlog"], &status["voters"]), (&json!(1), &json!(1), &json!(3)));
    assert_eq!(
        (&row(&status, "c")["version"], &status["answered_by"]),
        (&json!(env!("CARGO_PKG_VERSION")), &json!("a"))
    );

    cluster.run(&["server", "drain", "c", "--servers", &proxy]).ok();
    // A drained server answers too, and a drain is no reason for alarm.
    let is_drained = |view: &Value| view["health"] == "healthy" && row(view, "c")["state"] == "drained";
    let view = wait_for_view(&cluster.address(2), "the drain", is_drained);
    assert_eq!(view["headline"], "all 3 servers are up; c is drained; no work is stuck");
    assert_eq!(ask(&cluster.address(2), "GET", "/health/serving", None).status, 503);
}

#[test]
fn death_and_return_of_a_leader_are_shown_and_logged() {
    let mut cluster = Cluster::start(3);
    let dead = cluster.wait_for_leader();
    let name = cluster.name(dead);
    let witness = cluster.address((dead + 1) % 3);
    // A server that has only just started does not report the election that it finds.
    for index in (0..3).filter(|index| *index != dead) {
        let has_seen_leader =
            || cluster.log(index).lines().any(|line| line.contains(&name) && line.contains("leader in term"));
        wait_for("the leader to be logged", || has_seen_leader().then_some(()));
    }
    cluster.kill(dead);
    // Wait for the final headline. Until the followers notice that the leader is dead, the health view reports a
    // broken link instead.
    let headline = format!("{name} is unreachable; one more failure stops the cluster; no work is stuck");
    let view = wait_for_view(&witness, "a new leader", |view| {
        view["headline"] == headline && view["problems"].as_array().is_some_and(|problems| problems.len() == 1)
    });
    assert_eq!(view["health"], "degraded");
    assert!(view["problems"][0]["action"].as_str().is_some_and(|action| action.starts_with("Start")), "{view:#}");
    let server = row(&view, &name);
    assert!(
        server["state"] == "unreachable" && server["lag"].is_null() && server["last_seen"].is_string(),
        "{server:#}"
    );
    wait_for_event(&cluster, "leader_suspected", &format!("{name}, the leader of term"));
    wait_for_event(&cluster, "leader_elected", &format!("the previous leader, {name}, "));
    wait_for_event(&cluster, "server_unreachable", &format!("{name} became unreachable"));

    cluster.start_server(dead);
    wait_for_event(&cluster, "server_reachable", &format!("{name} became reachable again: it was away for"));
    let view = wait_for_view(&witness, "a healthy cluster", |view| view["health"] == "healthy");
    // Two servers saw the election, but it is listed once.
    let elections = with_code(&view, "events", "leader_elected").filter_map(|event| event["message"].as_str());
    let mut statements: Vec<&str> = elections.filter_map(|message| message.split(": ").next()).collect();
    let count = statements.len();
    statements.sort_unstable();
    statements.dedup();
    assert!(count > 0 && statements.len() == count, "{view:#}");
}

#[test]
fn server_without_a_quorum_still_explains_the_cluster() {
    let mut cluster = Cluster::start(3);
    let left = cluster.wait_for_leader();
    let dead = (left + 1) % 3;
    let hung = (left + 2) % 3;
    cluster.kill(dead);
    signal(cluster.pid(hung), "STOP");
    let has_no_quorum = |view: &Value| with_code(view, "problems", "no_quorum").count() == 1;
    let view = wait_for_view(&cluster.address(left), "the loss of the quorum", has_no_quorum);
    assert_eq!((&view["health"], &view["leader"]), (&json!("unavailable"), &Value::Null));
    assert_eq!(with_code(&view, "problems", "server_unreachable").count(), 2, "{view:#}");
    cluster.run(&["status", "--servers", &cluster.address(left)]).fails(4, "no quorum");
    wait_for_event(&cluster, "quorum_lost", "it needs 2 of 3 voters");
    wait_for_event(&cluster, "not_serving", &format!("{} stopped serving clients", cluster.name(left)));

    signal(cluster.pid(hung), "CONT");
    wait_for_event(&cluster, "quorum_regained", "regained the quorum after");
    wait_for_event(&cluster, "serving", &format!("{} resumed serving clients after", cluster.name(left)));
}

#[test]
fn routine_drain_is_logged_as_routine_and_once() {
    let cluster = Cluster::start(3);
    let leader = cluster.wait_for_leader();
    let name = cluster.name(leader);
    wait_for_event(&cluster, "serving", &format!("{name} began serving clients"));
    cluster.run(&["server", "drain", &name]).ok();
    wait_for_event(&cluster, "server_drained", &format!("{name} was drained"));
    wait_for_event(&cluster, "not_serving", "it is drained");
    cluster.run(&["server", "undrain", &name]).ok();
    wait_for_event(&cluster, "server_undrained", &format!("{name} was undrained"));
    for log in (0..3).map(|index| cluster.log(index)) {
        assert!(!log.contains("damaged") && log.matches("event=server_drained").count() <= 1, "{log}");
    }
}

#[test]
fn transfer_is_logged_with_its_reason() {
    let cluster = Cluster::start(3);
    wait_for("a transfer", || {
        let leader = cluster.wait_for_leader();
        cluster.run(&["server", "transfer", &cluster.name((leader + 1) % 3)]);
        let handed_over = format!("the previous leader, {}, handed over", cluster.name(leader));
        (0..3).any(|index| cluster.log(index).contains(&handed_over)).then_some(())
    });
    wait_for_event(&cluster, "leadership_transfer", "began to step down because an operator requested it");
}
