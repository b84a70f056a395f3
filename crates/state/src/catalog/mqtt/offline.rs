//! Limits what is stored for offline sessions, so that a device that is switched off harms no other client.
//!
//! A group whose members are all offline counts as one such session. The copies that are held for a suspended route count
//! too, wherever they are. All share `offline_bytes` by the rule of [`restante_proto::limits::usage`]: by namespace, then by user, and
//! then by destination. So those that are away for long leave space for one that has just lost its connection.

use restante_proto::limits::OFFLINE_SESSION_BYTES_DEFAULT;
use restante_proto::limits::usage::share;
use restante_proto::messaging::session::Source;
use restante_proto::messaging::sharing::WhenFull;

use super::sessions::{SessionLink, StoredSession};
use crate::catalog::changes::DirtyKey;
use crate::catalog::destination::{Destination, Role, counted_bytes};
use crate::catalog::messaging::topics::Feed;
use crate::catalog::objects::Catalog;
use crate::catalog::router::policy::{Handling, Policy};

/// The default of `offline_session_bytes` in 0.4.
const PREVIOUS_SESSION_BYTES: u64 = 64 << 20;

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
        handling: Handling,
        is_at_most_once: bool,
    ) -> Option<Policy> {
        if feed == Feed::Always {
            return Some(handling.into());
        }
        let is_offline = handling == Handling::Hold || self.is_offline(key);
        let may_be_lost = is_at_most_once || feed == Feed::AtMostOnce;
        let skips = may_be_lost || (is_offline && self.quotas.offline_when_full == WhenFull::Skip);
        let handling = if skips || handling == Handling::Keep { handling.max(Handling::Skip) } else { handling };
        (!is_offline || !may_be_lost || self.quotas.offline_qos0).then_some(Policy { is_offline, handling })
    }

    /// What the destination at `key` counts against `offline_bytes`. A backlog from before it went offline counts only up to
    /// what it could have got since, or one slow client could use up the quota of all.
    pub(in crate::catalog) fn offline_bytes(&self, key: u32) -> u64 {
        let destination = self.destinations.get(key);
        let most = if self.rules().shares_offline_quota() { share(self.quotas.offline_bytes) } else { u64::MAX };
        let bytes = pending_bytes(destination).min(self.quotas.offline_session_bytes).min(most);
        destination.held_bytes().saturating_add(if bytes > 0 && self.is_offline(key) { bytes } else { 0 })
    }

    /// Whether the destination at `key` can take `bytes` more under the quotas of offline sessions, even if the others together take
    /// `others` more. The accounts must be measured.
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
        let needed = destination.held_bytes().saturating_add(bytes);
        match self.is_offline(key) {
            true => pending_bytes(destination).saturating_add(needed) <= limit.min(self.quotas.offline_session_bytes),
            false => needed <= limit,
        }
    }

    /// Replaces the fixed default limit of 0.4, and starts to count the time away of the sessions that never expire.
    pub(crate) fn start_sharing_offline_quota(&mut self) {
        if self.quotas.offline_session_bytes == PREVIOUS_SESSION_BYTES {
            self.quotas.offline_session_bytes = OFFLINE_SESSION_BYTES_DEFAULT;
        }
        let away = self.sessions.by_log.iter().filter(|(_, it)| it.link == SessionLink::Disconnected { until: None });
        for log in Vec::from_iter(away.map(|(log, _)| *log)) {
            let Some(mut session) = self.sessions.take(log) else { continue };
            session.away_since = Some(self.time);
            self.sessions.put(log, session);
            self.changes.touch(DirtyKey::Session(log));
        }
        self.remeasure_offline();
    }

    /// Has the inbox at `key` and the groups of its `session` measured again. Call it when they may have gone offline or
    /// online.
    pub(crate) fn remeasure_session(&mut self, key: u32, session: &StoredSession) {
        self.changes.remeasure(key, self.destinations.get_mut(key));
        // The permissions of its subscriptions can depend on whether it has a session.
        self.holders.wake(self.destinations.get(key).log_id());
        session.shared().for_each(|source| self.remeasure_group(key, source));
    }

    /// Has the queue of `source` measured again, if that is a group of the session at `key`.
    pub(crate) fn remeasure_group(&mut self, key: u32, source: &Source) {
        if let (Source::Group { .. }, Ok(Some(queue))) = (source, source.queue())
            && let Some(queue) = self.destinations.queue_key(self.destinations.get(key).namespace, &queue)
        {
            self.changes.remeasure(queue, self.destinations.get_mut(queue));
            // The group may have gained or lost a member who can read what is held for it.
            self.holders.wake(self.destinations.get(queue).log_id());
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
