//! P10 (authorized): nothing is changed, shown or delivered without a permission, and nothing is denied with one.
//!
//! A call is judged in the states in which the gate has decided about its connection. [`gate`](super::gate) verifies the
//! decisions themselves. A denial must also reflect every change that was applied before the call started.

use std::ops::RangeInclusive;
use std::time::Duration;

use restante_broker::Ruling;
use restante_model::{Model, Need, needs};
use restante_proto::request::command::{Command, encode_content};
use restante_proto::security::auth::{Actor, Credentials};
use restante_proto::security::permission::{Action as Permitted, Kind};
use restante_proto::{ErrorCode, Timestamp};

use super::logins::log_in;
use crate::checkers::audit::{Audit, Checked, Moment, Record, ensure};
use crate::checkers::messages::sends::{Outgoing, outgoing, sender_of};
use crate::guarantee::Guarantee;
use crate::history::{Action, CallId, Decided, DeliveryId, Reply, Source, brief};
use crate::plan::{EPOCH_MS, Protocol};

/// How long a connection may outlast its credential.
pub(in crate::checkers) const REVOCATION_TIME: Duration = Duration::from_secs(1);

/// Checks that a call that succeeded was permitted. Sends and settlements are checked by their commands.
pub(in crate::checkers) fn check_success(audit: &Audit<'_>, record: &Record<'_>) -> Checked {
    match (record.action, record.outcome) {
        (_, None | Some(Err(_) | Ok(Reply::Unconfirmed))) => return Ok(()),
        (Action::Send { .. } | Action::Request { .. } | Action::Settle { .. } | Action::Close(..), _) => return Ok(()),
        // The client library asks nothing until the application waits for a change.
        (Action::Consume(Source::Presence), _) => return Ok(()),
        // A long poll ends with its login or its permission.
        (Action::Query { .. }, _) if !audit.is_disturbed(record, record.start.at, record.end.at) => {
            let since =
                audit.moment(record.end.at.saturating_sub(REVOCATION_TIME + audit.round_trip)).max(record.start);
            check_permitted(audit, record, since.everywhere..=record.end.known, since.at)?;
        }
        _ => {}
    }
    check_admitted(audit, record, &needs_of(audit, record), record.end.at)
}

/// Whether a gate has admitted a request of a connection between two times, in a state in which it has the `needs`.
pub(in crate::checkers) fn is_admitted(
    audit: &Audit<'_>,
    connection: CallId,
    needs: &[Need],
    from: Duration,
    to: Duration,
) -> bool {
    audit.decisions(connection, from, to).any(|Decided { decision, .. }| {
        let first = audit.position_of(decision.index);
        let actor = decision.actor();
        let last = match decision.ruling {
            Ruling::Login { refusal: None, .. } if needs.is_empty() => first,
            Ruling::Admitted => first,
            // The id was issued in a later state, and only to a user with the permission.
            Ruling::Deferred => audit.state_at(to).max(first),
            _ => return false,
        };
        audit.states(first..=last).any(|state| state.authorize_in(&actor, decision.session.as_deref(), needs).is_ok())
    })
}

/// Checks that a gate has admitted the call of `record`, which has these `needs`, by a time.
pub(in crate::checkers) fn check_admitted(
    audit: &Audit<'_>,
    record: &Record<'_>,
    needs: &[Need],
    by: Duration,
) -> Checked {
    ensure(is_admitted(audit, record.connection, needs, record.start.at, by), || {
        let violation = record.violation(Guarantee::Authorized, "a call was served without a decision that permits it");
        violation.at(by).answers(format!("it needs {}", brief(&needs)), "permitted")
    })
}

/// Checks that a consumer or a long poll may go on: in one of some states, it is permitted at the time `at`.
pub(in crate::checkers) fn check_permitted(
    audit: &Audit<'_>,
    record: &Record<'_>,
    states: RangeInclusive<usize>,
    at: Duration,
) -> Checked {
    let now = Timestamp(utc(at.saturating_sub(REVOCATION_TIME)).saturating_sub(audit.clock_error_ms));
    let needs = needs_of(audit, record);
    let judge = |state: &Model| state.authorize(&log_in(record.connect, state, now)?, &needs);
    let last = *states.end();
    ensure(audit.states(states).any(|state| judge(state).is_ok()), || {
        let violation =
            record.violation(Guarantee::Authorized, "a user was served without a valid login and every permission");
        violation.at(audit.time_of(last).max(at)).answers(brief(&judge(audit.state(last))), "permitted")
    })
}

pub(in crate::checkers) fn utc(at: Duration) -> u64 {
    EPOCH_MS + at.as_millis() as u64
}

