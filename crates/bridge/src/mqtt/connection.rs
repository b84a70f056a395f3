//! Dials a broker, agrees on a version, and moves bytes between the socket and the wire.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use mqtt_proto::Protocol;
use mqtt_proto::v5::{self, ConnectReasonCode, Packet};
use restante_broker::{MqttVersion, Remote};
use restante_mqtt::client::{self, Incoming, Reason};
use restante_proto::bridge::{BridgeWait, BridgeWaitReason};
use restante_runtime as runtime;
use restante_runtime::Network;
use restante_runtime::tls::TlsNetwork;
use tokio::io::{AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use super::reasons::Loss;
use super::subscriber::RECEIVE_MAX;
use super::wire::{KEEP_ALIVE_SECONDS, Wire};
use crate::dial::read_secret;

/// The time for one attempt, from the dial to the CONNACK. The line may be slow, and saturated by other bridges.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
const READ_BYTES: usize = 64 << 10;

/// A way to ask for a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dialect {
    V5,
    /// MQTT 3.1.1 with Mosquitto's flag for bridges, without which live messages lose their RETAIN flag.
    V3Bridge,
    V3,
}

pub(super) struct Connection {
    socket: runtime::Connection,
    pub wire: Wire,
    needs_flush: bool,
    /// After a failed write, the input may still have the broker's reason.
    can_write: bool,
}

/// Writes some of `output`, or flushes if that is empty. Cancel-safe.
async fn write(writer: &mut (impl AsyncWrite + Unpin), output: &mut BytesMut) -> io::Result<usize> {
    if output.is_empty() {
        return writer.flush().await.map(|()| 0);
    }
    match writer.write_buf(output).await? {
        0 => Err(io::ErrorKind::WriteZero.into()),
        bytes => Ok(bytes),
    }
}

impl Connection {
    /// Waits until some bytes are written or read, or the keepalive has acted. Cancel-safe.
    pub async fn step(&mut self, may_read: bool) -> Result<(), Loss> {
        let Self { socket, wire, .. } = self;
        let deadline = wire.deadline();
        let wants_write = self.can_write && (self.needs_flush || !wire.output.is_empty());
        let is_reading = may_read || !self.can_write;
        wire.input.reserve(READ_BYTES);
        let mut reader = (&mut socket.reader).take(READ_BYTES as u64);
        tokio::select! {
            biased;
            written = write(&mut socket.writer, &mut wire.output), if wants_write => match written {
                Ok(bytes) => {
                    self.needs_flush = bytes > 0;
                    wire.on_written(bytes, runtime::now());
                }
                Err(_) if may_read => self.can_write = false,
                Err(error) => return Err(error.into()),
            },
            read = reader.read_buf(&mut wire.input), if is_reading => match read? {
                0 => return Err(Loss::Closed),
                _ => wire.on_read(runtime::now()),
            },
            () = runtime::sleep_until(deadline) => {}
        }
        wire.on_timer(runtime::now(), is_reading)
    }

    /// Ends the connection in an orderly way, as far as the broker lets it.
    pub async fn close(mut self) {
        self.wire.put(v5::Disconnect::new_normal());
        let writer = &mut self.socket.writer;
        let closed = async { writer.write_all(&self.wire.output).await.and(writer.shutdown().await) };
        _ = runtime::timeout(CONNECT_TIMEOUT, closed).await;
    }
}

/// What the earlier dials of a bridge have found.
#[derive(Debug, Default)]
pub(super) struct DialHistory {
    /// The index of the address to try first.
    address: usize,
    /// Set when a CONNACK has announced a new session.
    pub has_new_session: bool,
    /// Set when the session may have other subscriptions than before. An unanswered CONNECT may have started a new one, a broker that was
    /// down may have loaded an old one, and another address may have its own.
    pub doubts_session: bool,
}

/// The means to connect to one broker.
pub(super) struct Dialer<'a> {
    pub remote: &'a Remote,
    pub network: Arc<dyn Network>,
    pub client_id: String,
    /// Names the remote in errors.
    pub place: String,
}

