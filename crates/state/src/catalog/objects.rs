//! The [`Catalog`] type, with the lookups and change tracking that all of its rules use.

use restante_proto::messaging::sharing::Address;
use restante_proto::{ErrorCode, FeatureLevel, Id, IdBase, Name, NamespaceId, Quotas, Stamp, Time, Timestamp};
use serde::{Deserialize, Serialize};

use super::accounting::accounts::Accounts;
use super::accounting::activity::Activity;
use super::accounting::meter::{Meter, Observed};
use super::amqp::connections::{Connections, Lifetimes};
use super::amqp::exchanges::Exchanges;
use super::amqp::parked::WaitingLetters;
use super::changes::{Changes, Charges};
use super::destination::{Accounted, Destination, Role};
use super::destinations::Destinations;
use super::holders::Holders;
use super::messaging::cursors::Cursors;
use super::messaging::inbox::Inbox;
use super::messaging::producers::Producers;
use super::messaging::topics::Topics;
use super::mqtt::last_values::LastValues;
use super::mqtt::sessions::Sessions;
use super::mqtt::wills::Wills;
use super::queuing::consumers::Consumers;
use super::queuing::releases::Releases;
use super::queuing::schedules::Schedules;
use super::security::access::Access;
use super::servers::Servers;
use crate::entry::actor::Principal;
use crate::entry::previous::Rules;
use crate::entry::unsupported::Unsupported;
use crate::index::delays::topic_schedule;
use crate::index::log::{Log, LogCounters, LogId};

/// Where the next entry starts with unfinished work.
#[derive(Debug, Clone, Copy, Default, Serialize, Deserialize)]
pub(crate) struct Turns {
    /// For the work on logs.
    pub log: u64,
    /// For the objects of deleted users and namespaces.
    pub namespace: NamespaceId,
}

/// The restore from which the cluster has started.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub(crate) struct LastRestore {
    /// The log index after which the cluster continued. Messages up to it are from the backup.
    pub index: u64,
    /// The stamp of the first entry after it.
    pub started_at: Option<Stamp>,
}

/// The part of the state that is kept in memory.
#[derive(Debug, Default)]
pub(crate) struct Catalog {
    /// The log index of the entry that is being applied, or else of the last one.
    pub applied: u64,
    pub id_base: IdBase,
    pub feature_level: FeatureLevel,
    /// See [`crate::StateMachine::effect_hash`].
    pub effect_hash: u64,
    /// The three parts of the last stamp. See [`Self::stamp`].
    pub time: Time,
    pub utc: Timestamp,
    utc_error_ms: u64,
    /// The time of the checkpoint that this server has loaded. It has observed no progress from before that. It is not replicated.
    pub loaded_at: Time,
    /// While a restored cluster is paused, the last stamp of its backup.
    pub paused_at: Option<Stamp>,
    /// Whether the pause ends after the current entry. Ending it at once would lease messages before their timers fire.
    pub is_resuming: bool,
    /// `None` also if the backup was below feature level 3, which has no record for it.
    pub last_restore: Option<LastRestore>,
    pub quotas: Quotas,
    /// A batch that was formed before this time may repeat a request whose result is forgotten.
    pub stale_before: Time,
    /// Total number of malformed commands skipped.
    pub malformed: u64,
    pub servers: Servers,
    pub access: Access,
    pub accounts: Accounts,
    pub(super) charges: Charges,
    /// The deadline and ids of the delay timer at which an unfinished sweep continues.
    pub sweep: Option<[u64; 3]>,
    pub turns: Turns,
    pub destinations: Destinations,
    pub producers: Producers,
    pub topics: Topics,
    /// The names that ended filters had in their sessions and accounts. Freeing them takes most of the time that it takes to end
    /// a session, so that follows the removal of the filters. Not replicated.
    pub(super) ended_names: Vec<Name>,
    pub consumers: Consumers,
    pub exchanges: Exchanges,
    pub connections: Connections,
    pub lifetimes: Lifetimes,
    /// The queues that the current entry has created in namespaces with policies.
    pub created_queues: Vec<crate::index::log::LogId>,
    pub waiting_letters: WaitingLetters,
    pub holders: Holders,
    pub cursors: Cursors,
    pub schedules: Schedules,
    pub releases: Releases,
    pub sessions: Sessions,
    pub wills: Wills,
    pub last_values: LastValues,
    pub changes: Changes,
    /// Not replicated.
    pub activity: Activity,
}

