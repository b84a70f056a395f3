//! Maps the properties of an AMQP message to [text headers](restante_proto::routing::headers), and back.

mod inbound;
mod layout;
mod outbound;
#[cfg(test)]
mod tests;

pub use self::inbound::{Head, Properties};
pub use self::outbound::Stored;
