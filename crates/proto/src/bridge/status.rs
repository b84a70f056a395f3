//! What a cluster says about a bridge.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::definition::{Bridge, Feed};
use super::position::Position;
use crate::limits::BRIDGE_TEXT_BYTES_MAX;
use crate::messaging::retention::Bookmark;
use crate::time::Timestamp;
use crate::types::{ErrorCode, Name, Offset, RegistrationId};

/// A bridge of this cluster, or the end that another cluster's bridge has here.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeInfo {
    /// The bridge's name. That of another cluster's bridge is followed by `@` and an id.
    pub name: Name,
    /// The registration of the end.
    pub id: RegistrationId,
    /// Identifies this cluster and namespace in the [`PATH_HEADER`](super::PATH_HEADER). A restored cluster has another number.
    pub site: u64,
    /// The user whom it acts for, or `None` if it was made without authentication.
    pub owner: Option<Name>,
    /// Its definition, if this cluster runs it.
    pub definition: Option<Bridge>,
    /// The name of its end at the remote, if this cluster runs it.
    pub remote_end: Option<Name>,
    /// The feed, if this is the source end.
    pub feed: Option<Feed>,
    /// Why it is paused, if it is.
    pub pause: Option<BridgePause>,
    /// Whether it is being deleted, and so takes no new messages.
    pub is_deleting: bool,
    /// Whether the feed has yet to copy last values.
    pub is_copying: bool,
    /// Whether a subscription of the feed has been deleted, by an administrator or with its owner.
    pub is_unsubscribed: bool,
    /// What keeps it from forwarding, according to the last report.
    pub wait: Option<BridgeWait>,
    /// For how many milliseconds it has waited, for any reason; 0 without a wait.
    pub waiting_ms: u64,
    /// Its source. That at a remote is as last reported, with the times advanced to now. An MQTT broker has none.
    pub source: Option<SourceStatus>,
    /// Its destination. That at a remote is as last reported. An MQTT broker has none.
    pub destination: Option<DestinationStatus>,
    /// The position, if this is the destination end and it has one.
    pub position: Option<Position>,
    /// If this is the source end and its source exists, the log and the highest offset that a destination has confirmed.
    pub committed: Option<Bookmark>,
    /// The offset of `committed` when this cluster was restored, or 0 if the log was created here.
    pub inherited: Offset,
    /// The offset of the oldest message in that log, or 0 if it has none.
    pub first_offset: Offset,
    /// The last offset of that log.
    pub last_offset: Offset,
    /// The count in the last [commit](super::BridgeChange::Commit) of a retained topic.
    pub missed: u64,
    /// Number of messages in the dead-letter queue of this end.
    pub dead_letters: u64,
    /// The latest incidents, oldest first, each with the instant of its report.
    pub incidents: Vec<(Timestamp, BridgeIncident)>,
    /// The highest [`BridgeReport::gaps`], and the instant of its first report. `None` while that is 0.
    pub last_gap: Option<(u64, Timestamp)>,
}

/// What a bridge is doing.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum BridgeState {
    /// It forwards messages as they arrive.
    Running,
    /// It cannot forward, and keeps trying.
    Waiting,
    /// It forwards nothing until it is resumed.
    Paused,
    /// It forwards its buffer, and then disappears.
    Deleting,
    /// Another cluster runs it. This is its end here.
    Remote,
}

impl BridgeState {
    /// Every state.
    pub const ALL: [Self; 5] = [Self::Running, Self::Waiting, Self::Paused, Self::Deleting, Self::Remote];

    /// The state's name in the CLI and in JSON.
    pub fn name(self) -> &'static str {
        match self {
            Self::Running => "running",
            Self::Waiting => "waiting",
            Self::Paused => "paused",
            Self::Deleting => "deleting",
            Self::Remote => "remote",
        }
    }
}

impl BridgeInfo {
    /// Number of messages that were dropped or skipped at the source, and of copies that subscribers have missed at the destination.
    pub fn gaps(&self) -> u64 {
        let at_source = self.source.map_or(0, |it| it.dropped.saturating_add(it.skipped));
        at_source.saturating_add(self.destination.map_or(0, |it| it.skipped))
    }

