//! A model of TCP between the hosts of a run: the socket calls here, and the packets in [`transmit`].
//!
//! turmoil's own sockets are not used, because they are kinder than real ones: they refuse a connect across a
//! partition, never retransmit, and close the connections of a host that lost power.
//!
//! The model does no I/O and sets no timers. The runner calls [`Sockets::advance`] before each step.

mod connection;
mod link;
mod purpose;
#[cfg(test)]
mod tests;
mod transmit;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap, VecDeque};
use std::io;
use std::sync::Arc;
use std::task::{Poll, Waker};
use std::time::Duration;

use bytes::{Buf as _, Bytes};
use rand::seq::IndexedRandom as _;
use restante_runtime::UNSENT_BYTES_MAX;
use tokio::io::ReadBuf;

use self::connection::{ACCEPTOR, Connection, End, OPENER, Packet, State};
pub(crate) use self::link::{Links, NetworkLink};
use self::purpose::Usage;
use crate::plan::{FilterAction, Millis, Plan, Selector};
use crate::rng::{SeededRng, seeded_rng};

/// The first port that a host assigns by itself.
const EPHEMERAL_PORT_MIN: u16 = 49_152;
/// A bandwidth-limited connection delivers a large write in this many segments per second.
const SEGMENTS_PER_SECOND: u64 = 50;

/// Identifies one end of a connection.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct SocketId {
    connection: u64,
    side: usize,
}

impl SocketId {
    fn peer(self) -> Self {
        Self { side: 1 - self.side, ..self }
    }
}

/// Identifies a listening socket.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct ListenerId(u64);

/// What the caller must do after a call, once it no longer borrows the [`Sockets`]. Waking or dropping a waker can run
/// a destructor that closes a socket.
#[derive(Debug, Default)]
pub(crate) struct Effects {
    pub(crate) wake: Vec<Waker>,
    /// Wakers that were replaced, and only need to be dropped.
    replaced: Vec<Waker>,
    /// Trace events, as the host, the kind and the connection's label.
    pub(crate) events: Vec<(Arc<str>, &'static str, Arc<str>)>,
}

impl Effects {
    fn register(&mut self, slot: &mut Option<Waker>, waker: &Waker) {
        if !slot.as_ref().is_some_and(|known| known.will_wake(waker)) {
            self.replaced.extend(slot.replace(waker.clone()));
        }
    }
}

#[derive(Debug)]
struct Host {
    name: Arc<str>,
    is_powered_off: bool,
    next_port: u16,
}

#[derive(Debug)]
struct Listener {
    host: usize,
    port: u16,
    /// Established connections that the process has not accepted yet.
    backlog: VecDeque<SocketId>,
    waker: Option<Waker>,
}

/// All sockets of a run, and the packets between them. Hosts are numbered in the order of [`Self::add_host`].
#[derive(Debug)]
pub(crate) struct Sockets {
    /// The start of the current step.
    now: Duration,
    rng: SeededRng,
    latency: (Millis, Millis),
    /// Socket buffer size per direction.
    buffer_bytes: usize,
    /// Bytes per second on server-to-server and on client connections, in that order.
    bandwidths: [u64; 2],
    hosts: Vec<Host>,
    links: Links,
    listeners: BTreeMap<ListenerId, Listener>,
    connections: BTreeMap<u64, Connection>,
    /// When each sender's first segment is due. An entry is stale unless the pipe's `due` agrees.
    timers: BinaryHeap<Reverse<(Duration, SocketId)>>,
    next_id: u64,
    effects: Effects,
}

impl Sockets {
    pub(crate) fn new(plan: &Plan) -> Self {
        Self {
            now: Duration::ZERO,
            rng: seeded_rng(plan.seed, "packets"),
            latency: (*plan.latency.start(), *plan.latency.end()),
            buffer_bytes: usize::try_from(plan.mix.socket_buffer).unwrap_or(usize::MAX),
            bandwidths: [plan.mix.peer_bandwidth, plan.mix.client_bandwidth],
            hosts: Vec::new(),
            links: Links::new(),
            listeners: BTreeMap::new(),
            connections: BTreeMap::new(),
            timers: BinaryHeap::new(),
            next_id: 0,
            effects: Effects::default(),
        }
    }

