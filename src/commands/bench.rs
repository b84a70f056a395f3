//! `restante bench`: measures a cluster's performance and verifies every message.

use std::io::{self, IsTerminal as _};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use clap::Args;
use futures::StreamExt as _;
use indicatif::{ProgressBar, ProgressStyle};
use restante_client::{self as client, Client, ClientSettings};
use restante_proto::{Name, limits};
use restante_runtime as runtime;
use restante_runtime::Instant;
use serde_json::{Value, json};
use tokio::sync::Notify;

use crate::common::build::unoptimized_warning;
use crate::common::connection::{ConnectArgs, Connection, Security, Token};
use crate::common::failure::{Context as _, Exit, Failure};
use crate::common::files;
use crate::common::interrupt::Interrupt;
use crate::common::output::{self, Output, grouped, human_duration};
use crate::common::table::{self, Align};
use crate::common::values::{self, Ports, Size};
use crate::local::process;
use crate::local::servers::Servers;
use restante_bench::{self as bench, Cluster, Plan, Progress, Restante, Workload, report};

/// Benchmark a cluster: throughput, latency, backlog, failover and crash recovery
///
/// Every workload also counts lost, duplicated, reordered and corrupted messages, and the command
/// exits with 8 if it finds any. It runs against --servers, or with --local against a temporary
/// cluster of child processes.
///
///   w1  throughput: 64 senders to 64 recipients, each sender with 64 messages in flight
///   w2  latency: one sender, one recipient, one message at a time
///   w3  latency under load: 16 senders at a fixed rate; after w1, also at half of w1's rate
///   w4  backlog: messages accumulate for an offline recipient, which then consumes them
///   w5  failover: the leader is killed under the load of w3 (--local only)
///   w6  crash recovery: all servers are killed under load and restarted (--local only)
///   w7  work queue: 16 senders to one queue, and 16 workers that ack each message
///   batch  throughput of send_batch: 4 senders to 4 recipients, each sender with 2 batches in flight
///
/// Run only when named:
///
///   w8  deep backlog: fill rate, memory and disk; then all servers restart and it is drained (--local only)
///   names  many clients: registration rate, memory per client, restart time (--local only)
///   replay  a retained topic is filled with the load of w4, and read from the start
///   blocked-key  a deep backlog waits behind one key of a queue, while a message with another key passes
#[derive(Debug, Args)]
#[command(
    verbatim_doc_comment,
    after_long_help = "\
Examples:
  restante bench --local 3                           the default workloads on a temporary cluster
  restante bench --local 3 w1 w2 --runs 5            medians of five runs
  restante bench --servers 10.0.0.1:8080 w1 --seconds 60 --payload 4KiB
  restante bench --local 3 w8 --backlog 20000000 --memory-limit 256MiB
  restante bench --local 3 names --names 1000000     register a million clients
  restante bench --local 3 w1 --tls --users 10000    with TLS on all links and authentication
  restante bench --local 3 --json | jq .             one JSON object per workload

