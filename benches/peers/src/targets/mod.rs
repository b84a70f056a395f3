//! The brokers. To add one, implement [`Broker`] and name it in [`start`].

#[cfg(feature = "etcd")]
mod etcd;
#[cfg(feature = "mqtt")]
mod mqtt;
mod nats;
mod nats_batches;
#[cfg(feature = "rabbitmq")]
mod rabbitmq;
#[cfg(feature = "rabbitmq")]
mod rabbitmq_stream;
mod redis;
mod restante;

use std::pin::pin;
use std::sync::Arc;

use anyhow::{Result, bail};
use futures::{Stream, StreamExt as _};
use restante_bench::Workload;
use tokio::time::sleep;

use crate::options::Options;
use crate::target::{ACK_DELAY, Broker};

/// Whether this program implements the workload for the target.
pub fn runs(options: &Options) -> bool {
    let workload = options.workload;
    match (options.target.trim_end_matches("-tuned"), workload) {
        (name, _) if options.fanout.is_some() => matches!(name, "mosquitto" | "restante-mqtt"),
        (_, Workload::Names | Workload::Replay | Workload::BlockedKey) => false,
        ("floor", _) => matches!(workload, Workload::W1 | Workload::W2 | Workload::Batch),
        // A failed batch is not resent.
        ("nats-batches" | "nats-always-batches", _) => !matches!(workload, Workload::W5 | Workload::W6),
        (name, Workload::Batch) => name == "restante",
        ("rabbitmq-stream" | "etcd" | "mosquitto", Workload::W7) => false,
        // The MQTT client knows one server, so it cannot fail over.
        ("restante-mqtt", _) => matches!(workload, Workload::W1 | Workload::W2),
        _ => true,
    }
}

/// Starts new servers, and waits until they accept sends.
pub async fn start(options: &Options) -> Result<Arc<dyn Broker>> {
    let workload = options.workload;
    let name = options.target.trim_end_matches("-tuned");
    let tuned = name != options.target;
    Ok(match name {
        "restante" if !tuned => Arc::new(restante::Restante::start(options).await?),
        "nats" | "nats-always" | "nats-batches" | "nats-always-batches" => {
            Arc::new(nats::Nats::start(name.contains("-always"), name.ends_with("-batches"), tuned, workload).await?)
        }
        "redis-always" => Arc::new(redis::Redis::start("always", tuned, workload).await?),
        "redis-everysec" => Arc::new(redis::Redis::start("everysec", tuned, workload).await?),
        #[cfg(feature = "rabbitmq")]
        "rabbitmq" => Arc::new(rabbitmq::QuorumQueues::start(tuned, workload).await?),
        #[cfg(feature = "rabbitmq")]
        "restante-amqp" if !tuned => Arc::new(rabbitmq::QuorumQueues::start_restante(options).await?),
        #[cfg(feature = "rabbitmq")]
        "rabbitmq-stream" => Arc::new(rabbitmq_stream::Streams::start(tuned).await?),
        #[cfg(feature = "etcd")]
        "etcd" if !tuned => Arc::new(etcd::Etcd::start().await?),
        #[cfg(feature = "mqtt")]
        "mosquitto" if !tuned => Arc::new(mqtt::Mqtt::start_mosquitto(options).await?),
        #[cfg(feature = "mqtt")]
        "restante-mqtt" if !tuned => Arc::new(mqtt::Mqtt::start_restante(options).await?),
        _ => bail!("unknown target {:?}: RabbitMQ, etcd and MQTT need `setup.sh build all`", options.target),
    })
}

/// Passes up to `count` messages to `receive`, for at most [`ACK_DELAY`] after the first, and returns the last one for
/// the caller to ack. Returns `None` when the stream fails or ends.
async fn next_to_ack<M, E>(
    messages: &mut (impl Stream<Item = Result<M, E>> + Unpin),
    count: usize,
    receive: impl Fn(&M),
) -> Option<M> {
    let mut last = messages.next().await?.ok()?;
    receive(&last);
    if count > 1 {
        let mut delay = pin!(sleep(ACK_DELAY));
        for _ in 1..count {
            last = tokio::select! {
                biased;
                () = &mut delay => break,
                message = messages.next() => message?.ok()?,
            };
            receive(&last);
        }
    }
    Some(last)
}