    pub(crate) fn add_host(&mut self, name: &str) {
        self.hosts.push(Host { name: name.into(), is_powered_off: false, next_port: EPHEMERAL_PORT_MIN });
    }

    pub(crate) fn take_effects(&mut self) -> Effects {
        std::mem::take(&mut self.effects)
    }

    /// Listens on `port`, or on a free port if it is 0. Returns the actual port too.
    pub(crate) fn listen(&mut self, host: usize, port: u16) -> io::Result<(ListenerId, u16)> {
        let port = if port == 0 { self.ephemeral_port(host) } else { port };
        if self.listener_at(host, port).is_some() {
            return Err(io::ErrorKind::AddrInUse.into());
        }
        let id = ListenerId(self.new_id());
        self.listeners.insert(id, Listener { host, port, backlog: VecDeque::new(), waker: None });
        Ok((id, port))
    }

    /// Returns the next established connection and its label.
    pub(crate) fn poll_accept(&mut self, id: ListenerId, waker: &Waker) -> Poll<(SocketId, Arc<str>)> {
        let Some(listener) = self.listeners.get_mut(&id) else { return Poll::Pending };
        while let Some(socket) = listener.backlog.pop_front() {
            if let Some(connection) = self.connections.get_mut(&socket.connection) {
                connection.ends[ACCEPTOR].is_accepted = true;
                return Poll::Ready((socket, connection.label.clone()));
            }
        }
        self.effects.register(&mut listener.waker, waker);
        Poll::Pending
    }

    /// Stops listening, and resets the connections that were not accepted.
    pub(crate) fn close_listener(&mut self, id: ListenerId) {
        let Some(listener) = self.listeners.remove(&id) else { return };
        self.effects.replaced.extend(listener.waker);
        listener.backlog.into_iter().for_each(|socket| self.abort(socket));
    }