The benchmark creates clients, queues and topics whose names start with bench-, and removes them afterwards."
)]
pub struct Bench {
    /// Workloads to run: w1 to w8, batch, names, replay or blocked-key [default: those of w1 to w7 and batch that the cluster allows]
    #[arg(value_name = "WORKLOADS", value_delimiter = ',')]
    workloads: Vec<Workload>,
    /// Start a temporary cluster with this many servers
    #[arg(long, value_name = "SERVERS", value_parser = clap::value_parser!(u16).range(1..=9))]
    local: Option<u16>,
    /// Ports on 127.0.0.1 for the --local servers [default: free ports]
    #[arg(long, value_name = "PORTS", requires = "local")]
    ports: Option<Ports>,
    /// Data directory for the --local servers; must be empty, and is kept afterwards [default: a temporary directory]
    #[arg(long, value_name = "DIR", requires = "local")]
    data: Option<PathBuf>,
    /// Extra `restante serve` argument for the --local servers; can be repeated
    #[arg(long, value_name = "ARGUMENT", requires = "local", allow_hyphen_values = true)]
    serve_arg: Vec<String>,
    /// Memory limit of each --local server [default: that of `restante serve`]
    #[arg(long, value_name = "SIZE", requires = "local")]
    memory_limit: Option<Size>,
    /// Turn authentication on in the --local cluster, and run as a user without the role admin. --tls also does that, and
    /// encrypts all links
    #[arg(long, requires = "local")]
    auth: bool,
    /// Number of users, each with a token, to create in the --local cluster; implies --auth
    #[arg(long, value_name = "N", requires = "local", value_parser = clap::value_parser!(u32).range(1..=1_000_000))]
    users: Option<u32>,
    /// Number of times to run each workload
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=1000))]
    runs: u32,

    /// Duration of w1, w3, w5, w7 and batch, in seconds
    #[arg(long, value_name = "SECONDS", default_value_t = 10, value_parser = clap::value_parser!(u64).range(1..=86_400),
          help_heading = "Load")]
    seconds: u64,
    /// Payload size of each message; at least 16 bytes
    #[arg(long, value_name = "SIZE", default_value_t = Size(256), help_heading = "Load")]
    payload: Size,
    /// Number of senders in w1, w4, w6 and w8
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u16).range(1..),
          help_heading = "Load")]
    senders: u16,
    /// Number of recipients in w1
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=1_000_000),
          help_heading = "Load")]
    recipients: u32,
    /// Maximum messages awaiting a publish ack, per sender, in all closed loops but batch
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u32).range(1..=4096),
          help_heading = "Load")]
    max_in_flight: u32,
    /// Stop w1, w7 and batch after this many messages, even if time remains
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), help_heading = "Load")]
    messages: Option<u64>,
    /// Number of messages in w2
    #[arg(long, value_name = "N", default_value_t = 5000, value_parser = clap::value_parser!(u64).range(1..),
          help_heading = "Load")]
    singles: u64,
    /// Messages per second in w3 and w5
    #[arg(long, value_name = "N", default_value_t = 2000, value_parser = clap::value_parser!(u64).range(1..=10_000_000),
          help_heading = "Load")]
    rate: u64,
    /// Number of messages in w4 and replay [default: 200000], and in w8 and blocked-key [default: 2000000]
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u64).range(1..), help_heading = "Load")]
    backlog: Option<u64>,
    /// Wait this long between filling and draining in w4 and replay, such as for a topic to move to the object store
    #[arg(long, value_name = "DURATION", value_parser = values::duration, help_heading = "Load")]
    pause: Option<Duration>,
    /// Number of inboxes over which w8 interleaves its messages
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u32).range(1..=10_000_000),
          help_heading = "Load")]
    inboxes: u32,
    /// Give each message of w8 this TTL, and so a timer. A message that expires counts as lost
    #[arg(long, value_name = "DURATION", value_parser = values::duration, help_heading = "Load")]
    ttl: Option<Duration>,
    /// Give each message of w8 an idempotency key
    #[arg(long, help_heading = "Load")]
    idempotency_keys: bool,
    /// Spread the messages of w7 over this many ordering keys, rounded up to a multiple of 16
    #[arg(long, value_name = "N", default_value_t = 0, value_parser = clap::value_parser!(u64).range(..=10_000_000),
          help_heading = "Load")]
    keys: u64,
    /// Make the queue of w7 keep results for a minute, and store 16 bytes for each job
    #[arg(long, help_heading = "Load")]
    results: bool,
    /// Messages per call in the batch workload
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=100_000),
          help_heading = "Load")]
    batch_size: u64,
    /// Number of clients that the names workload registers
    #[arg(long, value_name = "N", default_value_t = 1_000_000, value_parser = clap::value_parser!(u32).range(1..=100_000_000),
          help_heading = "Load")]
    names: u32,
    /// Maximum unacked deliveries per recipient in w1, w2, w3 and w5
    #[arg(long, value_name = "N", default_value_t = limits::PREFETCH_DEFAULT,
          value_parser = clap::value_parser!(u32).range(1..=i64::from(limits::PREFETCH_MAX)), help_heading = "Load")]
    prefetch: u32,
    /// How long a client waits for an unresponsive server before failing over. Each client pings three times per
    /// timeout, which adds load with thousands of clients
    #[arg(long, value_name = "DURATION", default_value = "1s", value_parser = values::duration, help_heading = "Load")]
    silence_timeout: Duration,

    #[command(flatten)]
    output: Output,
}

/// Upper bound on a message's size in an inbox beyond its payload. Used to size the quotas of `--local` servers.
const MESSAGE_OVERHEAD_BYTES: u64 = limits::MESSAGE_OVERHEAD_BYTES + 64;

