//! [`Scan`]: a read that runs in steps, each within one [`WorkBudget`].
//!
//! Between two steps a scan keeps only names and ids, so the state may change. It examines its items in order: one that
//! exists throughout is seen exactly once, as it was at some moment of the scan.

use std::io;

use restante_proto::ErrorCode;
use restante_proto::request::query::Page;
use restante_proto::security::permission::{Action, Grants, Kind};

use super::pages::{Reader, is_visible};
use crate::catalog::destination::Destination;
use crate::entry::actor::Principal;
use crate::entry::context::RequestError;
use crate::entry::work::WorkBudget;

/// Why a step has ended without the result of its scan.
#[derive(Debug)]
pub enum ScanStop {
    /// The budget is spent. The next step continues from here.
    Spent,
    /// The next step needs this read. Run it while the state is not locked.
    Read(UnlockedRead),
    /// The scan has failed, and must not be continued.
    Failed(RequestError),
}

/// A read that is too large for a step, and does not need the state. It passes its result to its scan.
pub struct UnlockedRead(pub(super) Box<dyn FnOnce() + Send>);

impl UnlockedRead {
    /// Runs the read. It blocks on the disk.
    pub fn run(self) {
        (self.0)();
    }
}

impl std::fmt::Debug for UnlockedRead {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("UnlockedRead").finish_non_exhaustive()
    }
}

impl From<io::Error> for ScanStop {
    fn from(error: io::Error) -> Self {
        Self::Failed(error.into())
    }
}

impl From<ErrorCode> for ScanStop {
    fn from(code: ErrorCode) -> Self {
        Self::Failed(code.into())
    }
}

/// Counts what one step of a scan examines, in the units of [`WorkBudget`].
#[derive(Debug)]
pub struct ScanStep {
    budget: WorkBudget,
    before_last_item: u64,
}

impl ScanStep {
    /// Starts a step.
    pub fn new(budget: WorkBudget) -> Self {
        Self { budget, before_last_item: 0 }
    }

    /// Counts one more item. The scan must move past it before it begins another, or a small budget makes no progress.
    ///
    /// # Errors
    /// [`ScanStop::Spent`] if the item must be left to the next step.
    pub fn begin_item(&mut self) -> Result<(), ScanStop> {
        if self.budget.is_spent() {
            return Err(ScanStop::Spent);
        }
        self.before_last_item = self.budget.spent();
        self.budget.spend(1);
        Ok(())
    }

    /// Counts further work on the current item.
    pub fn spend(&mut self, units: u64) {
        self.budget.spend(units);
    }

    /// The units of all items.
    pub fn spent(&self) -> u64 {
        self.budget.spent()
    }

    /// The units of the last item, by which the step may exceed its budget.
    pub fn last_item(&self) -> u64 {
        self.spent() - self.before_last_item
    }

    /// Whether listings show a destination to the holder of `grants`.
    pub(super) fn shows(&mut self, grants: &Grants, destination: &Destination) -> bool {
        self.spend(grants.check_units(&destination.name));
        is_visible(grants, destination)
    }

    /// Whether listings show a topic to the holder of `grants`.
    pub(super) fn shows_topic(&mut self, grants: &Grants, topic: &str) -> bool {
        self.spend(grants.check_units(topic));
        grants.allows(Action::Monitor, Kind::Topic, topic)
    }
}

type Advance<'a, T> = dyn FnMut(&Reader<'_>, &mut ScanStep) -> Result<T, ScanStop> + Send + 'a;

/// A read that results in a `T`, with its progress. [`crate::StateMachine::advance`] runs its next step.
pub struct Scan<'a, T>(Box<Advance<'a, T>>);

impl<'a, T: 'a> Scan<'a, T> {
    pub(super) fn new(advance: impl FnMut(&Reader<'_>, &mut ScanStep) -> Result<T, ScanStop> + Send + 'a) -> Self {
        Self(Box::new(advance))
    }

    pub(crate) fn advance(&mut self, reader: &Reader<'_>, step: &mut ScanStep) -> Result<T, ScanStop> {
        (self.0)(reader, step)
    }

    pub(super) fn map<U: 'a>(mut self, convert: fn(T) -> U) -> Scan<'a, U> {
        Scan::new(move |reader, step| self.advance(reader, step).map(convert))
    }
}

/// A page that is filled over several steps.
pub(super) struct PartialPage<K, T> {
    /// The key of the last candidate that was examined.
    after: Option<K>,
    items: Vec<T>,
    limit: usize,
}

impl<K: Clone, T> PartialPage<K, T> {
    pub fn new(after: &Option<K>, limit: usize) -> Self {
        Self { after: after.clone(), items: Vec::new(), limit }
    }

    /// The key after which the remaining candidates start.
    pub fn after(&self) -> Option<K> {
        self.after.clone()
    }

    /// Moves past the candidate `key`, and adds its item if it has one. Returns the page if that item does not fit.
    pub fn pass(&mut self, key: K, item: Option<T>) -> Option<Page<T>> {
        if item.is_some() && self.items.len() == self.limit {
            return Some(self.take(true));
        }
        self.after = Some(key);
        self.items.extend(item);
        None
    }

    pub fn take(&mut self, more: bool) -> Page<T> {
        Page { items: std::mem::take(&mut self.items), more }
    }

    /// Examines the remaining `candidates` until the page is complete. `describe` returns `None` for one that is not listed.
    pub fn fill<C>(
        &mut self,
        step: &mut ScanStep,
        candidates: impl Iterator<Item = (K, C)>,
        mut describe: impl FnMut(C, &mut ScanStep) -> io::Result<Option<T>>,
    ) -> Result<Page<T>, ScanStop> {
        for (key, candidate) in candidates {
            step.begin_item()?;
            let item = describe(candidate, step)?;
            step.spend(if item.is_some() { WorkBudget::ROW } else { 0 });
            if let Some(page) = self.pass(key, item) {
                return Ok(page);
            }
        }
        Ok(self.take(false))
    }
}

impl Reader<'_> {
    /// The units that it takes to collect the permissions of an account, and to check `name` against them.
    pub(super) fn owner_units(&self, owner: Principal, name: &str) -> u64 {
        self.catalog.standing_grants(owner).map_or(0, |grants| 2 + 3 * grants.check_units(name))
    }

    /// The units that it takes to read a destination's oldest message, its consumers and its dead-letter route.
    pub(super) fn description_units(&self, of: &Destination) -> u64 {
        let consumers = self.catalog.consumers.of_queue(of.log_id(), restante_proto::Id(0)).count() as u64;
        WorkBudget::ROW + consumers + of.details().routed_by.map_or(0, |owner| self.owner_units(owner, &of.name))
    }
}
