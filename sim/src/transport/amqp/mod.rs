//! The socket of an AMQP 0-9-1 client. It frames methods, sends heartbeats and writes the journal.
//!
//! It shares no code with the adapter but the `amq-protocol` crate, whose content frames the adapter does not use.

mod methods;

use std::time::Duration;

use amq_protocol::frame::{AMQPContentHeader, AMQPFrame, FRAME_OVERHEAD, frame_len, gen_frame, parse_frame};
use amq_protocol::protocol::{AMQPClass, basic, connection};
use bytes::BytesMut;
use rand::RngExt as _;
use restante_runtime::{self as runtime, Connection, Instant, Network as _};
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};

use super::retry::give_up_time;
use crate::env::network::SimNetwork;
use crate::history::amqp::{ChannelId, Event, Request, Response};
use crate::history::{CallId, Connect, Hangup, Observation};
use crate::scenario::{ClientContext, address};

/// Number of channels that are open at once. Ids that differ by a multiple of this have the same number in frames.
pub(crate) const CHANNELS: u16 = 2;

/// A socket on which the handshake has begun. Its first response is the last of the handshake.
pub(crate) struct Socket {
    ctx: ClientContext,
    id: CallId,
    connect: Connect,
    connection: Connection,
    frame_max: u32,
    /// The interval of heartbeats in seconds, or 0.
    heartbeat: u16,
    /// When the next heartbeat is due, once they have started.
    beat_at: Option<Instant>,
    /// Since when the server has been silent although it should not be.
    silent_since: Instant,
    input: BytesMut,
    output: BytesMut,
    /// The latest channel with each number.
    channels: [ChannelId; CHANNELS as usize + 1],
    /// A response whose content is incomplete: its channel number, the announced size and the body so far.
    partial: Option<(u16, Response, Option<u64>, Vec<u8>)>,
}

impl Socket {
    /// Connects to `server` for the call `id`.
    pub async fn open(mut ctx: ClientContext, id: CallId, connect: Connect, server: &str) -> Option<Self> {
        let network = SimNetwork(Some(id.0));
        let address = address(server);
        // The client needs up to five times this to notice a dead server. Heartbeats do not wait for a slow disk.
        let heartbeat = ctx.plan.stall_time().min(give_up_time(&ctx.plan) / 5);
        let socket = Self {
            connection: runtime::timeout(ctx.plan.connect_time(), network.connect(&address)).await.ok()?.ok()?,
            frame_max: if ctx.rng.random() { 8192 } else { 131_072 },
            heartbeat: [0, 1, 2, 2][ctx.rng.random_range(0..4)] * (heartbeat.as_secs() as u16 + 1),
            beat_at: None,
            silent_since: runtime::now(),
            input: BytesMut::new(),
            output: BytesMut::from(&b"AMQP\0\0\x09\x01"[..]),
            channels: Default::default(),
            partial: None,
            ctx,
            id,
            connect,
        };
        socket.record(Event::Opened(server.to_owned()));
        Some(socket)
    }

    fn record(&self, event: Event) {
        self.ctx.journal.write(&self.ctx.process, Observation::Amqp(self.id, Box::new(event)));
    }

    pub fn close(self, hangup: Hangup) {
        self.record(Event::Closed(hangup));
    }

    /// Whether [`Self::read`] notices a dead server.
    pub fn has_heartbeats(&self) -> bool {
        self.heartbeat > 0
    }

    /// Queues a request, which [`Self::read`] writes.
    pub fn write(&mut self, channel: ChannelId, request: Request) {
        let number = channel.checked_sub(1).map_or(0, |index| index % CHANNELS + 1);
        self.channels[usize::from(number)] = channel;
        self.queue(&AMQPFrame::Method(number, methods::of_request(number, &request)));
        if let Request::Publish { message, .. } = &request {
            let body_size = message.body.len() as u64;
            let properties = message.properties.clone();
            self.queue(&AMQPFrame::Header(
                number,
                AMQPContentHeader { class_id: basic::CLASS_ID, body_size, properties },
            ));
            let most = (2 * message.body.len()).min(self.frame_max as usize - FRAME_OVERHEAD);
            for part in message.body.chunks(self.ctx.rng.random_range(most / 4 + 1..=most)) {
                self.queue(&AMQPFrame::Body(number, part.to_vec()));
            }
        }
        self.record(Event::Sent(channel, request));
    }