    /// What the bridge is doing.
    pub fn state(&self) -> BridgeState {
        match self {
            Self { definition: None, .. } => BridgeState::Remote,
            Self { pause: Some(_), .. } => BridgeState::Paused,
            Self { is_deleting: true, .. } => BridgeState::Deleting,
            Self { wait: Some(_), .. } => BridgeState::Waiting,
            _ => BridgeState::Running,
        }
    }
}

/// Why a bridge is paused.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum BridgePause {
    /// A user has paused it.
    Requested,
    /// The cluster was restored from a backup. It may be a copy that must not touch the remote.
    Restored,
}

/// The messages that a bridge has yet to forward, and those that it never will. The counters are totals since its creation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = BridgeSourceStatus))]
pub struct SourceStatus {
    /// Number of messages that the destination has not confirmed, including the ready ones of a source queue.
    pub unsent: u64,
    /// How many of them are in the buffer.
    pub buffered: u64,
    /// How long the oldest of them has waited in milliseconds, or null if there is none.
    pub oldest_age_ms: Option<u64>,
    /// What they count against the limit, in bytes. For a queue, this and the limit are the queue's. For a retained topic, it is an estimate.
    pub bytes: u64,
    /// The limit, in bytes.
    pub max_bytes: u64,
    /// The milliseconds until messages are rejected or lost at the recent rates: 0 if the buffer is full, and null if it is not filling.
    pub full_in_ms: Option<u64>,
    /// Messages that have left the buffer because the destination has them, or because they came from there.
    pub forwarded: u64,
    /// Messages that were dropped from the full buffer, purged from it, or removed from the retained topic before they were read.
    pub dropped: u64,
    /// Publishes that did not enter the buffer, because it was full or its owner lacked the permission.
    pub skipped: u64,
    /// Messages whose TTL ended in the buffer.
    pub expired: u64,
    /// Number of messages in the dead-letter queue of the source end.
    pub dead_letters: u64,
}

impl SourceStatus {
    /// The status after another `elapsed_ms` in which nothing was forwarded.
    pub fn aged(self, elapsed_ms: u64) -> Self {
        Self {
            oldest_age_ms: self.oldest_age_ms.map(|age| age.saturating_add(elapsed_ms)),
            full_in_ms: self.full_in_ms.map(|left| left.saturating_sub(elapsed_ms)),
            ..self
        }
    }
}

/// What has become of a bridge's messages at its destination. The counters are totals since the creation of that end.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = BridgeDestinationStatus))]
pub struct DestinationStatus {
    /// Messages that the destination has accepted.
    pub accepted: u64,
    /// Copies that subscribers have missed, because they were full or suspended.
    pub skipped: u64,
    /// Accepted messages that matched no subscription and no retained topic.
    pub unroutable: u64,
    /// The quota of messages per second of the destination's namespace, if it has one. The bridge slows down to it.
    pub rate_quota: Option<u64>,
}

/// Why a bridge cannot forward.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum BridgeWaitReason {
    /// No server has reached both sides since the bridge was created, changed or resumed.
    Starting,
    /// The remote is not configured on the leader, is not granted to the owner, has an unreadable file, or does not suit the bridge.
    Configuration,
    /// The remote does not answer, or has no leader.
    Unreachable,
    /// The login or the TLS handshake was refused.
    Login,
    /// The owner or the login lacks a permission.
    Permission,
    /// The source or the target does not exist.
    Missing,
    /// The target, or a subscriber that rejects publishes, is full.
    Full,
    /// A quota or a limit has been reached.
    Quota,
    /// Another runner keeps taking the position or the buffer, such as that of a restored copy of this cluster.
    Conflict,
}

impl BridgeWaitReason {
    /// The reason's name in the CLI, in JSON and in metrics.
    pub fn name(self) -> &'static str {
        match self {
            Self::Starting => "starting",
            Self::Configuration => "configuration",
            Self::Unreachable => "unreachable",
            Self::Login => "login",
            Self::Permission => "permission",
            Self::Missing => "missing",
            Self::Full => "full",
            Self::Quota => "quota",
            Self::Conflict => "conflict",
        }
    }
}

