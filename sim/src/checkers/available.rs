//! P6 (available): while a client can reach a connected majority, no operation takes longer than the plan allows.
//!
//! After the faults, each new send must be accepted within the plan's service bound and delivered within the same bound
//! again. During the faults, no operation may be pending for longer than the plan's wait limit within one quiet period
//! ([`Plan::quiet_times`]). For client library calls, a quiet period that lasts until the faults end extends to the end
//! of the run.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::Duration;

use restante_runtime::Event;

use crate::history::{Entry, Exchange, History, Observation, Process, SendKey};
use crate::observed::Observed;
use crate::plan::Plan;
use crate::scenario::Stage;

/// The end time of a wait that never finished.
const NEVER: Duration = Duration::MAX;

/// How late a delayed message may arrive when there are no faults.
const MAX_DELAY_OVERSHOOT: Duration = Duration::from_secs(1);

/// One-way trips that a consumer may need per message. The slowest polls and acks each one over HTTP, via a follower.
const TRIPS_PER_MESSAGE: u32 = 16;

/// An operation that a client waited for.
struct Wait<'a> {
    process: &'a Process,
    what: String,
    from: Duration,
    to: Duration,
    send: Option<&'a SendKey>,
    /// The recipient, if this is a send.
    inbox: Option<&'a str>,
    /// When the message was first delivered, if this is a send.
    arrived: Option<Duration>,
    accepted: bool,
    /// The recipient's inbox may drop the message before it is consumed.
    may_be_dropped: bool,
    /// This is a client library call, which must finish under any fault.
    is_client_call: bool,
}

