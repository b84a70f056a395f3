//! P10 (authorized): nothing is changed, shown or delivered without a permission, and nothing is denied with one.
//!
//! A server judges a call by a state that is no older than what every server had applied when the call started. Only
//! what none of those states explains is a violation. A denial must also reflect every change that was applied before
//! the call started, however far its server lags.

use std::ops::RangeInclusive;
use std::time::Duration;

use restante_model::{Cause, Event, Model, Need, needs};
use restante_proto::access::{AccessChange, NamespaceQuotas, TokenKind};
use restante_proto::auth::{Actor, Credentials, split_login_name};
use restante_proto::command::{Command, encode_content};
use restante_proto::operation::Operation;
use restante_proto::permission::{Action as Permitted, Kind};
use restante_proto::{ErrorCode, Timestamp};

use super::audit::{Audit, Checked, Moment, Record, ensure};
use super::logins::log_in;
use super::sends::{Outgoing, outgoing, sender_of};
use crate::guarantee::Guarantee;
use crate::history::{Action, DeliveryId, Reply, Source, brief};
use crate::plan::{EPOCH_MS, Protocol};

/// How long a connection may outlast its credential.
pub(super) const REVOCATION_TIME: Duration = Duration::from_secs(1);
/// This many refused connections stay well below the ten failures after which a server throttles a user.
const HARMLESS_REJECTIONS: usize = 3;
/// How often one server may count the same call against a quota, on average, because it is retried.
const ATTEMPTS: u64 = 2;

/// Checks that a call that succeeded was permitted. Sends and settlements are checked by their commands.
pub(super) fn check_success(audit: &Audit<'_>, record: &Record<'_>) -> Checked {
    let oldest = match (record.action, record.outcome) {
        (_, None | Some(Err(_) | Ok(Reply::Unconfirmed))) => return Ok(()),
        (Action::Send { .. } | Action::Request { .. } | Action::Settle { .. } | Action::Close(..), _) => return Ok(()),
        // The client library asks nothing until the application waits for a change.
        (Action::Consume(Source::Presence), _) => return Ok(()),
        // A restarted server shows its status to the users of its last checkpoint.
        (Action::Status | Action::Connect(_), _) if audit.is_disturbed(record, record.start.at, record.end.at) => 0,
        // A long poll ends with its login or its permission.
        (Action::Query { .. }, _) if !audit.is_disturbed(record, record.start.at, record.end.at) => {
            audit.moment(record.end.at.saturating_sub(REVOCATION_TIME + audit.round_trip)).max(record.start).everywhere
        }
        _ => record.start.everywhere,
    };
    check_permitted(audit, record, &needs_of(audit, record), oldest..=record.end.known, record.start.at)
}

/// Checks that in one of some states, the credential of `record` is valid at the time `at` and meets the `needs`.
pub(super) fn check_permitted(
    audit: &Audit<'_>,
    record: &Record<'_>,
    needs: &[Need],
    states: RangeInclusive<usize>,
    at: Duration,
) -> Checked {
    let now = Timestamp(utc(at.saturating_sub(REVOCATION_TIME)).saturating_sub(audit.clock_error_ms));
    let judge = |state: &Model| state.authorize(&log_in(record.connect, state, now)?, needs);
    let last = *states.end();
    ensure(audit.states(states).any(|state| judge(state).is_ok()), || {
        let violation =
            record.violation(Guarantee::Authorized, "a user was served without a valid login and every permission");
        violation.at(audit.time_of(last).max(at)).answers(brief(&judge(audit.state(last))), "permitted")
    })
}

pub(super) fn utc(at: Duration) -> u64 {
    EPOCH_MS + at.as_millis() as u64
}

