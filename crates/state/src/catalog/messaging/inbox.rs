//! An inbox: one registration's pending messages and its consumer.
//!
//! An inbox is a [`Log`] with one exclusive cursor. An ack removes messages from the log, so the log's floor is the
//! **ack floor**.

use std::io;

use restante_proto::{Epoch, Name, Offset};
use serde::{Deserialize, Serialize};

use crate::catalog::attachment::Attachment;
use crate::index::log::{Log, Spans};

/// One registration's pending messages and its consumer.
#[derive(Debug, Default)]
pub(crate) struct Inbox {
    pub log: Log,
    pub usage: Usage,
    pub retained: Retained,
    epoch: Epoch,
    pub consumer: Option<Attachment>,
    /// Messages up to this offset may have been seen by an earlier process, and are flagged as redelivered.
    redelivered_up_to: u64,
    /// Messages up to this offset may have reached the latest process over a lost connection. They become redeliveries
    /// if another process attaches, but not if the same one resumes.
    possibly_seen_up_to: u64,
}

/// What counts against an inbox's limits, besides the number of pending messages.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Usage {
    /// Size of the pending messages' contents.
    pub backlog_bytes: u64,
    /// Slots reserved for future delivery receipts and delayed messages.
    pub reserved: u64,
    /// Bytes reserved for delayed messages.
    pub reserved_bytes: u64,
    /// Number of pending messages that are replayed last values, which count against none of these limits.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub replayed: u64,
    /// Their part of `backlog_bytes`.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub replayed_bytes: u64,
}

/// The counters of an inbox's retained messages.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Retained {
    pub messages: u64,
    pub bytes: u64,
    /// No retained message has a lower offset. Starting here skips the rows that were evicted since the last flush.
    pub from: u64,
}

impl Inbox {
    pub fn new(log: Log) -> Self {
        Self { log, ..Self::default() }
    }

    /// An inbox as it was stored in a checkpoint. Set the public fields afterwards.
    pub fn restored(
        epoch: Epoch,
        consumer: Option<Attachment>,
        redelivered_up_to: u64,
        possibly_seen_up_to: u64,
    ) -> Self {
        Self { epoch, consumer, redelivered_up_to, possibly_seen_up_to, ..Self::default() }
    }

    pub fn ack_floor(&self) -> Offset {
        Offset(self.log.floor())
    }

    /// The last assigned offset.
    pub fn end(&self) -> u64 {
        self.log.end()
    }

    pub fn backlog(&self) -> u64 {
        self.log.len()
    }

    pub fn backlog_bytes(&self) -> u64 {
        self.usage.backlog_bytes
    }

    /// Slots that count against the quota: pending plus reserved, without replayed last values.
    pub fn used_slots(&self) -> u64 {
        self.backlog().saturating_sub(self.usage.replayed) + self.usage.reserved
    }

    /// Bytes that count against the quota: pending plus reserved, without replayed last values.
    pub fn used_bytes(&self) -> u64 {
        self.usage.backlog_bytes.saturating_sub(self.usage.replayed_bytes) + self.usage.reserved_bytes
    }

    /// Reserves capacity for `slots` messages with `bytes` bytes in total.
    pub fn reserve(&mut self, slots: u64, bytes: u32) {
        self.usage.reserved += slots;
        self.usage.reserved_bytes += u64::from(bytes);
    }

