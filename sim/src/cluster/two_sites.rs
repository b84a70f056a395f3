//! Two clusters of one server each, with bridges between them, of which one is restored from a backup or rolled back.
//!
//! The plan's first server is the site, which defines a bridge for each direction and kind of source. The second is the hub. The fault
//! `put-back` rolls one of them back. After `lost-disk`, it is restored from a backup that was taken halfway to that fault.
//!
//! One ledger cannot follow two logs, or one that is rewritten. So a single client sends numbered messages, and compares them with what
//! the destinations hold at the end.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use parking_lot::Mutex;
use restante_broker::Remote;
use restante_client::{Client, ClientSettings, Delivery, Error, QueueOptions, RetentionOptions, TopicEvent};
use restante_proto::bridge::{
    Bridge, BridgeInfo, BridgePause, BridgeSource, BridgeTarget, Direction, IncidentKind, REPEAT_HEADER, RemoteKind,
};
use restante_proto::messaging::retention::Start;
use restante_proto::messaging::sharing::Recipients;
use restante_proto::{Name, Timestamp};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Disk as _, OpenMode};

use super::restore::to_message;
use crate::env::context;
use crate::env::disk::Drive;
use crate::guarantee::{Guarantee, Violation};
use crate::history::{Journal, Observation, Stage};
use crate::plan::{DiskFault, EPOCH_MS, Fault, HUB, Plan};
use crate::scenario::{ClientContext, ExitError, Oracle, Scenario, ServerContext, address};

const SEND_INTERVAL: Duration = Duration::from_millis(100);
/// A send that takes longer has an unknown outcome.
const SEND_TIMEOUT: Duration = Duration::from_secs(1);
/// A fault takes effect within this time.
const FAULT_MARGIN: Duration = Duration::from_millis(50);
/// After the faults, every bridge must have forwarded its last message within this time.
const DRAIN_TIME: Duration = Duration::from_secs(20);

/// The scenario of a plan with `two-sites 1`.
#[derive(Default)]
pub(super) struct TwoSites {
    backup: Arc<Mutex<Option<Vec<u8>>>>,
}

/// The client reports its own violations.
struct NoOracle;

impl Oracle for NoOracle {}

impl Scenario for TwoSites {
    fn oracle(&self, _: &Plan, _: &Journal) -> Box<dyn Oracle> {
        Box::new(NoOracle)
    }

    fn server(&self, ctx: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
        let backup = self.backup.lock().clone();
        Box::pin(async move {
            let disk = ctx.host.disk.clone().ok_or("a server needs a disk".to_owned())?;
            let restore = move || {
                let Some(backup) = backup.filter(|_| disk.list("").is_ok_and(|files| files.is_empty())) else {
                    return Ok(());
                };
                let storage = Drive::new("backup storage", 0, 0..=0).attach();
                let file = storage.open("backup", OpenMode::CreateNew).map_err(to_message)?;
                file.write_at(0, &backup).map_err(to_message)?;
                restante_broker::backup::restore(&*file, disk).map(drop).map_err(to_message)
            };
            runtime::blocking(restore).await?;
            let mut settings = super::settings(&ctx.plan, &ctx.name, std::slice::from_ref(&ctx.name))?;
            let hub = ctx.plan.servers.iter().skip(1).map(|server| address(server)).collect();
            settings.remotes = vec![Remote::new(name(HUB), RemoteKind::Restante, hub)];
            super::serve(settings, ctx).await
        })
    }

    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, Result<(), String>> {
        let backup = self.backup.clone();
        Box::pin(async move {
            if ctx.process.client == ctx.plan.client_names()[0] {
                let loss = Loss::of(&ctx.plan).ok_or("`two-sites` needs two servers, and `put-back` or `lost-disk`")?;
                Application { ctx: &ctx, loss }.run(&backup).await.map_err(to_message)?;
            }
            ctx.journal.write(&ctx.process, Observation::Finished(Stage::Service));
            ctx.stages.reached(Stage::Stop).await;
            Ok(())
        })
    }
}

fn name(text: &str) -> Name {
    Name::new(text).expect("the scenario's names are valid")
}

fn elapsed() -> Duration {
    context::expect(|run| run.elapsed())
}

/// A side of the bridges, as an index of the plan's servers.
type Side = usize;
const AT_SITE: Side = 0;
const AT_HUB: Side = 1;

