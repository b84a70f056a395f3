//! `restante bridge` and `restante serve --remote`. What bridges do is tested in `tests/processes/bridges`.

use std::fs;

use serde_json::{Value, json};

use crate::http::api::Api;
use crate::http::bridges::{edge_and_hub, wait_for_bridge};
use crate::support::{Cluster, Ran, restante, run, run_briefly, wait_for};

fn cli(cluster: &Cluster, line: &str) -> Ran {
    cluster.run(&Vec::from_iter(line.split(' ')))
}

/// Checks that a command prints each of `parts`, whatever the width of its columns.
#[track_caller]
fn prints(cluster: &Cluster, line: &str, parts: &[&str]) {
    let text = Vec::from_iter(cli(cluster, line).ok().split_whitespace()).join(" ");
    parts.iter().for_each(|part| assert!(text.contains(part), "`{line}` has not printed {part:?}: {text}"));
}

fn held(cluster: &Cluster, queue: &str) -> Value {
    cli(cluster, &format!("queue show {queue} --json")).json()["stats"]["ready"].take()
}

fn remote_end(cluster: &Cluster, bridge: &str) -> String {
    cli(cluster, &format!("bridge show {bridge} --json")).json()["remote_end"].as_str().expect("a name").to_owned()
}

#[test]
fn bridge_is_created_changed_with_its_backlog_and_deleted() {
    let (edge, hub) = edge_and_hub();
    cli(&hub, "queue create all").ok();
    cli(&hub, "queue subscribe all site2.>").ok();
    prints(&edge, "bridge remotes", &[&format!("hub restante no {}", hub.address(0))]);
    let create = "bridge create up --from topic:a.> --from topic:b --to hub --prefix site1 --max-bytes 1MiB";
    prints(&edge, create, &["created bridge up; it is "]);
    wait_for_bridge(&edge, "up", |it| it["state"] == "running");
    prints(
        &edge,
        &create.replace("a.> --from topic:b", "b --from topic:a.>"),
        &["bridge up already exists; it is running"],
    );
    cli(&edge, &create.replace("site1", "site2")).fails(3, "`restante bridge set up` changes it");

    cli(&edge, "bridge pause up").ok();
    cli(&edge, "publish a.x kept").ok();
    prints(&edge, "bridge set up --prefix site2 --when-full drop-oldest", &["changed bridge up; it is paused"]);
    let shown = [
        "state paused",
        "unsent 1 message; the oldest has waited",
        "of 1.0 MiB",
        "to hub, with prefix site2",
        "drop-oldest",
    ];
    prints(&edge, "bridge show up", &shown);
    cli(&edge, "bridge set up --from queue:q").fails(2, "cannot change");
    cli(&edge, "deregister $bridge/up --yes").fails(2, "restante bridge delete up");

    prints(&edge, "bridge delete up", &["once it has forwarded 1 message", "It is paused"]);
    cli(&edge, "bridge resume up").ok();
    wait_for("the deletion", || (cli(&edge, "bridge show up").code == 3).then_some(()));
    assert_eq!(held(&hub, "all"), 1);
    prints(&hub, "bridge list", &["no bridges"]);
}

#[test]
fn list_names_waits_gaps_and_dead_letters() {
    let (edge, hub) = edge_and_hub();
    cli(&edge, "bridge create jobs --from hub/queue:site1 --to queue:jobs").ok();
    wait_for_bridge(&edge, "jobs", |it| it["wait"]["reason"] == "missing");
    prints(&edge, "bridge resume jobs", &["it is waiting (missing): ", "queue site1"]);

    cli(&hub, "queue create tiny --max-bytes 300").ok();
    cli(&edge, "bridge create large --from topic:large --to hub/queue:tiny").ok();
    cli(&edge, &format!("publish large {}", "x".repeat(1000))).ok();
    cli(&edge, "bridge create up --from topic:a --to hub").ok();
    cli(&edge, "publish a unheard").ok();
    wait_for_bridge(&edge, "large", |it| it["dead_letters"] == 1);
    wait_for_bridge(&edge, "up", |it| it["destination"]["unroutable"] == 1);
    let notes = [
        "jobs: waiting (missing)",
        "large: dead letters: 1 in queue $bridge/large.inbox.dlq",
        "up: gaps: 1 unroutable",
    ];
    prints(&edge, "bridge list", &notes);
    prints(&hub, "bridge list", &[&format!("{} remote", remote_end(&edge, "up"))]);

    // The dead letter has the bridge's sender and headers, and its queue has a reserved prefix.
    let file = edge.directory().join("dead.jsonl");
    cli(&edge, &format!("export --queue $bridge/large.inbox.dlq {}", file.display())).ok();
    cli(&hub, &format!("import {}", file.display())).ok();
    assert_eq!(held(&hub, "$bridge/large.inbox.dlq"), 1);
}

