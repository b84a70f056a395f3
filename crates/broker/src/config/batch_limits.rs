//! Batch and buffer sizes that affect performance only.

use restante_proto::limits;

/// Smaller reads would only waste disk operations.
const SCRUB_BYTES_MIN: u64 = 4 << 10;
/// Minimum outbox allowance per session, however many sessions there are.
const SHARE_BYTES_MIN: usize = 16 << 10;

/// Internal size limits. The simulator shrinks them to exercise the boundaries between batches.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BatchLimits {
    /// Deliveries to a session pause when its outbox holds this many bytes.
    pub outbox_bytes: usize,
    /// Bytes in the outboxes of all sessions, shared equally among them.
    pub outboxes_bytes: usize,
    /// Bytes read ahead on all connections, shared equally among them.
    pub read_ahead_bytes: usize,
    /// Maximum messages per delivery frame.
    pub frame_messages: usize,
    /// Maximum content bytes per delivery frame, unless it holds a single message.
    pub frame_bytes: usize,
    /// Maximum content bytes per response, unless it holds a single message.
    pub response_bytes: usize,
    /// Maximum clients, topics or subscribers per response, and the soft limit on its presence events.
    pub response_rows: usize,
    /// Runs that are read for an object under one hold of the state's lock.
    pub tiered_runs: usize,
    /// Effects of an entry that are held before they are routed. A fan-out has one for each recipient.
    pub routed_effects: usize,
    /// Recent presence events that are buffered for watchers.
    pub presence_events: usize,
    /// Entries are read for replication and for apply in pieces of this many bytes, or of one larger entry.
    pub log_read_bytes: u64,
    /// Bytes read per scrub step.
    pub scrub_bytes: u64,
    /// Producers kept open for senders that do not manage their own. More are opened only while all are busy.
    pub pooled_producers: usize,
    /// From this many sessions on, presence changes are reported in batches.
    pub presence_batching_sessions: usize,
    /// Sizes of the pools that connections share.
    pub pools: PoolSizes,
}

/// Sizes of the memory pools that a server's connections share, in bytes.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct PoolSizes {
    /// For HTTP request bodies and incoming WebSocket messages.
    pub request_bytes: usize,
    /// For the messages in HTTP responses, event streams and WebSockets.
    pub response_bytes: usize,
    /// For large incoming native frames.
    pub frame_bytes: usize,
    /// For large native replies and deliveries.
    pub outbox_bytes: usize,
    /// Pipelining sessions may have this much pending in total, plus what the cluster applied recently.
    pub send_window_bytes: usize,
}

impl PoolSizes {
    /// The default sizes, each capped at `bytes`.
    pub fn capped_at(bytes: usize) -> Self {
        Self {
            request_bytes: limits::HTTP_BODIES_BYTES_MAX.min(bytes),
            response_bytes: limits::HTTP_RESPONSES_BYTES_MAX.min(bytes),
            frame_bytes: limits::FRAMES_BYTES_MAX.min(bytes),
            outbox_bytes: limits::OUTBOXES_BYTES_MAX.min(bytes),
            send_window_bytes: limits::BATCH_BYTES_MAX.min(bytes),
        }
    }
}

impl Default for BatchLimits {
    fn default() -> Self {
        Self {
            outbox_bytes: 1 << 20,
            outboxes_bytes: limits::OUTBOXES_BYTES_MAX,
            read_ahead_bytes: limits::READ_AHEAD_TOTAL_BYTES_MAX,
            frame_messages: 512,
            frame_bytes: 256 << 10,
            response_bytes: limits::HTTP_INBOX_BYTES_MAX,
            response_rows: 1000,
            tiered_runs: 256,
            routed_effects: 4096,
            presence_events: limits::PRESENCE_EVENTS_MAX,
            log_read_bytes: limits::BATCH_BYTES_MAX as u64,
            scrub_bytes: 256 << 10,
            pooled_producers: limits::HTTP_PRODUCERS_MAX,
            presence_batching_sessions: 1000,
            pools: PoolSizes::capped_at(usize::MAX),
        }
    }
}

impl BatchLimits {
    /// The defaults with all sizes except those of the pools capped at `bytes`, and counts reduced in proportion.
    pub fn capped_at(bytes: usize) -> Self {
        let defaults = Self::default();
        let count = (bytes / 256).max(1);
        Self {
            outbox_bytes: defaults.outbox_bytes.min(bytes),
            frame_messages: defaults.frame_messages.min(count),
            frame_bytes: defaults.frame_bytes.min(bytes),
            response_bytes: defaults.response_bytes.min(bytes),
            response_rows: defaults.response_rows.min(count),
            tiered_runs: defaults.tiered_runs.min(count),
            routed_effects: defaults.routed_effects.min(count),
            presence_events: defaults.presence_events.min(4 * count),
            log_read_bytes: defaults.log_read_bytes.min(bytes as u64),
            scrub_bytes: defaults.scrub_bytes.min((bytes as u64).max(SCRUB_BYTES_MIN)),
            // There are fewer senders than messages.
            pooled_producers: defaults.pooled_producers.min((count / 16).max(1)),
            presence_batching_sessions: defaults.presence_batching_sessions.min(count),
            ..defaults
        }
    }

    /// The limits for each of `sessions` sessions, which bound total memory even if no client reads.
    pub(crate) fn per_session(self, sessions: usize) -> Self {
        let share = self.outbox_share(sessions);
        Self { outbox_bytes: self.outbox_bytes.min(share), frame_bytes: self.frame_bytes.min(share), ..self }
    }

    /// One session's share of the total outbox budget, in bytes.
    pub(crate) fn outbox_share(&self, sessions: usize) -> usize {
        (self.outboxes_bytes / sessions.max(1)).max(SHARE_BYTES_MIN)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn outbox_budget_is_shared_among_many_sessions() {
        let defaults = BatchLimits::default();
        assert_eq!(defaults.per_session(0), defaults);
        assert_eq!(defaults.per_session(100), defaults);
        let shares = defaults.per_session(limits::CONNECTIONS_DEFAULT);
        assert!(shares.outbox_bytes >= SHARE_BYTES_MIN && shares.frame_bytes <= shares.outbox_bytes);
        assert!(shares.outbox_bytes * limits::CONNECTIONS_DEFAULT <= limits::OUTBOXES_BYTES_MAX);
        assert_eq!(defaults.per_session(usize::MAX).outbox_bytes, SHARE_BYTES_MIN);
    }
}
