//! What `apply` knows of the contents of jobs.
//!
//! The contents of a run are too large to read for every ack. So a send stores the task and the start of the arguments of its jobs
//! in summary rows, if any of them has a task or the queue keeps results. An inline message is small, and is read directly.

use bytes::Bytes;
use restante_proto::Name;
use restante_proto::job::search::start_of;
use restante_proto::limits::ARGUMENTS_BYTES_MAX;
use restante_proto::request::command::task_and_payload;
use serde::{Deserialize, Serialize};

use super::records::Kind;
use super::table::Row;
use crate::entry::actor::Principal;

/// Number of jobs in one row of [`Summaries`].
pub(crate) const SUMMARIES_PER_ROW: usize = 64;

/// How a message was sent to a queue. One that 0.2 has stored, or that reached a queue only later, has none.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobOrigin {
    pub sender: Principal,
    /// Whether one of its queues kept results then.
    pub keeps_arguments: bool,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct JobSummary {
    pub task: Option<Name>,
    /// The start of the payload and its whole size.
    pub arguments: Bytes,
    pub payload_bytes: u32,
}

/// Consecutive jobs of a run. Its row key is the run and the row's number within it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Summaries {
    tasks: Vec<Name>,
    /// For each job, the position of its task, the end of its arguments and the size of its payload.
    jobs: Vec<(Option<u8>, u32, u32)>,
    arguments: Bytes,
}

impl Row for Summaries {
    const KIND: Kind = Kind::Summaries;
    const ORDERED: bool = false;
}

impl Summaries {
    /// Builds the summary rows for a run (one batch of sends). Returns none if no job has a task and no results are kept.
    pub fn of(origin: JobOrigin, sizes: impl ExactSizeIterator<Item = u32> + Clone, contents: &[u8]) -> Vec<Self> {
        let rows = sizes.len().div_ceil(SUMMARIES_PER_ROW);
        let mut jobs = sizes.scan(contents, |rest, size| rest.split_off(..size as usize)).map(task_and_payload);
        if !origin.keeps_arguments && jobs.clone().all(|(task, _)| task.is_none()) {
            return Vec::new();
        }
        let row = |_| {
            let mut row = Self::default();
            let mut arguments = Vec::new();
            for (task, payload) in jobs.by_ref().take(SUMMARIES_PER_ROW) {
                let task = task.and_then(|task| row.add_task(task));
                arguments.extend_from_slice(start_of(payload, ARGUMENTS_BYTES_MAX));
                row.jobs.push((task, arguments.len() as u32, payload.len() as u32));
            }
            Self { arguments: arguments.into(), ..row }
        };
        (0..rows).map(row).collect()
    }

    fn add_task(&mut self, task: &str) -> Option<u8> {
        let position = self.tasks.iter().position(|known| known.as_str() == task).unwrap_or(self.tasks.len());
        if position == self.tasks.len() {
            self.tasks.push(Name::new(task).ok()?);
        }
        Some(position as u8)
    }

    /// The job at `position`, unless the row is invalid.
    pub fn get(&self, position: usize) -> Option<JobSummary> {
        let (task, end, payload_bytes) = *self.jobs.get(position)?;
        let start = self.jobs[..position].last().map_or(0, |(_, end, _)| *end);
        let arguments = self.arguments.slice_ref(self.arguments.get(start as usize..end as usize)?);
        Some(JobSummary {
            task: task.and_then(|task| self.tasks.get(usize::from(task)).cloned()),
            arguments,
            payload_bytes,
        })
    }

    /// Its approximate memory, in bytes.
    pub fn bytes(&self) -> u64 {
        (self.arguments.len() + size_of_val(&self.jobs[..])) as u64
    }
}
