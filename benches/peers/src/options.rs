//! The command line.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};

use crate::ledger::PAYLOAD_BYTES_MIN;

pub const USAGE: &str = "\
Usage: peers TARGET WORKLOAD [OPTIONS]

Targets (README.md describes them; each name with [-tuned] is two targets):
  restante  floor  nats[-tuned]  nats-always[-tuned]  redis-always[-tuned]  redis-everysec[-tuned]
  rabbitmq[-tuned]  rabbitmq-stream[-tuned]  etcd  mosquitto  restante-mqtt

Workloads: w1 to w8, and batch. Nothing is printed if the target does not run the workload.

Options:
  --messages N         Stop sending after N messages [default: depends on the workload]
  --seconds N          Stop sending after N seconds [default: depends on the workload]
  --rate N             Messages per second in w3 and w5 [default: 2000]
  --payload-bytes N    Payload size [default: 256]
  --memory-limit SIZE  Each Restante server's --memory-limit in w8 [default: 128MiB]
  --smoke              Send few messages, to check that everything works

Environment:
  PEERS_HOME  The directory that setup.sh filled [default: `peers` in the temporary directory]
  RESTANTE    The Restante server to measure [default: `restante` on the PATH]";

/// A workload. `README.md` defines each one.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Workload {
    Throughput,
    Latency,
    LatencyUnderLoad,
    Backlog,
    Failover,
    CrashRecovery,
    WorkQueue,
    DeepBacklog,
    Batch,
}

impl Workload {
    const ALL: [Self; 9] = [
        Self::Throughput,
        Self::Latency,
        Self::LatencyUnderLoad,
        Self::Backlog,
        Self::Failover,
        Self::CrashRecovery,
        Self::WorkQueue,
        Self::DeepBacklog,
        Self::Batch,
    ];

    /// The name on the command line and in results. `restante bench` uses the same names.
    pub fn name(self) -> &'static str {
        match self {
            Self::Throughput => "w1",
            Self::Latency => "w2",
            Self::LatencyUnderLoad => "w3",
            Self::Backlog => "w4",
            Self::Failover => "w5",
            Self::CrashRecovery => "w6",
            Self::WorkQueue => "w7",
            Self::DeepBacklog => "w8",
            Self::Batch => "batch",
        }
    }

    /// The default numbers of messages and of seconds after which sending stops.
    fn default_limits(self) -> (u64, u64) {
        match self {
            Self::Throughput | Self::Batch => (32_000_000, 5),
            Self::Latency => (1500, 40),
            Self::LatencyUnderLoad => (u64::MAX, 4),
            Self::Backlog => (200_000, 20),
            Self::Failover => (u64::MAX, 6),
            Self::CrashRecovery => (19_200, 20),
            Self::WorkQueue => (32_000_000, 4),
            Self::DeepBacklog => (2_000_000, 90),
        }
    }
}

#[derive(Debug)]
pub struct Options {
    pub target: String,
    pub workload: Workload,
    /// Sending stops after this many messages or after `duration`, whichever comes first.
    pub messages: u64,
    pub duration: Duration,
    /// Messages per second in the open-loop workloads.
    pub rate: u64,
    pub payload_bytes: usize,
    pub memory_limit: String,
}

impl Options {
    pub fn parse(mut arguments: impl Iterator<Item = String>) -> Result<Self> {
        let target = arguments.next().context("the target is missing")?;
        let name = arguments.next().context("the workload is missing")?;
        let workload = Workload::ALL.into_iter().find(|workload| workload.name() == name);
        let workload = workload.with_context(|| format!("unknown workload {name:?}"))?;
        let (messages, seconds) = workload.default_limits();
        let mut options = Self {
            target,
            workload,
            messages,
            duration: Duration::from_secs(seconds),
            rate: 2000,
            payload_bytes: 256,
            memory_limit: "128MiB".into(),
        };
        while let Some(flag) = arguments.next() {
            let mut value = || arguments.next().with_context(|| format!("{flag} needs a value"));
            let number = |text: String| {
                let number = text.parse::<u64>().ok().filter(|&number| number > 0);
                number.with_context(|| format!("{flag} needs a positive number, not {text:?}"))
            };
            match flag.as_str() {
                "--messages" => options.messages = number(value()?)?,
                "--seconds" => options.duration = Duration::from_secs(number(value()?)?),
                "--rate" => options.rate = number(value()?)?,
                "--payload-bytes" => options.payload_bytes = number(value()?)? as usize,
                "--memory-limit" => options.memory_limit = value()?,
                "--smoke" if workload == Workload::Latency => options.messages = 100,
                "--smoke" => (options.messages, options.rate) = (6400, 200),
                _ => bail!("unknown option {flag:?}"),
            }
        }
        ensure!(options.payload_bytes >= PAYLOAD_BYTES_MIN, "--payload-bytes must be at least {PAYLOAD_BYTES_MIN}");
        Ok(options)
    }
}
