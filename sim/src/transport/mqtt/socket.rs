//! A socket to one server. It frames packets, applies topic aliases and writes the journal.

use std::collections::BTreeMap;
use std::io::{self, Cursor};

use bytes::{Buf, BufMut, BytesMut};
use mqtt_proto::v5::{self, Packet};
use mqtt_proto::{Protocol, TopicName};
use rand::RngExt;
use restante_runtime::Connection;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tungstenite::protocol::frame::coding::{Control, Data, OpCode};
use tungstenite::protocol::frame::{Frame, FrameHeader};

use super::codec;
use crate::history::{CallId, Hangup, Observation, Wire};
use crate::scenario::ClientContext;

/// The topic aliases of the client: the lowest and the highest that a server accepts.
const ALIASES: [u16; 2] = [1, 64];

/// A socket on which a CONNECT was sent.
pub(super) struct Socket {
    ctx: ClientContext,
    id: CallId,
    connection: Connection,
    version: Protocol,
    limits: v5::ConnectProperties,
    /// The input that is still in WebSocket frames. `None` over plain TCP.
    frames: Option<BytesMut>,
    input: BytesMut,
    output: BytesMut,
    own_aliases: BTreeMap<u16, TopicName>,
    server_aliases: BTreeMap<u16, TopicName>,
}

impl Socket {
    /// Connects to `address` for the connection `id`, and queues `connect`.
    pub async fn open(
        mut ctx: ClientContext,
        id: CallId,
        address: &str,
        (connect, is_bridge): (&v5::Connect, bool),
    ) -> io::Result<Self> {
        let mut connection =
            restante_runtime::timeout(ctx.plan.connect_time(), ctx.host.network.connect(address)).await??;
        let frames = ctx.rng.random_bool(0.25).then(BytesMut::new);
        if frames.is_some() {
            upgrade(&mut connection, address, connect.protocol).await?;
        }
        let version = connect.protocol;
        let limits = connect.properties.clone();
        let input = Default::default();
        let output = Default::default();
        let own_aliases = Default::default();
        let server_aliases = Default::default();
        let mut socket =
            Self { ctx, id, connection, version, limits, frames, input, output, own_aliases, server_aliases };
        let server = address.split(':').next().unwrap_or_default().to_owned();
        socket.record(Wire::Opened(server, version, connect.properties.request_problem_info != Some(false)));
        socket.queue(&codec::encode_connect(connect, is_bridge));
        Ok(socket)
    }

    fn record(&self, event: Wire) {
        self.ctx.journal.write(&self.ctx.process, Observation::Mqtt(self.id, event));
    }

    pub fn close(self, hangup: Hangup) {
        self.record(Wire::Closed(hangup));
    }

    /// Queues a packet, which [`Self::read`] writes.
    pub fn write(&mut self, mut packet: Packet) {
        self.record(Wire::Sent(Box::new(packet.clone())));
        if let (Packet::Publish(publish), Protocol::V500, true) =
            (&mut packet, self.version, self.ctx.rng.random_bool(0.7))
        {
            let known =
                self.own_aliases.iter().find(|(_, topic)| **topic == publish.topic_name).map(|(alias, _)| *alias);
            let alias = known.unwrap_or_else(|| ALIASES[usize::from(self.ctx.rng.random_bool(0.2))]);
            self.own_aliases.insert(alias, publish.topic_name.clone());
            publish.properties.topic_alias = Some(alias);
            if known.is_some() {
                publish.topic_name = "".try_into().expect("a topic name may be empty");
            }
        }
        self.queue(codec::encode(self.version, &packet).as_ref());
    }

    fn queue(&mut self, encoded: &[u8]) {
        if self.frames.is_none() {
            return self.output.extend_from_slice(encoded);
        }
        // The boundaries of messages need not be those of packets.
        let bytes = encoded.len().min(8 << 10);
        for part in encoded.chunks(self.ctx.rng.random_range(bytes / 2..2 * bytes)) {
            let mut frame = Frame::message(part.to_vec(), OpCode::Data(Data::Binary), true);
            frame.header_mut().mask = Some(self.ctx.rng.random());
            frame.format(&mut (&mut self.output).writer()).expect("a buffer takes any frame");
        }
    }

