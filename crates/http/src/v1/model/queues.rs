//! Queues, their settings and retry policies.

use restante_proto::limits;
use restante_proto::messaging::sharing::Overflow;
use restante_proto::queue::{self, QueueSetting, RateLimit, RetrySetting};
use restante_proto::request::query::{self, ConsumerInfo, Poller, QueueInfo};
use serde::{Deserialize, Serialize};

use super::{Destination, Message, name, present, within};
use crate::v1::problem::Problem;
use crate::v1::query::INTEGER_MAX;

/// The JSON type of a setting's value, by its kind.
macro_rules! given {
    (Overflow) => {
        Overflow
    };
    (Switch) => {
        bool
    };
    (Rate) => {
        RateLimitRequest
    };
    (Task) => {
        String
    };
    ($number:ident) => {
        u64
    };
}

/// Validates a field by the kind of its setting. A null that cannot unset the setting counts as an omission.
macro_rules! validated {
    (Lease, $name:expr, $value:expr) => {
        within($name, $value.flatten(), 1..=limits::LEASE_MS_MAX)?
    };
    (Delay, $name:expr, $value:expr) => {
        $value.flatten()
    };
    (Overflow, $name:expr, $value:expr) => {
        $value.flatten()
    };
    (Switch, $name:expr, $value:expr) => {
        $value.flatten()
    };
    (Rate, $name:expr, $value:expr) => {
        $value.map(|it| it.map(RateLimitRequest::limit).transpose()).transpose()?
    };
    (Task, $name:expr, $value:expr) => {
        $value.map(|it| it.map(|task| name($name, &task)).transpose()).transpose()?
    };
    ($limit:ident, $name:expr, $value:expr) => {
        $value.map(|it| within($name, it, 1..=INTEGER_MAX)).transpose()?
    };
}

macro_rules! settings_request {
    ($($doc:tt $variant:ident $field:ident $kind:ident $option:ident;)*) => {
        /// Settings for a queue. Omitted ones keep their value, which in a new queue is the default.
        #[derive(Debug, Deserialize)]
        #[serde(deny_unknown_fields)]
        pub struct QueueSettingsRequest {
            $(#[serde(default, deserialize_with = "present")]
            $field: Option<Option<given!($kind)>>,)*
            #[serde(default, deserialize_with = "present")]
            max_attempts: Option<Option<u64>>,
            backoff_ms: Option<u64>,
            max_backoff_ms: Option<u64>,
            jitter_percent: Option<u64>,
            #[serde(default, deserialize_with = "present")]
            dead_letter_queue: Option<Option<String>>,
        }

        impl QueueSettingsRequest {
            /// Validates the settings.
            pub fn changes(self) -> Result<Vec<QueueSetting>, Problem> {
                let Self { max_attempts, backoff_ms, max_backoff_ms, jitter_percent, dead_letter_queue, .. } = self;
                let retry = RetryPolicyRequest { max_attempts, backoff_ms, max_backoff_ms, jitter_percent, dead_letter_queue };
                let retry = retry.changes()?.into_iter().map(QueueSetting::Retry);
                let own = [$(validated!($kind, stringify!($field), self.$field).map(QueueSetting::$variant)),*];
                Ok(own.into_iter().flatten().chain(retry).collect())
            }
        }
    };
}

restante_proto::with_queue_setting_names!(settings_request);

#[cfg(test)]
mod settings_schema {
    use restante_proto::queue::settings::{DECLARATIONS, Declaration, Kind};
    use serde_json::{Value, json};
    use utoipa::openapi::{RefOr, Schema};
    use utoipa::{PartialSchema, ToSchema};

    use super::*;

    fn property(Declaration { kind, description, .. }: &Declaration) -> Value {
        let is_duration = matches!(kind, Kind::Lease(_) | Kind::Delay(_) | Kind::Duration(_));
        let can_be_unset = !matches!(kind, Kind::Lease(_) | Kind::Delay(_) | Kind::Overflow(_) | Kind::Switch(_));
        let notes = [(is_duration, " In milliseconds."), (can_be_unset, " Null unsets it.")];
        let description =
            String::from_iter([description.trim()].into_iter().chain(notes.iter().filter(|it| it.0).map(|it| it.1)));
        let object = |name: &str| json!({ "oneOf": [{ "$ref": format!("#/components/schemas/{name}"), "description": description }, { "type": "null" }] });
        let number = |minimum: u64, maximum: Option<u64>| json!({ "type": ["integer", "null"], "format": "int64", "description": description, "minimum": minimum, "maximum": maximum });
        match kind {
            Kind::Lease(_) => number(1, Some(limits::LEASE_MS_MAX)),
            Kind::Delay(_) => number(0, None),
            Kind::Duration(_) | Kind::Count(_) | Kind::Messages(_) | Kind::Bytes(_) => number(1, None),
            Kind::Overflow(_) => object("Overflow"),
            Kind::Switch(_) => json!({ "type": ["boolean", "null"], "description": description }),
            Kind::Rate(_) => object("RateLimitRequest"),
            Kind::Task(_) => {
                json!({ "type": ["string", "null"], "description": description, "minLength": 1, "maxLength": 255, "pattern": "^[^\\x00-\\x1f\\x7f-\\x9f]+$" })
            }
        }
    }

