//! MQTT 3.1, 3.1.1 and 5, as an adapter over a broker pipeline. `docs/reference/mqtt.md` describes its behaviour.
//!
//! An MQTT session is a [client session](restante_proto::messaging::session): its messages wait in the client's inbox, and a shared
//! subscription is a queue. The adapter stores nothing itself, so a client can resume its session at any server.
//!
//! * `connection`: moves bytes and events between the socket, the pipeline and the session.
//! * `handshake`: reads the CONNECT, authenticates it and opens the session.
//! * `abandonment`: tells whether a client has given up on its CONNECT.
//! * `statistics`: reads the values of the `$SYS` topics.
//! * [`session`]: the protocol's rules for one connection. Pure.
//! * [`client`]: the codec and the mapping of messages for bridges, which are clients of other brokers. Pure.
//! * `message` and `topic`: map properties to headers, and topic names to addresses. Pure.
//! * [`codec`]: splits the input into packets, and translates MQTT 3 to and from MQTT 5. Pure.

mod abandonment;
pub mod client;
pub mod codec;
mod connection;
mod failure;
mod handshake;
mod message;
pub mod session;
mod statistics;
mod topic;

pub use self::connection::serve;
pub use self::failure::Failure;

/// Whether a connection that starts with `byte` speaks MQTT, whose first packet is a CONNECT.
pub fn is_first_byte(byte: u8) -> bool {
    byte == 0x10
}
