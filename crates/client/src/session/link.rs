//! The connection: greeting, silence, and moving to another server.

use std::time::Duration;

use bytes::BytesMut;

use super::pace::Pace;
use super::servers::Servers;
use super::{Error, Output, Session};
use crate::ClientSettings;
use restante_proto::client::{REQUEST_KIND, Request};
use restante_proto::{CLIENT_MAGIC, CLIENT_VERSION, ClusterId, Name, Refusal, ServerAddress, frame};

#[derive(Debug)]
enum Phase {
    /// No connection; the next attempt is made then.
    Waiting { at: Duration },
    /// The driver opens one.
    Connecting { deadline: Duration },
    /// It is open, Hello is sent, Welcome is awaited.
    Greeting { deadline: Duration },
    /// Attached.
    Up { since: Duration, server: ServerAddress },
    /// Nothing more happens.
    Over,
}

/// The connection's state.
#[derive(Debug)]
pub(super) struct Link {
    phase: Phase,
    pub(super) servers: Servers,
    cluster: Option<ClusterId>,
    heard: Duration,
    spoke: Duration,
    pace: Pace,
    /// When something passed last that was no ping and no answer to one.
    used: Duration,
    pinged: Duration,
    /// A ping that is to be sent.
    ping: Option<u64>,
    /// Pings since anything was heard.
    unanswered: u32,
    pings: u64,
    /// Why the last connection or attempt ended.
    pub(super) cause: String,
    /// The home was chosen once: from then on the client stays where it is.
    home_chosen: bool,
    /// Until when it is gone back to if it does not serve yet: counted from the first time that it answered.
    home_awaited: Option<Duration>,
}

/// An attachment that held for so long was a good one: the next loss starts from the shortest pause again.
const SETTLED: Duration = Duration::from_secs(1);
/// The longest time between two pings. Servers let go of clients that say nothing for much longer.
const QUIET_MAX: Duration = Duration::from_secs(10);

impl Link {
    pub(super) fn new(settings: &ClientSettings) -> Self {
        Self {
            phase: Phase::Waiting { at: Duration::ZERO },
            servers: Servers::new(&settings.servers, settings.backoff_min, settings.backoff_max),
            cluster: settings.cluster,
            heard: Duration::ZERO,
            spoke: Duration::ZERO,
            pace: Pace::default(),
            used: Duration::ZERO,
            pinged: Duration::ZERO,
            ping: None,
            unanswered: 0,
            pings: 0,
            cause: "no server was tried yet".to_owned(),
            home_chosen: settings.home.is_none(),
            home_awaited: None,
        }
    }

    pub(super) fn is_up(&self) -> bool {
        matches!(self.phase, Phase::Up { .. })
    }

    /// Whether frames may be exchanged.
    pub(super) fn is_open(&self) -> bool {
        matches!(self.phase, Phase::Up { .. } | Phase::Greeting { .. })
    }

    pub(super) fn server(&self) -> Option<&ServerAddress> {
        match &self.phase {
            Phase::Up { server, .. } => Some(server),
            _ => None,
        }
    }

    /// The name of the server that is attached to; replies are looked at only while there is one.
    pub(super) fn server_name(&self) -> &Name {
        &self.server().expect("requests are put and answered only while attached").name
    }

    pub(super) fn heard(&mut self, now: Duration) {
        self.is_there(now);
        self.pace.heard(now);
    }

    /// The other end takes what is sent, or says something.
    pub(super) fn is_there(&mut self, now: Duration) {
        self.heard = now;
        self.unanswered = 0;
    }

    pub(super) fn spoke(&mut self, now: Duration, bytes: usize) {
        self.spoke = now;
        self.pace.sent(now, bytes);
    }

    /// A ping was answered. Number 0 is none: the server says by itself that it is there.
    pub(super) fn answered(&mut self, now: Duration, ping: u64) {
        if ping > 0 {
            self.pace.answered(now, ping);
        }
    }

    /// Something passed that was no ping and no answer to one.
    pub(super) fn used(&mut self, now: Duration) {
        self.used = now;
    }

