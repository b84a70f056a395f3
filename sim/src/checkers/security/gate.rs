//! P7 and P10: each decision of a gate is the model's, in the state and at the time that the gate names.
//!
//! A run with a wrong decision fails here. So the other checkers can take a decision as the cause of a refusal, a wait or a
//! closed connection, and accept none of those without one.

use std::collections::BTreeMap;
use std::time::Duration;

use restante_broker::{Decision, Ruling, TokenUse};
use restante_model::{Model, Need};
use restante_proto::security::access::TokenKind;
use restante_proto::security::auth::{AuthFailure, TokenHash};
use restante_proto::{ErrorCode, NamespaceId};

use super::authorized::utc;
use super::logins::log_in_with;
use crate::checkers::audit::{Audit, Checked, ensure};
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Connect, Decided, brief};
use crate::plan::{Feature, Protocol};

/// For each server and namespace: the messages that its rate quota has left, and when that was by the server's clock.
type Buckets<'a> = BTreeMap<(&'a str, NamespaceId), (f64, u64)>;

pub(in crate::checkers) fn check(audit: &Audit<'_>) -> Checked {
    let mut buckets = Buckets::new();
    audit.history.decisions.iter().try_for_each(|decided| {
        let case = Case { audit, decided, state: audit.state(audit.position_of(decided.decision.index)) };
        case.verify(&mut buckets).map_err(|rule| {
            let violation = Violation::new(Guarantee::Authorized, format!("{rule}: {decided}")).at(decided.at);
            Violation { subjects: Vec::from_iter(decided.connection.map(|id| Subject::Call(id.0))), ..violation }
        })
    })
}

fn require(condition: bool, rule: &str) -> Result<(), String> {
    ensure(condition, || rule.to_owned())
}

#[derive(Clone, Copy)]
struct Case<'b, 'a> {
    audit: &'b Audit<'a>,
    decided: &'a Decided,
    state: &'b Model,
}

