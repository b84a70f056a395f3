//! Changes the policies of a namespace, and finds what they mean for a queue.

use restante_proto::NamespaceId;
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
    pub fn spared_from(&self, new_ttl_ms: Option<u64>) -> Option<Spared> {
        let queue = self.queue()?;
        let old_ttl_ms = queue.settings.ttl_ms;
        let earlier = queue.spared.filter(|spared| spared.up_to > self.inbox.log.floor());
        if self.inbox.backlog() == 0 || longer_ttl(old_ttl_ms, new_ttl_ms) == new_ttl_ms {
            return earlier;
        }
        let ttl_ms = earlier.map_or(old_ttl_ms, |spared| longer_ttl(spared.ttl_ms, old_ttl_ms));
        Some(Spared { up_to: self.inbox.end(), ttl_ms })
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
