//! The lines of an export. `docs/reference/export.md` describes them.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD as BASE64;
use restante_client::{Address, Delivery, Message, QueueSetting, QueueSettings, Retention, RetrySetting, WhenFull};
use restante_proto::messaging::idempotency::key_hash;
use restante_proto::request::command::{Headers, MESSAGE_GROUP, MESSAGE_KEY, encode_content};
use restante_proto::{Name, Timestamp, limits};
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::common::output;

/// The header of an imported message that has the id and the timestamp of its original.
const IMPORTED_FROM: &str = "imported-from";

/// One line. Unknown fields are errors, so that neither a typo nor a newer export loses an option silently.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "type", rename_all = "snake_case", deny_unknown_fields)]
pub enum Line {
    Queue {
        name: Name,
        settings: Box<QueueSettings>,
        subscriptions: Vec<Subscription>,
    },
    Topic {
        name: Name,
        retention: Retention,
    },
    Message(Box<Record>),
    /// A cursor that has passed the messages before this line.
    Cursor {
        name: Name,
    },
    /// Shows that the export was not cut off.
    End {
        messages: u64,
    },
}

#[derive(Debug, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Subscription {
    pub topic: Name,
    /// `None` unless a request has stated it, so that an import does not turn a default into a choice.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub when_full: Option<WhenFull>,
}

impl Line {
    /// Parses a line. One without a `type` is a message.
    pub fn parse(text: &[u8]) -> Result<Self, String> {
        let parsed =
            serde_json::from_slice(text).map_err(|error| format!("invalid JSON at column {}", error.column()))?;
        let Value::Object(mut fields) = parsed else { return Err("expected a JSON object".to_owned()) };
        fields.entry("type").or_insert("message".into());
        Self::deserialize(&Value::Object(fields)).map_err(|error| error.to_string())
    }

    /// The queue or topic that this line defines.
    pub fn address(&self) -> Option<Address> {
        match self {
            Self::Queue { name, .. } => Some(Address::Queue(name.clone())),
            Self::Topic { name, .. } => Some(Address::Topic(name.clone())),
            _ => None,
        }
    }
}

/// An instant, written as RFC 3339.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct Instant(pub Timestamp);

impl TryFrom<String> for Instant {
    type Error = <Timestamp as std::str::FromStr>::Err;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse().map(Self)
    }
}

impl From<Instant> for String {
    fn from(instant: Instant) -> Self {
        instant.0.to_string()
    }
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A message with its options.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct Record {
    id: Option<u64>,
    timestamp: Option<Instant>,
    from: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    pub topic: Option<Name>,
    #[serde(skip_serializing_if = "is_default")]
    key: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    group: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    priority: u8,
    #[serde(skip_serializing_if = "is_default")]
    pub deliver_at: Option<Instant>,
    #[serde(skip_serializing_if = "is_default")]
    pub expires_at: Option<Instant>,
    #[serde(skip_serializing_if = "is_default")]
    attempts: u32,
    #[serde(skip_serializing_if = "is_default")]
    last_error: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    dead_lettered_from: Option<Name>,
    #[serde(skip_serializing_if = "is_default")]
    headers: Headers,
    #[serde(skip_serializing_if = "is_default")]
    payload: Option<String>,
    #[serde(skip_serializing_if = "is_default")]
    payload_base64: Option<String>,
}

impl Record {
    /// Describes a message that was read at `now`, and is `due` later if it is delayed.
    pub fn new(message: Delivery, due: Option<Timestamp>, now: Timestamp) -> Self {
        let text = std::str::from_utf8(&message.payload).ok();
        let dead = message.dead_letter_info();
        Self {
            id: Some(message.message_id.0),
            timestamp: Some(Instant(message.timestamp.into())),
            from: Some(message.from.to_string()),
            key: message.key().map(str::to_owned),
            group: message.group().map(str::to_owned),
            priority: message.priority,
            deliver_at: due.map(Instant),
            expires_at: message.ttl.map(|ttl| Instant(now.plus_ms(ttl.as_millis() as u64))),
            attempts: dead.map_or(message.attempt() - 1, |dead| dead.attempts),
            last_error: message.last_error().map(str::to_owned).or_else(|| dead?.error.clone()),
            dead_lettered_from: dead.and_then(|dead| dead.origin.name().cloned()),
            payload: text.map(str::to_owned),
            payload_base64: text.is_none().then(|| BASE64.encode(&message.payload)),
            topic: message.topic,
            headers: message.headers,
        }
    }

