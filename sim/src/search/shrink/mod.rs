//! Minimizes a failing plan.
//!
//! The caller defines "fails", normally as having the same failure kind. [`Shrinker`] proposes smaller candidates and
//! is told which of them still fail. [`shrink`] drives it on several threads, and proptest drives it through
//! [`crate::search::strategy`]. The result does not depend on the number of threads.
//!
//! It first skips the operations that the explanation of the failure does not need. Then it drops faults by delta
//! debugging (all, then halves, quarters and so on), runs the [`passes`], and skips operations by delta debugging. This
//! repeats until nothing helps.

mod passes;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use self::passes::PASSES;
use crate::plan::Plan;
use crate::search::parallel::run_ordered;
use crate::verdict::counted;

/// Proposes smaller plans, and continues from each one that still fails.
#[derive(Debug, Clone)]
pub struct Shrinker {
    best: Plan,
    /// The latest candidate.
    proposed: Option<Plan>,
    cursor: Cursor,
    /// Sets of operations that may be enough for the failure, and have not been tried yet.
    hints: std::vec::IntoIter<BTreeSet<u32>>,
    /// The text of every candidate so far, to avoid repeats.
    seen: BTreeSet<String>,
    /// Whether any candidate failed in the current round.
    improved: bool,
}

/// The shrinker's position within a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cursor {
    /// Trying the hints.
    Hints,
    /// Dropping `chunk` items of `list` at a time, starting at index `from`.
    Drop { list: List, chunk: usize, from: usize },
    /// In `PASSES[pass]`, at `item`, with `made` candidates already proposed.
    Pass { pass: usize, item: usize, made: usize },
    /// Nothing is left to try.
    Done,
}

/// A list in a plan from which any items can be dropped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum List {
    Faults,
    /// The operations that are not skipped, last first, because skipping a later one changes less of the run.
    Operations,
}

impl List {
    fn len(self, plan: &Plan) -> usize {
        match self {
            Self::Faults => plan.faults.len(),
            Self::Operations => operations(plan).count(),
        }
    }

    fn start(self, plan: &Plan) -> Cursor {
        Cursor::Drop { list: self, chunk: self.len(plan), from: 0 }
    }

    fn without(self, plan: &Plan, from: usize, count: usize) -> Plan {
        let mut smaller = plan.clone();
        match self {
            Self::Faults => drop(smaller.faults.drain(from..(from + count).min(plan.faults.len()))),
            Self::Operations => smaller.skip.extend(operations(plan).rev().skip(from).take(count)),
        }
        smaller
    }
}

fn operations(plan: &Plan) -> impl DoubleEndedIterator<Item = u32> {
    (0..plan.operations).filter(|operation| !plan.skip.contains(operation))
}

impl Shrinker {
    /// Starts from a failing plan. Each of the `hints` is a set of operations that may be enough for the failure.
    pub fn new(plan: Plan, hints: Vec<BTreeSet<u32>>) -> Self {
        let seen = BTreeSet::from([plan.to_string()]);
        Self { best: plan, proposed: None, cursor: Cursor::Hints, hints: hints.into_iter(), seen, improved: false }
    }

    /// The smallest failing plan so far.
    pub fn best(&self) -> &Plan {
        &self.best
    }

    /// Returns the next candidate, or `None` when done. The previous candidate counts as passing unless
    /// [`Shrinker::still_fails`] was called.
    pub fn propose(&mut self) -> Option<&Plan> {
        self.proposed = None;
        while self.cursor != Cursor::Done {
            if let Some(plan) = self.next_candidate()
                && plan != self.best
                && self.seen.insert(plan.to_string())
            {
                self.proposed = Some(plan);
                break;
            }
        }
        self.proposed.as_ref()
    }

    /// Reports that the latest candidate failed, which makes it the new best plan.
    pub fn still_fails(&mut self) {
        let Some(plan) = self.proposed.take() else { return };
        self.best = plan;
        self.improved = true;
        match &mut self.cursor {
            // Later items have shifted into the dropped range, so try the same index again.
            Cursor::Drop { chunk, from, .. } => *from = from.saturating_sub(*chunk),
            Cursor::Pass { made, .. } => *made = 0,
            Cursor::Hints | Cursor::Done => {}
        }
    }

