//! The connection lifecycle: handshake, heartbeats and failover.

use std::time::Duration;

use bytes::BytesMut;

use super::background::{Attempt, AttemptId, Background, Step};
use super::bandwidth::BandwidthEstimate;
use super::cluster_pin::ClusterPin;
use super::heartbeat::{Heartbeat, INTERVALS};
use super::login::Login;
use super::servers::{Servers, is_revocation};
use super::{ClientSession, Error, Output};
use crate::settings::ClientSettings;
use restante_proto::security::auth::{AuthFailure, Secret};
use restante_proto::wire::client::{REQUEST_KIND, RelatedClusters, Request};
use restante_proto::wire::frame;
use restante_proto::{AccessKind, CLIENT_MAGIC, CLIENT_VERSIONS, ClusterId, ErrorCode, Name, ServerAddress};
use restante_runtime::tls::TlsError;

#[derive(Debug)]
enum Phase {
    /// Disconnected until the next attempt at `at`.
    Waiting { at: Duration },
    /// The driver is calling the application's token source.
    Fetching { deadline: Duration },
    /// The driver is opening a connection.
    Connecting { since: Duration, deadline: Duration },
    /// `Hello` was sent, and `Welcome` is outstanding.
    Handshake { since: Duration, deadline: Duration },
    /// The handshake is complete.
    Up { since: Duration, server: ServerAddress },
    /// The session has ended.
    Closed,
}

/// The connection's state.
#[derive(Debug)]
pub(super) struct ServerLink {
    phase: Phase,
    pub(super) servers: Servers,
    /// The protocol versions that the connected server supports.
    pub(super) server_versions: restante_proto::VersionRange,
    login: Login,
    background: Background,
    /// How long the last connection took to open.
    connect_time: Duration,
    /// How long the last answer to a `Hello` took.
    handshake_time: Duration,
    cluster: ClusterPin,
    heartbeat: Heartbeat,
    /// How many of the next handshakes are padded to [`PADDED_HELLO_BYTES`].
    padded_hellos: u32,
    last_sent: Duration,
    bandwidth: BandwidthEstimate,
    /// When a frame other than a ping or pong was last sent or received.
    last_activity: Duration,
    /// The id of a ping waiting to be sent.
    ping: Option<u64>,
    pings: u64,
    /// Why the last connection or attempt ended. A recent redirect takes precedence over failed attempts.
    pub(super) cause: String,
    redirected_at: Option<Duration>,
    /// The preferred server has been tried. The client does not go back to it afterwards.
    preferred_chosen: bool,
    /// Until when to retry a preferred server that has no leader, counted from its first `Welcome`.
    preferred_deadline: Option<Duration>,
}

/// A connection on which the server answers for this long resets the reconnect backoff, and the count of rejections.
const STABLE_AFTER: Duration = Duration::from_secs(1);
/// How long the reason for a redirect is reported instead of later connection errors.
const REDIRECT_CAUSE_LIFETIME: Duration = Duration::from_secs(2);
/// Maximum time between pings. It must stay well below the server's idle timeout.
const PING_INTERVAL_MAX: Duration = Duration::from_secs(10);
/// Delay before calling a token source again that has failed.
const FETCH_RETRY_DELAY: Duration = Duration::from_secs(1);
/// A server without a working leader redirects its clients within this time.
const SERVED_AFTER: Duration = Duration::from_secs(3);
/// By how much the default timeout is extended at a time, and in all.
const EXTENSION_STEP: Duration = Duration::from_millis(500);
const EXTENSION_MAX: Duration = Duration::from_secs(50);
/// How many connect timeouts a server gets at most to accept a client that another has rejected.
const ROUND_TIMEOUT_FACTOR_MAX: u32 = 10;
/// After a lost connection, a `Hello` is padded to this size, which exceeds the Ethernet MTU. The path to the next server may
/// lose large packets, and a handshake times out sooner than a heartbeat. Each server gets at most one such attempt, because
/// a path that carries only small requests is better than none.
const PADDED_HELLO_BYTES: usize = 2 << 10;

