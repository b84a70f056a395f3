//! Shares the work budget of an entry among its tasks and among namespaces.
//!
//! An entry has one [`WorkBudget`] for fan-out and one for everything else, so that a deletion never holds a publish back. Both
//! are spent in log order. Once one is spent, each further **turn** still gets a reserve: a turn is one [`Task`] of one
//! namespace, or of the cluster. So an entry does at most twice its budget, plus one item for each turn.

use restante_proto::NamespaceId;
use restante_proto::limits::PREFETCH_MAX;
use rustc_hash::FxHashMap;

use super::previous::Rules;
use super::work::{WorkBudget, WorkLimits};

/// The number of turns that get a full reserve. Later ones get one item.
const RESERVES: u64 = 8;
/// The units that a message may take without counting as fan-out. The size of an entry bounds their sum.
const FREE_UNITS_PER_MESSAGE: u64 = 2 * WorkBudget::ROW;
/// While the cluster has one namespace, fan-out gets this many steps, because what exceeds it must be sent again.
const UNSHARED_FANOUT_STEPS: u64 = 4;

/// Work that an entry can leave to later entries or commands.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Task {
    /// Routes and copies messages.
    Fanout,
    /// The same for the occurrences of schedules, which the sends of their namespace must not crowd out.
    Occur,
    /// The same for dead letters.
    Reroute,
    /// Replays last values, and examines a session's subscriptions.
    Subscribe,
    /// Delivers due messages.
    Deliver,
    /// Removes messages whose TTL has ended.
    Expire,
    /// Evicts retained messages and last values by age.
    Evict,
    CheckLeases,
    EndBackoffs,
    WakeQueues,
    ExpireKeys,
    EndSessions,
    /// Removes messages by limits and purges.
    Remove,
    /// Drops messages for a send, beyond what keeps its inbox from growing.
    Drop,
    /// Applies changed settings, and removes what deleted objects have left.
    Sweep,
    SweepDelayed,
    /// Deletes objects of accounts, and last values.
    Delete,
    Redrive,
    /// Dead-letters declined jobs.
    DeadLetter,
    /// Continues the work of earlier entries.
    Continue,
    /// Cancels delayed messages.
    Cancel,
    /// Removes the rows of a destination that is being deleted.
    Release,
    /// Passes the changes of jobs on to those that depend on them.
    UpdateDependents,
    /// Links acked jobs to their continuations. It is never put off, so it must not use the reserve of another task.
    LinkContinuations,
}

impl Task {
    fn fans_out(self) -> bool {
        matches!(self, Self::Fanout | Self::Occur | Self::Reroute | Self::Subscribe)
    }

    /// The rows that 0.2 allows, in place of a share of the budget.
    fn previous_limit(self) -> u64 {
        match self {
            Self::Redrive | Self::DeadLetter | Self::UpdateDependents | Self::LinkContinuations => 2048,
            Self::WakeQueues | Self::EndSessions | Self::Remove | Self::Delete | Self::Continue => 4096,
            Self::CheckLeases | Self::Sweep | Self::SweepDelayed | Self::Cancel => 8192,
            Self::Deliver | Self::Expire | Self::Evict | Self::EndBackoffs | Self::Drop => 16_384,
            Self::ExpireKeys => 20_000,
            Self::Release => PREFETCH_MAX.into(),
            Self::Fanout | Self::Occur | Self::Reroute | Self::Subscribe => u32::MAX.into(),
        }
    }

    /// The units with which it makes progress. A sweep takes a row for an inbox, and one for its first message.
    fn least(self) -> u64 {
        if self == Self::Sweep { 2 * WorkBudget::ROW } else { 1 }
    }
}

/// A task of one namespace, or of the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct Turn(Task, Option<NamespaceId>);

impl From<Task> for Turn {
    fn from(task: Task) -> Self {
        Self(task, None)
    }
}

impl From<(Task, NamespaceId)> for Turn {
    fn from((task, namespace): (Task, NamespaceId)) -> Self {
        Self(task, Some(namespace))
    }
}

struct Pool {
    common: WorkBudget,
    /// Counts the first `reserve` units of each turn.
    reserves: WorkBudget,
    reserve: u64,
}

impl Pool {
    fn new(units: u64) -> Self {
        Self { common: WorkBudget::of(units), reserves: WorkBudget::of(units), reserve: units / RESERVES }
    }
}

/// The work that one entry may still do.
pub(crate) struct EntryBudget {
    limits: WorkLimits,
    is_shared: bool,
    fanout: Pool,
    other: Pool,
    /// The units that each turn has spent.
    turns: FxHashMap<Turn, u64>,
}

