//! An MQTT broker as a source and as a destination. Messages cross at QoS 1, and so at least once.
//!
//! | module | responsibility |
//! |---|---|
//! | `source`, `destination` | connect a session to its connection and to the pump |
//! | `connection` | dials, agrees on a version, and moves bytes |
//! | `subscriber`, `publisher` | the sessions of an inbound and an outbound bridge. Pure |
//! | `wire` | packets and the keepalive. Pure |
//! | `reasons` | what reason codes and lost connections mean. Pure |

mod connection;
mod destination;
mod publisher;
mod reasons;
mod source;
mod subscriber;
mod wire;

use std::sync::Arc;

use restante_broker::{ActiveBridge, Remote};
use restante_proto::bridge::BridgeWait;
use restante_proto::{Id, Name};
use restante_runtime::Network;
use xxhash_rust::xxh3::xxh3_64;

use self::connection::{DialHistory, Dialer};
pub(crate) use self::destination::MqttDestination;
use self::publisher::Suspect;
pub(crate) use self::source::MqttSource;

/// Identifies a broker in the path of a message, as the site `local` knows it. An address such as `localhost` means another broker at
/// each site, and a broker may keep its users apart.
pub(crate) fn site(remote: &Remote, local: u64) -> u64 {
    let user = remote.user.as_deref().unwrap_or_default();
    xxh3_64(format!("{local} {user} {}", remote.addresses.join(",")).as_bytes()) >> 16
}

/// What one connection of a bridge passes on to the next. A new runner starts without it, which can repeat messages but loses none.
#[derive(Debug, Default)]
pub(crate) struct Memory {
    dials: DialHistory,
    /// Whether the last connection has ended with unconfirmed messages.
    has_lost_messages: bool,
    suspect: Option<Suspect>,
    /// Whether the session is known to have all subscriptions.
    is_subscribed: bool,
    /// The filters before the last change, to which the session may still be subscribed.
    former_filters: Vec<Name>,
}

impl Memory {
    /// The memory of a bridge that had these filters until now.
    pub fn new(former_filters: Vec<Name>) -> Self {
        Self { former_filters, ..Self::default() }
    }
}

/// A bridge's access to its remote.
pub(crate) struct MqttBroker<'a>(Dialer<'a>);

impl<'a> MqttBroker<'a> {
    pub fn new(bridge: &ActiveBridge, remote: &'a Remote, network: Arc<dyn Network>) -> Self {
        // Brokers allow fewer characters in a client id than in a name.
        let derived = || bridge.remote_end.replace('@', "-");
        let client_id = bridge.definition.client_id.as_ref().map_or_else(derived, ToString::to_string);
        Self(Dialer { remote, network, client_id, place: format!("the remote {}", remote.name) })
    }

    /// Identifies the session, which another client id would replace.
    pub fn session_id(&self) -> Id {
        Id(xxh3_64(self.0.client_id.as_bytes()))
    }

    /// Makes the broker forget the session, with its subscriptions and messages.
    pub async fn end_session(&self, memory: &mut Memory) -> Result<(), BridgeWait> {
        let (connection, _) = self.0.dial(false, &mut memory.dials).await?;
        connection.close().await;
        Ok(())
    }
}
