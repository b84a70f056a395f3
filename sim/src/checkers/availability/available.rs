//! P6 (available): while a client must make progress, nothing keeps it waiting for longer than the liveness bound.
//!
//! That holds for its calls and for what its consumers are owed. Calls that end without an answer and follow each other
//! closely are one wait. Time that a call asks to wait, or that a quota imposes, does not count. On slow
//! links, and from a majority that is slow or lossy, a client that waits only needs some answer or message within each bound.

use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use restante_model::Response;
use restante_proto::queue::LeaseStatus;
use restante_runtime::Event;

use crate::checkers::audit::{Audit, Record};
use crate::checkers::calls::links::{at_tag, commands_of};
use crate::checkers::messages::deliveries;
use crate::checkers::mqtt;
use crate::checkers::security::authorized::last_throttled;
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Action, ActionKind, DeliveryId, Pace, Reply, Settle, is_answer};
use crate::observed::Observed;
use crate::plan::Protocol;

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
}

/// Returns the waits that exceeded the bound, in the order in which they did.
pub(crate) fn check(audit: &Audit<'_>) -> Vec<Violation> {
    let waits = calls(audit).into_iter().chain(deliveries::waits(audit)).chain(mqtt::waits(audit));
    let mut violations: Vec<_> = waits.filter_map(|wait| overrun(audit, wait)).collect();
    violations.sort_by_key(|violation| violation.at);
    violations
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

fn overrun(audit: &Audit<'_>, Wait { client, what, during, subjects }: Wait) -> Option<Violation> {
    let periods = |pace| audit.history.health.required(&client, pace).into_iter().map(move |period| (pace, period));
    periods(Pace::Fast).chain(periods(Pace::Slow)).find_map(|(pace, period)| {
        let overlap = period.start.max(during.start)..period.end.min(during.end);
        let (bound, majority) = match pace {
            Pace::Fast => (audit.plan.liveness_bound(), "a healthy"),
            Pace::Slow => (audit.plan.slow_progress_bound(), "a slow"),
        };
        let is_long = |part: &Range<Duration>| part.end.saturating_sub(part.start) > bound;
        let timed = Some(overlap).filter(is_long).map(|overlap| match pace {
            Pace::Fast => audit.timed_part(&client, overlap),
            Pace::Slow => audit.stall(&client, overlap),
        });
        let Range { start, end } = timed.filter(is_long)?;
        let text = format!(
            "a client waited too long for {what}: {client} could reach {majority} majority from {start:.3?} to {end:.3?}, and \
             the bound is {bound:.3?}"
        );
        Some(Violation { subjects: subjects.clone(), ..Violation::new(Guarantee::Available, text).at(start + bound) })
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
        if let Some(earlier) = unanswered.remove(&key).filter(|earlier| start <= earlier.end + RETRY_GAP) {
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
        let throttled = last_throttled(audit, record.connection, record.start.at, record.end.at);
        let during = start.max(throttled.unwrap_or_default()).max(backpressured_until(audit, record));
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
        waits.push(Wait {
            client: record.process.client.clone(),
            what,
            during,
            subjects: vec![Subject::Call(record.id.0)],
        });
    }
    waits
}

/// A call with more messages than a producer may have in flight needs a round trip for each window, which is time that a quota
/// imposes. Returns when the log has last made room for one of them, after `since`.
fn last_window_opened(audit: &Audit<'_>, record: &Record<'_>, since: Duration) -> Option<Duration> {
    let Action::Send { messages, .. } = record.action else { return None };
    let window = audit.state(record.start.applied).quotas.producer_max_in_flight as usize;
    let held_back = messages.len().checked_sub(window)?;
    let own = Vec::from_iter(commands_of(audit, audit.call(record.handle())).filter_map(|it| it.opened_producer()));
    let mut outcomes = Vec::new();
    for logged in audit.log.commands.iter().filter(|it| since < it.at && it.at <= record.end.at) {
        for event in &logged.step.events {
            if let restante_model::Event::Sent { producer, result: Ok(_), duplicate: false, .. } = event
                && own.contains(producer)
            {
                outcomes.push((*producer, logged.at));
            }
        }
    }
    // Producers that were opened together under one name cannot be told apart.
    own.iter().filter_map(|id| outcomes.iter().filter(|it| it.0 == *id).take(held_back).map(|it| it.1).max()).max()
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
    use crate::history::{Call, CallId, Connect, Entry, Failure, History, Observation, Process, Reply};
    use crate::plan::{Plan, Protocol};

    /// Whether connects pass that last from one second to another, of which only the last succeeds. The bound is 5.6 s.
    fn passes(required: &[(u64, u64)], attempts: &[(u64, u64)]) -> bool {
        passes_at(Pace::Fast, required, attempts)
    }

    fn passes_at(pace: Pace, required: &[(u64, u64)], attempts: &[(u64, u64)]) -> bool {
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
        check(&Audit::new(&history, &Plan::default())).is_empty()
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
