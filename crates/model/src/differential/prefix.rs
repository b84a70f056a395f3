//! Continues a history in many ways without running it again, which would take most of a fuzzer's time.

use super::draw::Dice;
use super::{Features, Run};

/// How many earlier states a prefix keeps as sources of stale ids. Every continuation copies them.
const EARLIER_STATES: usize = 4;

/// The state machine and the model after the first steps of a history.
pub struct Prefix(Run);

impl Prefix {
    /// Runs `history` as [`check`](super::check) or [`check_routing`](super::check_routing) does, but deletes nothing. Every fifth
    /// `mix` has bridges too.
    ///
    /// # Panics
    /// If the state machine differs from the model, or loses state in a restart.
    pub fn new(mix: u64, history: &[u64], has_routing: bool) -> Self {
        let features = Features { has_routing, has_bridges: mix.is_multiple_of(5) };
        let mut run = Run::after(&Dice::new(mix), super::budget(mix), history, features);
        run.replica.flush();
        let stride = run.earlier.len().div_ceil(EARLIER_STATES);
        run.earlier = run.earlier.iter().rev().step_by(stride).cloned().collect();
        Self(run)
    }

    /// Runs `steps` on a copy, and compares reads after the last one. A step is a seed, and a byte to add to each of the
    /// first choices that follow from it.
    ///
    /// With the seed `ending`, it then loads corrupt checkpoints and deletes everything, which takes dozens of entries.
    ///
    /// # Panics
    /// As for [`check`](super::check).
    pub fn check(&self, steps: &[(u64, &[u8])], ending: Option<u64>) {
        let mut run = self.copy();
        let dice = Vec::from_iter(steps.iter().map(|(seed, shifts)| Dice::shifted(*seed, shifts)));
        for dice in &dice {
            run.step(dice);
        }
        if let Some(last) = dice.last() {
            run.compare_reads(last);
        }
        if let Some(seed) = ending {
            run.end(&Dice::new(seed));
        }
    }

    fn copy(&self) -> Run {
        let run = &self.0;
        Run {
            replica: run.replica.load_copy(),
            model: run.model.clone(),
            earlier: run.earlier.clone(),
            submitted: run.submitted.clone(),
            actors: run.actors.clone(),
            kinds: run.kinds.clone(),
            routing_kinds: run.routing_kinds.clone(),
            bridge_kinds: run.bridge_kinds.clone(),
            has_many_flows: run.has_many_flows,
            steps: Vec::new(),
        }
    }
}
