//! Lists policies, and shows what a change to one would do.

use restante_proto::NamespaceId;
use restante_proto::limits::{MATCHING_STEPS_PER_UNIT, MESSAGE_OVERHEAD_BYTES};
use restante_proto::request::query::Page;
use restante_proto::routing::layers::arguments_of_settings;
use restante_proto::routing::policy::Backlog;
use restante_proto::routing::{Policy, PolicyEffect, PolicyList};
use restante_proto::{ErrorCode, Name};

use crate::catalog::amqp::policies::Policies;
use crate::catalog::destination::Destination;
use crate::entry::work::WorkBudget;
use crate::read::pages::{Reader, capped};
use crate::read::scan::{PartialPage, Scan};

/// The queues whose arguments would change if the policy `name` were replaced with `new`, or deleted.
pub(super) fn effects<'a>(
    namespace: NamespaceId,
    (name, new): (&'a Name, Option<&'a Policy>),
    after: &Option<Name>,
    limit: u32,
) -> Scan<'a, Page<PolicyEffect>> {
    let mut page = PartialPage::new(after, capped(limit));
    let mut changed = None;
    Scan::new(move |reader, step| {
        if changed.is_none() {
            let mut policies = reader.catalog.policies(namespace).cloned().unwrap_or_default();
            policies.replace(name, new.cloned()).map_err(ErrorCode::from)?;
            changed = Some(policies);
        }
        let policies = changed.get_or_insert_default();
        let after = page.after().clone();
        let queues = reader.catalog.destinations.queues_after(namespace, after.as_ref());
        page.fill(step, queues.map(|queue| (queue.name.clone(), queue)), |queue, step| {
            step.spend(
                4 * WorkBudget::ROW + policies.steps(&queue.name, queue.policy_subject()) / MATCHING_STEPS_PER_UNIT,
            );
            reader.policy_effect(queue, policies)
        })
    })
}

impl Reader<'_> {
    pub(super) fn policy_list(&self, namespace: NamespaceId) -> PolicyList {
        self.catalog.policies(namespace).map_or_else(PolicyList::default, |policies| PolicyList {
            policies: policies.all().to_vec(),
            default_queue_type: policies.default_queue_type,
            is_applying: policies.sweep.is_some(),
        })
    }

    fn policy_effect(&self, of: &Destination, policies: &Policies) -> std::io::Result<Option<PolicyEffect>> {
        let Some(queue) = of.queue() else { return Ok(None) };
        let (policy, changes) = of.policy_under(policies);
        let arguments = match of.declared() {
            Some(declared) => [of.policy(), policy.as_ref()].map(|policy| declared.layers(policy).arguments()),
            None => {
                let mut settings = queue.settings.clone();
                // `AppliedPolicy::setting` has checked them.
                changes.into_iter().for_each(|change| _ = settings.set(change));
                [&queue.settings, &settings].map(arguments_of_settings)
            }
        };
        let first = of.inbox.log.first(&self.index.spans, 0, u64::MAX)?;
        let first = first.filter(|_| !self.catalog.rules().spares_backlog());
        let entered_at = first.map(|first| of.entered_at(self.index, &first)).transpose()?;
        let is_declared = of.declared().is_some();
        let slots = of.inbox.used_slots();
        let backlog = Backlog {
            ready: if is_declared { of.ready() } else { slots },
            messages: of.messages(),
            bytes: if is_declared {
                of.inbox.usage.backlog_bytes
            } else {
                of.inbox.used_bytes() + slots * MESSAGE_OVERHEAD_BYTES
            },
            age_ms: entered_at.map(|at| self.catalog.time.0.saturating_sub(at.0)),
            has_consumer: self.catalog.consumers.subscribed(of.log_id()).next().is_some(),
        };
        Ok(PolicyEffect::of(&of.name, policy.as_ref(), arguments, backlog))
    }
}
