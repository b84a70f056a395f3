//! What the gate may have decided for a connection. A server admits by its own copy of the state, which may lag, but it
//! catches up before it denies.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use mqtt_proto::v5::DisconnectReasonCode as Code;
use restante_model::{Event, Model, Need};
use restante_proto::auth::{Actor, Credentials};
use restante_proto::{ErrorCode, NamespaceId, Timestamp};

use super::socket::{Moment, Socket};
use super::{Checked, Pair};
use crate::checkers::audit::ensure;
use crate::checkers::authorized::{may_be_reached, rivals};
use crate::checkers::logins::log_in;
use crate::guarantee::Guarantee;
use crate::history::Applied;

/// A server closes a connection within this time after it has applied a revocation.
const REVOCATION_DELAY: Duration = Duration::from_secs(1);

fn changes_access(entry: &Applied) -> bool {
    entry.steps.iter().flat_map(|step| &step.events).any(|event| matches!(event, Event::AccessChanged))
}

/// The connection quota that applies to `actor`. Cluster administrators are exempt. While authentication is off, every
/// client in the default namespace counts as one.
fn connection_quota(state: &Model, actor: &Actor) -> Option<u64> {
    let may_be_admin = actor.subject.is_some() || actor.namespace == NamespaceId::DEFAULT;
    let quota = state.namespaces.get(&actor.namespace)?.quotas.connections;
    quota.filter(|_| !(may_be_admin && state.meets(actor, &Need::ClusterAdmin)))
}

impl<'a> Socket<'a> {
    /// The earliest and the latest instant that the server's clock may show in a period.
    fn clock(&self, during: Range<Duration>) -> [Timestamp; 2] {
        let ledger = &self.audit.history.ledger;
        let last = ledger[..ledger.partition_point(|entry| entry.at <= during.start)].last();
        let Some(entry) = last.filter(|entry| !self.has_met_fault(entry.at..during.end)) else {
            return [Timestamp(0), Timestamp::MAX];
        };
        [during.start.saturating_sub(self.round_trip), during.end + self.round_trip].map(|at| {
            Timestamp((entry.state.now.utc.0 + at.as_millis() as u64).saturating_sub(entry.at.as_millis() as u64))
        })
    }

