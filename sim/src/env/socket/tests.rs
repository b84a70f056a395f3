//! Compares the model with what a program sees of Linux's TCP.

use std::io::ErrorKind;

use bytes::BytesMut;
use restante_proto::wire::frame;
use restante_proto::wire::peer::{self, Hello, Purpose};
use restante_proto::{Name, PEER_MAGIC};

use super::*;

const A: usize = 0;
const B: usize = 1;

/// The hosts `a` and `b`, 10 ms apart. Both listen on port 1.
struct Pair {
    sockets: Sockets,
    listeners: [ListenerId; 2],
}

impl Pair {
    fn new(settings: &str) -> Self {
        let mut sockets = Sockets::new(&format!("latency 10ms..10ms\n{settings}").parse().unwrap());
        ["a", "b"].into_iter().for_each(|name| sockets.add_host(name));
        let listeners = [A, B].map(|host| sockets.listen(host, 1).unwrap().0);
        Self { sockets, listeners }
    }

    fn wait(&mut self, millis: u64) {
        (0..millis).for_each(|_| self.sockets.advance(self.sockets.now + Duration::from_millis(1)));
    }

    fn fault(&mut self, from: usize, link: NetworkLink) {
        self.sockets.set_links([((from, 1 - from), link)].into());
    }

    fn filter(&mut self, action: FilterAction, selector: Selector) {
        self.fault(A, NetworkLink { filters: vec![(action, selector)], ..NetworkLink::default() });
    }

    fn heal(&mut self) {
        self.sockets.set_links(Links::new());
    }

    /// Connects to the other host, and returns the result after `millis`.
    fn dial(&mut self, from: usize, millis: u64) -> (SocketId, Poll<Result<(), ErrorKind>>) {
        let (socket, _) = self.sockets.connect(from, ["b", "a"][from], 1).unwrap();
        self.wait(millis);
        (socket, self.connected(socket))
    }

    fn connected(&mut self, socket: SocketId) -> Poll<Result<(), ErrorKind>> {
        self.sockets.poll_connected(socket, Waker::noop()).map_err(|error| error.kind())
    }

    /// Opens a connection, and returns the opener's socket and the acceptor's.
    fn open(&mut self, from: usize) -> (SocketId, SocketId) {
        let (opener, connected) = self.dial(from, 30);
        assert_eq!(connected, Poll::Ready(Ok(())));
        let accepted = self.sockets.poll_accept(self.listeners[1 - from], Waker::noop());
        let Poll::Ready((acceptor, _)) = accepted else { panic!("nothing to accept") };
        (opener, acceptor)
    }

    fn write(&mut self, socket: SocketId, bytes: usize) -> Poll<Result<usize, ErrorKind>> {
        self.sockets.poll_write(socket, Waker::noop(), &vec![0; bytes]).map_err(|error| error.kind())
    }

    fn read(&mut self, socket: SocketId) -> Poll<Result<usize, ErrorKind>> {
        let mut bytes = vec![0; 1 << 16];
        let mut buffer = ReadBuf::new(&mut bytes);
        let polled = self.sockets.poll_read(socket, Waker::noop(), &mut buffer);
        polled.map_ok(|()| buffer.filled().len()).map_err(|error| error.kind())
    }

    /// Whether a write of `bytes` is read at the other end one latency later.
    fn carries(&mut self, socket: SocketId, bytes: usize) -> bool {
        let _ = self.write(socket, bytes);
        self.wait(10);
        self.read(socket.peer()) == Poll::Ready(Ok(bytes))
    }

    fn open_for(&mut self, purpose: Purpose) -> SocketId {
        let (opener, acceptor) = self.open(A);
        let name = Name::new("a").unwrap();
        let hello = Hello {
            versions: restante_proto::PEER_VERSIONS,
            shard: 0,
            purpose,
            cluster: None,
            name,
            from: None,
            to: None,
        };
        let mut bytes = BytesMut::from(&PEER_MAGIC[..]);
        frame::put(&mut bytes, peer::HELLO, &hello, &[]);
        assert!(self.sockets.poll_write(opener, Waker::noop(), &bytes).is_ready());
        self.wait(10);
        assert!(self.read(acceptor).is_ready());
        opener
    }
}

fn cut() -> NetworkLink {
    NetworkLink { is_cut: true, ..NetworkLink::default() }
}

#[test]
fn connect_across_a_partition_is_silent_and_retried() {
    for from in [A, B] {
        let mut pair = Pair::new("");
        pair.fault(from, cut());
        let (socket, connected) = pair.dial(A, 2000);
        assert_eq!(connected, Poll::Pending);
        pair.heal();
        pair.wait(1100);
        assert_eq!(pair.connected(socket), Poll::Ready(Ok(())));
    }
}

