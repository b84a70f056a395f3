//! Changes the policies of a namespace, and finds what they mean for a queue.

use restante_proto::NamespaceId;
use restante_proto::Time;
use restante_proto::queue::QueueSetting;
use restante_proto::routing::{AppliedPolicy, PolicySubject};

use crate::catalog::Catalog;
use crate::catalog::amqp::policies::Policies;
use crate::catalog::changes::DirtyKey;
use crate::catalog::destination::{Destination, Spared, longer_ttl};
use crate::catalog::security::access::AccessKey;

impl Catalog {
    /// The policies of a namespace, unless it is deleted.
    pub(crate) fn policies(&self, namespace: NamespaceId) -> Option<&Policies> {
        self.access.namespaces.get(&namespace).map(|it| &it.record.policies)
    }

    /// Changes the policies of a namespace, unless it is deleted.
    pub(crate) fn change_policies<T>(
        &mut self,
        namespace: NamespaceId,
        change: impl FnOnce(&mut Policies) -> T,
    ) -> Option<T> {
        let policies = &mut self.access.namespaces.get_mut(&namespace)?.record.policies;
        let result = change(policies);
        match policies.sweep {
            Some(_) => self.access.applying_policies.insert(namespace),
            None => self.access.applying_policies.remove(&namespace),
        };
        self.changes.touch(DirtyKey::Access(AccessKey::Namespace(namespace)));
        Some(result)
    }
}

impl Destination {
    /// What kind of queue it is to a policy.
    pub fn policy_subject(&self) -> PolicySubject {
        PolicySubject::queue(self.declared().map(|it| &it.declaration))
    }

    /// The policy that was last applied to the queue.
    pub fn policy(&self) -> Option<&AppliedPolicy> {
        self.queue()?.policy.as_deref()
    }

    /// Whether the queue's limit on attempts is the default of a quorum queue, and was not changed as a setting either.
    pub fn has_default_limit(&self) -> bool {
        self.declared().is_some_and(|it| it.rules.has_default_limit)
            && self.retry_policy().max_attempts == Some(restante_proto::limits::DELIVERY_LIMIT_DEFAULT + 1)
    }

    /// Returns which stored messages keep their current TTL if a policy sets the queue's TTL to `new_ttl_ms`. Only one earlier TTL
    /// is recorded, so after several changes all of those messages get the longest.
    pub fn spared_from(&self, new_ttl_ms: Option<u64>, now: Time) -> Option<Spared> {
        let queue = self.queue()?;
        let old_ttl_ms = queue.settings.ttl_ms;
        let has_held = self.held_bytes() > 0;
        let earlier = queue.spared.filter(|spared| has_held || spared.up_to > self.inbox.log.floor());
        if (self.inbox.backlog() == 0 && !has_held) || longer_ttl(old_ttl_ms, new_ttl_ms) == new_ttl_ms {
            return earlier;
        }
        let ttl_ms = earlier.map_or(old_ttl_ms, |spared| longer_ttl(spared.ttl_ms, old_ttl_ms));
        Some(Spared { up_to: self.inbox.end(), ttl_ms, at: now })
    }

    /// Spares the copy that was released to `offset`, if it was held when a policy shortened the TTL. The spared messages are one
    /// range, so those that have entered in between are spared too.
    pub fn spare_released(&mut self, offset: u64, held_since: Time) {
        let spared = self.details.as_mut().and_then(|details| details.queue.as_mut()?.spared.as_mut());
        spared.into_iter().filter(|spared| held_since <= spared.at).for_each(|spared| spared.up_to = offset);
    }

    /// The policy that the queue has under `policies`, and for an undeclared queue the settings that this changes.
    pub fn policy_under(&self, policies: &Policies) -> (Option<AppliedPolicy>, Vec<QueueSetting>) {
        let mut policy = policies.find(&self.name, self.policy_subject()).map(AppliedPolicy::from);
        let changes = match self.queue().filter(|queue| queue.amqp.is_none()) {
            Some(queue) => AppliedPolicy::change_settings(self.policy(), policy.as_mut(), &queue.settings),
            None => Vec::new(),
        };
        (policy, changes)
    }
}