    /// What the client's credentials give after these numbers of log entries and in this period, latest state first.
    pub(super) fn logins(
        &self,
        applied: RangeInclusive<usize>,
        during: Range<Duration>,
    ) -> impl Iterator<Item = (&'a Model, Result<Actor, ErrorCode>)> + Clone + use<'a> {
        let (connect, clock) = (self.connect, self.clock(during));
        self.states(applied).rev().flat_map(move |state| clock.map(|now| (state, log_in(connect, state, now))))
    }

    /// The reason codes of the revocations that the server may have seen after `applied` log entries, at the time `at`.
    pub(super) fn revocations(&self, applied: usize, at: Duration) -> Vec<Code> {
        let (ledger, mut codes) = (&self.audit.history.ledger, Vec::new());
        let entries = ledger.get(self.applied_by(self.opened.at).saturating_sub(1)..applied).unwrap_or_default();
        for pair in entries.windows(2).filter(|pair| changes_access(&pair[1])) {
            let (before, after) = (&pair[0].state, &pair[1].state);
            let Ok(actor) = log_in(self.connect, before, Timestamp(0)) else { continue };
            // Setting the same password again ends its logins too.
            let password = |state: &Model| {
                state.user(actor.subject.as_ref()?.namespace, &actor.subject.as_ref()?.name)?.password.clone()
            };
            let is_reset = matches!(self.connect.credentials, Some(Credentials::Password { .. }))
                && password(before) != password(after);
            let has_ended = is_reset || log_in(self.connect, after, Timestamp(0)).as_ref() != Ok(&actor);
            codes.extend(has_ended.then_some(Code::NotAuthorized));
            codes.extend(after.has_lost_permission(before, &actor).then_some(Code::AdministrativeAction));
        }
        let has_expired = self.logins(applied..=applied, at..at).any(|(_, login)| login.is_err());
        codes.extend(has_expired.then_some(Code::NotAuthorized));
        codes
    }

    /// Whether the server may have closed the socket by the time `at`, to give its place in the namespace's quota of
    /// connections to another user.
    pub(super) fn may_be_evicted(&self, at: Duration) -> bool {
        let Self { audit, opened, closed, .. } = self;
        at + self.round_trip >= closed.at
            && self.logins(opened.applied..=closed.applied, opened.at..closed.at).any(|(state, login)| {
                login.is_ok_and(|actor| {
                    let quotas = &state.namespaces[&actor.namespace].quotas;
                    quotas.connections.is_some()
                        && !state.meets(&actor, &Need::ClusterAdmin)
                        && may_be_reached(audit, quotas, closed.at)
                        && !rivals(audit, &actor, closed.at).is_empty()
                })
            })
    }

    /// Whether a quota of connections applied to the CONNECT.
    pub(super) fn may_exceed_connections(&self) -> bool {
        let mut logins =
            self.logins(self.applied_by(self.opened.at)..=self.closed.applied, self.opened.at..self.closed.at);
        logins.any(|(state, login)| login.is_ok_and(|actor| connection_quota(state, &actor).is_some()))
    }
}

impl Pair<'_> {
    /// A server accepts no CONNECT while the MQTT connections of its user use up the quota, unless another user has
    /// twice as many, which is possible after the quota was lowered.
    pub(super) fn check_connection_quota(&self, all: &[Self]) -> Checked {
        let (socket, attach) = (self.socket, &self.stay.attach);
        let neighbours =
            all.iter().filter(|it| it.stay.attach.origin == attach.origin && it.stay.attach.actor == attach.actor);
        let open = neighbours
            .filter(|it| {
                it.stay.attach.position < socket.opened.applied
                    && it.stay.end.is_none_or(|end| end.position > attach.position)
            })
            .count();
        let is_full = |state: &Model| {
            connection_quota(state, attach.actor).is_some_and(|quota| open as u64 >= quota)
                && rivals(socket.audit, attach.actor, attach.at).len() < 2 * (open + 1)
        };
        ensure(!socket.states(socket.applied_by(socket.opened.at)..=attach.position).all(is_full), || {
            self.violation(Guarantee::Bounded, attach.at, "a CONNECT exceeds the quota of connections", "")
        })
    }

    /// A number of log entries that the server has certainly applied when it handles a packet that was sent `at`.
    pub(super) fn applied_by(&self, at: Duration) -> usize {
        self.socket.applied_by(at).max(self.stay.attach.position + 1)
    }

    /// Whether the connection's login has ended in `state`, or has lost a permission. Expiry is left aside.
    pub(super) fn is_revoked(&self, state: &Model) -> bool {
        let (attach, ledger) = (&self.stay.attach, &self.socket.audit.history.ledger);
        log_in(self.socket.connect, state, Timestamp(0)).as_ref() != Ok(attach.actor)
            || state.has_lost_permission(&ledger[attach.position].state, attach.actor)
    }

    /// When the server must close the connection because of a revocation or an expiry that has lasted until its end.
    pub(super) fn revoked_at(&self) -> Option<Duration> {
        let socket = self.socket;
        let entries = socket.audit.history.ledger.get(self.stay.attach.position..socket.closed.applied)?;
        let is_over = |entry: &Applied| {
            self.is_revoked(&entry.state) || log_in(socket.connect, &entry.state, entry.state.now.utc).is_err()
        };
        entries.iter().rev().take_while(|entry| is_over(entry)).last().map(|entry| entry.at + REVOCATION_DELAY)
    }

    /// Whether the gate may have admitted a packet before the log entry at `position`.
    pub(super) fn may_admit(&self, needs: &[Need], sent: Moment, position: usize) -> bool {
        let mut states = self.socket.states(self.applied_by(sent.at)..=position);
        states.any(|state| !self.is_revoked(state) && state.authorize(self.stay.attach.actor, needs).is_ok())
    }

    /// Whether the gate may have denied a packet before the log entry at `position`.
    pub(super) fn may_deny(&self, needs: &[Need], sent: Moment, position: usize) -> bool {
        self.socket.states(sent.applied..=position).any(|state| state.authorize(self.stay.attach.actor, needs).is_err())
    }
}
