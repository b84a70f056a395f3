//! Limits what is stored for offline sessions, so that a device that is switched off harms no other client.
//!
//! A group whose members are all offline counts as one such session. Each may hold `offline_session_bytes`. They share
//! `offline_bytes` by the rule of [`restante_proto::limits::usage`]: by namespace, then by user, and then by session. So those that
//! are away for long leave space for one that has just lost its connection.

use restante_proto::limits::usage::share;
use restante_proto::messaging::session::Source;
use restante_proto::messaging::sharing::WhenFull;

use super::sessions::StoredSession;
use crate::catalog::destination::{Destination, Role, counted_bytes};
use crate::catalog::messaging::topics::{Feed, Policy};
use crate::catalog::objects::Catalog;

fn pending_bytes(destination: &Destination) -> u64 {
    counted_bytes(destination.inbox.used_slots(), destination.inbox.used_bytes())
}

impl Catalog {
    /// Whether the destination at `key` is the inbox of an offline session, or the queue of an offline group.
    pub(crate) fn is_offline(&self, key: u32) -> bool {
        let destination = self.destinations.get(key);
        match destination.role {
            Role::Client => self.sessions.by_log.get(&destination.log_id()).is_some_and(|it| !it.is_connected()),
            Role::Queue => self.sessions.is_group_offline(destination.namespace, &destination.name),
            _ => false,
        }
    }

    /// How a subscription of the destination at `key` takes a publish, or `None` if it does not want it.
    pub(in crate::catalog) fn feed_policy(
        &self,
        key: u32,
        feed: Feed,
        when_full: WhenFull,
        is_at_most_once: bool,
    ) -> Option<Policy> {
        if feed == Feed::Always {
            return Some(Policy { is_offline: false, when_full });
        }
        let is_offline = self.is_offline(key);
        let may_be_lost = is_at_most_once || feed == Feed::AtMostOnce;
        let skips = may_be_lost || (is_offline && self.quotas.offline_when_full == WhenFull::Skip);
        let policy = Policy { is_offline, when_full: if skips { WhenFull::Skip } else { when_full } };
        (!is_offline || !may_be_lost || self.quotas.offline_qos0).then_some(policy)
    }

    /// What the destination at `key` counts against `offline_bytes`. A backlog from before it went offline counts only up to
    /// its own limit, or one slow client could use up the quota of all.
    pub(in crate::catalog) fn offline_bytes(&self, key: u32) -> u64 {
        let bytes = pending_bytes(self.destinations.get(key)).min(self.quotas.offline_session_bytes);
        if bytes > 0 && self.is_offline(key) { bytes } else { 0 }
    }

    /// Whether the offline destination at `key` can take `bytes` more, even if the others together take `others` more. The
    /// accounts must be measured.
    pub(crate) fn fits_offline(&self, key: u32, bytes: u64, others: u64) -> bool {
        let destination = self.destinations.get(key);
        let cluster = self.accounts.cluster.offline_bytes;
        let namespace = self.accounts.namespace(destination.namespace).offline_bytes;
        let account = self.accounts.get(destination.account).map_or(0, |it| it.totals.offline_bytes);
        let levels = [
            (cluster.saturating_sub(namespace), self.access.namespaces.len() > 1),
            (namespace.saturating_sub(account), self.has_share(destination.account)),
            (account.saturating_sub(destination.accounted.offline).saturating_add(others), true),
        ];
        let limit = levels.into_iter().fold(self.quotas.offline_bytes, |limit, (taken, has_share)| {
            let left = limit.saturating_sub(taken);
            if has_share { share(left) } else { left }
        });
        pending_bytes(destination).saturating_add(bytes) <= limit.min(self.quotas.offline_session_bytes)
    }

    /// Has the inbox at `key` and the groups of its `session` measured again. Call it when they may have gone offline or
    /// online.
    pub(crate) fn remeasure_session(&mut self, key: u32, session: &StoredSession) {
        self.changes.remeasure(key, self.destinations.get_mut(key));
        session.shared().for_each(|source| self.remeasure_group(key, source));
    }

    /// Has the queue of `source` measured again, if that is a group of the session at `key`.
    pub(crate) fn remeasure_group(&mut self, key: u32, source: &Source) {
        if let (Source::Group { .. }, Ok(Some(queue))) = (source, source.queue())
            && let Some(queue) = self.destinations.queue_key(self.destinations.get(key).namespace, &queue)
        {
            self.changes.remeasure(queue, self.destinations.get_mut(queue));
        }
    }

    /// Has all offline sessions measured again, because their limit has changed.
    pub(crate) fn remeasure_offline(&mut self) {
        let sessions = std::mem::take(&mut self.sessions.by_log);
        for (log, session) in sessions.iter().filter(|(_, session)| !session.is_connected()) {
            self.owner_of(*log).into_iter().for_each(|key| self.remeasure_session(key, session));
        }
        self.sessions.by_log = sessions;
    }
}
