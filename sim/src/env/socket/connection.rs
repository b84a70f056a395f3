//! The state of one TCP connection.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;
use std::task::Waker;
use std::time::Duration;

use bytes::Bytes;

use super::purpose::Usage;

/// Index of the end that connected, and of the direction in which it sends.
pub(super) const OPENER: usize = 0;
/// Index of the end that accepted, and of the direction in which it sends.
pub(super) const ACCEPTOR: usize = 1;

#[derive(Debug)]
pub(super) struct Connection {
    /// `opener:port>acceptor:port`.
    pub(super) label: Arc<str>,
    /// The acceptor's port.
    pub(super) port: u16,
    pub(super) ends: [End; 2],
    /// What each end has sent and the other has not received yet.
    pub(super) pipes: [Pipe; 2],
    /// Bytes per second in each direction.
    pub(super) bandwidth: u64,
    pub(super) usage: Usage,
    /// All packets are dropped until this time.
    pub(super) black_holed_until: Duration,
}

/// One host's socket.
#[derive(Debug, Default)]
pub(super) struct End {
    pub(super) host: usize,
    pub(super) state: State,
    /// Whether `accept` has returned this socket to the process.
    pub(super) is_accepted: bool,
    /// Bytes that have arrived and were not read yet.
    pub(super) received: VecDeque<Bytes>,
    pub(super) has_received_fin: bool,
    pub(super) has_sent_fin: bool,
    /// The task that waits to read, or for the handshake.
    pub(super) reader: Option<Waker>,
    pub(super) writer: Option<Waker>,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum State {
    #[default]
    Connecting,
    Open,
    /// The connection is over, and the process still holds the socket.
    Failed(io::ErrorKind),
    /// The socket no longer exists. Its host answers data with a reset.
    Closed,
}

/// One direction of a connection. Segments arrive in order, so a lost one holds up all that follow it.
#[derive(Debug, Default)]
pub(super) struct Pipe {
    pub(super) segments: VecDeque<Segment>,
    /// Bytes written and not yet read. They count toward the socket buffer.
    pub(super) buffered_bytes: usize,
    /// Bytes delivered since the acknowledgements in the other direction stopped arriving.
    pub(super) unacked_bytes: usize,
    /// When the last segment has left a bandwidth-limited sender.
    pub(super) busy_until: Duration,
    /// When the first segment is next tried.
    pub(super) due: Option<Duration>,
    /// How often the first segment has been lost.
    pub(super) losses: u32,
    /// The sender lost power, so nothing is retransmitted.
    pub(super) is_abandoned: bool,
}

impl Pipe {
    /// Discards all segments.
    pub(super) fn clear(&mut self) {
        *self = Self { buffered_bytes: self.buffered_bytes, ..Self::default() };
    }

    /// The bytes that are not on the wire at `now`.
    pub(super) fn unsent_bytes(&self, now: Duration) -> usize {
        let unsent = self.segments.iter().rev().take_while(|segment| self.losses > 0 || segment.departs > now);
        unsent.map(|segment| segment.packet.payload_bytes()).sum()
    }

    /// Discards the segments that are not on the wire at `now`: those that wait for a retransmission or for bandwidth.
    pub(super) fn discard_unsent(&mut self, now: Duration) {
        if self.losses > 0 {
            self.clear();
        }
        self.segments.retain(|segment| segment.departs <= now);
        self.busy_until = now;
    }
}

#[derive(Debug)]
pub(super) struct Segment {
    pub(super) packet: Packet,
    pub(super) departs: Duration,
    /// The arrival time if nothing is lost.
    pub(super) arrives: Duration,
}

#[derive(Debug)]
pub(super) enum Packet {
    Syn,
    SynAck,
    /// The last packet of the handshake. Other acknowledgements are not sent as packets.
    Ack,
    Data(Bytes),
    /// Asks whether a full socket buffer has room again. It is sent only when the answer would be a reset.
    WindowProbe,
    Fin,
    Reset,
}

impl Packet {
    pub(super) fn payload_bytes(&self) -> usize {
        match self {
            Self::Data(bytes) => bytes.len(),
            _ => 0,
        }
    }
}
