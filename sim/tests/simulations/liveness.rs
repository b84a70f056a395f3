//! An overdue wait fails a run only if it never ends. The injected bugs with the line `Stalls: yes` show the failures.

use std::time::Duration;

use restante_sim::history::Observation;
use restante_sim::run::Outcome;

use crate::support::passes;

/// The new majority needs `b`, whose snapshot of tiny files takes far more slow syncs than the liveness bound assumes.
const TINY_FILES: &str = "clients 1\nfeatures queues batches slow-consumers\noperations 300\npayload 400..400\nelection-timeout default\ntick 8ms\n\
                          duration 12s\nretain-entries 0\nsegment-bytes 8192\nmessage-segment-bytes 300\n\
                          checkpoint-sync-ms 300\ncore b c\nat 1s for 10s crash b\nat 10.9s for 2s crash a";

#[test]
fn overdue_wait_that_ends_is_only_slow() {
    let has_overdue_wait = |outcome: Outcome| outcome.slow.iter().any(|wait| wait.at.is_some());
    assert!((0..8).map(|seed| passes(&format!("seed {seed}\n{TINY_FILES}"))).any(has_overdue_wait));
}

#[test]
fn frozen_run_keeps_its_faults_and_starts_no_operation() {
    let history =
        passes("tick 5ms\nduration 6s\nfreeze-ms 3000\nat 2s for 2s crash b\nat 5s for 500ms crash c").history;
    let faults = Vec::from_iter(history.faults.iter().map(|it| (it.fault.to_string(), it.during.end)));
    assert_eq!(faults, [("crash b".to_owned(), Duration::MAX)]);
    let operations = history.entries.iter().filter_map(|entry| match &entry.observation {
        Observation::Called(call) => call.operation,
        _ => None,
    });
    // The 200 operations are spread over the last 5 s.
    assert!((50..110).contains(&operations.max().expect("an operation has started")));
}
