//! Mosquitto and Restante through the same MQTT client, with QoS 1 and a persistent session for each inbox. Mosquitto is
//! the reference for a broker without replication. [`crate::fanout`] uses the same servers with its own clients.

use std::collections::HashMap;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, anyhow};
use async_trait::async_trait;
use bytes::Bytes;
use restante_bench::{ConsumerTask, Name, Plan, Producer, PublishAck, Sink, Target, Workload};
use rumqttc::{AsyncClient, Event, EventLoop, MqttOptions, Outgoing, Packet, QoS};
use tokio::sync::{mpsc, oneshot};
use tokio::time::{sleep, timeout};

use super::restante::{self, Restante};
use crate::cluster::{Cluster, home, port, version};
use crate::options::{Fanout, Options};
use crate::target::{Broker, Description, RECONNECT_DELAY};

const PORT: u16 = 11_883;
const MAX_IN_FLIGHT: usize = Plan::DEFAULT.max_in_flight;
const PACKET_BYTES_MAX: usize = 16 << 20;

pub struct Mqtt {
    server: Server,
    /// Whether Nagle's algorithm is off. That lowers the latency of single messages, but costs both brokers throughput.
    no_delay: bool,
    fanout: Option<Fanout>,
}

enum Server {
    Mosquitto(Cluster),
    Restante(Box<Restante>),
}

fn program() -> String {
    format!("{}/bin/mosquitto", home())
}

/// Unless the command line says otherwise, Nagle's algorithm is off only where latency is measured.
fn no_delay(options: &Options) -> bool {
    options.tcp_nodelay.unwrap_or(matches!(options.workload, Workload::W2 | Workload::W3 | Workload::W5))
}

/// Polls `events` until a packet arrives for which `is_expected` holds.
async fn wait_for(events: &mut EventLoop, is_expected: fn(&Packet) -> bool) -> Result<()> {
    loop {
        if let Event::Incoming(packet) = timeout(Duration::from_secs(5), events.poll()).await??
            && is_expected(&packet)
        {
            return Ok(());
        }
    }
}

impl Mqtt {
    /// The port for the `index`th client. Clients are spread over the servers.
    fn port(&self, index: usize) -> u16 {
        match &self.server {
            Server::Mosquitto(_) => PORT,
            Server::Restante(_) => port(restante::PORT, index),
        }
    }

    /// The client of the `index`th producer or consumer.
    fn client(&self, index: usize, id: &str, clean_session: bool) -> (AsyncClient, EventLoop) {
        let mut options = MqttOptions::new(id, "127.0.0.1", self.port(index));
        options.set_clean_session(clean_session).set_keep_alive(Duration::from_secs(30));
        options.set_inflight(MAX_IN_FLIGHT as u16).set_max_packet_size(PACKET_BYTES_MAX, PACKET_BYTES_MAX);
        let (client, mut events) = AsyncClient::new(options, 2 * MAX_IN_FLIGHT);
        events.network_options.set_tcp_nodelay(self.no_delay);
        (client, events)
    }

    pub async fn start_restante(options: &Options) -> Result<Self> {
        let server = Server::Restante(Restante::start(options).await?.into());
        Ok(Self { server, no_delay: no_delay(options), fanout: options.fanout })
    }

    pub async fn start_mosquitto(options: &Options) -> Result<Self> {
        let no_delay = no_delay(options);
        let cluster = Cluster::new("mosquitto")?;
        std::fs::create_dir(format!("{}/data", cluster.directory))?;
        let config: &[&str] = &[
            &format!("listener {PORT} 127.0.0.1"),
            "allow_anonymous true",
            // Has an effect only when run as root, where Mosquitto would switch to a user that cannot write its data.
            "user root",
            "persistence true",
            &format!("persistence_location {}/data/", cluster.directory),
            "max_queued_messages 0",
            "max_inflight_messages 512",
            &format!("set_tcp_nodelay {no_delay}"),
            "log_type error",
            "log_type warning\n",
        ];
        let mut command = Command::new(program());
        command.arg("-c").arg(cluster.write("mosquitto.conf", &config.join("\n"))?);
        cluster.add(command, PORT)?;
        cluster.start().await?;
        Ok(Self { server: Server::Mosquitto(cluster), no_delay, fanout: options.fanout })
    }
}

#[async_trait]
impl Broker for Mqtt {
    fn cluster(&self) -> &Cluster {
        match &self.server {
            Server::Mosquitto(cluster) => cluster,
            Server::Restante(restante) => restante.cluster(),
        }
    }