impl ServerLink {
    pub(super) fn new(settings: &ClientSettings) -> Self {
        Self {
            phase: Phase::Waiting { at: Duration::ZERO },
            servers: Servers::new(&settings.servers, settings.backoff_min, settings.backoff_max),
            server_versions: CLIENT_VERSIONS,
            login: Login::new(settings),
            background: Background::default(),
            connect_time: Duration::ZERO,
            handshake_time: Duration::ZERO,
            cluster: ClusterPin::new(settings.cluster),
            heartbeat: Heartbeat::default(),
            padded_hellos: 0,
            last_sent: Duration::ZERO,
            bandwidth: BandwidthEstimate::default(),
            last_activity: Duration::ZERO,
            ping: None,
            pings: 0,
            cause: "no connection attempt has finished yet".to_owned(),
            redirected_at: None,
            preferred_chosen: settings.preferred_server.is_none(),
            preferred_deadline: None,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.phase, Phase::Up { .. })
    }

    /// Whether frames may be exchanged.
    pub(super) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Up { .. } | Phase::Handshake { .. })
    }

    /// Whether a timeout suggests that the link has little bandwidth.
    pub(super) fn is_slow(&self) -> bool {
        self.bandwidth.is_slow()
    }

    pub(super) fn server(&self) -> Option<&ServerAddress> {
        match &self.phase {
            Phase::Up { server, .. } => Some(server),
            _ => None,
        }
    }

    /// The connected server's name. Panics if the handshake is not complete.
    pub(super) fn server_name(&self) -> &Name {
        &self.server().expect("requests are sent and replies handled only while connected").name
    }

    /// Records a frame that shows that the server receives what the client sends.
    pub(super) fn on_answer(&mut self, now: Duration) {
        if let Phase::Handshake { since, .. } = self.phase {
            self.handshake_time = now.saturating_sub(since);
        }
        self.heartbeat.on_answer(now);
        self.bandwidth.heard(now);
    }

    /// When the server was last known to be alive.
    pub(super) fn alive_at(&self) -> Duration {
        self.heartbeat.last_received()
    }

    pub(super) fn last_sent(&mut self, now: Duration, bytes: usize) {
        self.last_sent = now;
        self.bandwidth.sent(now, bytes);
    }

    /// Handles a pong. Id 0 is an unsolicited keepalive, which says nothing about bandwidth.
    pub(super) fn on_pong(&mut self, now: Duration, ping: u64) {
        if ping > 0 {
            self.heartbeat.on_pong(now, ping);
            self.bandwidth.on_pong(now, ping);
        }
    }

    /// Records traffic other than pings and pongs.
    pub(super) fn last_activity(&mut self, now: Duration) {
        self.last_activity = now;
    }

    /// Appends the pending ping, if any.
    pub(super) fn transmit_ping(&mut self, now: Duration, out: &mut BytesMut) {
        if let Some(ping) = self.ping.take() {
            self.last_sent = now;
            self.heartbeat.on_ping(now, ping);
            self.bandwidth.on_ping(ping);
            frame::put(out, REQUEST_KIND, &Request::Ping(ping), &[]);
        }
    }

    pub(super) fn close(&mut self) {
        self.phase = Phase::Closed;
    }

    pub(super) fn goodbye(&self, control: &mut BytesMut) {
        frame::put(control, REQUEST_KIND, &Request::Goodbye, &[]);
    }

    /// When the next ping is due: a third of the heartbeat timeout after the last activity. On idle connections the
    /// interval grows to a tenth of the idle time, so that many idle clients do not load the servers.
    fn ping_due(&self, settings: &ClientSettings) -> Duration {
        let base_interval = settings.heartbeat_timeout / INTERVALS;
        let last_ping = self.heartbeat.last_ping();
        let pause = match self.heartbeat.is_answered() {
            true => (last_ping.saturating_sub(self.last_activity) / 10)
                .min(settings.heartbeat_timeout * 5)
                .max(base_interval),
            false => base_interval,
        };
        // Stay below the server's idle timeout.
        let pause = pause.min(PING_INTERVAL_MAX);
        // A link that seems slow or long is measured even while it is busy.
        let quiet_since = if self.bandwidth.is_slow() || self.heartbeat.is_distant(base_interval) {
            last_ping
        } else {
            self.heartbeat.silent_since().min(self.last_sent).max(last_ping)
        };
        match self.heartbeat.is_answered() {
            true => quiet_since + pause,
            // The timeout may end between two pings.
            false => (quiet_since + pause).min(self.heartbeat.deadline(base_interval, self.bandwidth.clear_at())),
        }
    }

    pub(super) fn next_tick(&self, settings: &ClientSettings) -> Option<Duration> {
        match self.phase {
            Phase::Waiting { at } => Some(at),
            Phase::Fetching { deadline } | Phase::Connecting { deadline, .. } | Phase::Handshake { deadline, .. } => {
                Some(deadline)
            }
            Phase::Up { .. } => Some(self.ping_due(settings)),
            Phase::Closed => None,
        }
    }
}