/// All that a call needs.
pub(super) fn needs_of(audit: &Audit<'_>, record: &Record<'_>) -> Vec<Need> {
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

pub(super) fn needs_of_message((to, message): &Outgoing<'_>) -> Vec<Need> {
    needs::message(&to.target(), &encode_content(&message.headers, &[]))
}

/// Whether the user of `record` lacks one of the `needs` in one of some states.
pub(super) fn may_deny(audit: &Audit<'_>, record: &Record<'_>, needs: &[Need], states: RangeInclusive<usize>) -> bool {
    audit.states(states).any(|state| record.actor(state).is_some_and(|actor| state.authorize(actor, needs).is_err()))
}

/// Why a server may have refused the credential of `record` between two moments.
pub(super) fn login_errors(audit: &Audit<'_>, record: &Record<'_>, from: Moment, to: Moment) -> Vec<ErrorCode> {
    // A credential that expires in between gets one error before that, and another after it.
    let clocks = [utc(from.at).saturating_sub(audit.clock_error_ms), utc(to.at).saturating_add(audit.clock_error_ms)];
    audit
        .access_states(from.everywhere..=to.known)
        .flat_map(|state| clocks.into_iter().filter_map(|now| log_in(record.connect, state, Timestamp(now)).err()))
        .collect()
}

/// Whether the credential of `record` is certainly invalid in `state` at the time `at`.
pub(super) fn is_logged_out(audit: &Audit<'_>, record: &Record<'_>, state: &Model, at: Duration) -> bool {
    log_in(record.connect, state, Timestamp(utc(at).saturating_sub(audit.clock_error_ms))).is_err()
}

fn has_changed(
    audit: &Audit<'_>,
    record: &Record<'_>,
    from: Moment,
    to: Moment,
    differ: impl Fn(&Model, &Model, &Actor) -> bool,
) -> bool {
    let states = audit.access_states(from.everywhere..=to.known);
    states
        .clone()
        .zip(states.skip(1))
        .any(|(before, after)| record.actors.iter().any(|actor| differ(before, after, actor)))
}

/// Whether a login of `record` may have ended between two moments. Setting the same password again ends it too.
pub(super) fn may_be_logged_out(audit: &Audit<'_>, record: &Record<'_>, from: Moment, to: Moment) -> bool {
    let password = |state: &Model, actor: &Actor| {
        let subject = actor.subject.as_ref()?;
        Some(state.user(subject.namespace, &subject.name)?.password.as_ref()?.1)
    };
    let has_password = matches!(record.connect.credentials, Some(Credentials::Password { .. }));
    // An HTTP client may use a session or a ticket, which another call can revoke like any token.
    let revokes_session = |other: &Record<'_>| {
        let Action::Operate(Operation::Access(AccessChange::RevokeToken { token })) = other.action else {
            return false;
        };
        let revoked =
            audit.state(other.start.applied).tokens.get(token).filter(|it| !matches!(it.kind, TokenKind::Api { .. }));
        other.start < to
            && other.end.known >= from.everywhere
            && revoked.is_some_and(|it| record.actors.iter().any(|actor| actor.subject.as_ref() == Some(&it.subject)))
    };
    !login_errors(audit, record, from, to).is_empty()
        || (record.is_http() && audit.calls().any(revokes_session))
        || (has_password
            && has_changed(audit, record, from, to, |old, new, actor| password(old, actor) != password(new, actor)))
}

/// Whether a server may have ended a connection of `record` between two moments, for its login or a lost permission.
pub(super) fn may_be_revoked(audit: &Audit<'_>, record: &Record<'_>, from: Moment, to: Moment) -> bool {
    let from = audit
        .moment(from.at.saturating_sub(REVOCATION_TIME + audit.round_trip))
        .max(audit.call(record.connection).start);
    may_be_logged_out(audit, record, from, to)
        || has_changed(audit, record, from, to, |before, after, actor| after.has_lost_permission(before, actor))
}