impl EntryBudget {
    /// The budget of an entry with `commands` commands. Each adds a row, so that timers keep up with the sends that set them.
    pub fn new(limits: WorkLimits, rules: Rules, commands: u64, namespaces: usize) -> Self {
        let rows = limits.lower(WorkBudget::STEP / WorkBudget::ROW / 2 + commands);
        let steps = if namespaces > 1 { 1 } else { UNSHARED_FANOUT_STEPS };
        Self {
            limits,
            is_shared: rules.shares_work_budget(),
            fanout: Pool::new(limits.fanout().unwrap_or(steps * WorkBudget::STEP)),
            other: Pool::new(rows * WorkBudget::ROW),
            turns: FxHashMap::default(),
        }
    }

    /// [`Rules::shares_work_budget`] at the start of the entry.
    pub fn is_shared(&self) -> bool {
        self.is_shared
    }

    fn key(&self, Turn(task, namespace): Turn) -> Turn {
        Turn(task, namespace.filter(|_| self.is_shared))
    }

    pub fn units_left(&self, turn: impl Into<Turn>) -> u64 {
        let turn @ Turn(task, _) = self.key(turn.into());
        let spent = self.turns.get(&turn).copied().unwrap_or(0);
        if !self.is_shared {
            let rows = if task.fans_out() { task.previous_limit() } else { self.lower(task.previous_limit()) };
            return (rows * WorkBudget::ROW).max(task.least()).saturating_sub(spent);
        }
        let pool = if task.fans_out() { &self.fanout } else { &self.other };
        let reserve = pool.reserve.saturating_sub(spent).min(pool.reserves.left());
        pool.common.left().max(reserve).max(task.least().saturating_sub(spent))
    }

    pub fn rows_left(&self, turn: impl Into<Turn>) -> u64 {
        self.units_left(turn).div_ceil(WorkBudget::ROW)
    }

    /// Whether a turn may start on one more item.
    pub fn allows(&self, turn: impl Into<Turn>) -> bool {
        self.units_left(turn) > 0
    }

    pub fn spend(&mut self, turn: impl Into<Turn>, rows: u64) {
        self.spend_units(turn, rows.saturating_mul(WorkBudget::ROW));
    }

    pub fn spend_units(&mut self, turn: impl Into<Turn>, units: u64) {
        if units == 0 {
            return;
        }
        let turn = self.key(turn.into());
        let pool = if turn.0.fans_out() { &mut self.fanout } else { &mut self.other };
        let spent = self.turns.entry(turn).or_default();
        pool.common.spend(units);
        pool.reserves.spend(units.min(pool.reserve.saturating_sub(*spent)));
        *spent = spent.saturating_add(units);
    }

    /// The units that all tasks other than fan-out have spent.
    pub fn spent(&self) -> u64 {
        self.other.common.spent()
    }

    /// Counts what other tasks have spent since [`Self::spent`] was `since` against the reserve of the turn that caused it.
    pub fn attribute(&mut self, turn: Turn, since: u64) {
        if self.is_shared {
            let units = self.spent() - since;
            let spent = self.turns.entry(turn).or_default();
            *spent = spent.saturating_add(units);
        }
    }

    /// Starts a pass of a task that 0.2 limits for each pass, not for each entry.
    pub fn start_pass(&mut self, turn: impl Into<Turn>) {
        if !self.is_shared {
            self.turns.remove(&self.key(turn.into()));
        }
    }

    /// The units of fan-out that `messages` messages may take without spending the budget.
    pub fn free_units(&self, messages: usize) -> u64 {
        self.limits.fanout().map_or(FREE_UNITS_PER_MESSAGE * messages as u64, |_| 0)
    }

    /// See [`WorkLimits::capped_at`].
    pub fn lower(&self, limit: u64) -> u64 {
        self.limits.lower(limit)
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::FeatureLevel;

    use super::*;

    /// The rows that each of 100 namespaces gets in one entry.
    fn shares(level: FeatureLevel) -> Vec<u64> {
        let mut budget = EntryBudget::new(WorkLimits::default(), Rules::at(level), 0, 100);
        Vec::from_iter((0..100).map(|id| (Task::Delete, NamespaceId(id))).map(|turn| {
            let rows = budget.rows_left(turn);
            budget.spend(turn, rows);
            assert!(!budget.allows(turn) && budget.allows((Task::Fanout, turn.1)));
            rows
        }))
    }

    #[test]
    fn every_namespace_has_a_turn_and_the_sum_is_bounded() {
        assert_eq!(shares(FeatureLevel::V0_3), [&[1024][..], &[128; 7], &[1; 92]].concat());
        assert_eq!(shares(FeatureLevel::INITIAL), [&[4096][..], &[0; 99]].concat());
    }
}
