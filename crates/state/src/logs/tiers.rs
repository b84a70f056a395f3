//! Moves the oldest messages of a retained topic from its log to its tier, and removes them from there.
//!
//! A tiered message ignores its TTL, like an acked message that an inbox retains. Readers still leave it out once it has
//! expired.

use std::io;

use restante_proto::Time;
use restante_proto::messaging::retention::TieredObject;

use super::work::Logs;
use crate::catalog::destination::{Tier, counted_bytes};
use crate::entry::budget::Task;
use crate::entry::work::Work;
use crate::index::log::{Located, LogId};
use crate::index::reason::ReleaseReason;
use crate::index::tiered::{TieredRun, missing_row};

impl Logs<'_> {
    /// See [`restante_proto::request::command::Command::TierMessages`].
    pub(crate) fn tier_messages(&mut self, log: LogId, object: TieredObject) -> io::Result<()> {
        let Some(key) = self.catalog.owner_of(log) else { return Ok(()) };
        if !self.can_tier(key, object) {
            return Ok(());
        }
        let mut tier = self.catalog.destinations.get(key).tier();
        let mut runs = Vec::new();
        let total = tier.total;
        while let Some(found) =
            self.catalog.destinations.get(key).inbox.log.first(&self.index.spans, 0, object.last.0)?
        {
            let run = self.describe_run(key, &found)?;
            tier.last_with_key = self.last_with_key(key, &found)?.unwrap_or(tier.last_with_key);
            if tier.messages == 0 {
                tier.floor = run.first - 1;
                tier.oldest = run.entered_at;
            }
            tier.messages = tier.messages.saturating_add(run.count());
            tier.bytes = tier.bytes.saturating_add(run.bytes());
            tier.total = tier.total.wrapping_add(run.count());
            self.index.changed_text_bytes += (size_of::<TieredRun>() + size_of_val(&run.sizes[..])) as u64;
            self.remove_first(key, found.first, found.last(), None)?;
            runs.push(run);
        }
        self.index.tiered.append(log, object, total, runs);
        self.set_tier(key, Tier { end: object.last.0, ..tier });
        Ok(())
    }

    fn can_tier(&self, key: u32, TieredObject { first, last, .. }: TieredObject) -> bool {
        let destination = self.catalog.destinations.get(key);
        let log = &destination.inbox.log;
        let Some(topic) = destination.topic() else { return false };
        let has_oldest = log.len() > 0 && (first.0..=last.0).contains(&(log.floor() + 1));
        !topic.retention.last_per_key && first.0 > topic.tier.end && last.0 <= log.end() && has_oldest
    }

    fn describe_run(&self, key: u32, found: &Located) -> io::Result<TieredRun> {
        let run = self.index.run_of(found)?;
        let sizes = (0..found.count()).map(|at| Ok(run.bytes_of(found.span.slice(at, 1))? as u32));
        Ok(TieredRun {
            first: found.first,
            entered_at: self.catalog.destinations.get(key).entered_at(self.index, found)?,
            visible_since: run.visible_since(),
            sizes: sizes.collect::<io::Result<_>>()?,
        })
    }

    /// The last offset in `found` whose message has a key.
    fn last_with_key(&self, key: u32, found: &Located) -> io::Result<Option<u64>> {
        for offset in found.offsets().rev() {
            if self.catalog.destinations.get(key).annotation(self.index, offset)?.is_some_and(|it| it.link.is_some()) {
                return Ok(Some(offset));
            }
        }
        Ok(None)
    }

    fn set_tier(&mut self, key: u32, tier: Tier) {
        if let Some(topic) = &mut self.catalog.destination_mut(key).details_mut().topic {
            topic.tier = tier;
        }
    }

    /// Removes the tiered messages that a purge covers or that exceed the topic's limits. Returns whether none is left.
    pub(super) fn trim_tier(&mut self, key: u32) -> io::Result<bool> {
        while let Some(reason) = self.reason_to_trim(key) {
            if !self.may_remove(self.turn(Task::Remove, key)) {
                let work = if reason == ReleaseReason::Purged { Work::Purge } else { Work::Limits };
                self.report_stop_in(work, key, self.catalog.destinations.get(key).tier().floor.saturating_add(1));
                return Ok(false);
            }
            self.spend_removal(self.turn(Task::Remove, key), 1);
            self.remove_first_tiered(key, reason)?;
        }
        Ok(true)
    }

    /// When the oldest tiered message reaches the topic's age limit.
    pub(super) fn tier_expires_at(&self, key: u32) -> Option<Time> {
        let topic = self.catalog.destinations.get(key).topic()?;
        topic.retention.max_age_ms.map(|age_ms| Time(topic.tier.oldest.0.saturating_add(age_ms)))
    }

    /// Why the oldest tiered message must be removed, if it must.
    fn reason_to_trim(&self, key: u32) -> Option<ReleaseReason> {
        let destination = self.catalog.destinations.get(key);
        let tier = destination.topic().map(|topic| &topic.tier).filter(|tier| tier.messages > 0)?;
        if destination.details().purge.is_some_and(|(_, to)| tier.floor < to) {
            Some(ReleaseReason::Purged)
        } else if self.tier_expires_at(key).is_some_and(|at| self.catalog.has_expired(at)) {
            Some(ReleaseReason::Expired)
        } else {
            (self.catalog.excess(key) != (0, 0)).then_some(ReleaseReason::Dropped)
        }
    }

    /// Removes the oldest run, or for a size limit as much of it as is in excess.
    fn remove_first_tiered(&mut self, key: u32, reason: ReleaseReason) -> io::Result<()> {
        let destination = self.catalog.destinations.get(key);
        let log = destination.log_id();
        let mut tier = destination.tier();
        let run = self.index.tiered.run_at(log, tier.floor.saturating_add(1))?.ok_or_else(missing_row)?;
        let excess = if reason == ReleaseReason::Dropped { self.catalog.excess(key) } else { (u64::MAX, 0) };
        let mut count = 0;
        let mut bytes = 0;
        while count < run.count() && (count < excess.0 || counted_bytes(count, bytes) < excess.1) {
            bytes += u64::from(run.sizes[count as usize]);
            count += 1;
        }
        self.index.tiered.remove_first(log, run.first, count)?;
        let last = run.first + count - 1;
        tier.messages = tier.messages.saturating_sub(count);
        tier.bytes = tier.bytes.saturating_sub(bytes);
        if tier.messages > 0 {
            let next = self.index.tiered.run_at(log, last + 1)?.ok_or_else(missing_row)?;
            tier.floor = next.first - 1;
            tier.oldest = next.entered_at;
        }
        self.count_ended(key, reason, count);
        if let Some(topic) = &mut self.catalog.destination_mut(key).details_mut().topic {
            topic.tier = tier;
            topic.trimmed = topic.trimmed.max(last);
        }
        Ok(())
    }
}
