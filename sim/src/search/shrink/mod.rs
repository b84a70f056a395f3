//! Minimizes a failing plan.
//!
//! The caller defines "fails", normally as having the same failure kind. [`Shrinker`] proposes smaller candidates and
//! is told which of them still fail. [`shrink`] drives it on several threads, and proptest drives it through
//! [`crate::search::strategy`]. The result does not depend on the number of threads.
//!
//! It first drops faults (all, then halves, quarters and so on), then runs the [`passes`]: fewer servers, clients and
//! messages, smaller payloads, default settings, shorter and rounder intervals. This repeats until nothing helps.

mod passes;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::ops::ControlFlow;

use self::passes::PASSES;
use crate::plan::Plan;
use crate::search::parallel::{Observer, run_ordered};

/// Proposes smaller plans, and continues from each one that still fails.
#[derive(Debug, Clone)]
pub struct Shrinker {
    best: Plan,
    /// The latest candidate.
    proposed: Option<Plan>,
    cursor: Cursor,
    /// The text of every candidate so far, to avoid repeats.
    seen: BTreeSet<String>,
    /// Whether any candidate failed in the current round.
    improved: bool,
}

/// The shrinker's position within a round.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cursor {
    /// Dropping `chunk` faults at a time, starting at index `from`.
    Drop { chunk: usize, from: usize },
    /// In `PASSES[pass]`, at `item`, with `made` candidates already proposed.
    Pass { pass: usize, item: usize, made: usize },
    /// Nothing is left to try.
    Done,
}

impl Shrinker {
    /// Starts from a failing plan.
    pub fn new(plan: Plan) -> Self {
        let seen = BTreeSet::from([plan.to_string()]);
        let at = Cursor::Drop { chunk: plan.faults.len(), from: 0 };
        Self { best: plan, proposed: None, cursor: at, seen, improved: false }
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
            // Later faults have shifted into the dropped range, so try the same index again.
            Cursor::Drop { chunk, from } => *from = from.saturating_sub(*chunk),
            Cursor::Pass { made, .. } => *made = 0,
            Cursor::Done => {}
        }
    }

    /// Returns the candidate at the cursor, if there is one, and advances the cursor.
    fn next_candidate(&mut self) -> Option<Plan> {
        match self.cursor {
            Cursor::Drop { chunk: 0, .. } => {
                self.cursor = Cursor::Pass { pass: 0, item: 0, made: 0 };
                None
            }
            Cursor::Drop { chunk, from } if from >= self.best.faults.len() => {
                // Cap the chunk at the number of remaining faults.
                self.cursor = Cursor::Drop { chunk: (chunk / 2).min(self.best.faults.len()), from: 0 };
                None
            }
            Cursor::Drop { chunk, from } => {
                self.cursor = Cursor::Drop { chunk, from: from + chunk };
                let mut plan = self.best.clone();
                plan.faults.drain(from..(from + chunk).min(plan.faults.len()));
                Some(plan)
            }
            Cursor::Pass { pass, item, made } => {
                let Some(proposals) = PASSES.get(pass) else {
                    let again = Cursor::Drop { chunk: self.best.faults.len(), from: 0 };
                    self.cursor = if std::mem::take(&mut self.improved) { again } else { Cursor::Done };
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
    let (faults, servers) = (plan.faults.len(), plan.servers.len());
    format!("{faults} faults, {servers} servers, {} clients with {} messages each", plan.clients, plan.messages)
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

/// Shrinks `plan` on `jobs` threads. `on_progress` is called before each step and can stop early.
///
/// Candidates run speculatively in parallel. Results after the first failing one are discarded and not counted.
pub fn shrink(
    plan: &Plan,
    jobs: usize,
    fails: impl Fn(&Plan) -> bool + Sync,
    mut on_progress: impl FnMut(&ShrinkProgress) -> ControlFlow<()>,
) -> ShrinkProgress {
    let mut shrinker = Shrinker::new(plan.clone());
    let mut progress = ShrinkProgress { plan: plan.clone(), tried: 0, finished: false };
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
        let mut first = FirstFailure { tried: 0, failed: None };
        run_ordered(ahead.iter().map(|(plan, _)| plan), jobs, |plan| fails(plan), &mut first);
        progress.tried += first.tried as u64;
        // Continue from the last candidate whose result was used.
        shrinker = ahead.swap_remove(first.tried - 1).1;
        if first.failed.is_some() {
            shrinker.still_fails();
            progress.plan = shrinker.best().clone();
        }
    }
    progress
}

/// Stops at the first failing candidate.
struct FirstFailure {
    tried: usize,
    failed: Option<usize>,
}

impl Observer<&Plan, bool> for FirstFailure {
    fn on_result(&mut self, _: &Plan, fails: bool) -> ControlFlow<()> {
        self.tried += 1;
        if fails {
            self.failed = Some(self.tried);
            return ControlFlow::Break(());
        }
        ControlFlow::Continue(())
    }
}
