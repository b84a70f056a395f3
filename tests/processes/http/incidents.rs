//! Explanations, and what the person on call does, through `/v1`.

use serde_json::{Value, json};

use super::api::{Api, field};
use super::queues::{lease, receive, shared_with_queue, with_queue};
use crate::support::wait_for;

const HOUR_MS: u64 = 3_600_000;

/// Sends a job with these fields to the queue `jobs`, and returns its id.
#[track_caller]
fn send(api: &Api, mut fields: Value) -> Value {
    fields["to"] = json!({ "queue": "jobs" });
    fields["payload"] = json!("");
    api.post("/messages", fields, 201)["message_id"].take()
}

fn path(id: &Value, action: &str) -> String {
    format!("/queues/jobs/jobs/{id}{action}")
}

fn listed(api: &Api, query: &str) -> Value {
    field(&api.get(&format!("/queues/jobs/jobs?{query}"))["jobs"], "id")
}

#[test]
fn each_reason_counts_the_jobs_that_its_filter_lists() {
    let (_cluster, api) = shared_with_queue(json!({ "lease_ms": HOUR_MS, "group_concurrency_limit": 1 }));
    let running = send(&api, json!({ "group": "acme", "key": "order-1" }));
    receive(&api);
    let behind_key = send(&api, json!({ "key": "order-1" }));
    let behind_group = send(&api, json!({ "group": "acme", "priority": 2 }));
    let dependent = send(&api, json!({ "wait": { "depends_on": [{ "queue": "jobs", "id": behind_key }] } }));
    let delayed = send(&api, json!({ "delay_ms": HOUR_MS, "unique": { "key": "report" } }));
    api.bodiless("PUT", "/queues/jobs/pauses?task=mail", 204);
    let paused = send(&api, json!({ "headers": { "task": "mail" } }));

    let waits = api.get("/queues/jobs/why")["waits"].take();
    let expected = [
        ("key", &behind_key),
        ("group", &behind_group),
        ("dependency", &dependent),
        ("delay", &delayed),
        ("paused", &paused),
    ];
    for (reason, id) in expected {
        let wait = waits.as_array().expect("a list").iter().find(|wait| wait["reason"] == reason).expect(reason);
        assert_eq!(json!([wait["messages"], listed(&api, &format!("reason={reason}"))]), json!([1, [id]]), "{reason}");
    }
    let steps = api.get(&path(&dependent, "/why"))["waits"][0]["steps"].take();
    assert_eq!(field(&steps, "job"), json!([dependent, behind_key, running]));
    assert_eq!(field(&steps, "cause"), json!(["dependency", "ordering_key", "running"]));

    assert_eq!(listed(&api, "group=acme&key=order-1"), json!([running]));
    assert_eq!(listed(&api, "priority=2"), json!([behind_group]));
    let hash = api.get(&path(&delayed, ""))["unique_key"].take();
    assert_eq!(listed(&api, &format!("unique_key={}", hash.as_str().expect("a hash"))), json!([delayed]));
    for (query, at) in [("unique_key=report", "unique_key"), ("priority=4", "priority"), ("reason=slow", "reason")] {
        assert_eq!(api.bodiless("GET", &format!("/queues/jobs/jobs?{query}"), 400)["field"], at);
    }
    let row = api.get("/overview/queues?name=jobs")["items"][0].take();
    assert_eq!([&row["waiting"], &row["stats"]["delayed"]], [1, 2]);
    assert_eq!(field(&api.get("/delayed?queue=jobs")["delayed"], "id"), json!([delayed]));

    api.post_text("/clients/alice/messages", "hello", 201);
    assert_eq!(field(&api.get("/clients/alice/inbox/why")["waits"], "reason"), json!(["no_consumer"]));
}

#[test]
fn wait_behind_the_ready_jobs_of_a_group_leads_to_the_busy_worker() {
    let (_cluster, api) = with_queue(json!({ "lease_ms": HOUR_MS, "group_concurrency_limit": 2 }));
    for number in 0..30 {
        send(&api, json!({ "group": format!("customer-{}", number % 6) }));
    }
    receive(&api);
    let waits = api.get("/queues/jobs/why")["waits"].take();
    assert_eq!(
        json!([field(&waits, "reason"), field(&waits, "messages")]),
        json!([["group", "all_busy", null], [18, 11, 1]])
    );
    assert_eq!(field(&waits[0]["steps"], "cause"), json!(["group_limit", "all_busy", "running"]));
    assert_eq!(waits[0]["advice"][0]["command"], "restante worker list --queue jobs");
}

