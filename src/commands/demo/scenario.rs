//! The demo scenario: start a cluster, run traffic, kill and restart the leader, run the jobs, and report.

use std::future::Future;
use std::time::Duration;

use restante_proto::Name;
use restante_runtime as runtime;
use restante_runtime::Instant;
use tokio::sync::mpsc;

use super::journal::{self, Delivered, Journal, PlayerId};
use super::narrator::Narrator;
use super::players::{self, Event, Player};
use super::report::Report;
use super::{PLAYERS, SERVERS, jobs};
use crate::common::failure::{Exit, Failure};
use crate::common::output::{grouped, human_duration};
use crate::local::servers::Servers;

/// Target duration of the traffic: long enough to kill, replace and restart the leader.
const TRAFFIC_DURATION: Duration = Duration::from_secs(6);
/// The scenario stops waiting for a condition after this long without an event.
const STALL_TIMEOUT: Duration = Duration::from_secs(10);
/// How long to wait for late duplicates after the last delivery.
const DUPLICATE_WAIT: Duration = Duration::from_millis(300);

/// Runs the scenario. The caller must stop the servers. Wrong counts appear in the report and are not an error here.
pub async fn run_scenario(servers: &mut Servers, narrator: &mut Narrator, messages: u64) -> Result<Report, Failure> {
    narrator.line("Failover demo: three servers, six clients. The leader is killed under load, then restarted.\n");
    for index in 0..SERVERS {
        let pid = servers.start(index)?;
        let server = &servers.all()[index];
        narrator.say(&format!("starting server {} on port {} (pid {pid})", server.name, server.port));
    }
    let (leader, term) = servers.wait_for_leader().await?;
    narrator.say(&format!("{} is the leader in term {term}", servers.all()[leader].name));

    let (events, event_rx) = mpsc::unbounded_channel();
    let mut scenario = Scenario::new(narrator, event_rx, messages);
    let players = scenario.connect_players(servers, &events).await?;
    scenario.greet(servers, &players).await?;
    let outage = scenario.run_traffic(servers, &players).await?;
    // All messages have arrived; keep consuming briefly to catch late duplicates.
    let afterwards = async {
        runtime::sleep(DUPLICATE_WAIT).await;
        Ok(())
    };
    scenario.during(afterwards).await?;
    for player in players {
        scenario.during(player.close()).await?;
    }
    // The clients have closed, so the queued events are the last.
    while let Ok(event) = scenario.events.try_recv() {
        scenario.record(event)?;
    }
    let traffic = scenario.traffic.0..scenario.traffic.1;
    let failed = std::mem::take(&mut scenario.failures);
    let counts = journal::count(&scenario.journals, traffic);
    let jobs = jobs::run(servers, narrator).await?;
    let states = servers.wait_until_converged().await?;
    Ok(Report::new(counts, jobs, outage, servers.all(), &states, failed))
}

/// Measurements of the leader failover.
#[derive(Debug, Clone)]
pub struct Outage {
    /// The name of the killed leader.
    pub killed: Name,
    /// The pid of the killed leader.
    pub pid: u32,
    /// The next leader's name.
    pub successor: Name,
    /// From the kill until a majority agreed on the successor.
    pub leaderless: Duration,
    /// From the restart until the server's state matched the others.
    pub caught_up: Duration,
    /// How many clients moved to another server.
    pub moved: usize,
}

struct Scenario<'a> {
    narrator: &'a mut Narrator,
    events: mpsc::UnboundedReceiver<Event>,
    journals: Vec<Journal>,
    failures: Vec<String>,
    /// The server that each client last connected to.
    attached: Vec<Option<Name>>,
    moved: [bool; PLAYERS],
    messages: u64,
    /// Start and end of the traffic phase.
    traffic: (Duration, Duration),
    started_at: Instant,
}

impl<'a> Scenario<'a> {
    fn new(narrator: &'a mut Narrator, event_rx: mpsc::UnboundedReceiver<Event>, messages: u64) -> Self {
        Self {
            started_at: narrator.started_at(),
            narrator,
            events: event_rx,
            journals: vec![Journal::default(); PLAYERS],
            failures: Vec::new(),
            attached: vec![None; PLAYERS],
            moved: [false; PLAYERS],
            messages,
            traffic: (Duration::ZERO, Duration::MAX),
        }
    }

