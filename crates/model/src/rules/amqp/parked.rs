//! The copies of routed dead letters that wait for their targets. Those of one queue for one target form a **lane**, in order.

use std::collections::BTreeMap;

use restante_proto::{Id, Time, limits};

use crate::rules::amqp::lengths::{Admission, payload_bytes};
use crate::rules::destinations::capacity::Load;
use crate::state::{Rest, later};
use crate::{Arrival, Model, ParkedLetter, Removal, Stored, Work};

/// The logs of a parked letter's queue and target, and its running number.
type Key = (u64, u64, u64);

/// Whether a dead letter can enter its target.
pub(super) enum Passage {
    Open(Load, Admission),
    /// Not until the target, a permission or a quota changes.
    Closed,
    /// Not now, for a reason that can end without such a change.
    Delayed,
}

impl Model {
    pub(super) fn parked_by(&self, queue: Id) -> impl Iterator<Item = (&Key, &ParkedLetter)> {
        let log = self.log_of(queue);
        self.parked_letters.range((log, 0, 0)..=(log, u64::MAX, u64::MAX))
    }

    /// The targets for which a queue has parked dead letters, with their numbers.
    pub fn lanes_of(&self, queue: Id) -> Vec<(Id, u64)> {
        let mut lanes = BTreeMap::<u64, u64>::new();
        self.parked_by(queue).for_each(|((_, target, _), _)| *lanes.entry(*target).or_default() += 1);
        Vec::from_iter(lanes.into_iter().map(|(target, letters)| (self.id_base.apply(Id(target)), letters)))
    }

    /// Whether the dead letters that a queue holds for blocked targets would stay within half of its quota after adding `more`
    /// of them, each of `cost` bytes.
    pub(super) fn has_spare_quota(&self, queue: Id, more: u64, cost: u64) -> bool {
        let parked = self.parked_by(queue).map(|(_, it)| Load::of(&it.stored.message));
        let limit = self.limit(queue);
        let half = Load { messages: limit.messages / 2, bytes: limit.bytes / 2 };
        parked.fold(Load { messages: more, bytes: more * cost }, |sum, load| sum + load).fits(half)
    }

    /// A dead letter that `returns` may use reserved capacity. Otherwise those of two queues in a loop could wait for each other.
    fn letter_admission(&self, target: Id, load: Load, payload_bytes: u64, returns: bool) -> Admission {
        let pending = self.destinations[&target].messages.values().fold(load, |sum, it| sum + Load::of(&it.message));
        let is_at_quota = self.is_at_quota(target, load) && !(returns && pending.fits(self.limit(target)));
        self.admission(target, payload_bytes, is_at_quota)
    }

    /// A dead letter that alone exceeds a size limit counts there as an empty one, because it would hold up all behind it.
    pub(super) fn passage(&self, source: Id, target: Id, letter: &ParkedLetter) -> Passage {
        let to = &self.destinations[&target];
        let empty = Load { messages: 1, bytes: limits::MESSAGE_OVERHEAD_BYTES };
        let load =
            Some(Load::of(&letter.stored.message)).filter(|it| it.bytes <= self.limit(target).bytes).unwrap_or(empty);
        let max_payload = to.queue.amqp.as_ref().and_then(|it| it.rules.max_length_bytes).unwrap_or(u64::MAX);
        let payload = Some(payload_bytes(&letter.stored.message)).filter(|it| *it <= max_payload).unwrap_or(0);
        let can_end = to.queue.settings.rate_limit.is_some()
            || (self.is_at_quota(target, load) && !self.is_full_itself(target, load));
        match self.letter_admission(target, load, payload, letter.returns) {
            _ if !self.may_route(&self.destinations[&source], letter.is_named.then_some(target).as_slice()) => {
                Passage::Closed
            }
            Admission::Refuse | Admission::Full if can_end => Passage::Delayed,
            Admission::Refuse | Admission::Full => Passage::Closed,
            admission => Passage::Open(load, admission),
        }
    }