impl<'a> Case<'_, 'a> {
    fn verify(self, buckets: &mut Buckets<'a>) -> Result<(), String> {
        let Self { audit, decided, state } = self;
        let Decision { now, login, namespace, session, ruling, .. } = &decided.decision;
        let tolerance = audit.clock_error_ms.saturating_add(audit.round_trip.as_millis() as u64);
        // A server trusts its wall clock only as far as the log confirms it (P9), so its time lags with its log.
        let may_lag = decided.connection.is_none_or(|id| audit.is_disturbed(audit.call(id), decided.at, decided.at));
        let earliest = if may_lag { state.now.utc.0 } else { utc(decided.at) }.saturating_sub(tolerance);
        let is_timely = (earliest..=utc(decided.at).saturating_add(tolerance)).contains(&now.0);
        require(is_timely, "a gate goes by a wrong clock")?;
        let is_mqtt = decided.connection.is_none_or(|id| audit.call(id).connect.session.is_some());
        require(session.is_none() || is_mqtt, "a client has the permissions of a session without one")?;
        let standing = match login {
            Some(login) => state.act_as(login, *namespace, *now).map(drop),
            None => ensure(state.namespaces.contains_key(namespace), || AuthFailure::Revoked),
        };
        let quotas = state.namespaces.get(namespace).map(|it| it.quotas).unwrap_or_default();
        match ruling {
            Ruling::Login { token, since, refusal } => {
                self.verify_login(*token, *since, refusal.as_ref())?;
                decided.evicted.iter().try_for_each(|victim| self.verify_eviction(victim, quotas.connections))
            }
            Ruling::Admitted | Ruling::Deferred | Ruling::Denied => {
                require(standing.is_ok(), "a request was judged although its login had ended")
            }
            Ruling::Revoked { since, reason: ErrorCode::PermissionsChanged } => {
                let before = audit.state(audit.position_of(*since));
                require(
                    state.has_lost_permission(before, &decided.decision.actor(), session.as_deref()),
                    "a revocation has no cause",
                )
            }
            Ruling::Relayed(run) => {
                require(standing.is_ok(), "a publish was relayed although its login had ended")?;
                require(
                    state.relay_audience(*namespace, &run.topic).is_some(),
                    "a publish that must be stored was relayed",
                )
            }
            Ruling::Revoked { .. } => require(standing.is_err(), "a valid login was revoked"),
            &Ruling::Rate { limit, admitted } => {
                let rate = limit.max(1) as f64;
                let now = decided.local_ms;
                let (left, since) = buckets.entry((&decided.server, *namespace)).or_insert((rate, now));
                *left = rate.min(*left + rate * now.saturating_sub(*since) as f64 / 1000.0);
                // The server's clock is known to a tick.
                let is_used_up = *left < 1.0 + rate * 2.0 * audit.plan.tick.0 as f64 / 1000.0;
                *left -= admitted as f64;
                *since = now;
                require(quotas.messages_per_second == Some(limit), "a rate is not the namespace's")?;
                require(admitted > 0 || is_used_up, "messages were held back below their rate")
            }
            &Ruling::TooManyConnections(limit) => require(
                quotas.connections == Some(limit) && !self.is_exempt() && self.rivals().len() as u64 >= limit,
                "a connection was refused below its quota",
            ),
        }
    }

    fn verify_login(
        self,
        token: Option<(TokenHash, TokenUse)>,
        since: u64,
        refusal: Option<&ErrorCode>,
    ) -> Result<(), String> {
        let Self { audit, decided, state } = self;
        let Some(connect) = decided.connection.map(|id| audit.call(id).connect) else { return Ok(()) };
        // An AMQP client logs in once before it names its virtual host.
        let is_login = |it: &&Decided| matches!(it.decision.ruling, Ruling::Login { .. });
        let first = || audit.decisions(decided.connection?, Duration::ZERO, decided.at).find(is_login);
        let is_early = connect.protocol == Protocol::Amqp && first().is_some_and(|it| std::ptr::eq(it, decided));
        let connect = &Connect { namespace: connect.namespace.clone().filter(|_| !is_early), ..connect.clone() };
        let log_in = |state| log_in_with(connect, token.map(|it| it.0), state, decided.decision.now);
        let is_in_place = token.is_none_or(|(hash, place)| {
            state.tokens.get(&hash.id()).is_none_or(|it| match it.kind {
                TokenKind::Api { .. } => place == TokenUse::Api,
                TokenKind::Session(_) => place == TokenUse::Session,
                TokenKind::Ticket(_) => place == TokenUse::Ticket,
            })
        });
        let Some(refusal) = refusal else {
            let is_right = is_in_place && log_in(state) == Ok(decided.decision.actor());
            return ensure(is_right, || format!("a login was accepted, but the model says {}", brief(&log_in(state))));
        };
        // A server catches up before it refuses what may be new.
        let opened = audit.history.sockets[&decided.remote].opened;
        let first = audit.position_of(since).max(audit.history.ledger.partition_point(|entry| entry.at < opened));
        let mut current = audit.states(first..=audit.position_of(decided.decision.index));
        let is_right = match refusal {
            // The workload knows fewer passwords than a server lets it guess.
            ErrorCode::Unauthenticated(AuthFailure::Throttled { .. }) => false,
            ErrorCode::Unauthenticated(AuthFailure::Missing) => {
                connect.credentials.is_none() && audit.plan.has(Feature::Users)
            }
            ErrorCode::Unauthenticated(AuthFailure::Misplaced(_)) => !is_in_place,
            ErrorCode::Unauthenticated(AuthFailure::Expired(_)) => log_in(state).is_err(),
            ErrorCode::Unauthenticated(AuthFailure::WrongPassword) => {
                current.any(|it| log_in(it).as_ref() == Err(refusal))
            }
            _ => current.next().is_some_and(|state| log_in(state).is_err()),
        };
        ensure(is_right, || format!("a login was refused, but the model says {}", brief(&log_in(state))))
    }

    /// The victim's user has at least two connections, and the newcomer is another user.
    fn verify_eviction(self, victim: &str, quota: Option<u64>) -> Result<(), String> {
        let rivals = self.rivals();
        let user = rivals.get(victim).map(|it| it.actor()).filter(|it| *it != self.decided.decision.actor());
        let is_unfair = rivals.values().filter(|it| Some(it.actor()) == user).count() >= 2;
        let is_full = quota.is_some_and(|quota| rivals.len() as u64 >= quota);
        require(is_full && is_unfair, "a connection was evicted within its share")
    }

    /// While authentication is off, every client in the default namespace counts as an administrator.
    fn is_exempt(self) -> bool {
        let actor = self.decided.decision.actor();
        (actor.subject.is_some() || actor.namespace == NamespaceId::DEFAULT)
            && self.state.meets(&actor, &Need::ClusterAdmin)
    }

    /// The logins of the other sockets that the server may count for the namespace. It may count one for as long as it
    /// finishes that client's work.
    fn rivals(self) -> BTreeMap<&'a str, &'a Decision> {
        let Self { audit, decided, .. } = self;
        let is_open = |closed: Duration| decided.at.saturating_sub(closed) <= audit.plan.liveness_bound();
        let logins = audit.history.decisions.iter().take_while(|it| it.at <= decided.at).filter(|it| {
            matches!(it.decision.ruling, Ruling::Login { refusal: None, .. })
                && (&it.server, it.decision.namespace) == (&decided.server, decided.decision.namespace)
                && it.remote != decided.remote
                && is_open(audit.history.sockets[&it.remote].closed)
        });
        logins.map(|it| (it.remote.as_str(), &it.decision)).collect()
    }
}