    impl PartialSchema for QueueSettingsRequest {
        fn schema() -> RefOr<Schema> {
            let RefOr::T(Schema::Object(mut schema)) = RetryPolicyRequest::schema() else { unreachable!("a struct") };
            let text = "Settings for a queue. Omitted ones keep their value, which in a new queue is the default.";
            schema.description = Some(text.to_owned());
            for declaration in DECLARATIONS {
                let property = serde_json::from_value(property(declaration)).expect("a schema");
                schema.properties.insert(declaration.field.to_owned(), property);
            }
            schema.into()
        }
    }

    impl ToSchema for QueueSettingsRequest {
        fn schemas(schemas: &mut Vec<(String, RefOr<Schema>)>) {
            schemas.push(("Overflow".to_owned(), Overflow::schema()));
            schemas.push(("RateLimitRequest".to_owned(), RateLimitRequest::schema()));
        }
    }
}

/// A token bucket: in any period, the queue grants at most `burst` leases more than `count` per `per_ms` allow.
#[derive(Debug, Clone, Copy, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"count": 50, "per_ms": 1000}))))]
#[serde(deny_unknown_fields)]
pub struct RateLimitRequest {
    /// Number of leases in each period.
    #[cfg_attr(test, schema(minimum = 1, maximum = 1_000_000))]
    pub count: u64,
    /// The period in milliseconds.
    #[cfg_attr(test, schema(minimum = 1, maximum = 2_678_400_000_u64))]
    pub per_ms: u64,
    /// Number of leases that an idle queue may grant at once. Defaults to what the limit allows in 200 ms, and at least 1.
    #[cfg_attr(test, schema(minimum = 1, maximum = 1_000_000))]
    pub burst: Option<u64>,
}

impl RateLimitRequest {
    fn limit(self) -> Result<RateLimit, Problem> {
        within("rate_limit.count", Some(self.count), 1..=limits::RATE_COUNT_MAX.into())?;
        within("rate_limit.per_ms", Some(self.per_ms), 1..=limits::RATE_PERIOD_MS_MAX)?;
        let burst = within("rate_limit.burst", self.burst, 1..=limits::RATE_COUNT_MAX.into())?;
        let limit = RateLimit::new(self.count as u32, self.per_ms);
        Ok(RateLimit { burst: burst.map_or(limit.burst, |burst| burst as u32), ..limit })
    }
}

/// Changes to an inbox's retry policy. Omitted settings keep their value.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"max_attempts": 5}))))]
#[serde(deny_unknown_fields)]
pub struct RetryPolicyRequest {
    /// A message is dead-lettered when this many attempts have failed. Null retries without limit.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<u64>, minimum = 1, maximum = 2_147_483_647))]
    pub max_attempts: Option<Option<u64>>,
    /// The delay after the first failed attempt in milliseconds. It doubles with each further one.
    #[cfg_attr(test, schema(minimum = 0))]
    pub backoff_ms: Option<u64>,
    /// The longest delay that the backoff reaches, in milliseconds.
    #[cfg_attr(test, schema(minimum = 0))]
    pub max_backoff_ms: Option<u64>,
    /// Each delay of the backoff is shortened by a pseudo-random part of up to this many percent.
    #[cfg_attr(test, schema(minimum = 0, maximum = 100))]
    pub jitter_percent: Option<u64>,
    /// An existing queue that takes the dead-lettered messages. Null for a default one, created when first needed.
    #[serde(default, deserialize_with = "present")]
    #[cfg_attr(test, schema(value_type = Option<String>, pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub dead_letter_queue: Option<Option<String>>,
}

impl RetryPolicyRequest {
    /// Validates the settings.
    pub fn changes(self) -> Result<Vec<RetrySetting>, Problem> {
        let attempts = self.max_attempts.map(|max| within("max_attempts", max, 1..=i32::MAX as u64)).transpose()?;
        let queue = |queue: Option<String>| queue.map(|queue| name("dead_letter_queue", &queue)).transpose();
        let changes = [
            attempts.map(|max| RetrySetting::MaxAttempts(max.map(|max| max as u32))),
            self.backoff_ms.map(RetrySetting::BackoffMs),
            self.max_backoff_ms.map(RetrySetting::MaxBackoffMs),
            within("jitter_percent", self.jitter_percent, 0..=100)?.map(|it| RetrySetting::JitterPercent(it as u8)),
            self.dead_letter_queue.map(queue).transpose()?.map(RetrySetting::DeadLetterQueue),
        ];
        Ok(changes.into_iter().flatten().collect())
    }
}

/// A pause that ends by itself.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({"duration_ms": 30000}))))]
#[serde(deny_unknown_fields)]
pub struct PauseRequest {
    /// How long the queue leases nothing, in milliseconds.
    #[cfg_attr(test, schema(minimum = 1, maximum = 86_400_000))]
    duration_ms: u64,
}

