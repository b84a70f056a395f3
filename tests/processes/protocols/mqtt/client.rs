//! A blocking MQTT 5 client that does only what a test tells it to.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;

use mqtt_proto::v5::{self, Packet};
use mqtt_proto::{Pid, QoS, QosPid};

use crate::support::{TIMEOUT, wait_for};

pub fn pid(id: u16) -> Pid {
    Pid::try_from(id).expect("not 0")
}

/// A CONNECT for a session that is kept for an hour.
pub fn persistent(id: &str) -> v5::Connect {
    let mut connect = v5::Connect { clean_start: false, ..clean(id) };
    connect.properties.session_expiry_interval = Some(3600);
    connect
}

/// A CONNECT for a session that ends with its connection.
pub fn clean(id: &str) -> v5::Connect {
    v5::Connect { clean_start: true, ..v5::Connect::new(id.into(), 0) }
}

pub fn message(qos_pid: QosPid, topic: &str, payload: &str) -> v5::Publish {
    v5::Publish::new(qos_pid, topic.try_into().expect("a topic"), payload.to_owned().into())
}

pub fn options(max_qos: QoS) -> v5::SubscriptionOptions {
    let retain_handling = v5::RetainHandling::SendAtSubscribe;
    v5::SubscriptionOptions { max_qos, no_local: false, retain_as_published: false, retain_handling }
}

/// The topic and the payload of a message, separated by a space.
pub fn text(publish: &v5::Publish) -> String {
    format!("{} {}", publish.topic_name, String::from_utf8_lossy(&publish.payload))
}

/// The number in the user property `name`, or 0 without one.
pub fn count_in(properties: &[v5::UserProperty], name: &str) -> u64 {
    properties.iter().rfind(|it| *it.name == *name).map_or(0, |it| it.value.parse().expect("a number"))
}

pub struct Client {
    stream: TcpStream,
    input: Vec<u8>,
}

impl Client {
    /// Connects without sending anything.
    pub fn open(address: &str) -> Self {
        let stream = wait_for("the server to listen", || TcpStream::connect(address).ok());
        stream.set_read_timeout(Some(TIMEOUT)).expect("a timeout");
        stream.set_nodelay(true).expect("an option");
        Self { stream, input: Vec::new() }
    }

    /// Sends `connect` and returns the CONNACK. Like a real client, it tries again if the server closes the connection.
    #[track_caller]
    pub fn try_connect(address: &str, connect: &v5::Connect) -> (Self, v5::Connack) {
        wait_for("a CONNACK", || {
            let mut client = Self::open(address);
            client.send(connect.clone());
            let Packet::Connack(connack) = client.try_next()? else { panic!("the first packet is not a CONNACK") };
            Some((client, connack))
        })
    }

    #[track_caller]
    pub fn connect(address: &str, connect: &v5::Connect, session_present: bool) -> Self {
        let (client, connack) = Self::try_connect(address, connect);
        let found = (connack.reason_code, connack.session_present);
        assert_eq!(found, (v5::ConnectReasonCode::Success, session_present), "{connack:?}");
        client
    }

    pub fn write(&mut self, bytes: &[u8]) {
        // A server that has closed the connection shows in the next read.
        let _ = self.stream.write_all(bytes);
    }

    pub fn send(&mut self, packet: impl Into<Packet>) {
        self.write(packet.into().encode().expect("a valid packet").as_ref());
    }

    /// The bytes of the next packet, or `None` once the server has closed the connection.
    #[track_caller]
    pub fn next_bytes(&mut self) -> Option<Vec<u8>> {
        loop {
            let bytes = restante_mqtt::codec::packet_bytes(&self.input, usize::MAX).expect("a valid header");
            if let Some(bytes) = bytes.filter(|bytes| *bytes <= self.input.len()) {
                return Some(self.input.drain(..bytes).collect());
            }
            let mut buffer = [0; 4096];
            match self.stream.read(&mut buffer) {
                Ok(0) => return None,
                Ok(read) => self.input.extend_from_slice(&buffer[..read]),
                Err(error) if error.kind() == std::io::ErrorKind::ConnectionReset => return None,
                Err(error) => panic!("no packet arrived: {error}"),
            }
        }
    }

