//! What happens on the socket of an AMQP client. A client has at most one request at a time that awaits an answer.

use std::fmt;

use amq_protocol::protocol::BasicProperties;
use bytes::Bytes;
use restante_proto::Name;
use restante_proto::routing::RoutingChange;

use super::{Hangup, Label, brief};

/// The pseudo-queue of direct reply-to.
pub const DIRECT_REPLY: &str = "amq.rabbitmq.reply-to";

/// Identifies a channel within its connection, which is 0. Unlike the number in a frame, it is never used again.
pub type ChannelId = u16;

/// An event on the socket of an AMQP connection. The handshake appears only as its last response.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Event {
    /// The client opened a socket to this server.
    Opened(String),
    /// The client queued a request for writing.
    Sent(ChannelId, Request),
    /// The client read a response.
    Received(ChannelId, Response),
    /// The socket was closed.
    Closed(Hangup),
}

/// A method that a client sends.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of the AMQP methods")]
pub enum Request {
    /// `channel.open`.
    Open,
    /// `confirm.select`.
    SelectConfirms,
    /// `tx.select`.
    SelectTransactions,
    /// `tx.commit`.
    Commit,
    /// `tx.rollback`.
    Rollback,
    /// `basic.qos`, with a limit per consumer.
    Qos(u16),
    /// A declaration, a binding, a purge or a deletion. A queue named like the prefix of generated names has none.
    Change(RoutingChange),
    /// A passive `queue.declare`.
    FindQueue(Name),
    /// A passive `exchange.declare`.
    FindExchange(Name),
    /// `basic.publish`.
    Publish { message: Box<Message>, mandatory: bool },
    /// `basic.consume`.
    Consume { queue: Name, consumer: String, no_ack: bool, exclusive: bool, priority: i32 },
    /// `basic.cancel`.
    Cancel(String),
    /// `basic.get`.
    Get { queue: Name, no_ack: bool },
    /// `basic.ack`, `basic.nack` or `basic.reject`.
    Settle { tag: u64, multiple: bool, how: Disposition },
    /// `basic.recover`.
    Recover,
    /// `channel.close` or `connection.close`.
    Close,
}

impl Request {
    /// Whether the client waits for an answer.
    pub fn is_synchronous(&self) -> bool {
        !matches!(self, Self::Publish { .. } | Self::Settle { .. })
    }

    /// Whether `response` on the same channel ends that wait. Two closes that cross are both answered.
    pub fn is_answered_by(&self, response: &Response) -> bool {
        match response {
            Response::Ok | Response::Queue { .. } | Response::Removed(_) | Response::Empty => true,
            Response::Deliver { consumer, .. } => consumer.is_none(),
            Response::Close { .. } => *self != Self::Close,
            Response::Confirm { .. } | Response::Return(_) | Response::Cancelled(_) | Response::Blocked(_) => false,
        }
    }
}

/// What a client does with a delivery.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Disposition {
    /// It acks it.
    Ack,
    /// It gives it back.
    Requeue,
    /// It rejects it permanently.
    Reject,
}

/// A method that a server sends.
#[derive(Debug, Clone, PartialEq, Eq)]
#[expect(missing_docs, reason = "the fields are those of the AMQP methods")]
pub enum Response {
    /// An answer without a result.
    Ok,
    /// `queue.declare-ok`.
    Queue { name: String, messages: u32, consumers: u32 },
    /// `queue.purge-ok` or `queue.delete-ok`.
    Removed(u32),
    /// `basic.deliver`, or `basic.get-ok` if it has no consumer.
    Deliver { consumer: Option<String>, tag: u64, redelivered: bool, message: Box<Message> },
    /// `basic.get-empty`.
    Empty,
    /// `basic.ack` or `basic.nack`.
    Confirm { tag: u64, multiple: bool, is_nack: bool },
    /// `basic.return`.
    Return(Box<Message>),
    /// `basic.cancel`.
    Cancelled(String),
    /// `connection.blocked` or `connection.unblocked`.
    Blocked(bool),
    /// `channel.close` or `connection.close`.
    Close { code: u16, text: String },
}

/// A message with its route.
#[derive(Clone, Default, PartialEq)]
pub struct Message {
    /// The exchange. The empty name is the default exchange.
    pub exchange: String,
    /// The routing key.
    pub key: String,
    /// The properties and headers.
    pub properties: BasicProperties,
    /// Starts with the message's [`Label`].
    pub body: Bytes,
}

// No client sends a header that is NaN.
impl Eq for Message {}

// Every entry is formatted for the trace, so this leaves out the properties.
impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let label = Label::of(&self.body).map_or("unlabelled".to_owned(), |label| label.to_string());
        write!(f, "{label} {{ exchange: {:?}, key: {:?} }}", self.exchange, self.key)
    }
}

impl Event {
    /// The message that it carries.
    pub fn message(&self) -> Option<&Message> {
        match self {
            Self::Sent(_, Request::Publish { message, .. })
            | Self::Received(_, Response::Deliver { message, .. } | Response::Return(message)) => Some(message),
            _ => None,
        }
    }
}

impl fmt::Display for Event {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Opened(server) => write!(f, "opens a socket to {server}"),
            Self::Sent(channel, request) => write!(f, "sends on channel {channel}: {}", brief(request)),
            Self::Received(channel, response) => write!(f, "reads on channel {channel}: {}", brief(response)),
            Self::Closed(hangup) => write!(f, "{}", super::Wire::Closed(hangup.clone())),
        }
    }
}
