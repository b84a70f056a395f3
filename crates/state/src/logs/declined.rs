//! Passes the jobs that one build of a worker cannot run on to the other builds.
//!
//! A consumer names its **build** when it declines a job. The job then waits in a lane that no consumer of that build is served
//! from, so it visits each build once, however many workers run that build.
//!
//! A lane times out only while every connected consumer has declined it. One that is busy has not, and when it leaves, the time
//! starts again.

use std::collections::VecDeque;
use std::io;
use std::ops::Range;

use restante_proto::limits::POSTPONE_MS;
use restante_proto::limits::PRIORITY_MAX;
use restante_proto::{Id, Time};

use super::work::Logs;
use crate::entry::budget::Task;
use crate::entry::context::EffectSink;
use crate::entry::work::Work;
use crate::index::ready::Lane;
use crate::index::store::inconsistent;

fn missing() -> io::Error {
    inconsistent("a declined message is missing")
}

impl Logs<'_> {
    /// The highest priority among a queue's ordinary ready messages, or 0.
    pub(super) fn ordinary_priority(&mut self, key: u32) -> io::Result<u8> {
        Ok(
            match (self.catalog.ordinary(key)? > 0).then(|| self.first_up_to(key, PRIORITY_MAX)).transpose()?.flatten()
            {
                Some((Lane::Plain(priority) | Lane::Group(priority, _), _)) => priority,
                _ => 0,
            },
        )
    }

    /// Deals the declined jobs of at least this priority to the consumers that may take them, except the one that is `draining`.
    pub(super) fn dispatch_declined(
        &mut self,
        key: u32,
        priority: u8,
        draining: Option<Id>,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        for lane in self.catalog.queue(key)?.declined.clone().into_iter().filter(|lane| lane.priority >= priority) {
            let consumers = &self.catalog.consumers;
            let may_take =
                |id: &Id| Some(*id) != draining && consumers.get(*id).is_some_and(|it| it.may_take(*id, &lane.builds));
            let count = lane.ready.min(self.catalog.leasable(key)?) as usize;
            let in_turn = self.catalog.takers(key).map(|(_, id)| id);
            let mut takers = VecDeque::from_iter(in_turn.filter(may_take).take(count));
            for _ in 0..count {
                let Some(id) = takers.pop_front() else { break };
                let offset = self.first_declined(key, lane.number)?.ok_or_else(missing)?;
                if self.withholds(key, offset)? {
                    return Ok(());
                }
                let mut taken = self.take_consumer(id)?;
                self.grant(key, &mut taken, Lane::Declined(lane.number), offset..offset + 1, emit)?;
                takers.extend((taken.consumer.credit() > 0).then_some(id));
                self.put_consumer(taken);
            }
        }
        Ok(())
    }

    /// Like [`Self::first_ready`], for a consumer that polls. It has no build, so it may take every declined job.
    pub(crate) fn first_for_poller(&mut self, key: u32) -> io::Result<(Lane, Range<u64>)> {
        if let Some((priority, number)) = self.catalog.queue(key)?.declined.first().map(|it| (it.priority, it.number))
            && priority >= self.ordinary_priority(key)?
        {
            let offset = self.first_declined(key, number)?.ok_or_else(missing)?;
            return Ok((Lane::Declined(number), offset..offset + 1));
        }
        self.first_ready(key, false)
    }

    /// The lanes that can time out. A purge is about to remove their messages.
    fn timed_lanes(&self, key: u32) -> Vec<u32> {
        let queue = self.catalog.destinations.get(key);
        self.catalog
            .declined_by_all(queue)
            .filter(|_| queue.details().purge.is_none())
            .map(|lane| lane.number)
            .collect()
    }

    /// When the first job of a lane times out, and its offset.
    fn first_timeout(&mut self, key: u32, lane: u32) -> io::Result<Option<(Time, u64)>> {
        let Some(offset) = self.first_declined(key, lane)? else { return Ok(None) };
        let annotation = self.catalog.destinations.get(key).annotation(self.index, offset)?;
        let since = annotation.and_then(|it| Some(it.declined.as_ref()?.since)).ok_or_else(missing)?;
        let queue = self.catalog.queue(key)?;
        let timeout_ms = queue.settings.effective_decline_timeout_ms();
        Ok(Some((Time(since.max(queue.taker_left_at).0.saturating_add(timeout_ms)), offset)))
    }

    /// When the next declined job times out.
    pub(super) fn declined_review(&mut self, key: u32) -> io::Result<Option<Time>> {
        let timeouts: io::Result<Vec<_>> =
            self.timed_lanes(key).into_iter().map(|it| self.first_timeout(key, it)).collect();
        Ok(timeouts?.into_iter().flatten().map(|(at, _)| at.max(self.catalog.time)).min())
    }

    /// Dead-letters the declined jobs that have timed out. The queue's timer continues what exceeds the budget.
    pub(super) fn dead_letter_declined(&mut self, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
        let turn = self.turn(Task::DeadLetter, key);
        for lane in self.timed_lanes(key) {
            while let Some((_, offset)) = self.first_timeout(key, lane)?.filter(|(at, _)| *at <= self.catalog.time) {
                if !self.budget.allows(turn) {
                    self.report_stop_in(Work::Redrive, key, offset);
                    return Ok(());
                }
                self.budget.spend(turn, 1);
                let found = self.unready(key, self.message_at(key, offset)?)?;
                self.retry_or_dead_letter(key, found, (0, true), Some(POSTPONE_MS.1), emit)?;
            }
        }
        Ok(())
    }
}
