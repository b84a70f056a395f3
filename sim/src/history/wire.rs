//! What happens on the socket of an MQTT client. The rules of MQTT are about packets, so the journal has them all.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use mqtt_proto::v5::{self, Packet};

use super::{Label, brief};

/// An event on the current socket of an MQTT connection. Packets of MQTT 3 appear as those of MQTT 5.
#[derive(Clone, PartialEq, Eq)]
pub enum Wire {
    /// The client opened a socket to this server and sent its CONNECT. Without a CONNACK, it opens another. The flag is its
    /// Request Problem Information.
    Opened(String, mqtt_proto::Protocol, bool),
    /// The client queued a packet for writing.
    Sent(Box<Packet>),
    /// The client read a packet. It reads as fast as they arrive.
    Received(Box<Packet>),
    /// The socket was closed.
    Closed(Hangup),
}

/// Why a socket was closed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Hangup {
    /// The server closed it, or the network broke it.
    Server,
    /// The client dropped it.
    Client,
    /// The client gave up waiting for an answer.
    Timeout,
    /// The server violated the protocol in this way.
    Malformed(String),
}

impl Wire {
    /// Maximum interval between the PINGREQs with which a simulated MQTT client detects a dead server.
    pub const PING_INTERVAL_MAX: Duration = Duration::from_secs(2);

    /// Describes a packet in one line, with a label in place of its payload.
    pub fn describe(packet: &Packet) -> String {
        let Packet::Publish(publish) = packet else { return brief(packet) };
        let label = Label::of(&publish.payload).map_or("empty".to_owned(), |label| label.to_string());
        format!("{label} {}", brief(&v5::Publish { payload: Bytes::new(), ..publish.clone() }))
    }
}

impl fmt::Display for Wire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Opened(server, version, _) => write!(f, "sends a {version:?} CONNECT to {server}"),
            Self::Sent(packet) => write!(f, "sends {}", Self::describe(packet)),
            Self::Received(packet) => write!(f, "reads {}", Self::describe(packet)),
            Self::Closed(Hangup::Server) => f.write_str("finds its socket closed"),
            Self::Closed(Hangup::Client) => f.write_str("drops its socket"),
            Self::Closed(Hangup::Timeout) => f.write_str("gives up its socket, because the server does not answer"),
            Self::Closed(Hangup::Malformed(reason)) => write!(f, "closes its socket: {reason}"),
        }
    }
}

// Every entry is formatted for the trace, so this leaves out the fields of packets.
impl fmt::Debug for Wire {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Sent(packet) => write!(f, "sends {:?}", packet.get_type()),
            Self::Received(packet) => write!(f, "reads {:?}", packet.get_type()),
            Self::Opened(..) | Self::Closed(_) => fmt::Display::fmt(self, f),
        }
    }
}
