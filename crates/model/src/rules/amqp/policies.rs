//! Policies. Of those that match a name, the first by precedence applies. Queues get a change in the order of their names, a
//! bounded number in each entry.

use restante_proto::NamespaceId;
use restante_proto::limits::{
    MATCHING_STEPS_PER_ENTRY_MAX, PATTERNS_SIZE_MAX, POLICIES_MAX, POLICY_QUEUES_PER_ENTRY_MAX,
};
use restante_proto::queue::QueueSetting;
use restante_proto::routing::{AppliedPolicy, NamePattern, Policy, PolicySubject, RoutingError};
use restante_proto::{ErrorCode, Id, Name, Offset, Time};

use super::declarations::changed_settings_of;
use crate::rules::destinations::capacity::longer;
use crate::state::ensure;
use crate::{Destination, Model, Role};

/// The policy among `policies` that applies to an object.
pub(crate) fn applicable<'a>(policies: &'a [Policy], name: &str, subject: PolicySubject) -> Option<&'a Policy> {
    let matches = |it: &&Policy| NamePattern::new(&it.pattern).is_some_and(|pattern| pattern.matches(name));
    policies.iter().filter(|it| it.covers(subject)).find(matches)
}

impl Destination {
    fn policy_subject(&self) -> PolicySubject {
        PolicySubject::queue(self.queue.amqp.as_ref().map(|it| &it.declaration))
    }

    /// The messages that the queue holds keep their TTL if a policy has just shortened it. Of several earlier TTLs, they get the longest.
    fn spared_after_policy(
        &self,
        old_ms: Option<u64>,
        has_held: bool,
        now: Time,
    ) -> Option<(Offset, Option<u64>, Time)> {
        let first = if has_held { Offset(0) } else { *self.messages.first()?.0 };
        let earlier = self.queue.spared.filter(|(up_to, ..)| first <= *up_to);
        let is_shorter = self.queue.settings.ttl_ms.is_some_and(|new_ms| old_ms.is_none_or(|old_ms| new_ms < old_ms));
        if is_shorter {
            Some((self.end, earlier.map_or(old_ms, |(_, own_ms, _)| longer(own_ms, old_ms)), now))
        } else {
            earlier
        }
    }

    /// The policy that the queue has under `policies`, and for an undeclared queue the settings that this changes.
    pub(crate) fn policy_under(&self, policies: &[Policy]) -> (Option<AppliedPolicy>, Vec<QueueSetting>) {
        let mut policy = applicable(policies, &self.name, self.policy_subject()).map(AppliedPolicy::from);
        let changes = match self.queue.amqp {
            Some(_) => Vec::new(),
            None => AppliedPolicy::change_settings(self.queue.policy.as_ref(), policy.as_mut(), &self.queue.settings),
        };
        (policy, changes)
    }
}

impl Model {
    /// The policies of a namespace, by precedence.
    pub(crate) fn policies_of(&self, namespace: NamespaceId) -> &[Policy] {
        self.namespaces.get(&namespace).map_or(&[], |it| &it.policies)
    }

    /// The policies of a namespace once the one called `name` is replaced with `new`, or deleted.
    pub(crate) fn policies_with(
        &self,
        namespace: NamespaceId,
        name: &Name,
        new: Option<Policy>,
    ) -> Result<Vec<Policy>, RoutingError> {
        let mut policies = Vec::from_iter(self.policies_of(namespace).iter().filter(|it| it.name != *name).cloned());
        if let Some(new) = new {
            new.check()?;
            NamePattern::of_policy(&new)?;
            policies.push(new);
            let too_many = |objects: &str, limit| RoutingError::TooMany { objects: objects.into(), limit };
            ensure(policies.len() <= POLICIES_MAX, too_many("policies", POLICIES_MAX as u64))?;
            let size: u64 = policies.iter().map(Policy::pattern_size).sum();
            ensure(size <= PATTERNS_SIZE_MAX, too_many("bytes of patterns", PATTERNS_SIZE_MAX))?;
        }
        policies.sort_by(|a, b| a.precedence().cmp(&b.precedence()));
        Ok(policies)
    }

    /// Returns whether the policy existed.
    pub(super) fn replace_policy(
        &mut self,
        namespace: NamespaceId,
        name: &Name,
        new: Option<Policy>,
    ) -> Result<bool, ErrorCode> {
        let existed = self.policies_of(namespace).iter().any(|it| it.name == *name);
        let policies = self.policies_with(namespace, name, new)?;
        if let Some(of) = self.namespaces.get_mut(&namespace).filter(|it| it.policies != policies) {
            of.policies = policies;
            of.policies_applied_up_to = Some(None);
        }
        Ok(existed)
    }