    fn describe(&self) -> Description {
        let clients = match self.fanout {
            Some(Fanout { subscribers, window }) => {
                format!("MQTT 3.1.1, QoS 0, {subscribers} subscribers, window {window}")
            }
            None => "MQTT 3.1.1, QoS 1".into(),
        };
        let mut description = match &self.server {
            Server::Mosquitto(_) => {
                let in_flight = if self.fanout.is_some() { "" } else { ", 512 deliveries in flight" };
                Description {
                    version: version(&program(), "-h"),
                    publish_ack_means: "in the memory of one server, saved every 30 minutes",
                    settings: format!("{clients}, unlimited queues{in_flight}, set_tcp_nodelay {}", self.no_delay),
                }
            }
            Server::Restante(restante) => Description { settings: clients, ..restante.describe() },
        };
        if self.fanout.is_some() {
            description.publish_ack_means = "QoS 0 has no publish ack";
        }
        description
    }

    fn mqtt_port(&self, index: usize) -> Option<u16> {
        Some(self.port(index))
    }

    async fn leader(&self, inboxes: &[Name]) -> Result<usize> {
        match &self.server {
            Server::Mosquitto(_) => Ok(0),
            Server::Restante(restante) => restante.leader(inboxes).await,
        }
    }
}

#[async_trait]
impl Target for Mqtt {
    async fn create_inboxes(&self, inboxes: &[Name]) -> Result<()> {
        for inbox in inboxes {
            let (client, mut events) = self.client(0, inbox, false);
            client.subscribe(inbox.as_str(), QoS::AtLeastOnce).await?;
            wait_for(&mut events, |packet| matches!(packet, Packet::SubAck(_))).await?;
            client.disconnect().await?;
            while events.poll().await.is_ok() {}
        }
        Ok(())
    }

    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>> {
        // The server assigns a unique client id in place of the empty one.
        let (client, mut events) = self.client(index, "", true);
        wait_for(&mut events, |packet| matches!(packet, Packet::ConnAck(_))).await?;
        let (acks, queue) = mpsc::unbounded_channel();
        tokio::spawn(complete_sends(events, queue));
        Ok(Box::new(MqttProducer { client, acks }))
    }

    async fn consumer(&self, index: usize, inbox: &str, sink: Arc<Sink>) -> Result<ConsumerTask> {
        let topic = inbox.to_owned();
        let (client, mut events) = self.client(index, inbox, false);
        wait_for(&mut events, |packet| matches!(packet, Packet::ConnAck(_))).await?;
        Ok(ConsumerTask::spawn(async move {
            loop {
                match events.poll().await {
                    // The event loop sends the PUBACK.
                    Ok(Event::Incoming(Packet::Publish(message))) => sink.receive(&message.payload),
                    Ok(Event::Incoming(Packet::ConnAck(ack))) if !ack.session_present => {
                        client.try_subscribe(&topic, QoS::AtLeastOnce).ok();
                    }
                    Ok(_) => {}
                    Err(_) => sleep(RECONNECT_DELAY).await,
                }
            }
        }))
    }

    async fn backlog(&self, inboxes: &[Name]) -> Result<u64> {
        match &self.server {
            Server::Mosquitto(_) => Ok(0),
            Server::Restante(restante) => restante.backlog(inboxes).await,
        }
    }
}

struct MqttProducer {
    client: AsyncClient,
    /// One entry for each publish, in order.
    acks: mpsc::UnboundedSender<oneshot::Sender<()>>,
}

#[async_trait]
impl Producer for MqttProducer {
    async fn send(&mut self, inbox: &Name, _id: u64, payload: Bytes) -> Result<PublishAck> {
        let (ack, acked) = oneshot::channel();
        self.acks.send(ack).map_err(|_| anyhow!("connection lost"))?;
        self.client.publish_bytes(inbox.as_str(), QoS::AtLeastOnce, false, payload).await?;
        Ok(Box::pin(async move { acked.await.context("connection lost") }))
    }
}

/// Runs a producer's event loop and matches PUBACKs to sends, until the connection fails or the producer is dropped.
async fn complete_sends(mut events: EventLoop, mut queue: mpsc::UnboundedReceiver<oneshot::Sender<()>>) -> Result<()> {
    let mut pending = HashMap::new();
    while !queue.is_closed() {
        match events.poll().await? {
            Event::Outgoing(Outgoing::Publish(packet_id)) => {
                pending.insert(packet_id, queue.try_recv()?);
            }
            Event::Incoming(Packet::PubAck(ack)) => {
                if let Some(send) = pending.remove(&ack.pkid) {
                    send.send(()).ok();
                }
            }
            _ => {}
        }
    }
    Ok(())
}
