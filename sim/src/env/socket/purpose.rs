//! Infers what a connection is used for from the bytes that its opener writes, so that faults can select by purpose.

use bytes::BytesMut;
use restante_proto::PEER_MAGIC;
use restante_proto::wire::frame;
use restante_proto::wire::peer::{self, Hello, Purpose};

use crate::plan::Selector;

/// Heartbeats and votes are smaller than this, so a Raft connection with a larger write carries log entries.
const HEARTBEAT_BYTES_MAX: usize = 128;
/// A peer's handshake is smaller than this.
const HELLO_BYTES_MAX: usize = 1 << 10;

/// What is known about a connection's purpose.
#[derive(Debug)]
pub(super) enum Usage {
    /// The bytes of a handshake that is still incomplete.
    Handshake(Vec<u8>),
    /// A connection between servers.
    Peer(Purpose),
    /// A Raft connection whose current stream has carried log entries.
    Replication,
    /// Such a connection after the opener has ended that stream. Its next write begins another.
    EndedReplication,
    /// A client's connection.
    Other,
}

impl Usage {
    /// Takes account of the opener's next write.
    pub(super) fn observe(&mut self, bytes: &[u8]) {
        match self {
            Self::Handshake(start) => {
                start.extend_from_slice(&bytes[..bytes.len().min(HELLO_BYTES_MAX)]);
                let Some((magic, rest)) = start.split_at_checked(PEER_MAGIC.len()) else { return };
                if magic != PEER_MAGIC {
                    *self = Self::Other;
                    return;
                }
                *self = match frame::split(&mut BytesMut::from(rest), HELLO_BYTES_MAX) {
                    Ok(None) => return,
                    Ok(Some(hello)) if hello.kind == peer::HELLO => {
                        frame::take::<Hello>(&hello.payload).map_or(Self::Other, |(hello, _)| Self::Peer(hello.purpose))
                    }
                    _ => Self::Other,
                };
            }
            Self::Peer(Purpose::Raft) | Self::EndedReplication if bytes.len() > HEARTBEAT_BYTES_MAX => {
                *self = Self::Replication;
            }
            Self::Replication if bytes == [1, 0, 0, 0, peer::END_STREAM] => *self = Self::EndedReplication,
            Self::EndedReplication => *self = Self::Peer(Purpose::Raft),
            _ => {}
        }
    }

    /// Whether `selector` applies to an established connection with this usage.
    pub(super) fn matches(&self, selector: Selector) -> bool {
        match selector {
            Selector::All => true,
            Selector::New | Selector::One => false,
            Selector::Raft => matches!(self, Self::Peer(Purpose::Raft) | Self::Replication | Self::EndedReplication),
            Selector::Replication => matches!(self, Self::Replication | Self::EndedReplication),
            Selector::Snapshots => matches!(self, Self::Peer(Purpose::Snapshot)),
            Selector::Forwarding => matches!(self, Self::Peer(Purpose::Forward)),
        }
    }
}
