//! Queues: logs whose messages are leased to competing consumers.
//!
//! Each message in a queue's log is in exactly one state:
//!
//! | state | recorded in |
//! |---|---|
//! | ready | the ready set of its lane |
//! | leased | one of the consumers |
//! | blocked | its annotation, which links it to an earlier message with the same key, has it wait for a slot, or pauses it |
//! | retrying | its annotation, and a timer |
//!
//! Nothing but the end of its lease removes a leased message. Otherwise the next message with its key could start while
//! the consumer is still working on it.

use restante_proto::limits::HIGH_PRIORITY_WEIGHT;
use std::collections::BTreeSet;
use std::io;
use std::ops::Range;

use restante_proto::Time;
use restante_proto::limits::PRIORITY_MAX;

use super::work::Logs;
use crate::catalog::destination::{DeclinedLane, Destination, Groups};
use crate::catalog::queuing::queues::not_a_queue;
use crate::index::annotations::{Annotation, Slot};
use crate::index::log::Located;
use crate::index::ready::{GROUP_MAX, Lane, ReadyRange, ReadySet};
use crate::index::store::inconsistent;

fn bad_priority() -> io::Error {
    inconsistent("a priority is out of range")
}

impl Logs<'_> {
    /// The ready set of a lane that has a tail.
    fn ready_set(&mut self, key: u32, lane: Lane) -> io::Result<ReadySet<'_>> {
        self.catalog.touch_destination(key);
        let destination = self.catalog.destinations.get_mut(key);
        let prefix = [destination.log_id().0, lane.number()];
        let queue = destination.details_mut().queue.as_mut().ok_or_else(not_a_queue)?;
        let own = queue.ready.get_mut(lane.number() as usize).ok_or_else(bad_priority)?;
        Ok(ReadySet { own, table: &mut self.index.ready, prefix })
    }

    fn groups_mut(&mut self, key: u32, priority: u8) -> io::Result<&mut Groups> {
        self.catalog.queue_mut(key)?.groups.get_mut(usize::from(priority)).ok_or_else(bad_priority)
    }

    /// The lane of the first of some messages, and those of them that are known to share it.
    fn lane_of(&mut self, key: u32, priority: u8, offsets: Range<u64>) -> io::Result<(Lane, Range<u64>)> {
        if offsets.start > self.catalog.queue(key)?.last_with_lane {
            return Ok((Lane::Plain(priority), offsets));
        }
        let annotation = self.catalog.destinations.get(key).annotation(self.index, offsets.start)?;
        let lane = match annotation.as_deref() {
            Some(Annotation { history: Some(history), .. }) if history.is_suspect => Lane::Suspects,
            Some(Annotation { declined: Some(declined), .. }) if !declined.builds.is_empty() => {
                let builds = declined.builds.clone();
                if !self.catalog.queue(key)?.has_lane_for(priority, &builds) {
                    // The job was leased when its lane was given to others.
                    let row = [self.catalog.destinations.get(key).log_id().0, offsets.start];
                    let declined = self.index.annotations.get_mut(row)?.and_then(|it| it.declined.as_mut());
                    declined.ok_or_else(|| inconsistent("an annotation is missing"))?.builds.clear();
                    return self.lane_of(key, priority, offsets);
                }
                self.declined_lane(key, priority, builds)?
            }
            // A high priority counts as the highest native one, so that groups still take turns.
            Some(&Annotation { rank: 1.., group, .. }) if self.catalog.queue(key)?.has_two_priorities() => {
                match group {
                    0 => Lane::Plain(PRIORITY_MAX),
                    _ => Lane::Group(PRIORITY_MAX, group),
                }
            }
            // Ranks take no turns, so the lowest lane is always served first, and the plain one last.
            Some(&Annotation { rank: rank @ 1.., .. }) => Lane::Group(priority, GROUP_MAX - u64::from(rank)),
            _ if self.catalog.queue(key)?.has_ranks() => Lane::Plain(priority),
            Some(&Annotation { group: group @ 1.., .. }) => Lane::Group(priority, group),
            _ => Lane::Plain(priority),
        };
        Ok((lane, offsets.start..offsets.start + 1))
    }

    /// The lane of the messages that these builds have declined, which is added if it is missing.
    fn declined_lane(&mut self, key: u32, priority: u8, builds: Vec<u64>) -> io::Result<Lane> {
        let queue = self.catalog.queue_mut(key)?;
        let position = queue.find_declined(priority, &builds).unwrap_or_else(|position| {
            let used = BTreeSet::from_iter(queue.declined.iter().map(|lane| lane.number));
            let number = used.iter().zip(0..).take_while(|(used, next)| *used == next).count() as u32;
            queue.declined.insert(position, DeclinedLane { priority, builds, number, ready: 0 });
            position
        });
        Ok(Lane::Declined(queue.declined[position].number))
    }

    /// Counts a message into or out of a lane that has a row for each.
    fn count_row(&mut self, key: u32, lane: Lane, by: i64) -> io::Result<()> {
        if let Lane::Group(priority, _) = lane {
            return self.groups_mut(key, priority).map(|groups| groups.ready = groups.ready.saturating_add_signed(by));
        }
        self.catalog.queue_mut(key)?.declined.retain_mut(|it| {
            it.ready = it.ready.saturating_add_signed(if Lane::Declined(it.number) == lane { by } else { 0 });
            it.ready > 0
        });
        Ok(())
    }

    /// Counts messages into or out of the bytes that a declared queue has ready.
    #[inline]
    fn count_ready_bytes(&mut self, key: u32, offsets: Range<u64>, sign: i64) -> io::Result<()> {
        let queue = self.catalog.queue(key)?;
        let last = if queue.amqp.is_some() { queue.last_with_lane } else { 0 };
        for offset in offsets.take_while(|offset| *offset <= last) {
            let annotation = self.catalog.destinations.get(key).annotation(self.index, offset)?;
            let change = sign * annotation.map_or(0, |it| i64::from(it.length_bytes));
            let sum = &mut self.rule_state(key)?.ready_bytes;
            *sum = sum.saturating_add_signed(change);
        }
        Ok(())
    }

    /// The first offset in a lane of declined messages.
    pub(super) fn first_declined(&mut self, key: u32, number: u32) -> io::Result<Option<u64>> {
        let log = self.catalog.destinations.get(key).log_id().0;
        let lane = Lane::Declined(number).number();
        Ok(self.index.ready.first_in([log, lane, 0], [log, lane, u64::MAX])?.map(|([.., offset], _)| offset))
    }

    /// Lets a queue lease messages that are in no other state.
    pub(super) fn make_ready(&mut self, key: u32, priority: u8, mut offsets: Range<u64>) -> io::Result<()> {
        while !offsets.is_empty() {
            if self.block_if_paused(key, offsets.start)? || !self.take_slot(key, priority, offsets.start)? {
                offsets.start += 1;
                continue;
            }
            // While something is paused, each job must be examined.
            let end = if self.catalog.queue(key)?.pauses.is_empty() { offsets.end } else { offsets.start + 1 };
            let (lane, part) = self.lane_of(key, priority, offsets.start..end)?;
            offsets.start = part.end;
            self.count_ready_bytes(key, part.clone(), 1)?;
            if let Lane::Group(..) | Lane::Declined(_) = lane {
                let log = self.catalog.destinations.get(key).log_id();
                self.index.ready.insert([log.0, lane.number(), part.start], ReadyRange(part.start));
                self.count_row(key, lane, 1)?;
                continue;
            }
            self.ready_set(key, lane)?.insert(part);
            if lane == Lane::Suspects {
                let now = self.catalog.time;
                let queue = self.catalog.queue_mut(key)?;
                queue.suspects_since = if queue.suspects == 0 { now } else { queue.suspects_since };
                queue.suspects = queue.suspects.saturating_add(1);
            }
        }
        self.review_later(key);
        Ok(())
    }

    /// Blocks a job that is about to be ready, if it is paused. Returns whether it did.
    fn block_if_paused(&mut self, key: u32, offset: u64) -> io::Result<bool> {
        if !self.is_job_paused(key, offset)? {
            return Ok(false);
        }
        let Annotation { group, slot, .. } = *self.annotate(key, offset)?;
        self.set_slot(key, offset, Slot::Paused)?;
        if slot == Slot::Held {
            self.pass_slot(key, group)?;
        }
        Ok(true)
    }

    /// Makes the next job of a group ready if there is a slot for it, and returns whether it did.
    pub(super) fn pass_slot(&mut self, key: u32, group: u64) -> io::Result<bool> {
        let Some((priority, offset)) = self.next_for_slot(key, group)? else { return Ok(false) };
        self.make_ready(key, priority, offset..offset.saturating_add(1)).map(|()| true)
    }

    /// Takes ready messages out of their lane. One without a tail gives up one at a time.
    pub(super) fn take_ready(&mut self, key: u32, lane: Lane, offsets: Range<u64>) -> io::Result<()> {
        self.count_ready_bytes(key, offsets.clone(), -1)?;
        if let Lane::Group(..) | Lane::Declined(_) = lane {
            let row = [self.catalog.destinations.get(key).log_id().0, lane.number(), offsets.start];
            self.index.ready.remove(row)?.ok_or_else(|| inconsistent("a ready message is missing from its lane"))?;
            return self.count_row(key, lane, -1);
        }
        if lane == Lane::Suspects {
            let queue = self.catalog.queue_mut(key)?;
            queue.suspects = queue.suspects.saturating_sub(offsets.end - offsets.start);
            // The other messages may have been held back for these.
            self.review_later(key);
        }
        self.ready_set(key, lane)?.remove(offsets)
    }

    /// The lane and the offsets of the messages to lease next: the suspects if they are wanted, or else the highest
    /// priority's group whose turn it is. The queue must have such a message.
    pub(crate) fn first_ready(&mut self, key: u32, with_suspects: bool) -> io::Result<(Lane, Range<u64>)> {
        if with_suspects && let Some(offsets) = self.ready_set(key, Lane::Suspects)?.first()? {
            return Ok((Lane::Suspects, offsets));
        }
        let first = self.first_up_to(key, PRIORITY_MAX)?;
        let (lane, offsets) = first.ok_or_else(|| inconsistent("a queue has fewer ready messages than it counts"))?;
        if let Lane::Plain(PRIORITY_MAX) | Lane::Group(PRIORITY_MAX, _) = lane
            && self.catalog.queue(key)?.has_two_priorities()
            && let Some((normal_lane, normal)) = self.first_up_to(key, PRIORITY_MAX - 1)?
        {
            let is_normal_turn = self.rule_state(key)?.leases_in_round == HIGH_PRIORITY_WEIGHT;
            let (lane, offset) = match is_normal_turn && normal.start < offsets.start {
                true => (normal_lane, normal.start),
                false => (lane, offsets.start),
            };
            return Ok((lane, offset..offset + 1));
        }
        Ok((lane, offsets))
    }

    /// Like [`Self::first_ready`], among the ordinary messages with a priority of at most `highest`.
    pub(super) fn first_up_to(&mut self, key: u32, highest: u8) -> io::Result<Option<(Lane, Range<u64>)>> {
        for priority in (0..=highest).rev() {
            let Groups { ready, last_served } = *self.groups_mut(key, priority)?;
            if ready > 0
                && let found @ Some(_) = self.first_of_groups(key, priority, last_served.saturating_add(1))?
            {
                return Ok(found);
            }
            if let Some(offsets) = self.ready_set(key, Lane::Plain(priority))?.first()? {
                let end = if ready > 0 { offsets.start + 1 } else { offsets.end };
                return Ok(Some((Lane::Plain(priority), offsets.start..end)));
            }
            if ready > 0
                && let found @ Some(_) = self.first_of_groups(key, priority, 1)?
            {
                return Ok(found);
            }
        }
        Ok(None)
    }

    /// The first ready message of the first group from `group` on that has one.
    fn first_of_groups(&mut self, key: u32, priority: u8, group: u64) -> io::Result<Option<(Lane, Range<u64>)>> {
        if group > GROUP_MAX {
            return Ok(None);
        }
        let row = |group, offset| {
            [self.catalog.destinations.get(key).log_id().0, Lane::Group(priority, group).number(), offset]
        };
        let found = self.index.ready.first_in(row(group, 0), row(GROUP_MAX, u64::MAX))?;
        Ok(found
            .map(|([_, lane, offset], _)| (Lane::Group(priority, lane & GROUP_MAX), offset..offset.saturating_add(1))))
    }

    /// Records that a lane has had its turn, in which `count` messages were leased.
    pub(super) fn end_turn(&mut self, key: u32, lane: Lane, count: u64) -> io::Result<()> {
        if matches!(lane, Lane::Plain(_) | Lane::Group(..)) && self.catalog.queue(key)?.has_two_priorities() {
            let leases = &mut self.rule_state(key)?.leases_in_round;
            *leases = (*leases + count) % (HIGH_PRIORITY_WEIGHT + 1);
        }
        match lane {
            Lane::Group(..) if self.catalog.queue(key)?.has_ranks() => {}
            Lane::Plain(priority) => self.groups_mut(key, priority)?.last_served = 0,
            Lane::Group(priority, group) => self.groups_mut(key, priority)?.last_served = group,
            Lane::Suspects | Lane::Declined(_) => {}
        }
        Ok(())
    }

    /// Like [`crate::index::log::Log::first`], but skips leased messages.
    pub(crate) fn first_unleased(&self, key: u32, mut from: u64, to: u64) -> io::Result<Option<Located>> {
        let destination = self.catalog.destinations.get(key);
        while let Some(found) = destination.inbox.log.first(&self.index.spans, from, to)? {
            let offsets = found.offsets();
            match destination.queue().and_then(|queue| queue.leased.overlapping(&offsets).next()) {
                None => return Ok(Some(found)),
                Some(leased) if leased.start > found.first => return Ok(found.clamp(0, leased.start - 1)),
                Some(leased) => from = leased.end,
            }
        }
        Ok(None)
    }

    /// The oldest messages that are not leased. While an older one is leased, the log's floor stays below it, so the
    /// search resumes where the last one ended instead of passing over the removed messages again.
    pub(crate) fn oldest_unleased(&mut self, key: u32) -> io::Result<Option<Located>> {
        let from = self.catalog.destinations.get(key).queue().map_or(0, |queue| queue.unleased_from);
        let found = self.first_unleased(key, from, u64::MAX)?;
        let Destination { inbox, details, .. } = self.catalog.destinations.get_mut(key);
        if let Some(queue) = details.as_mut().and_then(|details| details.queue.as_mut()) {
            queue.unleased_from = found.as_ref().map_or(inbox.end() + 1, |found| found.first);
        }
        Ok(found)
    }

    /// Returns the messages that expire next by age, each with its deadline. The first is `oldest`, the oldest unleased message.
    /// If that still has the TTL from before a policy shortened it, the second is the oldest one with the new TTL.
    pub(super) fn age_deadlines(&self, key: u32, oldest: &Located) -> io::Result<[Option<(Located, Time)>; 2]> {
        let destination = self.catalog.destinations.get(key);
        let deadline_of = |found: Option<Located>| -> io::Result<Option<(Located, Time)>> {
            let Some(found) = found else { return Ok(None) };
            let Some(age_ms) = destination.max_age_at(found.first) else { return Ok(None) };
            let entered_at = destination.entered_at(self.index, &found)?;
            Ok(Some((found, Time(entered_at.0.saturating_add(age_ms)))))
        };
        let spared_up_to = destination.spared_up_to();
        let other = match oldest.first <= spared_up_to {
            true => self.first_unleased(key, spared_up_to.saturating_add(1), u64::MAX)?,
            false => None,
        };
        Ok([deadline_of(Some(oldest.clone()))?, deadline_of(other)?])
    }

    /// Prepares the removal of the first messages of `found`, which are not leased, and returns those messages.
    ///
    /// Annotated messages of a queue are taken one at a time, because removing one can make the next one ready.
    pub(crate) fn unready(&mut self, key: u32, mut found: Located) -> io::Result<Located> {
        let destination = self.catalog.destinations.get(key);
        if destination.queue().is_none() {
            return Ok(found);
        }
        if found.first <= destination.details().annotated.last {
            found = found.head();
            let annotation = destination.annotation(self.index, found.first)?;
            if annotation.is_some_and(|annotation| annotation.is_blocked() || annotation.retry_at.is_some()) {
                return Ok(found);
            }
        }
        let priority = self.index.run_of(&found)?.priority();
        let mut offsets = found.offsets();
        while !offsets.is_empty() {
            let (lane, part) = self.lane_of(key, priority, offsets.clone())?;
            offsets.start = part.end;
            self.take_ready(key, lane, part)?;
        }
        Ok(found)
    }

    /// The message at an offset that must be pending.
    pub(crate) fn message_at(&self, key: u32, offset: u64) -> io::Result<Located> {
        self.catalog.destinations.get(key).message_at(self.index, offset)
    }
}
