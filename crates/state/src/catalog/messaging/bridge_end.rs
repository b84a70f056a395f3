//! What the client that is a bridge's end stores besides its inbox. See [`restante_proto::bridge`].

use restante_proto::bridge::{
    Advance, Bridge, BridgeIncident, BridgePause, BridgeReport, BridgeSource, BridgeWait, BridgeWaitReason,
    DestinationStatus, Feed, Position, SourceStatus,
};
use restante_proto::limits::BRIDGE_INCIDENTS_MAX;
use restante_proto::{Id, Name, SendOutcome, Stamp, Time, Timestamp};
use serde::{Deserialize, Serialize};

use crate::index::log::LogId;

/// The build under which bridges decline a job. That keeps it ready for every worker, and out of the way of the jobs behind it.
pub(crate) const BRIDGE_BUILD: u64 = 0;

/// One end of a bridge.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BridgeEnd {
    pub side: Side,
    /// `None` if another cluster runs the bridge.
    pub run: Option<BridgeRun>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Side {
    Source(SourceEnd),
    Destination(DestinationEnd),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct SourceEnd {
    pub feed: Feed,
    /// Whether the feed has been stopped for a deletion.
    pub is_stopped: bool,
    /// The highest offset that the destination has confirmed, in the buffer or in the retained topic's log.
    pub committed: Option<(LogId, u64)>,
    /// The value of `committed` when the cluster was restored.
    pub inherited: Option<(LogId, u64)>,
    /// Number of messages that the retained topic has removed before they were read.
    pub missed: u64,
    /// The filters whose last values have yet to be copied. The last is the next.
    pub uncopied: Vec<LastValueCopy>,
}

/// The progress of copying the last values that match one filter.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LastValueCopy {
    pub filter: Name,
    /// The command that subscribed. A value that was published after it has reached the buffer by the subscription.
    pub before: Id,
    /// The topic at which to continue.
    pub from: Option<Name>,
}

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DestinationEnd {
    pub position: Option<Position>,
    /// The producer that holds the position, without the cluster's id base.
    pub holder: Option<Id>,
    pub status: DestinationStatus,
}

/// The part of a bridge that only the cluster which runs it has.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct BridgeRun {
    pub definition: Bridge,
    pub remote_end: Name,
    pub pause: Option<BridgePause>,
    pub is_deleting: bool,
    /// What keeps it from forwarding, and since when something has.
    pub wait: Option<(BridgeWait, Time)>,
    /// The last reported status of a source at the remote, and the time of that report.
    pub source: Option<(SourceStatus, Time)>,
    pub destination: Option<DestinationStatus>,
    pub incidents: Vec<(Timestamp, BridgeIncident)>,
    pub last_gap: Option<(u64, Timestamp)>,
}

impl Side {
    /// A new source end if there is a feed, and else a destination end. The feed has not subscribed yet.
    pub fn new(feed: Option<&Feed>) -> Self {
        feed.map_or(Self::Destination(DestinationEnd::default()), |feed| {
            Self::Source(SourceEnd {
                feed: feed.clone(),
                is_stopped: false,
                committed: None,
                inherited: None,
                missed: 0,
                uncopied: Vec::new(),
            })
        })
    }
}

impl BridgeEnd {
    pub fn source(&self) -> Option<&SourceEnd> {
        if let Side::Source(source) = &self.side { Some(source) } else { None }
    }

    pub fn source_mut(&mut self) -> Option<&mut SourceEnd> {
        if let Side::Source(source) = &mut self.side { Some(source) } else { None }
    }

    pub fn destination(&self) -> Option<&DestinationEnd> {
        if let Side::Destination(destination) = &self.side { Some(destination) } else { None }
    }

    pub fn destination_mut(&mut self) -> Option<&mut DestinationEnd> {
        if let Side::Destination(destination) = &mut self.side { Some(destination) } else { None }
    }

    /// Prepares the end for a restored cluster. That may be a copy, which must not touch the remote.
    pub fn restore(&mut self) {
        if let Some(run) = &mut self.run {
            run.pause = Some(BridgePause::Restored);
        }
        if let Some(source) = self.source_mut() {
            source.inherited = source.committed;
        }
    }

    /// The queue that feeds the buffer.
    pub fn queue(&self) -> Option<&Name> {
        match self.source()? {
            SourceEnd { feed: Feed { source: BridgeSource::Queue(queue), .. }, is_stopped: false, .. } => Some(queue),
            _ => None,
        }
    }
}

impl SourceEnd {
    /// Whether the bridge reads a retained topic instead of the buffer.
    pub fn reads_topic(&self) -> bool {
        matches!(self.feed.source, BridgeSource::Retained(_))
    }

    /// The highest offset of `log` that the destination has confirmed.
    pub fn committed_in(&self, log: LogId) -> Option<u64> {
        self.committed.filter(|(of, _)| *of == log).map(|(_, offset)| offset)
    }
}

impl DestinationEnd {
    /// Gives `producer` the position, unless that is not the expected one. Returns whether it did.
    pub fn advance(&mut self, producer: Id, advance: &Advance) -> bool {
        let is_expected = self.position.map(|position| position.bookmark) == advance.from;
        if is_expected {
            self.position = Some(advance.to);
            self.holder = Some(producer);
        }
        is_expected
    }

    /// Records that `count` messages of `producer` have each had this outcome.
    pub fn record(&mut self, producer: Id, outcome: SendOutcome, count: u64) {
        let (skipped, is_unroutable) = match outcome {
            SendOutcome::Rejected(_) => {
                self.holder.take_if(|holder| *holder == producer);
                return;
            }
            SendOutcome::Reached { inboxes, full } => (full, inboxes == 0 && full == 0),
            SendOutcome::Retained { full, .. } => (full, false),
            _ => (0, false),
        };
        if let Some(Position { bookmark, .. }) = &mut self.position {
            bookmark.after.0 = bookmark.after.0.saturating_add(count);
        }
        let status = &mut self.status;
        status.accepted = status.accepted.saturating_add(count);
        status.skipped = status.skipped.saturating_add(count * u64::from(skipped));
        status.unroutable = status.unroutable.saturating_add(count * u64::from(is_unroutable));
    }
}

impl BridgeRun {
    pub fn new(definition: Bridge, remote_end: Name, now: Time) -> Self {
        let mut run = Self {
            definition,
            remote_end,
            pause: None,
            is_deleting: false,
            wait: None,
            source: None,
            destination: None,
            incidents: Vec::new(),
            last_gap: None,
        };
        run.restart(now);
        run
    }

    /// Shows the bridge as waiting until a server reports otherwise, so that one which nobody runs does not look healthy.
    pub fn restart(&mut self, now: Time) {
        self.wait = Some((BridgeWait::new(BridgeWaitReason::Starting, "the bridge has not connected yet"), now));
    }

    pub fn apply_report(&mut self, report: BridgeReport, stamp: Stamp) {
        let since = self.wait.as_ref().map_or(stamp.elapsed, |(_, since)| *since);
        self.wait = report.wait.map(|wait| (wait, since));
        self.source = report.source.map(|source| (source, stamp.elapsed)).or(self.source);
        self.destination = report.destination.or(self.destination);
        if report.gaps > self.last_gap.map_or(0, |(gaps, _)| gaps) {
            self.last_gap = Some((report.gaps, stamp.utc));
        }
        self.incidents.extend(report.incident.map(|incident| (stamp.utc, incident)));
        self.incidents.drain(..self.incidents.len().saturating_sub(BRIDGE_INCIDENTS_MAX));
    }
}
