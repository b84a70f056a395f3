//! Runs one bridge: connects its two sides, starts again after every failure, and reports how it is doing.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures::FutureExt as _;
use rand::RngExt as _;
use restante_broker::{ActiveBridge, Broker, Remote};
use restante_client::Error;
use restante_proto::bridge::{
    Advance, BridgeChange, BridgeIncident, BridgeInfo, BridgeReport, BridgeSource, BridgeWait, BridgeWaitReason,
    Direction, IncidentKind, Position, RemoteKind,
};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::security::permission::{Authorizer, Grants, Need};
use restante_proto::{ErrorCode, Name, Offset};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Network, WatchSender, watch};
use tracing::Instrument as _;

use crate::LocalNetwork;
use crate::mqtt::{self, MqttBroker, MqttDestination, MqttSource};
use crate::native::{Buffer, DeadLetters, End, NativeDestination, RetainedSource, SizeEstimate};
use crate::pump::{self, Observer, Pump};
use crate::resume::{resume, start_at};
use crate::side::{Destination, Source, SourceLog};
use crate::translate::Translator;

/// The delays between connections. A connection that has lasted for the longest one starts again with the shortest.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(50);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// How often the status of the remote end is read. A report is logged only if something has changed.
const STATUS_INTERVAL: Duration = Duration::from_secs(2);
/// The shortest time between two reports, each of which costs a log entry.
const REPORT_INTERVAL: Duration = Duration::from_millis(250);

pub(crate) struct Runner {
    broker: Broker,
    bridge: ActiveBridge,
    network: Arc<dyn Network>,
    local_network: LocalNetwork,
    /// What the bridge's state should show.
    report: WatchSender<BridgeReport>,
    /// Whether the source end has lacked a subscription when it was last seen.
    is_unsubscribed: AtomicBool,
}

impl Runner {
    pub fn new(broker: Broker, bridge: ActiveBridge, network: Arc<dyn Network>, local_network: LocalNetwork) -> Self {
        // A new leader continues the report of the previous one, until it knows better.
        let wait = broker.describe_bridge(&bridge).and_then(|info| info.wait);
        let (report, _) = watch(BridgeReport { wait, ..BridgeReport::default() });
        Self { broker, bridge, network, local_network, report, is_unsubscribed: AtomicBool::new(false) }
    }

    /// Runs until the bridge has deleted itself. `former_filters` are those that it had before a change.
    pub async fn run(self, former_filters: Vec<Name>) {
        let span = tracing::info_span!("bridge", name = self.bridge.name.as_str());
        let run = async {
            tokio::select! {
                biased;
                () = self.forward_until_empty(mqtt::Memory::new(former_filters)) => {}
                () = self.log_reports() => {}
            }
            self.broker.change_bridge(&self.bridge, BridgeChange::Delete { force: true }).await;
        };
        Box::pin(run).instrument(span).await;
    }

    async fn forward_until_empty(&self, mut memory: mqtt::Memory) {
        let mut size = SizeEstimate::default();
        let mut delay = RETRY_DELAY_MIN;
        loop {
            let started = runtime::now();
            let Err(wait) = self.connect_and_forward(&mut size, &mut memory).await else { return };
            self.set_wait(Some(wait));
            if runtime::now() - started >= RETRY_DELAY_MAX {
                delay = RETRY_DELAY_MIN;
            }
            // The bridges of many sites may have lost the same remote.
            let jittered = delay.mul_f64(runtime::rng().random_range(0.5..=1.0));
            runtime::sleep(jittered).await;
            delay = RETRY_DELAY_MAX.min(delay * 2);
        }
    }

