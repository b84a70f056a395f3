//! Reads the headers of stored messages, which declared queues need for priorities, length limits and dead letters.

use std::io;

use bytes::Bytes;
use restante_proto::routing::headers;

use super::work::Logs;
use crate::entry::budget::Turn;
use crate::entry::work::WorkBudget;
use crate::index::log::Located;
use crate::index::store::inconsistent;

/// The bytes of contents that one unit of work reads.
const BYTES_PER_UNIT: u64 = 1024;

impl Logs<'_> {
    /// The encoded headers of one message, and the size of its payload.
    ///
    /// `turn` pays for reading a run of an earlier entry, even if this server has it in memory: all must spend the same.
    pub(super) fn read_head(&mut self, message: &Located, turn: Turn) -> io::Result<(Bytes, u32)> {
        let (start, size) = match &message.inline {
            Some(inline) => (inline.shared_content(), inline.len()),
            None => self.read_start(message, turn)?,
        };
        let head = start.slice(..headers::head(&start).len().min(start.len()));
        let payload_bytes = size.saturating_sub(head.len() as u32);
        Ok((head, payload_bytes))
    }

    /// A part of a message's content that includes its headers, and the size of all of it.
    fn read_start(&mut self, message: &Located, turn: Turn) -> io::Result<(Bytes, u32)> {
        let id = message.span.run;
        let run = self.index.runs.get(message.span.run)?;
        let contents = match self.last_read.take() {
            Some((last, contents)) if last == id => contents,
            _ => {
                let contents = match run.has_head().then(|| self.index.jobs.heads.get([id.0])).transpose()? {
                    Some(head) => head.ok_or_else(|| inconsistent("the headers of a job are missing"))?.0.clone(),
                    None => self.index.contents_reader(id, &run)()?,
                };
                if id.index() != self.catalog.applied {
                    self.budget.spend_units(turn, WorkBudget::ROW + contents.len() as u64 / BYTES_PER_UNIT);
                }
                contents
            }
        };
        let position = run.indexes(message.span)?.start;
        let from = run.sizes.sum(0..position) as usize;
        let size = run.sizes.get(position);
        let start = contents.slice(from.min(contents.len())..(from + size as usize).min(contents.len()));
        self.last_read = Some((id, contents));
        Ok((start, size))
    }
}
