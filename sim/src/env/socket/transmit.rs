//! Carries packets between sockets: latency, bandwidth, link faults and retransmission.
//!
//! The timers are Linux's. Congestion control is not modelled, except that a sender without acknowledgements stops.

use std::cmp::Reverse;
use std::io;
use std::time::Duration;

use rand::RngExt as _;

use super::connection::{Connection, End, OPENER, Packet, Segment, State};
use super::{SocketId, Sockets};
use crate::plan::{FilterAction, Selector};

/// The first retransmission timeout of a handshake packet. It doubles with each loss.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(1);
/// A connect fails after this many retransmissions, which take 127 s.
const HANDSHAKE_RETRIES: u32 = 6;
/// The first retransmission timeout of other packets, in addition to the round trip. It doubles with each loss.
const RETRANSMISSION_TIMEOUT: Duration = Duration::from_millis(200);
/// The longest time between two retransmissions.
const RETRANSMISSION_TIMEOUT_MAX: Duration = Duration::from_secs(120);
/// How many bytes a sender transmits without an acknowledgement: ten full packets.
const CONGESTION_WINDOW_BYTES: usize = 14_600;
/// The probability that a random loss resets an established connection, as an overloaded middlebox might.
const RESET_PER_LOSS: f64 = 0.02;
/// How often a held packet is tried.
const HOLD_INTERVAL: Duration = Duration::from_millis(1);
/// Latency above the minimum is exponentially distributed, with this fraction of the range as its mean.
const MEAN_LATENCY_FRACTION: f64 = 0.2;

/// What the network does with a packet.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum PacketAction {
    Deliver,
    Hold,
    Drop,
    Reject,
}

impl Sockets {
    /// Delivers the packets that are due by `now`.
    pub(crate) fn advance(&mut self, now: Duration) {
        self.now = now;
        while let Some(&Reverse((due, sender))) = self.timers.peek()
            && due <= now
        {
            self.timers.pop();
            let Some(connection) = self.connections.get_mut(&sender.connection) else { continue };
            if connection.pipes[sender.side].due.take_if(|current| *current == due).is_some() {
                self.transmit(sender);
            }
        }
    }

    /// Queues `packet` behind everything that `sender` has sent.
    pub(super) fn send(&mut self, sender: SocketId, packet: Packet) {
        let Some(connection) = self.connections.get_mut(&sender.connection) else { return };
        let (from, to) = hosts_of(connection, sender.side);
        let (min, max) = self.links.get(&(from, to)).and_then(|link| link.delay).unwrap_or(self.latency);
        let fraction = (-(1.0 - self.rng.random::<f64>()).ln() * MEAN_LATENCY_FRACTION).min(1.0);
        let latency_ms = if from == to { 0 } else { min.0 + ((max.0 - min.0) as f64 * fraction) as u64 };
        let pipe = &mut connection.pipes[sender.side];
        let transfer_ns = (packet.payload_bytes() as u64).saturating_mul(1_000_000_000) / connection.bandwidth;
        let departs = pipe.busy_until.max(self.now);
        pipe.busy_until = departs + Duration::from_nanos(transfer_ns);
        let arrives = pipe.busy_until + Duration::from_millis(latency_ms);
        pipe.segments.push_back(Segment { packet, departs, arrives });
        if pipe.due.is_none() {
            self.schedule(sender, arrives);
        }
    }

    /// Fails both sockets of a connection at once.
    pub(super) fn reset_both_ends(&mut self, socket: SocketId) {
        for socket in [socket, socket.peer()] {
            self.trace(socket, "net.cut");
            self.on_reset(socket);
        }
    }

    fn schedule(&mut self, sender: SocketId, due: Duration) {
        if let Some(connection) = self.connections.get_mut(&sender.connection) {
            connection.pipes[sender.side].due = Some(due);
            self.timers.push(Reverse((due, sender)));
        }
    }

    /// Delivers the segments of `sender` that are due, up to the first that does not get through.
    fn transmit(&mut self, sender: SocketId) {
        // Segments that are due together share one draw, because TCP recovers several losses in one round trip.
        let mut may_be_lost = true;
        while let Some(connection) = self.connections.get(&sender.connection)
            && let Some(Segment { packet, arrives, .. }) = connection.pipes[sender.side].segments.front()
        {
            if *arrives > self.now {
                return self.schedule(sender, *arrives);
            }
            let bytes = packet.payload_bytes();
            let is_syn = matches!(packet, Packet::Syn);
            let is_acked = self.action_for(connection, sender.peer().side, 0, false) == PacketAction::Deliver;
            let unacked_bytes = if is_acked { 0 } else { connection.pipes[sender.side].unacked_bytes + bytes };
            match self.action_for(connection, sender.side, bytes, is_syn) {
                PacketAction::Hold => return self.schedule(sender, self.now + HOLD_INTERVAL),
                PacketAction::Reject => return self.reset_both_ends(sender),
                PacketAction::Drop => return self.on_loss(sender),
                PacketAction::Deliver if unacked_bytes > CONGESTION_WINDOW_BYTES => return self.on_loss(sender),
                PacketAction::Deliver => {}
            }
            let loss = self.links.get(&hosts_of(connection, sender.side)).map_or(0.0, |link| link.loss);
            if std::mem::take(&mut may_be_lost) && loss > 0.0 && self.rng.random_bool(loss) {
                let is_reset = bytes > 0 && self.rng.random_bool(RESET_PER_LOSS);
                return if is_reset { self.reset_both_ends(sender) } else { self.on_loss(sender) };
            }
            let Some(connection) = self.connections.get_mut(&sender.connection) else { return };
            if connection.bandwidth < u64::MAX {
                self.effects.wake.extend(connection.ends[sender.side].writer.take());
            }
            let pipe = &mut connection.pipes[sender.side];
            pipe.losses = 0;
            pipe.unacked_bytes = unacked_bytes;
            if let Some(segment) = pipe.segments.pop_front() {
                self.receive(sender.peer(), segment.packet);
            }
        }
    }