impl ClientSession {
    /// Why the last connection or attempt has ended, or `None` while the session is connected.
    pub fn disconnect_cause(&self) -> Option<&str> {
        (!self.link.is_up()).then_some(&self.link.cause)
    }

    /// Returns a function that postpones a deadline which has passed at `now`, if `timeout` may be
    /// [extended](ClientSettings::extends_default_timeout). The result is when to check the deadline again.
    pub fn extender(&self, now: Duration, timeout: Duration) -> impl Fn(Duration) -> Duration + Copy + use<> {
        let is_served =
            matches!(self.link.phase, Phase::Up { since, .. } if self.link.alive_at() >= since + SERVED_AFTER);
        let extends = is_served && self.settings.extends_default_timeout && timeout == ClientSettings::DEFAULT_TIMEOUT;
        move |deadline| match extends && deadline <= now {
            true => (deadline + EXTENSION_MAX).min(now + EXTENSION_STEP),
            false => deadline,
        }
    }

    /// Records that `bytes` arrived, before the frames that they complete are handled. `continues_frame` says that the
    /// bytes before them ended within a frame.
    pub fn on_bytes_received(&mut self, now: Duration, bytes: usize, continues_frame: bool) {
        if continues_frame && self.link.is_up() {
            self.on_transfer(now.saturating_sub(self.link.alive_at()));
        }
        self.link.heartbeat.on_bytes(now, bytes, continues_frame);
    }

    /// Records that a stalled write made progress, which shows that the server receives it.
    pub fn on_write_progress(&mut self, now: Duration) {
        self.link.on_answer(now);
    }

    /// Starts the handshake on a newly opened connection.
    pub fn connected(&mut self, now: Duration) {
        let Phase::Connecting { since, .. } = self.link.phase else { return };
        self.link.connect_time = now.saturating_sub(since);
        self.link.phase = Phase::Handshake { since: now, deadline: now + self.handshake_timeout() };
        self.link.bandwidth.begin(now);
        self.control.clear();
        self.control.extend_from_slice(&CLIENT_MAGIC);
        let hello = Request::Hello {
            versions: CLIENT_VERSIONS,
            cluster: self.link.cluster.id(),
            agent: self.settings.agent.clone(),
            credentials: self.link.login.present(),
            namespace: self.settings.namespace.clone(),
        };
        let mut padding = Vec::new();
        if self.link.padded_hellos > 0 {
            self.link.padded_hellos -= 1;
            let mut unpadded = BytesMut::new();
            frame::put_postcard(&mut unpadded, &hello);
            padding.resize(PADDED_HELLO_BYTES.saturating_sub(unpadded.len()), 0);
        }
        frame::put(&mut self.control, REQUEST_KIND, &hello, &padding);
    }

