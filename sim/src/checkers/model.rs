//! Follows the committed log with the reference model, and writes the ledger.
//!
//! Clients see few effects: wrongly accepting an ack, for example, usually goes unnoticed. This checker compares every
//! effect as soon as the first server applies the entry. The Raft checker compares the digests of the other servers.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use restante_model::conformance::{self, Counts, Mismatch};
use restante_model::{Message, Model};
use restante_proto::Id;
use restante_proto::storage::batch::EntryHeader;
use restante_proto::wire::frame;
use restante_runtime::Event;
use restante_runtime::event::EntryEffects;
use xxhash_rust::xxh3::xxh3_64;

use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Applied, Journal, Label};
use crate::scenario::StoredMessage;

/// Checks applied entries against the reference model.
#[derive(Default)]
pub(super) struct ModelChecker {
    journal: Journal,
    /// `None` before bootstrap.
    model: Option<Model>,
    /// The lowered budgets for work and for fan-out.
    limits: [Option<u64>; 2],
    /// When a server failed in the middle of the next entry. Its clients may know of that entry since then.
    partly_applied_at: Option<Duration>,
    /// The highest index that each server has applied.
    progress: BTreeMap<String, u64>,
    /// Every copy that was ever stored, by destination and offset.
    stored: BTreeMap<(u64, u64), Arc<Message>>,
    /// For each server process: the producers now in its pool, and all that ever were.
    pooled: BTreeMap<String, [BTreeSet<u64>; 2]>,
}

impl ModelChecker {
    /// A restored cluster must act at once if its backup has connected sessions, queue consumers or exclusive queues.
    pub fn check_restored_timer(&self, restored: &crate::scenario::Restored) -> Result<(), String> {
        let entry = self.journal.read(|it| it.ledger.iter().rfind(|entry| entry.index <= restored.applied).cloned());
        let Some(state) = entry.as_ref().map(|entry| &entry.state) else { return Ok(()) };
        let is_due = state.sessions.values().any(|it| it.is_connected)
            || state.consumers.values().any(|it| !it.has_ended())
            || state.destinations.values().any(|it| it.queue.exclusive_to().is_some());
        match is_due == restored.is_due || (restored.is_due && state.may_have_unfinished_work()) {
            true => Ok(()),
            false => Err(format!("the first timer after a restore is wrong: due at once should be {is_due}")),
        }
    }

    pub fn new(journal: &Journal, limits: [u64; 2]) -> Self {
        Self { journal: journal.clone(), limits: limits.map(|it| (it > 0).then_some(it)), ..Self::default() }
    }

    /// Whether a lease or a grace period runs after the last entry.
    pub fn has_leases(&self) -> bool {
        self.model.as_ref().is_some_and(Model::has_leases)
    }

    /// Checks one event from a host.
    pub fn read(&mut self, host: &str, event: &Event, now: Duration) -> Result<(), Violation> {
        let last = self.model.as_ref().map_or(0, |model| model.applied);
        match event {
            // A cluster that has applied nothing may be replaced by a second bootstrap.
            Event::MembershipApplying { applied: 0, id_base, settings, members } if last == 0 => {
                let mut state = conformance::bootstrap(*id_base, settings.as_deref(), members);
                [state.work_limit, state.fanout_limit] = self.limits;
                self.model = Some(state.clone());
                self.journal.record_applied(Applied {
                    index: 0,
                    at: now,
                    follows_outage: None,
                    steps: Vec::new(),
                    state,
                    timer_due_at: None,
                });
            }
            Event::EntryEffects(entry) if entry.index > last => {
                return self
                    .follow(entry, now)
                    .map_err(|violation| violation.at(now).about(Subject::Entry(entry.index)));
            }
            Event::ApplyFailed { index } if *index > last => _ = self.partly_applied_at.get_or_insert(now),
            Event::Applied { index, .. } | Event::StateLoaded { index } => {
                if let Event::Applied { term, .. } = event {
                    self.journal.record_term(*term, *index);
                }
                self.progress.insert(host.to_owned(), *index);
                self.journal
                    .record_applied_everywhere(self.progress.values().fold(*index, |min, it| min.min(*it)), now);
            }
            // The producers of a previous process stay open until their idle timeout.
            Event::ReplicaStarted { .. } => _ = self.pooled.remove(host),
            Event::PooledProducers(ids) => {
                let [current, ever] = self.pooled.entry(host.to_owned()).or_default();
                *current = ids.iter().copied().collect();
                ever.extend(current.iter());
            }
            _ => {}
        }
        Ok(())
    }

    fn follow(&mut self, entry: &EntryEffects, now: Duration) -> Result<(), Violation> {
        let Some(model) = &mut self.model else { return Ok(()) };
        let followed = conformance::follow(model, entry.index, &Bytes::copy_from_slice(&entry.entry), &entry.effects);
        let (verdict, steps) = match followed {
            Ok(steps) => (check_counts(model, entry), steps),
            Err(mismatch) => (Err(describe(&mismatch)), mismatch.steps),
        };
        for event in steps.iter().flat_map(|step| &step.events) {
            if let restante_model::Event::Stored { place, offset, stored, .. } = event {
                self.stored.insert((place.id.0, offset.0), stored.message.clone());
            }
        }
        let at = self.partly_applied_at.take().unwrap_or(now);
        let follows_outage = frame::take::<EntryHeader>(&entry.entry).ok().map(|(header, _)| header.follows_outage);
        let left = entry.next_timer_ms.map(|due| Duration::from_millis(due.saturating_sub(entry.time_ms)));
        let timer_due_at = left.and_then(|left| at.checked_add(left));
        let state = model.clone();
        self.journal.record_applied(Applied { index: entry.index, at, follows_outage, steps, state, timer_due_at });
        verdict
    }

