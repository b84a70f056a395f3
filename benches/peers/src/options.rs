//! The command line.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail};
use restante_bench::{Plan, Workload};

use crate::target::PREFETCH;

pub const USAGE: &str = "\
Usage: peers TARGET WORKLOAD [OPTIONS]

Targets (README.md describes them; each name with [-tuned] is two targets):
  restante  floor  nats[-always][-batches][-tuned]  redis-always[-tuned]  redis-everysec[-tuned]
  rabbitmq[-tuned]  rabbitmq-stream[-tuned]  etcd  mosquitto  restante-mqtt  restante-amqp

Workloads: w1 to w8, batch and fanout. Nothing is printed if the target does not run the workload.

Options:
  --messages N         Stop after N messages, except in w3, w5 and w6 [default: depends on the workload]
  --seconds N          Duration of w1, w3, w5, w7, batch and fanout [default: 5], and limit on filling a backlog
                       [default: 90]
  --rate N             Messages per second in w3 and w5 [default: 2000]
  --payload-bytes N    Payload size [default: 256]
  --memory-limit SIZE  Each Restante server's --memory-limit in w8 [default: 128MiB]
  --subscribers N      Subscribers in fanout [default: 1000]
  --window N           Messages by which the publisher of fanout may lead the slowest subscriber [default: 100]
  --tcp-nodelay BOOL   Mosquitto's set_tcp_nodelay, and TCP_NODELAY of the MQTT client library
                       [default: true in w2, w3 and w5, otherwise false]
  --smoke              Send few messages, to check that everything works

Environment:
  PEERS_HOME  The directory that setup.sh filled [default: `peers` in the temporary directory]
  RESTANTE    The Restante server to measure [default: `restante` on the PATH]";

#[derive(Debug)]
pub struct Options {
    pub target: String,
    /// The workload that the servers are configured for. It also runs, unless `fanout` is set.
    pub workload: Workload,
    /// Set for `fanout`, which is not a [`Workload`] of `restante bench`. Its servers are configured as for W1.
    pub fanout: Option<Fanout>,
    pub plan: Plan,
    pub memory_limit: String,
    #[cfg_attr(not(feature = "mqtt"), expect(dead_code, reason = "only the MQTT targets read it"))]
    pub tcp_nodelay: Option<bool>,
}

/// The parameters of the `fanout` workload.
#[derive(Debug, Clone, Copy)]
pub struct Fanout {
    pub subscribers: usize,
    /// The publisher is at most this many messages ahead of the slowest subscriber.
    pub window: u64,
}

impl Options {
    pub fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self> {
        let target = arguments.next().context("the target is missing")?;
        let name = arguments.next().context("the workload is missing")?;
        let is_fanout = name.eq_ignore_ascii_case("fanout");
        let workload = if is_fanout { Ok(Workload::W1) } else { name.parse() };
        let workload = workload.map_err(|_| anyhow!("unknown workload {name:?}: use w1 to w8, batch or fanout"))?;
        // The slowest peers would take many minutes with the defaults.
        let fill_timeout = Some(Duration::from_secs(90));
        let mut plan = Plan { seconds: 5, singles: 1500, fill_timeout, prefetch: PREFETCH as u32, ..Plan::DEFAULT };
        let mut memory_limit = "128MiB".into();
        let mut fanout = Fanout { subscribers: 1000, window: 100 };
        let mut tcp_nodelay = None;
        while let Some(flag) = arguments.next() {
            let mut value = || arguments.next().with_context(|| format!("{flag} needs a value"));
            let number = |text: String| {
                let number = text.parse::<u64>().ok().filter(|&number| number > 0);
                number.with_context(|| format!("{flag} needs a positive number, not {text:?}"))
            };
            match flag.as_str() {
                "--messages" => plan.messages = Some(number(value()?)?),
                "--seconds" => {
                    plan.seconds = number(value()?)?;
                    plan.fill_timeout = Some(Duration::from_secs(plan.seconds));
                }
                "--rate" => plan.rate = number(value()?)?,
                "--payload-bytes" => plan.payload_bytes = number(value()?)? as usize,
                "--memory-limit" => memory_limit = value()?,
                "--subscribers" => fanout.subscribers = number(value()?)? as usize,
                "--window" => fanout.window = number(value()?)?,
                "--tcp-nodelay" => tcp_nodelay = Some(value()?.parse().context("--tcp-nodelay needs true or false")?),
                "--smoke" if is_fanout => plan.messages = Some(200),
                "--smoke" if workload == Workload::W2 => plan.messages = Some(100),
                "--smoke" => {
                    plan.messages = Some(6400);
                    plan.rate = 200;
                }
                _ => bail!("unknown option {flag:?}"),
            }
        }
        anyhow::ensure!(plan.payload_bytes >= 16, "--payload-bytes must be at least 16");
        if let Some(messages) = plan.messages {
            plan.singles = messages;
            plan.backlog = messages;
            plan.deep_backlog = messages;
        }
        Ok(Self { target, workload, fanout: is_fanout.then_some(fanout), plan, memory_limit, tcp_nodelay })
    }

    /// The workload's name on the command line and in results.
    pub fn workload_name(&self) -> String {
        if self.fanout.is_some() { "fanout".into() } else { self.workload.to_string() }
    }
}