#[test]
fn requeued_job_waits_for_its_worker_and_then_for_its_group() {
    let (_cluster, api) = shared_with_queue(json!({ "lease_ms": HOUR_MS }));
    let id = send(&api, json!({ "group": "acme" }));
    let refused = api.bodiless("POST", &path(&id, "/requeue"), 409);
    assert_eq!([&refused["code"], &refused["job_state"]], ["wrong_job_state", "ready"]);
    let first = receive(&api);
    for query in ["", "?task=a&group=b"] {
        assert_eq!(api.bodiless("PUT", &format!("/queues/jobs/pauses{query}"), 400)["field"], "task");
    }
    api.bodiless("PUT", "/queues/jobs/pauses?group=acme", 204);
    for _ in 0..2 {
        api.bodiless("POST", &path(&id, "/requeue"), 204);
    }
    let state = || {
        let job = api.get(&path(&id, ""));
        json!([job["state"], job["cause"], job["attempts"]])
    };
    assert_eq!(state(), json!(["in_flight", "stopping", 0]));
    assert_eq!(api.post(&lease(&first, "ack"), json!({}), 409)["lease_status"], "cancelled");
    assert_eq!(state(), json!(["blocked", "jobs_paused", 0]));
    let queue = api.get("/queues/jobs");
    assert_eq!(json!([queue["pauses"], queue["paused_jobs"]]), json!([[{ "group": "acme" }], 1]));
    api.bodiless("DELETE", "/queues/jobs/pauses?group=acme", 204);
    assert_eq!(receive(&api)["message_id"], id);

    let worker = api.get("/workers")["consumers"][0].take();
    assert_eq!(json!([worker["queue"], worker["in_flight"]]), json!(["jobs", 1]));
    assert_eq!(api.get(&format!("/workers?after_queue=jobs&after={}", worker["id"]))["consumers"], json!([]));
    assert_eq!(api.bodiless("DELETE", &format!("/queues/jobs/consumers/{}", worker["id"]), 200)["requeued"], 1);
    assert_eq!(state(), json!(["in_flight", "stopping", 0]));
    assert_eq!(api.bodiless("DELETE", "/queues/jobs/consumers/1", 409)["code"], "consumer_ended");
}

#[test]
fn skipped_retry_says_what_prevents_it() {
    let (_cluster, api) = shared_with_queue(json!({ "result_ttl_ms": HOUR_MS, "max_messages": 2 }));
    let refusal = |id: &Value, code: &str, reason: &str| {
        let problem = api.bodiless("POST", &path(id, "/retry"), 409);
        assert!(problem["code"] == code && problem["detail"].to_string().contains(reason), "{problem}");
    };
    let first = send(&api, json!({}));
    let second = send(&api, json!({ "wait": { "depends_on": [{ "queue": "jobs", "id": first }] } }));
    refusal(&first, "wrong_job_state", "its state is ready");
    assert_eq!(api.get(&path(&first, ""))["affected"], 1);
    api.bodiless("POST", &path(&first, "/cancel"), 204);
    assert!(api.get(&path(&first, ""))["retry_until"].is_string());
    refusal(&second, "job_skipped", "a job that it depends on");
    let count = |query: &str| api.get(&format!("/queues/jobs/job-counts?action=retry{query}"))["total"].take();
    assert_eq!([count(""), count("&state=cancelled")], [0, 2]);

    let others = [(); 2].map(|()| send(&api, json!({})));
    refusal(&first, "job_skipped", "its queue is full");
    api.post("/queues/jobs/job-actions", json!({ "action": "delete", "jobs": others }), 200);
    api.bodiless("POST", &path(&first, "/retry"), 204);
    let states = || [&first, &second].map(|id| api.get(&path(id, ""))["state"].take());
    wait_for("both jobs to return", || (states() == ["ready", "waiting"]).then_some(()));

    api.bodiless("POST", &path(&first, "/cancel"), 204);
    api.bodiless("DELETE", "/queues/jobs/messages", 200);
    wait_for("the purge", || (api.get("/queues/jobs")["cancelled_jobs"] == 0).then_some(()));
    refusal(&first, "job_skipped", "does not keep it");
}

#[test]
fn muted_problem_is_listed_and_leaves_the_work_healthy() {
    let (_cluster, api) = with_queue(json!({ "max_messages": 1 }));
    send(&api, json!({}));
    api.post_text("/queues/jobs/messages", "one too many", 409);
    let await_health = |work_health: &str, muted: bool| {
        wait_for("the problem", || {
            let cluster = api.get("/cluster");
            let problems = cluster["problems"].as_array().expect("a list");
            let problem = problems.iter().find(|problem| problem["code"] == "queue_full")?;
            let message = problem["message"].as_str().expect("text");
            assert!(
                message.contains("further messages are rejected, or skip it where their route says so"),
                "{message}"
            );
            let seen = json!([cluster["health"], cluster["work_health"], problem["queue"], problem["muted"]]);
            (seen == json!(["healthy", work_health, "jobs", muted])).then_some(())
        });
    };
    await_health("degraded", false);
    for (query, at) in [("problem=slow", "problem"), ("duration_ms=0", "duration_ms")] {
        assert_eq!(api.bodiless("PUT", &format!("/queues/jobs/mutes?{query}"), 400)["field"], at);
    }
    api.bodiless("PUT", &format!("/queues/jobs/mutes?problem=queue_full&duration_ms={HOUR_MS}"), 204);
    assert_eq!(field(&api.get("/queues/jobs")["mutes"], "problem"), json!(["queue_full"]));
    await_health("healthy", true);
    api.bodiless("DELETE", "/queues/jobs/mutes", 204);
    await_health("degraded", false);
}