#[test]
fn connect_times_out_after_two_minutes() {
    let mut pair = Pair::new("");
    pair.fault(A, cut());
    assert_eq!(pair.dial(A, 128_000).1, Poll::Ready(Err(ErrorKind::TimedOut)));
}

#[test]
fn killed_process_closes_its_connections_and_refuses_new_ones() {
    let mut pair = Pair::new("");
    let (idle, _) = pair.open(A);
    let (busy, _) = pair.open(A);
    let _ = pair.write(busy, 5);
    pair.wait(10);
    pair.sockets.end_process(B);
    assert_eq!(pair.dial(A, 20).1, Poll::Ready(Err(ErrorKind::ConnectionRefused)));
    assert_eq!(pair.read(idle), Poll::Ready(Ok(0)));
    assert_eq!(pair.read(busy), Poll::Ready(Err(ErrorKind::ConnectionReset)), "it left bytes unread");
}

#[test]
fn socket_is_abandoned_until_the_server_closes_it() {
    let mut pair = Pair::new("");
    pair.sockets.hosts[A].name = "client1".into();
    let (client, server) = pair.open(A);
    assert!(!pair.sockets.has_abandoned());

    pair.sockets.close(client);
    pair.wait(20);
    assert_eq!(pair.read(server), Poll::Ready(Ok(0)));
    assert!(pair.sockets.has_abandoned() && !pair.sockets.has_half_open());

    pair.sockets.close(server);
    assert!(!pair.sockets.has_abandoned());
}

#[test]
fn host_without_power_is_silent_and_resets_old_connections_later() {
    let mut pair = Pair::new("");
    let (opener, _) = pair.open(A);
    pair.sockets.power_off(B);
    let _ = pair.write(opener, 5);
    assert_eq!((pair.dial(A, 1000).1, pair.read(opener)), (Poll::Pending, Poll::Pending));
    pair.sockets.power_on(B);
    pair.wait(1000);
    assert_eq!(pair.read(opener), Poll::Ready(Err(ErrorKind::ConnectionReset)));
}

#[test]
fn blocked_writer_learns_that_its_peer_lost_power() {
    let mut pair = Pair::new("socket-buffer 4096");
    let (opener, _) = pair.open(A);
    assert_eq!((pair.write(opener, 5000), pair.write(opener, 1)), (Poll::Ready(Ok(4096)), Poll::Pending));
    pair.wait(20);
    pair.sockets.power_off(B);
    pair.wait(1000);
    pair.sockets.power_on(B);
    pair.wait(1000);
    assert_eq!(pair.write(opener, 1), Poll::Ready(Err(ErrorKind::ConnectionReset)));
}

#[test]
fn data_is_retransmitted_with_backoff_even_after_close() {
    let mut pair = Pair::new("");
    let (opener, acceptor) = pair.open(A);
    pair.fault(A, cut());
    let _ = pair.write(opener, 5);
    pair.sockets.close(opener);
    pair.wait(1000);
    pair.heal();
    pair.wait(500);
    assert_eq!(pair.read(acceptor), Poll::Pending, "the third retransmission is due after 1.55 s");
    pair.wait(100);
    assert_eq!((pair.read(acceptor), pair.read(acceptor)), (Poll::Ready(Ok(5)), Poll::Ready(Ok(0))));
    pair.sockets.close(acceptor);
    assert!(pair.sockets.connections.is_empty());
}

#[test]
fn sender_without_acknowledgements_stops() {
    let mut pair = Pair::new("");
    let (opener, _) = pair.open(A);
    pair.fault(B, cut());
    assert!(pair.carries(opener, 10_000));
    assert!(!pair.carries(opener, 10_000));
}

#[test]
fn loss_delays_data_independently_of_latency() {
    for delay_ms in [1, 100] {
        let mut pair = Pair::new("");
        let mut delayed = 0;
        for _ in 0..200 {
            pair.heal();
            let (opener, acceptor) = pair.open(A);
            pair.fault(
                A,
                NetworkLink { loss: 0.25, delay: Some((Millis(delay_ms), Millis(delay_ms))), ..NetworkLink::default() },
            );
            let _ = pair.write(opener, 5);
            pair.wait(delay_ms);
            if pair.read(acceptor).is_pending() {
                delayed += 1;
                pair.heal();
                pair.wait(220);
                assert_eq!(pair.read(acceptor), Poll::Ready(Ok(5)));
            }
        }
        assert!((30..70).contains(&delayed), "{delayed} of 200 writes were delayed");
    }
}