/// What keeps a bridge from forwarding.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
pub struct BridgeWait {
    /// The kind of obstacle.
    pub reason: BridgeWaitReason,
    /// What has failed, and on which side. It contains no secret.
    pub text: String,
}

impl BridgeWait {
    /// A wait whose text is cut to its limit, and has no control characters. Part of it may come from the remote.
    pub fn new(reason: BridgeWaitReason, text: impl fmt::Display) -> Self {
        let mut text = text.to_string().replace(char::is_control, " ");
        text.truncate(text.floor_char_boundary(BRIDGE_TEXT_BYTES_MAX));
        Self { reason, text }
    }
}

/// What a bridge has found when it compared its two ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = BridgeIncidentKind))]
#[serde(rename_all = "snake_case")]
pub enum IncidentKind {
    /// The source was restored, rolled back or created again. The bridge sends all that it has, and marks what may be a repeat.
    SourceReset,
    /// The destination has lost messages that it had confirmed, and the source no longer has them.
    DestinationLost,
    /// The destination has lost messages that it had confirmed. The bridge reads them again from its retained topic.
    Rewound,
    /// An MQTT broker no longer had the bridge's session, and so has kept no messages for it.
    SessionLost,
    /// A subscription that feeds the buffer was deleted, by an administrator or with its owner.
    Unsubscribed,
}

/// A break in the sequence of a bridge's messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeIncident {
    /// What has happened.
    pub kind: IncidentKind,
    /// An upper bound on the number of messages that are repeated, missing or read again.
    pub messages: u64,
}

/// One sentence without a full stop.
impl fmt::Display for BridgeIncident {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let messages = match self.messages {
            0 => "no message".to_owned(),
            1 => "up to 1 message".to_owned(),
            count => format!("up to {count} messages"),
        };
        match self.kind {
            IncidentKind::SourceReset => write!(
                f,
                "the source was restored, rolled back or created again: {messages} will be repeated, and any that it lost before they \
                 were forwarded are missing"
            ),
            IncidentKind::DestinationLost => write!(
                f,
                "the destination was restored, rolled back or created again: {messages} that it had confirmed may be missing there"
            ),
            IncidentKind::Rewound => write!(
                f,
                "the destination was restored, rolled back or created again: {messages} will be read again from the retained topic"
            ),
            IncidentKind::Unsubscribed => f.write_str(
                "a subscription of the buffer was deleted: what is published until it is restored is missing",
            ),
            IncidentKind::SessionLost => f.write_str(
                "the MQTT broker had lost the session: what was published while the bridge was disconnected is missing",
            ),
        }
    }
}

/// What the server that runs a bridge has observed. It is logged when it changes, so that every server can show it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BridgeReport {
    /// What keeps the bridge from forwarding, or `None` if nothing does.
    pub wait: Option<BridgeWait>,
    /// The source at the remote, or `None` to keep the last status.
    pub source: Option<SourceStatus>,
    /// The destination at the remote, or `None` to keep the last status.
    pub destination: Option<DestinationStatus>,
    /// A new incident.
    pub incident: Option<BridgeIncident>,
    /// The bridge's [`BridgeInfo::gaps`], so that the cluster knows when that has last grown.
    pub gaps: u64,
}

impl BridgeReport {
    pub(super) fn check(&self) -> Result<(), ErrorCode> {
        match &self.wait {
            Some(wait) if *wait != BridgeWait::new(wait.reason, &wait.text) => Err(ErrorCode::InvalidSetting(format!(
                "the text of a wait has at most {BRIDGE_TEXT_BYTES_MAX} bytes and no control characters"
            ))),
            _ => Ok(()),
        }
    }
}

/// The protocol of a remote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum RemoteKind {
    /// Another Restante cluster. Messages cross exactly once.
    Restante,
    /// Any MQTT broker. Messages cross at least once.
    Mqtt,
}

/// A remote that the caller may use.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[cfg_attr(feature = "openapi", derive(utoipa::ToSchema), schema(as = Remote))]
pub struct RemoteInfo {
    /// Its name.
    pub name: Name,
    /// Its protocol.
    pub kind: RemoteKind,
    /// The `host:port` of its servers.
    pub addresses: Vec<String>,
    /// Whether connections to it use TLS.
    pub tls: bool,
}
