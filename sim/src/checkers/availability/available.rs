//! P6 (available): how long a client waits while it must make progress. In a plan with budgets, a wait of the client library
//! must stay within that of the last fault. In every plan, a wait beyond the liveness bound is overdue, and the runner finds out
//! whether it would ever end.
//!
//! A client waits for its calls and for what its consumers are owed. Calls that end without an answer and follow each other
//! closely are one wait. Time that a call asks to wait, or that a quota imposes, does not count. On slow
//! links, and from a majority that is slow or lossy, a client that waits only needs some answer or message within each bound.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use restante_model::{Cause, Response, Step};
use restante_proto::ErrorCode;
use restante_proto::queue::LeaseStatus;
use restante_proto::request::command::Command;
use restante_runtime::Event;

use crate::checkers::audit::{Audit, Record};
use crate::checkers::calls::links::{at_tag, commands_of};
use crate::checkers::log::Logged;
use crate::checkers::messages::deliveries;
use crate::checkers::mqtt;
use crate::checkers::security::authorized::{last_throttled, login_rejections};
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Action, ActionKind, Connect, DeliveryId, Pace, Reply, Settle, is_answer};
use crate::observed::Observed;
use crate::plan::{Fault, GENERAL_BUDGET, Protocol};
use crate::scenario::{LongWaits, Overdue};

/// A call continues the wait of an unanswered one if it starts within this time of that one's end.
const RETRY_GAP: Duration = Duration::from_millis(250);

/// A period in which a client waited for something that the cluster owed it.
#[derive(Debug, Clone)]
pub(crate) struct Wait {
    pub client: String,
    /// What it waited for.
    pub what: String,
    pub during: Range<Duration>,
    pub subjects: Vec<Subject>,
    /// From when a budget applies. That is never for the simulator's own clients, whose timeouts must not count against servers.
    pub budgeted_from: Option<Duration>,
}

/// Returns the waits that exceeded their budget or the bound.
pub(crate) fn check(audit: &Audit<'_>) -> LongWaits {
    let waits = [calls(audit), deliveries::waits(audit), mqtt::waits(audit)].concat();
    let has_budgets = audit.plan.has_budgets();
    let budgeted = waits.iter().filter(|_| has_budgets);
    let mut over_budget = Vec::from_iter(budgeted.filter_map(|wait| over_budget(audit, wait)));
    over_budget.sort_by_key(|violation| violation.at);
    let mut overdue = Vec::from_iter(waits.iter().filter_map(|wait| overdue(audit, wait)));
    overdue.sort_by_key(|it| it.violation.at);
    LongWaits { over_budget, overdue }
}

/// Checks one event from a host.
///
/// # Errors
/// Fails if a server reports a stalled disk although no operation was slow, which takes it out of service needlessly.
pub(crate) fn read(observed: &Observed) -> Result<(), String> {
    if matches!(observed.event, Event::DiskStall { stalled: true }) && !observed.slow_disk {
        return Err(format!("{} reports a stalled disk, but no disk operation was slow", observed.host));
    }
    Ok(())
}

impl Wait {
    /// Its part within each period in which its client had to make progress.
    fn required(&self, audit: &Audit<'_>, pace: Pace) -> Vec<Range<Duration>> {
        let periods = audit.history.health.required(&self.client, pace).into_iter();
        periods.map(|period| period.start.max(self.during.start)..period.end.min(self.during.end)).collect()
    }

    fn violation(&self, text: String, at: Duration) -> Violation {
        Violation { subjects: self.subjects.clone(), ..Violation::new(Guarantee::Available, text).at(at) }
    }
}

/// The budget starts again whenever a fault starts or ends.
fn over_budget(audit: &Audit<'_>, wait: &Wait) -> Option<Violation> {
    let edges =
        audit.history.faults.iter().flat_map(|it| [it.during.start, it.during.end].map(|at| (at, Some(&it.fault))));
    let edges = Vec::from_iter([(Duration::ZERO, None)].into_iter().chain(edges).chain([(Duration::MAX, None)]));
    let Wait { client, what, .. } = wait;
    let budgeted_from = wait.budgeted_from?;
    wait.required(audit, Pace::Fast).into_iter().find_map(|part| {
        edges.iter().zip(&edges[1..]).find_map(|((from, fault), (to, _))| {
            let start = part.start.max(*from).max(budgeted_from);
            let end = part.end.min(*to);
            let budget = fault.map_or(GENERAL_BUDGET, Fault::budget);
            (end.saturating_sub(start) > budget).then(|| {
                let cause = fault.map_or("the start".to_owned(), |fault| format!("`{fault}`"));
                let text = format!(
                    "a client waited longer than its budget for {what}: {client} could reach a healthy majority from \
                     {start:.3?} to {end:.3?}, and the budget after {cause} is {budget:.3?}"
                );
                wait.violation(text, start + budget)
            })
        })
    })
}

