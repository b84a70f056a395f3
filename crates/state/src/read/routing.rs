//! Dispatches [`RoutingQuery`]s, and describes exchanges and bindings.

use restante_proto::limits::MATCHING_STEPS_PER_UNIT;
use restante_proto::request::query::Page;
use restante_proto::routing::{AppliedPolicy, PolicySubject};
use restante_proto::routing::{Binding, BindingInfo, BindingTarget, ExchangeInfo, RoutingAnswer, RoutingQuery};
use restante_proto::security::ownership::SharedObject;
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::{Name, NamespaceId};

use super::pages::{Reader, capped};
use super::scan::{PartialPage, Scan};
use super::{connections, dry_run};
use crate::catalog::amqp::exchanges::{BindingList, binding_bytes, built_in_index};
use crate::catalog::router::permissions::is_binding_suspended;
use crate::entry::actor::Principal;
use crate::entry::work::WorkBudget;

pub(super) fn answer<'a>(grants: &'a Grants, query: &'a RoutingQuery, max_bytes: usize) -> Scan<'a, RoutingAnswer> {
    let namespace = grants.namespace();
    match query {
        RoutingQuery::Exchange(name) => {
            lookup(move |reader| RoutingAnswer::Exchange(reader.exchange_info(namespace, name)))
        }
        RoutingQuery::IsBound(binding) => lookup(move |Reader { catalog, .. }| {
            let caller = Principal::of(grants.actor());
            let own = catalog.exchanges.copies(namespace, binding).find(|(_, it)| it.owner == caller);
            RoutingAnswer::IsBound(
                own.is_some_and(|(_, it)| !catalog.exchanges.is_orphan(it) && !is_binding_suspended(catalog, it)),
            )
        }),
        RoutingQuery::Exchanges { after, limit } => {
            exchanges(grants, after, *limit).map(|page| RoutingAnswer::Exchanges(page.items, page.more))
        }
        RoutingQuery::Bindings { source, target, after, limit } => {
            bindings(grants, (source.as_ref(), target.as_ref()), PartialPage::new(after, capped(*limit)), max_bytes)
                .map(|page| RoutingAnswer::Bindings(page.items, page.more))
        }
        RoutingQuery::Queue(name) => {
            lookup(move |reader| RoutingAnswer::Queue(reader.declared_queue_info(grants, name)))
        }
        RoutingQuery::DryRun(request) => dry_run::scan(grants, request).map(RoutingAnswer::DryRun),
        RoutingQuery::Policies => lookup(move |reader| RoutingAnswer::Policies(reader.policy_list(namespace))),
        RoutingQuery::PolicyEffects { name, policy, after, limit } => {
            super::policies::effects(namespace, (name, policy.as_deref()), after, *limit)
                .map(|page| RoutingAnswer::PolicyEffects(page.items, page.more))
        }
        RoutingQuery::Connections { after, limit } => {
            connections::list(grants, *after, *limit).map(|page| RoutingAnswer::Connections(page.items, page.more))
        }
    }
}

/// A scan that reads one object.
fn lookup<'a>(read: impl Fn(&Reader<'_>) -> RoutingAnswer + Send + 'a) -> Scan<'a, RoutingAnswer> {
    Scan::new(move |reader, step| {
        step.begin_item()?;
        step.spend(WorkBudget::ROW);
        Ok(read(reader))
    })
}

fn exchanges<'a>(grants: &'a Grants, after: &Option<Name>, limit: u32) -> Scan<'a, Page<ExchangeInfo>> {
    let mut page = PartialPage::new(after, capped(limit));
    let namespace = grants.namespace();
    Scan::new(move |reader, step| {
        let next = |after: &str| reader.catalog.exchanges.name_after(namespace, after);
        let names = std::iter::successors(next(page.after().as_deref().unwrap_or("")), |name| next(name));
        page.fill(step, names.map(|name| (name.clone(), name)), |name, step| {
            let matching = reader.catalog.policies(namespace).map_or(0, |it| it.steps(&name, PolicySubject::Exchange));
            step.spend(2 + grants.check_units(&name) + matching / MATCHING_STEPS_PER_UNIT);
            Ok(reader.exchange_info(namespace, &name).filter(|_| grants.allows(Action::Monitor, Kind::Exchange, &name)))
        })
    })
}