    /// Appends the ping that is due, if one is.
    pub(super) fn transmit_ping(&mut self, now: Duration, out: &mut BytesMut) {
        if let Some(number) = self.ping.take() {
            self.spoke = now;
            self.pace.pinged(number);
            frame::put(out, REQUEST_KIND, &Request::Ping(number), &[]);
        }
    }

    pub(super) fn over(&mut self) {
        self.phase = Phase::Over;
    }

    pub(super) fn goodbye(&self, control: &mut BytesMut) {
        frame::put(control, REQUEST_KIND, &Request::Goodbye, &[]);
    }

    /// When the next ping is due: a third of the silence after the last sign of life in either direction. Where nothing else has
    /// passed for long it may be a tenth of that time: those who only wait are many, and would keep their servers busy.
    fn ping_due(&self, settings: &ClientSettings) -> Duration {
        let soon = settings.silence / 3;
        let pause = match self.unanswered {
            0 => (self.pinged.saturating_sub(self.used) / 10).min(settings.silence * 5).max(soon),
            _ => soon,
        };
        // Servers do not wait for ever, either.
        let pause = pause.min(QUIET_MAX);
        let quiet_since = if self.pace.is_slow() { self.pinged } else { self.heard.min(self.spoke).max(self.pinged) };
        quiet_since + pause
    }

    pub(super) fn next_tick(&self, settings: &ClientSettings) -> Option<Duration> {
        match self.phase {
            Phase::Waiting { at } => Some(at),
            Phase::Connecting { deadline } | Phase::Greeting { deadline } => Some(deadline),
            Phase::Up { .. } => Some(self.ping_due(settings)),
            Phase::Over => None,
        }
    }
}

impl Session {
    /// The connection that was asked for is open.
    pub fn connected(&mut self, now: Duration) {
        let Phase::Connecting { deadline } = self.link.phase else { return };
        self.link.phase = Phase::Greeting { deadline };
        self.link.heard(now);
        self.link.pace.begin(now);
        self.control.clear();
        self.control.extend_from_slice(&CLIENT_MAGIC);
        let hello =
            Request::Hello { version: CLIENT_VERSION, cluster: self.link.cluster, agent: self.settings.agent.clone() };
        frame::put(&mut self.control, REQUEST_KIND, &hello, &[]);
    }

    /// The connection is gone, or could not be opened.
    pub fn disconnected(&mut self, now: Duration, cause: impl Into<String>) {
        if !matches!(self.link.phase, Phase::Over | Phase::Waiting { .. }) {
            self.next_server(now, cause.into());
        }
    }

    /// This connection is of no use any more: on to the next server.
    pub(super) fn drop_link(&mut self, now: Duration, cause: String) {
        if !matches!(self.link.phase, Phase::Over | Phase::Waiting { .. }) {
            self.outputs.push_back(Output::Disconnect);
            self.next_server(now, cause);
        }
    }

    /// The server sends its clients elsewhere. A home that has only just started knows no leader for a moment: whoever chose
    /// it is better off there than where the moment sent them, for there they would stay.
    pub(super) fn told_to_move(&mut self, now: Duration, reason: &Refusal) {
        let here = self.link.server().map(|server| &server.name);
        let awaited = here == self.settings.home.as_ref() && self.link.home_awaited.is_some_and(|until| now < until);
        self.drop_link(now, format!("it told the client to move: {reason}"));
        if let Some(home) = self.settings.home.as_ref().filter(|_| awaited && *reason == Refusal::NoLeader) {
            self.link.servers.choose(home);
        }
    }

    fn next_server(&mut self, now: Duration, cause: String) {
        self.link.cause = format!("{}: {cause}", self.link.servers.address());
        if let Phase::Up { since, .. } = self.link.phase {
            if now.saturating_sub(since) >= SETTLED {
                self.link.servers.settled();
            }
            self.outputs.push_back(Output::Attached(None));
        }
        self.link.servers.lost(now);
        let at = now + self.link.servers.advance(&mut self.rng);
        self.link.phase = Phase::Waiting { at };
        self.forget_link();
    }

