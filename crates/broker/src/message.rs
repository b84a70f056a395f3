//! A message as a protocol adapter hands it to the broker.

use bytes::Bytes;
use restante_proto::command::Command;
use restante_proto::sharing::{Recipients, SendOptions};
use restante_proto::{Name, ProducerId, Sequence, limits};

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
        match self.plain_recipient() {
            Some(to) => Command::Send { producer, sequence, confirmed, to },
            None => {
                let (to, options) = (self.to.target(), self.options);
                Command::SendWithOptions { producer, sequence, confirmed, to, options }
            }
        }
    }

    /// The recipient of a message to one client with default options.
    fn plain_recipient(&self) -> Option<&Name> {
        match &self.to {
            Recipients::Client(to) if self.options == SendOptions::default() => Some(to),
            _ => None,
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

/// Returns as many of the first `messages` as one command can carry, and that command. Returns `None` if there are none.
pub(crate) fn leading_run(
    messages: &[OutgoingMessage],
    (producer, sequence, confirmed): (ProducerId, Sequence, Sequence),
) -> Option<(&[OutgoingMessage], Command<'_>)> {
    let first = messages.first()?;
    let mut bytes = 0;
    let run = messages.iter().take(limits::RUN_MESSAGES_MAX).take_while(|message| {
        bytes += message.content.len();
        bytes <= limits::RUN_BYTES_MAX && message.plain_recipient() == first.plain_recipient()
    });
    let sizes: Vec<u32> = first.plain_recipient().map_or(Vec::new(), |_| run.map(|m| m.content.len() as u32).collect());
    Some(match first.plain_recipient() {
        Some(to) if sizes.len() > 1 => {
            (&messages[..sizes.len()], Command::SendBatch { producer, sequence, confirmed, to, sizes })
        }
        _ => (&messages[..1], first.command(producer, sequence, confirmed)),
    })
}

/// The producer and the first sequence of a command that sends messages.
pub(crate) fn first_send(command: &Command<'_>) -> Option<(ProducerId, Sequence)> {
    match *command {
        Command::Send { producer, sequence, .. }
        | Command::SendBatch { producer, sequence, .. }
        | Command::SendWithOptions { producer, sequence, .. } => Some((producer, sequence)),
        _ => None,
    }
}