    /// Connects both sides, and forwards until either fails, or until a bridge that is being deleted has nothing left at its remote.
    async fn connect_and_forward(&self, size: &mut SizeEstimate, memory: &mut mqtt::Memory) -> Result<(), BridgeWait> {
        let definition = &self.bridge.definition;
        let caller = self.broker.act_for_bridge(&self.bridge).map_err(|code| match code {
            ErrorCode::Unauthenticated(_) => BridgeWait::new(
                BridgeWaitReason::Login,
                "its owner is disabled or deleted; enable that user, or use `restante user hand-over`",
            ),
            code => BridgeWait::new(BridgeWaitReason::Starting, code),
        })?;
        let remote =
            caller.remote_of(definition).map_err(|code| BridgeWait::new(BridgeWaitReason::Configuration, code))?;
        let mut local = End::local(&self.bridge.name, (self.local_network)(caller.clone())).await?;
        local.info().await?;
        local.pin_connection();
        // Without a permission on its source, the buffer would only stop filling. Losing one ends the connection.
        if definition.direction == Direction::Outbound && !self.bridge.is_deleting {
            definition
                .authorize(&mut SourcePermissions(&caller.grants()))
                .map_err(|code| local.wait(Error::Rejected(code)))?;
        }
        let forwarded = async {
            match (remote.kind, definition.direction) {
                (RemoteKind::Restante, _) => Box::pin(self.with_cluster(&local, remote, size)).await,
                (RemoteKind::Mqtt, Direction::Outbound) => {
                    Box::pin(self.publish_to_broker(&local, remote, size, memory)).await
                }
                (RemoteKind::Mqtt, Direction::Inbound) => {
                    Box::pin(self.subscribe_at_broker(&local, remote, memory)).await
                }
            }
        };
        until(local.clone().lost(), until(self.local_source_missing(&local), forwarded)).await
    }

    async fn with_cluster(&self, local: &End, remote: &Remote, size: &mut SizeEstimate) -> Result<(), BridgeWait> {
        let ActiveBridge { definition, remote_end, is_deleting, .. } = &self.bridge;
        let is_inbound = definition.direction == Direction::Inbound;
        let mut remote = End::remote(remote_end, remote, self.network.clone()).await?;
        // Opening the end restores its subscriptions.
        if is_inbound && let Some(info) = remote.info_if_exists().await? {
            self.check_subscriptions(&info).await;
        }
        remote.change(BridgeChange::OpenEnd(is_inbound.then(|| definition.feed()))).await?;
        remote.pin_connection();
        if *is_deleting && is_inbound {
            remote.change(BridgeChange::StopFeed).await?;
        }
        let (source, destination) = if is_inbound { (&remote, local) } else { (local, &remote) };
        let forwarded = async {
            let (mut sender, info) = open_destination(destination).await?;
            // Only now can no earlier runner move the position, and so make the source look out of step with it.
            let source_info = source.info().await?;
            let Some(log) = self.source_log(source, &source_info)? else { return Ok(()) };
            if source_info.site == info.site {
                let reason = "the remote leads back to this namespace, so every message would circle";
                return Err(BridgeWait::new(BridgeWaitReason::Configuration, reason));
            }
            let (position, incidents) = resume(log, info.position);
            for incident in incidents {
                self.report_incident(incident).await;
            }
            if info.position != Some(position) {
                pump::advance(&mut sender, Advance { from: info.position.map(|it| it.bookmark), to: position }).await?;
            }
            let translator = Translator::new(definition, RemoteKind::Restante, source_info.site, info.site);
            self.forward_from(source, &source_info, (&mut sender, translator), position, size).await
        };
        until(remote.clone().lost(), until(self.follow_status(&remote), forwarded)).await?;
        remote.change(BridgeChange::Delete { force: true }).await.map(drop)
    }

    async fn publish_to_broker(
        &self,
        local: &End,
        remote: &Remote,
        size: &mut SizeEstimate,
        memory: &mut mqtt::Memory,
    ) -> Result<(), BridgeWait> {
        let info = local.info().await?;
        let Some(log) = self.source_log(local, &info)? else { return Ok(()) };
        let broker = MqttBroker::new(&self.bridge, remote, self.network.clone());
        let (mut destination, lost) = MqttDestination::connect(&broker, memory).await?;
        let translator =
            Translator::new(&self.bridge.definition, remote.kind, info.site, mqtt::site(remote, info.site));
        let destination = (&mut destination as &mut dyn Destination, translator);
        until(lost, self.forward_from(local, &info, destination, start_at(log.committed), size)).await
    }

