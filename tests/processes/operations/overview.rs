//! Sorted listings, the history, the metrics of single queues, and `restante top`.

use serde_json::{Value, json};

use crate::http::api::{Api, field, ready_cluster};
use crate::support::http::{Http, ask, call};
use crate::support::wait_for;

fn sum(series: &Value) -> f64 {
    series.as_array().expect("a series").iter().filter_map(Value::as_f64).sum()
}

#[test]
fn overview_shows_the_backlog_and_who_is_stuck() {
    let cluster = ready_cluster(1, &["alice", "bob"], &[]);
    let api = Api(cluster.address(0));
    api.put("/queues/failed", json!({}), 201);
    api.put("/queues/Mail", json!({ "paused": true }), 201);
    api.put("/queues/video", json!({ "dead_letter_queue": "failed", "lease_ms": 600_000, "max_messages": 10 }), 201);
    for queue in ["Mail", "video", "video", "video"] {
        api.post_text(&format!("/queues/{queue}/messages"), "job", 201);
    }
    let lease = api.bodiless("POST", "/queues/video/receive", 200)["messages"][0]["lease"].take();
    api.post(&format!("/leases/{}/nack", lease.as_str().unwrap()), json!({ "action": "dead_letter" }), 200);
    api.bodiless("POST", "/queues/video/receive", 200);

    let names = |query: &str| field(&api.get(&format!("/overview/queues?{query}"))["items"], "name");
    assert_eq!(names("sort=depth"), json!(["video", "Mail", "failed"]));
    assert_eq!(names("sort=age&dead_letter=false"), json!(["Mail", "video"]));
    assert_eq!((names("dead_letter=true"), names("search=AIL")), (json!(["failed"]), json!(["Mail", "failed"])));
    let page = wait_for("a stall", || {
        Some(api.get("/overview/queues?sort=stall&limit=1")).filter(|page| page["items"][0]["stalled_ms"] != 0)
    });
    assert_eq!((&page["total"], &page["totals"]["depth"]), (&json!(3), &json!(4)));
    let video = &page["items"][0];
    let figures =
        [&video["depth"], &video["dead_letters"], &video["stalled_consumer"]["in_flight"], &video["fullness"]];
    assert_eq!(json!(figures), json!([2, 1, 1, 0.2]), "{video}");
    api.patch("/queues/video", json!({ "dead_letter_queue": null }), 200);
    assert_eq!(names("dead_letter=true"), json!([]));

    api.put("/topics/orders/retention", json!({}), 200);
    api.bodiless("PUT", "/clients/bob/subscriptions/*", 204);
    api.put("/topics/orders/cursors/billing", json!({}), 200);
    // A client that only sends has no consumer, and is not offline.
    let mut sent = 0;
    wait_for("alice to be sending", || {
        api.post_text("/topics/orders/messages?from=alice", "order", 201);
        sent += 1;
        let states = field(&api.get("/overview/clients")["items"], "state");
        let table = cluster.run(&["clients"]).ok();
        (states == json!(["sending", "offline"]) && table.contains("sending")).then_some(())
    });
    let topic = &api.get("/overview/topics?sort=lag")["items"][0];
    let figures = [&topic["subscriptions"], &topic["depth"], &topic["lag"], &topic["slowest_cursor"]["name"]];
    assert_eq!(json!(figures), json!([1, sent, sent, "billing"]));
    assert_eq!(field(&api.get("/topics/orders/messages?last=1")["messages"], "offset"), json!([sent]));

    assert_eq!(api.get("/clients/bob/inbox")["in_flight"], 0);
    api.post("/clients/bob/inbox/consumer", json!({ "prefetch": 1 }), 200);
    assert_eq!(api.get("/clients/bob/inbox")["in_flight"], 1);

    wait_for("top to name the reasons", || {
        let shown = cluster.run(&["top", "--once", "--interval", "100ms"]).ok();
        let has = |queue: &str, why: &str| shown.lines().any(|row| row.starts_with(queue) && row.contains(why));
        (has("Mail", "paused") && has("video", "all_busy")).then_some(())
    });
}

#[test]
fn every_server_has_the_same_history_even_after_a_restart() {
    let mut cluster = ready_cluster(3, &[], &[]);
    let addresses = cluster.addresses();
    let succeed = |server: usize, method: &str, target: &str, body: Value| {
        wait_for(target, || (call(&addresses[server], method, target, Some(body.clone())).status < 300).then_some(()));
    };
    succeed(0, "POST", "/namespaces", json!({ "name": "other" }));
    succeed(0, "PUT", "/queues/jobs", json!({}));
    // Only one server measures the latency of these. A retry may add a message.
    (0..5).for_each(|_| succeed(0, "POST", "/queues/jobs/messages", json!("job")));

    // The series without their times, which move on, and from the first message to the last.
    let history = |server: usize, query: &str| {
        let response = call(&addresses[server], "GET", &format!("/history?{query}"), None);
        let series = Some(response).filter(|response| response.status == 200)?.json()["series"].take();
        let active = |values: &Value| -> Value {
            let values = values.as_array().unwrap().iter().zip(series["received_per_second"].as_array().unwrap());
            values.filter(|(_, received)| received.as_f64() > Some(0.0)).map(|(value, _)| value.clone()).collect()
        };
        Some(series.as_object()?.iter().map(|(name, values)| (name.clone(), active(values))).collect::<Value>())
    };
    let agreed = || {
        let first = history(0, "queue=jobs").filter(|series| sum(&series["received_per_second"]) > 0.49)?;
        let is_complete = first["latency_p50_ms"].as_array()?.iter().any(Value::is_number);
        (is_complete && (1..3).all(|server| history(server, "queue=jobs").as_ref() == Some(&first))).then_some(first)
    };
    let before = wait_for("the servers to agree", agreed);
    assert!(before["backlog"].as_array().and_then(|values| values.last()?.as_u64()) >= Some(5), "{before}");
    let other = wait_for("an answer", || history(1, "namespace=other"));
    assert_eq!(other["received_per_second"], json!([]));
    assert!(sum(&wait_for("an answer", || history(1, "scope=cluster"))["sent_per_second"]) > 0.49);

    cluster.stop(0);
    cluster.start_server(0);
    wait_for("the server to listen", || Http::try_connect(&addresses[0]));
    wait_for("the servers to agree again", agreed);
}

#[test]
fn queue_series_are_capped_and_keep_the_backlogs() {
    let cluster = ready_cluster(1, &[], &[]);
    let address = cluster.address(0);
    std::thread::scope(|scope| {
        for thread in 0..10 {
            let mut http = Http::connect(&address);
            scope.spawn(move || {
                for n in 0..51 {
                    http.ask("PUT", &format!("/v1/queues/idle-{thread}-{n}"), Some("{}")).expect_status(201);
                }
            });
        }
    });
    let api = Api(address.clone());
    api.put("/queues/late.dlq", json!({}), 201);
    api.post_text("/queues/late.dlq/messages", "job", 201);
    let page = ask(&address, "GET", "/metrics", None).text;
    assert_eq!(page.lines().filter(|line| line.starts_with("restante_queue_consumers{")).count(), 500);
    for line in [
        r#"restante_series_omitted{kind="queue"} 11.0"#,
        r#"restante_queue_dead_letter{namespace="default",queue="late.dlq"} 1.0"#,
        "restante_dead_letter_messages 1.0",
    ] {
        assert!(page.lines().any(|known| known == line), "{line} is missing");
    }
    let last = api.get("/overview/queues?offset=510");
    assert_eq!((&last["total"], field(&last["items"], "name")), (&json!(511), json!(["late.dlq"])));
}
