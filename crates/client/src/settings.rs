//! Client configuration.

use std::collections::BTreeMap;
use std::time::Duration;

use crate::credentials::Credentials;
use crate::error::Error;
use crate::message::millis_rounded_up;
use restante_proto::limits;
use restante_proto::messaging::consumer::ConsumerLabel;
use restante_proto::{ClusterId, Name};

/// Client configuration. [`ClientSettings::new`] provides defaults for everything except the servers.
#[derive(Debug, Clone)]
pub struct ClientSettings {
    /// The `host:port` of one or more servers, tried in order. The remaining servers are discovered on connecting. To
    /// spread many clients, vary the order or set `preferred_server`.
    ///
    /// The address of a TCP load balancer is enough, even if the servers' own addresses are unreachable from here.
    pub servers: Vec<String>,
    /// The server to connect to if it is ready within `connect_timeout`. The client does not return to it after a
    /// failover. Through a load balancer, it reconnects for that long until the balancer picks this server.
    pub preferred_server: Option<Name>,
    /// Whether the client also dials the addresses that the servers advertise. Turn it off if those lead elsewhere from here, as they can
    /// behind NAT. Default: `true`.
    pub discovers_servers: bool,
    /// The id of the only cluster that the client may use. By default it stays with the first cluster that it reaches, and
    /// moves only to one that was restored from it, once the first has not answered for 5 s.
    pub cluster: Option<ClusterId>,
    /// What to authenticate with. Default: nothing, which suits a client certificate and servers without authentication.
    pub credentials: Option<Credentials>,
    /// The namespace to act in. Default: that of the user. Only administrators of the cluster may choose another one.
    pub namespace: Option<Name>,
    /// Encrypts every connection, and verifies that each server's certificate names the host that was dialed. Default:
    /// plain text.
    #[cfg(feature = "tls")]
    pub tls: Option<restante_runtime::tls::ClientTls>,
    /// Whether to send credentials without TLS to servers other than `localhost` and loopback addresses, including
    /// discovered ones. Set it only if something else encrypts the traffic. Default: `false`.
    pub allow_plaintext_credentials: bool,
    /// Timeout for requests other than sends, including failovers. It does not affect how soon the client fails over.
    /// Default: 10 s.
    pub timeout: Duration,
    /// Whether a timeout that is left at 10 s grows to 60 s while a server works on the request. A server that cannot
    /// commit redirects its clients, so one that keeps the connection and answers pings is only slow. Any other timeout
    /// is exact. Default: `true`.
    pub extends_default_timeout: bool,
    /// Time after which an unacked send is reported as unknown. Default: none. The client keeps retrying the send
    /// afterwards, so sending it again may create a duplicate. Without it, a send that needs an upgrade of the cluster is
    /// still reported after [`Self::timeout`].
    pub send_timeout: Option<Duration>,
    /// Name and version of the application, shown in server logs.
    pub agent: String,
    /// How listings show this client's queue consumers. [`ConsumeOptions::name`] replaces the name.
    /// [`Client::connect_with`](crate::Client::connect_with) fills in a missing host and pid with those of this process.
    pub consumer_label: ConsumerLabel,
    /// The client fails over when a server answers nothing for this long. Deliveries are not answers, but the time that
    /// they take to arrive is added. A ping always gets two measured round trips, of up to 2 s each. Default: 1 s.
    ///
    /// Pings are sent every third of this time. On an idle connection the interval grows to a tenth of the idle time,
    /// up to five times this value and at most 10 s.
    pub heartbeat_timeout: Duration,
    /// The client also tries the next server when connecting, or then the handshake, takes this long. The last six such attempts
    /// continue, and the first server to answer is used, so the round trip may be longer than this. It also limits the wait for
    /// the preferred server to find a leader. Default: 500 ms.
    ///
    /// Connecting with TLS may take twice as long, and a handshake with a password four times. After handshakes with
    /// credentials or a namespace have timed out, they are given up to ten times as long.
    pub connect_timeout: Duration,
    /// Initial reconnect delay, doubled after each round through all servers. Default: 10 ms.
    pub backoff_min: Duration,
    /// Maximum reconnect delay. Default: 2 s. The delay is also capped at 250 ms or a sixteenth of the outage so far,
    /// whichever is greater.
    pub backoff_max: Duration,
    /// How long closing waits for outstanding operations. Default: 2 s.
    pub close_timeout: Duration,
    /// Maximum number of unacked sends per producer. Lowered automatically if it exceeds the cluster's quota.
    pub max_in_flight: u32,
    /// Maximum bytes of unacked sends across all producers. One send, or one part of a batch, is always
    /// allowed. Default: 32 MiB.
    pub max_pending_bytes: usize,
    /// Idle time after which a producer confirms its received publish acks with a separate command, so that the cluster
    /// can discard their outcomes. Default: 200 ms.
    pub confirm_after: Duration,
}