    /// The server said its name, its cluster and who the others are.
    pub(super) fn welcome(
        &mut self,
        now: Duration,
        cluster: Option<ClusterId>,
        server: Name,
        servers: &[ServerAddress],
    ) -> Result<(), &'static str> {
        let Phase::Greeting { .. } = self.link.phase else { return Err("it said Welcome twice") };
        let address = self.link.servers.address().to_owned();
        // A server that belongs to no cluster yet names none.
        if let Some(cluster) = cluster {
            let expected = *self.link.cluster.get_or_insert(cluster);
            if expected != cluster {
                self.outputs.push_back(Output::Disconnect);
                self.end(Error::WrongCluster { address, actual: cluster, expected });
                return Ok(());
            }
        }
        self.link.servers.learn(&server, servers);
        if let Some(home) = self.settings.home.clone().filter(|_| !self.link.home_chosen) {
            self.link.home_chosen = true;
            if home != server {
                let is_known = self.link.servers.choose(&home);
                if !is_known && cluster.is_none() {
                    // It is out of touch, or has only just started, and may list those of long ago.
                    self.link.home_chosen = false;
                    self.drop_link(now, format!("it is out of touch, and knows no server named {home}"));
                    return Ok(());
                }
                self.outputs.push_back(Output::Disconnect);
                if is_known {
                    self.link.phase = Phase::Waiting { at: now };
                    self.control.clear();
                } else {
                    let names = servers.iter().map(|s| s.name.as_str()).collect::<Vec<_>>().join(", ");
                    self.end(Error::NoSuchHome { home, servers: names });
                }
                return Ok(());
            }
        }
        if self.settings.home.as_ref() == Some(&server) {
            self.link.home_awaited.get_or_insert(now + self.settings.connect_timeout);
        }
        let server = ServerAddress { name: server, address };
        self.outputs.push_back(Output::Attached(Some(server.clone())));
        self.link.phase = Phase::Up { since: now, server };
        self.link.spoke = now;
        self.link.used = now;
        self.link.pinged = now;
        self.link.ping = None;
        self.resend_all();
        Ok(())
    }

    pub(super) fn connection_refused(&mut self, now: Duration, refusal: Refusal) {
        match refusal {
            Refusal::WrongCluster { actual, expected } => {
                let address = self.link.servers.address().to_owned();
                self.outputs.push_back(Output::Disconnect);
                self.end(Error::WrongCluster { address, actual, expected });
            }
            refusal => self.drop_link(now, refusal.to_string()),
        }
    }

    pub(super) fn tick_link(&mut self, now: Duration) {
        match self.link.phase {
            Phase::Waiting { at } if at <= now => {
                self.link.phase = Phase::Connecting { deadline: now + self.settings.connect_timeout };
                self.outputs.push_back(Output::Connect { address: self.link.servers.address().to_owned() });
            }
            Phase::Connecting { deadline } if deadline <= now => {
                self.drop_link(now, format!("no connection within {:?}", self.settings.connect_timeout));
            }
            Phase::Greeting { deadline } if deadline <= now => {
                self.drop_link(now, format!("it said nothing within {:?}", self.settings.connect_timeout));
            }
            Phase::Up { .. } if self.link.ping_due(&self.settings) <= now => {
                // A process that was itself held up finds old times here; two pings, with time to answer each, tell
                // that from a server that is silent.
                let since = self.link.heard.max(self.link.pace.clear_at());
                let silent = now.saturating_sub(since) >= self.settings.silence;
                if silent && self.link.unanswered >= 2 {
                    self.link.pace.gave_up(self.streams.pending);
                    return self.drop_link(now, format!("it was silent for {:?}", self.settings.silence));
                }
                self.link.pings += 1;
                self.link.unanswered += 1;
                self.link.pinged = now;
                self.link.ping = Some(self.link.pings);
            }
            _ => {}
        }
    }
}
