//! RabbitMQ over AMQP 0-9-1: a quorum queue with three members for each inbox. The same client also measures Restante.

use std::fs::{self, Permissions};
use std::os::unix::fs::PermissionsExt as _;
use std::process::Command;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use async_trait::async_trait;
use bytes::Bytes;
use futures::FutureExt as _;
use lapin::message::Delivery;
use lapin::options::{
    BasicAckOptions, BasicConsumeOptions, BasicPublishOptions, BasicQosOptions, ConfirmSelectOptions,
    ExchangeDeclareOptions, QueueDeclareOptions,
};
use lapin::types::{AMQPValue, FieldTable};
use lapin::{BasicProperties, Channel, Connection, ConnectionProperties, ExchangeKind};
use parking_lot::Mutex;
use restante_bench::{ConsumerTask, Name, Producer, PublishAck, Sink, Target, WORKER_PREFETCH, Workload};
use tokio::time::{sleep, timeout};

use super::next_to_ack;
use super::restante::Restante;
use crate::cluster::{Cluster, SERVERS, home, port, retry};
use crate::options::Options;
use crate::target::{ACK_EVERY, Broker, Description, PREFETCH, RECONNECT_DELAY};

const PORT: u16 = 15_672;
const DISTRIBUTION_PORT: u16 = 15_692;
const EPMD_PORT: u16 = 14_369;
const PERSISTENT: u8 = 2;

fn installed(path: &str) -> String {
    format!("{}/conda/rabbit/{path}", home())
}

pub fn version() -> String {
    let mut plugins = fs::read_dir(installed("lib/rabbitmq/plugins")).into_iter().flatten().flatten();
    let version = plugins.find_map(|entry| Some(entry.file_name().to_str()?.strip_prefix("rabbit-")?.to_owned()));
    format!("RabbitMQ {}", version.unwrap_or_default())
}

/// Starts three nodes, with the stream plugin if `stream_port` names the first node's port for it.
///
/// `tuned` divides the cores' Erlang schedulers among the nodes, which otherwise each assume the whole machine.
pub async fn start_cluster(tuned: bool, stream_port: Option<u16>) -> Result<Cluster> {
    let cluster = Cluster::new("rabbitmq")?;
    let directory = &cluster.directory;
    fs::set_permissions(cluster.write(".erlang.cookie", "PEERS")?, Permissions::from_mode(0o400))?;
    let plugins = cluster.write("plugins", if stream_port.is_some() { "[rabbitmq_stream].\n" } else { "[].\n" })?;
    let mut erlang_flags = "-kernel inet_dist_use_interface {127,0,0,1}".to_owned();
    if tuned {
        let schedulers = std::thread::available_parallelism()?.get().div_ceil(SERVERS);
        erlang_flags += &format!(" +S {schedulers}:{schedulers}");
    }
    for index in 0..SERVERS {
        let mut config = vec![
            format!("listeners.tcp.1 = 127.0.0.1:{}", port(PORT, index)),
            "log.console = true".into(),
            "log.console.level = warning".into(),
            "log.file = false".into(),
            "cluster_formation.peer_discovery_backend = classic_config".into(),
        ];
        for node in 0..SERVERS {
            config.push(format!("cluster_formation.classic_config.nodes.{} = r{node}@localhost", node + 1));
        }
        if let Some(first) = stream_port {
            config.push(format!("stream.listeners.tcp.1 = 127.0.0.1:{}", port(first, index)));
            config.push("stream.advertised_host = 127.0.0.1".into());
        }
        fs::create_dir_all(format!("{directory}/r{index}/log"))?;
        let mut command = Command::new(installed("lib/rabbitmq/sbin/rabbitmq-server"));
        command.envs([
            ("HOME", directory.clone()),
            ("PATH", format!("{}:{}", installed("bin"), std::env::var("PATH").unwrap_or_default())),
            // Makes the start script exec the server, so that the child process is the one to measure and kill.
            ("RUNNING_UNDER_SYSTEMD", "true".into()),
            ("ERL_CRASH_DUMP_SECONDS", "0".into()),
            ("ERL_EPMD_ADDRESS", "127.0.0.1".into()),
            ("ERL_EPMD_PORT", EPMD_PORT.to_string()),
            ("RABBITMQ_NODENAME", format!("r{index}@localhost")),
            ("RABBITMQ_DIST_PORT", port(DISTRIBUTION_PORT, index).to_string()),
            ("RABBITMQ_CONFIG_FILE", cluster.write(&format!("r{index}.conf"), &(config.join("\n") + "\n"))?),
            ("RABBITMQ_ADVANCED_CONFIG_FILE", format!("{directory}/absent.config")),
            ("RABBITMQ_CONF_ENV_FILE", format!("{directory}/absent.conf")),
            ("RABBITMQ_ENABLED_PLUGINS_FILE", plugins.clone()),
            ("RABBITMQ_MNESIA_BASE", format!("{directory}/r{index}/mnesia")),
            ("RABBITMQ_LOG_BASE", format!("{directory}/r{index}/log")),
            // Unbound schedulers: otherwise the first scheduler of every node is bound to the same core.
            ("RABBITMQ_SCHEDULER_BIND_TYPE", "u".into()),
            ("RABBITMQ_SERVER_ADDITIONAL_ERL_ARGS", erlang_flags.clone()),
        ]);
        cluster.add(command, port(PORT, index))?;
    }
    // A node would start the port mapper as a daemon, which would outlive this program.
    let mut epmd = Command::new(installed("bin/epmd"));
    epmd.args(["-address", "127.0.0.1", "-port", &EPMD_PORT.to_string()]);
    cluster.add(epmd, EPMD_PORT)?;
    cluster.start().await?;
    for index in 0..SERVERS {
        retry(|| check_membership(index)).await?;
    }
    Ok(cluster)
}