fn overdue(audit: &Audit<'_>, wait: &Wait) -> Option<Overdue> {
    let Wait { client, what, .. } = wait;
    let parts = |pace| wait.required(audit, pace).into_iter().map(move |part| (pace, part));
    parts(Pace::Fast).chain(parts(Pace::Slow)).find_map(|(pace, part)| {
        let (bound, majority) = match pace {
            Pace::Fast => (audit.plan.liveness_bound(), "a healthy"),
            Pace::Slow => (audit.plan.slow_progress_bound(), "a slow"),
        };
        let is_long = |part: &Range<Duration>| part.end.saturating_sub(part.start) > bound;
        let timed = Some(part).filter(is_long).map(|part| match pace {
            Pace::Fast => audit.timed_part(client, part),
            Pace::Slow => audit.stall(client, part),
        });
        let Range { start, end } = timed.filter(is_long)?;
        let text = format!(
            "a client waited too long for {what}: {client} could reach {majority} majority from {start:.3?} to {end:.3?}, and \
             the bound is {bound:.3?}"
        );
        Some(Overdue { violation: wait.violation(text, start + bound), is_open: audit.end.at <= end + RETRY_GAP })
    })
}

/// The wait of each call, from the first of the unanswered calls that it continues.
fn calls(audit: &Audit<'_>) -> Vec<Wait> {
    // An AMQP connect tries only one server.
    let mut records: Vec<_> = audit.calls().filter(|record| record.protocol() != Protocol::Amqp).collect();
    records.sort_by_key(|record| record.end);
    let mut waits = Vec::new();
    let mut unanswered = BTreeMap::<_, Range<Duration>>::new();
    let mut last_answered = BTreeMap::<_, &Record<'_>>::new();
    let mut last_answers = BTreeMap::new();
    let mut last_backups = BTreeMap::new();
    let refused = mqtt::silently_refused(audit);
    for record in records {
        let connection = Some(record.connection).filter(|id| *id != record.id);
        let key = (record.process, record.protocol(), connection);
        let mut start = record.start.at + record.action.wait();
        // A frozen run repeats a long poll that was given up, although its wait had already passed.
        let is_frozen = audit.plan.freezes_at().is_some_and(|at| at <= record.start.at);
        let owed_from = if is_frozen { record.start.at } else { start };
        if let Some(earlier) = unanswered.remove(&key).filter(|earlier| owed_from <= earlier.end + RETRY_GAP) {
            // A call that overlaps the other is no retry of it. They are one wait only while nothing is answered.
            let answer = last_answers.get(&key).filter(|_| record.start.at < earlier.end);
            start = start.min(answer.map_or(earlier.start, |at| earlier.start.max(*at)));
        }
        last_answers.extend(record.outcome.is_some_and(is_answer).then_some((key, record.end.at)));
        // A producer's calls keep their order (P3), so each is owed only once the one before it has been answered. An MQTT
        // connection is the producer of its publishes.
        let is_publish = record.connect.session.is_some() && matches!(record.action, Action::Send { .. });
        if is_publish || matches!(audit.call(record.handle()).action, Action::OpenProducer(_)) {
            let before = last_answered.get(&record.handle()).filter(|before| before.id < record.id);
            start = before.map_or(start, |before| start.max(before.end.at));
            // A publish at QoS 0 gets no answer of its own.
            let is_answered = record.outcome.is_some_and(|outcome| match outcome {
                Ok(Reply::Sent(sent)) if is_publish && sent.iter().any(Result::is_ok) => true,
                Ok(Reply::Unconfirmed) if is_publish => false,
                other => is_answer(other),
            });
            last_answered.extend(is_answered.then_some((record.handle(), record)));
        }
        // A connection of the client library has one backup at a time, so each is owed only once the one before it has
        // ended.
        if matches!(record.action, Action::Backup) && record.protocol() == Protocol::Library {
            start = start.max(last_backups.insert(record.connection, record.end.at).unwrap_or_default());
        }
        // Closing a connection flushes its producers, so its wait starts when their earlier calls have returned.
        if matches!(record.action, Action::Close(handle, _) if *handle == record.connection) {
            let before = last_answered.values().filter(|it| it.connection == record.connection && it.id < record.id);
            start = before.map(|it| it.end.at).fold(start, Ord::max);
        }
        start = start.max(last_window_opened(audit, record, start).unwrap_or_default());
        start = start.max(last_quota_refusal(audit, record).unwrap_or_default());
        let throttled = last_throttled(audit, record.connection, record.start.at, record.end.at);
        // The wait of a long poll or a request begins only once the quota has admitted it.
        let during = start
            .max(throttled.map_or(Duration::ZERO, |at| at + record.action.wait()))
            .max(backpressured_until(audit, record));
        let store_outage_end = audit.store_outage_end(record, during, record.end.at);
        let during = store_outage_end.map_or(during, |end| during.max(end.min(record.end.at)))..record.end.at;
        // An MQTT connection ends with its socket, and its own checker demands a cause for that.
        let ends_with_socket = record.connect.session.is_some() && !matches!(record.action, Action::Connect(_));
        if !ends_with_socket
            && !refused.contains(&record.id)
            && record.outcome.is_some_and(|outcome| !is_answer(outcome))
        {
            unanswered.insert(key, during.clone());
        }
        let what = format!("the answer to {:?} over {}", ActionKind::from(record.action), record.protocol());
        // The workload may first try for a round trip to start the library with the address of only one server.
        let own_attempt = audit.round_trip * u32::from(matches!(record.action, Action::Connect(_)));
        // The guarantee of availability (P6) covers only clients with a valid credential, so the others have no budget.
        let is_logged_out = login_rejections(audit, record.connection, record.start.at, record.end.at)
            .any(|error| matches!(error, ErrorCode::Unauthenticated(_)));
        waits.push(Wait {
            budgeted_from: (record.protocol() == Protocol::Library && !is_logged_out)
                .then_some(during.start + own_attempt),
            client: record.process.client.clone(),
            what,
            during,
            subjects: vec![Subject::Call(record.id.0)],
        });
    }
    waits
}