    /// Returns the next packet, and writes the queued ones meanwhile. Cancel safe.
    pub async fn read(&mut self) -> Result<Packet, Hangup> {
        loop {
            if let Some(packet) = self.decode().map_err(Hangup::Malformed)? {
                self.record(Wire::Received(Box::new(packet.clone())));
                return Ok(packet);
            }
            let input = self.frames.as_mut().unwrap_or(&mut self.input);
            input.reserve(4096);
            tokio::select! {
                biased;
                // After a failed write, the input may still say why the server has closed the socket.
                written = self.connection.writer.write_buf(&mut self.output), if !self.output.is_empty() => {
                    if written.is_err() {
                        self.output.clear();
                    }
                }
                read = self.connection.reader.read_buf(input) => {
                    read.ok().filter(|bytes| *bytes > 0).ok_or(Hangup::Server)?;
                }
            }
        }
    }

    /// Ignores all packets until the socket is closed.
    pub async fn read_to_end(&mut self) -> Hangup {
        loop {
            if let Err(hangup) = self.read().await {
                return hangup;
            }
        }
    }

    fn decode(&mut self) -> Result<Option<Packet>, String> {
        self.unframe().map_err(|error| error.to_string())?;
        let Some(bytes) = codec::packet_bytes(&self.input) else { return Ok(None) };
        if self.limits.max_packet_size.is_some_and(|limit| bytes > limit as usize) {
            return Err(format!("a packet of {bytes} bytes exceeds the Maximum Packet Size"));
        }
        let mut packet = codec::decode(self.version, &self.input.split_to(bytes))?;
        if let Packet::Publish(publish) = &mut packet
            && let Some(alias) = publish.properties.topic_alias.take()
        {
            if !publish.topic_name.is_empty() && (1..=self.limits.topic_alias_max.unwrap_or(0)).contains(&alias) {
                self.server_aliases.insert(alias, publish.topic_name.clone());
            }
            let topic = self.server_aliases.get(&alias);
            publish.topic_name =
                topic.ok_or_else(|| format!("the topic alias {alias} is unknown or too high"))?.clone();
        }
        Ok(Some(packet))
    }

    /// Moves the data of the complete WebSocket frames to the input.
    fn unframe(&mut self) -> tungstenite::Result<()> {
        while let Some(frames) = &mut self.frames {
            let mut cursor = Cursor::new(&frames[..]);
            let header = FrameHeader::parse(&mut cursor)?;
            let Some((header, bytes)) = header.filter(|(_, bytes)| *bytes as usize <= cursor.remaining()) else {
                break;
            };
            frames.advance(cursor.position() as usize);
            let payload = frames.split_to(bytes as usize);
            match header.opcode {
                OpCode::Data(_) => self.input.extend_from_slice(&payload),
                OpCode::Control(Control::Close) => self.connection.reader = Box::new(tokio::io::empty()),
                OpCode::Control(_) => {}
            }
        }
        Ok(())
    }
}

/// Performs the WebSocket handshake. The server sends nothing after it until it has the CONNECT.
async fn upgrade(connection: &mut Connection, address: &str, version: Protocol) -> io::Result<()> {
    let subprotocol = if version == Protocol::V310 { "mqttv3.1" } else { "mqtt" };
    let request = format!(
        "GET /mqtt HTTP/1.1\r\nhost: {address}\r\nconnection: upgrade\r\nupgrade: websocket\r\n\
         sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==\r\n\
         sec-websocket-protocol: {subprotocol}\r\n\r\n"
    );
    connection.writer.write_all(request.as_bytes()).await?;
    let mut response = Vec::new();
    while !response.ends_with(b"\r\n\r\n") {
        response.push(connection.reader.read_u8().await?);
    }
    if response.starts_with(b"HTTP/1.1 101") {
        Ok(())
    } else {
        Err(io::Error::other(String::from_utf8_lossy(&response)))
    }
}
