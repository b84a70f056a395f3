//! An inbox: one registration's pending messages and its consumer.
//!
//! Offsets are contiguous and start at 1. All offsets up to the **ack floor** are acked; the pending messages above it
//! are in [`Slots`].

use super::slots::Slots;
use restante_proto::limits;
use restante_proto::{Epoch, Name, Offset, RequestId};

/// An inbox's consumer.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Consumer {
    pub request_id: RequestId,
    /// Whether the consumer is believed to be connected. A disconnected consumer may return with the same request id.
    /// Always true for a sessionless consumer.
    pub connected: bool,
    pub prefetch: u32,
    /// The server that holds the consumer's session; `None` for a sessionless consumer.
    pub server: Option<Name>,
    /// The server that holds a sessionless consumer's WebSocket or event stream, while it has one.
    pub stream: Option<Name>,
}

/// One registration's pending messages and its consumer.
#[derive(Debug, Default)]
pub(super) struct Inbox {
    slots: Slots,
    backlog_bytes: u64,
    /// Slots reserved for future delivery receipts and delayed messages.
    pub reserved: u64,
    /// Bytes reserved for delayed messages.
    pub reserved_bytes: u64,
    epoch: Epoch,
    consumer: Option<Consumer>,
    /// Messages up to this offset may have been seen by an earlier process, and are flagged as redelivered.
    redelivered_up_to: u64,
    /// Messages up to this offset may have reached the latest process over a lost connection. They become redeliveries
    /// if another process attaches, but not if the same one resumes.
    possibly_seen_up_to: u64,
    pub stored: Stored,
}

/// Which of an inbox's slots are in the checkpoint. A failed flush may still have taken effect, so certain and possible
/// writes are tracked separately.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
pub(super) struct Stored {
    /// Slots up to this offset are certainly removed.
    pub removed_up_to: u64,
    /// Pending slots up to this offset are certainly stored.
    pub durable_up_to: u64,
    /// No slot above this offset can be stored.
    pub written_up_to: u64,
}

impl Inbox {
    /// Starts loading an inbox from a checkpoint. Add its slots with [`Self::restore_slot`].
    pub fn restored(ack_floor: u64, epoch: Epoch, consumer: Option<Consumer>, marked: u64, exposed: u64) -> Self {
        let stored = Stored { removed_up_to: ack_floor, durable_up_to: ack_floor, written_up_to: ack_floor };
        Self {
            slots: Slots::after(ack_floor),
            epoch,
            consumer,
            redelivered_up_to: marked,
            possibly_seen_up_to: exposed,
            stored,
            ..Self::default()
        }
    }

    /// Adds a loaded slot, treating skipped offsets as acked. Returns `false` if `offset` is out of order or beyond
    /// `end`.
    pub fn restore_slot(&mut self, offset: u64, end: u64, message: u32, bytes: u32) -> bool {
        if offset <= self.end() || offset > end {
            return false;
        }
        self.slots.skip_to(offset - 1);
        self.push(message, bytes);
        true
    }

    /// Finishes loading, treating the remaining offsets up to `end` as acked. Returns `false` if the ack floor or `end`
    /// is inconsistent with the slots.
    pub fn restore_end(&mut self, end: u64) -> bool {
        let ack_floor = self.stored.removed_up_to;
        if end < self.end()
            || end > u64::MAX / 2
            || self.slots.ack_floor() != ack_floor
            || (end > ack_floor && self.backlog() == 0)
        {
            return false;
        }
        self.slots.skip_to(end);
        self.stored = Stored { removed_up_to: ack_floor, durable_up_to: end, written_up_to: end };
        true
    }

    pub fn ack_floor(&self) -> Offset {
        Offset(self.slots.ack_floor())
    }

    /// The last assigned offset.
    pub fn end(&self) -> u64 {
        self.slots.end()
    }

    pub fn backlog(&self) -> u64 {
        self.slots.len()
    }

    /// Slots that count against the quota: pending plus reserved.
    pub fn used_slots(&self) -> u64 {
        self.backlog() + self.reserved
    }