impl Bench {
    /// Runs the workloads and prints the results. Fails if any message was lost, duplicated, reordered or corrupted.
    pub async fn run(&self, flags: &ConnectArgs) -> Result<(), Failure> {
        let mut interrupt = Interrupt::new()?;
        let workloads = self.workloads()?;
        if self.payload.0 > limits::PAYLOAD_BYTES_MAX as u64 {
            let max = Size(limits::PAYLOAD_BYTES_MAX as u64);
            return Err(Failure::new(
                Exit::Usage,
                format!("--payload {} exceeds the maximum payload size of {max}", self.payload),
            ));
        }
        if let Some(warning) = unoptimized_warning() {
            output::print_stderr(&format!("warning: {warning}"));
        }
        let mut cluster = interrupt.race(self.cluster(flags)).await?;
        let measured = self.measure_until_interrupted(&mut interrupt, &mut cluster, &workloads).await;
        if let Target::Local(local) = &mut cluster {
            tokio::select! {
                biased;
                // Ctrl-C skips the graceful stop; dropping the servers kills them.
                _ = interrupt.next() => {}
                _ = local.servers.stop() => {}
            }
        }
        let results = measured?;
        if !self.output.json {
            output::print(&results_table(&results))?;
        }
        let faults = report::faults(&results);
        if faults.is_empty() { Ok(()) } else { Err(Failure::new(Exit::VerificationFailed, faults.join("; "))) }
    }

    fn workloads(&self) -> Result<Vec<Workload>, Failure> {
        if self.workloads.is_empty() {
            let possible = |workload: &Workload| match workload {
                // Failover needs a quorum to survive the leader.
                Workload::W5 => self.local.is_some_and(|servers| servers >= 3),
                other => self.local.is_some() || !other.kills(),
            };
            return Ok(Workload::DEFAULT.into_iter().filter(possible).collect());
        }
        match self.workloads.iter().find(|workload| workload.kills() && self.local.is_none()) {
            Some(workload) => {
                Err(Failure::new(Exit::Usage, format!("{workload} kills servers, so it requires --local"))
                    .hint("Pass --local 3, or omit the workload."))
            }
            None if self.workloads.contains(&Workload::W5) && self.local.is_some_and(|servers| servers < 3) => {
                Err(Failure::new(Exit::Usage, "w5 kills the leader, so it requires at least three servers")
                    .hint("Pass --local 3."))
            }
            None => Ok(self.workloads.clone()),
        }
    }

    async fn cluster(&self, flags: &ConnectArgs) -> Result<Target, Failure> {
        if let Some(count) = self.local {
            return Ok(Target::Local(Box::new(self.local_cluster(count, flags.tls).await?)));
        }
        // Connect once with `--timeout`, so an unreachable cluster fails fast and not after the benchmark's longer
        // timeout.
        let connection = flags.resolve()?;
        connection.connect(None).await?.close().await;
        Ok(Target::External(Box::new(connection)))
    }

    async fn local_cluster(&self, count: u16, tls: bool) -> Result<LocalCluster, Failure> {
        let ports = match &self.ports {
            Some(ports) if ports.0.len() == usize::from(count) => ports.clone(),
            Some(ports) => {
                let named = ports.0.len();
                return Err(Failure::new(Exit::Usage, format!("--ports lists {named} ports, but --local is {count}")));
            }
            None => process::free_ports(usize::from(count)).await?,
        };
        process::check_ports(&ports, "bench --local 3").await?;
        let (data, temporary) = files::data_directory(self.data.as_deref(), "restante-bench-")?;
        let mut servers = Servers::new(&ports, &data)?;
        let backlog = self.plan().deep_backlog;
        let bytes = backlog.saturating_mul(self.payload.0 + MESSAGE_OVERHEAD_BYTES);
        let mut arguments = vec![
            format!("--inbox-bytes={}", limits::INBOX_BYTES_DEFAULT.max(bytes)),
            format!(
                "--clients={}",
                limits::CLIENTS_DEFAULT.max(u64::from(self.recipients.max(self.names).max(self.inboxes)) * 2)
            ),
        ];
        arguments.extend(self.memory_limit.map(|limit| format!("--memory-limit={}", limit.0)));
        arguments.extend(self.serve_arg.iter().cloned());
        servers.set_arguments(arguments);
        if tls {
            servers.enable_tls(&data.join("security"))?;
        } else if self.auth || self.users.is_some() {
            servers.enable_authentication();
        }
        Ok(LocalCluster { user: servers.security.clone(), servers, _temporary: temporary })
    }