impl Dialer<'_> {
    /// Tries each address once. Unless it `keeps_session`, the connection ends any earlier session, and its own ends with it.
    pub async fn dial(
        &self,
        keeps_session: bool,
        history: &mut DialHistory,
    ) -> Result<(Connection, v5::ConnackProperties), BridgeWait> {
        let Self { remote, place, .. } = self;
        let connect = self.connect_packet(keeps_session).await?;
        let network = match remote.tls.clone() {
            None => self.network.clone(),
            Some(tls) => {
                let network = self.network.clone();
                let secured = runtime::blocking(move || TlsNetwork::new(network, tls)).await;
                Arc::new(secured.map_err(|error| Loss::Tls(error).wait(place))?)
            }
        };
        let guards_secret = connect.password.is_some() && remote.tls.is_none() && !remote.allows_plaintext_credentials;
        let mut failures = Vec::new();
        for _ in 0..remote.addresses.len() {
            let address = &remote.addresses[history.address % remote.addresses.len()];
            if guards_secret && !restante_client::is_loopback(address) {
                let advice = "the operator must use mqtts://, or allow credentials in plain text for this remote";
                let text = format_args!("the secret for {place} would cross the network without TLS; {advice}");
                failures.push(BridgeWait::new(BridgeWaitReason::Configuration, text));
            } else {
                match self.negotiate((&*network, address), &connect, history).await {
                    Ok(connected) => return Ok(connected),
                    Err(loss) => failures.push(loss.wait(place)),
                }
            }
            history.address += 1;
            history.doubts_session |= remote.addresses.len() > 1;
        }
        // An address that has answered knows more than one that has not.
        let failure = failures.into_iter().min_by_key(|wait| wait.reason == BridgeWaitReason::Unreachable);
        Err(failure
            .unwrap_or_else(|| BridgeWait::new(BridgeWaitReason::Configuration, format!("{place} has no address"))))
    }

    async fn connect_packet(&self, keeps_session: bool) -> Result<v5::Connect, BridgeWait> {
        let mut connect = v5::Connect::new(self.client_id.as_str().into(), KEEP_ALIVE_SECONDS);
        connect.clean_start = !keeps_session;
        connect.username = self.remote.user.as_deref().map(Arc::from);
        connect.password = read_secret(self.remote).await?.map(|it| Bytes::copy_from_slice(it.expose().as_bytes()));
        if connect.password.as_ref().is_some_and(|password| password.len() > usize::from(u16::MAX)) {
            let text = format_args!("the secret for {} is longer than MQTT allows", self.place);
            return Err(BridgeWait::new(BridgeWaitReason::Configuration, text));
        }
        // There is no Maximum Packet Size, because a broker would drop larger messages without telling anyone.
        if keeps_session {
            connect.properties.session_expiry_interval = Some(u32::MAX);
            connect.properties.receive_max = Some(RECEIVE_MAX);
        }
        Ok(connect)
    }

    /// Connects in the best dialect that the broker at `address` accepts.
    async fn negotiate(
        &self,
        address: (&dyn Network, &str),
        connect: &v5::Connect,
        history: &mut DialHistory,
    ) -> Result<(Connection, v5::ConnackProperties), Loss> {
        let is_allowed = |dialect: &Dialect| match dialect {
            Dialect::V5 => self.remote.mqtt_version != Some(MqttVersion::V3_1_1),
            Dialect::V3Bridge if connect.clean_start => false,
            Dialect::V3Bridge | Dialect::V3 => self.remote.mqtt_version != Some(MqttVersion::V5),
        };
        let mut last = Loss::Closed;
        // Some brokers refuse a dialect by closing the connection, but so does a proxy whose broker is down. A close therefore counts as a
        // rejection only after the broker has shown that it is up.
        for is_up in [false, true] {
            let mut has_doubt = false;
            let mut needs_second_round = false;
            for dialect in [Dialect::V5, Dialect::V3Bridge, Dialect::V3].into_iter().filter(is_allowed) {
                let attempt = runtime::timeout(CONNECT_TIMEOUT, attempt(address, dialect, connect.clone(), history));
                let timed_out = || Loss::Failed(format!("no answer within {} s", CONNECT_TIMEOUT.as_secs()));
                match attempt.await.unwrap_or_else(|_| Err(timed_out())) {
                    Ok((connection, _)) if has_doubt && !is_up => {
                        connection.close().await;
                        needs_second_round = true;
                        break;
                    }
                    Err(Loss::Closed) => {
                        has_doubt = true;
                        last = Loss::Closed;
                    }
                    Err(Loss::LoginRefused(reason)) if refuses_dialect(&reason) => last = Loss::LoginRefused(reason),
                    result => return result,
                }
            }
            if !needs_second_round {
                break;
            }
        }
        Err(last)
    }
}

fn refuses_dialect(reason: &Reason) -> bool {
    use ConnectReasonCode::{MalformedPacket, ProtocolError, UnsupportedProtocolVersion};
    [UnsupportedProtocolVersion, MalformedPacket, ProtocolError].iter().any(|code| *code as u8 == reason.code)
}

/// Opens a connection, sends the CONNECT and waits for the CONNACK.
async fn attempt(
    (network, address): (&dyn Network, &str),
    dialect: Dialect,
    mut connect: v5::Connect,
    history: &mut DialHistory,
) -> Result<(Connection, v5::ConnackProperties), Loss> {
    let socket = network.connect(address).await.inspect_err(|error| {
        history.doubts_session |= error.kind() == io::ErrorKind::ConnectionRefused;
    })?;
    connect.protocol = if dialect == Dialect::V5 { Protocol::V500 } else { Protocol::V311 };
    let mut wire = Wire::new(connect.protocol, runtime::now());
    wire.put(connect);
    if dialect == Dialect::V3Bridge {
        client::set_bridge_flag(&mut wire.output);
    }
    let mut connection = Connection { socket, wire, needs_flush: false, can_write: true };
    let doubted_session = std::mem::replace(&mut history.doubts_session, true);
    let connack = loop {
        connection.step(true).await?;
        match connection.wire.next_packet()? {
            None => {}
            Some(Incoming::Other(Packet::Connack(connack))) => break connack,
            Some(_) => return Err(Loss::Violation("its first packet is not a CONNACK".to_owned())),
        }
    };
    history.doubts_session = doubted_session;
    if connack.reason_code != ConnectReasonCode::Success {
        let text = connack.properties.reason_string.as_deref();
        return Err(Loss::LoginRefused(Reason::new(connack.reason_code as u8, text)));
    }
    history.has_new_session |= !connack.session_present;
    connection.wire.start_pings(connack.properties.server_keep_alive, runtime::now());
    tracing::debug!(address, ?dialect, "connected to the MQTT broker");
    Ok((connection, connack.properties))
}
