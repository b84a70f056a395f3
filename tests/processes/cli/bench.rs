//! Runs each `restante bench` workload briefly and checks for loss and duplicates. Speed is not tested.

use serde_json::Value;

use crate::support::{Cluster, restante, run};

/// Runs short workloads on a local three-server cluster and returns the results.
fn bench(arguments: &[&str]) -> Vec<Value> {
    let few = ["--seconds", "1", "--singles", "50", "--backlog", "3000", "--rate", "500", "--senders", "8"];
    let ran = run(restante().args(["bench", "--local", "3", "--json", "--recipients", "8"]).args(few).args(arguments));
    let results: Vec<Value> =
        ran.ok().lines().map(|line| serde_json::from_str(line).expect("a line of JSON")).collect();
    assert_eq!(results[0]["w"], "start", "{results:?}");
    assert!(results.iter().all(|result| result["target"] == "restante" && result["run"] == 0), "{results:?}");
    results[1..].to_vec()
}

/// Asserts that a result has no faults and that every send was acked and delivered.
fn assert_clean(result: &Value) {
    for count in ["lost", "dups", "disordered", "altered", "errors"] {
        assert_eq!(result[count], 0, "{count} in {result}");
    }
    assert!(result["confirmed"].as_u64() > Some(0), "{result}");
    assert_eq!(result["delivered"], result["confirmed"], "{result}");
    assert_eq!(result["sent"], result["confirmed"], "{result}");
}

#[test]
fn throughput_and_latency_lose_nothing() {
    let results = bench(&["w1", "w2", "w3"]);
    let names: Vec<&Value> = results.iter().map(|result| &result["w"]).collect();
    assert_eq!(names, ["w1", "w2", "w3", "w3-half"]);
    results.iter().for_each(assert_clean);
    let [w1, w2, w3, half] = &results[..] else { unreachable!("four were counted") };
    assert_eq!(w1["empty"]["left"], 0, "{w1}");
    assert!(w1["usage"]["broker_cpu_s"].as_f64() > Some(0.0) && w1["peak_rss_mb"].as_f64() > Some(1.0), "{w1}");
    assert_eq!((&w2["confirm"]["n"], &w2["e2e"]["n"]), (&Value::from(50), &Value::from(50)), "{w2}");
    assert_eq!((&w3["scheduled"], &w3["confirmed"]), (&Value::from(500), &Value::from(500)), "{w3}");
    assert_eq!(half["rate"].as_u64(), w1["acked_per_s"].as_f64().map(|reached| reached as u64 / 2), "{half}");
}

#[test]
fn backlog_is_filled_and_drained() {
    let results = bench(&["w4", "--payload", "1KiB"]);
    let [w4] = &results[..] else { panic!("{results:?}") };
    assert_clean(w4);
    for count in ["confirmed", "stored", "drained"] {
        assert_eq!(w4[count], 3000, "{count} in {w4}");
    }
}

#[test]
fn work_queue_and_retained_topic_lose_nothing() {
    let results = bench(&["w7", "replay", "--messages", "3000", "--keys", "32", "--results"]);
    assert_eq!(results.len(), 2, "{results:?}");
    results.iter().for_each(assert_clean);
    assert_eq!(results[0]["empty"]["left"], 0, "{results:?}");
}

#[test]
fn later_key_passes_a_blocked_one() {
    let results = bench(&["blocked-key"]);
    let [result] = &results[..] else { panic!("{results:?}") };
    assert_eq!([&result["blocked"], &result["lost"], &result["disordered"]], [2999, 0, 0], "{result}");
}

#[test]
fn many_registrations_survive_restart() {
    let results = bench(&["names", "--names", "3000"]);
    let [names] = &results[..] else { panic!("{results:?}") };
    assert_clean(names);
    assert_eq!(names["names"], 3000, "{names}");
    assert!(names["registered_per_s"].as_f64() > Some(0.0), "{names}");
    assert!(names["meanwhile"]["n"].as_u64() > Some(0), "the probe client sent messages: {names}");
}

#[test]
fn failover_and_power_cut_lose_nothing() {
    let results = bench(&["w5,w6"]);
    results.iter().for_each(assert_clean);
    let [w5, w6] = &results[..] else { panic!("{results:?}") };
    assert!(w5["killed"]["what"].as_str().is_some_and(|what| what.starts_with("server ")), "{w5}");
    assert_eq!((&w5["confirmed"], &w5["confirmed_never_delivered_2of3"]), (&w5["scheduled"], &Value::from(0)), "{w5}");
    assert_eq!(w6["confirmed"], 20_000, "{w6}");
    let before = w6["acks_before_cut"].as_u64();
    let first = w6["first_delivery_after_start_ms"].as_f64();
    assert!(before >= Some(15_000) && before < Some(20_000), "the cut comes under load: {w6}");
    assert!(first > Some(0.0), "nothing was delivered while all were dead: {w6}");
}

#[test]
fn batch_and_deep_backlog_workloads_deliver_everything() {
    let results = bench(&["batch", "w8", "--messages", "10001", "--inboxes", "7", "--ttl", "1h"]);
    let of = |workload: &str| results.iter().find(|result| result["w"] == workload).unwrap();
    let batch = of("batch");
    let w8 = of("w8");
    assert_clean(batch);
    assert_clean(w8);
    assert!(w8["delivered"] == 3000 && w8["empty"]["left"] == 0, "{w8}");
    for field in ["fill_per_s", "full_rss_mb", "disk_mb", "first_delivery_ms"] {
        assert!(w8[field].as_f64().is_some_and(|value| value > 0.0), "{field} in {w8}");
    }
}

#[test]
fn bench_cleans_up_an_existing_cluster() {
    let cluster = Cluster::start(3);
    let table = cluster.run(&["bench", "w1", "w2", "--seconds", "1", "--singles", "20", "--senders", "4"]).ok();
    for part in ["MEDIAN", "sends acked", "ack p99.9", "lost"] {
        assert!(table.contains(part), "{part} is not in {table}");
    }
    let clients = cluster.run(&["clients", "--json"]).json();
    assert_eq!(clients["clients"], serde_json::json!([]), "the benchmark deregisters its clients");
    cluster.run(&["bench", "w5"]).fails(2, "--local 3");
}

#[test]
fn invalid_arguments_give_helpful_errors() {
    run(restante().args(["bench", "w9"])).fails(2, "w1 to w8");
    run(restante().args(["bench", "--local", "1", "w5"])).fails(2, "at least three servers");
    run(restante().args(["bench", "--local", "3", "--ports", "9001"]))
        .fails(2, "--ports lists 1 ports, but --local is 3");
    run(restante().args(["bench", "--payload", "1GiB"])).fails(2, "exceeds the maximum payload size");
    run(restante().args(["bench", "--ports", "9001"])).fails(2, "--local");
    run(restante().args(["bench", "--servers", "127.0.0.1:1", "w2", "--timeout", "1s"])).fails(4, "127.0.0.1:1");
}