/// When a quota last refused the CONNECT of an MQTT 3 client. The answer is then a closed socket, after which it tries again.
fn last_quota_refusal(audit: &Audit<'_>, record: &Record<'_>) -> Option<Duration> {
    use ErrorCode::{QuotaExceeded, ShareExceeded, TooManyClients};
    use restante_model::Event;

    let Action::Connect(Connect { protocol: Protocol::Mqtt3, session: Some(session), .. }) = record.action else {
        return None;
    };
    let is_refusal = |step: &Step| {
        let is_over_quota = |event: &Event| {
            matches!(
                event,
                Event::Responded { result: Err(QuotaExceeded(_) | ShareExceeded(_) | TooManyClients { .. }), .. }
            )
        };
        step.events.iter().any(is_over_quota)
            && matches!(&step.cause, Cause::Command(applied) if matches!(applied.command().0, Command::Attach(attach)
                if session.client.as_deref().is_none_or(|client| client == attach.name)))
    };
    let mut entries = audit.history.ledger[record.start.applied..record.end.known].iter();
    entries.rfind(|entry| entry.steps.iter().any(is_refusal)).map(|entry| entry.at)
}

/// A call with more messages than a producer may have in flight needs a round trip for each window, which is time that a quota
/// imposes. Returns when the log has last made room for one of them, after `since`.
fn last_window_opened(audit: &Audit<'_>, record: &Record<'_>, since: Duration) -> Option<Duration> {
    let Action::Send { messages, .. } = record.action else { return None };
    let window = audit.state(record.start.applied).quotas.producer_max_in_flight as usize;
    let held_back = messages.len().checked_sub(window)?;
    let own = commands_of(audit, audit.call(record.handle())).find_map(Logged::opened_producer)?;
    let commands = audit.log.commands.iter().filter(|it| since < it.at && it.at <= record.end.at);
    let events = commands.flat_map(|logged| logged.step.events.iter().map(|event| (logged.at, event)));
    let outcomes = events.filter(|(_, event)| {
        matches!(event, restante_model::Event::Sent { producer, result: Ok(_), duplicate: false, .. } if *producer == own)
    });
    outcomes.take(held_back).map(|(at, _)| at).last()
}

