//! Chooses the offline session that ends to make room, so that abandoned sessions cannot use up a quota permanently.

use restante_proto::Time;
use restante_proto::limits::usage::{Resource, share};
use restante_proto::limits::{SESSION_EVICTION_MS, SESSION_EVICTION_PERCENT};

use crate::catalog::objects::Catalog;

impl Catalog {
    /// The client of the session that must end to make room: the one without an expiry that has been away longest, if that is long,
    /// and the cluster is near the quota on offline sessions or on clients.
    pub(crate) fn evicted_session(&mut self) -> Option<u32> {
        let (since, log) = self.sessions.longest_away()?;
        let key = self.owner_of(log).filter(|_| self.has_expired(Time(since.0.saturating_add(SESSION_EVICTION_MS))))?;
        self.measure();
        let shares = [self.access.namespaces.len() > 1, self.has_share(self.destinations.get(key).account)];
        let is_near = |used: u64, limit: u64| {
            let reachable =
                shares.into_iter().fold(limit, |limit, has_share| if has_share { share(limit) } else { limit });
            u128::from(used) * 100 >= u128::from(reachable) * u128::from(SESSION_EVICTION_PERCENT)
        };
        let totals = &self.accounts.cluster;
        let is_crowded = is_near(totals.offline_bytes, self.quotas.offline_bytes)
            || is_near(totals.of(Resource::Clients).count, self.quotas.clients);
        is_crowded.then_some(key)
    }
}