#[test]
fn forced_deletion_asks_and_names_the_end_that_stays() {
    let (edge, hub) = edge_and_hub();
    cli(&edge, "bridge create up --from topic:a --to hub").ok();
    wait_for_bridge(&edge, "up", |it| it["state"] == "running");
    let end = remote_end(&edge, "up");
    cli(&edge, "bridge pause up").ok();
    cli(&edge, "publish a lost").ok();
    cli(&edge, "bridge delete up --force").fails(2, "would drop 1 message");
    let removal = format!("bridge delete {end} --force");
    prints(&edge, "bridge delete up --force --yes", &["dropped 1 message", &format!("`restante {removal}`")]);

    cli(&hub, &format!("bridge delete {end}")).fails(3, &removal);
    cli(&hub, &removal).ok();
    assert_eq!(cli(&hub, "bridge list --json").json(), json!({ "bridges": [], "more": false }));
}

#[test]
fn json_is_that_of_http() {
    let (edge, _hub) = edge_and_hub();
    cli(&edge, "bridge create down --from hub/topic:a.> --strip-prefix a --when-full drop-newest").ok();
    wait_for_bridge(&edge, "down", |it| it["state"] == "running" && it["source"].is_object());
    let api = Api(edge.address(0));
    for (line, target) in
        [("pause down", "/bridges/down"), ("show down", "/bridges/down"), ("list", "/bridges"), ("remotes", "/remotes")]
    {
        assert_eq!(cli(&edge, &format!("bridge {line} --json")).json(), api.get(target), "{line}");
    }
}

#[test]
fn forwarded_job_has_no_result() {
    let (edge, hub) = edge_and_hub();
    cli(&hub, "queue create jobs").ok();
    cli(&edge, "queue create jobs --keep-results 1h").ok();
    cli(&edge, "bridge create out --from queue:jobs --to hub/queue:jobs").ok();
    let id = cli(&edge, "queue send jobs x --json").json()["message_id"].take();
    cli(&edge, &format!("job wait {id}")).fails(14, "was forwarded by a bridge");
    prints(&edge, "job list --state forwarded", &[&format!("{id} jobs")]);
    prints(&edge, "queue show jobs", &["1 received = 0 held + 1 forwarded"]);
    let problem = Api(edge.address(0)).bodiless("GET", &format!("/queues/jobs/jobs/{id}/result"), 409);
    assert_eq!(problem["job_state"], "forwarded");
}

#[test]
fn restore_and_resume_say_what_a_bridge_will_touch() {
    let (mut edge, _hub) = edge_and_hub();
    cli(&edge, "bridge create jobs --from hub/queue:site1 --to queue:jobs").ok();
    let backup = edge.directory().join("backup");
    cli(&edge, &format!("backup {}", backup.display())).ok();
    edge.kill(0);
    fs::remove_dir_all(edge.data(0)).unwrap();
    let restored = run(restante().arg("restore").arg(&backup).arg("--data").arg(edge.data(0))).ok();
    assert!(restored.contains("has 1 bridge. Bridges start paused"), "{restored}");

    edge.start_server(0);
    edge.wait_for_leader();
    let effect = "take messages out of the queue site1 at hub";
    prints(&edge, "bridge list", &["jobs: paused, because this cluster was restored", effect]);
    cli(&edge, "bridge resume jobs").fails(0, effect);
}

#[test]
fn remotes_are_checked_without_printing_a_password() {
    let directory = tempfile::tempdir().unwrap();
    let serve = |flags: &[&str]| run_briefly(restante().current_dir(&directory).arg("serve").args(flags));
    let file = directory.path().join("restante.toml");
    let check = |text: &str| {
        fs::write(&file, text).unwrap();
        run(restante().args(["config", "check"]).arg(&file))
    };
    for ran in [
        serve(&["--remote", "name=a,url=mqtt://ann:hunter2@localhost"]),
        run_briefly(
            restante().current_dir(&directory).arg("serve").env("RESTANTE_REMOTE", "name=a,url=mqtt://ann:hunter2@h"),
        ),
        check("[[remote]]\nname = 'a'\nurl = 'mqtt://ann:hunter2@localhost'"),
        check("remote = 'name=a,url=mqtt://ann:hunter2@localhost'"),
    ] {
        let ran = ran.fails(2, "must not contain a user or a password");
        assert!(!format!("{ran:?}").contains("hunter2"), "{ran:#?}");
    }
    serve(&["--remote", "name=a,url=mqtt://h", "--remote", "name=a,url=mqtt://i"]).fails(2, "two remotes are named a");

    let valid = check("[[remote]]\nname = 'a'\nurl = ['restantes://h', 'restantes://i']\ntoken-file = 'a.token'").ok();
    assert!(valid.contains(&format!("token-file={}", directory.path().join("a.token").display())), "{valid}");
}