/// The last time during a call at which the storage limits had no room for its result. The client library waits for room.
fn backpressured_until(audit: &Audit<'_>, record: &Record<'_>) -> Duration {
    let Action::Settle { delivery: DeliveryId::Lease(_, tag), settle: Settle::Complete(_), .. } = record.action else {
        return Duration::ZERO;
    };
    let rejections = commands_of(audit, record).filter(|logged| {
        matches!(logged.result(), Some(Ok(Response::Settled(_, statuses))) if at_tag(statuses, *tag) == Some(&LeaseStatus::Backpressure))
    });
    rejections.last().map_or(Duration::ZERO, |logged| logged.at)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::history::{Call, CallId, Connect, Entry, Failure, History, Observation, Process, Reply, StartedFault};
    use crate::plan::{Plan, Protocol};

    /// Whether connects pass that last from one second to another, of which only the last succeeds. The bound is 5.6 s.
    fn passes(required: &[(u64, u64)], attempts: &[(u64, u64)]) -> bool {
        passes_at(Pace::Fast, required, attempts)
    }

    fn passes_at(pace: Pace, required: &[(u64, u64)], attempts: &[(u64, u64)]) -> bool {
        check(&Audit::new(&connects(pace, required, attempts), &Plan::default())).overdue.is_empty()
    }

    fn connects(pace: Pace, required: &[(u64, u64)], attempts: &[(u64, u64)]) -> History {
        let mut history = History::default();
        let second = Duration::from_secs;
        required.iter().for_each(|(from, to)| history.health.require("client1", pace, second(*from)..second(*to)));
        for attempt @ (from, to) in attempts {
            let action = Action::Connect(Connect {
                protocol: Protocol::Library,
                credentials: None,
                namespace: None,
                session: None,
            });
            let id = CallId(*from);
            let outcome = if attempts.last() == Some(attempt) {
                Ok(Reply::Done)
            } else {
                Err(Failure::Unavailable(String::new()))
            };
            let called = Observation::Called(Box::new(Call { id, connection: id, operation: None, action }));
            for (at, observation) in [(from, called), (to, Observation::Returned(id, outcome))] {
                let process = Process { client: "client1".into(), generation: 1 };
                history.entries.push(Entry { at: second(*at), applied: 0, process, observation });
            }
        }
        history
    }

    #[test]
    fn each_kind_of_fault_has_its_budget() {
        let is_within = |settings: &str, fault: &str, wait: (u64, u64)| {
            let plan: Plan = format!("election-timeout default\n{settings}\nat 4s for 5s {fault}").parse().unwrap();
            let mut history = connects(Pace::Fast, &[(0, 30)], &[wait]);
            let during = Duration::from_secs(4)..Duration::from_secs(9);
            history.faults.push(StartedFault { fault: plan.faults[0].fault.clone(), during });
            check(&Audit::new(&history, &plan)).over_budget.is_empty()
        };
        for (fault, budget) in [("bounce a", 1), ("crash a", 2), ("one-way a > b", 3)] {
            assert!(is_within("", fault, (3, 4 + budget)) && !is_within("", fault, (3, 5 + budget)), "{fault}");
        }
        assert!(is_within("", "bounce a", (8, 10)), "the budget starts again at the end of a fault");
        assert!(is_within("work-limit 1", "bounce a", (4, 9)), "a scaled-down plan has no budgets");
    }

    #[test]
    fn bound_applies_within_each_period() {
        assert!(passes(&[(0, 30)], &[(1, 6)]) && !passes(&[(0, 30)], &[(1, 7)]));
        assert!(passes(&[(0, 5), (5, 10), (20, 30)], &[(1, 25)]) && !passes(&[(0, 5), (20, 30)], &[(1, 26)]));
    }

    #[test]
    fn slow_majority_has_twice_the_bound() {
        assert!(passes_at(Pace::Slow, &[(0, 30)], &[(1, 12)]) && !passes_at(Pace::Slow, &[(0, 30)], &[(1, 13)]));
    }

    #[test]
    fn retries_continue_the_wait() {
        assert!(!passes(&[(0, 30)], &[(1, 3), (3, 5), (5, 7)]));
        assert!(passes(&[(0, 30)], &[(1, 3), (4, 5), (5, 7)]), "the client did not try in between");
    }
}