    /// Bytes that count against the quota: pending plus reserved.
    pub fn used_bytes(&self) -> u64 {
        self.backlog_bytes + self.reserved_bytes
    }

    /// Reserves capacity for one message of `bytes` bytes.
    pub fn reserve(&mut self, bytes: u32) {
        self.reserved += 1;
        self.reserved_bytes += u64::from(bytes);
    }

    /// Releases capacity taken by [`Self::reserve`].
    pub fn unreserve(&mut self, bytes: u32) {
        self.reserved -= 1;
        self.reserved_bytes -= u64::from(bytes);
    }

    pub fn backlog_bytes(&self) -> u64 {
        self.backlog_bytes
    }

    pub fn epoch(&self) -> Epoch {
        self.epoch
    }

    pub fn consumer(&self) -> Option<&Consumer> {
        self.consumer.as_ref()
    }

    pub fn redelivered_up_to(&self) -> u64 {
        self.redelivered_up_to
    }

    pub fn possibly_seen_up_to(&self) -> u64 {
        self.possibly_seen_up_to
    }

    /// Appends a message and returns its offset.
    pub fn push(&mut self, message: u32, bytes: u32) -> Offset {
        self.slots.push(message);
        self.backlog_bytes += u64::from(bytes);
        Offset(self.end())
    }

    /// The key of the pending message at `offset`.
    pub fn slot(&self, offset: u64) -> Option<u32> {
        self.slots.get(offset)
    }

    /// The pending messages from offset `from`, in order.
    pub fn messages_from(&self, from: u64) -> impl Iterator<Item = (Offset, u32)> {
        self.slots.from(from).map(|(offset, message)| (Offset(offset), message))
    }

    /// Number of unacked offsets in `from..=to`.
    pub fn unacked(&self, from: u64, to: u64) -> u64 {
        let up_to = |offset: u64| if offset < self.end() { self.slots.count_up_to(offset) } else { self.backlog() };
        up_to(to).saturating_sub(up_to(from.saturating_sub(1)))
    }

    /// Acks all offsets up to `up_to` and those in `ranges`, ignoring offsets that do not exist.
    ///
    /// Calls `release` with the offset and key of each removed message; it returns the message's size in bytes. Offsets
    /// acked through `ranges` that may be in the checkpoint are added to `ack_gaps`.
    pub fn ack(
        &mut self,
        up_to: Offset,
        ranges: &[(Offset, Offset)],
        ack_gaps: &mut Vec<u64>,
        mut release: impl FnMut(Offset, u32) -> u32,
    ) {
        let mut freed_bytes = 0u64;
        let mut free = |offset: u64, message: u32| freed_bytes += u64::from(release(Offset(offset), message));
        self.slots.clear(0, up_to.0, &mut free);
        for (from, to) in ranges {
            self.slots.clear(from.0, to.0, |offset, message| {
                free(offset, message);
                if offset <= self.stored.written_up_to {
                    ack_gaps.push(offset);
                }
            });
        }
        self.backlog_bytes -= freed_bytes;
    }

    /// Attaches `consumer` under the next epoch.
    ///
    /// The previous consumer may have seen up to its prefetch of pending messages. Those are marked as redelivered
    /// unless the same process `resumes`.
    pub fn attach(&mut self, consumer: Consumer, resumes: bool) -> Epoch {
        self.record_possibly_seen();
        if !resumes {
            self.redelivered_up_to = self.redelivered_up_to.max(self.possibly_seen_up_to);
            self.possibly_seen_up_to = 0;
        }
        self.epoch.0 += 1;
        self.consumer = Some(Consumer { prefetch: consumer.prefetch.clamp(1, limits::PREFETCH_MAX), ..consumer });
        self.epoch
    }

