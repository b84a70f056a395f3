//! Queries about exchanges and bindings.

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
            RoutingQuery::Connections { after, limit } => {
                let page = page(self.list_connections(actor, *after), *limit, QUERY_RESULTS_MAX);
                RoutingAnswer::Connections(page.items, page.more)
            }
        })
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