    /// What the faults do to a packet with `bytes` of payload that the end `side` sends.
    fn action_for(&self, connection: &Connection, side: usize, bytes: usize, is_syn: bool) -> PacketAction {
        let (from, to) = hosts_of(connection, side);
        if self.hosts[to].is_powered_off || self.now < connection.black_holed_until {
            return PacketAction::Drop;
        }
        let Some(link) = self.links.get(&(from, to)) else { return PacketAction::Deliver };
        if link.is_cut || link.mtu.is_some_and(|mtu| bytes > mtu) {
            return PacketAction::Drop;
        }
        let selects = |selector: Selector| connection.usage.matches(selector) || (selector == Selector::New && is_syn);
        match link.filters.iter().find(|(_, selector)| side == OPENER && selects(*selector)) {
            Some((FilterAction::Drop, _)) => PacketAction::Drop,
            Some((FilterAction::Reject, _)) => PacketAction::Reject,
            None if link.is_held => PacketAction::Hold,
            None => PacketAction::Deliver,
        }
    }

    /// Schedules the retransmission of the first segment of `sender`.
    fn on_loss(&mut self, sender: SocketId) {
        self.trace(sender, "net.lost");
        let Some(connection) = self.connections.get_mut(&sender.connection) else { return };
        let is_handshake = connection.ends[OPENER].state == State::Connecting;
        let pipe = &mut connection.pipes[sender.side];
        if pipe.is_abandoned {
            return pipe.clear();
        }
        if is_handshake && pipe.losses > HANDSHAKE_RETRIES {
            connection.pipes = Default::default();
            self.set_state(SocketId { side: OPENER, ..sender }, State::Failed(io::ErrorKind::TimedOut));
            return self.set_state(SocketId { side: OPENER, ..sender }.peer(), State::Closed);
        }
        let round_trip = Duration::from(self.latency.0) * 2;
        let first = if is_handshake { HANDSHAKE_TIMEOUT } else { RETRANSMISSION_TIMEOUT + round_trip };
        let timeout = first.saturating_mul(2u32.saturating_pow(pipe.losses)).min(RETRANSMISSION_TIMEOUT_MAX);
        pipe.losses += 1;
        self.schedule(sender, self.now + timeout);
    }

    /// Handles a packet that has reached the host of `socket`.
    fn receive(&mut self, socket: SocketId, packet: Packet) {
        let Some(connection) = self.connections.get(&socket.connection) else { return };
        let End { host, state, .. } = &connection.ends[socket.side];
        let port = connection.port;
        let host = *host;
        let state = *state;
        match (packet, state) {
            (Packet::Reset, _) => self.on_reset(socket),
            (Packet::Syn, State::Connecting) if self.listener_at(host, port).is_some() => {
                self.send(socket, Packet::SynAck);
            }
            (Packet::SynAck, State::Connecting) => {
                self.set_state(socket, State::Open);
                self.send(socket, Packet::Ack);
            }
            (Packet::Ack, State::Connecting) if let Some(id) = self.listener_at(host, port) => {
                self.set_state(socket, State::Open);
                if let Some(listener) = self.listeners.get_mut(&id) {
                    listener.backlog.push_back(socket);
                    self.effects.wake.extend(listener.waker.take());
                }
            }
            (Packet::Data(bytes), State::Open) => self.deliver(socket, |end| end.received.push_back(bytes)),
            (Packet::Fin, State::Open) => self.deliver(socket, |end| end.has_received_fin = true),
            (Packet::Fin, _) => {}
            // The host has no socket for this packet.
            _ => self.reply_with_reset(socket),
        }
    }

    fn deliver(&mut self, socket: SocketId, change: impl FnOnce(&mut End)) {
        let Some(end) = self.end(socket) else { return };
        change(end);
        let reader = end.reader.take();
        self.effects.wake.extend(reader);
    }

    fn reply_with_reset(&mut self, socket: SocketId) {
        let Some(connection) = self.connections.get_mut(&socket.connection) else { return };
        let state = connection.ends[socket.side].state;
        let pipe = &mut connection.pipes[socket.side];
        if !pipe.segments.back().is_some_and(|last| matches!(last.packet, Packet::Reset)) {
            pipe.discard_unsent(self.now);
            pipe.is_abandoned = false;
            self.send(socket, Packet::Reset);
        }
        if state == State::Connecting {
            self.set_state(socket, State::Closed);
        }
    }

    fn on_reset(&mut self, socket: SocketId) {
        let Some(connection) = self.connections.get_mut(&socket.connection) else { return };
        connection.pipes[socket.side].clear();
        let state = match connection.ends[socket.side].state {
            State::Connecting if socket.side == OPENER => State::Failed(io::ErrorKind::ConnectionRefused),
            State::Connecting => State::Closed,
            State::Open => State::Failed(io::ErrorKind::ConnectionReset),
            State::Failed(_) | State::Closed => return,
        };
        self.set_state(socket, state);
    }

    fn trace(&mut self, socket: SocketId, kind: &'static str) {
        if let Some(connection) = self.connections.get(&socket.connection) {
            let host = self.hosts[connection.ends[socket.side].host].name.clone();
            self.effects.events.push((host, kind, connection.label.clone()));
        }
    }
}

/// The sending and the receiving host of the packets from the end `side`.
fn hosts_of(connection: &Connection, side: usize) -> (usize, usize) {
    (connection.ends[side].host, connection.ends[1 - side].host)
}
