//! What is stored for a session without a connection, and for a group whose members all lack one.

use restante_proto::limits::usage::share;
use restante_proto::limits::{SESSION_EVICTION_MS, SESSION_EVICTION_PERCENT};
use restante_proto::messaging::session::Source;
use restante_proto::messaging::sharing::WhenFull;

use crate::state::later;
use crate::{Destination, Handling, Message, Model, ModelSession, Role, SessionEvent, Subscribed};

impl ModelSession {
    /// A restored session has no connection, although it has not been disconnected yet.
    pub(crate) fn is_offline(&self) -> bool {
        !self.is_connected || self.due.is_some()
    }
}

impl Model {
    pub(in crate::rules) fn is_offline(&self, of: &Destination) -> bool {
        if of.role != Role::Queue {
            return self.sessions.get(&of.id).is_some_and(ModelSession::is_offline);
        }
        let is_group =
            |it: &Source| matches!((it, it.queue()), (Source::Group { .. }, Ok(Some(queue))) if queue == of.name);
        let is_member =
            |it: &&ModelSession| it.owner.namespace == of.namespace && it.subscriptions.keys().any(is_group);
        let mut members = self.sessions.values().filter(is_member).peekable();
        members.peek().is_some() && members.all(ModelSession::is_offline)
    }

    /// Whether the quotas of offline sessions apply to a session's subscription, and its policy. `None` if it does not want
    /// `message`. What may be lost is never a reason to reject a publish.
    pub(in crate::rules) fn session_policy(
        &self,
        subscriber: &Destination,
        subscription: &Subscribed,
        handling: Handling,
        message: &Message,
    ) -> Option<(bool, Handling)> {
        let skipping = handling.max(Handling::Skip);
        let own = if handling == Handling::Wait { handling } else { skipping };
        let is_away = self.is_offline(subscriber) || handling == Handling::Hold;
        match (is_away, subscription.is_at_most_once || message.is_at_most_once()) {
            (false, false) => Some((false, own)),
            (false, true) => Some((false, skipping)),
            (true, false) if self.quotas.offline_when_full == WhenFull::Reject => Some((true, own)),
            (true, false) => Some((true, skipping)),
            (true, true) => self.quotas.offline_qos0.then_some((true, skipping)),
        }
    }

    /// What a destination counts against the quota of all offline sessions. An older backlog counts only up to what it could have got.
    fn offline_bytes(&self, of: &Destination) -> u64 {
        let most = if self.is_before_0_5() { u64::MAX } else { share(self.quotas.offline_bytes) };
        let pending = if self.is_offline(of) { self.used(of.id).bytes } else { 0 };
        pending.min(self.quotas.offline_session_bytes).min(most) + self.held_bytes(of.id)
    }

    /// Whether the sessions of a destination's owner get only a share of their namespace's part.
    fn has_user_share(&self, of: &Destination) -> bool {
        of.account.user.is_some() && !self.is_admin(&self.accounts[&of.account])
    }

    /// Ends the session without an expiry that has been away longest, if that is long, and the cluster is near one of two quotas.
    pub(in crate::rules) fn evict_session(&mut self) {
        let away = self.sessions.iter().filter_map(|(id, it)| Some((it.away_since?, self.log_of(*id), *id)));
        let is_long = |since| later(since, SESSION_EVICTION_MS) <= self.expiry_stamp().elapsed;
        let Some((.., id)) = away.min().filter(|(since, ..)| is_long(*since)) else { return };
        let shares =
            usize::from(self.namespaces.size() > 1) + usize::from(self.has_user_share(&self.destinations[&id]));
        let is_near = |used: u64, limit: u64| {
            let reachable = (0..shares).fold(limit, |limit, _| share(limit));
            u128::from(used) * 100 >= u128::from(reachable) * u128::from(SESSION_EVICTION_PERCENT)
        };
        let bytes = self.destinations.values().map(|it| self.offline_bytes(it)).sum();
        let clients = self.destinations.values().filter(|it| it.role == Role::Client).count() as u64;
        if is_near(bytes, self.quotas.offline_bytes) || is_near(clients, self.quotas.clients) {
            self.end_session(id, SessionEvent::Expired);
        }
    }

    /// Replaces the fixed default limit of 0.4, and starts to count the time away of the sessions that never expire.
    pub(in crate::rules) fn start_sharing_offline_quota(&mut self) {
        if self.quotas.offline_session_bytes == 64 << 20 {
            self.quotas.offline_session_bytes = u64::MAX;
        }
        let now = self.now.elapsed;
        self.sessions.rewrite(|_, it| it.away_since = (!it.is_connected && it.due.is_none()).then_some(now));
    }

    /// Whether a destination can take `bytes` more within its share of the quota of offline sessions, and within its own limit if it is
    /// offline.
    pub(in crate::rules) fn fits_offline(&self, of: &Destination, bytes: u64) -> bool {
        let held_by = |is_counted: &dyn Fn(&Destination) -> bool| {
            let others = self.destinations.values().filter(|it| it.id != of.id && is_counted(it));
            others.map(|it| self.offline_bytes(it)).sum::<u64>()
        };
        let mut limit = self.quotas.offline_bytes.saturating_sub(held_by(&|it| it.namespace != of.namespace));
        if self.namespaces.size() > 1 {
            limit = share(limit);
        }
        limit = limit.saturating_sub(held_by(&|it| it.namespace == of.namespace && it.account != of.account));
        if self.has_user_share(of) {
            limit = share(limit);
        }
        limit = share(limit.saturating_sub(held_by(&|it| it.account == of.account)));
        let needed = self.held_bytes(of.id) + bytes;
        match self.is_offline(of) {
            true => self.used(of.id).bytes + needed <= limit.min(self.quotas.offline_session_bytes),
            false => needed <= limit,
        }
    }
}
