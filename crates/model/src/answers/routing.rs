//! Queries about exchanges and bindings.

use crate::rules::applicable;
use crate::{Destination, Role};
use restante_proto::routing::layers::arguments_of_settings;
use restante_proto::routing::policy::Backlog;
use restante_proto::routing::{AppliedPolicy, Policy, PolicyEffect, PolicyList, PolicySubject};
use std::collections::BTreeSet;

use restante_proto::limits::QUERY_RESULTS_MAX;
use restante_proto::routing::{BUILT_IN_EXCHANGES, BindingInfo, ExchangeInfo, RoutingAnswer, RoutingQuery};
use restante_proto::security::auth::Actor;
use restante_proto::security::ownership::SharedObject;
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{ErrorCode, Name, NamespaceId};

use super::page;
use crate::state::valid_name;
use crate::{Model, Owner, Traffic};

fn user_name(owner: &Owner) -> Option<Name> {
    owner.user.as_ref().map(|user| user.name.clone())
}

impl Model {
    pub(super) fn answer_routing(&self, actor: &Actor, query: &RoutingQuery) -> Result<RoutingAnswer, ErrorCode> {
        let namespace = actor.namespace;
        Ok(match query {
            RoutingQuery::DryRun(request) => RoutingAnswer::DryRun(self.answer_dry_run(actor, request)?),
            RoutingQuery::Exchange(name) => RoutingAnswer::Exchange(self.exchange_info(namespace, name)),
            RoutingQuery::Exchanges { after, limit } => {
                let mut names = BTreeSet::from(BUILT_IN_EXCHANGES.map(|(name, _)| valid_name(name)));
                names.extend(self.exchanges.values().map(|it| it.name.clone()));
                names
                    .retain(|it| Some(it) > after.as_ref() && self.permits(actor, Action::Monitor, Kind::Exchange, it));
                let page =
                    page(names.iter().filter_map(|it| self.exchange_info(namespace, it)), *limit, QUERY_RESULTS_MAX);
                RoutingAnswer::Exchanges(page.items, page.more)
            }
            RoutingQuery::IsBound(binding) => RoutingAnswer::IsBound(self.is_bound(&Owner::of(actor), binding)),
            RoutingQuery::Bindings { source, target, after, limit } => {
                let listed = self.visible_bindings(actor).into_iter().filter(|BindingInfo { binding, .. }| {
                    Some(binding) > after.as_ref()
                        && source.iter().all(|it| *it == binding.source)
                        && target.iter().all(|it| *it == binding.target)
                });
                let page = page(listed, *limit, QUERY_RESULTS_MAX);
                RoutingAnswer::Bindings(page.items, page.more)
            }
            RoutingQuery::Queue(name) => RoutingAnswer::Queue(self.declared_queue_info(actor, name)),
            RoutingQuery::Policies => {
                RoutingAnswer::Policies(self.namespaces.get(&namespace).map_or_else(PolicyList::default, |it| {
                    PolicyList {
                        policies: it.policies.clone(),
                        default_queue_type: it.default_queue_type,
                        is_applying: it.policies_applied_up_to.is_some(),
                    }
                }))
            }
            RoutingQuery::PolicyEffects { name, policy, after, limit } => {
                let policies = self.policies_with(namespace, name, policy.as_deref().cloned())?;
                let queues = self.all(namespace, Role::Queue).filter(|it| Some(&it.name) > after.as_ref());
                let mut effects = Vec::from_iter(queues.filter_map(|it| self.policy_effect(it, &policies)));
                effects.sort_by(|a, b| a.queue.cmp(&b.queue));
                let page = page(effects, *limit, QUERY_RESULTS_MAX);
                RoutingAnswer::PolicyEffects(page.items, page.more)
            }
            RoutingQuery::Connections { after, limit } => {
                let page = page(self.list_connections(actor, *after), *limit, QUERY_RESULTS_MAX);
                RoutingAnswer::Connections(page.items, page.more)
            }
        })
    }

    fn policy_effect(&self, of: &Destination, policies: &[Policy]) -> Option<PolicyEffect> {
        let (policy, changes) = of.policy_under(policies);
        let mut settings = of.queue.settings.clone();
        changes.into_iter().for_each(|change| settings.set(change).expect("a policy has valid settings"));
        let arguments = match &of.queue.amqp {
            Some(declared) => [of.queue.policy.as_ref(), policy.as_ref()].map(|it| declared.layers(it).arguments()),
            None => [&of.queue.settings, &settings].map(arguments_of_settings),
        };
        let backlog = Backlog {
            ready: of.ready().len() as u64,
            messages: of.messages.size() as u64,
            bytes: of
                .messages
                .values()
                .map(|it| it.message.cost() - restante_proto::limits::MESSAGE_OVERHEAD_BYTES)
                .sum(),
            age_ms: of
                .messages
                .values()
                .next()
                .filter(|_| self.is_before_0_5())
                .map(|it| self.now.elapsed.0.saturating_sub(it.entered_at.0)),
            has_consumer: !self.subscribed(of.id).is_empty(),
        };
        let used = self.used(of.id);
        let backlog = if of.queue.amqp.is_some() {
            backlog
        } else {
            Backlog { ready: used.messages, bytes: used.bytes, ..backlog }
        };
        PolicyEffect::of(&of.name, policy.as_ref(), arguments, backlog)
    }

    fn exchange_info(&self, namespace: NamespaceId, name: &Name) -> Option<ExchangeInfo> {
        let Traffic { published, unroutable } =
            self.traffic.get(&(namespace, name.clone())).copied().unwrap_or_default();
        Some(ExchangeInfo {
            name: name.clone(),
            declaration: self.exchange(namespace, name)?,
            owner: self.stored_exchange(namespace, name).and_then(|(_, it)| user_name(&it.owner)),
            bindings: BTreeSet::from_iter(
                self.bindings_from(namespace, name).iter().map(|id| &self.bindings[id].binding),
            )
            .len() as u64,
            published,
            unroutable,
            policy: applicable(self.policies_of(namespace), name, PolicySubject::Exchange).map(AppliedPolicy::from),
            delayed: self
                .stored_exchange(namespace, name)
                .map_or(0, |(id, _)| self.scheduled.values().filter(|it| it.exchange == Some(id)).count() as u64),
        })
    }

    fn visible_bindings(&self, actor: &Actor) -> Vec<BindingInfo> {
        let own = self.bindings.values().filter(|it| it.owner.namespace == actor.namespace && !it.is_orphan());
        let visible = own.filter(|it| self.may_see_binding(actor, &it.binding.source, &it.binding.target));
        let mut listed = Vec::from_iter(visible.map(|it| BindingInfo {
            binding: it.binding.clone(),
            owner: user_name(&it.owner),
            is_suspended: self.is_binding_suspended(it),
            owners: self.owners_of(actor.namespace, &SharedObject::Binding(it.binding.clone())),
        }));
        // The oldest copy that is not suspended stands for all.
        listed.sort_by_key(|it| (it.binding.clone(), it.is_suspended));
        listed.dedup_by(|a, b| a.binding == b.binding);
        listed
    }
}