    /// Runs the workloads until Ctrl-C. On an external cluster, the first Ctrl-C deregisters the benchmark's clients
    /// and the second exits immediately.
    async fn measure_until_interrupted(
        &self,
        interrupt: &mut Interrupt,
        cluster: &mut Target,
        workloads: &[Workload],
    ) -> Result<Vec<Value>, Failure> {
        let mut is_external = matches!(cluster, Target::External(_));
        let cancel = Notify::new();
        let mut measuring = std::pin::pin!(self.measure(cluster, workloads, &cancel));
        loop {
            tokio::select! {
                biased;
                _ = interrupt.next() => match std::mem::take(&mut is_external) {
                    true => cancel.notify_one(),
                    false => return Err(Failure::interrupted()),
                },
                measured = &mut measuring => return measured,
            }
        }
    }

    async fn measure(
        &self,
        cluster: &mut Target,
        workloads: &[Workload],
        cancel: &Notify,
    ) -> Result<Vec<Value>, Failure> {
        let started_at = runtime::now();
        if let Target::Local(local) = cluster {
            local.servers.start_all()?;
            local.servers.wait_for_leader().await?;
        }
        let start_s = started_at.elapsed().as_secs_f64();
        let security = match cluster {
            Target::Local(local) => {
                local.create_users(self.users.unwrap_or(1)).await.context("cannot create the users")?;
                local.user.clone()
            }
            Target::External(connection) => connection.security.clone(),
        };
        let plan = self.plan();
        let mut results = Vec::new();
        for run in 0..self.runs {
            self.record(&mut results, run, self.start_record(&plan, &security, start_s))?;
            let mut half_of_w1 = 0;
            for &workload in workloads {
                let result = self.measure_one(cluster, workload, plan.clone(), run, cancel).await?;
                if workload == Workload::W1 {
                    half_of_w1 = result["acked_per_s"].as_f64().map_or(0, |rate| rate as u64 / 2);
                }
                self.record(&mut results, run, result)?;
                if workload == Workload::W3 && half_of_w1 > 0 {
                    let plan = Plan { rate: half_of_w1, ..plan.clone() };
                    let mut result = self.measure_one(cluster, workload, plan, run, cancel).await?;
                    result["w"] = "w3-half".into();
                    self.record(&mut results, run, result)?;
                }
            }
        }
        Ok(results)
    }

    /// Runs one workload until it ends or `cancel` is notified, and then removes what it created.
    async fn measure_one(
        &self,
        cluster: &mut Target,
        workload: Workload,
        plan: Plan,
        run: u32,
        cancel: &Notify,
    ) -> Result<Value, Failure> {
        let [user, admin] = cluster.settings();
        let progress = Arc::new(Progress::default());
        let restante = Restante::new(user, workload, plan);
        let work = async {
            let result = tokio::select! {
                biased;
                () = cancel.notified() => None,
                result = restante.run(cluster, admin, Arc::clone(&progress)) => Some(result),
            };
            let prefix = if result.is_none() { "interrupted, " } else { "" };
            progress.phase(format!("{workload} {}: {prefix}cleaning up", workload.title()));
            let cleaned = restante.clean_up().await;
            result.transpose().and_then(|result| cleaned.map(|()| result))
        };
        let result = with_progress(&progress, run, self.runs, work).await;
        result.map_err(|error| failure(error).context(workload))?.ok_or_else(Failure::interrupted)
    }

    fn plan(&self) -> Plan {
        Plan {
            payload_bytes: self.payload.0 as usize,
            senders: usize::from(self.senders),
            recipients: self.recipients as usize,
            max_in_flight: self.max_in_flight as usize,
            seconds: self.seconds,
            messages: self.messages,
            singles: self.singles,
            rate: self.rate,
            backlog: self.backlog.unwrap_or(Plan::DEFAULT.backlog),
            pause: self.pause.unwrap_or_default(),
            deep_backlog: self.backlog.unwrap_or(Plan::DEFAULT.deep_backlog),
            fill_timeout: None,
            inboxes: self.inboxes as usize,
            ttl: self.ttl,
            idempotency_keys: self.idempotency_keys,
            keys: self.keys,
            results: self.results,
            batch_size: self.batch_size,
            prefetch: self.prefetch,
            names: self.names as usize,
            heartbeat_timeout: self.silence_timeout,
        }
    }

