//! What is stored for a session without a connection, and for a group whose members all lack one.

use restante_proto::limits::usage::share;
use restante_proto::messaging::session::Source;
use restante_proto::messaging::sharing::WhenFull;

use crate::{Destination, Message, Model, ModelSession, Role, Subscribed};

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
        when_full: WhenFull,
        message: &Message,
    ) -> Option<(bool, WhenFull)> {
        match (self.is_offline(subscriber), subscription.is_at_most_once || message.is_at_most_once()) {
            (false, false) => Some((false, when_full)),
            (false, true) => Some((false, WhenFull::Skip)),
            (true, false) if self.quotas.offline_when_full == WhenFull::Reject => Some((true, when_full)),
            (true, false) => Some((true, WhenFull::Skip)),
            (true, true) => self.quotas.offline_qos0.then_some((true, WhenFull::Skip)),
        }
    }

    /// Whether an offline destination can take `bytes` more within its own limit, and within its share of the common one.
    pub(in crate::rules) fn fits_offline(&self, of: &Destination, bytes: u64) -> bool {
        let own_limit = self.quotas.offline_session_bytes;
        let held_by = |is_counted: &dyn Fn(&Destination) -> bool| {
            let others =
                self.destinations.values().filter(|it| it.id != of.id && is_counted(it) && self.is_offline(it));
            others.map(|it| self.used(it.id).bytes.min(own_limit)).sum::<u64>()
        };
        let mut limit = self.quotas.offline_bytes.saturating_sub(held_by(&|it| it.namespace != of.namespace));
        if self.namespaces.size() > 1 {
            limit = share(limit);
        }
        limit = limit.saturating_sub(held_by(&|it| it.namespace == of.namespace && it.account != of.account));
        if of.account.user.is_some() && !self.is_admin(&self.accounts[&of.account]) {
            limit = share(limit);
        }
        limit = share(limit.saturating_sub(held_by(&|it| it.account == of.account)));
        self.used(of.id).bytes + bytes <= limit.min(own_limit)
    }
}