    fn queue(&mut self, frame: &AMQPFrame) {
        let written = gen_frame::<Vec<u8>>(frame)(Vec::new().into()).expect("the workload's frames are valid");
        self.output.extend_from_slice(&written.write);
    }

    /// Returns the next response, and writes the queued requests meanwhile. Cancel safe.
    pub async fn read(&mut self) -> Result<(ChannelId, Response), Hangup> {
        loop {
            if let Some((number, response)) = self.decode().map_err(Hangup::Malformed)? {
                if matches!(response, Response::Close { .. }) {
                    self.queue(&AMQPFrame::Method(number, methods::close_ok(number)));
                }
                let channel = self.channels[usize::from(number)];
                self.record(Event::Received(channel, response.clone()));
                return Ok((channel, response));
            }
            self.input.reserve(4096);
            tokio::select! {
                biased;
                // After a failed write, the input may still say why the server has closed the socket.
                written = self.connection.writer.write_buf(&mut self.output), if !self.output.is_empty() => {
                    if written.is_err() {
                        self.output.clear();
                    }
                }
                read = self.connection.reader.read_buf(&mut self.input) => {
                    read.ok().filter(|bytes| *bytes > 0).ok_or(Hangup::Server)?;
                    self.silent_since = runtime::now();
                }
                () = runtime::sleep_until(self.beat_at.unwrap_or_else(runtime::now)), if self.beat_at.is_some() => {
                    self.beat()?;
                }
            }
        }
    }

    fn beat(&mut self) -> Result<(), Hangup> {
        let now = runtime::now();
        let interval = Duration::from_secs(self.heartbeat.into());
        self.beat_at = Some(now + interval / 2);
        self.queue(&AMQPFrame::Heartbeat);
        if now > self.silent_since + 2 * interval { Err(Hangup::Timeout) } else { Ok(()) }
    }

    fn decode(&mut self) -> Result<Option<(u16, Response)>, String> {
        while let Some(bytes) = frame_len(&self.input[..]).ok().filter(|bytes| *bytes <= self.input.len() as u64) {
            let encoded = self.input.split_to(bytes as usize);
            let (_, frame) = parse_frame(&encoded[..]).map_err(|error| format!("{error:?}"))?;
            if bytes > u64::from(self.frame_max) || frame.channel_id() > CHANNELS {
                return Err(format!("{frame:?} exceeds the negotiated limits"));
            }
            self.take(frame)?;
            match self.partial.take() {
                Some((number, mut response, Some(size), body)) if size == body.len() as u64 => {
                    if let Response::Deliver { message, .. } | Response::Return(message) = &mut response {
                        message.body = body.into();
                    }
                    return Ok(Some((number, response)));
                }
                partial => self.partial = partial,
            }
        }
        Ok(None)
    }

    /// Answers a frame of the handshake, and adds any other to the partial response.
    fn take(&mut self, frame: AMQPFrame) -> Result<(), String> {
        use connection::AMQPMethod::{OpenOk, Start, Tune};

        match (frame, &mut self.partial) {
            (AMQPFrame::Heartbeat, _) => {}
            (AMQPFrame::Method(0, AMQPClass::Connection(Start(_))), None) => {
                self.queue(&AMQPFrame::Method(0, methods::start_ok(self.id, &self.connect)));
            }
            (AMQPFrame::Method(0, AMQPClass::Connection(Tune(_))), None) => {
                for method in methods::open(&self.connect, self.frame_max, self.heartbeat) {
                    self.queue(&AMQPFrame::Method(0, method));
                }
            }
            (AMQPFrame::Method(number, method), None) => {
                if matches!(method, AMQPClass::Connection(OpenOk(_))) && self.has_heartbeats() {
                    self.beat_at = Some(runtime::now());
                }
                let response = methods::response(&method).ok_or_else(|| format!("{method:?} is unexpected"))?;
                let has_content = matches!(response, Response::Deliver { .. } | Response::Return(_));
                self.partial = Some((number, response, (!has_content).then_some(0), Vec::new()));
            }
            (
                AMQPFrame::Header(number, header),
                Some((of, Response::Deliver { message, .. } | Response::Return(message), size @ None, _)),
            ) if number == *of => {
                *size = Some(header.body_size);
                message.properties = header.properties;
            }
            (AMQPFrame::Body(number, part), Some((of, _, Some(_), body))) if number == *of => body.extend(part),
            (frame, _) => return Err(format!("{frame:?} is unexpected")),
        }
        Ok(())
    }
}