    /// Identifies the [`message`](Self::message) of this line. It equals the [`fingerprint`] of the original and of its copies.
    pub fn fingerprint(&self, message: &Message) -> u128 {
        match self.id.zip(self.timestamp) {
            Some((id, timestamp)) => fingerprint(id, timestamp.0, message.headers(), message.payload()),
            None => key_hash(output::json(self).as_bytes()),
        }
    }

    /// The message to send, without the options that depend on the time.
    pub fn message(&self) -> Result<Message, String> {
        let payload = match (&self.payload, &self.payload_base64) {
            (Some(text), None) => text.clone().into_bytes(),
            (None, Some(text)) => BASE64.decode(text).map_err(|error| format!("invalid `payload_base64`: {error}"))?,
            _ => return Err("a message needs either `payload` or `payload_base64`".to_owned()),
        };
        let mut headers = self.headers.clone();
        for (header, field) in [(MESSAGE_KEY, &self.key), (MESSAGE_GROUP, &self.group)] {
            match (headers.iter_mut().find(|(name, _)| name == header), field) {
                (Some((_, value)), Some(field)) => value.clone_from(field),
                (None, Some(field)) => headers.push((header.to_owned(), field.clone())),
                (_, None) => {}
            }
        }
        for (what, value, max) in [
            ("`priority`", self.priority.into(), limits::PRIORITY_MAX.into()),
            ("the size of the payload", payload.len(), limits::PAYLOAD_BYTES_MAX),
            ("the size of the headers", encode_content(&headers, &[]).len(), limits::HEADERS_BYTES_MAX),
        ] {
            if value > max {
                return Err(format!("{what} is {value}, and may be at most {max}"));
            }
        }
        if let (Some(id), Some(timestamp), None) = (self.id, self.timestamp, imported_from(&headers)) {
            headers.push((IMPORTED_FROM.to_owned(), origin(id, timestamp.0)));
            if encode_content(&headers, &[]).len() > limits::HEADERS_BYTES_MAX {
                headers.pop();
            }
        }
        let message = Message::new(payload).priority(self.priority);
        Ok(headers.into_iter().fold(message, |message, (name, value)| message.header(name, value)))
    }
}

fn origin(id: u64, timestamp: Timestamp) -> String {
    format!("{id} {timestamp}")
}

fn imported_from(headers: &Headers) -> Option<&String> {
    headers.iter().find(|(name, _)| name == IMPORTED_FROM).map(|(_, value)| value)
}

/// A hash that a message shares only with its imported copies.
pub fn fingerprint(id: u64, timestamp: Timestamp, headers: &Headers, payload: &[u8]) -> u128 {
    let origin = imported_from(headers).cloned().unwrap_or_else(|| origin(id, timestamp));
    key_hash(format!("{origin} {}", key_hash(payload)).as_bytes())
}

/// The changes that give a new queue these settings.
pub fn changes_to(settings: &QueueSettings) -> Vec<QueueSetting> {
    let defaults = all_of(QueueSettings::default());
    all_of(settings.clone()).into_iter().filter(|change| !defaults.contains(change)).collect()
}

macro_rules! define_all_of {
    ($($description:tt $variant:ident $field:ident $kind:ident $option:ident;)*) => {
        fn all_of(settings: QueueSettings) -> Vec<QueueSetting> {
            let restante_client::RetryPolicy { max_attempts, backoff_ms, max_backoff_ms, jitter_percent, dead_letter_queue } =
                settings.retry;
            let retry = [
                RetrySetting::MaxAttempts(max_attempts),
                RetrySetting::BackoffMs(backoff_ms),
                RetrySetting::MaxBackoffMs(max_backoff_ms),
                RetrySetting::JitterPercent(jitter_percent),
                RetrySetting::DeadLetterQueue(dead_letter_queue),
            ];
            retry.into_iter().map(QueueSetting::Retry).chain([$(QueueSetting::$variant(settings.$field)),*]).collect()
        }
    };
}

restante_proto::with_queue_setting_names!(define_all_of);