#[test]
fn socket_buffer_counts_unread_bytes() {
    let mut pair = Pair::new("socket-buffer 10");
    let (opener, acceptor) = pair.open(A);
    assert_eq!(
        [7, 7, 7].map(|bytes| pair.write(opener, bytes)),
        [Poll::Ready(Ok(7)), Poll::Ready(Ok(3)), Poll::Pending]
    );
    assert_eq!(pair.write(acceptor, 20), Poll::Ready(Ok(10)), "directions are independent");
    pair.wait(10);
    assert_eq!((pair.write(opener, 1), pair.read(acceptor)), (Poll::Pending, Poll::Ready(Ok(10))));
    assert_eq!(pair.write(opener, 20), Poll::Ready(Ok(10)));
}

#[test]
fn limited_bandwidth_delivers_gradually() {
    let mut pair = Pair::new("peer-bandwidth 1000");
    let (opener, acceptor) = pair.open(A);
    let _ = pair.write(opener, 1000);
    pair.wait(210);
    assert_eq!(pair.read(acceptor), Poll::Ready(Ok(200)));
    pair.wait(800);
    assert_eq!(pair.read(acceptor), Poll::Ready(Ok(800)));
}

#[test]
fn slow_link_takes_more_only_as_it_sends() {
    let mut pair = Pair::new("peer-bandwidth 100000");
    let (opener, _) = pair.open(A);
    let mut fill = |millis| {
        pair.wait(millis);
        let accepted = |poll| if let Poll::Ready(Ok(bytes)) = poll { Some(bytes) } else { None };
        std::iter::from_fn(|| accepted(pair.write(opener, 1 << 20))).sum::<usize>()
    };
    assert_eq!(fill(0) / 10_000, restante_runtime::UNSENT_BYTES_MAX / 10_000);
    assert!((48_000..=52_000).contains(&fill(500)));
}

#[test]
fn closed_port_stalls_inbound_connections_only() {
    let mut pair = Pair::new("");
    let (inbound, _) = pair.open(A);
    let (outbound, reply) = pair.open(B);
    pair.filter(FilterAction::Drop, Selector::All);
    assert!(!pair.carries(inbound, 5) && pair.dial(A, 100).1.is_pending());
    assert!(pair.carries(outbound, 50_000) && pair.carries(reply, 50_000));
    pair.open(B);
}

#[test]
fn new_connections_fail_while_old_ones_live() {
    let refused = Poll::Ready(Err(ErrorKind::ConnectionRefused));
    for (action, expected) in [(FilterAction::Drop, Poll::Pending), (FilterAction::Reject, refused)] {
        let mut pair = Pair::new("");
        let (old, _) = pair.open(A);
        pair.filter(action, Selector::New);
        assert_eq!(pair.dial(A, 100).1, expected);
        assert!(pair.carries(old, 5));
    }
}

#[test]
fn filters_select_connections_by_purpose() {
    for (selector, expected) in [
        (Selector::Raft, [false, false, true, true]),
        (Selector::Replication, [true, false, true, true]),
        (Selector::Snapshots, [true, true, false, true]),
        (Selector::Forwarding, [true, true, true, false]),
    ] {
        let mut pair = Pair::new("");
        let sockets = [Purpose::Raft, Purpose::Raft, Purpose::Snapshot, Purpose::Forward].map(|to| pair.open_for(to));
        assert!(pair.carries(sockets[1], 500));
        pair.filter(FilterAction::Drop, selector);
        assert_eq!(sockets.map(|socket| pair.carries(socket, 50)), expected, "{selector:?}");
    }
}

#[test]
fn one_connection_is_black_holed_or_reset() {
    for action in [FilterAction::Drop, FilterAction::Reject] {
        let mut pair = Pair::new("");
        let sockets = [(); 3].map(|()| pair.open(A).0);
        pair.sockets.filter_one(action, (&[A], &[B]), Duration::MAX, &mut seeded_rng(0, ""));
        let broken: Vec<_> = sockets.into_iter().filter(|socket| !pair.carries(*socket, 5)).collect();
        assert_eq!(broken.len(), 1);
        assert_eq!(pair.read(broken[0]).is_pending(), action == FilterAction::Drop);
    }
}

#[test]
fn large_write_stalls_a_connection_with_an_mtu_black_hole() {
    let mut pair = Pair::new("");
    pair.fault(A, NetworkLink { mtu: Some(1400), ..NetworkLink::default() });
    let (opener, _) = pair.open(A);
    assert_eq!([1400, 1401, 5].map(|bytes| pair.carries(opener, bytes)), [true, false, false]);
}
