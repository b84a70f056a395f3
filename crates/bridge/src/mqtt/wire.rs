//! What both directions of a connection share: the packets in and out, and the keepalive. Pure.

use std::time::Duration;

use bytes::BytesMut;
use mqtt_proto::Protocol;
use mqtt_proto::v5::Packet;
use restante_mqtt::client::{self, Decoder, Incoming};
use restante_mqtt::codec::accepted_packet_bytes;
use restante_proto::limits::PAYLOAD_BYTES_MAX;
use restante_runtime::Instant;

use super::reasons::Loss;

/// The Keep Alive that the bridge asks for, in seconds.
pub(super) const KEEP_ALIVE_SECONDS: u16 = 60;
/// A connection has failed after this long without progress. The operating system's buffers take about 20 s to empty at 64 kbit/s.
pub(super) const SILENCE_MAX: Duration = Duration::from_secs(60);
/// The longest time between two pings, so that an idle broker has several to answer within [`SILENCE_MAX`].
const PING_INTERVAL_MAX: Duration = Duration::from_secs(15);
/// How much longer the broker may be silent for each byte that was written. A write succeeds on a dead line too, until the buffers are
/// full, so only a steady flow may count as progress.
const TIME_PER_BYTE: Duration = Duration::from_millis(1);

pub(super) struct Wire {
    pub protocol: Protocol,
    pub input: BytesMut,
    pub output: BytesMut,
    decoder: Decoder,
    ping_interval: Duration,
    next_ping: Instant,
    silent_at: Instant,
    pings_sent: u64,
    pub pings_answered: u64,
}

impl Wire {
    pub fn new(protocol: Protocol, now: Instant) -> Self {
        Self {
            protocol,
            input: BytesMut::new(),
            output: BytesMut::new(),
            decoder: Decoder::new(protocol, accepted_packet_bytes(PAYLOAD_BYTES_MAX)),
            ping_interval: PING_INTERVAL_MAX,
            // Nothing may be sent before the CONNACK.
            next_ping: now + SILENCE_MAX,
            silent_at: now + SILENCE_MAX,
            pings_sent: 0,
            pings_answered: 0,
        }
    }

    /// Starts to ping. The broker may have set its own Keep Alive, in seconds.
    pub fn start_pings(&mut self, keep_alive: Option<u16>, now: Instant) {
        if let Some(seconds @ 1..) = keep_alive {
            self.ping_interval = PING_INTERVAL_MAX.min(Duration::from_secs(seconds.into()) / 2);
        }
        self.next_ping = now + self.ping_interval;
    }

    pub fn put(&mut self, packet: impl Into<Packet>) {
        let is_encoded = client::encode(self.protocol, packet.into(), &mut self.output);
        debug_assert!(is_encoded, "a bridge sends only the packets of a client, and none near 256 MiB");
    }

    /// Sends a ping. Once `pings_answered` reaches the result, the broker has read everything before it.
    pub fn ping(&mut self) -> u64 {
        self.put(Packet::Pingreq);
        self.pings_sent += 1;
        self.pings_sent
    }

    /// Takes the next packet from the input, apart from the answers to pings.
    pub fn next_packet(&mut self) -> Result<Option<Incoming>, Loss> {
        loop {
            match self.decoder.decode(&mut self.input).map_err(|failure| Loss::Violation(failure.reason))? {
                Some(Incoming::Other(Packet::Pingresp)) => {
                    self.pings_answered = self.pings_sent.min(self.pings_answered + 1);
                }
                Some(Incoming::Disconnect(reason)) => return Err(Loss::Disconnected(reason)),
                other => return Ok(other),
            }
        }
    }

    pub fn on_read(&mut self, now: Instant) {
        self.silent_at = now + SILENCE_MAX;
    }

    pub fn on_written(&mut self, bytes: usize, now: Instant) {
        let credit = TIME_PER_BYTE * u32::try_from(bytes).unwrap_or(u32::MAX);
        self.silent_at = (now + SILENCE_MAX).min(self.silent_at + credit);
    }

    /// When to call [`Self::on_timer`].
    pub fn deadline(&self) -> Instant {
        self.next_ping.min(self.silent_at)
    }

    /// Pings if that is due. Silence means nothing unless the bridge `is_reading`.
    pub fn on_timer(&mut self, now: Instant, is_reading: bool) -> Result<(), Loss> {
        if !is_reading {
            self.on_read(now);
        }
        if now >= self.silent_at {
            return Err(Loss::Silent);
        }
        if now >= self.next_ping {
            self.next_ping = now + self.ping_interval;
            if self.output.is_empty() || self.pings_answered == self.pings_sent {
                self.ping();
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The second at which a connection fails whose broker never answers, if that is within an hour.
    fn failure_second(bytes_per_second: usize, is_reading: bool) -> Option<u64> {
        let start = restante_runtime::now();
        let mut wire = Wire::new(Protocol::V500, start);
        wire.start_pings(None, start);
        (1..3600).find(|second| {
            let now = start + Duration::from_secs(*second);
            wire.on_written(bytes_per_second, now);
            wire.on_timer(now, is_reading).is_err()
        })
    }

    #[test]
    fn slow_line_is_not_dead_but_a_trickle_into_a_buffer_is() {
        assert_eq!(failure_second(8000, true), None);
        assert_eq!(failure_second(0, true), Some(60));
        assert_eq!(failure_second(100, true), Some(67));
    }

    #[test]
    fn pings_continue_while_reading_is_paused() {
        assert_eq!(failure_second(0, false), None);
        let start = restante_runtime::now();
        let mut wire = Wire::new(Protocol::V311, start);
        wire.start_pings(Some(10), start);
        for second in [5, 10, 15] {
            assert_eq!(wire.deadline(), start + Duration::from_secs(second));
            wire.on_timer(wire.deadline(), false).unwrap();
            assert_eq!(wire.output.split(), b"\xc0\x00"[..]);
        }
    }
}