    /// Connects and registers two clients at each server.
    async fn connect_players(
        &mut self,
        servers: &Servers,
        events: &mpsc::UnboundedSender<Event>,
    ) -> Result<Vec<Player>, Failure> {
        let addresses: Vec<String> = servers.all().iter().map(|server| server.address()).collect();
        let mut players = Vec::new();
        for who in 0..PLAYERS {
            let home = &servers.all()[who / (PLAYERS / SERVERS)];
            let player = Player::connect(who, home, addresses.clone(), self.started_at, events.clone()).await?;
            players.push(player);
        }
        for (pair, server) in servers.all().iter().enumerate() {
            let one = 2 * pair + 1;
            let other = 2 * pair + 2;
            self.narrator
                .say(&format!("clients {one} and {other} are registered at {} ({})", server.name, server.port));
        }
        Ok(players)
    }

    /// Sends each client's first message: 1 → 2, 3 → 4 and 5 → 6 on one server, then 2 → 3, 4 → 5 and 6 → 1 across
    /// servers.
    async fn greet(&mut self, servers: &Servers, players: &[Player]) -> Result<(), Failure> {
        let pairs = [(0, 1), (2, 3), (4, 5), (1, 2), (3, 4), (5, 0)];
        for (greeted, (from, to)) in pairs.into_iter().enumerate() {
            players[from].send(to).await?;
            self.until(|scenario| {
                scenario.accepted() == greeted as u64 + 1 && scenario.delivered() == greeted as u64 + 1
            })
            .await?;
            let port = |player: PlayerId| servers.all()[player / (PLAYERS / SERVERS)].port;
            let Some(Delivered { offset, .. }) = self.journals[to].deliveries.last() else {
                return Err(Failure::new(
                    Exit::VerificationFailed,
                    format!("client {} did not receive its greeting", to + 1),
                ));
            };
            let words = players::expected_payload(from, 1, to);
            self.narrator.say(&format!(
                "{} → {}  \"{words}\"  from {} to {}, accepted and delivered at offset {offset}",
                from + 1,
                to + 1,
                port(from),
                port(to)
            ));
        }
        Ok(())
    }

    /// Runs all-to-all traffic, killing the leader after one third and restarting it after two thirds.
    async fn run_traffic(&mut self, servers: &mut Servers, players: &[Player]) -> Result<Outage, Failure> {
        let greetings = self.delivered();
        let messages = self.messages;
        self.narrator.say(&format!("all clients send to each other: {} messages", grouped(messages)));
        self.narrator.begin_traffic(messages);
        self.traffic.0 = self.started_at.elapsed();
        let players_count = PLAYERS as u64;
        for (who, player) in players.iter().enumerate() {
            let others = (0..PLAYERS).filter(|other| *other != who).collect();
            let share = messages / players_count + u64::from((who as u64) < messages % players_count);
            // The task ends after its last send, or when the client closes.
            drop(player.traffic(others, share, TRAFFIC_DURATION));
        }

        self.until(|scenario| scenario.delivered() >= greetings + messages / 3).await?;
        // Leadership may have changed since startup.
        let (leader, _) = self.during(servers.wait_for_leader()).await?;
        let killed = servers.all()[leader].clone();
        let pid = servers.kill(leader).await?;
        let killed_at = runtime::now();
        let so_far = grouped(self.delivered());
        self.narrator.say(&format!(
            "killed the leader {} ({}, pid {pid}) with SIGKILL, after {so_far} messages",
            killed.name, killed.port
        ));
        let (successor, term) = self.during(servers.wait_for_leader()).await?;
        let leaderless = killed_at.elapsed();
        let successor = servers.all()[successor].name.clone();
        self.narrator
            .say(&format!("{successor} is the leader in term {term}, {} after the kill", human_duration(leaderless)));

        self.until(|scenario| scenario.delivered() >= greetings + messages * 2 / 3).await?;
        let pid_now = servers.start(leader)?;
        let started_at = runtime::now();
        self.narrator.say(&format!("restarted {} (pid {pid_now}) with its existing data", killed.name));

        self.until(|scenario| scenario.settled(greetings)).await?;
        self.traffic.1 = self.started_at.elapsed();
        self.narrator.end_traffic();
        let time = human_duration(self.traffic.1.saturating_sub(self.traffic.0));
        self.narrator.say(&format!("all clients finished after {time}"));
        let states = self.during(servers.wait_until_converged()).await?;
        let caught_up = started_at.elapsed();
        self.narrator
            .say(&format!("{} has caught up: all servers applied index {}", killed.name, states[0].applied_index));
        let moved = self.moved.iter().filter(|moved| **moved).count();
        Ok(Outage { killed: killed.name, pid, successor, leaderless, caught_up, moved })
    }