/// How one side loses its recent state.
#[derive(Clone, Copy)]
struct Loss {
    side: Side,
    is_restore: bool,
    /// When the state is saved to which the side returns, and when it does.
    saved_at: Duration,
    lost_at: Duration,
}

impl Loss {
    fn of(plan: &Plan) -> Option<Self> {
        plan.faults.iter().filter(|_| plan.servers.len() == 2).find_map(|interval| {
            let at = Duration::from(interval.at);
            let (host, is_restore, saved_at, lost_at) = match &interval.fault {
                Fault::Disk(DiskFault::PutBack(host)) => (host, false, at, interval.end().min(plan.duration).into()),
                Fault::Disk(DiskFault::LostDisk(host)) => (host, true, at / 2, at),
                _ => return None,
            };
            Some(Self { side: plan.servers.iter().position(|server| server == host)?, is_restore, saved_at, lost_at })
        })
    }
}

/// One send. Its payload is its index among those of its bridge.
struct Attempt {
    started_at: Duration,
    /// When it was acked, or [`Duration::MAX`].
    acked_at: Duration,
}

/// One bridge. Its source has the bridge's name, and its target is a retained topic.
struct Route {
    name: Name,
    bridge: Bridge,
    source: Side,
    destination: Side,
}

impl Route {
    fn all() -> Vec<Self> {
        let topics: fn(Name) -> BridgeSource = |topic| BridgeSource::Topics(vec![topic]);
        let kinds = [("topics", topics), ("retained", BridgeSource::Retained), ("queue", BridgeSource::Queue)];
        let ways = [("out", Direction::Outbound, AT_SITE, AT_HUB), ("in", Direction::Inbound, AT_HUB, AT_SITE)];
        let routes = kinds.into_iter().flat_map(|(kind, source_of)| {
            ways.map(|(way, direction, source, destination)| {
                let bridge_name = name(&format!("{kind}-{way}"));
                let target = BridgeTarget::Topic(name(&format!("copy-of-{bridge_name}")));
                let bridge = Bridge::new(name(HUB), direction, source_of(bridge_name.clone()), target);
                Self { name: bridge_name, bridge, source, destination }
            })
        });
        routes.collect()
    }

    fn target(&self) -> String {
        format!("copy-of-{}", self.name)
    }

    async fn create(&self, clients: &[Client; 2]) -> Result<(), Error> {
        clients[self.destination].topic(&self.target()).retain(RetentionOptions::new()).await?;
        match &self.bridge.source {
            BridgeSource::Retained(topic) => clients[self.source].topic(topic).retain(RetentionOptions::new()).await?,
            BridgeSource::Queue(queue) => {
                clients[self.source].queue(queue).create(QueueOptions::new()).await?;
            }
            BridgeSource::Topics(_) => {}
        }
        let bridge = clients[AT_SITE].bridge(&self.name);
        bridge.put(self.bridge.clone()).await?;
        // Topics at the hub feed the bridge only once it has connected.
        while bridge.info().await?.wait.is_some() {
            runtime::sleep(SEND_INTERVAL).await;
        }
        Ok(())
    }

    async fn send(&self, client: &Client, index: usize) -> Attempt {
        let to = match &self.bridge.source {
            BridgeSource::Queue(queue) => Recipients::Queue(queue.clone()),
            BridgeSource::Topics(_) | BridgeSource::Retained(_) => Recipients::Topic(self.name.clone()),
        };
        let started_at = elapsed();
        let sent = runtime::timeout(SEND_TIMEOUT, client.send_to(to, index.to_string())).await;
        Attempt { started_at, acked_at: if matches!(sent, Ok(Ok(_))) { elapsed() } else { Duration::MAX } }
    }

    /// Reads the target up to the message with the index `last`.
    async fn read(&self, client: &Client, last: usize) -> Result<Vec<Arrival>, Error> {
        let mut reader = client.topic(&self.target()).read(Start::Earliest).await?;
        let mut arrivals = Vec::new();
        while arrivals.last().is_none_or(|it: &Arrival| it.index != last) {
            if let TopicEvent::Message(delivery) = reader.next().await.unwrap_or(Err(Error::Closed))? {
                arrivals.push(Arrival::of(&delivery));
            }
        }
        Ok(arrivals)
    }
}