    /// Detaches the consumer. `delivered` is the last offset that its process received, if known. The report is trusted
    /// even after a lost connection, because no other consumer has attached in between.
    pub fn detach(&mut self, delivered: Option<Offset>) {
        match delivered {
            Some(offset) => {
                self.redelivered_up_to = self.redelivered_up_to.max(offset.0.min(self.end()));
                self.possibly_seen_up_to = 0;
            }
            None => self.record_possibly_seen(),
        }
        self.consumer = None;
    }

    /// Whether a connected consumer is attached.
    pub fn is_attached(&self) -> bool {
        self.consumer.as_ref().is_some_and(|consumer| consumer.connected)
    }

    /// The server that holds the consumer's session or stream, if it has one. Its client is then online.
    pub fn connected_server(&self) -> Option<&Name> {
        let consumer = self.consumer.as_ref().filter(|consumer| consumer.connected)?;
        consumer.server.as_ref().or(consumer.stream.as_ref())
    }

    /// Records that the consumer's connection is gone, and returns whether it was a session. A sessionless consumer
    /// stays attached, because it can go on through any server.
    pub fn lose_connection(&mut self) -> bool {
        if self.consumer.as_mut().is_none_or(|consumer| consumer.stream.take().is_some()) {
            return false;
        }
        self.record_possibly_seen();
        if let Some(consumer) = &mut self.consumer {
            consumer.connected = false;
        }
        true
    }

    /// Records that a sessionless consumer has a stream on `server`. Returns `false` if there is no such consumer.
    pub fn open_stream(&mut self, server: Name) -> bool {
        let consumer = self.consumer.as_mut().filter(|consumer| consumer.server.is_none());
        consumer.map(|consumer| consumer.stream = Some(server)).is_some()
    }

    /// Marks the consumer as connected like `retry`. Returns the previous server of its session if that differs.
    pub fn reconnect_consumer(&mut self, retry: Consumer) -> Option<Name> {
        let consumer = self.consumer.as_mut()?;
        (consumer.connected, consumer.stream) = (true, retry.stream);
        if consumer.server == retry.server { None } else { std::mem::replace(&mut consumer.server, retry.server) }
    }

    fn record_possibly_seen(&mut self) {
        if let Some(consumer) = self.consumer.as_ref().filter(|consumer| consumer.connected) {
            self.possibly_seen_up_to = self.possibly_seen_up_to.max(self.last_prefetched_offset(consumer.prefetch));
        }
    }

