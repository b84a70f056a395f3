//! Checks that the coverage report counts what was executed, and not what was planned.

use std::collections::BTreeSet;

use restante_sim::cluster::Cluster;
use restante_sim::coverage::Report;
use restante_sim::search::stats::RunSummary;

fn report(operations: u32) -> Report {
    let text = format!(
        "servers a\noperations {operations}\nfeatures queues wills\nprotocols http\ntick 5ms\nduration 4s
         at 3s for 500ms crash a\nat 9s for 1s pause a"
    );
    RunSummary::measure(&text.parse().expect("a plan"), &Cluster).coverage.report(&BTreeSet::new())
}

#[test]
fn only_what_was_executed_counts() {
    let busy = report(200);
    for pair in ["queues + http", "queues + crash", "http + crash"] {
        assert!(busy.pairs.occurred().contains(&pair), "{pair}\n{busy:#}");
    }
    // Wills need MQTT, and the pause is planned for after the fault phase.
    assert!(["wills", "pause"].iter().all(|aspect| busy.aspects.missing().contains(aspect)), "{busy:#}");
    assert!(busy.results.occurred().contains(&"send to a queue: succeeded"), "{busy:#}");
    assert!(busy.results.missing().contains(&"send to a queue: denied"), "{busy:#}");
    assert!(busy.fault_time.required < busy.fault_time.total);
    assert!(report(0).pairs.missing().contains(&"queues + http"));
}
