//! The ends of bridges.

use restante_proto::bridge::{
    Bridge, BridgeIncident, BridgePause, BridgeSource, BridgeWait, DestinationStatus, END_PREFIX, Feed, Position,
    SourceStatus,
};
use restante_proto::{Id, Name, NamespaceId, Offset, ProducerId, Time, Timestamp};

use crate::{Destination, Model, Role};

/// What a client has because it is the end of a bridge. It is either a source end or a destination end.
#[derive(Debug, Clone)]
pub struct BridgeEnd {
    /// Set if its inbox is the bridge's buffer.
    pub source: Option<SourceEnd>,
    /// Set if it sends the bridge's messages.
    pub destination: Option<DestinationEnd>,
    /// Set if this cluster runs the bridge.
    pub run: Option<BridgeRun>,
}

/// The end at which messages enter a bridge.
#[derive(Debug, Clone)]
pub struct SourceEnd {
    /// What fills its buffer.
    pub feed: Feed,
    /// Whether the feed has stopped permanently.
    pub is_stopped: bool,
    /// The log of the buffer or of the retained topic, and the offset up to which the destination has confirmed it.
    pub committed: Option<(u64, Offset)>,
    /// What `committed` was at the last restore.
    pub inherited: Option<(u64, Offset)>,
    /// The highest count of missed messages that a commit has named.
    pub missed: u64,
    /// The filters whose last values are yet to be copied. The last one is next.
    pub uncopied: Vec<Uncopied>,
}

/// The last values of one filter that a buffer has yet to get.
#[derive(Debug, Clone)]
pub struct Uncopied {
    /// The filter.
    pub filter: Name,
    /// The command that added it. Later values arrive by the subscription.
    pub added_by: Id,
    /// The topic at which the copy continues, once it has begun.
    pub from: Option<Name>,
}

/// The end at which messages leave a bridge.
#[derive(Debug, Clone, Default)]
pub struct DestinationEnd {
    /// How much of the source it has.
    pub position: Option<Position>,
    /// The only producer that may send messages.
    pub holder: Option<ProducerId>,
    /// What has become of the messages.
    pub status: DestinationStatus,
}

/// The definition of a bridge, and what its runner has reported.
#[derive(Debug, Clone)]
pub struct BridgeRun {
    /// The definition.
    pub definition: Bridge,
    /// The name of the end at the remote.
    pub remote_end: Name,
    /// Why it is paused.
    pub pause: Option<BridgePause>,
    /// Whether it ends once its buffer is empty.
    pub is_deleting: bool,
    /// Its current obstacle, and since when it has had any.
    pub wait: Option<(BridgeWait, Time)>,
    /// The last status of a remote source, and when that was reported.
    pub source: Option<(SourceStatus, Time)>,
    /// The last status of a remote destination.
    pub destination: Option<DestinationStatus>,
    /// The latest incidents, oldest first.
    pub incidents: Vec<(Timestamp, BridgeIncident)>,
    /// The highest number of gaps that was reported, and when it first was.
    pub last_gap: Option<(u64, Timestamp)>,
}

impl SourceEnd {
    /// Whether the bridge reads a retained topic, and leaves its buffer empty.
    pub fn reads_topic(&self) -> bool {
        matches!(self.feed.source, BridgeSource::Retained(_))
    }

    /// The offset up to which the destination has confirmed `log`.
    pub fn committed_in(&self, log: u64) -> Option<Offset> {
        self.committed.and_then(|(of, offset)| (of == log).then_some(offset))
    }
}

impl Destination {
    /// Its part as the source end of a bridge.
    pub fn source_end(&self) -> Option<&SourceEnd> {
        self.bridge.as_ref()?.source.as_ref()
    }

    /// Its part as the destination end of a bridge.
    pub fn destination_end(&self) -> Option<&DestinationEnd> {
        self.bridge.as_ref()?.destination.as_ref()
    }

    pub(crate) fn source_end_mut(&mut self) -> Option<&mut SourceEnd> {
        self.bridge.as_mut()?.source.as_mut()
    }

    pub(crate) fn destination_end_mut(&mut self) -> Option<&mut DestinationEnd> {
        self.bridge.as_mut()?.destination.as_mut()
    }

    /// The queue that its feed names, unless the feed has stopped.
    pub fn source_queue(&self) -> Option<&Name> {
        match &self.source_end().filter(|it| !it.is_stopped)?.feed.source {
            BridgeSource::Queue(queue) => Some(queue),
            BridgeSource::Topics(_) | BridgeSource::Retained(_) => None,
        }
    }
}

impl Model {
    /// Looks up the end of a bridge by the bridge's name.
    pub fn bridge_end(&self, namespace: NamespaceId, name: &str) -> Option<&Destination> {
        self.find(namespace, Role::Client, &format!("{END_PREFIX}{name}")).filter(|it| it.bridge.is_some())
    }

    /// The queue that feeds the buffer of `end`. An exclusive queue feeds none.
    pub fn feeding_queue(&self, end: &Destination) -> Option<&Destination> {
        let queue = self.queue(end.namespace, end.source_queue()?).ok();
        queue.filter(|it| it.queue.amqp.iter().all(|declared| !declared.declaration.exclusive))
    }

    /// The source ends that a queue feeds, oldest first.
    pub fn bridges_of<'a>(&'a self, queue: &'a Destination) -> impl Iterator<Item = &'a Destination> {
        self.all(queue.namespace, Role::Client)
            .filter(|end| self.feeding_queue(end).is_some_and(|it| it.id == queue.id))
    }
}