/// Effectively infinite, but unlike `Duration::MAX` it can be added to an instant without overflow.
const DURATION_MAX: Duration = Duration::from_secs(30 * 365 * 24 * 60 * 60);

impl ClientSettings {
    /// The default of [`Self::timeout`].
    pub const DEFAULT_TIMEOUT: Duration = Duration::from_secs(10);

    /// Returns the default settings for these `host:port` addresses.
    pub fn new(servers: impl IntoIterator<Item = impl Into<String>>) -> Self {
        Self {
            servers: servers.into_iter().map(Into::into).collect(),
            preferred_server: None,
            discovers_servers: true,
            cluster: None,
            credentials: None,
            namespace: None,
            #[cfg(feature = "tls")]
            tls: None,
            allow_plaintext_credentials: false,
            timeout: Self::DEFAULT_TIMEOUT,
            extends_default_timeout: true,
            send_timeout: None,
            agent: concat!("restante/", env!("CARGO_PKG_VERSION")).to_owned(),
            consumer_label: ConsumerLabel::default(),
            heartbeat_timeout: Duration::from_secs(1),
            connect_timeout: Duration::from_millis(500),
            backoff_min: Duration::from_millis(10),
            backoff_max: Duration::from_secs(2),
            close_timeout: Duration::from_secs(2),
            // Slightly below the server's quota, so that late confirmations do not cause rejections.
            max_in_flight: limits::PRODUCER_IN_FLIGHT_DEFAULT - limits::PRODUCER_IN_FLIGHT_DEFAULT / 16,
            max_pending_bytes: 32 << 20,
            confirm_after: Duration::from_millis(200),
        }
    }

    /// Whether connections are encrypted.
    pub(crate) fn uses_tls(&self) -> bool {
        #[cfg(feature = "tls")]
        return self.tls.is_some();
        #[cfg(not(feature = "tls"))]
        false
    }

    /// Clamps every duration to [`DURATION_MAX`].
    pub(super) fn bounded(mut self) -> Self {
        for time in [
            &mut self.timeout,
            &mut self.heartbeat_timeout,
            &mut self.connect_timeout,
            &mut self.backoff_min,
            &mut self.backoff_max,
            &mut self.close_timeout,
            &mut self.confirm_after,
        ] {
            *time = DURATION_MAX.min(*time);
        }
        self.send_timeout = self.send_timeout.map(|time| time.min(DURATION_MAX));
        self
    }
}

/// The options of a [`QueueConsumer`](crate::QueueConsumer).
///
/// ```
/// # use std::time::Duration;
/// let options = restante_client::ConsumeOptions::default().prefetch(100).lease(Duration::from_secs(5));
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct ConsumeOptions {
    pub(crate) prefetch: u32,
    pub(crate) lease_ms: Option<u64>,
    pub(crate) auto_extend: bool,
    pub(crate) sender: Option<String>,
    pub(crate) name: Option<String>,
    pub(crate) shares_process: bool,
    pub(crate) confirms_stops: bool,
}

