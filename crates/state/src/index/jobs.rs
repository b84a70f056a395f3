//! The tables about jobs that 0.2 does not have. They stay empty below its feature level.

use std::collections::BTreeSet;
use std::io;

use restante_proto::job::statistics::TaskStats;
use restante_proto::storage::records::Change;
use restante_proto::{Id, MessageId, Time};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::cancelled::{CancelledJob, CancelledRow, cancelled_key};
use super::held_copies::HeldCopy;
use super::letters::{Head, ParkedLetter, WaitingLetter};
use super::log::LogId;
use super::records::Kind;
use super::relations::{Dependent, DependsOn, InLine, JobKey, KeptResult, Mark, Node, UniqueJob};
use super::store::{SharedStore, inconsistent};
use super::summaries::Summaries;
use super::table::{Row, Summary, Table};
use crate::entry::actor::Principal;

/// Lists a dead letter that has a task. Its row key is the log of the dead-letter queue, its [`dead_letter_list`] and its offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeadJob;

/// The number under which the dead letters of one queue and task are listed.
pub(crate) fn dead_letter_list(origin: &str, task: &str) -> u64 {
    xxh3_64_with_seed(task.as_bytes(), xxh3_64(origin.as_bytes()))
}

/// The row key of a task's statistics.
pub(crate) fn task_key(log: LogId, task: Option<&str>) -> [u64; 2] {
    [log.0, task.map_or(0, |task| xxh3_64(task.as_bytes()) | 1)]
}

/// Number of a group's jobs that hold a slot. Its row key is the log and the group.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HeldSlots(pub u64);

/// Lists a job that waits for a slot. See [`slot_waiter_key`] for its row key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SlotWaiter;

/// The jobs of a group get their slots by descending priority, and then by offset.
pub(crate) fn slot_waiter_key(log: LogId, group: u64, priority: u8, offset: u64) -> [u64; 4] {
    [log.0, group, (!priority).into(), offset]
}

macro_rules! rows {
    ($($row:ident $ordered:literal),*) => {$(
        impl Row for $row {
            const KIND: Kind = Kind::$row;
            const ORDERED: bool = $ordered;
        }
    )*};
}

rows!(Node true, KeptResult false, DependsOn false, Dependent true, Mark true, UniqueJob false);
rows!(DeadJob true, TaskStats true, HeldSlots false, SlotWaiter true, WaitingLetter false, Head false);
rows!(ParkedLetter true, InLine true, CancelledRow true, HeldCopy true);

