//! AMQP against real servers. Third-party clients and applications run in `tests/applications`.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use bytes::{Buf as _, BytesMut};
use restante_amqp::codec::{self, Decoded, Encoder, FRAME_BYTES_MAX, Frame};
use restante_amqp::protocol::basic::AMQPMethod as Basic;
use restante_amqp::protocol::{AMQPClass, basic, channel, confirm, connection, queue};
use serde_json::json;

use crate::support::http::{ask, limit_hits, post};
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

    /// Acks the next delivery after publishing `copies` messages with its body to `queue`.
    fn forward(&mut self, queue: &str, copies: usize) {
        let tag = self.read(|frame| match frame {
            Frame::Method(AMQPClass::Basic(Basic::Deliver(delivery))) => Some(delivery.delivery_tag),
            _ => None,
        });
        let body = self.read(|frame| if let Frame::Body(body) = frame { Some(body.to_vec()) } else { None });
        for _ in 0..copies {
            let publish = basic::Publish { routing_key: queue.into(), ..Default::default() };
            self.output.method(1, AMQPClass::Basic(Basic::Publish(publish)));
            self.output.content(1, &[0, 0], &body);
        }
        self.output.ack(1, tag, false);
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

/// One server whose `queues` are full with `messages` each, and a consumer of `jobs`.
fn worker_with_full_queues(queues: &[&str], messages: usize) -> (Cluster, Client) {
    let cluster = Cluster::start(1);
    cluster.wait_for_leader();
    let address = cluster.address(0);
    for queue in queues {
        let settings = json!({ "max_messages": messages }).to_string();
        ask(&address, "PUT", &format!("/v1/queues/{queue}"), Some(&settings)).expect_status(201);
        let message = json!({ "to": { "queue": queue }, "payload": "step" });
        let response = post(&address, "/v1/messages/batch", &json!({ "messages": vec![message; messages] }));
        assert!(response.status < 300, "{}", response.text);
    }
    let mut worker = wait_for("a connection", || Client::connect(&address, 0));
    worker.consume();
    (cluster, worker)
}

#[test]
fn worker_that_republishes_to_its_full_queue_keeps_going() {
    // The worker has more publishes in flight than the margin admits, so it also needs the credit of its acks.
    let (_cluster, mut worker) = worker_with_full_queues(&["jobs"], 50);
    (0..500).for_each(|_| worker.forward("jobs", 1));
}

#[test]
fn ack_waits_past_the_margin_and_the_status_says_why() {
    let (cluster, mut worker) = worker_with_full_queues(&["jobs", "next"], 1);
    let address = cluster.address(0);
    let stat = |queue: &str, name: &str| {
        ask(&address, "GET", &format!("/v1/queues/{queue}"), None).json()["stats"][name].as_u64().unwrap()
    };
    worker.forward("next", 20);
    let problem = wait_for("the waiting ack to be reported", || {
        let status = cluster.status()?;
        let problem = status["problems"].as_array()?.iter().find(|it| it["code"] == "acks_waiting")?;
        // The queue is known only while the publish waits for room, and not while it is sent again.
        let problem = problem.to_string();
        (stat("next", "ready") == 17 && problem.contains("because the queue next is full")).then_some(problem)
    });
    assert!(
        problem.contains("an AMQP client in namespace default has acks that wait") && problem.contains("margin"),
        "{problem}"
    );
    assert!(limit_hits(&address, "ack_margin") > 0);
    assert_eq!(stat("jobs", "in_flight"), 1);

    let purge = queue::Purge { queue: "next".into(), nowait: false };
    let mut operator = wait_for("a connection", || Client::connect(&address, 0));
    operator.call(1, AMQPClass::Queue(queue::AMQPMethod::Purge(purge)));
    wait_for("the ack", || (stat("jobs", "in_flight") == 0).then_some(()));
    assert_eq!([stat("jobs", "ready"), stat("next", "ready")], [0, 4]);
}