impl Default for ConsumeOptions {
    fn default() -> Self {
        Self {
            prefetch: 16,
            lease_ms: None,
            auto_extend: true,
            sender: None,
            name: None,
            shares_process: false,
            confirms_stops: false,
        }
    }
}

impl ConsumeOptions {
    /// Sets the maximum number of leases, including those of jobs being handled: 1 to 65,536. Default: 16.
    ///
    /// Prefetched messages are not available to other consumers. Choose the concurrency for slow jobs, and hundreds or
    /// more for the highest throughput.
    pub fn prefetch(self, prefetch: u32) -> Self {
        Self { prefetch, ..self }
    }

    /// Sets the duration of a lease: 1 ms to 12 hours, rounded up to milliseconds. Default: the queue's setting.
    pub fn lease(self, duration: Duration) -> Self {
        Self { lease_ms: Some(millis_rounded_up(duration)), ..self }
    }

    /// Sets whether the client extends the consumer's leases after each third of their duration. Default: `true`.
    ///
    /// Without that, a job that hangs loses its lease, and one that takes long must call
    /// [`Job::extend`](crate::Job::extend). Time in the prefetch then counts against the lease too. The client still
    /// extends the leases once after a failover, because only that tells which of them have ended meanwhile. It also
    /// extends those whose messages a slow link keeps from the application.
    pub fn auto_extend(self, auto_extend: bool) -> Self {
        Self { auto_extend, ..self }
    }

    /// Sets the registered client that results and replies come from. Default: the anonymous sender.
    pub fn sender(self, name: impl Into<String>) -> Self {
        Self { sender: Some(name.into()), ..self }
    }

    /// Sets the name under which listings show the consumer: 1 to 255 bytes without control characters. It need not be
    /// unique. Default: that of [`ClientSettings::consumer_label`].
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { name: Some(name.into()), ..self }
    }
}

/// By default, a worker leases at most this many jobs of a queue beyond its concurrency.
const EXTRA_PREFETCH_DEFAULT: u32 = 4096;
/// The highest weight of a queue.
const WEIGHT_MAX: u32 = 1000;

/// The options of a [`Worker`](crate::Worker).
///
/// ```
/// # use std::time::Duration;
/// let options = restante_client::WorkerOptions::new(8).job_timeout(Duration::from_secs(300)).name("thumbnails");
/// ```
#[derive(Debug, Clone, PartialEq, Eq)]
#[must_use]
pub struct WorkerOptions {
    pub(crate) concurrency: u32,
    pub(crate) job_timeout: Option<Duration>,
    pub(crate) stop_timeout: Option<Duration>,
    pub(crate) max_jobs: Option<u64>,
    max_prefetch: Option<u32>,
    pub(crate) weights: BTreeMap<String, u32>,
    consumer: ConsumeOptions,
}

impl WorkerOptions {
    /// A worker that runs up to `concurrency` jobs at once, over all of its queues: 1 to 65,536.
    pub fn new(concurrency: u32) -> Self {
        Self {
            concurrency,
            job_timeout: None,
            stop_timeout: Some(Duration::from_secs(5)),
            max_jobs: None,
            max_prefetch: None,
            weights: BTreeMap::new(),
            consumer: ConsumeOptions::default(),
        }
    }

    /// Interrupts a handler that runs longer than this, and retries its job once it has ended, which counts an attempt. Time
    /// during which its results wait for space does not count. Default: `None`, so a handler that hangs keeps its lease.
    pub fn job_timeout(self, timeout: impl Into<Option<Duration>>) -> Self {
        Self { job_timeout: timeout.into().map(|timeout| timeout.min(DURATION_MAX)), ..self }
    }

    /// How long [`Worker::run`](crate::Worker::run) lets an [interrupted](crate::JobContext::interrupted) handler continue before it
    /// drops the handler's future. With `None`, a handler that hangs keeps its slot for ever. Default: 5 s.
    pub fn stop_timeout(self, timeout: impl Into<Option<Duration>>) -> Self {
        Self { stop_timeout: timeout.into().map(|timeout| timeout.min(DURATION_MAX)), ..self }
    }

