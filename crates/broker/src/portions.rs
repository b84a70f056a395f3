//! How much is done or sent at once, where only speed hangs on it.

use restante_proto::limits;

/// Less would only keep the disk busy.
const SCRUB_BYTES_MIN: u64 = 4 << 10;
/// So much may wait for each socket, however many there are.
const SHARE_BYTES_MIN: usize = 16 << 10;

/// Sizes that nobody has to set. Simulations make them small, so that what happens between two portions happens there, too.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Portions {
    /// Bytes that may wait for one session's socket before its deliveries stop.
    pub outbox_bytes: usize,
    /// Messages in one frame of deliveries.
    pub frame_messages: usize,
    /// Bytes of content in one frame of deliveries, if it has more than one message.
    pub frame_bytes: usize,
    /// Bytes of content in one answer that shows messages, if it has more than one.
    pub answer_bytes: usize,
    /// Clients, channels or members that are listed in one answer.
    pub answer_rows: usize,
    /// Bytes that the scrub reads at once.
    pub scrub_bytes: u64,
    /// Streams that are kept open for senders by HTTP that have none of their own.
    pub http_streams: usize,
    /// Where a server has so many sessions, they are told of changes of who is there some at a time.
    pub crowd: usize,
}

impl Default for Portions {
    fn default() -> Self {
        Self {
            outbox_bytes: 1 << 20,
            frame_messages: 512,
            frame_bytes: 256 << 10,
            answer_bytes: limits::HTTP_INBOX_BYTES_MAX,
            answer_rows: 1000,
            scrub_bytes: 256 << 10,
            http_streams: limits::HTTP_STREAMS_MAX,
            crowd: 1000,
        }
    }
}

impl Portions {
    /// None larger than `bytes`, and with so much less in number.
    pub fn of(bytes: usize) -> Self {
        let (usual, number) = (Self::default(), (bytes / 256).max(1));
        Self {
            outbox_bytes: usual.outbox_bytes.min(bytes),
            frame_messages: usual.frame_messages.min(number),
            frame_bytes: usual.frame_bytes.min(bytes),
            answer_bytes: usual.answer_bytes.min(bytes),
            answer_rows: usual.answer_rows.min(number),
            scrub_bytes: usual.scrub_bytes.min((bytes as u64).max(SCRUB_BYTES_MIN)),
            // There are fewer senders than messages.
            http_streams: usual.http_streams.min((number / 16).max(1)),
            crowd: usual.crowd.min(number),
        }
    }

    /// The same for each of so many sessions. Should none of their clients read what it is sent, there is a limit for all together, too.
    pub(super) fn among(self, sessions: usize) -> Self {
        let share = share(sessions);
        Self { outbox_bytes: self.outbox_bytes.min(share), frame_bytes: self.frame_bytes.min(share), ..self }
    }
}

/// How much of what may wait for all sockets is each one's, if there are so many.
pub(super) fn share(sessions: usize) -> usize {
    (limits::OUTBOXES_BYTES_MAX / sessions.max(1)).max(SHARE_BYTES_MIN)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_sessions_have_all_that_one_may_have_and_many_have_their_share() {
        let usual = Portions::default();
        assert_eq!(usual.among(0), usual);
        assert_eq!(usual.among(100), usual);
        let shares = usual.among(limits::CONNECTIONS_DEFAULT);
        assert!(shares.outbox_bytes >= SHARE_BYTES_MIN && shares.frame_bytes <= shares.outbox_bytes);
        assert!(shares.outbox_bytes * limits::CONNECTIONS_DEFAULT <= limits::OUTBOXES_BYTES_MAX);
        assert_eq!(usual.among(usize::MAX).outbox_bytes, SHARE_BYTES_MIN);
    }
}
