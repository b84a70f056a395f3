//! RabbitMQ's dialect of AMQP 0-9-1, as an adapter over the broker. `docs/reference/amqp.md` describes its behaviour.
//!
//! Exchanges, bindings, queues and connections are [replicated](restante_proto::routing). Channels exist only here.
//!
//! * `connection`: moves bytes and events between the socket, the broker and the session.
//! * `handshake`: authenticates a client, agrees on limits and opens the connection.
//! * `negotiation`: the methods of the handshake. Pure.
//! * [`session`]: the protocol's rules for one connection. Pure.
//! * [`message`]: maps properties to headers, and back. Pure.
//! * [`codec`]: splits the input into frames, and writes frames. Pure.
//! * `field`: reads and writes the values of field tables. Pure.

pub mod codec;
mod connection;
mod failure;
mod field;
mod handshake;
pub mod message;
mod negotiation;
pub mod session;

pub use amq_protocol::{protocol, types};

pub use self::codec::Negotiated;
pub use self::connection::serve;
pub use self::failure::{Code, Failure};
