//! The checkers `leases`, `sessions` and `bridges` reject a passing history once its ledger is corrupted.

use std::sync::Arc;

use restante_model::{Ending, Event, SessionEvent, Stop, Stored};
use restante_proto::queue::controls::PauseTarget;
use restante_proto::queue::{QueueSettings, RateLimit};
use restante_proto::{Name, Offset, SendOutcome, SendRejection, Sequence};
use restante_sim::checkers::check;
use restante_sim::history::Applied;

use crate::support::passes;

/// The start of a rule, and the change to every entry that breaks it.
type Corruption = (&'static str, fn(&mut Applied));

/// Asserts that each corruption breaks its rule in a run of `plan` with one of several seeds.
#[track_caller]
fn rejects(plan: &str, corruptions: &[Corruption]) {
    let mut missed = corruptions.to_vec();
    for text in (0..16).map(|seed| format!("seed {seed}\n{plan}")) {
        let plan = text.parse().expect("a plan");
        let passed = passes(&text).history;
        missed.retain(|(rule, corrupt)| {
            let mut history = passed.clone();
            for entry in &mut history.ledger {
                let mut changed = Applied { steps: entry.steps.clone(), state: entry.state.clone(), ..**entry };
                corrupt(&mut changed);
                *entry = Arc::new(changed);
            }
            !check(&history, &plan).iter().any(|it| it.text.starts_with(rule))
        });
        if missed.is_empty() {
            return;
        }
    }
    panic!("no checker reports {:?}", Vec::from_iter(missed.iter().map(|(rule, _)| rule)));
}

fn events(entry: &mut Applied) -> impl Iterator<Item = &mut Event> {
    entry.steps.iter_mut().flat_map(|step| &mut step.events)
}

/// Adds after each event the one that `extra` returns for it.
fn insert(entry: &mut Applied, extra: fn(&Event) -> Option<Event>) {
    for step in &mut entry.steps {
        step.events = step.events.iter().flat_map(|event| [Some(event.clone()), extra(event)]).flatten().collect();
    }
}

fn change_arrivals(entry: &mut Applied, change: fn(Offset, &mut Stored)) {
    for event in events(entry) {
        if let Event::Stored { offset, stored, .. } = event {
            change(*offset, stored);
        }
    }
}

fn change_settings(entry: &mut Applied, change: fn(&mut QueueSettings)) {
    for id in entry.state.destinations.keys_where(|_| true) {
        change(&mut entry.state.destinations[&id].queue.settings);
    }
}

#[test]
fn leases_are_exclusive_ordered_limited_and_last_for_their_duration() {
    let plan = "servers a\ntick 5ms\nduration 4s\noperations 200\nprotocols library\nfeatures queues batches\n";
    let corruptions: &[Corruption] = &[
        ("a message was leased while", |entry| {
            insert(entry, |it| matches!(it, Event::Leased { .. }).then(|| it.clone()))
        }),
        ("a message was leased before", |entry| change_arrivals(entry, |_, it| it.key = Some("key".into()))),
        ("a lease has overtaken", |entry| change_arrivals(entry, |offset, it| it.rank = Some(offset.0 as u8))),
        ("a group had two turns", |entry| change_arrivals(entry, |offset, it| it.group = offset.0 / 2)),
        ("a queue exceeds its concurrency", |entry| change_settings(entry, |it| it.concurrency_limit = Some(1))),
        ("a group exceeds its concurrency", |entry| {
            change_arrivals(entry, |_, it| it.group = 1);
            change_settings(entry, |it| it.group_concurrency_limit = Some(1));
        }),
        ("a queue exceeds its rate", |entry| {
            change_settings(entry, |it| it.rate_limit = Some(RateLimit { count: 1, per_ms: 60_000, burst: 1 }));
        }),
        ("a lease expired before", |entry| {
            for event in events(entry) {
                if let Event::LeaseEnded { cause, .. } = event {
                    *cause = Ending::Expired;
                }
            }
        }),
    ];
    rejects(plan, corruptions);
}

#[test]
fn stopped_jobs_keep_their_leases_and_paused_jobs_get_none() {
    let plan = "servers a\ntick 5ms\nduration 4s\noperations 200\nprotocols library\nfeatures queues\nincidents 1\n";
    let corruptions: &[Corruption] = &[
        ("a stopped job lost its lease", |entry| {
            for step in &mut entry.steps {
                let ends = Vec::from_iter(step.events.iter().filter_map(|event| {
                    let Event::LeaseStopped { place, consumer, tag, message, .. } = event.clone() else { return None };
                    let lease = *entry.state.consumers.get(&consumer)?.leases.get(&tag)?;
                    Some(Event::LeaseEnded { place, consumer, tag, lease, message, cause: Ending::Returned })
                }));
                step.events.extend(ends);
            }
        }),
        ("a job timed out before", |entry| {
            for event in events(entry) {
                if let Event::LeaseStopped { stop, .. } = event {
                    *stop = Stop::Timeout;
                }
            }
        }),
        ("a paused job was leased", |entry| {
            change_settings(entry, |it| it.default_task = Name::new("mail").ok());
            for id in entry.state.destinations.keys_where(|_| true) {
                entry.state.destinations[&id].queue.pauses.extend(Name::new("mail").map(PauseTarget::Task));
            }
        }),
    ];
    rejects(plan, corruptions);
}

#[test]
fn sessions_and_wills_wait_for_their_time() {
    let plan = "servers a\ntick 5ms\nduration 5s\nclients 2\noperations 150\nprotocols mqtt5\nfeatures wills churn\n";
    let corruptions: &[Corruption] = &[
        ("a session expired before", |entry| {
            insert(entry, |event| {
                let Event::Session { place, change: SessionEvent::Disconnected } = event else { return None };
                Some(Event::Session { place: place.clone(), change: SessionEvent::Expired })
            });
        }),
        ("a will was published twice", |entry| {
            insert(entry, |it| matches!(it, Event::WillPublished { .. }).then(|| it.clone()));
        }),
        ("a will was published before", |entry| {
            for step in &mut entry.steps {
                step.events.retain(|event| !matches!(event, Event::WillPublished { .. }));
            }
            insert(entry, |event| {
                let Event::Scheduled { delayed } = event else { return None };
                let message = delayed.stored.message.clone();
                (message.sequence == Sequence(0))
                    .then_some(Event::WillPublished { namespace: delayed.namespace, message })
            });
        }),
    ];
    rejects(plan, corruptions);
}

#[test]
fn bridges_rejects_lost_repeated_changed_and_circling_messages() {
    rejects(
        "servers a\nclients 1\nfeatures bridges\noperations 0\ntick 5ms\nduration 3s",
        &[
            ("the source of a bridge has freed a message that the destination lacks", |entry| {
                for event in events(entry) {
                    if let Event::Sent { result, .. } = event {
                        *result = Ok(SendOutcome::Rejected(SendRejection::QueueFull));
                    }
                }
            }),
            ("a bridge has forwarded a message twice", |entry| {
                entry.steps.iter_mut().for_each(|step| step.events.retain(|it| !matches!(it, Event::Stored { .. })));
            }),
            ("a bridge has changed a message", |entry| {
                change_arrivals(entry, |_, stored| Arc::make_mut(&mut stored.message).priority = 9);
            }),
            ("a message has returned to the site that it came from", |entry| {
                change_arrivals(entry, |_, it| Arc::make_mut(&mut it.message).from = Name::new("$bridge/x").unwrap());
            }),
            ("a bridge has not forwarded what is left of a TTL", |entry| {
                change_arrivals(entry, |_, stored| Arc::make_mut(&mut stored.message).expires = None);
            }),
        ],
    );
}