    /// Starts the handshake with `name:port`, and returns the new socket and the connection's label.
    pub(crate) fn connect(&mut self, host: usize, name: &str, port: u16) -> io::Result<(SocketId, Arc<str>)> {
        let target = self.hosts.iter().position(|host| *host.name == *name);
        let target = target.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "no such host"))?;
        let local_port = self.ephemeral_port(host);
        let label: Arc<str> = format!("{}:{local_port}>{name}:{port}", self.hosts[host].name).into();
        let is_client = [host, target].iter().any(|host| self.hosts[*host].name.starts_with("client"));
        let socket = SocketId { connection: self.new_id(), side: OPENER };
        let connection = Connection {
            label: label.clone(),
            port,
            ends: [host, target].map(|host| End { host, ..End::default() }),
            pipes: Default::default(),
            bandwidth: self.bandwidths[usize::from(is_client)],
            usage: Usage::Handshake(Vec::new()),
            black_holed_until: Duration::ZERO,
        };
        self.connections.insert(socket.connection, connection);
        self.send(socket, Packet::Syn);
        Ok((socket, label))
    }

    /// Waits for the handshake that [`Self::connect`] started.
    pub(crate) fn poll_connected(&mut self, socket: SocketId, waker: &Waker) -> Poll<io::Result<()>> {
        let Some(connection) = self.connections.get_mut(&socket.connection) else { return Poll::Pending };
        let end = &mut connection.ends[socket.side];
        match end.state {
            State::Open => Poll::Ready(Ok(())),
            State::Failed(kind) => Poll::Ready(Err(kind.into())),
            State::Connecting | State::Closed => {
                self.effects.register(&mut end.reader, waker);
                Poll::Pending
            }
        }
    }

    /// Reads the bytes that have arrived. As on Linux, they can be read even after a reset.
    ///
    /// A closed socket belongs to a process that has ended, so calls on it never complete.
    pub(crate) fn poll_read(
        &mut self,
        socket: SocketId,
        waker: &Waker,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Some(connection) = self.connections.get_mut(&socket.connection) else { return Poll::Pending };
        let end = &mut connection.ends[socket.side];
        if end.received.is_empty() {
            return match end.state {
                State::Closed => Poll::Pending,
                _ if end.has_received_fin => Poll::Ready(Ok(())),
                State::Failed(kind) => Poll::Ready(Err(kind.into())),
                State::Connecting | State::Open => {
                    self.effects.register(&mut end.reader, waker);
                    Poll::Pending
                }
            };
        }
        let peer = socket.peer().side;
        while buffer.remaining() > 0
            && let Some(bytes) = end.received.front_mut()
        {
            let count = bytes.len().min(buffer.remaining());
            buffer.put_slice(&bytes[..count]);
            bytes.advance(count);
            connection.pipes[peer].buffered_bytes -= count;
            if bytes.is_empty() {
                end.received.pop_front();
            }
        }
        self.effects.wake.extend(connection.ends[peer].writer.take());
        Poll::Ready(Ok(()))
    }

    /// Writes as many bytes as fit into the socket buffer, which holds everything that the peer has not read. If
    /// the bandwidth is limited, at most [`UNSENT_BYTES_MAX`] of them wait for it, as with `TCP_NOTSENT_LOWAT`.
    pub(crate) fn poll_write(&mut self, socket: SocketId, waker: &Waker, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let Some(connection) = self.connections.get_mut(&socket.connection) else { return Poll::Pending };
        let end = &mut connection.ends[socket.side];
        let pipe = &mut connection.pipes[socket.side];
        match end.state {
            State::Connecting | State::Closed => return Poll::Pending,
            State::Failed(kind) => return Poll::Ready(Err(kind.into())),
            State::Open if end.has_sent_fin => return Poll::Ready(Err(io::ErrorKind::BrokenPipe.into())),
            State::Open => {}
        }
        let mut free = self.buffer_bytes - pipe.buffered_bytes;
        if connection.bandwidth < u64::MAX {
            free = free.min(UNSENT_BYTES_MAX.saturating_sub(pipe.unsent_bytes(self.now)));
        }
        if free == 0 {
            self.effects.register(&mut end.writer, waker);
            return Poll::Pending;
        }
        let bytes = &bytes[..bytes.len().min(free)];
        pipe.buffered_bytes += bytes.len();
        if socket.side == OPENER {
            connection.usage.observe(bytes);
        }
        let segment_bytes = usize::try_from(connection.bandwidth / SEGMENTS_PER_SECOND).unwrap_or(usize::MAX);
        for segment in bytes.chunks(segment_bytes.max(1)) {
            self.send(socket, Packet::Data(Bytes::copy_from_slice(segment)));
        }
        Poll::Ready(Ok(bytes.len()))
    }

    /// Ends the direction in which `socket` writes.
    pub(crate) fn shutdown(&mut self, socket: SocketId) {
        let Some(end) = self.end(socket) else { return };
        if end.state == State::Open && !std::mem::replace(&mut end.has_sent_fin, true) {
            self.send(socket, Packet::Fin);
        }
    }

    /// Closes `socket`. What it wrote is still delivered, unless it leaves bytes unread: that resets the connection.
    pub(crate) fn close(&mut self, socket: SocketId) {
        let Some(end) = self.end(socket) else { return };
        match end.state {
            State::Open if !end.received.is_empty() => self.abort(socket),
            State::Connecting if socket.side == OPENER => {
                self.set_state(socket, State::Closed);
                self.connections.remove(&socket.connection);
            }
            _ => {
                self.shutdown(socket);
                self.set_state(socket, State::Closed);
            }
        }
    }

    /// Whether `socket` receives a snapshot.
    pub(crate) fn receives_snapshot(&self, socket: SocketId) -> bool {
        let is_snapshot = |connection: &Connection| connection.usage.matches(Selector::Snapshots);
        socket.side == ACCEPTOR && self.connections.get(&socket.connection).is_some_and(is_snapshot)
    }

    /// Counts the connections that the process on `host` has accepted and not closed.
    pub(crate) fn accepted_connections(&self, host: usize) -> usize {
        let ends = self.connections.values().map(|connection| &connection.ends[ACCEPTOR]);
        ends.filter(|end| end.host == host && end.is_accepted && end.state != State::Closed).count()
    }

    /// Closes all sockets of `host`, as its kernel does when the process ends. Further connects are refused.
    pub(crate) fn end_process(&mut self, host: usize) {
        self.listeners_of(host).into_iter().for_each(|listener| self.close_listener(listener));
        self.sockets_of(host).into_iter().for_each(|socket| self.close(socket));
    }

    /// Makes `host` forget its sockets without telling the peers. It answers nothing until [`Self::power_on`].
    pub(crate) fn power_off(&mut self, host: usize) {
        self.hosts[host].is_powered_off = true;
        for socket in self.sockets_of(host) {
            if let Some(connection) = self.connections.get_mut(&socket.connection) {
                let pipe = &mut connection.pipes[socket.side];
                pipe.discard_unsent(self.now);
                pipe.is_abandoned = true;
                // A peer whose buffer is full writes nothing that could draw a reset, so its kernel probes the window.
                if connection.pipes[socket.peer().side].buffered_bytes == self.buffer_bytes {
                    self.send(socket.peer(), Packet::WindowProbe);
                }
            }
            self.set_state(socket, State::Closed);
        }
        self.listeners_of(host).into_iter().for_each(|listener| self.close_listener(listener));
    }

    pub(crate) fn power_on(&mut self, host: usize) {
        self.hosts[host].is_powered_off = false;
    }

    /// Replaces the faults on all links. They also apply to the packets in flight.
    pub(crate) fn set_links(&mut self, links: Links) {
        self.links = links;
    }

    /// Resets every connection that `from` opened to `to`, at both ends.
    pub(crate) fn reset_connections(&mut self, from: usize, to: usize) {
        self.established(&[from], &[to]).into_iter().for_each(|socket| self.reset_both_ends(socket));
    }

    /// Whether a client's connection is open at one end only.
    pub(crate) fn has_half_open(&self) -> bool {
        self.half_open(false).next().is_some()
    }

    /// Whether a server still holds the socket of a client that is gone, whether or not it has noticed that.
    pub(crate) fn has_abandoned(&self) -> bool {
        self.connections.values().any(|Connection { label, ends, .. }| {
            let is_client_gone = matches!(ends[OPENER].state, State::Closed | State::Failed(_));
            let is_held = ends[ACCEPTOR].is_accepted && ends[ACCEPTOR].state != State::Closed;
            is_client_gone && is_held && label.starts_with("client")
        })
    }

    /// Resets the half-open sockets to which nothing is on its way, as TCP keepalive does in the end. With bridges, servers are clients too.
    pub(crate) fn probe_half_open(&mut self, has_bridges: bool) {
        let is_silent = |socket: &SocketId| {
            let pipe = &self.connections[&socket.connection].pipes[socket.peer().side];
            pipe.segments.is_empty() || pipe.is_abandoned
        };
        Vec::from_iter(self.half_open(has_bridges).filter(is_silent))
            .into_iter()
            .for_each(|socket| self.reset_both_ends(socket));
    }

    /// The open ends of the clients' connections that have not learned that their other end is gone.
    fn half_open(&self, includes_servers: bool) -> impl Iterator<Item = SocketId> {
        let of_clients = self
            .connections
            .iter()
            .filter(move |(_, connection)| includes_servers || connection.label.starts_with("client"));
        of_clients.flat_map(|(id, Connection { ends, .. })| {
            let is_half_open = |socket: &SocketId| {
                let end = &ends[socket.side];
                let is_peer_gone = matches!(ends[socket.peer().side].state, State::Closed | State::Failed(_));
                end.state == State::Open && !end.has_received_fin && is_peer_gone
            };
            [OPENER, ACCEPTOR].map(|side| SocketId { connection: *id, side }).into_iter().filter(is_half_open)
        })
    }

    /// Picks one connection from a host in `from` to one in `to`, and resets it or drops its packets until `until`.
    pub(crate) fn filter_one(
        &mut self,
        action: FilterAction,
        (from, to): (&[usize], &[usize]),
        until: Duration,
        rng: &mut SeededRng,
    ) {
        let Some(&socket) = self.established(from, to).choose(rng) else { return };
        match (action, self.connections.get_mut(&socket.connection)) {
            (FilterAction::Drop, Some(connection)) => connection.black_holed_until = until,
            _ => self.reset_both_ends(socket),
        }
    }

    /// The opening sockets of the established connections from the hosts in `from` to those in `to`.
    fn established(&self, from: &[usize], to: &[usize]) -> Vec<SocketId> {
        let is_wanted = |[opener, acceptor]: &[End; 2]| {
            let is_open = opener.state == State::Open || acceptor.state == State::Open;
            is_open && from.contains(&opener.host) && to.contains(&acceptor.host)
        };
        let wanted = self.connections.iter().filter(|(_, connection)| is_wanted(&connection.ends));
        wanted.map(|(id, _)| SocketId { connection: *id, side: OPENER }).collect()
    }

    /// The sockets of `host`, including closed ones that are still sending. A connect that has not reached `host` yet
    /// has no socket there.
    fn sockets_of(&self, host: usize) -> Vec<SocketId> {
        let mut sockets = Vec::new();
        for (id, Connection { ends, .. }) in &self.connections {
            for (side, end) in ends.iter().enumerate() {
                if end.host == host && (side == OPENER || end.state != State::Connecting) {
                    sockets.push(SocketId { connection: *id, side });
                }
            }
        }
        sockets
    }

    fn listeners_of(&self, host: usize) -> Vec<ListenerId> {
        self.listeners.iter().filter(|(_, listener)| listener.host == host).map(|(id, _)| *id).collect()
    }

    fn listener_at(&self, host: usize, port: u16) -> Option<ListenerId> {
        self.listeners.iter().find(|(_, listener)| (listener.host, listener.port) == (host, port)).map(|(id, _)| *id)
    }

    fn end(&mut self, socket: SocketId) -> Option<&mut End> {
        self.connections.get_mut(&socket.connection).map(|connection| &mut connection.ends[socket.side])
    }

    /// Changes a socket's state and wakes its tasks. A connection is forgotten once both of its sockets are closed.
    fn set_state(&mut self, socket: SocketId, state: State) {
        let Some(connection) = self.connections.get_mut(&socket.connection) else { return };
        let end = &mut connection.ends[socket.side];
        end.state = state;
        let wakers = [end.reader.take(), end.writer.take()].into_iter().flatten();
        if state == State::Closed {
            end.received.clear();
            self.effects.replaced.extend(wakers);
        } else {
            self.effects.wake.extend(wakers);
        }
        if connection.ends.iter().all(|end| end.state == State::Closed) {
            self.connections.remove(&socket.connection);
        }
    }

    /// Closes `socket` and sends a reset, unless the connection is already over.
    fn abort(&mut self, socket: SocketId) {
        let Some(connection) = self.connections.get_mut(&socket.connection) else { return };
        if connection.ends[socket.side].state == State::Open {
            connection.pipes[socket.side].discard_unsent(self.now);
            self.send(socket, Packet::Reset);
        }
        self.set_state(socket, State::Closed);
    }

    fn ephemeral_port(&mut self, host: usize) -> u16 {
        let next = &mut self.hosts[host].next_port;
        let port = *next;
        *next = port.checked_add(1).unwrap_or(EPHEMERAL_PORT_MIN);
        port
    }

    fn new_id(&mut self) -> u64 {
        self.next_id += 1;
        self.next_id
    }
}
