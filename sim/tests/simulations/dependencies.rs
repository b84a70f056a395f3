//! The checker of dependencies rejects a passing history once it is corrupted.

use std::sync::Arc;

use restante_model::{Arrival, Event, Removal};
use restante_sim::checkers::check;
use restante_sim::history::Applied;

use crate::support::passes;

const PLAN: &str =
    "servers a\ntick 5ms\nduration 4s\noperations 150\nprotocols library\nfeatures queues dependencies\n";

#[test]
fn waiting_job_enters_its_queue_once_and_when_its_dependencies_allow() {
    /// The rule that is broken if the log has each event this often.
    type Corruption = (&'static str, fn(&Event) -> usize);
    fn is_release(event: &Event) -> bool {
        matches!(event, Event::Stored { cause: Arrival::Released, .. })
    }
    let mut missed: Vec<Corruption> = vec![
        ("a job ran before", |event| (!matches!(event, Event::Removed { cause: Removal::Acked, .. })).into()),
        ("a waiting job entered its queue twice", |event| 1 + usize::from(is_release(event))),
        ("a job waits although", |event| (!is_release(event)).into()),
    ];
    for text in (0..10).map(|seed| format!("seed {seed}\n{PLAN}")) {
        let plan = text.parse().expect("a plan");
        let passed = passes(&text).history;
        missed.retain(|(rule, copies)| {
            let mut history = passed.clone();
            for entry in &mut history.ledger {
                let mut changed = Applied { steps: entry.steps.clone(), state: entry.state.clone(), ..**entry };
                for step in &mut changed.steps {
                    step.events = step.events.iter().flat_map(|event| vec![event.clone(); copies(event)]).collect();
                }
                *entry = Arc::new(changed);
            }
            !check(&history, &plan).iter().any(|it| it.text.starts_with(rule))
        });
        if missed.is_empty() {
            return;
        }
    }
    panic!("no checker reports that {}", missed[0].0);
}