    #[track_caller]
    pub fn try_next(&mut self) -> Option<Packet> {
        Packet::decode(&self.next_bytes()?).expect("a valid packet")
    }

    #[track_caller]
    pub fn next(&mut self) -> Packet {
        self.try_next().expect("an open connection")
    }

    #[track_caller]
    pub fn expect(&mut self, packet: impl Into<Packet>) {
        assert_eq!(self.next(), packet.into());
    }

    /// Expects a DISCONNECT and the end of the connection, and returns the reason string.
    #[track_caller]
    pub fn expect_disconnect(&mut self, code: v5::DisconnectReasonCode) -> String {
        let packet = self.next();
        let Packet::Disconnect(disconnect) = packet else { panic!("expected a DISCONNECT, but got {packet:?}") };
        assert_eq!((disconnect.reason_code, self.try_next()), (code, None), "{disconnect:?}");
        disconnect.properties.reason_string.expect("a reason string").to_string()
    }

    /// Sends a DISCONNECT and waits until the server has closed the connection.
    pub fn disconnect(mut self) {
        self.send(v5::Disconnect::new_normal());
        while self.next_bytes().is_some() {}
    }

    #[track_caller]
    pub fn try_subscribe(&mut self, filter: &str, options: v5::SubscriptionOptions) -> v5::SubscribeReasonCode {
        self.send(v5::Subscribe::new(pid(1), vec![(filter.try_into().expect("a filter"), options)]));
        let packet = self.next();
        let Packet::Suback(suback) = packet else { panic!("expected a SUBACK, but got {packet:?}") };
        suback.topics[0]
    }

    #[track_caller]
    pub fn subscribe(&mut self, filter: &str, qos: QoS) {
        assert_eq!(self.try_subscribe(filter, options(qos)) as u8, qos as u8);
    }

    /// Publishes at QoS 1 and waits for the PUBACK.
    #[track_caller]
    pub fn publish(&mut self, topic: &str, payload: &str) {
        self.publish_packet(message(QosPid::Level0, topic, payload));
    }

    /// Like [`Self::publish`].
    #[track_caller]
    pub fn publish_packet(&mut self, publish: v5::Publish) {
        self.send(v5::Publish { qos_pid: QosPid::Level1(pid(1)), ..publish });
        self.expect(v5::Puback::new_success(pid(1)));
    }

    /// Like [`Self::publish`], and returns the number of subscribers that have missed the message.
    #[track_caller]
    pub fn publish_past_full(&mut self, topic: &str, payload: &str) -> u64 {
        self.send(message(QosPid::Level1(pid(1)), topic, payload));
        let packet = self.next();
        let Packet::Puback(ack) = packet else { panic!("expected a PUBACK, but got {packet:?}") };
        assert_eq!((ack.pid, ack.reason_code), (pid(1), v5::PubackReasonCode::Success));
        count_in(&ack.properties.user_properties, "restante-skipped")
    }

    /// Publishes at QoS 2 and completes the exchange.
    #[track_caller]
    pub fn publish_once(&mut self, topic: &str, payload: &str) {
        self.send(message(QosPid::Level2(pid(1)), topic, payload));
        self.expect(v5::Pubrec::new_success(pid(1)));
        self.send(v5::Pubrel::new_success(pid(1)));
        self.expect(v5::Pubcomp::new_success(pid(1)));
    }

    /// The next packet, which must be a PUBLISH. It is not acked.
    #[track_caller]
    pub fn receive(&mut self) -> v5::Publish {
        match self.next() {
            Packet::Publish(publish) => publish,
            other => panic!("expected a PUBLISH, but got {other:?}"),
        }
    }

    /// Receives a message at QoS 0 or 1, acks it and returns its [`text`].
    #[track_caller]
    pub fn take(&mut self) -> String {
        let publish = self.receive();
        publish.qos_pid.pid().into_iter().for_each(|id| self.send(v5::Puback::new_success(id)));
        text(&publish)
    }
}
