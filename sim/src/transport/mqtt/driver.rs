//! The task behind a connection: it finds a server, moves packets and keeps the connection alive.

use std::convert::Infallible;
use std::time::Duration;

use futures::channel::oneshot;
use mqtt_proto::Protocol;
use mqtt_proto::v5::{self, Packet};
use rand::RngExt;
use rand::seq::SliceRandom;
use restante_proto::Name;
use restante_runtime as runtime;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender};

use super::exchanges::{Exchanges, Responder};
use super::socket::Socket;
use super::{Sessions, closed, packets};
use crate::history::{CallId, Connect, Failure, Hangup, Outcome, Received, Reply, Settle, Stage, Wire};
use crate::plan::Feature;
use crate::scenario::ClientContext;
use crate::transport::discovery::first_alive;
use crate::transport::retry::Attempts;

/// The pause after every server was tried.
const NO_SERVER: &str = "no server accepts a connection";

/// What the application asks of its connection.
pub(super) enum Command {
    /// Sends a packet, in order.
    Request(Box<Packet>, Responder),
    /// Acks the message with this packet id.
    Settle(u16, Settle),
    /// Ends the connection without a DISCONNECT.
    Vanish,
}

/// The state of a connection, besides its socket.
pub(super) struct Driver {
    ctx: ClientContext,
    id: CallId,
    commands: UnboundedReceiver<Command>,
    received: UnboundedSender<Received>,
    exchanges: Exchanges,
    /// What the application is told when the connection ends.
    ending: Failure,
}

impl Driver {
    pub fn new(
        ctx: ClientContext,
        id: CallId,
        commands: UnboundedReceiver<Command>,
        received: UnboundedSender<Received>,
    ) -> Self {
        Self { ctx, id, commands, received, exchanges: Exchanges::default(), ending: closed() }
    }

    /// Connects, reports that to `connected`, and serves the application until the socket is closed.
    pub async fn run(mut self, connect: Connect, sessions: Sessions, connected: oneshot::Sender<Outcome>) {
        let session = connect.session.as_ref().expect("an MQTT connection has a session");
        let packet = packets::connect(&connect, session, &mut self.ctx.rng);
        let (mut socket, connack) = match self.find_server(&packet, session.is_bridge).await {
            Ok(accepted) => accepted,
            Err(failure) => return drop(connected.send(Err(failure))),
        };
        let client = session.client.clone().or_else(|| Name::new(&connack.properties.assigned_client_id?).ok());
        let is_resumed = (packet.protocol != Protocol::V310).then_some(connack.session_present);
        let stored = sessions.take(&connect);
        if is_resumed.unwrap_or(!session.is_clean) {
            self.exchanges = stored;
            self.exchanges.resume();
        }
        let _ = connected.send(Ok(Reply::Session { client, is_resumed }));

        let keep_alive = (session.keep_alive_s > 0).then(|| Duration::from_secs(session.keep_alive_s.into()));
        let Err(mut hangup) = self.serve(&mut socket, keep_alive).await;
        self.exchanges.suspend();
        sessions.put(connect, self.exchanges);
        let _ = self.received.send(Received::Ended(self.ending));
        drop((self.commands, self.received));

        // A device that loses its power falls silent, and only the Keep Alive tells the server.
        if let (Hangup::Client, Some(keep_alive), true) = (&hangup, keep_alive, self.ctx.rng.random_bool(0.3)) {
            tokio::select! {
                biased;
                closed = socket.read_to_end() => hangup = closed,
                () = runtime::sleep(keep_alive * 2 + self.ctx.plan.round_trip()) => {}
                () = self.ctx.stages.reached(Stage::Core) => {}
            }
        }
        socket.close(hangup);
    }