    /// Checks that these servers closed every producer that they dropped from their pools. A leaked one counts against
    /// the sender's quota.
    pub fn check_no_leaked_producers(&self, servers: &[&str]) -> Result<(), String> {
        let Some(model) = &self.model else { return Ok(()) };
        for (server, [current, ever]) in self.pooled.iter().filter(|(server, _)| servers.contains(&server.as_str())) {
            if let Some(producer) = ever.difference(current).find(|id| model.producers.contains_key(&Id(**id))) {
                return Err(format!("{server} dropped producer {producer} from its pool without closing it"));
            }
        }
        Ok(())
    }

    /// Checks the messages that were read from a disk or a backup.
    pub fn check_contents(&self, contents: &[StoredMessage]) -> Result<(), String> {
        for &StoredMessage { registration, offset, digest } in contents {
            if self.stored.get(&(registration, offset)).is_none_or(|message| xxh3_64(&message.content) != digest) {
                return Err(format!(
                    "a stored message differs from the one that was sent: offset {offset} of {registration}"
                ));
            }
        }
        Ok(())
    }
}

fn check_counts(model: &Model, entry: &EntryEffects) -> Result<(), Violation> {
    let counted = entry.counters;
    let counts = Counts {
        clients: counted.clients,
        producers: counted.producers,
        topics: counted.topics,
        backlog: counted.backlog,
        backlog_bytes: counted.backlog_bytes,
        messages: counted.messages,
        tracked: counted.tracked,
        delayed: counted.delayed,
        ttl_timers: counted.ttl_timers,
        retention_timers: counted.retention_timers,
    };
    conformance::check_counts(model, counts, entry.next_timer_ms)
        .map_err(|text| Violation::new(Guarantee::Bounded, text))
}

fn describe(mismatch: &Mismatch) -> Violation {
    let [expected, actual] =
        [&mismatch.expected, &mismatch.actual].map(|effect| effect.as_deref().unwrap_or("nothing"));
    let cause = mismatch.cause.as_ref().map(|cause| format!(", {cause}")).unwrap_or_default();
    let (guarantee, rule) = match mismatch.is_loss {
        true => (Guarantee::Kept, "an entry loses a copy that the model keeps, or does not report a gap"),
        false => (guarantee_of(expected, actual), "an entry has other effects than in the model"),
    };
    let text = format!("{rule}: entry {}{cause}", mismatch.index);
    let mut violation = Violation::new(guarantee, text).answers(expected, actual);
    let label = mismatch.message.as_ref().and_then(|message| Label::of_content(&message.content));
    violation.subjects.extend(label.map(|label| Subject::Message(label.0)));
    violation.subjects.extend(mismatch.place.as_ref().map(|place| Subject::Object(place.id)));
    violation
}

/// The guarantee that the differing effects serve.
fn guarantee_of(expected: &str, actual: &str) -> Guarantee {
    let kinds = [expected, actual].map(|effect| effect.split([' ', '(']).next().unwrap_or_default());
    match kinds {
        _ if expected.contains("duplicate: true") => Guarantee::Deduplicated,
        ["Batch", "Batch"] | [_, "Appended"] => Guarantee::Deduplicated,
        ["Appended", _] => Guarantee::Durable,
        _ if kinds.iter().any(|kind| ["Acked", "Fenced", "ConsumerDetached", "Leased"].contains(kind)) => {
            Guarantee::Exclusive
        }
        _ => Guarantee::Honest,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn extra_effect_and_unknown_content_are_violations() {
        let mut checker = ModelChecker { model: Some(conformance::bootstrap(0, None, &[])), ..ModelChecker::default() };
        let mut apply = |index, effects| {
            let entry =
                frame::encode(&EntryHeader { time: Default::default(), follows_outage: false, batches: 0 }).to_vec();
            checker.follow(&EntryEffects { index, entry, effects, ..EntryEffects::default() }, Duration::ZERO)
        };
        assert!(apply(1, Vec::new()).is_ok());
        assert!(apply(2, vec!["AccessChanged".to_owned()]).is_err());
        assert!(checker.check_contents(&[StoredMessage { registration: 1, offset: 1, digest: 0 }]).is_err());
    }

    #[test]
    fn loss_violates_p12_whatever_the_effects() {
        let guarantee = |is_loss| {
            let expected = Some("Appended".to_owned());
            let steps = Vec::new();
            let mismatch =
                Mismatch { index: 1, expected, actual: None, cause: None, message: None, place: None, steps, is_loss };
            describe(&mismatch).guarantee
        };
        assert_eq!([true, false].map(guarantee), [Guarantee::Kept, Guarantee::Durable]);
    }
}