    /// Returns the candidate at the cursor, if there is one, and advances the cursor.
    fn next_candidate(&mut self) -> Option<Plan> {
        match self.cursor {
            Cursor::Hints => {
                let Some(needed) = self.hints.next() else {
                    self.cursor = List::Faults.start(&self.best);
                    return None;
                };
                let mut plan = self.best.clone();
                plan.skip.extend(operations(&self.best).filter(|operation| !needed.contains(operation)));
                Some(plan)
            }
            Cursor::Drop { list, chunk: 0, .. } => {
                self.cursor = match list {
                    List::Faults => Cursor::Pass { pass: 0, item: 0, made: 0 },
                    List::Operations if std::mem::take(&mut self.improved) => List::Faults.start(&self.best),
                    List::Operations => Cursor::Done,
                };
                None
            }
            Cursor::Drop { list, chunk, from } if from >= list.len(&self.best) => {
                self.cursor = Cursor::Drop { list, chunk: (chunk / 2).min(list.len(&self.best)), from: 0 };
                None
            }
            Cursor::Drop { list, chunk, from } => {
                self.cursor = Cursor::Drop { list, chunk, from: from + chunk };
                Some(list.without(&self.best, from, chunk))
            }
            Cursor::Pass { pass, item, made } => {
                let Some(proposals) = PASSES.get(pass) else {
                    self.cursor = List::Operations.start(&self.best);
                    return None;
                };
                match proposals(&self.best, item) {
                    None => self.cursor = Cursor::Pass { pass: pass + 1, item: 0, made: 0 },
                    Some(plans) if made >= plans.len() => {
                        self.cursor = Cursor::Pass { pass, item: item + 1, made: 0 };
                    }
                    Some(mut plans) => {
                        self.cursor = Cursor::Pass { pass, item, made: made + 1 };
                        return Some(plans.swap_remove(made));
                    }
                }
                None
            }
            Cursor::Done => None,
        }
    }
}

/// Describes the size of a plan in one line.
pub fn size(plan: &Plan) -> String {
    let faults = plan.faults.len();
    let servers = plan.servers.len();
    let operations = operations(plan).count();
    let features = plan.features.len();
    [
        counted(faults, "fault"),
        counted(servers, "server"),
        counted(plan.clients, "client"),
        counted(operations, "operation"),
        counted(features, "feature"),
    ]
    .join(", ")
}

/// The progress or result of shrinking.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ShrinkProgress {
    /// The smallest failing plan so far.
    pub plan: Plan,
    /// Number of candidates tried.
    pub tried: u64,
    /// Whether all candidates were tried; false if shrinking was stopped early.
    pub finished: bool,
}

/// Drives `shrinker` on `jobs` threads. `on_progress` is called before each step and can stop early.
///
/// Candidates run speculatively in parallel. Results after the first failing one are discarded and not counted.
pub fn shrink(
    mut shrinker: Shrinker,
    jobs: usize,
    fails: impl Fn(&Plan) -> bool + Sync,
    mut on_progress: impl FnMut(&ShrinkProgress) -> ControlFlow<()>,
) -> ShrinkProgress {
    let mut progress = ShrinkProgress { plan: shrinker.best().clone(), tried: 0, finished: false };
    while on_progress(&progress).is_continue() {
        // Pair each candidate with the shrinker's state just after proposing it.
        let mut ahead = Vec::new();
        let mut next = shrinker.clone();
        while ahead.len() < jobs.max(1)
            && let Some(plan) = next.propose().cloned()
        {
            ahead.push((plan, next.clone()));
        }
        if ahead.is_empty() {
            progress.finished = true;
            break;
        }
        let mut tried = 0;
        let mut has_failed = false;
        run_ordered(
            ahead.iter().map(|(plan, _)| plan),
            jobs,
            |plan| fails(plan),
            |_, fails| {
                tried += 1;
                has_failed = fails;
                if fails { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            },
        );
        progress.tried += tried as u64;
        // Continue from the last candidate whose result was used.
        shrinker = ahead.swap_remove(tried - 1).1;
        if has_failed {
            shrinker.still_fails();
            progress.plan = shrinker.best().clone();
        }
    }
    progress
}