impl PauseRequest {
    /// Validates the duration.
    pub fn duration_ms(&self) -> Result<u64, Problem> {
        within("duration_ms", Some(self.duration_ms), 1..=limits::PAUSE_MS_MAX).map(|_| self.duration_ms)
    }
}

/// A page of queues.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Queues {
    /// The queues, in name order.
    pub queues: Vec<QueueInfo>,
    /// Whether another page follows.
    pub more: bool,
}

/// A page of a queue's consumers.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct QueueConsumers {
    /// The consumers, oldest first.
    pub consumers: Vec<ConsumerInfo>,
    /// The workers that poll the queue at any server, at most 256. Each of their receives is also in `consumers` while it
    /// holds leases. Every page has the same list.
    pub pollers: Vec<Poller>,
    /// Whether another page follows.
    pub more: bool,
}

/// The state of a message in a queue.
#[derive(Debug, Clone, Copy, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
#[serde(rename_all = "snake_case")]
pub enum MessageState {
    /// It can be leased.
    Ready,
    /// It is leased.
    InFlight,
    /// It waits for an earlier message with the same key, for the concurrency limit of its group, or because its task or group is paused.
    Blocked,
    /// It waits for its next attempt.
    Retrying,
}

/// A message in a queue, and its state.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct QueuedMessage {
    /// Its state.
    pub state: MessageState,
    /// When a retrying message becomes ready, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub retry_at: Option<String>,
    /// The message.
    #[serde(flatten)]
    pub message: Message,
}

impl QueuedMessage {
    /// Adds its state to a message.
    pub fn new(state: query::MessageState, message: Message) -> Self {
        let (state, retry_at) = match state {
            query::MessageState::Ready => (MessageState::Ready, None),
            query::MessageState::InFlight => (MessageState::InFlight, None),
            query::MessageState::Blocked => (MessageState::Blocked, None),
            query::MessageState::Retrying { at } => (MessageState::Retrying, Some(at.to_string())),
        };
        Self { state, retry_at, message }
    }
}

/// A page of a queue's messages.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct QueuedMessages {
    /// The id of the queue that the offsets belong to.
    pub queue_id: u64,
    /// The messages, in offset order.
    pub messages: Vec<QueuedMessage>,
    /// Whether another page follows.
    pub more: bool,
}

/// Where a dead-lettered message came from, and why.
#[derive(Debug, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct DeadLetter {
    /// The queue or the client in which the message failed.
    pub origin: Destination,
    /// Number of attempts that failed there.
    pub attempts: u32,
    /// Why the last attempt failed, if known.
    pub error: Option<String>,
    /// When the message was dead-lettered, in RFC 3339.
    #[cfg_attr(test, schema(format = DateTime))]
    pub at: String,
}

impl From<&queue::DeadLetter> for DeadLetter {
    fn from(dead: &queue::DeadLetter) -> Self {
        Self {
            origin: (&dead.origin).into(),
            attempts: dead.attempts,
            error: dead.error.clone(),
            at: dead.at.to_string(),
        }
    }
}

/// Which messages to move out of a dead-letter queue, and where.
#[derive(Debug, Deserialize)]
#[cfg_attr(test, derive(utoipa::ToSchema), schema(examples(json!({}))))]
#[serde(deny_unknown_fields)]
pub struct RedriveRequest {
    /// The queue to move the messages to. By default each returns to its origin.
    #[cfg_attr(test, schema(pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255))]
    pub to: Option<String>,
    /// The first offset to move. Defaults to the start of the queue.
    pub from: Option<u64>,
    /// The last offset to move. Defaults to the current end of the queue.
    pub up_to: Option<u64>,
}

/// The result of a redrive.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Redriven {
    /// Number of messages that were moved.
    pub moved: u64,
    /// Number of messages that stay, because they have no origin or their destination is missing or full.
    pub skipped: u64,
}

/// The result of a purge, a deletion or a cancellation.
#[derive(Debug, Default, Serialize)]
#[cfg_attr(test, derive(utoipa::ToSchema))]
pub struct Removed {
    /// Number of messages that were removed.
    pub removed: u64,
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::v1::model::parse;

    #[test]
    fn null_removes_a_limit_and_omission_keeps_it() {
        let changes = |json: &str| parse::<QueueSettingsRequest>(json).unwrap().changes();
        assert_eq!(changes(r#"{"lease_ms": null}"#), Ok(Vec::new()));
        assert_eq!(
            changes(r#"{"ttl_ms": null, "dead_letter_queue": null}"#),
            Ok(vec![QueueSetting::TtlMs(None), QueueSetting::Retry(RetrySetting::DeadLetterQueue(None))])
        );
        for invalid in [r#"{"lease_ms": 0}"#, r#"{"max_attempts": 4294967297}"#, r#"{"max_bytes": 0}"#] {
            assert_eq!(changes(invalid).unwrap_err().status, 400, "{invalid}");
        }
    }
}
