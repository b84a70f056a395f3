//! Tells whether a client has given up on its CONNECT. It may have connected elsewhere since, so that CONNECT must neither take
//! over its session nor cause its will.

use std::time::Duration;

use mqtt_proto::Protocol;
use mqtt_proto::v5::{DisconnectReasonCode as Code, Packet};
use restante_broker::Pipeline;
use restante_broker::buffered::Input;
use restante_runtime as runtime;
use restante_runtime::Instant;

use crate::codec;

/// A client may stop waiting for a CONNACK after this long. It is the shortest Keep Alive.
const CLIENT_TIMEOUT_MIN: Duration = Duration::from_secs(1);

/// The connection of a client whose CONNECT has no answer yet.
pub(crate) struct Unanswered<'a> {
    pub input: &'a mut Input,
    /// Reading stops once the input holds this many bytes.
    pub input_bytes_max: usize,
    pub protocol: Protocol,
    /// When the CONNECT was read. It may have waited in the socket during a freeze.
    pub read_at: Instant,
}

impl Unanswered<'_> {
    /// Whether the client has given up. One that sends more packets and closes at once has not, unless the server is late.
    pub async fn is_abandoned(&mut self, pipeline: &Pipeline) -> bool {
        let is_late = runtime::now() >= self.read_at + CLIENT_TIMEOUT_MIN || pipeline.has_failed_since(self.read_at);
        if is_late {
            // tokio 1.54 reads from a new socket at once, but after a short read it sees a close only once its driver has run.
            runtime::sleep(Duration::from_millis(1)).await;
        }
        !self.input.read_available(self.input_bytes_max).await && (is_late || !self.has_sent_more())
    }

    /// Whether anything was read behind the CONNECT.
    pub fn has_sent_more(&self) -> bool {
        !self.input.bytes.is_empty()
    }

    /// Whether a DISCONNECT behind the CONNECT discards the will.
    pub fn discards_will(&self) -> bool {
        let mut rest = self.input.bytes.clone();
        while let Ok(Some(packet)) = codec::decode(self.protocol, &mut rest, usize::MAX) {
            if let Packet::Disconnect(disconnect) = packet {
                return disconnect.reason_code == Code::NormalDisconnect;
            }
        }
        false
    }
}
