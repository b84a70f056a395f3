//! Bridges and their remotes.

use restante_proto::bridge::{
    self, BridgeInfo, BridgePause, BridgeSource, BridgeState, BridgeTarget, BridgeWait, BufferPolicy,
    DestinationStatus, Direction, IncidentKind, RemoteInfo, SourceStatus, end_name,
};
use restante_proto::queue::default_dead_letter_queue;
use restante_proto::{Name, NameKind};
use serde::{Deserialize, Serialize};

use super::{name, name_of, within};
use crate::v1::problem::Problem;
use crate::v1::query::INTEGER_MAX;

/// What a bridge carries, and where to. It has no address and no secret: those belong to the remote.
#[derive(Debug, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[cfg_attr(test, schema(examples(json!({"remote": "cloud", "direction": "outbound", "from": {"topics": ["sensors.>"]}, "to": {"prefix": "site1"}}))))]
#[serde(deny_unknown_fields)]
pub struct BridgeDefinition {
    /// The name of a remote from `GET /v1/remotes`.
    #[cfg_attr(test, schema(pattern = "^[A-Za-z0-9._-]+$", min_length = 1, max_length = 64))]
    pub remote: String,
    /// `outbound` if `from` is in this cluster, and `inbound` if it is at the remote.
    pub direction: Direction,
    /// The source.
    pub from: BridgeFrom,
    /// The target on the other side. By default, each message keeps its topic.
    pub to: Option<BridgeTo>,
    /// The size of the buffer in bytes. Defaults to the quota for inboxes in the source's cluster.
    #[cfg_attr(test, schema(minimum = 1))]
    pub max_bytes: Option<u64>,
    /// What a publish does while the buffer is full. Defaults to `reject`.
    pub when_full: Option<BufferPolicy>,
    /// The client id at an MQTT broker. By default, it is derived from the bridge's name and id.
    #[cfg_attr(test, schema(min_length = 1, max_length = 255))]
    pub client_id: Option<String>,
}

/// What a bridge reads. It has exactly one of these fields.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BridgeFrom {
    /// Topic filters. What is published to matching topics enters the bridge's buffer.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(min_items = 1, max_items = 64))]
    pub topics: Option<Vec<String>>,
    /// A retained topic or family, which is copied from its oldest message on.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(min_length = 1, max_length = 255))]
    pub retained: Option<String>,
    /// A queue, whose messages are moved. Its own consumers are served first.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(min_length = 1, max_length = 255))]
    pub queue: Option<String>,
}

/// Where a bridge sends. Without `topic` and `queue`, each message keeps its topic, apart from the prefixes.
#[derive(Debug, Default, Serialize, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
pub struct BridgeTo {
    /// One topic for all messages. It excludes the other fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(min_length = 1, max_length = 255))]
    pub topic: Option<String>,
    /// One queue for all messages. It excludes the other fields.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(min_length = 1, max_length = 255))]
    pub queue: Option<String>,
    /// Levels to remove from the start of each topic. Every filter must start with them.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(min_length = 1, max_length = 255))]
    pub strip_prefix: Option<String>,
    /// Levels to put before each topic.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[cfg_attr(test, schema(min_length = 1, max_length = 255))]
    pub prefix: Option<String>,
}

impl BridgeDefinition {
    /// Parses the names. The broker checks whether they suit each other and the remote.
    pub fn bridge(self) -> Result<bridge::Bridge, Problem> {
        Ok(bridge::Bridge {
            remote: name_of(NameKind::Server, "remote", &self.remote)?,
            direction: self.direction,
            source: self.from.source()?,
            target: self.to.unwrap_or_default().target()?,
            max_bytes: within("max_bytes", self.max_bytes, 1..=INTEGER_MAX)?,
            when_full: self.when_full.unwrap_or_default(),
            client_id: self.client_id.map(|id| name("client_id", &id)).transpose()?,
        })
    }
}

impl BridgeFrom {
    fn source(self) -> Result<BridgeSource, Problem> {
        match (self.topics, self.retained, self.queue) {
            (Some(filters), None, None) => {
                let filters = filters.iter().map(|filter| name_of(NameKind::Filter, "from.topics", filter));
                filters.collect::<Result<_, _>>().map(BridgeSource::Topics)
            }
            (None, Some(topic), None) => name_of(NameKind::Filter, "from.retained", &topic).map(BridgeSource::Retained),
            (None, None, Some(queue)) => name("from.queue", &queue).map(BridgeSource::Queue),
            _ => Err(Problem::invalid_field("from", "must have exactly one of `topics`, `retained` and `queue`")),
        }
    }
}

impl BridgeTo {
    fn target(self) -> Result<BridgeTarget, Problem> {
        let levels = |field, text: Option<String>| text.map(|text| name_of(NameKind::Topic, field, &text)).transpose();
        let strip = levels("to.strip_prefix", self.strip_prefix)?;
        let prefix = levels("to.prefix", self.prefix)?;
        match (self.topic, self.queue, strip.is_some() || prefix.is_some()) {
            (None, None, _) => Ok(BridgeTarget::Topics { strip, prefix }),
            (Some(topic), None, false) => name_of(NameKind::Topic, "to.topic", &topic).map(BridgeTarget::Topic),
            (None, Some(queue), false) => name("to.queue", &queue).map(BridgeTarget::Queue),
            _ => Err(Problem::invalid_field("to", "must have only one of `topic`, `queue` and the prefixes")),
        }
    }
}

fn text(name: &Option<Name>) -> Option<String> {
    name.as_ref().map(Name::to_string)
}

