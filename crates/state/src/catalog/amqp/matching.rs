//! Finds the queues to which an exchange routes a message.
//!
//! Bindings and alternate exchanges act with the current permissions of their owners.

use std::cell::OnceCell;

use restante_proto::limits::{FANOUT_MAX, OBJECT_COST_BYTES, ROUTE_UNITS_MAX};
use restante_proto::routing::arguments::HeaderMatch;
use restante_proto::routing::{Arguments, Binding, BindingTarget, ExchangeKind, Value, headers};
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::{Id, NamespaceId};
use rustc_hash::{FxHashMap, FxHashSet};

use super::declarers::Declarers;
use super::exchanges::{Exchange, StoredBinding, binding_bytes};
use crate::catalog::objects::Catalog;
use crate::entry::actor::Principal;
use crate::entry::work::WorkBudget;
use crate::index::log::LogId;

/// Where a message goes.
pub(crate) struct Matched {
    /// The keys of the queues, each once, in the order of their ids.
    pub queues: Vec<u32>,
    /// The work that it took to find them, which the caller must charge to its budget.
    pub units: u64,
    /// `false` if the search has exceeded [`ROUTE_UNITS_MAX`] or [`FANOUT_MAX`]. The message must then go nowhere.
    pub is_complete: bool,
    /// Whether the result depends on other headers than the routing keys.
    pub reads_headers: bool,
}

/// Whether the header `table` of a message matches the `arguments` of a binding. A void argument matches any value.
fn matches_headers(arguments: &Arguments, table: &Arguments) -> bool {
    let Ok(mode) = HeaderMatch::of(arguments) else { return false };
    let includes_x = matches!(mode, HeaderMatch::AllWithX | HeaderMatch::AnyWithX);
    let mut compared =
        arguments.iter().filter(|(name, _)| *name != "x-match" && (includes_x || !name.starts_with("x-")));
    let is_met =
        |(name, wanted): (&String, &Value)| table.get(name).is_some_and(|it| *wanted == Value::Void || it == wanted);
    match mode {
        HeaderMatch::All | HeaderMatch::AllWithX => compared.all(is_met),
        HeaderMatch::Any | HeaderMatch::AnyWithX => compared.any(is_met),
    }
}

/// The search for the queues of one message.
struct Search<'a> {
    catalog: &'a Catalog,
    namespace: NamespaceId,
    keys: &'a [&'a str],
    head: &'a [u8],
    table: OnceCell<Arguments>,
    grants: FxHashMap<Principal, Option<Grants>>,
    /// The exchanges to which others have passed the message.
    pending: Vec<Exchange<'a>>,
    queues: Vec<u32>,
    work: WorkBudget,
}

impl<'a> Search<'a> {
    /// Visits each exchange once, so that a cycle of bindings ends.
    fn start_at(&mut self, first: Exchange<'a>) {
        let mut visited = FxHashSet::default();
        self.visit(first);
        while let Some(next) = self.pending.pop().filter(|_| !self.work.is_spent()) {
            if next.id != first.id && visited.insert(next.id) {
                self.visit(next);
            }
        }
    }

    fn visit(&mut self, exchange: Exchange<'a>) {
        let exchanges = &self.catalog.exchanges;
        let before = self.queues.len() + self.pending.len();
        match (exchanges.keys(exchange.id), exchange.kind) {
            (None, _) => {}
            (Some(index), kind @ (ExchangeKind::Fanout | ExchangeKind::Headers)) => self.follow(index.all(), kind),
            (Some(index), kind) => {
                for key in self.keys {
                    self.work.spend(1 + key.len() as u64 / 64);
                    if self.work.is_spent() {
                        return;
                    } else if kind == ExchangeKind::Direct {
                        self.follow(index.equal_to(key), kind);
                    } else {
                        let matching = index.matching(key, &mut self.work);
                        self.follow(matching, kind);
                    }
                }
            }
        }
        if self.queues.len() + self.pending.len() == before
            && let Some(stored) = exchange.stored
            && let Some(alternate) = &stored.declaration.alternate
        {
            let catalog = self.catalog;
            for grants in catalog.route_grants(stored.owner, &stored.declarers) {
                self.work.spend(1 + grants.check_units(alternate) / 8);
                if !grants.allows(Action::Subscribe, Kind::Exchange, &stored.name) {
                    continue;
                }
                if alternate.is_empty() {
                    self.visit_default(Some(&grants));
                } else if grants.may_publish(alternate, "") {
                    return self.pending.extend(exchanges.find(self.namespace, alternate));
                }
            }
        }
    }