pub(crate) fn check(history: &History, plan: &Plan) -> Vec<String> {
    let end = history.entries.last().map_or(Duration::ZERO, |entry| entry.at);
    let waits = waits(history);
    let mut violations = late_in_service(history, plan, &waits, end);
    violations.extend(overdue(history, plan));
    let mut quiet: BTreeMap<&str, Vec<Range<Duration>>> = BTreeMap::new();
    let (timeout, faults_end): (Duration, Duration) = (plan.stall_timeout.into(), plan.duration.into());
    let bootstrapped = bootstrap_time(history, plan);
    for wait in &waits {
        let client = wait.process.client.as_str();
        let times = quiet.entry(client).or_insert_with(|| plan.healthy_periods(client));
        let longest = times.iter().map(|time| {
            let until = if wait.is_client_call && time.end == faults_end { end } else { time.end.min(end) };
            wait.to.min(until).saturating_sub(wait.from.max(time.start).max(bootstrapped))
        });
        if let Some(waited) = longest.max().filter(|waited| *waited > timeout) {
            violations.push(format!(
                "{} waited for {} from {:.3} s on, {:.3} s of it while a quorum was reachable; the \
                     limit is {}",
                wait.process,
                wait.what,
                wait.from.as_secs_f64(),
                waited.as_secs_f64(),
                plan.stall_timeout
            ));
        }
    }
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

/// Returns the time from which a majority must suffice. Bootstrap needs all initial servers, so an early fault may
/// delay it.
fn bootstrap_time(history: &History, plan: &Plan) -> Duration {
    let answered = history.entries.iter().find(|entry| matches!(entry.observation, Observation::Registered { .. }));
    let bootstrapped = answered.map_or(Duration::ZERO, |entry| entry.at);
    let held_up = plan.faults.iter().any(|interval| Duration::from(interval.at) < bootstrapped);
    if held_up { bootstrapped } else { Duration::ZERO }
}

/// Finds sends in a service stage that were accepted or delivered too late.
fn late_in_service(history: &History, plan: &Plan, waits: &[Wait<'_>], end: Duration) -> Vec<String> {
    let service: Duration = plan.service_timeout.into();
    let mut violations = Vec::new();
    for (n, (from, stage)) in history.stages.iter().enumerate().filter(|(_, (_, stage))| stage.is_service()) {
        let until = history.stages.get(n + 1).map_or(NEVER, |(at, _)| *at);
        let fresh = waits.iter().filter(|wait| (*from..until).contains(&wait.from));
        for (wait, send) in fresh.filter_map(|wait| Some((wait, wait.send?))) {
            let stage = match stage {
                Stage::CoreService => "after the core had healed",
                _ => "after all faults had ended",
            };
            let waited = wait.to.min(end).saturating_sub(wait.from);
            if waited > service {
                let waited = waited.as_secs_f64();
                violations.push(format!("{send} was sent {stage} and had no response for {waited:.3} s"));
                continue;
            }
            let arrived = wait.arrived.unwrap_or(NEVER).min(end).saturating_sub(wait.to);
            if wait.accepted
                && !wait.may_be_dropped
                && arrived > service
                && arrived > service + backlog_time(history, plan, wait.inbox, wait.to..wait.arrived.unwrap_or(NEVER))
            {
                let arrived = arrived.as_secs_f64();
                violations.push(format!("{send} was sent {stage} and was not delivered for {arrived:.3} s"));
            }
        }
    }
    violations
}

/// Returns the network time allowed for the messages that were delivered from an inbox while another was `waiting`. The
/// consumer sets the pace of these, so a backlog from the faults may outlast the service bound.
fn backlog_time(history: &History, plan: &Plan, of: Option<&str>, waiting: Range<Duration>) -> Duration {
    let mut ahead = BTreeSet::new();
    for entry in history.entries.iter().filter(|entry| waiting.contains(&entry.at)) {
        if let Observation::Delivered { inbox, offset, .. } = &entry.observation
            && of == Some(inbox.as_str())
        {
            ahead.insert(*offset);
        }
    }
    Duration::from(*plan.latency.end()) * TRIPS_PER_MESSAGE * ahead.len() as u32
}

/// Finds delayed messages in the calm stage that arrived too late. There is no other traffic then, so the cluster's
/// timer has to fire by itself.
fn overdue(history: &History, plan: &Plan) -> Vec<String> {
    // Slow links, high latency and lazy consumers delay deliveries legitimately, so they get the looser bound.
    let is_slow = plan.mix.peer_bandwidth.min(plan.mix.client_bandwidth) < u64::MAX
        || plan.latency.end().0 >= 50
        || plan.mix.lazy_ack > 0;
    let bound = if is_slow { plan.service_timeout.into() } else { MAX_DELAY_OVERSHOOT };
    // Drift leaves wall clocks wrong after it ends, which moves a scheduled instant.
    let bound = bound + Duration::from_millis(super::tolerance::lasting_error_ms(plan));
    let Some((calm, _)) = history.stages.iter().find(|(_, stage)| *stage == Stage::Service) else { return Vec::new() };
    let mut due: BTreeMap<&SendKey, Duration> = BTreeMap::new();
    let mut violations = Vec::new();
    for Entry { at, observation: what, .. } in &history.entries {
        match what {
            Observation::Scheduled { send, after, .. } if at >= calm => {
                due.insert(send, *at + Duration::from_millis(*after));
            }
            Observation::Delivered { send: Some(send), inbox, .. } => {
                let late = due.remove(send).map_or(Duration::ZERO, |due| at.saturating_sub(due));
                if late > bound && late > bound + backlog_time(history, plan, Some(inbox), *at - late..*at) {
                    let late = late.as_secs_f64();
                    violations.push(format!("the delayed message {send} arrived {late:.3} s after it was due"));
                }
            }
            _ => {}
        }
    }
    violations
}

fn waits(history: &History) -> Vec<Wait<'_>> {
    let dropping = history.lossy_inboxes();
    let mut waits: Vec<Wait<'_>> = Vec::new();
    let mut open: BTreeMap<(&Process, String), usize> = BTreeMap::new();
    let mut sends: BTreeMap<&SendKey, usize> = BTreeMap::new();
    for Entry { at, process, observation: what } in &history.entries {
        let key = match what {
            Observation::Invoked { send, .. } | Observation::Accepted { send, .. } => format!("the outcome of {send}"),
            Observation::Rejected { send, .. } | Observation::Unknown { send } => format!("the outcome of {send}"),
            Observation::Exchange(
                Exchange::Replying { reply, .. }
                | Exchange::ReplyAccepted { reply }
                | Exchange::ReplyRejected { reply, .. }
                | Exchange::ReplyUnknown { reply },
            ) => format!("the outcome of {reply}"),
            Observation::Registering { name, request } | Observation::Registered { name, request, .. } => {
                format!("the registration of {name} (request {request})")
            }
            Observation::Attaching { session, inbox, .. }
            | Observation::Attached { session, inbox, .. }
            | Observation::Ended { session, inbox } => format!("attachment {session} to {inbox}"),
            Observation::CallStarted { request, .. } | Observation::CallFinished { request } => {
                format!("a response (request {request})")
            }
            Observation::Delivered { send: Some(send), .. } => {
                if let Some(wait) = sends.get(send) {
                    waits[*wait].arrived.get_or_insert(*at);
                }
                continue;
            }
            Observation::Died => {
                let mine: Vec<_> = open.keys().filter(|(owner, _)| *owner == process).cloned().collect();
                mine.into_iter().filter_map(|key| open.remove(&key)).for_each(|wait| waits[wait].to = *at);
                continue;
            }
            _ => continue,
        };
        let send = match what {
            Observation::Invoked { send, .. } => Some(send),
            // A retry continues the wait of the first attempt.
            Observation::Registering { .. } if open.contains_key(&(process, key.clone())) => continue,
            Observation::Registering { .. }
            | Observation::Attaching { .. }
            | Observation::CallStarted { .. }
            | Observation::Exchange(Exchange::Replying { .. }) => None,
            _ => {
                if let Some(wait) = open.remove(&(process, key)) {
                    waits[wait].to = *at;
                    waits[wait].accepted = matches!(what, Observation::Accepted { .. });
                }
                continue;
            }
        };
        let inbox = if let Observation::Invoked { to, .. } = what { Some(to.as_str()) } else { None };
        let may_be_dropped = inbox.is_some_and(|inbox| dropping.contains(inbox));
        let is_client_call = matches!(what, Observation::CallStarted { .. });
        let named = match what {
            Observation::CallStarted { what, .. } => format!("{key} while {what}"),
            _ => key.clone(),
        };
        let (arrived, accepted) = (None, false);
        let wait = Wait {
            process,
            what: named,
            from: *at,
            to: NEVER,
            send,
            inbox,
            arrived,
            accepted,
            may_be_dropped,
            is_client_call,
        };
        if let Some(send) = send {
            sends.insert(send, waits.len());
        }
        open.insert((process, key), waits.len());
        waits.push(wait);
    }
    waits
}

#[cfg(test)]
mod tests {
    use super::super::fixtures::*;
    use super::*;
    use crate::history::ClientChange;

    /// Checks a history of `(second, record)` pairs, with a service bound of 5 s and a wait limit of 8 s.
    fn check(plan: &str, stages: &[(u64, Stage)], ops: Vec<(u64, Observation)>) -> Vec<String> {
        let (times, ops): (Vec<u64>, Vec<Observation>) = ops.into_iter().unzip();
        let mut history = complete(ops);
        history.entries.iter_mut().zip(times).for_each(|(entry, at)| entry.at = Duration::from_secs(at));
        history.stages = stages.iter().map(|(at, stage)| (Duration::from_secs(*at), *stage)).collect();
        let plan = format!("duration 30s\nclients 2\nservice-timeout 5s\nstall-timeout 8s\n{plan}");
        super::check(&history, &plan.parse().unwrap())
    }

    #[test]
    fn sends_after_faults_are_accepted_and_delivered_in_time() {
        let stages = [(30, Stage::Heal), (40, Stage::Service), (60, Stage::Stop)];
        let service = |accepted_at, delivered_at| {
            let ops = vec![(41, invoked(1)), (accepted_at, accepted(1, 1)), (delivered_at, delivered(1, 1, 1))];
            check("", &stages, ops)
        };
        assert!(service(46, 51).is_empty());
        assert!(service(47, 51)[0].contains("no response for 6.000 s"));
        assert!(service(42, 48)[0].contains("was not delivered for 6.000 s"));
        let drops = ClientChange::SetInbox { drop_oldest: true, retain: 0 };
        let drops = Observation::Updating { name: "client2".into(), request: 1, change: drops };
        let dropped = vec![(1, drops), (41, invoked(1)), (42, accepted(1, 1)), (59, registered())];
        assert!(check("", &stages, dropped).is_empty());
        // A rejected send needs no delivery, and the run may end before a send's deadline.
        let rejected = Observation::Rejected { send: key(1), reason: crate::history::RejectReason::InboxFull };
        assert!(check("", &stages, vec![(41, invoked(1)), (42, rejected), (59, registered())]).is_empty());
        assert!(check("", &stages, vec![(58, invoked(1)), (61, registered())]).is_empty());
        assert_eq!(check("", &stages, vec![(41, invoked(1)), (59, registered())]).len(), 1);
    }

    #[test]
    fn backlog_extends_the_time_for_a_delivery() {
        let stages = [(30, Stage::Heal), (40, Stage::Service), (60, Stage::Stop)];
        let behind = |offsets: [u64; 2]| {
            let mut ops = vec![(41, invoked(3)), (42, accepted(3, 3))];
            ops.extend(offsets.map(|offset| (44, delivered(1, offset, offset))));
            ops.push((48, delivered(1, 3, 3)));
            check("latency 50ms..50ms", &stages, ops)
        };
        assert!(behind([1, 2]).is_empty());
        assert_eq!(behind([1, 1]).len(), 1, "a redelivery is not progress");
    }

    #[test]
    fn delayed_messages_arrive_on_time_without_faults() {
        let stages = [(30, Stage::Heal), (40, Stage::Service), (60, Stage::Stop)];
        let scheduled = |at, came| {
            let scheduled = Observation::Scheduled { send: key(1), due: 7, after: 2000 };
            check("", &stages, vec![(at, scheduled), (came, delivered(1, 1, 1))])
        };
        assert!(scheduled(41, 44).is_empty());
        assert!(scheduled(41, 45)[0].contains("arrived 2.000 s after it was due"));
        let behind = vec![
            (41, Observation::Scheduled { send: key(2), due: 7, after: 2000 }),
            (43, delivered(1, 1, 1)),
            (44, delivered(1, 2, 3)),
            (45, delivered(1, 3, 2)),
        ];
        assert!(check("latency 40ms..40ms", &stages, behind).is_empty(), "its consumer has a backlog");
        assert!(scheduled(31, 45).is_empty(), "it may have become due while the cluster was healing");
    }

    #[test]
    fn waits_are_bounded_while_a_quorum_is_reachable() {
        let ops = |to| vec![(0, registered()), (1, invoked(1)), (to, accepted(1, 1)), (29, registered())];
        let waits = |plan: &str, to| check(plan, &[], ops(to));
        assert!(waits("", 9).is_empty());
        assert!(waits("", 10)[0].contains("9.000 s of it while a quorum was reachable"));
        assert!(waits("at 5s for 1s power-cut", 13).is_empty());
        assert_eq!(waits("at 5s for 1s power-cut", 15).len(), 1);
        assert!(waits("at 5s for 30s pause client1", 29).is_empty());
        // Before bootstrap, the loss of any server excuses a wait.
        let late = vec![(1, invoked(1)), (12, registered()), (13, accepted(1, 1)), (29, registered())];
        assert!(check("at 2s for 9s crash a", &[], late.clone()).is_empty());
        assert_eq!(check("", &[], late).len(), 1);
        // A wait ends when its client dies or the run ends.
        assert!(check("", &[], vec![(1, attaching(1)), (8, Observation::Died), (29, registered())]).is_empty());
        assert_eq!(check("", &[], vec![(1, attaching(1)), (29, registered())]).len(), 1);
        assert!(check("", &[], vec![(1, attaching(1)), (8, registered())]).is_empty());
    }

    #[test]
    fn client_calls_finish_in_time() {
        let waits = |to| {
            let ops = vec![
                (0, registered()),
                (1, Observation::CallStarted { request: 1, what: "detaching" }),
                (to, Observation::CallFinished { request: 1 }),
                (29, registered()),
            ];
            check("", &[], ops)
        };
        assert!(waits(9).is_empty());
        assert!(waits(10)[0].contains("while detaching"));
    }

    #[test]
    fn last_quiet_period_extends_to_the_end_for_client_calls() {
        let stages = [(30, Stage::Heal), (45, Stage::Service), (60, Stage::Stop)];
        let waits = |faults: &str, to| {
            let request = [
                (0, registered()),
                (26, Observation::CallStarted { request: 1, what: "detaching" }),
                (to, Observation::CallFinished { request: 1 }),
                (59, registered()),
            ];
            check(faults, &stages, request.to_vec())
        };
        assert!(waits("", 34).is_empty());
        assert!(waits("", 35)[0].contains("9.000 s of it"));
        assert_eq!(waits("at 28s for 10s crash a", 35).len(), 1, "two of three are left");
        assert!(
            waits("at 28s for 10s power-cut", 44).is_empty(),
            "the plan does not determine when the cluster recovers"
        );
        // After the faults, sends are bounded by the service stages instead.
        let send = vec![(0, registered()), (26, invoked(1)), (44, accepted(1, 1)), (44, delivered(1, 1, 1))];
        assert!(check("", &stages, send).is_empty());
    }

    #[test]
    fn only_a_slow_disk_may_be_reported_as_stalled() {
        let accepts =
            |stalled, slow_disk| read(&Observed { slow_disk, ..observed(Event::DiskStall { stalled }) }).is_ok();
        assert!(accepts(true, true) && accepts(false, false));
        assert!(!accepts(true, false));
    }

    #[test]
    fn concurrent_registrations_are_tracked_separately() {
        let name = || "client2".to_owned();
        let asks = |request| Observation::Registering { name: name(), request };
        let has = |request| Observation::Registered { name: name(), request, registration: 1 };
        let both = |first, second| check("", &[], vec![(1, asks(1)), (2, asks(2)), (first, has(1)), (second, has(2))]);
        assert!(both(3, 4).is_empty());
        assert!(both(3, 12)[0].contains("from 2.000 s on, 10.000 s of it"));
        let one = check("", &[], vec![(1, asks(1)), (2, asks(2)), (3, has(2)), (29, has(3))]);
        assert!(one.len() == 1 && one[0].contains("from 1.000 s on, 28.000 s of it"), "{one:?}");
        // A retried registration waits from the first attempt until the response.
        assert!(check("", &[], vec![(1, asks(1)), (6, asks(1)), (8, has(1)), (29, has(2))]).is_empty());
        assert_eq!(check("", &[], vec![(1, asks(1)), (6, asks(1)), (12, has(1))]).len(), 1);
    }
}
