//! A message as a protocol adapter hands it to the broker.

use bytes::Bytes;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::{Recipients, SendOptions, Target};
use restante_proto::request::command::Command;
use restante_proto::request::run::RunBuilder;
use restante_proto::{Name, ProducerId, Sequence, limits};

/// Memory that a waiting message takes besides its content, in bytes.
const MESSAGE_OVERHEAD_BYTES: usize = 256;

/// The name to send under for a sender that has not registered.
pub fn anonymous() -> Name {
    Name::new(ANONYMOUS).expect("the constant is a valid name")
}

/// A message to send.
#[derive(Debug, Clone)]
pub struct OutgoingMessage {
    /// The recipients.
    pub to: Recipients,
    /// TTL, delay, priority, idempotency key and delivery receipt.
    pub options: SendOptions,
    /// The encoded headers and payload. For an ack-and-send, those of all its results, concatenated.
    pub content: Bytes,
}

impl OutgoingMessage {
    /// A message to one client with default options.
    pub fn plain(to: &Name, content: &Bytes) -> Self {
        Self { to: Recipients::Client(to.clone()), options: SendOptions::default(), content: content.clone() }
    }

    /// The memory that it takes while it waits for its outcome, in bytes.
    pub fn memory_bytes(&self) -> usize {
        self.content.len() + MESSAGE_OVERHEAD_BYTES
    }

    /// Builds the command that sends this message.
    pub(crate) fn command(&self, producer: ProducerId, sequence: Sequence, confirmed: Sequence) -> Command<'_> {
        match self.to.target() {
            Target::Client(to) if self.options == SendOptions::default() => {
                Command::Send { producer, sequence, confirmed, to }
            }
            to => Command::SendWithOptions { producer, sequence, confirmed, to, options: self.options },
        }
    }

    /// Describes the recipients for logs and the flow sampler.
    pub fn describe(&self) -> String {
        describe(&self.to.target())
    }
}

/// Describes the recipients of a send. A single client is described by its name alone.
pub(crate) fn describe(to: &Target<'_>) -> String {
    match to {
        Target::Client(name) => (*name).to_owned(),
        Target::Clients(names) => format!("{} clients", names.len()),
        Target::Topic(name) => format!("topic {name}"),
        Target::Broadcast => "all clients".to_owned(),
        Target::Queue(name) => format!("queue {name}"),
        Target::Exchange("") => "the default exchange".to_owned(),
        Target::Exchange(name) => format!("exchange {name}"),
        Target::Job(job) => format!("queue {}", job.queue),
        Target::Position(_) => "the position of a bridge".to_owned(),
        Target::AckAndSend(operation) => match &operation.results[..] {
            [result] => describe(&result.to.target()),
            results => format!("{} destinations", results.len()),
        },
    }
}

/// Returns as many of the first `messages` as one command can carry, and that command. Returns `None` if there are none.
pub(crate) fn leading_run<'a>(
    messages: &'a [OutgoingMessage],
    (producer, sequence, confirmed): (ProducerId, Sequence, Sequence),
) -> Option<(&'a [OutgoingMessage], Command<'a>)> {
    let first = messages.first()?;
    let mut run = RunBuilder::new(limits::RUN_BYTES_MAX);
    let fits = |it: &&'a OutgoingMessage| run.try_push(it.to.target(), Some(&it.options), it.content.len());
    Some(match if messages.len() == 1 { 1 } else { messages.iter().take_while(fits).count() } {
        0 | 1 => (&messages[..1], first.command(producer, sequence, confirmed)),
        count => (&messages[..count], run.finish(producer, sequence, confirmed)),
    })
}

/// How many sequences a send consumes. An ack-and-send is one send, however many results it has.
pub(crate) fn send_count(send: &Command<'_>) -> u32 {
    match send {
        Command::SendBatch { sizes, .. } => sizes.len() as u32,
        Command::DenySends { count, .. } => *count,
        _ => 1,
    }
}
