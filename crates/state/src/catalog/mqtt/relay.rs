//! Decides whether anything stores a publish at QoS 0, and who receives it otherwise.

use std::collections::BTreeMap;

use restante_proto::limits::FANOUT_MAX;
use restante_proto::wire::peer::RelayRecipient;
use restante_proto::{NamespaceId, Offset, ReplicaId};

use crate::catalog::messaging::topics::Feed;
use crate::catalog::objects::Catalog;
use crate::catalog::router::{self, Handling, PublishChecks};
use crate::entry::work::WorkBudget;

impl Catalog {
    /// See [`crate::StateMachine::relay_recipients`].
    pub(crate) fn relay_recipients(
        &mut self,
        namespace: NamespaceId,
        topic: &str,
        budget: &mut WorkBudget,
    ) -> Option<BTreeMap<ReplicaId, Vec<RelayRecipient>>> {
        let is_retained = !self.destinations.logs_of_topic(namespace, topic).is_empty();
        if is_retained || self.paused_at.is_some() {
            return None;
        }
        // Only a logged publish can supersede a will.
        if self.wills_on(namespace, topic).is_some() {
            return None;
        }
        if router::matches_binding(self, namespace, topic, budget) {
            return None;
        }
        let matches = self.topics.matches(namespace, topic);
        budget.spend(matches.units);
        let mut checks = PublishChecks::new(self, topic);
        // Each subscriber gets the least of its feeds, which is `Always` if any subscription is not its session's.
        let (subscribers, _) = matches.recipients(|subscribed, key| {
            if checks.units >= budget.left() {
                return None;
            }
            match checks.handling(subscribed, key) {
                Some(handling) => self
                    .feed_policy(key, subscribed.feed, handling, true)
                    .map(|_| (handling != Handling::Hold).then_some(subscribed.feed)),
                // A suspended subscription counts what it skips, unless its subscriber has a session.
                None => self.session(key).is_none().then_some(None),
            }
        });
        budget.spend(checks.units);
        if budget.is_spent() || subscribers.len() > FANOUT_MAX {
            return None;
        }
        let mut by_server = BTreeMap::<_, Vec<_>>::new();
        for (key, feed) in subscribers {
            let session = self.session(key)?;
            let client = self.destinations.get(key);
            let ends_with_connection = session.expiry_ms == Some(0) && session.owns_registration;
            if feed? == Feed::Always || !session.is_connected() || !ends_with_connection {
                return None;
            }
            let recipient =
                RelayRecipient { inbox: client.id, epoch: client.inbox.epoch(), after: Offset(client.inbox.end()) };
            by_server.entry(client.inbox.connected_server()?.as_str()).or_default().push(recipient);
        }
        let replica_of = |server: &str| self.servers.names.get(server)?.entry.as_ref()?.replica_id;
        by_server.into_iter().map(|(server, recipients)| Some((replica_of(server)?, recipients))).collect()
    }
}