    fn accepted(&self) -> u64 {
        self.journals.iter().map(|journal| journal.publish_acks.len() as u64).sum()
    }

    fn delivered(&self) -> u64 {
        self.journals.iter().map(|journal| journal.deliveries.len() as u64).sum()
    }

    /// Whether every message has been sent and has an outcome, and every accepted one has been delivered.
    fn settled(&self, greetings: u64) -> bool {
        let sent: u64 = self.journals.iter().map(|journal| journal.sent.len() as u64).sum();
        let failed: u64 = self.journals.iter().map(|journal| journal.failed).sum();
        sent == greetings + self.messages && self.accepted() + failed == sent && self.delivered() >= self.accepted()
    }

    /// Records events until `condition` holds or [`STALL_TIMEOUT`] passes without an event.
    async fn until(&mut self, condition: impl Fn(&Self) -> bool) -> Result<(), Failure> {
        while !condition(self) {
            match runtime::timeout(STALL_TIMEOUT, self.events.recv()).await {
                Ok(Some(event)) => self.record(event)?,
                // A stall is not an error here: missing messages show up in the report's counts.
                Ok(None) | Err(_) => {
                    self.narrator.say(&format!(
                        "no progress for {}; continuing with the results so far",
                        human_duration(STALL_TIMEOUT)
                    ));
                    return Ok(());
                }
            }
        }
        Ok(())
    }

    /// Awaits `other` while recording events.
    async fn during<T>(&mut self, other: impl Future<Output = Result<T, Failure>>) -> Result<T, Failure> {
        let mut other = std::pin::pin!(other);
        loop {
            tokio::select! {
                biased;
                done = &mut other => return done,
                Some(event) = self.events.recv() => self.record(event)?,
            }
        }
    }

    /// Adds an event to its client's journal.
    fn record(&mut self, event: Event) -> Result<(), Failure> {
        match event {
            Event::Sent(player, sent) => self.journals[player].sent.push(sent),
            Event::PublishAck(player, publish_ack) => self.journals[player].publish_acks.push(publish_ack),
            Event::Delivered(player, delivery) => {
                self.journals[player].deliveries.push(delivery);
                if self.traffic.0 > Duration::ZERO {
                    let delivered = self.delivered().saturating_sub(PLAYERS as u64);
                    self.narrator.progress(delivered, self.messages);
                }
            }
            Event::Corrupted(player, what) => {
                self.journals[player].corrupted += 1;
                self.failures.push(format!("client {}: {what}", player + 1));
            }
            Event::Failed(player, reason) => {
                self.journals[player].failed += 1;
                self.failures.push(format!("client {}: {reason}", player + 1));
            }
            Event::Attached(player, Some(server)) => {
                match self.attached[player].replace(server.clone()) {
                    Some(before) if before != server => {
                        self.moved[player] = true;
                        self.narrator.say(&format!("client {} moved from {before} to {server}", player + 1));
                    }
                    _ => {}
                };
            }
            // Only the reconnection is reported, not the disconnect.
            Event::Attached(_, None) => {}
            Event::Ended(player, failure) => return Err(failure.context(format_args!("client {}", player + 1))),
        }
        Ok(())
    }
}
