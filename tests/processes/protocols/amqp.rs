//! AMQP against real servers. Third-party clients and applications run in `tests/applications`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use restante_amqp::codec::{self, Decoded, Encoder, FRAME_BYTES_MAX, Frame};
use restante_amqp::protocol::basic::AMQPMethod as Basic;
use restante_amqp::protocol::{AMQPClass, basic, channel, confirm, connection, queue};

use crate::support::http::ask;
use crate::support::{Cluster, signal, wait_for};

/// A connection with channel 1 open.
pub(super) struct Client {
    socket: TcpStream,
    input: BytesMut,
    pub output: Encoder,
}

impl Client {
    /// Returns `None` if the server refuses the connection.
    pub fn connect(address: &str, heartbeat: u16) -> Option<Self> {
        use connection::AMQPMethod::{Open, OpenOk, StartOk, TuneOk};
        let socket = TcpStream::connect(address).ok()?;
        socket.set_read_timeout(Some(Duration::from_secs(60))).unwrap();
        let mut client = Self { socket, input: BytesMut::new(), output: Encoder::new(FRAME_BYTES_MAX) };
        client.output.bytes.extend_from_slice(codec::PROTOCOL_HEADER);
        client.next();
        let login =
            connection::StartOk { mechanism: "PLAIN".into(), response: "\0guest\0guest".into(), ..Default::default() };
        client.call(0, AMQPClass::Connection(StartOk(login)));
        let tune = connection::TuneOk { channel_max: 1, frame_max: FRAME_BYTES_MAX, heartbeat };
        client.output.method(0, AMQPClass::Connection(TuneOk(tune)));
        let reply = client.call(0, AMQPClass::Connection(Open(connection::Open { virtual_host: "/".into() })));
        let AMQPClass::Connection(OpenOk(_)) = reply else { return None };
        client.call(1, AMQPClass::Channel(channel::AMQPMethod::Open(channel::Open {})));
        Some(client)
    }

    pub fn flush(&mut self) {
        self.socket.write_all(&self.output.bytes.split()).unwrap();
    }

    /// Skips frames until `select` takes one.
    fn read<T>(&mut self, select: impl Fn(Frame<'_>) -> Option<T>) -> T {
        self.flush();
        loop {
            let Some(Decoded { frame, bytes, .. }) = codec::decode(&self.input, FRAME_BYTES_MAX).unwrap() else {
                let mut space = [0; 4096];
                let bytes = self.socket.read(&mut space).unwrap();
                assert!(bytes > 0, "the server has closed the socket");
                self.input.extend_from_slice(&space[..bytes]);
                continue;
            };
            let selected = select(frame);
            self.input.advance(bytes);
            if let Some(selected) = selected {
                return selected;
            }
        }
    }

    pub fn next(&mut self) -> AMQPClass {
        self.read(|frame| if let Frame::Method(method) = frame { Some(method) } else { None })
    }

    pub fn call(&mut self, channel: u16, method: AMQPClass) -> AMQPClass {
        self.output.method(channel, method);
        self.next()
    }

    fn publish(&mut self, numbers: std::ops::Range<u8>) {
        for number in numbers {
            let publish = basic::Publish { routing_key: "jobs".into(), ..Default::default() };
            self.output.method(1, AMQPClass::Basic(Basic::Publish(publish)));
            self.output.content(1, &[0, 0], &[number]);
        }
        self.flush();
    }

    pub fn consume(&mut self) {
        self.call(1, AMQPClass::Basic(Basic::Consume(basic::Consume { queue: "jobs".into(), ..Default::default() })));
    }

    fn expect(&mut self, numbers: std::ops::Range<u8>, redelivered: bool) {
        for number in numbers {
            let method = self.next();
            assert!(
                matches!(&method, AMQPClass::Basic(Basic::Deliver(it)) if it.redelivered == redelivered),
                "{method:?}"
            );
            assert_eq!(self.read(|frame| if let Frame::Body(body) = frame { Some(body[0]) } else { None }), number);
        }
    }
}

#[test]
fn connections_outlast_the_leader_and_lose_nothing_when_they_end() {
    let mut cluster = Cluster::start(3);
    let leader = cluster.wait_for_leader();
    let addresses = [1, 2].map(|step| cluster.address((leader + step) % 3));
    let connect = |index: usize, heartbeat| wait_for("a connection", || Client::connect(&addresses[index], heartbeat));
    let mut producer = connect(0, 0);
    let mut worker = connect(1, 0);
    let declare = queue::Declare { queue: "jobs".into(), ..Default::default() };
    producer.call(1, AMQPClass::Queue(queue::AMQPMethod::Declare(declare)));
    producer.call(1, AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select::default())));
    worker.consume();

    producer.publish(0..100);
    cluster.kill(leader);
    producer.publish(100..200);
    while !matches!(producer.next(), AMQPClass::Basic(Basic::Ack(basic::Ack { delivery_tag: 200, .. }))) {}
    worker.expect(0..200, false);

    // Both sockets close right after their last write.
    connect(0, 0).publish(200..210);
    worker.expect(200..210, false);
    worker.output.ack(1, 190, true);
    worker.flush();
    drop(worker);
    producer.consume();
    producer.expect(190..210, true);

    let closed = connect(1, 2).next();
    assert!(matches!(closed, AMQPClass::Connection(connection::AMQPMethod::Close(it)) if it.reply_code == 320));
}

#[test]
fn server_that_is_cut_off_releases_its_clients_when_it_stops_taking_new_ones() {
    let cluster = Cluster::start(3);
    let address = cluster.address(0);
    let mut clients = [(); 3].map(|()| wait_for("a connection", || Client::connect(&address, 0)));
    let [producer, worker, _idle] = &mut clients;
    let declare = queue::Declare { queue: "jobs".into(), ..Default::default() };
    producer.call(1, AMQPClass::Queue(queue::AMQPMethod::Declare(declare)));
    producer.call(1, AMQPClass::Confirm(confirm::AMQPMethod::Select(confirm::Select::default())));
    worker.consume();

    let signal_others = |name| (1..3).for_each(|index| signal(cluster.pid(index), name));
    signal_others("STOP");
    wait_for("the server to notice", || (ask(&address, "GET", "/health/serving", None).status == 503).then_some(()));
    assert!(Client::connect(&address, 0).is_none());
    // A server that still held the connections would now resume, and never close them.
    signal_others("CONT");
    for mut client in clients {
        let closed = client.next();
        assert!(matches!(closed, AMQPClass::Connection(connection::AMQPMethod::Close(it)) if it.reply_code == 320));
    }
}