/// A message at a destination.
struct Arrival {
    index: usize,
    is_marked: bool,
    at: Duration,
}

impl Arrival {
    fn of(delivery: &Delivery) -> Self {
        Self {
            index: String::from_utf8_lossy(&delivery.payload).parse().unwrap_or(usize::MAX),
            is_marked: delivery.header(REPEAT_HEADER).is_some(),
            at: Duration::from_millis(Timestamp::from(delivery.timestamp).0.saturating_sub(EPOCH_MS)),
        }
    }
}

struct Application<'a> {
    ctx: &'a ClientContext,
    loss: Loss,
}

impl Application<'_> {
    async fn connect(&self, side: Side) -> Client {
        let settings = ClientSettings::new([address(&self.ctx.plan.servers[side])]);
        loop {
            match Client::start(settings.clone(), self.ctx.host.clone()).await {
                Ok(client) if client.clients().await.is_ok() => return client,
                _ => runtime::sleep(SEND_INTERVAL).await,
            }
        }
    }

    async fn connect_both(&self) -> [Client; 2] {
        join(self.connect(AT_SITE), self.connect(AT_HUB)).await.into()
    }

    async fn run(&self, backup: &Mutex<Option<Vec<u8>>>) -> Result<(), Error> {
        let routes = Route::all();
        let clients = self.connect_both().await;
        join_all(routes.iter().map(|route| route.create(&clients))).await.into_iter().try_for_each(|it| it)?;
        let sending = join_all(routes.iter().map(|route| self.send_during_faults(route)));
        let (attempts, saved_by) = join(sending, self.save(backup)).await;

        let clients = self.connect_both().await;
        let resumed_at = elapsed();
        for route in routes.iter().filter(|_| self.restores_site()) {
            let bridge = clients[AT_SITE].bridge(&route.name);
            if bridge.info().await?.pause != Some(BridgePause::Restored) {
                report(route, Guarantee::Exclusive, "a restored bridge is not paused");
            }
            bridge.resume().await?;
        }
        for (route, mut attempts) in routes.iter().zip(attempts) {
            attempts.push(route.send(&clients[route.source], attempts.len()).await);
            let reading = route.read(&clients[route.destination], attempts.len() - 1);
            let Ok(arrivals) = runtime::timeout(DRAIN_TIME.saturating_sub(elapsed() - resumed_at), reading).await
            else {
                report(route, Guarantee::Available, "a bridge does not forward a new message");
                break;
            };
            let info = clients[AT_SITE].bridge(&route.name).info().await?;
            let crossing = Crossing { route, loss: self.loss, saved_by, attempts, arrivals: arrivals?, info };
            let is_early = |it: &Arrival| (self.loss.lost_at + SEND_TIMEOUT..resumed_at).contains(&it.at);
            if self.restores_site() && crossing.arrivals.iter().any(is_early) {
                report(route, Guarantee::Exclusive, "a restored bridge has run before it was resumed");
            }
            if let Err((guarantee, rule)) = crossing.check() {
                report(route, guarantee, &rule);
            }
        }
        Ok(())
    }

    fn restores_site(&self) -> bool {
        self.loss.is_restore && self.loss.side == AT_SITE
    }

    /// Takes the backup if the plan needs one. Returns a time by which the state was saved.
    async fn save(&self, backup: &Mutex<Option<Vec<u8>>>) -> Duration {
        runtime::sleep(self.loss.saved_at.saturating_sub(elapsed())).await;
        while self.loss.is_restore && backup.lock().is_none() {
            let download = async {
                let mut parts = self.connect(self.loss.side).await.admin().backup().await.ok()?;
                let mut bytes = Vec::new();
                while let Some(part) = parts.next().await.ok()? {
                    bytes.extend_from_slice(&part);
                }
                Some(bytes)
            };
            let bytes = download.await;
            *backup.lock() = bytes;
        }
        elapsed() + FAULT_MARGIN
    }

    /// No client outlasts the loss, after which its producer would be ahead of the cluster.
    async fn send_during_faults(&self, route: &Route) -> Vec<Attempt> {
        let mut attempts = Vec::new();
        let Loss { lost_at, .. } = self.loss;
        for until in [lost_at.saturating_sub(SEND_INTERVAL), self.ctx.plan.duration.into()] {
            let sending = async {
                let client = self.connect(route.source).await;
                loop {
                    let index = attempts.len();
                    attempts.push(Attempt { started_at: elapsed(), acked_at: Duration::MAX });
                    attempts[index] = route.send(&client, index).await;
                    runtime::sleep(SEND_INTERVAL).await;
                }
            };
            let _: Result<(), _> = runtime::timeout(until.saturating_sub(elapsed()), sending).await;
            runtime::sleep((lost_at + FAULT_MARGIN).saturating_sub(elapsed())).await;
        }
        self.ctx.stages.reached(Stage::Heal).await;
        attempts
    }
}