macro_rules! tables {
    ($($(#[$added:meta])? $table:ident: $type:ty,)*) => {
        #[derive(Debug, Default)]
        pub(crate) struct JobTables {
            $(pub $table: $type,)*
            /// The log from which the next [`Mark`] is taken, so that queues take turns.
            pub turn: u64,
        }

        /// The part of the checkpoint's record that describes the [`JobTables`].
        #[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
        pub(crate) struct JobsRecord {
            $($(#[$added])? pub $table: Summary,)*
            pub turn: u64,
        }

        impl JobsRecord {
            pub fn rows(&self) -> u64 {
                [$(self.$table.rows),*].into_iter().fold(0, u64::saturating_add)
            }
        }

        impl JobTables {
            pub fn open(store: &SharedStore, record: JobsRecord) -> Self {
                Self { $($table: Table::open(store.clone(), record.$table),)* turn: record.turn }
            }

            pub fn len(&self) -> u64 {
                [$(self.$table.len()),*].into_iter().sum()
            }

            pub fn changed_bytes(&self) -> u64 {
                [$(self.$table.changed_bytes()),*].into_iter().sum()
            }

            pub fn summary(&self) -> JobsRecord {
                JobsRecord { $($table: self.$table.summary(),)* turn: self.turn }
            }

            pub fn take_changes(&mut self, out: &mut Vec<Change>) -> JobsRecord {
                JobsRecord { $($table: self.$table.take_changes(out),)* turn: self.turn }
            }

            pub fn changes_durable(&mut self) {
                $(self.$table.changes_durable();)*
            }
        }
    };
}

tables! {
    summaries: Table<2, Summaries>,
    nodes: Table<2, Node>,
    results: Table<2, KeptResult>,
    dependencies: Table<3, DependsOn>,
    dependents: Table<3, Dependent>,
    marks: Table<2, Mark>,
    unique: Table<3, UniqueJob>,
    dead: Table<3, DeadJob>,
    tasks: Table<2, TaskStats>,
    slots: Table<2, HeldSlots>,
    slot_waiters: Table<4, SlotWaiter>,
    letters: Table<2, WaitingLetter>,
    heads: Table<1, Head>,
    #[serde(default, with = "restante_proto::release::v0_4")]
    parked: Table<3, ParkedLetter>,
    #[serde(default, with = "restante_proto::release::v0_4")]
    lines: Table<4, InLine>,
    #[serde(default, with = "restante_proto::release::v0_4")]
    cancelled: Table<3, CancelledRow>,
    #[serde(default, with = "restante_proto::release::v0_5")]
    held: Table<2, HeldCopy>,
}

impl JobTables {
    /// The node that another row refers to.
    pub fn node(&self, job: JobKey) -> io::Result<Node> {
        Ok(self.nodes.get(job)?.ok_or_else(|| inconsistent("a job has no node"))?.into_owned())
    }

    /// Has the change of a node passed on to all of its dependents.
    pub fn mark(&mut self, job: JobKey) -> io::Result<()> {
        self.marks.put(job, Mark(0))
    }

    /// The first job from the id `from` on that depends on `job`.
    pub fn first_dependent(&self, [log, id]: JobKey, from: u64) -> io::Result<Option<JobKey>> {
        let found = self.dependents.first([log, id, from], [log, id, u64::MAX])?;
        Ok(found.map(|([.., waiter], dependent)| [dependent.log.0, waiter]))
    }

    /// Whether `user` may read and cancel a job as its own, given who has sent it.
    pub fn is_own(&self, job: JobKey, sender: Option<Principal>, user: Principal) -> io::Result<bool> {
        Ok(sender == Some(user) || self.nodes.get(job)?.is_some_and(|node| node.requester == Some(user)))
    }

    /// Whether `waiter` is `job` or waits for it, however indirectly. `None` if that takes more than `limit` dependents to tell. Also
    /// returns the number of dependents that it has read.
    pub fn waits_for(&self, waiter: JobKey, job: JobKey, limit: usize) -> io::Result<(Option<bool>, u64)> {
        let mut pending = vec![job];
        let mut seen = BTreeSet::new();
        let mut followed = 0;
        while let Some(next) = pending.pop() {
            if next == waiter {
                return Ok((Some(true), followed));
            }
            let mut from = 0;
            while let Some(dependent) = self.first_dependent(next, from)? {
                from = dependent[1].saturating_add(1);
                followed += 1;
                if followed > limit as u64 {
                    return Ok((None, followed));
                }
                pending.extend(seen.insert(dependent).then_some(dependent));
            }
        }
        Ok((Some(false), followed))
    }

    /// The cancelled job `id`, if `log` has a row for it.
    pub fn cancelled_job(&self, log: LogId, id: MessageId) -> io::Result<Option<Box<CancelledJob>>> {
        if self.cancelled.len() == 0 {
            return Ok(None);
        }
        match self.cancelled.get(cancelled_key(log, id))?.map(|row| row.into_owned()) {
            Some(CancelledRow::Job(job)) => Ok(Some(job)),
            Some(CancelledRow::Order(_)) => Err(inconsistent("a cancelled job has the wrong kind of row")),
            None => Ok(None),
        }
    }

    /// The running number and the id of the oldest cancelled job in `log`, and the time of its cancel.
    pub fn oldest_cancelled(&mut self, LogId(log): LogId) -> io::Result<Option<(u64, MessageId, Time)>> {
        match self.cancelled.first_in([log, 1, 0], [log, u64::MAX, u64::MAX])? {
            Some(([_, number, id], CancelledRow::Order(at))) => Ok(Some((number, Id(id), at))),
            Some(_) => Err(inconsistent("a cancelled job has the wrong kind of row")),
            None => Ok(None),
        }
    }

    pub fn held_slots(&self, log: LogId, group: u64) -> io::Result<u64> {
        Ok(self.slots.get([log.0, group])?.map_or(0, |held| held.0))
    }

    pub fn count_slot(&mut self, log: LogId, group: u64, by: i64) -> io::Result<()> {
        let held = self.slots.remove([log.0, group])?.map_or(0, |held| held.0).saturating_add_signed(by);
        if held > 0 {
            self.slots.insert([log.0, group], HeldSlots(held));
        }
        Ok(())
    }
}