/// Declares an exchange at the first node, or checks that another node knows it and so is in the same cluster.
async fn check_membership(index: usize) -> Result<()> {
    let (connection, channel) = connect(PORT, index).await?;
    let options = ExchangeDeclareOptions { passive: index > 0, durable: true, ..Default::default() };
    channel.exchange_declare("ready".into(), ExchangeKind::Fanout, options, FieldTable::default()).await?;
    Ok(connection.close(200, "done".into()).await?)
}

async fn connect(first_port: u16, index: usize) -> Result<(Connection, Channel)> {
    let uri = format!("amqp://guest:guest@127.0.0.1:{}/%2f?heartbeat=5", port(first_port, index));
    let runtime = async_rs::Runtime::tokio_current();
    let connecting = Connection::connect_with_runtime(&uri, ConnectionProperties::default(), runtime);
    let connection = timeout(Duration::from_secs(15), connecting).await??;
    let channel = connection.create_channel().await?;
    Ok((connection, channel))
}

async fn subscribe(
    first_port: u16,
    index: usize,
    queue: &str,
    prefetch: usize,
) -> Result<(Connection, Channel, lapin::Consumer)> {
    let (connection, channel) = connect(first_port, index).await?;
    channel.basic_qos(prefetch as u16, BasicQosOptions::default()).await?;
    let options = BasicConsumeOptions::default();
    let consumer = channel.basic_consume(queue.to_owned().into(), "".into(), options, FieldTable::default()).await?;
    Ok((connection, channel, consumer))
}

enum Servers {
    RabbitMq(Cluster),
    Restante(Box<Restante>),
}

pub struct QuorumQueues {
    servers: Servers,
    tuned: bool,
    prefetch: usize,
    ack_every: usize,
    /// The connection for reading backlogs.
    admin: Mutex<Option<(Connection, Channel)>>,
}

impl QuorumQueues {
    pub async fn start(tuned: bool, workload: Workload) -> Result<Self> {
        Ok(Self::new(Servers::RabbitMq(start_cluster(tuned, None).await?), tuned, workload))
    }

    /// Uses the client settings of the tuned RabbitMQ.
    pub async fn start_restante(options: &Options) -> Result<Self> {
        let target = Self::new(Servers::Restante(Box::new(Restante::start(options).await?)), true, options.workload);
        for index in 0..SERVERS {
            retry(|| connect(target.first_port(), index)).await?;
        }
        Ok(target)
    }

    fn first_port(&self) -> u16 {
        if let Servers::RabbitMq(_) = self.servers { PORT } else { super::restante::PORT }
    }

    fn new(servers: Servers, tuned: bool, workload: Workload) -> Self {
        let (prefetch, ack_every) = match workload {
            Workload::W7 => (WORKER_PREFETCH, 1),
            _ => (PREFETCH, if tuned { ACK_EVERY } else { 1 }),
        };
        Self { servers, tuned, prefetch, ack_every, admin: Mutex::default() }
    }
}

#[async_trait]
impl Broker for QuorumQueues {
    fn cluster(&self) -> &Cluster {
        match &self.servers {
            Servers::RabbitMq(cluster) => cluster,
            Servers::Restante(restante) => restante.cluster(),
        }
    }

    fn describe(&self) -> Description {
        let acks = if self.ack_every > 1 { "cumulative acks" } else { "an ack per message" };
        if let Servers::Restante(restante) = &self.servers {
            let settings = format!("AMQP, publisher confirms, prefetch {}, {acks}", self.prefetch);
            return Description { settings, ..restante.describe() };
        }
        let schedulers = if self.tuned { "a third of the cores per node" } else { "default schedulers" };
        Description {
            version: version(),
            publish_ack_means: "synced on a majority",
            settings: format!("quorum queues, publisher confirms, prefetch {}, {acks}, {schedulers}", self.prefetch),
        }
    }