    async fn subscribe_at_broker(
        &self,
        local: &End,
        remote: &Remote,
        memory: &mut mqtt::Memory,
    ) -> Result<(), BridgeWait> {
        let (mut sender, info) = open_destination(local).await?;
        let broker = MqttBroker::new(&self.bridge, remote, self.network.clone());
        let (mut source, lost) = MqttSource::connect(&broker, &self.bridge, memory, DeadLetters(local.clone())).await?;
        // A broker has no offsets that outlast a connection. The position still keeps messages from passing a rejected one, and records
        // which session has been subscribed.
        let position = start_at(Bookmark { log: broker.session_id(), after: Offset(0) });
        let from = info.position.map(|it| it.bookmark);
        if source.is_session_new() && from.is_some_and(|it| it.log == position.bookmark.log) && !self.bridge.is_deleting
        {
            self.report_incident(BridgeIncident { kind: IncidentKind::SessionLost, messages: 0 }).await;
        }
        let forwarded = async {
            source.subscribed().await;
            pump::advance(&mut sender, Advance { from, to: position }).await?;
            let translator =
                Translator::new(&self.bridge.definition, remote.kind, mqtt::site(remote, info.site), info.site);
            Pump::new(&mut source, &mut sender, translator, self, position).run().await
        };
        until(lost, forwarded).await?;
        broker.end_session(memory).await
    }

    /// The log of a source end, or `None` if the bridge is being deleted and has nothing to forward.
    fn source_log(&self, end: &End, info: &BridgeInfo) -> Result<Option<SourceLog>, BridgeWait> {
        let source = &self.bridge.definition.source;
        let can_rewind = matches!(source, BridgeSource::Retained(_));
        // The unsent messages of a queue stay in it.
        if self.bridge.is_deleting
            && info.source.is_none_or(|it| if can_rewind { it.unsent == 0 } else { it.buffered == 0 })
        {
            return Ok(None);
        }
        let missing = || BridgeWait::new(BridgeWaitReason::Missing, format_args!("{} has no {source}", end.place()));
        let committed = info.committed.ok_or_else(missing)?;
        let is_fed_by_queue = matches!(source, BridgeSource::Queue(_));
        Ok(Some(SourceLog {
            committed,
            inherited: info.inherited.0,
            last_offset: info.last_offset.0,
            can_rewind,
            is_fed_by_queue,
        }))
    }