/// All that a call needs.
pub(in crate::checkers) fn needs_of(audit: &Audit<'_>, record: &Record<'_>) -> Vec<Need> {
    let on = |action, kind, name: &str| vec![Need::On(action, kind, name.to_owned())];
    let mut all = match record.action {
        Action::Operate(operation) => needs::operation(operation),
        Action::Query { query, .. } => needs::query(query),
        Action::SetPassword { user, .. } | Action::CreateToken { user, .. } => match record.connect.credentials {
            Some(Credentials::Password { .. }) => vec![Need::User(user.clone())],
            _ => vec![Need::Admin],
        },
        Action::Status => vec![Need::MonitorCluster],
        Action::Backup => vec![Need::ClusterAdmin],
        Action::OpenProducer(name) => vec![Need::Sender(name.to_string())],
        Action::Consume(Source::Inbox { client, .. }) => on(Permitted::Consume, Kind::Client, client),
        Action::Consume(Source::Queue { queue, .. }) => on(Permitted::Consume, Kind::Queue, queue),
        Action::Consume(Source::Topic { topic, .. }) => on(Permitted::Subscribe, Kind::Topic, topic),
        Action::Settle { delivery: DeliveryId::Lease(id, _), .. } => vec![Need::Consumer(*id)],
        Action::Settle { consumer, .. } => needs_of(audit, audit.call(*consumer)),
        Action::Forge(payload) => {
            Command::decode(payload).map_or(vec![Need::Server], |(command, content)| needs::command(&command, &content))
        }
        Action::Connect(_) | Action::Consume(Source::Presence) | Action::Close(..) => vec![],
        Action::Send { .. } | Action::Request { .. } | Action::Subscribe(..) | Action::Unsubscribe(_) => vec![],
    };
    all.extend(sender_of(audit, record).map(|name| Need::Sender(name.to_string())));
    all.extend(outgoing(record).iter().flat_map(needs_of_message));
    all
}

pub(in crate::checkers) fn needs_of_message((to, message): &Outgoing<'_>) -> Vec<Need> {
    needs::message(&to.target(), &encode_content(&message.headers, &[]))
}

/// Whether a gate has denied a request of a connection between two moments, in a state that lacks one of the `needs` and is
/// no older than `from`.
pub(in crate::checkers) fn is_denied(
    audit: &Audit<'_>,
    connection: CallId,
    needs: &[Need],
    from: Moment,
    to: Duration,
) -> bool {
    // Calls that wait for the same producer all get the denial of its open request, even an earlier one. That is correct if the
    // permission was still missing when the call began.
    audit.decisions(connection, from.at.saturating_sub(audit.round_trip), to).any(|Decided { decision, .. }| {
        let state = audit.position_of(decision.index);
        let lacks =
            |state| audit.state(state).authorize_in(&decision.actor(), decision.session.as_deref(), needs).is_err();
        decision.ruling == Ruling::Denied && lacks(state) && lacks(state.max(from.applied))
    })
}

/// The errors with which gates have refused or ended a login of a connection between two times.
pub(in crate::checkers) fn login_rejections<'a>(
    audit: &Audit<'a>,
    connection: CallId,
    from: Duration,
    to: Duration,
) -> impl Iterator<Item = &'a ErrorCode> {
    audit.decisions(connection, from, to).filter_map(|it| match &it.decision.ruling {
        Ruling::Login { refusal: Some(error), .. } | Ruling::Revoked { reason: error, .. } => Some(error),
        _ => None,
    })
}

/// Whether the credential of `record` is certainly invalid in `state` at the time `at`.
pub(in crate::checkers) fn is_logged_out(audit: &Audit<'_>, record: &Record<'_>, state: &Model, at: Duration) -> bool {
    log_in(record.connect, state, Timestamp(utc(at).saturating_sub(audit.clock_error_ms))).is_err()
}

/// Whether a server has ended the connection of `record` between two moments, for its login or a lost permission.
pub(in crate::checkers) fn is_revoked(audit: &Audit<'_>, record: &Record<'_>, from: Moment, to: Moment) -> bool {
    login_rejections(audit, record.connection, from.at.saturating_sub(REVOCATION_TIME + audit.round_trip), to.at)
        .next()
        .is_some()
}

/// The last time between two others at which a quota of its namespace has held back, refused or evicted a connection.
pub(in crate::checkers) fn last_throttled(
    audit: &Audit<'_>,
    connection: CallId,
    from: Duration,
    to: Duration,
) -> Option<Duration> {
    let is_throttle = |it: &&Decided| {
        it.connection != Some(connection)
            || matches!(it.decision.ruling, Ruling::Rate { admitted: 0, .. } | Ruling::TooManyConnections(_))
    };
    audit.decisions(connection, from.saturating_sub(audit.round_trip), to).rfind(is_throttle).map(|it| it.at)
}