/// The quotas that a server may have applied to `record` between two moments.
pub(super) fn quotas(audit: &Audit<'_>, record: &Record<'_>, from: Moment, to: Moment) -> Vec<NamespaceQuotas> {
    let of = |state: &Model| Some(state.namespaces[&record.actor(state)?.namespace].quotas);
    audit.access_states(from.everywhere..=to.known).map(|state| of(state).unwrap_or_default()).collect()
}

/// Whether a quota of its namespace may have held back the connection of `record` between two moments.
pub(super) fn is_throttled(audit: &Audit<'_>, record: &Record<'_>, from: Moment, to: Moment) -> bool {
    let from = audit.moment(from.at.saturating_sub(audit.round_trip));
    quotas(audit, record, from, to).iter().any(|quotas| may_be_reached(audit, quotas, to.at))
}

/// Whether all clients together may have reached a quota of connections or of messages per second by a time.
pub(super) fn may_be_reached(audit: &Audit<'_>, quotas: &NamespaceQuotas, by: Duration) -> bool {
    // A server may count the socket of a call until it notices that the client is gone.
    let started = || audit.calls().filter(|it| it.start.at <= by);
    let sockets = || started().filter(|it| it.is_http() || it.id == it.connection).count() as u64;
    let messages = || started().map(|it| outgoing(it).len() as u64).sum::<u64>();
    let may_reach = |limit: Option<u64>, used: &dyn Fn() -> u64| limit.is_some_and(|it| used() * ATTEMPTS >= it);
    may_reach(quotas.connections, &sockets) || may_reach(quotas.messages_per_second, &messages)
}

/// For each socket that another user of the namespace of `actor` may have opened by a time, that user. A user shares the
/// namespace's quotas with these.
pub(super) fn rivals(audit: &Audit<'_>, actor: &Actor, by: Duration) -> Vec<Actor> {
    let sockets = audit.calls().filter(|it| it.start.at <= by && (it.is_http() || it.id == it.connection));
    sockets.flat_map(|it| &it.actors).filter(|it| it.namespace == actor.namespace && *it != actor).cloned().collect()
}

/// The number of users that may owe messages to the rate quota of the namespace of `actor`.
fn count_users(audit: &Audit<'_>, actor: &Actor, by: Duration) -> u64 {
    let rivals = rivals(audit, actor, by);
    1 + rivals.iter().enumerate().filter(|(index, it)| !rivals[..*index].contains(it)).count() as u64
}

/// The most messages that `users` can owe together. Each can owe a run, and borrow half a second's worth if it has a rival.
fn debt_max(users: u64, rate: u64, run: u64) -> u64 {
    if users > 1 { users.saturating_mul(run.saturating_add(rate.div_ceil(2))) } else { run }
}

/// Whether the namespace of a call may have sent as many messages just before as it takes to empty a server's bucket.
pub(super) fn may_reach_rate(audit: &Audit<'_>, record: &Record<'_>) -> bool {
    let rates = quotas(audit, record, audit.moment(Duration::ZERO), record.end).into_iter();
    let Some(rate) = rates.filter_map(|quotas| quotas.messages_per_second).min() else { return false };
    // A run or a batch is admitted whole, and leaves a debt.
    let debt = audit.calls().map(|it| outgoing(it).len() as u64).fold(audit.log.longest_run, u64::max);
    let users = record.actors.iter().map(|actor| count_users(audit, actor, record.end.at)).max();
    let debt = debt_max(users.unwrap_or(1), rate, debt);
    let from = record.start.at.saturating_sub(Duration::from_secs(1 + debt.div_ceil(rate)));
    let is_neighbour = |actor: &Actor| record.actors.iter().any(|own| own.namespace == actor.namespace);
    let calls = audit.calls().filter(|it| it.id != record.id && it.start < record.end && it.end.at >= from);
    let asked: usize = calls.filter(|it| it.actors.iter().any(is_neighbour)).map(|it| outgoing(it).len()).sum();
    let entries = &audit.history.ledger[audit.state_at(from)..audit.state_at(record.end.at + audit.round_trip)];
    let steps = entries
        .iter()
        .flat_map(|entry| &entry.steps)
        .filter(|step| matches!(&step.cause, Cause::Command(it) if is_neighbour(&it.actor)));
    let logged = steps.flat_map(|step| &step.events).filter(|event| matches!(event, Event::Sent { .. })).count();
    (asked + logged) as u64 >= rate || audit.is_disturbed(record, from, record.end.at)
}