    fn connect_timeout(&self) -> Duration {
        let usual = self.settings.connect_timeout * if self.settings.uses_tls() { 2 } else { 1 };
        usual.max(self.round_timeout(self.link.connect_time))
    }

    fn handshake_timeout(&self) -> Duration {
        let usual = self.settings.connect_timeout * self.link.login.timeout_factor(self.link.servers.count());
        usual.max(self.round_timeout(self.link.handshake_time))
    }

    /// The time for a step that last `took` this long. After a rejection, a timeout counts towards giving up, so it must allow
    /// for the link.
    fn round_timeout(&self, took: Duration) -> Duration {
        match self.link.servers.is_in_round() {
            true => (took * 2).min(self.settings.connect_timeout * ROUND_TIMEOUT_FACTOR_MAX),
            false => Duration::ZERO,
        }
    }

    /// Moves on to the next server, and lets the current attempt continue in the background.
    fn move_to_background(&mut self, now: Duration, step: Step, since: Duration, cause: String) {
        let (id, oldest) = self.link.background.add(self.link.servers.address().to_owned(), step, since);
        self.outputs.extend(oldest.map(Output::Cancel));
        self.outputs.push_back(Output::MoveToBackground(id));
        self.next_server(now, cause);
    }

    /// Handles an attempt in the background that has its result. It replaces the current attempt if it has got further.
    pub fn attempt_ready(&mut self, now: Duration, id: AttemptId) {
        self.link.background.mark_ready(id);
        let ready = match self.link.phase {
            Phase::Up { .. } | Phase::Closed => None,
            // Only this phase is sure to have the credentials for another `Hello`.
            Phase::Connecting { .. } => {
                let background = &mut self.link.background;
                background.take_ready(Step::Handshake).or_else(|| background.take_ready(Step::Connect))
            }
            _ => self.link.background.take_ready(Step::Handshake),
        };
        if let Some(attempt) = ready {
            self.outputs.push_back(Output::Disconnect);
            self.resume_attempt(now, attempt);
        }
    }

    /// Handles an attempt in the background that has failed.
    pub fn attempt_failed(&mut self, id: AttemptId) {
        self.link.background.remove(id);
    }

    fn resume_attempt(&mut self, now: Duration, Attempt { id, address, step, since, .. }: Attempt) {
        self.link.servers.return_to(&address);
        self.link.phase = match step {
            Step::Connect => Phase::Connecting { since, deadline: now + self.connect_timeout() },
            Step::Handshake => Phase::Handshake { since, deadline: now + self.handshake_timeout() },
        };
        self.link.bandwidth.begin(now);
        self.control.clear();
        self.outputs.push_back(Output::Resume(id));
    }

    /// Starts an attempt, unless a connection has opened in the background.
    fn start_attempt(&mut self, now: Duration) {
        if let Some(attempt) = self.link.background.take_ready(Step::Connect) {
            return self.resume_attempt(now, attempt);
        }
        self.link.phase = Phase::Connecting { since: now, deadline: now + self.connect_timeout() };
        self.outputs.push_back(Output::Connect { address: self.link.servers.address().to_owned() });
    }

    /// Handles the result of [`Output::FetchToken`].
    pub fn token_fetched(&mut self, now: Duration, token: Result<Secret, String>) {
        let Phase::Fetching { .. } = self.link.phase else { return };
        self.link.phase = match token {
            Ok(token) => {
                self.link.login.supply(now, token);
                Phase::Waiting { at: now }
            }
            Err(error) => {
                self.link.cause = format!("the token source failed: {error}");
                Phase::Waiting { at: now + FETCH_RETRY_DELAY }
            }
        };
    }

    /// Handles a TLS error that retrying will not resolve.
    pub fn tls_failed(&mut self, now: Duration, error: TlsError) {
        self.fail_permanently(now, error.to_string(), |address| Error::Tls { address, error });
    }