/// For each socket that another user of the namespace of `actor` may have opened by a time, that user. A user shares the
/// namespace's quotas with these.
pub(in crate::checkers) fn rivals(audit: &Audit<'_>, actor: &Actor, by: Duration) -> Vec<Actor> {
    let sockets = audit.calls().filter(|it| it.start.at <= by && (it.is_http() || it.id == it.connection));
    sockets.flat_map(|it| &it.actors).filter(|it| it.namespace == actor.namespace && *it != actor).cloned().collect()
}

/// Checks that a call and the later ones of its namespace stay within the quotas that all servers together allow.
pub(in crate::checkers) fn check_quotas(audit: &Audit<'_>, first: &Record<'_>) -> Checked {
    let state = audit.state(first.start.everywhere);
    let limits = first.actor(state).map(|it| state.namespaces[&it.namespace].quotas).unwrap_or_default();
    let Some(actor) = first.actors.first().filter(|_| limits != Default::default()) else { return Ok(()) };
    let servers = audit.state(first.start.applied).servers.members.count();
    let rivals = rivals(audit, actor, Duration::MAX);
    let users = 1 + rivals.iter().enumerate().filter(|(index, it)| !rivals[..*index].contains(it)).count() as u64;
    let mut messages = 0;
    let mut largest = 0;
    let mut open = Vec::new();
    let mut end = first.start;
    let is_neighbour = |it: &&Record<'_>| it.id >= first.id && it.namespace() == Some(actor.namespace);
    for record in audit.calls().filter(is_neighbour).filter(|it| matches!(it.outcome, Some(Ok(_)))) {
        end = end.max(record.end);
        if audit.is_disturbed(record, first.start.at, end.at)
            || audit.access_states(first.start.everywhere..=end.known).count() > 1
        {
            break;
        }
        if let (Action::Send { .. }, Some(Ok(Reply::Sent(outcomes)))) = (record.action, record.outcome) {
            let accepted = outcomes.iter().flatten().filter(|outcome| !outcome.is_rejection()).count();
            // Clearing a last value frees space, so it does not count.
            let clears = outgoing(record)
                .iter()
                .filter(|(_, it)| it.options.last_value == Some(restante_proto::messaging::sharing::LastValue::Clear))
                .count();
            // Nor does a forbidden publish, which MQTT 3 acks if denials are silent.
            let is_silent =
                record.protocol() == Protocol::Mqtt3 && record.actors.iter().any(|it| state.silences_denials(it));
            let is_dropped = |it: &&Outgoing<'_>| {
                is_silent && is_denied(audit, record.connection, &needs_of_message(it), record.start, record.end.at)
            };
            let dropped = outgoing(record).iter().filter(is_dropped).count();
            messages += accepted.saturating_sub(clears + dropped) as u64;
            largest = audit.log.longest_run.max(outcomes.len() as u64).max(largest);
        }
        // Only the client library is known to hold one socket for as long as its connection is open.
        let is_exempt = || record.actors.iter().any(|it| audit.state(end.known).meets(it, &Need::ClusterAdmin));
        open.extend(
            (record.id == record.connection && record.protocol() == Protocol::Library && !is_exempt())
                .then_some(record),
        );
        // The client library hides a revocation or an eviction from the application.
        let is_cut =
            |it| is_revoked(audit, it, it.start, end) || last_throttled(audit, it.id, it.end.at, end.at).is_some();
        open.retain(|it| it.released > end && !is_cut(it));
        // A full bucket has the messages of one second. Each user can owe a run, and half a second's worth if it has a rival.
        let debt =
            |rate: u64| users.saturating_mul(largest.saturating_add(if users > 1 { rate.div_ceil(2) } else { 0 }));
        let seconds = 1.0 + end.at.saturating_sub(first.start.at).as_secs_f64();
        let exceeds = |used: u64, limit: Option<u64>| limit.is_some_and(|limit| used > limit.saturating_mul(servers));
        let allowed =
            limits.messages_per_second.map(|rate| ((rate as f64 * seconds).ceil() as u64).saturating_add(debt(rate)));
        ensure(!exceeds(messages, allowed) && !exceeds(open.len() as u64, limits.connections), || {
            let used = format!("{messages} messages and {} connections since {}", open.len(), first.id);
            record.violation(Guarantee::Bounded, "a namespace exceeds its quota").answers(brief(&limits), used)
        })?;
    }
    Ok(())
}