    /// The first dead letter of each lane to `target`, oldest first, with whether it can pass.
    fn lanes_to(&self, target: Id) -> Vec<(Key, Passage)> {
        let mut first = BTreeMap::new();
        for (key, letter) in self.parked_letters.iter().filter(|((_, to, _), _)| *to == self.log_of(target)) {
            first.entry(key.0).or_insert((letter.routed_in, *key));
        }
        let mut lanes = Vec::from_iter(first.into_values());
        lanes.sort();
        let judged = lanes.into_iter().filter_map(|(_, key)| {
            let source = self.destinations.get(&self.id_base.apply(Id(key.0)))?.id;
            let letter = &self.parked_letters[&key];
            Some(match self.passage(source, target, letter) {
                Passage::Open(..) if !self.admits_move(source, target, letter.stored.message.cost()) => {
                    (key, Passage::Delayed)
                }
                passage => (key, passage),
            })
        });
        judged.collect()
    }

    /// The first dead letter that a queue has parked for a deleted target, and whether it can leave. It goes to the queue's
    /// dead-letter queue, which may lack the share for it.
    fn first_for_deleted_target(&self, queue: Id) -> Option<(Key, bool)> {
        let mut parked = self.parked_by(queue);
        let (key, letter) = parked.find(|(key, _)| !self.destinations.contains_key(&self.id_base.apply(Id(key.1))))?;
        Some((*key, self.is_before_0_5() || self.check_dead_letter_queue(queue, &letter.stored).is_ok()))
    }

    /// When a queue next takes a parked dead letter, or gives up one of its own.
    pub(super) fn next_unparking(&self, id: Id) -> Option<Time> {
        let soon = later(self.now.elapsed, limits::DEAD_LETTER_RETRY_MS.1);
        let times = self.lanes_to(id).into_iter().filter_map(|(_, passage)| match passage {
            Passage::Open(..) => Some(self.now.elapsed),
            Passage::Delayed => Some(soon),
            Passage::Closed => None,
        });
        times
            .chain(
                self.first_for_deleted_target(id).map(|(_, can_leave)| if can_leave { self.now.elapsed } else { soon }),
            )
            .min()
    }

    /// A queue takes the parked dead letters that it can. Then it moves those of its own out whose targets are deleted.
    pub(super) fn unpark(&mut self, id: Id) {
        for done in 0.. {
            let open = self.lanes_to(id).into_iter().find(|(_, passage)| matches!(passage, Passage::Open(..)));
            let leaving = self.first_for_deleted_target(id).filter(|(_, can_leave)| *can_leave);
            let Some((key, passage)) = open.or(leaving.map(|(key, _)| (key, Passage::Closed))) else {
                return;
            };
            if !self.reaches_in(Work::ParkedLetters, id, done) {
                return;
            }
            let letter = self.parked_letters.take(&key).expect("the dead letter is parked");
            if let Passage::Open(load, admission) = passage {
                self.enter(id, letter.stored, load, admission);
            } else if !self.is_before_0_5() {
                let holder = self.ensure_dead_letter_queue(id);
                let load = Load::of(&letter.stored.message);
                self.enter(holder, letter.stored, load, Admission::Accept);
            } else {
                self.counters.received += 1;
                Removal::Deleted.count_in(&mut self.counters);
            }
        }
    }

    /// Appends a dead letter to a target that has admitted it.
    pub(in crate::rules) fn enter(&mut self, target: Id, stored: Stored, load: Load, admission: Admission) {
        self.free_capacity(target, load);
        self.append_routed(
            target,
            Stored { entered_at: self.now.elapsed, failed_in: self.applied, ..stored },
            Arrival::Rerouted,
        );
        if admission == Admission::DeadLetter {
            self.refuse_last(target);
        }
    }

    /// Discards the dead letters that a deleted queue has parked.
    pub(in crate::rules) fn discard_parked(&mut self, id: Id) {
        for key @ (log, target, number) in Vec::from_iter(self.parked_by(id).map(|(key, _)| *key)) {
            if !self.reaches(Work::DeletedParkedLetters, log, (target.into(), number, 0)) {
                return self.leave(Work::DeletedParkedLetters, log, Some(Rest::All));
            }
            self.parked_letters.take(&key);
            self.count_deleted_letter();
        }
    }
}