fn report(route: &Route, guarantee: Guarantee, rule: &str) {
    let violation = Violation::new(guarantee, format!("{rule} (bridge {})", route.name)).at(elapsed());
    context::expect(|run| run.report_violation(violation));
}

/// All that is known about the messages of one bridge.
struct Crossing<'a> {
    route: &'a Route,
    loss: Loss,
    saved_by: Duration,
    attempts: Vec<Attempt>,
    arrivals: Vec<Arrival>,
    info: BridgeInfo,
}

impl Crossing<'_> {
    /// The sum of what the incidents of this kind have reported, if there is one.
    fn reported(&self, kind: IncidentKind) -> Option<u64> {
        let incidents = self.info.incidents.iter().filter(|(_, incident)| incident.kind == kind);
        incidents.map(|(_, incident)| incident.messages).reduce(u64::saturating_add)
    }

    fn check(&self) -> Result<(), (Guarantee, String)> {
        let Self { route, loss, attempts, arrivals, .. } = self;
        let require = |holds: bool, guarantee, rule: &str, details: &dyn std::fmt::Debug| match holds {
            true => Ok(()),
            false => Err((guarantee, format!("{rule}: {details:?}"))),
        };
        let is_new = |index: usize| attempts.get(index).is_some_and(|it| it.started_at > loss.lost_at);
        let loses_source = loss.side == route.source;

        let mut arrived = BTreeSet::new();
        let repeats = Vec::from_iter(arrivals.iter().filter(|it| !arrived.insert(it.index)));
        let unmarked = Vec::from_iter(arrivals.iter().filter(|it| !it.is_marked).map(|it| it.index));
        let rule = "a message that is not marked as a repeat has arrived twice or out of order";
        let is_ordered = unmarked.is_sorted_by(|one, next| one < next) && repeats.iter().all(|it| it.is_marked);
        require(is_ordered, Guarantee::Deduplicated, rule, &unmarked)?;
        let mismarked =
            arrivals.iter().find(|it| it.is_marked && (is_new(it.index) || !loses_source)).map(|it| it.index);
        require(mismarked.is_none(), Guarantee::Honest, "a message is marked although it is no repeat", &mismarked)?;

        // A source that is lost takes along what it has accepted since it was saved. A destination that is lost takes along what it
        // has confirmed, unless the source still has that.
        let is_owed = |index: usize| {
            is_new(index)
                || match loses_source {
                    true => attempts[index].acked_at + FAULT_MARGIN < loss.saved_at,
                    false => matches!(route.bridge.source, BridgeSource::Retained(_)),
                }
        };
        let is_missing = |index: &usize| attempts[*index].acked_at < Duration::MAX && !arrived.contains(index);
        let missing = Vec::from_iter((0..attempts.len()).filter(is_missing));
        let skipped = Vec::from_iter(missing.iter().filter(|index| is_owed(**index)));
        require(skipped.is_empty(), Guarantee::Durable, "a bridge has skipped messages", &skipped)?;

        let (kind, count) = match loses_source {
            true => (IncidentKind::SourceReset, repeats.len()),
            false => (IncidentKind::DestinationLost, missing.len()),
        };
        let is_forgotten =
            |index: &usize| attempts.get(*index).is_some_and(|it| it.started_at > self.saved_by) && !is_new(*index);
        let must_report = count > 0 || (loses_source && arrived.iter().any(is_forgotten));
        let is_reported = !must_report || self.reported(kind).is_some_and(|reported| reported >= count as u64);
        let rule = "a bridge reports fewer repeated or missing messages than there are";
        require(is_reported, Guarantee::Explained, rule, &(count, &self.info.incidents))
    }
}
