//! A message as a protocol adapter hands it to the broker.

use bytes::Bytes;
use restante_proto::command::Command;
use restante_proto::sharing::{Recipients, SendOptions};
use restante_proto::{Name, ProducerId, Sequence};

/// A message to send.
#[derive(Debug, Clone)]
pub struct OutgoingMessage {
    /// The recipients.
    pub to: Recipients,
    /// TTL, delay and delivery receipt options.
    pub options: SendOptions,
    /// The encoded headers and payload.
    pub content: Bytes,
}

impl OutgoingMessage {
    /// A message to one client with default options.
    pub fn plain(to: &Name, content: &Bytes) -> Self {
        Self { to: Recipients::Client(to.clone()), options: SendOptions::default(), content: content.clone() }
    }

    /// Builds the command that sends this message.
    pub(crate) fn command(&self, producer: ProducerId, sequence: Sequence, confirmed: Sequence) -> Command<'_> {
        match &self.to {
            Recipients::Client(to) if self.options == SendOptions::default() => {
                Command::Send { producer, sequence, confirmed, to }
            }
            to => Command::SendWithOptions { producer, sequence, confirmed, to: to.target(), options: self.options },
        }
    }

    /// Describes the recipients for logs and the flow sampler.
    pub fn describe(&self) -> String {
        match &self.to {
            Recipients::Client(name) => name.to_string(),
            Recipients::Clients(names) => format!("{} clients", names.len()),
            Recipients::Topic(name) => format!("topic {name}"),
            Recipients::Broadcast => "all clients".to_owned(),
        }
    }
}
