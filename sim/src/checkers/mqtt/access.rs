//! What the gate has decided for an MQTT connection.

use std::time::Duration;

use mqtt_proto::v5::DisconnectReasonCode as Code;
use restante_broker::Ruling;
use restante_model::{Model, Need};
use restante_proto::security::auth::Actor;
use restante_proto::{ErrorCode, NamespaceId, Timestamp};

use super::socket::{Moment, Socket};
use super::{Checked, Pair};
use crate::checkers::audit::{self, ensure};
use crate::checkers::security::authorized::{REVOCATION_TIME, is_admitted, is_denied, rivals};
use crate::checkers::security::logins::log_in;
use crate::guarantee::Guarantee;
use crate::history::{Applied, Decided};

/// The connection quota that applies to `actor`. Cluster administrators are exempt. While authentication is off, every
/// client in the default namespace counts as one.
fn connection_quota(state: &Model, actor: &Actor) -> Option<u64> {
    let may_be_admin = actor.subject.is_some() || actor.namespace == NamespaceId::DEFAULT;
    let quota = state.namespaces.get(&actor.namespace)?.quotas.connections;
    quota.filter(|_| !(may_be_admin && state.meets(actor, &Need::ClusterAdmin)))
}

impl<'a> Socket<'a> {
    /// The decisions of its server up to the time `at`, each with its state.
    pub(super) fn decisions(&self, at: Duration) -> impl Iterator<Item = (&'a Decided, &'a Model)> + Clone {
        let all = self.audit.decisions(self.call, self.opened.at, at).filter(|it| it.server == self.server);
        all.map(|it| (it, self.audit.state(self.audit.position_of(it.decision.index))))
    }

    /// The reason codes of the revocations up to the time `at`.
    pub(super) fn revocations(&self, at: Duration) -> impl Iterator<Item = Code> {
        self.decisions(at).filter_map(|(it, _)| match &it.decision.ruling {
            Ruling::Revoked { reason: ErrorCode::PermissionsChanged, .. } => Some(Code::AdministrativeAction),
            Ruling::Revoked { .. } => Some(Code::NotAuthorized),
            _ => None,
        })
    }

    /// Whether the server has given the socket's place in the namespace's quota to another user by the time `at`.
    pub(super) fn is_evicted(&self, at: Duration) -> bool {
        self.decisions(at).any(|(it, _)| it.connection != Some(self.call))
    }
}

impl Pair<'_> {
    /// A server accepts no CONNECT while the MQTT connections of its user use up the quota, unless another user has
    /// twice as many, which is possible after the quota was lowered.
    pub(super) fn check_connection_quota(&self, all: &[Self]) -> Checked {
        let socket = self.socket;
        let attach = &self.stay.attach;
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

    /// Whether the user had `silence denials` when it logged in. A change ends the connection.
    pub(super) fn silences_denials(&self) -> bool {
        let attach = &self.stay.attach;
        let own = self.socket.decisions(attach.at).filter(|(it, _)| it.connection == Some(self.socket.call));
        let login = own.filter(|(it, _)| matches!(it.decision.ruling, Ruling::Login { refusal: None, .. })).last();
        login.is_some_and(|(_, state)| state.silences_denials(attach.actor))
    }

    /// Whether the connection's login has ended in `state`, or has lost a permission. Expiry is left aside.
    pub(super) fn is_revoked(&self, state: &Model) -> bool {
        let attach = &self.stay.attach;
        let ledger = &self.socket.audit.history.ledger;
        log_in(self.socket.connect, state, Timestamp(0)).as_ref() != Ok(attach.actor)
            || state.has_lost_permission(&ledger[attach.position].state, attach.actor, Some(self.stay.client))
    }

    /// When the server must close the connection because of a revocation or an expiry that has lasted until its end.
    pub(super) fn revoked_at(&self) -> Option<Duration> {
        let socket = self.socket;
        let entries = socket.audit.history.ledger.get(self.stay.attach.position..socket.closed.applied)?;
        let is_over = |entry: &Applied| {
            self.is_revoked(&entry.state) || log_in(socket.connect, &entry.state, entry.state.now.utc).is_err()
        };
        entries.iter().rev().take_while(|entry| is_over(entry)).last().map(|entry| entry.at + REVOCATION_TIME)
    }

    /// Whether the gate has admitted a packet with these `needs` between its sending and the time `by`.
    pub(super) fn is_admitted(&self, needs: &[Need], sent: Moment, by: Duration) -> bool {
        is_admitted(self.socket.audit, self.socket.call, needs, sent.at, by)
    }

    /// Like [`Self::is_admitted`], for a denial.
    pub(super) fn is_denied(&self, needs: &[Need], sent: Moment, by: Duration) -> bool {
        let from = audit::Moment { applied: sent.applied, ..self.socket.audit.moment(sent.at) };
        is_denied(self.socket.audit, self.socket.call, needs, from, by)
    }
}
