//! Checks the object store against the reference model: during the run, and by restoring from it at the end.

use std::collections::BTreeMap;
use std::time::Duration;

use rand::Rng as _;
use restante_model::{Destination, Model, Role};
use restante_object_format::{ObjectName as _, TopicName};

use super::{Runner, Verdict};
use crate::env::object_store::SimObjectStore;
use crate::guarantee::{Guarantee, Violation};
use crate::plan::Fault;
use crate::rng::seeded_rng;

/// How far the cluster's time may be ahead of the simulation's while no clock is wrong.
const CLOCK_TOLERANCE: Duration = Duration::from_millis(100);

#[derive(Debug, Default)]
pub(super) struct WatchedStore {
    pub store: SimObjectStore,
    pub idle_requests: u64,
    /// The directory of the cluster, and the index of the last entry that was checked.
    directory: String,
    checked: u64,
    /// For each object that a topic has had messages in, when it last did. That is the end of time while it still does.
    needed_until: BTreeMap<String, Duration>,
}

fn objects_of(state: &Model, topic: &Destination) -> impl Iterator<Item = TopicName> {
    let log = state.id_base.strip(topic.id);
    let holding = topic.tiered().filter_map(|(offset, _)| topic.topic.objects.range(offset..).next());
    holding.map(move |(_, object)| TopicName { log, object: *object })
}

fn violation(text: String, now: Duration) -> Verdict {
    Verdict::Safety(vec![Violation::new(Guarantee::Durable, text).at(now)])
}

impl Runner<'_> {
    /// Checks that an object is durable before its entry is applied, and stays for as long as a topic or a backup needs it.
    pub(super) fn check_objects(&mut self) -> Result<(), Verdict> {
        let watched = &mut self.object_store;
        let now = self.sim.elapsed();
        let Some(last) = (self.plan.mix.object_bytes > 0).then(|| self.journal.last_applied()).flatten() else {
            return Ok(());
        };
        watched.store.advance(now);
        watched.idle_requests += watched.store.take_requests() * u64::from(self.is_idle);
        if std::mem::replace(&mut watched.checked, last.index) != last.index {
            watched.needed_until.values_mut().for_each(|until| *until = now.min(*until));
            for name in last.state.destinations.values().flat_map(|topic| objects_of(&last.state, topic)) {
                let path = format!("/{}/{}", TopicName::DIRECTORY, name.path());
                if watched.directory.is_empty() {
                    let found =
                        watched.store.objects().into_keys().find_map(|it| Some(it.strip_suffix(&path)?.to_owned()));
                    watched.directory = found.unwrap_or_default();
                }
                let name = format!("{}{path}", watched.directory);
                if !watched.store.contains(&name) {
                    return Err(violation(format!("a topic refers to an object that the store lacks: {name}"), now));
                }
                watched.needed_until.insert(name, Duration::MAX);
            }
        }
        let has_wrong_clock = self.plan.faults.iter().any(|it| matches!(it.fault, Fault::Clock(_)));
        let kept_ms = if has_wrong_clock { 0 } else { self.plan.mix.backup_retention_ms };
        let kept = Duration::from_millis(kept_ms).saturating_sub(CLOCK_TOLERANCE);
        let is_needed =
            |name: &String| watched.needed_until.get(name).is_some_and(|until| now < until.saturating_add(kept));
        match watched.store.take_deleted().into_iter().find(is_needed) {
            Some(name) => Err(violation(format!("an object was deleted that a topic or a backup needs: {name}"), now)),
            None => Ok(()),
        }
    }

    /// Checks that the topics are within their limit on disk, and that the backup has every entry.
    pub(super) fn check_store_is_current(&self) -> Result<(), String> {
        let mix = &self.plan.mix;
        let Some(last) = (mix.object_bytes > 0).then(|| self.journal.last_applied()).flatten() else { return Ok(()) };
        let topics =
            last.state.destinations.values().filter(|it| it.role == Role::Topic && !it.topic.retention.last_per_key);
        let local = topics.flat_map(|topic| topic.messages.values()).filter(|stored| !stored.is_tiered);
        let bytes: u64 = local.map(|stored| stored.message.cost()).sum();
        if bytes > mix.local_topic_bytes {
            return Err(format!("the topics still have {bytes} bytes on disk"));
        }
        match self.scenario.backed_up(self.object_store.store.objects(), &last.state) {
            Some(index) if mix.backup_retention_ms > 0 && index < last.index => {
                Err(format!("the continuous backup ends at entry {index}, but entry {} is applied", last.index))
            }
            _ => Ok(()),
        }
    }

    /// Restores the latest point and an earlier one from the store alone.
    pub(super) fn check_restores(&mut self) -> Result<(), Verdict> {
        if self.plan.mix.object_bytes == 0 || self.plan.mix.backup_retention_ms == 0 {
            return Ok(());
        }
        let seed = seeded_rng(self.plan.seed, "continuous backup").next_u64();
        let now = self.sim.elapsed();
        let ledger = self.journal.read(|history| history.ledger.clone());
        let restored = self.scenario.restore_points(self.object_store.store.objects(), &ledger, seed, &self.plan);
        let checked =
            restored.and_then(|points| points.iter().try_for_each(|point| self.oracle.check_restored_point(point)));
        checked.map_err(|text| violation(format!("in the continuous backup: {text}"), now))
    }
}
