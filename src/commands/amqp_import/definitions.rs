//! The JSON that `rabbitmqctl export_definitions` and the management UI write.

use std::collections::BTreeMap;

use serde::{Deserialize, Deserializer};
use serde_json::Value as Json;

pub type Table = BTreeMap<String, Json>;

#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Definitions {
    pub vhosts: Vec<VirtualHost>,
    pub users: Vec<User>,
    pub permissions: Vec<Scoped<Permissions>>,
    pub topic_permissions: Vec<Scoped<TopicPermissions>>,
    pub exchanges: Vec<Scoped<Resource>>,
    pub queues: Vec<Scoped<Resource>>,
    pub bindings: Vec<Scoped<Binding>>,
    pub policies: Vec<Scoped<Policy>>,
    pub parameters: Vec<Scoped<Parameter>>,
    pub global_parameters: Vec<Parameter>,
    #[serde(flatten)]
    pub other: Table,
}

/// Something that belongs to a virtual host. The export of a single one does not name it.
#[derive(Deserialize)]
pub struct Scoped<T> {
    vhost: Option<String>,
    #[serde(flatten)]
    item: T,
}

impl<T> Scoped<T> {
    pub fn host(&self) -> &str {
        self.vhost.as_deref().unwrap_or("/")
    }
}

/// The items of one virtual host.
pub fn within<'a, T>(items: &'a [Scoped<T>], host: &str) -> Vec<&'a T> {
    items.iter().filter(|it| it.host() == host).map(|it| &it.item).collect()
}

#[derive(Deserialize)]
pub struct VirtualHost {
    pub name: String,
    #[serde(default)]
    pub metadata: Json,
    #[serde(default)]
    pub default_queue_type: Json,
    #[serde(default)]
    pub limits: Json,
}

#[derive(Deserialize)]
pub struct User {
    pub name: String,
    pub password: Option<String>,
    pub password_hash: Option<String>,
    pub hashing_algorithm: Option<String>,
    #[serde(default)]
    pub tags: Json,
    #[serde(default)]
    pub limits: Json,
}

impl User {
    /// Older versions write the tags as one string with commas.
    pub fn tags(&self) -> Vec<&str> {
        let texts = self.tags.as_array().map_or(std::slice::from_ref(&self.tags), Vec::as_slice);
        texts.iter().filter_map(Json::as_str).flat_map(|text| text.split(',')).map(str::trim).collect()
    }
}

#[derive(Deserialize)]
pub struct Permissions {
    pub user: String,
    pub configure: String,
    pub write: String,
    pub read: String,
}

#[derive(Deserialize)]
pub struct TopicPermissions {
    pub user: String,
    pub exchange: String,
    pub write: String,
    pub read: String,
}

/// An exchange or a queue.
#[derive(Deserialize)]
pub struct Resource {
    pub name: String,
    #[serde(rename = "type")]
    pub kind: Option<String>,
    pub durable: Option<bool>,
    #[serde(default)]
    pub auto_delete: bool,
    #[serde(default)]
    pub internal: bool,
    #[serde(default, deserialize_with = "table")]
    pub arguments: Table,
}

#[derive(Deserialize)]
pub struct Binding {
    pub source: String,
    pub destination: String,
    pub destination_type: String,
    #[serde(default)]
    pub routing_key: String,
    #[serde(default, deserialize_with = "table")]
    pub arguments: Table,
}

#[derive(Deserialize)]
pub struct Policy {
    pub name: String,
    pub pattern: String,
    #[serde(rename = "apply-to")]
    pub apply_to: Option<String>,
    #[serde(default)]
    pub priority: i64,
    #[serde(deserialize_with = "table")]
    pub definition: Table,
}

/// A shovel, an upstream, an operator policy or the like. Its value is not read, because it may contain passwords.
#[derive(Deserialize)]
pub struct Parameter {
    pub name: String,
    #[serde(default)]
    pub component: String,
}

pub fn is_empty(value: &Json) -> bool {
    match value {
        Json::Null => true,
        Json::String(text) => text.is_empty(),
        Json::Array(items) => items.is_empty(),
        Json::Object(entries) => entries.is_empty(),
        Json::Bool(_) | Json::Number(_) => false,
    }
}

/// Some versions write an empty table as `[]`.
fn table<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Table, D::Error> {
    match Json::deserialize(deserializer)? {
        Json::Object(entries) => Ok(entries.into_iter().collect()),
        other if is_empty(&other) => Ok(Table::new()),
        _ => Err(serde::de::Error::custom("expected an object")),
    }
}
