//! Inbox settings, retained messages and presence.

use restante_proto::Stamp;
use restante_proto::limits::RETAINED_MESSAGES_MAX;
use restante_proto::messaging::sharing::{InboxSettings, Overflow};
use restante_proto::wire::client::{PresenceChange, PresenceEvent};
use serde::{Deserialize, Serialize};

use super::{Client, Message};
use crate::v1::problem::Problem;

/// New settings for an inbox. Omitted fields are reset to their defaults: the cluster's quota, reject, and
/// retain nothing.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(deny_unknown_fields)]
#[cfg_attr(test, schema(examples(json!({"overflow": "drop-oldest", "retain_messages": 100}))))]
pub struct InboxSettingsRequest {
    /// What the inbox does when it is full.
    pub overflow: Option<Overflow>,
    /// Maximum number of acked messages to retain.
    #[cfg_attr(test, schema(minimum = 0, maximum = 100_000))]
    pub retain_messages: Option<u64>,
    /// How long to retain a message after its ack, in milliseconds. 0 means no time limit.
    #[cfg_attr(test, schema(minimum = 0))]
    pub retain_ms: Option<u64>,
    /// Maximum size of the pending messages in bytes. Each message counts 256 bytes more than its content.
    #[cfg_attr(test, schema(minimum = 0))]
    pub max_bytes: Option<u64>,
}

/// An inbox's settings.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct InboxSettingsResponse {
    /// What the inbox does when it is full.
    pub overflow: Overflow,
    /// Maximum number of acked messages retained.
    pub retain_messages: u32,
    /// How long a message is retained after its ack, in milliseconds. 0 means no time limit.
    pub retain_ms: u64,
    /// Maximum size of the pending messages in bytes, or null if the cluster's quota applies.
    pub max_bytes: Option<u64>,
    /// Number of messages currently retained.
    pub retained: u64,
}

/// A page of retained messages.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct RetainedMessages {
    /// The client's registration id.
    pub registration: u64,
    /// The messages, in offset order.
    pub messages: Vec<Message>,
    /// The `from` of the next page, if there is one.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub next: Option<u64>,
}

/// Presence changes since a cursor.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Presence {
    /// The cursor to pass as `since` in the next request.
    pub up_to: u64,
    /// The changes, in order. Null if the cursor is too old for this server: list all clients, then continue from
    /// `up_to`.
    pub events: Option<Vec<PresenceUpdate>>,
}

/// One presence change.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct PresenceUpdate {
    /// The log index of the change.
    pub index: u64,
    /// The kind of change.
    pub change: Change,
    /// The previous server, if the client was reassigned.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub from: Option<String>,
    /// The client at the time of the change.
    pub client: Client,
}

/// The kind of a presence change.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum Change {
    /// The client was registered.
    Registered,
    /// The client came online at its assigned server.
    Online,
    /// The client went offline.
    Offline,
    /// The client was reassigned to another server.
    Moved,
    /// The client was deregistered.
    Deregistered,
}

impl InboxSettingsRequest {
    /// Validates the settings.
    pub fn settings(&self) -> Result<InboxSettings, Problem> {
        let retain_messages = self.retain_messages.unwrap_or(0);
        let retain_messages = u32::try_from(retain_messages).ok().filter(|count| *count <= RETAINED_MESSAGES_MAX);
        let retain_messages = retain_messages.ok_or_else(|| {
            Problem::invalid_field("retain_messages", format!("must be between 0 and {RETAINED_MESSAGES_MAX}"))
        })?;
        let retain_ms = self.retain_ms.unwrap_or(0);
        let overflow = self.overflow.unwrap_or_default();
        Ok(InboxSettings { overflow, retain_messages, retain_ms, max_bytes: self.max_bytes })
    }
}

impl InboxSettingsResponse {
    /// Converts the settings of an inbox that currently retains `retained` messages.
    pub fn new(settings: InboxSettings, retained: u64) -> Self {
        let InboxSettings { overflow, retain_messages, retain_ms, max_bytes } = settings;
        Self { overflow, retain_messages, retain_ms, max_bytes, retained }
    }
}

impl PresenceUpdate {
    pub fn new(event: PresenceEvent, now: Stamp) -> Self {
        let (change, from) = match event.change {
            PresenceChange::Registered => (Change::Registered, None),
            PresenceChange::Online => (Change::Online, None),
            PresenceChange::Offline => (Change::Offline, None),
            PresenceChange::Moved { from } => (Change::Moved, Some(from.to_string())),
            PresenceChange::Deregistered => (Change::Deregistered, None),
        };
        Self { index: event.index, change, from, client: Client::new(event.client, now) }
    }
}