impl Catalog {
    pub(crate) fn set_stamp(&mut self, stamp: Stamp) {
        self.time = stamp.elapsed;
        self.utc = stamp.utc;
        self.utc_error_ms = stamp.utc_error_ms;
    }

    /// Marks a destination dirty for the next checkpoint.
    pub(crate) fn touch_destination(&mut self, key: u32) {
        self.changes.touch_destination(key, self.destinations.get_mut(key));
    }

    /// Marks a destination dirty and returns it.
    pub(crate) fn destination_mut(&mut self, key: u32) -> &mut Destination {
        self.touch_destination(key);
        self.destinations.get_mut(key)
    }

    /// The key of the destination whose log is `log`, unless it was deleted.
    pub(crate) fn owner_of(&self, log: LogId) -> Option<u32> {
        self.destinations.any_key(self.id_base.apply(Id(log.0)))
    }

    /// Resets a producer's idle timer and marks it dirty.
    pub(crate) fn touch_producer(&mut self, key: u32) {
        let producer = self.producers.get_mut(key);
        producer.last_used = self.time;
        self.changes.touch_producer(key, producer);
    }

    /// The number under which the schedule lists the messages for `address`.
    pub(crate) fn schedule_of(&self, namespace: NamespaceId, address: &Address) -> Result<u64, ErrorCode> {
        let log = |missing| {
            self.destinations
                .resolve(namespace, address)
                .map(|key| self.destinations.get(key).log_id().0)
                .ok_or(missing)
        };
        match address {
            Address::Inbox(_) => log(ErrorCode::NotRegistered),
            Address::Queue(_) => log(ErrorCode::NoSuchQueue),
            Address::Topic(name) => Ok(topic_schedule(namespace, Some(name))),
            Address::Broadcast => Ok(topic_schedule(namespace, None)),
        }
    }

    /// How the cluster's feature level differs from the newest.
    pub(crate) fn rules(&self) -> Rules {
        Rules::at(self.feature_level)
    }

    /// Raises the level, unless a member was added or downgraded since the leader proposed it.
    pub(crate) fn raise_level(&mut self, level: FeatureLevel) -> Result<(), Unsupported> {
        if self.feature_level < level && level <= self.servers.common_level() {
            Unsupported::check_level(level)?;
            self.feature_level = level;
        }
        Ok(())
    }

    /// See [`crate::StateMachine::stamp`].
    pub(crate) fn stamp(&self) -> Stamp {
        Stamp { elapsed: self.time, utc: self.utc, utc_error_ms: self.utc_error_ms }
    }

    /// The time by which stored data expires. It stands still while the cluster is paused.
    pub(crate) fn expiry_stamp(&self) -> Stamp {
        self.paused_at.unwrap_or_else(|| self.stamp())
    }

    /// Whether data that is kept until `deadline` has expired.
    pub(crate) fn has_expired(&self, deadline: Time) -> bool {
        deadline <= self.expiry_stamp().elapsed
    }

    pub(crate) fn queue_key(&self, namespace: NamespaceId, name: &str) -> Result<u32, ErrorCode> {
        self.destinations.queue_key(namespace, name).ok_or(ErrorCode::NoSuchQueue)
    }

    /// Creates a destination with an empty log. `id` is without the cluster's id base.
    pub(super) fn new_destination(
        &self,
        id: Id,
        role: Role,
        (namespace, account): (NamespaceId, Principal),
        name: Name,
    ) -> Destination {
        Destination {
            id: self.id_base.apply(id),
            role,
            namespace,
            account,
            owner: None,
            attached_by: Principal::default(),
            assigned_server: name.clone(),
            name,
            last_seen: self.time,
            producers: Default::default(),
            inbox: Inbox::new(Log::new(LogCounters::new(LogId(id.0)))),
            meter: Meter::default(),
            observed: Observed::default(),
            details: None,
            config: None,
            scheduled: 0,
            accounted: Accounted::default(),
            is_unmeasured: false,
            dirty: false,
        }
    }

    /// Adds a [`Self::new_destination`] and returns its key.
    pub(crate) fn add_destination(&mut self, id: Id, role: Role, account: (NamespaceId, Principal), name: Name) -> u32 {
        let key = self.destinations.insert(self.new_destination(id, role, account, name));
        self.touch_destination(key);
        key
    }
}
