//! The life of a bridge's end. It is a client, which only its owner and administrators may use.

use restante_proto::bridge::{
    Bridge, BridgeChange, BridgePause, BridgeReport, BridgeWait, BridgeWaitReason, Direction, END_PREFIX, Feed,
};
use restante_proto::request::operation::Outcome;
use restante_proto::{ErrorCode, Id, Name, limits};

use crate::state::{ensure, invalid, valid_name};
use crate::{Applied, BridgeEnd, BridgeRun, DestinationEnd, Model, SourceEnd};

/// The feed in the cluster that runs `bridge`.
fn own_feed(bridge: &Bridge) -> Option<Feed> {
    Some(bridge.feed()).filter(|_| bridge.direction == Direction::Outbound)
}

fn starting() -> BridgeWait {
    BridgeWait::new(BridgeWaitReason::Starting, "the bridge has not connected yet")
}

impl Model {
    pub(in crate::rules) fn change_bridge(
        &mut self,
        call: &Applied,
        name: &Name,
        change: BridgeChange,
    ) -> Result<Outcome, ErrorCode> {
        change.validate(name)?;
        let client = valid_name(&format!("{END_PREFIX}{name}"));
        let Ok(end) = self.client(call.namespace(), &client) else {
            return match change {
                BridgeChange::Put(bridge) => {
                    let remote_end = valid_name(&format!("{name}@{:x}", self.new_id(call).0));
                    self.add_end(call, &client, own_feed(&bridge), Some(self.new_run(bridge, remote_end)))
                }
                BridgeChange::OpenEnd(feed) => self.add_end(call, &client, feed, None),
                _ => Err(ErrorCode::NoSuchBridge),
            };
        };
        let id = end.id;
        ensure(end.bridge.is_some(), ErrorCode::AlreadyRegistered { registration: id })?;
        self.usable_inbox(&call.actor, end)?;
        let now = self.now.elapsed;
        match change {
            BridgeChange::Put(bridge) => self.redefine(call, id, bridge)?,
            BridgeChange::OpenEnd(feed) => self.change_feed(call, id, feed)?,
            BridgeChange::SetPaused(true) => _ = self.run_of(id)?.pause.get_or_insert(BridgePause::Requested),
            BridgeChange::SetPaused(false) => {
                let run = self.run_of(id)?;
                if run.pause.take().is_some() {
                    run.wait = Some((starting(), now));
                }
            }
            BridgeChange::Delete { force: true } => self.remove_client(id),
            BridgeChange::Delete { force: false } => {
                self.run_of(id)?.is_deleting = true;
                self.stop_feed(id);
            }
            BridgeChange::StopFeed => self.stop_feed(id),
            BridgeChange::CopyLastValues => return self.copy_last_values(id),
            BridgeChange::Commit { up_to, missed } => {
                let log = self.log_of(up_to.log);
                let source = self.destinations[&id].source_end_mut().filter(|it| it.reads_topic());
                let source = source.ok_or(invalid("the end reads no retained topic"))?;
                source.committed = Some((log, up_to.after));
                source.missed = source.missed.max(missed);
            }
            BridgeChange::Report(report) => self.record_report(id, report)?,
        }
        Ok(Outcome::Done)
    }

    fn run_of(&mut self, id: Id) -> Result<&mut BridgeRun, ErrorCode> {
        let run = self.destinations[&id].bridge.as_mut().and_then(|end| end.run.as_mut());
        run.ok_or(invalid("another cluster runs the bridge"))
    }

    fn new_run(&self, definition: Bridge, remote_end: Name) -> BridgeRun {
        BridgeRun {
            definition,
            remote_end,
            pause: None,
            is_deleting: false,
            wait: Some((starting(), self.now.elapsed)),
            source: None,
            destination: None,
            incidents: Vec::new(),
            last_gap: None,
        }
    }

    /// The end is assigned to the first server, until a consumer attaches.
    fn add_end(
        &mut self,
        call: &Applied,
        client: &Name,
        feed: Option<Feed>,
        run: Option<BridgeRun>,
    ) -> Result<Outcome, ErrorCode> {
        let filters = feed.as_ref().map_or(0, |feed| feed.source.filters().len() as u64);
        self.check_new_client(call, client)?;
        self.check_storage(call, limits::DESTINATION_COST_BYTES + filters * limits::OBJECT_COST_BYTES)?;
        let server = self.servers.members.keys().next().ok_or(ErrorCode::NoSuchServer)?.clone();
        let id = self.add_client(call, client, Some(server));
        let source = feed.clone().map(|feed| SourceEnd {
            feed,
            is_stopped: false,
            committed: None,
            inherited: None,
            missed: 0,
            uncopied: Vec::new(),
        });
        let destination = feed.is_none().then(DestinationEnd::default);
        self.destinations[&id].bridge = Some(Box::new(BridgeEnd { source, destination, run }));
        feed.into_iter().for_each(|feed| self.start_feed(call, id, &[], feed));
        Ok(Outcome::Created)
    }

    /// The backlog belongs to a remote, a direction and a source, so those stay.
    fn redefine(&mut self, call: &Applied, id: Id, new: Bridge) -> Result<(), ErrorCode> {
        let BridgeRun { definition: old, is_deleting, .. } = self.run_of(id)?.clone();
        ensure(!is_deleting, invalid("the bridge is being deleted"))?;
        let fits = (&old.remote, old.direction) == (&new.remote, new.direction) && old.source.can_become(&new.source);
        ensure(fits, invalid("the bridge has another remote, direction or source"))?;
        self.change_feed(call, id, own_feed(&new))?;
        if old != new {
            let now = self.now.elapsed;
            let run = self.run_of(id)?;
            run.definition = new;
            run.wait = Some((starting(), now));
        }
        Ok(())
    }

    /// A wait lasts until a report has none, even if its reason changes.
    fn record_report(&mut self, id: Id, report: BridgeReport) -> Result<(), ErrorCode> {
        let now = self.now;
        let run = self.run_of(id)?;
        let since = run.wait.take().map_or(now.elapsed, |(_, since)| since);
        run.wait = report.wait.map(|wait| (wait, since));
        report.source.into_iter().for_each(|status| run.source = Some((status, now.elapsed)));
        report.destination.into_iter().for_each(|status| run.destination = Some(status));
        if report.gaps > run.last_gap.map_or(0, |(gaps, _)| gaps) {
            run.last_gap = Some((report.gaps, now.utc));
        }
        run.incidents.extend(report.incident.map(|incident| (now.utc, incident)));
        if run.incidents.len() > limits::BRIDGE_INCIDENTS_MAX {
            run.incidents.remove(0);
        }
        Ok(())
    }
}
