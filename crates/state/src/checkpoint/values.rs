//! The values of the catalog's checkpoint records.

use restante_proto::security::auth::KeyFingerprint;
use std::borrow::Cow;
use std::collections::VecDeque;

use restante_proto::monitoring::cluster::VoterCount;
use restante_proto::{Epoch, FeatureLevel, IdBase, NamespaceId, Quotas, RegistrationId, RequestId, Stamp, Time};
use serde::{Deserialize, Serialize};

use crate::catalog::accounting::meter::Meter;
use crate::catalog::attachment::Attachment;
use crate::catalog::destination::{Details, Role};
use crate::catalog::messaging::inbox::{Retained, Usage};
use crate::catalog::messaging::producers::{PendingReceipt, StoredOutcome};
use crate::catalog::{LastRestore, Turns};
use crate::entry::actor::Principal;
use crate::index::log::LogCounters;

/// The state's global fields as of 0.2. It never grows, so that every release can read the feature level, and say that it is
/// too high. Later fields are in the [`GlobalsRecord`].
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct MetaRecord {
    pub applied: u64,
    pub time: Stamp,
    pub quotas: Quotas,
    pub malformed: u64,
    pub stale_before: Time,
    pub idle_from: Time,
    pub id_base: IdBase,
    pub feature_level: FeatureLevel,
    pub sweep: Option<[u64; 3]>,
    pub max_voters: VoterCount,
}

/// The state's global fields since 0.3.
#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct GlobalsRecord {
    pub effect_hash: u64,
    pub paused_at: Option<Stamp>,
    pub turns: Turns,
    pub unused_from: Time,
    pub last_restore: Option<LastRestore>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ProgressRecord {
    pub boot: u64,
    pub last: u64,
}

/// A current or former member of the cluster.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct ServerRecord<'a> {
    /// `None` if the server was removed.
    pub address: Option<&'a str>,
    pub replica_id: Option<u64>,
    pub drained: bool,
    pub declared_level: FeatureLevel,
    pub zone: Option<&'a str>,
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub keys: Vec<KeyFingerprint>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RegistrationRecord<'a> {
    pub namespace: NamespaceId,
    pub account: Principal,
    pub role: Role,
    pub owner: Option<Principal>,
    pub name: &'a str,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct InboxRecord<'a> {
    pub server: &'a str,
    pub last_seen: Time,
    pub log: LogCounters,
    pub usage: Usage,
    pub retained: Retained,
    /// Number of delayed messages from the client that are not due yet.
    pub scheduled: u32,
    pub epoch: Epoch,
    pub attached_by: Principal,
    pub consumer: Option<Attachment>,
    pub redelivered_up_to: u64,
    pub possibly_seen_up_to: u64,
    /// Set once the client has been updated. Subscriptions and settings have their own records.
    pub has_config: bool,
    pub meter: Cow<'a, Meter>,
    pub details: Option<Cow<'a, Details>>,
}

#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct TopicRecord<'a> {
    pub namespace: NamespaceId,
    pub account: Principal,
    pub name: &'a str,
}

#[derive(Debug, Serialize)]
pub(crate) struct ProducerRecord<'a> {
    pub registration: RegistrationId,
    pub principal: Principal,
    pub request_id: RequestId,
    pub confirmed: u64,
    pub last_used: Time,
    pub last_checked: Time,
    pub outcomes: &'a VecDeque<StoredOutcome>,
    pub collected: u64,
    pub receipts: &'a VecDeque<PendingReceipt>,
    #[serde(with = "restante_proto::release::v0_4")]
    pub held_behind: u64,
}

/// The owned form of [`ProducerRecord`], for decoding.
#[derive(Debug, Deserialize)]
pub(crate) struct OwnedProducerRecord {
    pub registration: RegistrationId,
    pub principal: Principal,
    pub request_id: RequestId,
    pub confirmed: u64,
    pub last_used: Time,
    pub last_checked: Time,
    pub outcomes: VecDeque<StoredOutcome>,
    pub collected: u64,
    pub receipts: VecDeque<PendingReceipt>,
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub held_behind: u64,
}