impl From<&BridgeSource> for BridgeFrom {
    fn from(source: &BridgeSource) -> Self {
        match source {
            BridgeSource::Topics(filters) => {
                Self { topics: Some(filters.iter().map(Name::to_string).collect()), ..Self::default() }
            }
            BridgeSource::Retained(topic) => Self { retained: Some(topic.to_string()), ..Self::default() },
            BridgeSource::Queue(queue) => Self { queue: Some(queue.to_string()), ..Self::default() },
        }
    }
}

impl From<&bridge::Bridge> for BridgeDefinition {
    fn from(bridge: &bridge::Bridge) -> Self {
        let to = match &bridge.target {
            BridgeTarget::Topics { strip, prefix } => {
                BridgeTo { strip_prefix: text(strip), prefix: text(prefix), ..BridgeTo::default() }
            }
            BridgeTarget::Topic(topic) => BridgeTo { topic: Some(topic.to_string()), ..BridgeTo::default() },
            BridgeTarget::Queue(queue) => BridgeTo { queue: Some(queue.to_string()), ..BridgeTo::default() },
        };
        Self {
            remote: bridge.remote.to_string(),
            direction: bridge.direction,
            from: (&bridge.source).into(),
            to: Some(to),
            max_bytes: bridge.max_bytes,
            when_full: Some(bridge.when_full),
            client_id: text(&bridge.client_id),
        }
    }
}

/// A bridge of this cluster, or the end that another cluster's bridge has here.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Bridge {
    /// The bridge's name. That of another cluster's bridge is followed by `@` and an id.
    pub name: String,
    /// What it is doing.
    pub state: BridgeState,
    /// Why it is paused, or null if it is not.
    pub pause: Option<BridgePause>,
    /// What keeps it from forwarding, or null if nothing does.
    pub wait: Option<BridgeWait>,
    /// For how many milliseconds it has waited; 0 without a wait.
    pub waiting_ms: u64,
    /// Whether it is being deleted, and so takes no new messages.
    pub deleting: bool,
    /// Whether it has yet to copy the last values that its topics had before it subscribed to them.
    pub copying: bool,
    /// Its backlog and its gaps. A source at a remote is as last reported. Null if there is no report, as from an MQTT broker.
    pub source: Option<SourceStatus>,
    /// What has become of its messages. A destination at a remote is as last reported. Null if there is no report.
    pub destination: Option<DestinationStatus>,
    /// Number of messages in `dead_letter_queue`.
    pub dead_letters: u64,
    /// The queue in this cluster for messages that can never pass. It exists once it has had one.
    pub dead_letter_queue: String,
    /// The same queue at a remote cluster that has the source. `source.dead_letters` counts its messages.
    pub remote_dead_letter_queue: Option<String>,
    /// The latest incidents, oldest first.
    pub incidents: Vec<BridgeIncident>,
    /// Its definition, or null if another cluster runs it.
    pub definition: Option<BridgeDefinition>,
    /// What it reads in this cluster, or null if it sends to this cluster.
    pub reads: Option<BridgeFrom>,
    /// The name of its end at a remote cluster, or null if another cluster runs it.
    pub remote_end: Option<String>,
    /// The user whom it acts for, or null if it was made without authentication.
    pub owner: Option<String>,
}

/// A break in the sequence of a bridge's messages.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct BridgeIncident {
    /// When it was reported, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub at: String,
    /// What has happened.
    pub kind: IncidentKind,
    /// An upper bound on the number of messages that are repeated, missing or read again.
    pub messages: u64,
    /// The same as a sentence.
    pub text: String,
}

/// The dead-letter queue of the end `name`. Nobody can choose another.
fn dead_letter_queue(name: &str) -> Option<String> {
    end_name(name).ok().map(|client| default_dead_letter_queue(&client, true).to_string())
}

impl From<&BridgeInfo> for Bridge {
    fn from(info: &BridgeInfo) -> Self {
        let remote_source = info.remote_end.as_ref().filter(|_| info.feed.is_none() && info.source.is_some());
        let incidents = info.incidents.iter().map(|(at, incident)| BridgeIncident {
            at: at.to_string(),
            kind: incident.kind,
            messages: incident.messages,
            text: incident.to_string(),
        });
        Self {
            name: info.name.to_string(),
            state: info.state(),
            pause: info.pause,
            wait: info.wait.clone(),
            waiting_ms: info.waiting_ms,
            deleting: info.is_deleting,
            copying: info.is_copying,
            source: info.source.map(|source| SourceStatus {
                max_bytes: source.max_bytes.min(INTEGER_MAX),
                full_in_ms: source.full_in_ms.map(|left| left.min(INTEGER_MAX)),
                ..source
            }),
            destination: info.destination,
            dead_letters: info.dead_letters,
            dead_letter_queue: dead_letter_queue(&info.name).unwrap_or_default(),
            remote_dead_letter_queue: remote_source.and_then(|end| dead_letter_queue(end)),
            incidents: incidents.collect(),
            definition: info.definition.as_ref().map(BridgeDefinition::from),
            reads: info.feed.as_ref().map(|feed| (&feed.source).into()),
            remote_end: text(&info.remote_end),
            owner: text(&info.owner),
        }
    }
}

/// A page of bridges.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Bridges {
    /// The bridges, in name order.
    pub bridges: Vec<Bridge>,
    /// Whether more follow. Pass the last name as `after` to get them.
    pub more: bool,
}

/// The remotes that the caller may use.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Remotes {
    /// The remotes, in name order.
    pub remotes: Vec<RemoteInfo>,
}