    /// Sends the CONNECT to one server after another, until one answers it.
    async fn find_server(&mut self, connect: &v5::Connect, is_bridge: bool) -> Result<(Socket, v5::Connack), Failure> {
        let round_trip = self.ctx.plan.round_trip();
        let started = runtime::now();
        let mut attempts = Attempts::new(&self.ctx.plan, Duration::ZERO);
        let mut is_refused = false;
        let mut is_slow = false;
        while !self.commands.is_closed() && !is_refused {
            let mut sent = 0;
            let mut timeouts = 0;
            let mut addresses = self.ctx.addresses();
            addresses.shuffle(&mut self.ctx.rng);
            // MQTT 3 has no code for a quota. If every server closes the socket, the application decides what to do.
            is_refused = connect.protocol != Protocol::V500 && self.ctx.plan.has(Feature::Quotas);
            while !addresses.is_empty() {
                let has_timed_out = runtime::now() >= started + self.ctx.plan.connect_time();
                let next = if has_timed_out { first_alive(&self.ctx, &addresses).await } else { Some(0) };
                let Some(address) = next.map(|index| addresses.remove(index)) else { break };
                let opening = Socket::open(self.ctx.fork(), self.id, &address, (connect, is_bridge));
                let Ok(Ok(mut socket)) = runtime::timeout(round_trip, opening).await else { continue };
                let mut answer = runtime::timeout(round_trip, socket.read()).await;
                while answer.is_err()
                    && is_slow
                    && !attempts.time_left().is_zero()
                    && first_alive(&self.ctx, std::slice::from_ref(&address)).await.is_some()
                {
                    // The server may be alive after a power cut that lost this socket. Only a write draws the reset.
                    socket.write(Packet::Pingreq);
                    answer = runtime::timeout(round_trip, socket.read()).await;
                    if matches!(answer, Ok(Err(Hangup::Server))) {
                        runtime::probe(runtime::Probe::MqttPingFoundConnectLost);
                    }
                }
                sent += 1;
                timeouts += u32::from(answer.is_err());
                match answer.unwrap_or(Err(Hangup::Timeout)) {
                    Ok(Packet::Connack(connack)) if connack.reason_code as u8 == 0 => return Ok((socket, connack)),
                    Ok(Packet::Connack(connack)) => {
                        socket.close(Hangup::Client);
                        return Err(attempts.doubt(packets::failure(connack.reason_code as u8)));
                    }
                    Ok(_) => socket.close(Hangup::Malformed("the first packet is not a CONNACK".to_owned())),
                    Err(hangup) => socket.close(hangup),
                }
                attempts.is_uncertain = true;
            }
            // If no server answers in time, the cluster may be slow, so the next round waits while a server is alive.
            is_slow = sent > 0 && timeouts == sent;
            attempts.retry(false, NO_SERVER).await?;
        }
        Err(attempts.doubt(Failure::Unavailable(NO_SERVER.to_owned())))
    }

    /// Moves packets until the socket must be closed.
    async fn serve(&mut self, socket: &mut Socket, keep_alive: Option<Duration>) -> Result<Infallible, Hangup> {
        let round_trip = self.ctx.plan.round_trip();
        let interval = keep_alive.unwrap_or(Wire::PING_INTERVAL_MAX).min(Wire::PING_INTERVAL_MAX);
        let drop_chance = if self.ctx.plan.has(Feature::Churn) && self.ctx.rng.random() { 0.06 } else { 0.0 };
        let mut ping_at = runtime::now() + interval;
        let mut pong_by = None;
        let mut answer_by = None;
        loop {
            self.exchanges.advance();
            for packet in std::mem::take(&mut self.exchanges.output) {
                let is_last = matches!(packet, Packet::Disconnect(_));
                socket.write(packet);
                ping_at = runtime::now() + interval;
                if is_last {
                    return Err(runtime::timeout(round_trip, self.read_answers(socket))
                        .await
                        .unwrap_or(Hangup::Timeout));
                }
            }
            answer_by = self.exchanges.awaits_answer().then(|| answer_by.unwrap_or(runtime::now() + round_trip));
            let deadline = answer_by.into_iter().chain(pong_by).fold(ping_at, Ord::min);
            tokio::select! {
                biased;
                command = self.commands.recv() => self.execute(command)?,
                packet = socket.read() => {
                    pong_by = None;
                    if self.handle(packet?)? {
                        answer_by = None;
                    }
                    // Dropping the socket here leaves exchanges at every step for the next connection to resume.
                    if self.ctx.stages.current() == Stage::Faults && self.ctx.rng.random_bool(drop_chance) {
                        return Err(Hangup::Client);
                    }
                }
                () = runtime::sleep_until(deadline) => {
                    if deadline < ping_at {
                        return Err(Hangup::Timeout);
                    }
                    self.exchanges.output.push(Packet::Pingreq);
                    pong_by.get_or_insert(ping_at + round_trip);
                }
            }
        }
    }

    /// Handles the packets that follow the client's DISCONNECT.
    async fn read_answers(&mut self, socket: &mut Socket) -> Hangup {
        loop {
            if let Err(hangup) = socket.read().await.and_then(|packet| self.handle(packet)) {
                return hangup;
            }
        }
    }

    /// Executes `first` and the commands behind it, whose packets are then written together.
    fn execute(&mut self, first: Option<Command>) -> Result<(), Hangup> {
        let mut next = Some(first.unwrap_or(Command::Vanish));
        while let Some(command) = next {
            match command {
                Command::Request(packet, responder) => self.exchanges.request(*packet, responder),
                Command::Settle(id, settle) => self.exchanges.settle(id, settle),
                Command::Vanish => return Err(Hangup::Client),
            }
            next = self.commands.try_recv().ok();
        }
        Ok(())
    }

    /// Handles a packet, and returns whether it answers a request.
    fn handle(&mut self, packet: Packet) -> Result<bool, Hangup> {
        match packet {
            Packet::Publish(publish) => {
                if let Some(message) = self.exchanges.on_publish(publish) {
                    let _ = self.received.send(message);
                }
            }
            Packet::Pubrel(release) => self.exchanges.on_release(release.pid),
            Packet::Pingresp => {}
            Packet::Disconnect(disconnect) => {
                self.ending = packets::failure(disconnect.reason_code as u8);
                return Err(Hangup::Server);
            }
            answer => return self.exchanges.on_answer(&answer).map(|()| true).map_err(Hangup::Malformed),
        }
        Ok(false)
    }
}
