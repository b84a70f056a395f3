//! Journal entries of the retained-topic workload.
//!
//! Messages, readers and calls have ids that are unique in a run. A message's id is in its payload, and is also the id
//! of the call that publishes it. A reader's id is also that of the call that opens it.

use restante_proto::retention::Retention;

use super::CallOutcome;

/// What a client of the retained topic did or saw.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum TopicEvent {
    /// A call was started, and may take effect from now on.
    Calling {
        /// Identifies the call.
        call: u64,
        /// What it does.
        request: TopicRequest,
    },
    /// A call returned.
    Returned {
        /// The call.
        call: u64,
        /// Its outcome.
        outcome: CallOutcome,
        /// For a publish, the message's offset. For a reader that was opened, the offset after which it continues. For
        /// [`TopicRequest::Count`], the number of retained messages.
        value: Option<u64>,
    },
    /// A reader received a message.
    Read {
        /// The reader.
        reader: u64,
        /// The message's offset.
        offset: u64,
        /// The id in its payload.
        message: u64,
    },
    /// The library has opened a reader's cursor again, because it was moved. It continues as a new reader.
    Reopened {
        /// The reader so far.
        previous: u64,
        /// The new reader.
        reader: u64,
        /// The offset after which it continues.
        after: u64,
    },
    /// A reader was told that retention has overtaken it.
    Missed {
        /// The reader.
        reader: u64,
        /// Number of offsets that it missed.
        count: u64,
    },
}

/// A call on the retained topic.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TopicRequest {
    /// Publishes a message. One producer's messages have increasing ids.
    Publish {
        /// Identifies the producer.
        producer: u64,
        /// The message's key.
        key: Option<u8>,
    },
    /// Sets the retention.
    Retain(Retention),
    /// Counts the retained messages.
    Count,
    /// Opens a reader without a cursor.
    Read(ReadFrom),
    /// Opens the cursor with this number. A new cursor starts at offset 1.
    OpenCursor(u8),
    /// Commits a reader's cursor.
    Commit {
        /// The reader.
        reader: u64,
        /// The last offset that it has processed.
        up_to: u64,
    },
    /// Moves a cursor.
    MoveCursor {
        /// The cursor's number.
        cursor: u8,
        /// The offset after which it continues.
        after: u64,
    },
}

/// Where a reader starts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ReadFrom {
    /// At the oldest retained message.
    Earliest,
    /// At the next message.
    Latest,
    /// At this offset.
    Offset(u64),
    /// At this instant, in Unix milliseconds.
    Time(u64),
}
