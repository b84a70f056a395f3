//! Describes a scenario's network frames for reports.

use std::collections::BTreeMap;

use restante_proto::wire::frame::Frame;

use crate::history::Label;

/// The category of a network message. Reports show its name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, strum::VariantNames)]
pub enum Traffic {
    /// Client traffic: requests, sends, deliveries and acks.
    #[strum(serialize = "client traffic")]
    Client,
    /// Batches forwarded to the leader.
    #[strum(serialize = "batches")]
    Batch,
    /// Raft appends with entries, and their responses.
    #[strum(serialize = "appends")]
    Append,
    /// Raft appends without entries, and their responses.
    #[strum(serialize = "heartbeats")]
    Heartbeat,
    /// Votes and pre-votes.
    #[strum(serialize = "votes")]
    Vote,
    /// Snapshot transfers.
    #[strum(serialize = "snapshots")]
    Snapshot,
    /// Handshakes, bootstrap and join.
    #[strum(serialize = "hellos")]
    Hello,
    /// Anything else.
    #[strum(serialize = "other")]
    Other,
}

/// A decoded description of a frame.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct FrameSummary {
    /// The frame's category.
    pub traffic: Traffic,
    /// A one-line description.
    pub text: String,
    /// The messages that the frame carries or answers.
    pub sends: Vec<Label>,
}

impl FrameSummary {
    /// Creates a summary that refers to no sends.
    pub fn new(traffic: Traffic, text: impl Into<String>) -> Self {
        Self { traffic, text: text.into(), sends: Vec::new() }
    }
}

/// Decodes a scenario's frames for display. It sees every frame in write order, so it can keep state.
pub trait FrameDecoder {
    /// Given the first bytes from a connection's opener, returns how many are a preamble before the frames, or `None`
    /// if the connection is unframed.
    fn preamble_len(&self, first: &[u8; 4]) -> Option<usize>;

    /// Describes `frame`. `opener` is true if the host that opened `connection` wrote it.
    fn summarize(&mut self, connection: &str, opener: bool, frame: &Frame) -> FrameSummary;

    /// The server names by replica id, as learned from frames.
    fn replica_ids(&self) -> BTreeMap<u64, String> {
        BTreeMap::new()
    }
}

/// A decoder that reports only each frame's kind and size, and expects no preamble.
#[derive(Debug, Clone, Copy, Default)]
pub struct SizeDecoder;

impl FrameDecoder for SizeDecoder {
    fn preamble_len(&self, _: &[u8; 4]) -> Option<usize> {
        Some(0)
    }

    fn summarize(&mut self, _: &str, _: bool, frame: &Frame) -> FrameSummary {
        FrameSummary::new(Traffic::Other, format!("a frame of kind {} ({} B)", frame.kind, frame.payload.len()))
    }
}