    /// Whether the entry may still find the policy for `name`.
    pub(super) fn admits_matching(&mut self, namespace: NamespaceId, name: &str, subject: PolicySubject) -> bool {
        let size: u64 =
            self.policies_of(namespace).iter().filter(|it| it.covers(subject)).map(Policy::pattern_size).sum();
        let is_admitted = size == 0 || self.entry.matching_steps < MATCHING_STEPS_PER_ENTRY_MAX;
        self.entry.matching_steps += if is_admitted { size * (name.len() as u64 + 1) } else { 0 };
        is_admitted
    }

    /// The alternate exchange that a policy gives an exchange which was declared without one.
    pub(crate) fn policy_alternate(&self, namespace: NamespaceId, exchange: &str) -> Option<&str> {
        self.exchange(namespace, exchange).filter(|it| it.alternate.is_none())?;
        applicable(self.policies_of(namespace), exchange, PolicySubject::Exchange)?.alternate_exchange()
    }

    /// Returns `false` if the entry has no budget left. A queue's expiry starts again only if the policy changes it.
    fn apply_policy(&mut self, id: Id) -> bool {
        let of = &self.destinations[&id];
        let namespace = of.namespace;
        if !self.admits_matching(namespace, &of.name.clone(), of.policy_subject()) {
            return false;
        }
        let of = &self.destinations[&id];
        let (policy, mut changes) = of.policy_under(self.policies_of(namespace));
        if policy == of.queue.policy || !self.namespaces.contains_key(&namespace) {
            return true;
        }
        if let Some(declared) = &mut self.destinations[&id].queue.amqp {
            let rules = declared.layers(policy.as_ref()).rules().expect("a policy leaves arguments valid");
            changes = changed_settings_of(&declared.rules, &rules);
            if std::mem::replace(&mut declared.rules, rules).expires_ms != declared.rules.expires_ms {
                self.use_queue(id);
            }
        }
        let queue = &mut self.destinations[&id].queue;
        let old = queue.settings.clone();
        queue.policy = policy;
        changes.into_iter().for_each(|change| queue.settings.set(change).expect("a policy has valid settings"));
        let has_held = self.held_for(id).next().is_some();
        let spared = self.destinations[&id]
            .spared_after_policy(old.ttl_ms, has_held, self.now.elapsed)
            .filter(|_| !self.is_before_0_5());
        self.apply_queue_settings(id, &old);
        self.destinations[&id].queue.spared = spared;
        self.entry.to_review.insert(id);
        true
    }

    /// Whether some queues have yet to get a change of their policies.
    pub(in crate::rules) fn is_applying_policies(&self) -> bool {
        self.namespaces.values().any(|it| it.policies_applied_up_to.is_some())
    }

    /// A queue that is created after [`Self::apply_policies`] gets its policy in a later entry.
    pub(in crate::rules) fn defer_created_queues(&mut self) {
        for id in std::mem::take(&mut self.entry.created_queues) {
            if let Some(namespace) = self.destinations.get(&id).map(|it| it.namespace)
                && self.policies_of(namespace).iter().any(|it| it.covers_undeclared)
            {
                self.namespaces[&namespace].policies_applied_up_to = Some(None);
            }
        }
    }

    /// A new, undeclared queue gets its policy at the end of its entry. The namespaces with a change share the entry equally.
    pub(in crate::rules) fn apply_policies(&mut self) {
        for id in std::mem::take(&mut self.entry.created_queues) {
            let undeclared = self.destinations.get(&id).filter(|it| it.queue.amqp.is_none());
            if let Some(namespace) = undeclared.map(|it| it.namespace)
                && !self.apply_policy(id)
            {
                self.namespaces[&namespace].policies_applied_up_to = Some(None);
            }
        }
        let mut namespaces = self.namespaces.keys_where(|it| it.policies_applied_up_to.is_some());
        namespaces.truncate(POLICY_QUEUES_PER_ENTRY_MAX);
        for namespace in &namespaces {
            let mut position = self.namespaces[namespace].policies_applied_up_to.clone();
            // A lower delivery limit can create a dead-letter queue, which then has its turn too.
            for done in 0.. {
                let after = position.clone().flatten();
                let later = self.all(*namespace, Role::Queue).filter(|it| Some(&it.name) > after.as_ref());
                let Some((name, id)) = later.map(|it| (it.name.clone(), it.id)).min() else {
                    position = None;
                    break;
                };
                if done == POLICY_QUEUES_PER_ENTRY_MAX / namespaces.len() || !self.apply_policy(id) {
                    break;
                }
                position = Some(Some(name));
            }
            self.namespaces[namespace].policies_applied_up_to = position;
        }
    }
}