    /// Releases capacity taken by [`Self::reserve`].
    pub fn unreserve(&mut self, slots: u64, bytes: u32) {
        self.usage.reserved = self.usage.reserved.saturating_sub(slots);
        self.usage.reserved_bytes = self.usage.reserved_bytes.saturating_sub(bytes.into());
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn redelivered_up_to(&self) -> u64 {
        self.redelivered_up_to
    }

    /// Marks all pending messages as redelivered.
    pub fn mark_redelivered(&mut self) {
        self.redelivered_up_to = self.end();
    }

    pub fn possibly_seen_up_to(&self) -> u64 {
        self.possibly_seen_up_to
    }

    /// Attaches a new consumer under the next epoch.
    ///
    /// The previous consumer may have seen up to its prefetch of pending messages. Marks those as redelivered, and returns
    /// the offset up to which it did.
    pub fn attach(&mut self, spans: &Spans, consumer: Attachment) -> io::Result<u64> {
        self.record_possibly_seen(spans)?;
        self.redelivered_up_to = self.redelivered_up_to.max(self.possibly_seen_up_to);
        self.epoch.0 += 1;
        self.consumer = Some(consumer);
        Ok(std::mem::take(&mut self.possibly_seen_up_to))
    }

    /// Takes the consumer. `delivered` is the last offset that its process received, if known. The report is trusted
    /// even after a lost connection, because no other consumer has attached in between.
    pub fn detach(&mut self, spans: &Spans, delivered: Option<Offset>) -> io::Result<Option<Attachment>> {
        match delivered {
            Some(offset) => {
                self.redelivered_up_to = self.redelivered_up_to.max(offset.0.min(self.end()));
                self.possibly_seen_up_to = 0;
            }
            None => self.record_possibly_seen(spans)?,
        }
        Ok(self.consumer.take())
    }

    /// Whether a connected consumer is attached.
    pub fn is_attached(&self) -> bool {
        self.consumer.as_ref().is_some_and(Attachment::is_receiving)
    }

    /// The server that holds the consumer's session or stream, if it has one. Its client is then online.
    pub fn connected_server(&self) -> Option<&Name> {
        self.consumer.as_ref()?.server.as_ref()
    }

    /// Records that a connected consumer may have received its whole prefetch window.
    pub fn record_possibly_seen(&mut self, spans: &Spans) -> io::Result<()> {
        if let Some(consumer) = self.consumer.as_ref().filter(|consumer| consumer.is_receiving()) {
            let window_end = self.log.nth_offset(spans, consumer.prefetch.into())?;
            self.possibly_seen_up_to = self.possibly_seen_up_to.max(self.redelivered_up_to).max(window_end);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;

    use super::*;
    use crate::index::log::Span;

    fn filled(count: u16) -> (Inbox, Spans) {
        let mut inbox = Inbox::default();
        let spans = Spans::default();
        inbox.log.append(Span { count, ..Span::single(Id(1)) }, None);
        (inbox, spans)
    }

    fn ack(inbox: &mut Inbox, spans: &mut Spans, ranges: &[(u64, u64)]) {
        for (from, to) in ranges {
            inbox.log.remove_first(spans, *from, *to).unwrap();
        }
    }

    fn consumer(prefetch: u32) -> Attachment {
        Attachment::polling(7, prefetch)
    }

    #[test]
    fn replacing_a_consumer_marks_its_prefetch_as_redelivered() {
        let (mut inbox, mut spans) = filled(5);
        assert_eq!(inbox.attach(&spans, consumer(2)).unwrap(), 0);
        assert_eq!(inbox.redelivered_up_to(), 0);
        ack(&mut inbox, &mut spans, &[(1, 1), (3, 3)]);
        // The old consumer may have seen the first two pending messages, at offsets 2 and 4.
        assert_eq!(inbox.attach(&spans, consumer(9)).unwrap(), 4);
        assert_eq!(inbox.redelivered_up_to(), 4);
        inbox.attach(&spans, consumer(1)).unwrap();
        assert_eq!(inbox.redelivered_up_to(), 5);
    }

    #[test]
    fn redelivery_mark_skips_gaps_and_grows_with_prefetch() {
        let (mut inbox, mut spans) = filled(9);
        ack(&mut inbox, &mut spans, &[(2, 2), (4, 5)]);
        for (prefetch, marked) in [(2, 0), (1, 3), (4, 3), (1, 7), (9, 7), (1, 9)] {
            inbox.attach(&spans, consumer(prefetch)).unwrap();
            assert_eq!(inbox.redelivered_up_to(), marked, "{prefetch}");
        }
    }

    #[test]
    fn a_clean_detach_marks_exactly_what_was_delivered() {
        let (mut inbox, spans) = filled(5);
        inbox.attach(&spans, consumer(4)).unwrap();
        inbox.detach(&spans, Some(Offset(2))).unwrap();
        inbox.attach(&spans, consumer(4)).unwrap();
        assert_eq!(inbox.redelivered_up_to(), 2);
        inbox.detach(&spans, Some(Offset(1))).unwrap();
        assert_eq!(inbox.redelivered_up_to(), 2, "the mark never moves back");
        inbox.attach(&spans, consumer(4)).unwrap();
        inbox.detach(&spans, Some(Offset(99))).unwrap();
        assert_eq!(inbox.redelivered_up_to(), 5, "the mark is capped at the end of the inbox");
    }
}
