//! Draws actions and all their options from their types.
//!
//! Structs are built without `..` and enums with [`variant!`], so a new field or variant does not compile until it is
//! drawn. The model's state steers the draws towards objects that exist and calls that have an effect.

/// Draws a variant of an enum. Each arm is `weight => Variant fields`, and every variant needs one.
macro_rules! variant {
    ($draw:ident, $type:ident {
        $($weight:expr => $variant:ident $({ $($named:tt)* })? $(( $($unnamed:tt)* ))?,)+
    }) => {{
        let weights = [$((concat!(stringify!($type), stringify!($variant)), $weight)),+];
        let chosen = $draw.weighted(&weights);
        let mut arms = 0..;
        let value = $(if arms.next() == Some(chosen) {
            $type::$variant $({ $($named)* })? $(( $($unnamed)* ))?
        } else)+ {
            unreachable!("one arm is chosen")
        };
        match value {
            $($type::$variant { .. })|+ => value,
        }
    }};
}

mod access;
mod actions;
mod dormancy;
mod forgeries;
mod incidents;
mod jobs;
mod messages;
mod mqtt;
mod names;
mod operations;
mod queries;
mod relations;
mod releases;
mod routing;
mod tasks;

use std::ops::RangeInclusive;
use std::sync::atomic::AtomicU64;

use rand::RngExt as _;
use rand::seq::{IndexedRandom as _, IteratorRandom as _};
use restante_model::Model;
use restante_proto::{NamespaceId, Timestamp};

pub(super) use self::dormancy::{Comeback, OwnedRoute};
pub(super) use self::routing::{DECLARED_QUEUES, EXCHANGES};
use super::swarm::Swarm;
use crate::history::{Action, Call, History, Observation};
use crate::plan::{EPOCH_MS, Feature, Plan};
use crate::rng::SeededRng;

/// A duration that outlasts every run, in milliseconds. Such a timer must not delay earlier ones.
pub(super) const LONG_MS: u64 = 2 * 60 * 60 * 1000;
/// Consumers wait for the end of a pause of up to this many milliseconds. Longer ones outlast the run.
pub(super) const SHORT_PAUSE_MS: u64 = 1000;

/// Everything that a draw depends on.
pub(super) struct Draw<'a> {
    pub rng: &'a mut SeededRng,
    pub plan: &'a Plan,
    pub swarm: &'a Swarm,
    pub history: &'a History,
    /// The state from which names, ids and offsets are taken.
    pub model: &'a Model,
    /// The namespace from which they are taken.
    pub namespace: NamespaceId,
    /// The next unused label.
    pub labels: &'a AtomicU64,
}

impl<'a> Draw<'a> {
    /// Sometimes takes the following ids from an earlier state or another namespace.
    fn maybe_go_stale(&mut self) {
        if self.uses(Feature::StaleHandles, 0.12) {
            self.model = self.history.ledger.choose(self.rng).map_or(self.model, |applied| &applied.state);
        }
        if self.uses(Feature::StaleHandles, 0.08) {
            self.namespace = self.any(self.model.namespaces.keys().copied()).unwrap_or_default();
        }
    }

    /// Picks an index by its weight times the seed's emphasis on its name.
    fn weighted(&mut self, weights: &[(&str, u32)]) -> usize {
        let weights: Vec<_> = weights.iter().map(|(name, base)| base * self.swarm.emphasis(name)).enumerate().collect();
        weights.choose_weighted(self.rng, |(_, weight)| *weight).expect("some variant needs no feature").0
    }

    /// A factor for weights: 1 if the feature is on, and otherwise 0.
    fn on(&self, feature: Feature) -> u32 {
        self.plan.has(feature).into()
    }

    fn chance(&mut self, probability: f64) -> bool {
        self.rng.random_bool(probability)
    }

    /// Whether to use a feature this time.
    fn uses(&mut self, feature: Feature, probability: f64) -> bool {
        self.plan.has(feature) && self.chance(probability)
    }

    /// Whether to draw a boundary value or an invalid one.
    fn is_odd(&mut self) -> bool {
        self.chance(self.swarm.odd_share)
    }

    fn between(&mut self, range: RangeInclusive<u64>) -> u64 {
        self.rng.random_range(range)
    }

    fn pick<T: Clone>(&mut self, items: &[T]) -> T {
        items.choose(self.rng).expect("a pool is not empty").clone()
    }

    fn any<T>(&mut self, items: impl IntoIterator<Item = T>) -> Option<T> {
        items.into_iter().choose(self.rng)
    }

    /// Picks one of the `usual` values, or rarely a boundary or invalid value from `odd`.
    fn usually<T: Clone>(&mut self, usual: &[T], odd: &[T]) -> T {
        if self.is_odd() { self.pick(odd) } else { self.pick(usual) }
    }

    fn maybe<T>(&mut self, probability: f64, draw: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.chance(probability).then(|| draw(self))
    }

    /// Like [`Self::maybe`], for an option that needs a feature.
    fn option<T>(&mut self, feature: Feature, probability: f64, draw: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.uses(feature, probability).then(|| draw(self))
    }

    fn several<T>(&mut self, count: RangeInclusive<u64>, mut draw: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.between(count)).map(|_| draw(self)).collect()
    }

    /// The duration of a timer in milliseconds. Most fire within the run.
    fn millis(&mut self) -> u64 {
        match self.between(0..=9) {
            _ if self.is_odd() => self.pick(&[0, 1]),
            0 => self.between(2..=50),
            1..=6 if self.plan.mix.dense > 0 => self.between(10..=300),
            1..=4 => self.between(50..=600),
            5..=6 => self.between(600..=4000),
            7..=8 => 1000 * self.between(1..=3),
            _ => LONG_MS,
        }
    }

    /// An instant that is `ahead` with this probability, and otherwise has passed.
    fn instant(&mut self, ahead: f64) -> Timestamp {
        let now = EPOCH_MS + super::elapsed().as_millis() as u64;
        Timestamp(if self.chance(ahead) { now + self.millis() } else { now - self.millis() })
    }

    /// The calls of all clients, newest first.
    fn calls(&self) -> impl Iterator<Item = &'a Call> + use<'a> {
        self.history.entries.iter().rev().filter_map(|entry| match &entry.observation {
            Observation::Called(call) => Some(&**call),
            _ => None,
        })
    }

    /// The actions of [`Self::calls`].
    fn actions(&self) -> impl Iterator<Item = &'a Action> + use<'a> {
        self.calls().map(|call| &call.action)
    }
}
