//! Decides when to ask the cluster for more retained messages.
//!
//! A replay continues at once for as long as it makes progress. Otherwise the session has used up its share of the replay
//! allowance, and the next step waits until the client has acked what it has.

use std::collections::BTreeMap;
use std::time::Duration;

use restante_proto::Name;
use restante_proto::limits::REPLAY_RETRY_MS_MAX;
use restante_runtime::Instant;

/// Maximum number of steps that await their replies.
const STEPS_MAX: usize = 32;

/// The unfinished replays of one connection.
#[derive(Debug, Default)]
pub(super) struct Replays {
    /// The topic from which each filter continues.
    waiting: BTreeMap<Name, Name>,
    in_flight: usize,
    /// Number of rounds of steps since the last progress.
    rounds: u32,
    /// Delays the next round, because the inbox may hold messages that have not reached this connection yet.
    retry_at: Option<Instant>,
}

impl Replays {
    pub fn new(unfinished: &[(Name, Name)]) -> Self {
        Self { waiting: unfinished.iter().cloned().collect(), ..Self::default() }
    }

    /// Replaces the position of a replay. `None` ends it.
    pub fn set(&mut self, filter: &Name, next: Option<Name>) {
        self.waiting.remove(filter);
        self.waiting.extend(next.map(|next| (filter.clone(), next)));
    }

    /// Records the result of the step that started at `from`.
    pub fn on_step(&mut self, filter: Name, from: &Name, next: Option<Name>) {
        self.in_flight -= 1;
        if next.as_ref() != Some(from) {
            self.rounds = 0;
            self.retry_at = None;
        }
        // Another SUBSCRIBE may have restarted the replay meanwhile.
        let first = next.into_iter().chain(self.waiting.remove(&filter)).min();
        self.waiting.extend(first.map(|first| (filter, first)));
    }

    /// When [`Self::take_steps`] must be called at the latest.
    pub fn deadline(&self) -> Option<Instant> {
        self.retry_at
    }

    /// Takes the filters to continue now, each with its next topic. `is_reading` says whether the client has yet to ack
    /// the messages of an earlier step.
    pub fn take_steps(&mut self, is_reading: bool, now: Instant) -> Vec<(Name, Name)> {
        self.retry_at.take_if(|at| *at <= now);
        let is_stalled = self.rounds > 0;
        if self.waiting.is_empty() || self.in_flight > 0 || self.retry_at.is_some() || (is_stalled && is_reading) {
            return Vec::new();
        }
        if is_stalled {
            self.retry_at =
                Some(now + Duration::from_millis(4_u64.saturating_pow(self.rounds).min(REPLAY_RETRY_MS_MAX)));
        }
        let count = if is_stalled { 1 } else { STEPS_MAX };
        let steps = Vec::from_iter(std::iter::from_fn(|| self.waiting.pop_first()).take(count));
        self.in_flight = steps.len();
        self.rounds = self.rounds.saturating_add(1);
        steps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn stalled_replay_waits_for_the_client_and_keeps_the_earliest_position() {
        let [filter, first, second] = [">", "a", "b"].map(|name| Name::filter(name).unwrap());
        let step = |from: &Name| vec![(filter.clone(), from.clone())];
        let now = restante_runtime::now();
        let mut replays = Replays::new(&step(&first));
        assert_eq!(replays.take_steps(true, now), step(&first));
        replays.on_step(filter.clone(), &first, Some(second.clone()));
        assert_eq!(replays.take_steps(true, now), step(&second));
        replays.on_step(filter.clone(), &second, Some(second.clone()));
        assert!(replays.take_steps(true, now).is_empty() && replays.deadline().is_none());

        assert_eq!(replays.take_steps(false, now), step(&second));
        replays.set(&filter, Some(first.clone()));
        replays.on_step(filter.clone(), &second, Some(second.clone()));
        assert!(replays.take_steps(false, now).is_empty());
        assert_eq!(replays.take_steps(false, replays.deadline().unwrap()), step(&first));
    }
}