    fn start_record(&self, plan: &Plan, security: &Security, start_s: f64) -> Value {
        json!({
            "w": "start", "start_s": start_s, "unix": runtime::unix_millis() / 1000,
            "config": {
                "version": env!("CARGO_PKG_VERSION"), "servers": self.local, "serve": self.serve_arg,
                "receipt": "synced on a majority", "body_bytes": plan.payload_bytes, "senders": plan.senders,
                "recipients": plan.recipients, "window": plan.max_in_flight, "seconds": plan.seconds,
                "memory_limit": self.memory_limit.map(|limit| limit.0),
                "tls": security.tls.is_some(), "token": security.token.is_some(), "users": self.users,
            },
        })
    }

    /// Stores a result, and prints it immediately with `--json`.
    fn record(&self, results: &mut Vec<Value>, run: u32, mut result: Value) -> Result<(), Failure> {
        result["target"] = "restante".into();
        result["run"] = run.into();
        if self.output.json {
            output::print(&format!("{result}\n"))?;
        }
        results.push(result);
        Ok(())
    }
}

/// Recovers the typed error of a workload, which decides the exit code and the hint.
fn failure(error: anyhow::Error) -> Failure {
    error
        .downcast::<Failure>()
        .or_else(|error| error.downcast::<client::Error>().map(Failure::from))
        .or_else(|error| error.downcast::<client::BackupError>().map(Failure::from))
        .unwrap_or_else(|error| Failure::new(Exit::Failed, format!("{error:#}")))
}

/// Awaits `work` while reporting progress on stderr: a spinner on a terminal, otherwise one line per stage.
async fn with_progress<T>(progress: &Progress, run: u32, runs: u32, work: impl Future<Output = T>) -> T {
    const POLL_INTERVAL: Duration = Duration::from_millis(100);
    let bar = io::stderr().is_terminal().then(|| {
        let style =
            ProgressStyle::with_template("{spinner} {msg}").unwrap_or_else(|_| ProgressStyle::default_spinner());
        ProgressBar::new_spinner().with_style(style)
    });
    let mut stage: String = String::new();
    let mut since: Instant = runtime::now();
    let mut work = std::pin::pin!(work);
    loop {
        let polled = runtime::timeout(POLL_INTERVAL, &mut work).await;
        let (now, publish_acks, deliveries) = progress.now();
        let changed = now != stage;
        if changed {
            stage = now;
            since = runtime::now();
        }
        let which = if runs > 1 { format!("run {} of {runs}: ", run + 1) } else { String::new() };
        match &bar {
            Some(bar) => bar.set_message(format!(
                "{which}{stage}: {} publish acks, {} deliveries, {}",
                grouped(publish_acks),
                grouped(deliveries),
                human_duration(since.elapsed())
            )),
            None if changed => output::print_stderr(&format!("{which}{stage}")),
            None => {}
        }
        if let Some(bar) = &bar {
            bar.tick();
        }
        if let Ok(done) = polled {
            bar.iter().for_each(ProgressBar::finish_and_clear);
            return done;
        }
    }
}

/// Formats the median and range of each measurement across all runs.
fn results_table(results: &[Value]) -> String {
    let lines = report::lines(results);
    let number = |value: f64, unit: report::Unit| {
        let digits = if value.fract().abs() > 1e-9 {
            format!(".{}", (value.fract().abs() * 10.0) as u64)
        } else {
            String::new()
        };
        format!("{}{digits} {}", grouped(value.abs() as u64), unit.suffix()).trim_end().to_owned()
    };
    let mut previous = "";
    let mut rows = Vec::new();
    for line in &lines {
        let workload = if line.workload == previous { "" } else { &line.workload };
        previous = &line.workload;
        let [median, min, max] = line.values;
        let spread =
            if min < max { format!("{} to {}", number(min, line.unit), number(max, line.unit)) } else { String::new() };
        rows.push([workload.to_owned(), line.what.to_owned(), number(median, line.unit), spread]);
    }
    let columns = [("", Align::Left), ("METRIC", Align::Left), ("MEDIAN", Align::Right), ("RANGE", Align::Left)];
    table::render(columns, &rows)
}