/// Whether enough password logins under the user name of `record` may have failed by `end` for a server to throttle it.
pub(super) fn has_failed_logins(audit: &Audit<'_>, record: &Record<'_>, end: Moment) -> bool {
    fn name<'a>(record: &Record<'a>) -> Option<(&'a str, &'a str)> {
        let Some(Credentials::Password { user, .. }) = &record.connect.credentials else { return None };
        Some(split_login_name(user))
    }
    let logins = audit.calls().filter(|it| it.id == it.connection && it.start < end && name(it) == name(record));
    let mut failed = logins.filter(|login| may_be_logged_out(audit, login, login.start, end)).enumerate();
    // Unless a connection is refused at once, it may log in any number of times.
    let may_repeat = |it: &Record<'_>| {
        !it.has_failed() || it.start.at + audit.round_trip < it.end.at || audit.is_disturbed(it, it.start.at, it.end.at)
    };
    name(record).is_some() && failed.any(|(earlier, login)| earlier >= HARMLESS_REJECTIONS || may_repeat(login))
}

/// Checks that a call and the later ones of its namespace stay within the quotas that all servers together allow.
pub(super) fn check_quotas(audit: &Audit<'_>, first: &Record<'_>) -> Checked {
    let limits = quotas(audit, first, first.start, first.start)[0];
    let Some(actor) = first.actors.first().filter(|_| limits != NamespaceQuotas::default()) else { return Ok(()) };
    let servers = audit.state(first.start.applied).servers.members.count();
    let users = count_users(audit, actor, Duration::MAX);
    let connections = Vec::from_iter(
        audit
            .calls()
            .filter(|it| it.id == it.connection && it.actors.iter().any(|other| other.namespace == actor.namespace)),
    );
    let (mut messages, mut largest, mut open, mut end) = (0, 0, Vec::new(), first.start);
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
                .filter(|(_, it)| it.options.last_value == Some(restante_proto::sharing::LastValue::Clear))
                .count();
            messages += accepted.saturating_sub(clears) as u64;
            largest = audit.log.longest_run.max(outcomes.len() as u64).max(largest);
        }
        // Only the client library is known to hold one socket for as long as its connection is open.
        let is_exempt = || record.actors.iter().any(|it| audit.state(end.known).meets(it, &Need::ClusterAdmin));
        open.extend(
            (record.id == record.connection && record.protocol() == Protocol::Library && !is_exempt())
                .then_some(record),
        );
        open.retain(|it| it.released > end && !may_be_revoked(audit, it, it.start, end));
        // Another user's connection may evict one, which the client library hides from the application.
        open.retain(|it| {
            !connections
                .iter()
                .any(|other| other.actors != it.actors && other.start <= end && other.released >= it.start)
        });
        // A full bucket has the messages of one second, and a run is admitted whole.
        let seconds = 1.0 + end.at.saturating_sub(first.start.at).as_secs_f64();
        let exceeds = |used: u64, limit: Option<u64>| limit.is_some_and(|limit| used > limit.saturating_mul(servers));
        let allowed = limits
            .messages_per_second
            .map(|rate| ((rate as f64 * seconds).ceil() as u64).saturating_add(debt_max(users, rate, largest)));
        ensure(!exceeds(messages, allowed) && !exceeds(open.len() as u64, limits.connections), || {
            let used = format!("{messages} messages and {} connections since {}", open.len(), first.id);
            record.violation(Guarantee::Bounded, "a namespace exceeds its quota").answers(brief(&limits), used)
        })?;
    }
    Ok(())
}