fn bindings<'a>(
    grants: &'a Grants,
    (source, target): (Option<&'a Name>, Option<&'a BindingTarget>),
    mut page: PartialPage<Binding, BindingInfo>,
    max_bytes: usize,
) -> Scan<'a, Page<BindingInfo>> {
    let namespace = grants.namespace();
    let mut bytes = 0;
    Scan::new(move |reader, step| {
        let catalog = reader.catalog;
        let exchanges = &reader.catalog.exchanges;
        let list = match (source, target) {
            (_, Some(target)) => catalog.target_id(namespace, target).ok().map(BindingList::To),
            (Some(source), None) => exchanges.find(namespace, source).map(|it| BindingList::From(it.id)),
            (None, None) => Some(BindingList::All(namespace)),
        };
        while let Some(stored) =
            list.and_then(|it| exchanges.binding(exchanges.binding_after(it, page.after().as_ref())?))
        {
            step.begin_item()?;
            let binding = &*stored.binding;
            let to = stored.binding.target.name();
            step.spend(binding_bytes(binding) / 128 + grants.check_units(&binding.source) + grants.check_units(to));
            let mut item = None;
            if source.is_none_or(|source| *source == binding.source)
                && !exchanges.is_orphan(stored)
                && grants.may_see_binding(&binding.source, &binding.target)
            {
                let size = binding_bytes(binding) as usize + binding.source.len() + to.len();
                if bytes > 0 && bytes + size > max_bytes {
                    return Ok(page.take(true));
                }
                bytes += size;
                let active = exchanges.copies(namespace, binding).map(|(_, it)| it).find(|it| {
                    step.spend(WorkBudget::ROW + reader.owner_units(it.owner, to));
                    !is_binding_suspended(catalog, it)
                });
                let owner = reader.owner_name(active.unwrap_or(stored).owner);
                let is_suspended = active.is_none();
                let owners = catalog.owners_of(namespace, &SharedObject::Binding(binding.clone()));
                step.spend(owners.len() as u64 * WorkBudget::ROW);
                item = Some(BindingInfo { binding: binding.clone(), owner, is_suspended, owners });
            }
            if let Some(full) = page.pass(binding.clone(), item) {
                return Ok(full);
            }
        }
        Ok(page.take(false))
    })
}

impl Reader<'_> {
    fn exchange_info(&self, namespace: NamespaceId, name: &Name) -> Option<ExchangeInfo> {
        let exchange = self.catalog.exchanges.find(namespace, name)?;
        let built_in = || {
            self.catalog.access.namespaces.get(&namespace)?.record.traffic.get(&(built_in_index(name)? as u8)).copied()
        };
        let traffic = exchange.stored.map(|it| it.traffic).or_else(built_in).unwrap_or_default();
        Some(ExchangeInfo {
            name: name.clone(),
            declaration: exchange.declaration(),
            owner: exchange.stored.and_then(|it| self.owner_name(it.owner)),
            bindings: self.catalog.exchanges.count(BindingList::From(exchange.id)),
            published: traffic.published,
            unroutable: traffic.unroutable,
            policy: self
                .catalog
                .policies(namespace)
                .and_then(|it| it.find(name, PolicySubject::Exchange))
                .map(AppliedPolicy::from),
            delayed: exchange.stored.map_or(0, |it| it.delayed),
        })
    }

    pub(super) fn owner_name(&self, owner: Principal) -> Option<Name> {
        Some(self.catalog.accounts.get(owner)?.record.actor.subject.as_ref()?.name.clone())
    }
}