    async fn leader(&self, inboxes: &[Name]) -> Result<usize> {
        match &self.servers {
            // The first node declared the first inbox.
            Servers::RabbitMq(_) => Ok(0),
            Servers::Restante(restante) => restante.leader(inboxes).await,
        }
    }
}

#[async_trait]
impl Target for QuorumQueues {
    async fn create_inboxes(&self, inboxes: &[Name]) -> Result<()> {
        // A queue is led by the node that declares it, so this spreads the leaders evenly.
        for node in 0..SERVERS {
            let (connection, channel) = connect(self.first_port(), node).await?;
            for inbox in inboxes.iter().skip(node).step_by(SERVERS) {
                let mut arguments = FieldTable::default();
                arguments.insert("x-queue-type".into(), AMQPValue::LongString("quorum".into()));
                arguments.insert("x-quorum-initial-group-size".into(), AMQPValue::LongInt(SERVERS as i32));
                let options = QueueDeclareOptions { durable: true, ..Default::default() };
                channel.queue_declare(inbox.as_str().into(), options, arguments).await?;
            }
            connection.close(200, "done".into()).await?;
        }
        Ok(())
    }

    async fn producer(&self, index: usize) -> Result<Box<dyn Producer>> {
        let (connection, channel) = connect(self.first_port(), index).await?;
        channel.confirm_select(ConfirmSelectOptions::default()).await?;
        Ok(Box::new(AmqpProducer { _connection: connection, channel: Arc::new(channel) }))
    }

    async fn consumer(&self, mut index: usize, inbox: &str, sink: Arc<Sink>) -> Result<ConsumerTask> {
        let queue = inbox.to_owned();
        let prefetch = self.prefetch;
        let ack_every = self.ack_every;
        let first_port = self.first_port();
        let mut subscription = Some(subscribe(first_port, index, inbox, prefetch).await?);
        Ok(ConsumerTask::spawn(async move {
            let receive = |delivery: &Delivery| sink.receive(&delivery.data);
            loop {
                if let Some((_connection, channel, mut deliveries)) = subscription.take() {
                    while let Some(last) = next_to_ack(&mut deliveries, ack_every, receive).await {
                        // The first poll queues the ack. If the connection fails, the deliveries end too. `Delivery::ack`
                        // would spawn a task for each ack (lapin 4.12).
                        let options = BasicAckOptions { multiple: ack_every > 1 };
                        channel.basic_ack(last.delivery_tag, options).now_or_never();
                    }
                }
                sleep(RECONNECT_DELAY).await;
                index += 1;
                let subscribing = timeout(Duration::from_secs(5), subscribe(first_port, index, &queue, prefetch));
                subscription = subscribing.await.ok().and_then(Result::ok);
            }
        }))
    }

    /// Counts only undelivered messages: AMQP does not report unacked ones.
    async fn backlog(&self, inboxes: &[Name]) -> Result<u64> {
        let cached = self.admin.lock().take();
        let (connection, channel) = match cached {
            Some(admin) => admin,
            None => connect(self.first_port(), 0).await?,
        };
        let mut backlog = 0;
        for inbox in inboxes {
            let options = QueueDeclareOptions { passive: true, ..Default::default() };
            let queue = channel.queue_declare(inbox.as_str().into(), options, FieldTable::default()).await?;
            backlog += u64::from(queue.message_count());
        }
        *self.admin.lock() = Some((connection, channel));
        Ok(backlog)
    }
}

struct AmqpProducer {
    _connection: Connection,
    channel: Arc<Channel>,
}

#[async_trait]
impl Producer for AmqpProducer {
    async fn send(&mut self, inbox: &Name, _id: u64, payload: Bytes) -> Result<PublishAck> {
        let options = BasicPublishOptions { mandatory: true, ..Default::default() };
        let properties = BasicProperties::default().with_delivery_mode(PERSISTENT);
        let channel = Arc::clone(&self.channel);
        let queue = inbox.as_str().into();
        let mut confirmed: PublishAck = Box::pin(async move {
            let confirm = channel.basic_publish("".into(), queue, options, &payload, properties).await?.await?;
            ensure!(confirm.is_ack(), "the message was nacked");
            ensure!(confirm.take_message().is_none(), "the message was returned as unroutable");
            Ok(())
        });
        // The first poll queues the publish, which fixes its order. To await its write would take a round trip to lapin's I/O
        // thread for each message, and the client would use more CPU time than the servers.
        Ok(match (&mut confirmed).now_or_never() {
            Some(result) => Box::pin(std::future::ready(result)),
            None => confirmed,
        })
    }
}