    /// Handles a connection that the driver did not open because it would have exposed the credentials.
    pub fn credentials_withheld(&mut self, now: Duration) {
        let cause = "refusing to send credentials in plain text".to_owned();
        self.fail_permanently(now, cause, |address| Error::PlaintextCredentials { address });
    }

    /// Fails over, and counts this server as one that the client cannot use. An established connection does not count,
    /// because the next one may have a new token or certificate.
    fn fail_permanently(&mut self, now: Duration, cause: String, error: impl FnOnce(String) -> Error) {
        if matches!(self.link.phase, Phase::Connecting { .. } | Phase::Handshake { .. }) {
            let error = error(self.link.servers.address().to_owned());
            self.link.servers.failed_permanently(error);
        }
        self.drop_link(now, cause);
    }

    /// Handles a lost connection or a failed connection attempt.
    pub fn disconnected(&mut self, now: Duration, cause: impl Into<String>) {
        if !matches!(self.link.phase, Phase::Closed | Phase::Waiting { .. }) {
            self.next_server(now, cause.into());
        }
    }

    /// Closes the connection and fails over to the next server.
    pub(super) fn drop_link(&mut self, now: Duration, cause: String) {
        if !matches!(self.link.phase, Phase::Closed | Phase::Waiting { .. }) {
            self.outputs.push_back(Output::Disconnect);
            self.next_server(now, cause);
        }
    }

    /// Handles a redirect. A preferred server that has just started briefly has no leader; it is retried, because the
    /// client would otherwise stay on another server permanently.
    pub(super) fn on_redirect(&mut self, now: Duration, reason: &ErrorCode) {
        let current = self.link.server().map(|server| &server.name);
        let awaited = current == self.settings.preferred_server.as_ref()
            && current.is_some_and(|name| !self.link.servers.is_behind_balancer(name))
            && self.link.preferred_deadline.is_some_and(|until| now < until);
        self.drop_link(now, format!("redirected by the server: {reason}"));
        self.link.redirected_at = Some(now);
        if let Some(preferred) =
            self.settings.preferred_server.as_ref().filter(|_| awaited && *reason == ErrorCode::NoLeader)
        {
            self.link.servers.choose(preferred);
        }
    }

    fn next_server(&mut self, now: Duration, cause: String) {
        // Without a majority most addresses refuse connections, but the server that is up says what is wrong.
        let is_news = self.link.redirected_at.is_none_or(|at| now > at + REDIRECT_CAUSE_LIFETIME) || self.link.is_up();
        if is_news && !self.link.servers.is_on_detour() {
            self.link.cause = format!("{}: {cause}", self.link.servers.address());
        }
        if let Phase::Up { since, .. } = self.link.phase {
            if self.link.alive_at().saturating_sub(since) >= STABLE_AFTER {
                self.link.servers.settled();
            }
            self.outputs.push_back(Output::Attached(None));
            self.link.padded_hellos = self.link.servers.count();
        }
        let permanent_error = self.link.servers.conclude_attempt();
        self.link.servers.lost(now);
        let at = now + self.link.servers.advance(&mut self.rng);
        self.link.phase = Phase::Waiting { at };
        self.reset_connection_state();
        if let Some(error) = permanent_error {
            self.end(error);
        }
    }