/// The cluster being benchmarked.
enum Target {
    Local(Box<LocalCluster>),
    External(Box<Connection>),
}

struct LocalCluster {
    servers: Servers,
    /// How the workloads connect.
    user: Security,
    _temporary: Option<tempfile::TempDir>,
}

/// Number of users that are created concurrently.
const USERS_AT_ONCE: usize = 500;

impl LocalCluster {
    /// Creates `count` users with tokens if authentication is on, and lets the workloads run as the last one.
    async fn create_users(&mut self, count: u32) -> Result<(), Failure> {
        if self.user.token.is_none() {
            return Ok(());
        }
        let servers = self.servers.all().iter().map(process::Server::address);
        let client = Client::connect_with(self.servers.security.secure(ClientSettings::new(servers))).await?;
        let access = client.access();
        // The workloads do not use this role. It is checked first, and so gives each check some rules that do not match.
        let own = ["send client:${user}/*", "consume client:${user}", "send queue:jobs.*", "publish topic:d.${user}.>"];
        access.create_role("account", &own).await?;
        access.create_role("bench", &bench::PERMISSIONS).await?;
        let create = async |index| {
            let name = format!("user-{index}");
            access.create_user(&name, &["account", "bench"]).await?;
            access.create_token(&name, "", None).await
        };
        let mut tokens = futures::stream::iter(0..count).map(create).buffered(USERS_AT_ONCE);
        while let Some(token) = tokens.next().await {
            self.user.token = Some(Token::Fixed(token?.secret));
        }
        client.close().await;
        Ok(())
    }
}

impl Target {
    fn local_servers(&mut self) -> Result<&mut Servers, Failure> {
        match self {
            Self::Local(local) => Ok(&mut local.servers),
            Self::External(_) => {
                Err(Failure::new(Exit::Usage, "cannot kill the servers of an external cluster; pass --local 3"))
            }
        }
    }

    /// The client settings of the workloads' user, and of an administrator.
    fn settings(&self) -> [ClientSettings; 2] {
        let (servers, users) = match self {
            Self::Local(local) => {
                let servers = local.servers.all().iter().map(process::Server::address).collect();
                (servers, [&local.user, &local.servers.security])
            }
            Self::External(connection) => (connection.servers.clone(), [&connection.security; 2]),
        };
        users.map(|user| user.secure(ClientSettings::new(servers.clone())))
    }
}

#[async_trait(?Send)]
impl Cluster for Target {
    fn pids(&self) -> Vec<u32> {
        match self {
            Self::Local(local) => local.servers.pids(),
            Self::External(_) => Vec::new(),
        }
    }

    fn data_directories(&self) -> Vec<PathBuf> {
        match self {
            Self::Local(local) => local.servers.all().iter().map(|server| server.data.clone()).collect(),
            Self::External(_) => Vec::new(),
        }
    }

    async fn kill_leader(&mut self, _inboxes: &[Name]) -> anyhow::Result<String> {
        let servers = self.local_servers()?;
        let (leader, _) = servers.wait_for_leader().await?;
        servers.kill(leader).await?;
        Ok(format!("server {}", servers.all()[leader].name))
    }

    async fn kill_all(&mut self) -> anyhow::Result<()> {
        Ok(self.local_servers()?.kill_all().await?)
    }

    async fn restart_killed(&mut self) -> anyhow::Result<()> {
        Ok(self.local_servers()?.start_all()?)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser as _;

    use super::*;
    use crate::cli::Arguments;
    use crate::cli::Command;

    #[test]
    fn default_workloads_skip_failover_below_three_servers() {
        let workloads = |given: &[&str]| {
            let arguments = Arguments::try_parse_from([&["restante", "bench"][..], given].concat()).unwrap();
            let Command::Bench(bench) = arguments.command else { unreachable!("parsed a bench command") };
            bench.workloads().unwrap()
        };
        let [w1, w2, w3, w4, _, w6, w7, batch] = Workload::DEFAULT;
        assert_eq!(workloads(&["--local", "3"]), Workload::DEFAULT);
        assert_eq!(workloads(&["--local", "2"]), [w1, w2, w3, w4, w6, w7, batch]);
        assert_eq!(workloads(&[]), [w1, w2, w3, w4, w7, batch]);
    }
}