    /// Adds the queues that the keys name, as far as `sender` may send to them.
    fn visit_default(&mut self, sender: Option<&Grants>) {
        for key in self.keys {
            self.work.spend(1 + key.len() as u64 / 64 + sender.map_or(0, |it| it.check_units(key) / 16));
            if let Some(queue) = self.catalog.usable_queue(self.namespace, key)
                && !self.work.is_spent()
                && sender.is_none_or(|it| it.may_publish("", key))
            {
                self.queues.push(queue);
            }
        }
    }

    fn follow(&mut self, bindings: impl Iterator<Item = &'a Id>, kind: ExchangeKind) {
        let catalog = self.catalog;
        for stored in bindings.filter_map(|id| catalog.exchanges.binding(*id)) {
            if self.work.is_spent() {
                return;
            }
            self.work.spend(1);
            let binding = &*stored.binding;
            if kind == ExchangeKind::Headers {
                self.work.spend((binding_bytes(binding) - OBJECT_COST_BYTES) / 128);
                if !matches_headers(&binding.arguments, self.table.get_or_init(|| headers::table(self.head))) {
                    continue;
                }
            }
            if catalog.exchanges.is_orphan(stored) || !self.permits(stored.owner, binding) {
                continue;
            }
            match &binding.target {
                BindingTarget::Queue(_) => {
                    self.queues
                        .extend(catalog.owner_of(LogId(stored.target.0)).filter(|key| !catalog.is_abandoned(*key)));
                }
                BindingTarget::Exchange(name) => self.pending.extend(catalog.exchanges.find(self.namespace, name)),
            }
        }
    }

    /// Whether `owner` could add `binding` now.
    fn permits(&mut self, owner: Principal, binding: &Binding) -> bool {
        if !self.catalog.is_user(owner) {
            return true;
        }
        let Some(grants) = self.grants.entry(owner).or_insert_with(|| self.catalog.standing_grants(owner)) else {
            return false;
        };
        // These permissions have no wildcards but a trailing one, so they take far less work than those on topics.
        self.work.spend((grants.check_units(&binding.source) + grants.check_units(binding.target.name())) / 16);
        grants.may_bind(&binding.source, &binding.target)
    }
}

impl Catalog {
    /// Routes a message that has these routing `keys`, and whose content starts with `head`. Returns `None` if the exchange
    /// does not exist. The empty name is the default exchange.
    pub(crate) fn match_exchange(
        &self,
        namespace: NamespaceId,
        exchange: &str,
        keys: &[&str],
        head: &[u8],
    ) -> Option<Matched> {
        let table = Default::default();
        let grants = Default::default();
        let pending = Default::default();
        let queues = Default::default();
        let work = WorkBudget::of(ROUTE_UNITS_MAX);
        let mut search = Search { catalog: self, namespace, keys, head, table, grants, pending, queues, work };
        match exchange {
            "" => search.visit_default(None),
            name => search.start_at(self.exchanges.find(namespace, name)?),
        }
        let Search { mut queues, work, table, .. } = search;
        queues.sort_unstable_by_key(|key| self.destinations.get(*key).id);
        queues.dedup();
        let is_complete = !work.is_spent() && queues.len() <= FANOUT_MAX;
        Some(Matched { queues, units: work.spent(), is_complete, reads_headers: table.get().is_some() })
    }

    /// Whether a user still exists, and its JWT has not expired.
    pub(super) fn is_valid_declarer(&self, actor: &Actor) -> bool {
        let claims = actor.subject.as_ref().and_then(|subject| subject.claims());
        !self.access.is_deleted(actor) && claims.is_none_or(|claims| self.utc < claims.expires_at)
    }

    /// The permissions of the users for whom an alternate or a dead-letter exchange may act.
    fn route_grants(&self, owner: Principal, declarers: &Declarers) -> impl Iterator<Item = Grants> {
        let others = declarers.0.iter().filter(|actor| self.is_valid_declarer(actor));
        self.standing_grants(owner).into_iter().chain(others.map(|actor| self.access.grants_of_actor(actor)))
    }

    /// Whether the queue at `key` may pass a dead letter to an exchange, which routes it to `queues`.
    pub(crate) fn may_route(&self, key: u32, exchange: &str, queues: &[u32]) -> bool {
        let Some(declared) = self.destinations.get(key).declared() else { return false };
        self.route_grants(declared.owner, &declared.declarers).any(|grants| match exchange {
            "" => queues.iter().all(|key| grants.may_publish("", &self.destinations.get(*key).name)),
            name => grants.may_publish(name, ""),
        })
    }

    /// Whether the owner of a binding could not add it now.
    pub(crate) fn is_binding_suspended(&self, stored: &StoredBinding) -> bool {
        !self
            .standing_grants(stored.owner)
            .is_some_and(|grants| grants.may_bind(&stored.binding.source, &stored.binding.target))
    }
}