    /// Completes the handshake: checks the cluster id, learns the server list and switches to the preferred server if
    /// needed.
    pub(super) fn on_welcome(
        &mut self,
        now: Duration,
        cluster: Option<ClusterId>,
        server: Name,
        servers: &[ServerAddress],
        related: RelatedClusters,
    ) -> Result<(), &'static str> {
        let Phase::Handshake { since, .. } = self.link.phase else { return Err("duplicate Welcome") };
        let address = self.link.servers.address().to_owned();
        // The client's other addresses then lead to the real cluster.
        if let Some(other) = related.claimed_by.filter(|_| self.link.cluster.id().is_none())
            && self.settings.servers.len() > servers.len()
        {
            let cause = format!("it is a cluster of its own at an address of cluster {other}; is its volume mounted?");
            self.drop_link(now, cause);
            return Ok(());
        }
        match (cluster, self.link.cluster.id()) {
            (Some(actual), Some(expected)) if actual != expected => {
                self.on_other_cluster(now, actual, expected, related.restored_from);
                return Ok(());
            }
            (Some(cluster), _) => {
                self.link.cluster.on_welcome(cluster, related.restored_from);
                self.link.servers.accepted();
            }
            // A server that is not in contact with a cluster sends no cluster id.
            (None, _) => self.link.cluster.on_leaderless_welcome(),
        }
        // A preferred server that has had longer to answer than this one has been tried.
        let mut preferred = servers.iter().filter(|it| Some(&it.name) == self.settings.preferred_server.as_ref());
        let began = since.saturating_sub(self.link.connect_time);
        self.link.preferred_chosen |= preferred.any(|it| self.link.background.has_waited_since(&it.address, began));
        self.outputs.extend(self.link.background.take_all().map(Output::Cancel));
        self.link.servers.learn(&server, if self.settings.discovers_servers { servers } else { &[] });
        self.link.login.on_welcome();
        if let Some(preferred) = self.settings.preferred_server.clone().filter(|_| !self.link.preferred_chosen) {
            if preferred != server && self.link.servers.redial_for(&preferred, now, self.settings.connect_timeout) {
                self.reconnect_at_once(now);
                return Ok(());
            }
            self.link.preferred_chosen = true;
            if preferred != server && !self.link.servers.is_behind_balancer(&preferred) {
                let is_known = self.link.servers.choose(&preferred);
                if !is_known && cluster.is_none() {
                    // This server is isolated or has just started, so its server list may be stale.
                    self.link.preferred_chosen = false;
                    self.drop_link(
                        now,
                        format!("the server is not in contact with the cluster and knows no server named {preferred}"),
                    );
                    return Ok(());
                }
                if is_known {
                    self.reconnect_at_once(now);
                } else {
                    self.outputs.push_back(Output::Disconnect);
                    let names = servers.iter().map(|s| s.name.as_str()).collect::<Vec<_>>().join(", ");
                    self.end(Error::NoSuchServer { name: preferred, servers: names });
                }
                return Ok(());
            }
        }
        if self.settings.preferred_server.as_ref() == Some(&server) {
            self.link.preferred_deadline.get_or_insert(now + self.settings.connect_timeout);
        }
        let server = ServerAddress { name: server, address };
        self.outputs.push_back(Output::Attached(Some(server.clone())));
        self.link.phase = Phase::Up { since: now, server };
        self.link.padded_hellos = 0;
        self.link.last_sent = now;
        self.link.last_activity = now;
        self.link.heartbeat = Heartbeat::new(now, self.link.handshake_time);
        self.link.ping = None;
        self.resend_all();
        Ok(())
    }

    /// Leaves a server of the cluster `actual`. The client ends only if such servers have taken the place of its own cluster,
    /// and were not restored from it.
    fn on_other_cluster(
        &mut self,
        now: Duration,
        actual: ClusterId,
        expected: ClusterId,
        restored_from: Option<ClusterId>,
    ) {
        let cause = format!("it belongs to cluster {actual}, not to {expected}");
        let ServerLink { cluster, servers, .. } = &mut self.link;
        let may_succeed = !servers.is_on_detour() && cluster.on_other(now, servers.address(), actual, restored_from);
        if !may_succeed && !servers.is_outside_cluster() {
            return self.fail_permanently(now, cause, |address| Error::WrongCluster { address, actual, expected });
        }
        let has_moved = cluster.id() == Some(actual);
        self.drop_link(now, cause);
        if has_moved {
            tracing::warn!(gone = %expected, restored = %actual, "continuing with a cluster that was restored from a backup");
            self.on_restore(now);
        }
    }

    /// Abandons a handshake in favour of the address that has just been selected.
    fn reconnect_at_once(&mut self, now: Duration) {
        self.outputs.push_back(Output::Disconnect);
        self.link.phase = Phase::Waiting { at: now };
        self.control.clear();
    }

    pub(super) fn on_connection_rejected(&mut self, now: Duration, error_code: ErrorCode) {
        match error_code {
            ErrorCode::WrongCluster { actual, expected, restored_from } => {
                self.on_other_cluster(now, actual, expected, restored_from.map(|origin| *origin));
            }
            ErrorCode::Unauthenticated(AuthFailure::Throttled { retry_after_ms }) => {
                self.drop_link(now, error_code.to_string());
                // Each server throttles by itself, so the wait is spread over a round through all of them.
                let wait = Duration::from_millis(retry_after_ms).min(self.settings.backoff_max);
                if let Phase::Waiting { at } = &mut self.link.phase {
                    *at = (*at).max(now + wait / self.link.servers.count());
                }
            }
            ErrorCode::Unauthenticated(failure) => {
                self.link.servers.is_revoked |= self.link.is_up() && is_revocation(&failure);
                self.fail_permanently(now, failure.to_string(), |address| Error::Unauthenticated { address, failure });
            }
            ErrorCode::TlsRequired => {
                self.fail_permanently(now, error_code.to_string(), |address| Error::TlsRequired { address })
            }
            ErrorCode::NotFound { kind: AccessKind::Namespace, .. } => {
                self.fail_permanently(now, error_code.to_string(), |_| error_code.into());
            }
            error_code => self.reconnect(now, &error_code),
        }
    }

    /// Closes the connection because of `error_code`. If only the user's permissions have changed, the server works, so
    /// the client returns to it instead of trying others that may not.
    pub(super) fn reconnect(&mut self, now: Duration, error_code: &ErrorCode) {
        let working = self.link.server().map(|server| server.name.clone());
        let working = working.filter(|_| *error_code == ErrorCode::PermissionsChanged);
        self.drop_link(now, error_code.to_string());
        if let Phase::Waiting { at } = &mut self.link.phase
            && working
                .is_some_and(|name| !self.link.servers.is_behind_balancer(&name) && self.link.servers.choose(&name))
        {
            *at = (*at).min(now + self.settings.backoff_min);
        }
    }

    pub(super) fn tick_link(&mut self, now: Duration) {
        match self.link.phase {
            Phase::Waiting { at } if at <= now && self.link.login.needs_token(now) => {
                self.link.phase = Phase::Fetching { deadline: now + self.settings.timeout };
                self.outputs.push_back(Output::FetchToken);
            }
            Phase::Fetching { deadline } if deadline <= now => {
                self.outputs.push_back(Output::Disconnect);
                self.token_fetched(now, Err(format!("no token within {:?}", self.settings.timeout)));
            }
            Phase::Waiting { at } if at <= now => self.start_attempt(now),
            Phase::Connecting { since, deadline } if deadline <= now => {
                let cause = format!("connect timed out after {:?}", self.connect_timeout());
                self.move_to_background(now, Step::Connect, since, cause);
            }
            Phase::Handshake { since, deadline } if deadline <= now => {
                let cause = format!("handshake timed out after {:?}", self.handshake_timeout());
                self.move_to_background(now, Step::Handshake, since, cause);
                self.link.login.on_timeout();
            }
            Phase::Up { .. } if self.link.ping_due(&self.settings) <= now => {
                let interval = self.settings.heartbeat_timeout / INTERVALS;
                if self.link.heartbeat.on_ping_due(now, interval, self.link.bandwidth.clear_at()) {
                    self.link.bandwidth.on_timeout(self.producers.pending);
                    let timeout = self.settings.heartbeat_timeout.max(self.link.heartbeat.timeout(interval));
                    return self.drop_link(now, format!("no response for {timeout:?}"));
                }
                self.link.pings += 1;
                self.link.ping = Some(self.link.pings);
            }
            _ => {}
        }
    }
}
