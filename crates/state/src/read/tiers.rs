//! Tells the broker which messages to upload to the object store, and which objects a read needs.

use std::io;
use std::ops::Range;

use restante_proto::limits::READ_MESSAGES_MAX;
use restante_proto::messaging::retention::{Bookmark, TieredObject};
use restante_proto::request::query::Query;
use restante_proto::security::permission::Grants;
use restante_proto::{Id, Offset};

use super::pages::{MessagePage, Reader};
use super::views::PendingRun;
use crate::catalog::accounting::usage::Limits;
use crate::catalog::destination::{Destination, counted_bytes};
use crate::entry::context::RequestError;
use crate::index::log::LogId;

/// Where the messages of a retained topic are.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TopicStorage {
    /// The topic's log, without the cluster's id base. A restore keeps it.
    pub log: Id,
    /// The topic has no message up to this offset, and never will.
    pub floor: Offset,
    /// No message up to this offset is on disk.
    pub local_floor: Offset,
    /// What the messages on disk count against the topic's size limit, in bytes. It is 0 if they cannot be tiered.
    pub tierable_bytes: u64,
    /// The value of `tierable_bytes` above which messages are moved to the object store. It is half of the topic's quota, because
    /// at the quota the topic rejects publishes.
    pub local_bytes_max: u64,
}

/// The part of a read that one object answers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TieredPage {
    /// The topic's log, without the cluster's id base.
    pub log: Id,
    /// The object.
    pub object: TieredObject,
    /// The offsets to return, in ascending order. Never empty. The object may have others, which were removed.
    pub offsets: Vec<Range<u64>>,
    /// Where the next read starts if this one returns all of `offsets`.
    pub next: Bookmark,
    /// As in [`restante_proto::request::query::Answer::Read`].
    pub missed: u64,
    /// The topic's last offset.
    pub end: Offset,
}

impl Destination {
    pub(crate) fn storage(&self, quota: Limits) -> Option<TopicStorage> {
        let topic = self.topic()?;
        let inbox = &self.inbox;
        let local_bytes = counted_bytes(inbox.backlog(), inbox.backlog_bytes());
        let message_bytes = local_bytes / inbox.backlog().max(1);
        Some(TopicStorage {
            log: Id(self.log_id().0),
            floor: Offset(self.floor()),
            local_floor: Offset(inbox.log.floor()),
            tierable_bytes: if topic.retention.last_per_key { 0 } else { local_bytes },
            local_bytes_max: quota.max_bytes.min(quota.max_messages.saturating_mul(message_bytes)) / 2,
        })
    }
}

impl Reader<'_> {
    /// See [`crate::StateMachine::tiered_page`].
    pub(crate) fn tiered_page(&self, grants: &Grants, query: &Query) -> Result<Option<TieredPage>, RequestError> {
        let Query::Read { topic, start, cursor, limit } = query else { return Ok(None) };
        let (topic, after) = self.start_read(grants, topic, *start, cursor.as_ref())?;
        let log = topic.log_id().0;
        let mut left = (*limit as usize).clamp(1, READ_MESSAGES_MAX) as u64;
        let mut object = None;
        let mut offsets = Vec::<Range<u64>>::new();
        let mut last = after;
        while left > 0
            && last < topic.tier().end
            && let Some(([_, end], row)) = self.index.tiered.first([log, last + 1], [log, u64::MAX])?
            && *object.get_or_insert(row.object) == row.object
        {
            let before = last;
            for run in row.runs_from(end, last + 1) {
                let run = run?;
                let first = run.first.max(last + 1);
                let count = (run.last() + 1).saturating_sub(first).min(left);
                if count == 0 {
                    break;
                }
                match offsets.last_mut() {
                    Some(range) if range.end == first => range.end += count,
                    _ => offsets.push(first..first + count),
                }
                last = first + count - 1;
                left -= count;
            }
            if last == before {
                return Err(crate::index::tiered::missing_row().into());
            }
        }
        let end = Offset(topic.inbox.end());
        let Some(object) = object else { return Ok(None) };
        let next = Bookmark {
            log: topic.id,
            after: if topic.count_after(self.index, last)? > 0 { Offset(last) } else { end },
        };
        Ok(Some(TieredPage { log: Id(log), object, offsets, next, missed: topic.missed_after(after), end }))
    }

    /// See [`crate::StateMachine::local_runs`].
    pub(crate) fn local_runs(
        &self,
        log: Id,
        after: Offset,
        max_runs: usize,
        max_bytes: u64,
    ) -> io::Result<Vec<PendingRun>> {
        let Some(key) = self.catalog.owner_of(LogId(log.0)) else { return Ok(Vec::new()) };
        let log = &self.catalog.destinations.get(key).inbox.log;
        let mut page = MessagePage::answer(usize::MAX, usize::MAX);
        let mut from = after.0.saturating_add(1);
        let mut bytes = 0;
        while page.runs.len() < max_runs
            && bytes < max_bytes
            && let Some(found) = log.first(&self.index.spans, from, u64::MAX)?
        {
            self.add_to_page(&mut page, &found, false, None)?;
            bytes += counted_bytes(found.count(), self.index.bytes_of(&found)?);
            from = found.last() + 1;
        }
        Ok(page.runs)
    }
}
