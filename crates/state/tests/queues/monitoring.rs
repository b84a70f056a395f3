//! What the state machine observes for overviews and the history.

use restante_proto::monitoring::history::{Counts, INTERVAL_MS, Sample, Subject};
use restante_proto::monitoring::overview::Listing;
use restante_proto::queue::{QueueSetting, RetrySetting, Settlement};
use restante_proto::request::operation::Operation;
use restante_proto::security::permission::Grants;
use restante_proto::{NamespaceId, Time};
use restante_state::{Oldest, Scan};

use super::fixture::{Fixture, JOBS, name};

const NAMESPACE: NamespaceId = NamespaceId::DEFAULT;

/// What a scan says about the oldest message of each queue, and whether it is a dead-letter queue.
fn scan(fixture: &Fixture) -> Vec<(Oldest, bool)> {
    let grants = Grants::unrestricted(NAMESPACE);
    let mut found = Vec::new();
    fixture
        .state
        .finish(Scan::summaries(&grants, Listing::Queues, None, Time(0), |queue| {
            found.push((queue.oldest, queue.is_dead_letter_queue))
        }))
        .expect("a readable checkpoint");
    found
}

#[test]
fn scan_reads_nothing_and_knows_which_ages_are_outdated() {
    let mut fixture = Fixture::with_queue(&[]);
    for _ in 0..2 {
        fixture.advance(100);
        fixture.send_runs(JOBS, &[""]);
    }
    fixture.flush();
    let expect = |fixture: &mut Fixture, oldest| {
        assert_eq!(fixture.reads(|fixture| assert_eq!(scan(fixture), [(oldest, false)])), 0);
    };
    expect(&mut fixture, Oldest::At(Time(100)));
    let consumer = fixture.consume(1);
    fixture.settle(consumer, 1..=1, Settlement::Ack);
    expect(&mut fixture, Oldest::After(Time(100)));
    fixture.flush();
    fixture.restart();
    expect(&mut fixture, Oldest::Unknown);
    assert_eq!(fixture.state.read_oldest(NAMESPACE, Listing::Queues, "jobs").unwrap(), Some(Time(200)));
    expect(&mut fixture, Oldest::At(Time(200)));
    fixture.assert_agreement();
}

#[test]
fn queue_is_a_dead_letter_queue_while_another_has_chosen_it() {
    let mut fixture = Fixture::new();
    fixture.create("failed", &[]);
    fixture.create("jobs", &[QueueSetting::Retry(RetrySetting::DeadLetterQueue(Some(name("failed"))))]);
    fixture.flush();
    fixture.restart();
    assert_eq!(scan(&fixture), [(Oldest::None, true), (Oldest::None, false)]);
    fixture.operate(Operation::DeleteQueue { queue: name("jobs") }).unwrap();
    assert_eq!(scan(&fixture), [(Oldest::None, false)]);
}

#[test]
fn interval_closes_at_the_next_entry_and_is_withheld_if_it_began_before_a_restart() {
    let mut fixture = Fixture::with_queue(&[]);
    fixture.advance(1);
    fixture.send_runs(JOBS, &[""; 3]);
    fixture.advance(3 * INTERVAL_MS);
    let closed = fixture.state.closed_intervals().cloned().unwrap();
    let sample = Sample { counts: Counts { sent: 3, received: 3, ..Counts::default() }, backlog_before: 0, backlog: 3 };
    assert_eq!((closed.numbers, closed.first.unwrap().namespaces.by_id), (0..3, vec![(0, sample)]));

    fixture.flush();
    fixture.restart();
    fixture.operate(Operation::DeleteQueue { queue: name("jobs") }).unwrap();
    let (_, sample) = fixture.state.open_sample(NAMESPACE, &Subject::Namespace).unwrap();
    assert_eq!((sample.backlog_before, sample.backlog), (3, 0));
    fixture.advance(INTERVAL_MS);
    assert_eq!(fixture.state.closed_intervals().map(|closed| closed.first.is_some()), Some(false));
}