    /// The offset of the last message within a prefetch window, or the highest offset already known to be seen if that
    /// is greater. Counting starts at the latter, so repeated attaches do not rescan the same messages.
    fn last_prefetched_offset(&self, prefetch: u32) -> u64 {
        if u64::from(prefetch) >= self.backlog() {
            return self.end();
        }
        let seen = self.redelivered_up_to.max(self.possibly_seen_up_to);
        match u64::from(prefetch).saturating_sub(self.slots.count_up_to(seen)) {
            0 => seen,
            more => self.messages_from(seen + 1).nth(more as usize - 1).map_or(self.end(), |(offset, _)| offset.0),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn filled(messages: u32) -> Inbox {
        let mut inbox = Inbox::default();
        for message in 0..messages {
            assert_eq!(inbox.push(message, 10), Offset(u64::from(message) + 1));
        }
        inbox
    }

    fn ack(inbox: &mut Inbox, up_to: u64, ranges: &[(u64, u64)]) -> (Vec<u32>, Vec<u64>) {
        let ranges: Vec<_> = ranges.iter().map(|(a, b)| (Offset(*a), Offset(*b))).collect();
        let (mut released, mut ack_gaps) = (Vec::new(), Vec::new());
        inbox.ack(Offset(up_to), &ranges, &mut ack_gaps, |_, message| {
            released.push(message);
            10
        });
        (released, ack_gaps)
    }

    fn consumer(prefetch: u32) -> Consumer {
        Consumer { request_id: 7, connected: true, prefetch, server: None, stream: None }
    }

    #[test]
    fn ack_floor_advances_over_gaps() {
        let mut inbox = filled(6);
        assert_eq!(ack(&mut inbox, 0, &[(2, 3), (5, 5)]).0, [1, 2, 4]);
        assert_eq!((inbox.ack_floor().0, inbox.backlog(), inbox.backlog_bytes(), inbox.end()), (0, 3, 30, 6));
        assert_eq!(inbox.unacked(1, 6), 3);
        assert_eq!(inbox.unacked(2, 4), 1);
        assert_eq!(ack(&mut inbox, 1, &[]).0, [0]);
        assert_eq!((inbox.ack_floor().0, inbox.end()), (3, 6));
        assert_eq!(inbox.messages_from(0).collect::<Vec<_>>(), [(Offset(4), 3), (Offset(6), 5)]);
        assert_eq!(inbox.messages_from(5).collect::<Vec<_>>(), [(Offset(6), 5)]);
        assert_eq!(inbox.messages_from(7).count(), 0);
    }

    #[test]
    fn acks_beyond_the_end_are_ignored() {
        let mut inbox = filled(2);
        assert_eq!(ack(&mut inbox, u64::MAX, &[]).0, [0, 1]);
        assert_eq!(inbox.push(9, 1), Offset(3));
        assert_eq!(ack(&mut inbox, 0, &[(4, u64::MAX)]).0, [0u32; 0]);
        assert_eq!(inbox.backlog(), 1);
        assert_eq!(inbox.unacked(0, u64::MAX), 1);
    }

    #[test]
    fn only_checkpointed_offsets_are_reported_as_gaps() {
        let mut inbox = filled(4);
        inbox.stored = Stored { removed_up_to: 0, durable_up_to: 3, written_up_to: 3 };
        assert_eq!(ack(&mut inbox, 0, &[(2, 4)]).1, [2, 3]);
    }

    #[test]
    fn replacing_a_consumer_marks_its_prefetch_as_redelivered() {
        let mut inbox = filled(5);
        assert_eq!(inbox.attach(consumer(2), false), Epoch(1));
        assert_eq!(inbox.redelivered_up_to(), 0);
        ack(&mut inbox, 1, &[(3, 3)]);
        // The old consumer may have seen the first two pending messages, at offsets 2 and 4.
        assert_eq!(inbox.attach(consumer(9), false), Epoch(2));
        assert_eq!(inbox.redelivered_up_to(), 4);
        inbox.attach(consumer(1), false);
        assert_eq!(inbox.redelivered_up_to(), 5);
    }

    #[test]
    fn redelivery_mark_skips_gaps_and_grows_with_prefetch() {
        let mut inbox = filled(9);
        ack(&mut inbox, 0, &[(2, 2), (4, 5)]);
        for (prefetch, marked) in [(2, 0), (1, 3), (4, 3), (1, 7), (9, 7), (1, 9)] {
            inbox.attach(consumer(prefetch), false);
            assert_eq!(inbox.redelivered_up_to(), marked, "{prefetch}");
        }
    }

    #[test]
    fn resuming_does_not_mark_redeliveries() {
        let mut inbox = filled(5);
        inbox.attach(consumer(4), false);
        inbox.attach(consumer(1), true);
        assert_eq!(inbox.redelivered_up_to(), 0);
        inbox.detach(None);
        inbox.push(9, 1);
        inbox.attach(consumer(1), false);
        assert_eq!(inbox.redelivered_up_to(), 4, "deliveries over the first connection count too");
    }

    #[test]
    fn a_clean_detach_marks_exactly_what_was_delivered() {
        let mut inbox = filled(5);
        inbox.attach(consumer(4), false);
        inbox.detach(Some(Offset(2)));
        inbox.attach(consumer(4), false);
        assert_eq!(inbox.redelivered_up_to(), 2);
        inbox.detach(Some(Offset(1)));
        assert_eq!(inbox.redelivered_up_to(), 2, "the mark never moves back");
        inbox.attach(consumer(4), false);
        inbox.detach(Some(Offset(99)));
        assert_eq!(inbox.redelivered_up_to(), 5, "the mark is capped at the end of the inbox");
    }
}
