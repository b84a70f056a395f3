//! Copies the [survivors](crate::index::survivors) out of sparse runs.
//!
//! That changes nothing that a client can see, so the reference model does not know of it.

use std::io;

use restante_proto::{Id, MessageId, Time};

use super::work::Logs;
use crate::index::runs::Sizes;
use crate::index::store::inconsistent;
use crate::index::timers::{Timer, TimerKey, TimerKind};

/// A run is not compacted in order to free fewer bytes than this.
const FREED_BYTES_MIN: u64 = 4096;
/// A sparse run is compacted after this many times [`DELAY_UNIT_MS`]. Most are being consumed, and are gone by then.
const DELAY_UNITS: u64 = 50;
const DELAY_UNIT_MS: u64 = 100;
/// An entry compacts no further run once it has read this many bytes. Each run counts as at least a 64th of it.
const READ_BYTES_PER_ENTRY: u64 = 1 << 20;

impl Logs<'_> {
    /// Sets the timers of the runs that the entry has made sparse, and compacts those whose timers are due.
    pub(crate) fn compact_runs(&mut self) -> io::Result<()> {
        let mut thinned = std::mem::take(&mut self.index.thinned_runs);
        thinned.sort_unstable();
        thinned.dedup();
        thinned.into_iter().try_for_each(|id| self.schedule_compaction(id))?;
        let mut read_bytes = 0;
        while read_bytes < READ_BYTES_PER_ENTRY
            && let Some((key, _)) = self.index.timers.pop_due(TimerKind::Compaction, self.catalog.stamp())?
        {
            read_bytes += self.compact(Id(key.ids[0]))?.max(READ_BYTES_PER_ENTRY / 64);
        }
        Ok(())
    }

    fn schedule_compaction(&mut self, id: MessageId) -> io::Result<()> {
        let Some(run) = self.index.runs.find(id)? else { return Ok(()) };
        let Some(survivors) = run.survivors.as_ref().filter(|it| it.compact_at.is_none()) else { return Ok(()) };
        let live_bytes: u64 = survivors.indexes().map(|indexes| run.sizes.sum(indexes)).sum();
        if run.sizes.total() - live_bytes >= live_bytes.max(self.budget.lower(FREED_BYTES_MIN)).max(1) {
            let at = Time(self.catalog.time.0.saturating_add(self.budget.lower(DELAY_UNITS) * DELAY_UNIT_MS));
            self.index.runs.get_mut(id)?.survivors.iter_mut().for_each(|it| it.compact_at = Some(at));
            self.index.timers.insert(TimerKey::compaction(at, id), Timer::Compaction);
        }
        Ok(())
    }

    /// Replaces the contents of a run with those of its survivors. Returns the size that they had.
    fn compact(&mut self, id: MessageId) -> io::Result<u64> {
        let contents = self.index.contents_reader(id, &*self.index.runs.get(id)?)()?;
        let run = self.index.runs.get_mut(id)?;
        let previous = run.contents_id(id);
        let survivors = run.survivors.as_mut().filter(|_| contents.len() as u64 == run.sizes.total());
        let survivors = survivors.ok_or_else(|| inconsistent("a sparse run does not match its contents"))?;
        let mut kept = Vec::new();
        let mut sizes = vec![0; run.sizes.len()];
        let mut passed = 0;
        let mut start = 0;
        for indexes in survivors.indexes() {
            start += run.sizes.sum(passed..indexes.start) as usize;
            kept.extend_from_slice(&contents[start..][..run.sizes.sum(indexes.clone()) as usize]);
            passed = indexes.start;
            indexes.for_each(|index| sizes[index] = run.sizes.get(index));
        }
        survivors.compactions += 1;
        survivors.compact_at = None;
        run.sizes = Sizes::new(&sizes);
        let next = run.contents_id(id);
        self.index.runs.replace_contents(id, [previous, next], &kept);
        let freed_bytes = (contents.len() - kept.len()) as u64;
        self.index.counts.content_bytes = self.index.counts.content_bytes.saturating_sub(freed_bytes);
        Ok(contents.len() as u64)
    }
}