    /// Stops the worker once it has started this many jobs. Default: `None`.
    ///
    /// [Declined](crate::Job::decline) jobs do not count. After the last start, the worker waits up to 1 s for a decline.
    pub fn max_jobs(self, jobs: impl Into<Option<u64>>) -> Self {
        Self { max_jobs: jobs.into(), ..self }
    }

    /// Sets the weight of one of the worker's queues: 1 to 1,000. Default: 1.
    ///
    /// While several queues have jobs waiting, each starts a share of the jobs in proportion to its weight. A queue without
    /// jobs leaves its share to the others.
    pub fn weight(mut self, queue: impl Into<String>, weight: u32) -> Self {
        self.weights.insert(queue.into(), weight);
        self
    }

    /// Limits the leases per queue, including those of running jobs. A value below the concurrency has the effect of the
    /// concurrency. Default: 4,096 more than the concurrency.
    ///
    /// The worker leases more jobs than it can start only while they take less than 10 ms each.
    pub fn max_prefetch(self, leases: u32) -> Self {
        Self { max_prefetch: Some(leases), ..self }
    }

    /// See [`ConsumeOptions::lease`].
    pub fn lease(self, duration: Duration) -> Self {
        Self { consumer: self.consumer.lease(duration), ..self }
    }

    /// See [`ConsumeOptions::sender`].
    pub fn sender(self, name: impl Into<String>) -> Self {
        Self { consumer: self.consumer.sender(name), ..self }
    }

    /// See [`ConsumeOptions::name`].
    pub fn name(self, name: impl Into<String>) -> Self {
        Self { consumer: self.consumer.name(name), ..self }
    }

    pub(crate) fn prefetch_max(&self) -> u32 {
        let default = self.concurrency.saturating_add(EXTRA_PREFETCH_DEFAULT);
        self.max_prefetch.unwrap_or(default).max(self.concurrency).min(limits::PREFETCH_MAX)
    }

    /// Checks the options, and returns those with which the consumer of each of its `queues` starts.
    pub(crate) fn consumer(&self, queues: usize) -> Result<ConsumeOptions, Error> {
        let concurrency = self.concurrency;
        let max = limits::PREFETCH_MAX;
        if !(1..=max).contains(&concurrency) {
            return Err(Error::InvalidWorker(format!("concurrency must be between 1 and {max}, not {concurrency}")));
        }
        if self.job_timeout == Some(Duration::ZERO) {
            return Err(Error::InvalidWorker("job_timeout must be longer than 0, or unset".to_owned()));
        }
        if let Some((queue, weight)) = self.weights.iter().find(|(_, weight)| !(1..=WEIGHT_MAX).contains(*weight)) {
            let rule = format!("the weight of queue {queue} must be between 1 and {WEIGHT_MAX}, not {weight}");
            return Err(Error::InvalidWorker(rule));
        }
        let prefetch = self.max_jobs.map_or(concurrency, |jobs| jobs.clamp(1, concurrency.into()) as u32);
        Ok(ConsumeOptions { shares_process: queues > 1, confirms_stops: true, ..self.consumer.clone() }
            .prefetch(prefetch))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn huge_durations_are_clamped() {
        let mut settings = ClientSettings::new(["a:1"]);
        let longest = Duration::MAX;
        settings.timeout = longest;
        settings.heartbeat_timeout = longest;
        settings.send_timeout = Some(longest);
        let settings = settings.bounded();
        let times = [settings.timeout, settings.heartbeat_timeout, settings.send_timeout.unwrap_or_default()];
        assert_eq!(times, [DURATION_MAX; 3]);
        assert_eq!(settings.close_timeout, Duration::from_secs(2), "shorter durations are unchanged");
    }
}