    /// Forwards from a source end to a destination that has confirmed `position`.
    async fn forward_from(
        &self,
        end: &End,
        info: &BridgeInfo,
        (destination, translator): (&mut dyn Destination, Translator),
        position: Position,
        size: &mut SizeEstimate,
    ) -> Result<(), BridgeWait> {
        let mut source: Box<dyn Source + '_> = match &self.bridge.definition.source {
            BridgeSource::Retained(topic) => {
                Box::new(RetainedSource::open(end.clone(), info, topic, position.bookmark).await?)
            }
            BridgeSource::Topics(_) | BridgeSource::Queue(_) => Box::new(Buffer::open(end.clone(), info, size).await?),
        };
        Pump::new(&mut *source, destination, translator, self, position).run().await
    }

    /// Resolves if the queue that feeds a buffer in this cluster is deleted, which the buffer's consumer does not notice.
    async fn local_source_missing(&self, local: &End) -> BridgeWait {
        loop {
            runtime::sleep(STATUS_INTERVAL).await;
            let info = self.broker.describe_bridge(&self.bridge).filter(|info| info.feed.is_some());
            if let Some(Err(wait)) = info.map(|info| self.source_log(local, &info)) {
                return wait;
            }
        }
    }

    /// Returns whether `end` is a source end that has lost a subscription, and reports that once.
    async fn check_subscriptions(&self, end: &BridgeInfo) -> bool {
        if end.feed.is_some()
            && !self.is_unsubscribed.swap(end.is_unsubscribed, Ordering::Relaxed)
            && end.is_unsubscribed
        {
            self.report_incident(BridgeIncident { kind: IncidentKind::Unsubscribed, messages: 0 }).await;
        }
        end.is_unsubscribed
    }

    /// Keeps the status of the remote end in the report. Returns if that end has lost its source, or no longer exists.
    async fn follow_status(&self, remote: &End) -> BridgeWait {
        loop {
            match remote.info().await {
                Ok(info) => {
                    if self.check_subscriptions(&info).await {
                        return BridgeWait::new(BridgeWaitReason::Starting, "the bridge restores its subscriptions");
                    }
                    if info.feed.is_some()
                        && let Err(wait) = self.source_log(remote, &info)
                    {
                        return wait;
                    }
                    self.report.send_if_modified(|report| {
                        let before = (report.source, report.destination);
                        report.source = info.source;
                        report.destination = info.destination;
                        before != (report.source, report.destination)
                    });
                }
                // A request on a saturated line may time out.
                Err(wait) if wait.reason == BridgeWaitReason::Unreachable => {}
                Err(wait) => return wait,
            }
            runtime::sleep(STATUS_INTERVAL).await;
        }
    }

    /// Logs a report whenever the state shows something else. That also corrects a late report of the previous leader. Never returns.
    async fn log_reports(&self) {
        let mut reports = self.report.subscribe();
        let mut logged = BridgeReport::default();
        loop {
            let current = reports.borrow_and_update().clone();
            let shown = self.broker.describe_bridge(&self.bridge);
            if let Some(shown) = &shown {
                self.check_subscriptions(shown).await;
            }
            if let Some(shown) = shown
                && (current.wait != shown.wait
                    || (current.source, current.destination) != (logged.source, logged.destination)
                    || shown.gaps() > shown.last_gap.map_or(0, |(gaps, _)| gaps))
            {
                // A status that is repeated would look fresh.
                let source = current.source.filter(|_| current.source != logged.source);
                let report = BridgeReport { source, gaps: shown.gaps(), ..current.clone() };
                self.broker.change_bridge(&self.bridge, BridgeChange::Report(report)).await;
                logged = current;
                runtime::sleep(REPORT_INTERVAL).await;
            }
            _ = runtime::timeout(STATUS_INTERVAL, reports.changed()).await;
        }
    }
}

impl Observer for Runner {
    fn set_wait(&self, wait: Option<BridgeWait>) {
        self.report.send_if_modified(|report| {
            let reason = |wait: &Option<BridgeWait>| wait.as_ref().map(|wait| wait.reason);
            match &wait {
                _ if reason(&wait) == reason(&report.wait) => {}
                Some(wait) => tracing::warn!(event = %"bridge_waiting", reason = wait.reason.name(), "{}", wait.text),
                None => tracing::info!(event = %"bridge_running", "the bridge forwards messages"),
            }
            std::mem::replace(&mut report.wait, wait) != report.wait
        });
    }

    fn report_incident(&self, incident: BridgeIncident) -> BoxFuture<'_, ()> {
        tracing::warn!(event = %"bridge_incident", "{incident}");
        let wait = self.report.borrow_watched().wait.clone();
        let report = BridgeReport { wait, incident: Some(incident), ..BridgeReport::default() };
        Box::pin(self.broker.change_bridge(&self.bridge, BridgeChange::Report(report)).map(drop))
    }
}

/// Checks the needs of a source, which are all permissions on names.
struct SourcePermissions<'a>(&'a Grants);

impl Authorizer for SourcePermissions<'_> {
    fn require(&mut self, need: Need<'_>) -> Result<(), ErrorCode> {
        if let Need::On(action, kind, name) = need { self.0.require(action, kind, name) } else { Ok(()) }
    }
}

/// Opens a producer of a destination end, and gives it the position if there is one. Returns it with the end's description.
async fn open_destination(end: &End) -> Result<(NativeDestination, BridgeInfo), BridgeWait> {
    let (mut destination, info) = futures::try_join!(NativeDestination::open(end.clone()), end.info())?;
    if let Some(position) = info.position {
        pump::advance(&mut destination, Advance { from: Some(position.bookmark), to: position }).await?;
    }
    Ok((destination, info))
}

/// Runs `work` unless `failure` resolves first.
async fn until<T>(
    failure: impl Future<Output = BridgeWait>,
    work: impl Future<Output = Result<T, BridgeWait>>,
) -> Result<T, BridgeWait> {
    tokio::select! {
        biased;
        wait = failure => Err(wait),
        result = work => result,
    }
}
