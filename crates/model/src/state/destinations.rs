//! Inboxes, queues and retained topics.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::ops::RangeInclusive;

use restante_proto::job::statistics::TaskStats;
use restante_proto::messaging::retention::Retention;
use restante_proto::messaging::sharing::{Address, InboxSettings, WhenFull};
use restante_proto::queue::controls::{PauseTarget, QueueProblem};
use restante_proto::queue::{QueueSetting, QueueSettings, RetryPolicy};
use restante_proto::request::query::Counters;
use restante_proto::security::auth::Actor;
use restante_proto::security::permission::Kind;
use restante_proto::wire::client::Delivery;
use restante_proto::{ConsumerId, Epoch, Id, MessageId, Name, NamespaceId, Offset, Time};

use crate::{Attachment, BridgeEnd, Bucket, Declared, JobRecord, Kept, Owner, Place, Regrouping, Stored, Table};

/// The kinds of destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Role {
    /// A client with its inbox.
    Client,
    /// The inbox of a requester. No listing shows it.
    ReplyInbox,
    /// The anonymous sender of an account. It receives nothing.
    Anonymous,
    /// A queue.
    Queue,
    /// The log of a retained topic.
    Topic,
}

/// Whatever holds messages. The parts for other roles keep their defaults.
#[derive(Debug, Clone)]
pub struct Destination {
    /// The id of the registration, the queue or the log.
    pub id: Id,
    /// Its namespace.
    pub namespace: NamespaceId,
    /// Who created it.
    pub account: Owner,
    /// Who chose its dead-letter queue, unless that is the default one.
    pub routed_by: Option<Owner>,
    /// The users who have repeated that choice.
    pub route_co_owners: Vec<Actor>,
    /// If the choice was changed, the users who have stated it since.
    pub route_editors: Vec<Actor>,
    /// Its kind.
    pub role: Role,
    /// Its name.
    pub name: Name,
    /// Its pending messages.
    pub messages: Table<Offset, Stored>,
    /// The last assigned offset.
    pub end: Offset,
    /// How many messages came in, and how they ended.
    pub counters: Counters,
    /// The subscriptions that feed it, by filter.
    pub subscriptions: Table<(Name, Binding), Subscribed>,
    /// When its limits are next enforced, unless it changes before.
    pub age_check: Option<Time>,
    /// The offsets that an unfinished purge has yet to remove, unless they are leased by then.
    pub purge: Option<RangeInclusive<Offset>>,
    /// The part for an inbox.
    pub inbox: Inbox,
    /// The part for a queue.
    pub queue: Queue,
    /// The part for a retained topic.
    pub topic: RetainedTopic,
    /// Set if it is a client that is the end of a bridge.
    pub bridge: Option<Box<BridgeEnd>>,
    /// Number of missed messages that no pending message reports yet.
    pub missed: u64,
    /// The running number of the next copy that is held for it. It starts over when none is held.
    pub next_held: u64,
}

/// What a subscription is attached to.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Binding {
    /// An existing topic, with which it ends.
    Topic,
    /// A filter. Only that of a session or a bridge may lack wildcards.
    Filter,
}

/// A subscription.
#[derive(Debug, Clone)]
pub struct Subscribed {
    /// What a publish does if the subscriber is full.
    pub when_full: WhenFull,
    /// Who made it, or the namespace for a shared group.
    pub by: Owner,
    /// The users who have repeated it.
    pub co_owners: Vec<Actor>,
    /// Whether a session has made it.
    pub is_of_session: bool,
    /// Whether that session receives at QoS 0.
    pub is_at_most_once: bool,
    /// Whether a request has stated `when_full`.
    pub is_stated: bool,
}

/// What an inbox has besides its messages.
#[derive(Debug, Clone, Default)]
pub struct Inbox {
    /// Its limit, overflow policy and retention.
    pub settings: InboxSettings,
    /// What happens after a failed attempt.
    pub retry: RetryPolicy,
    /// Who registered it, if it is a reply inbox.
    pub owner: Owner,
    /// The server that its client is assigned to.
    pub server: Option<Name>,
    /// The client's last attach, detach, send or ack.
    pub last_seen: Time,
    /// Number of consumers that it has had.
    pub epoch: Epoch,
    /// The consumer of `epoch`, until it detaches.
    pub consumer: Option<Attachment>,
    /// Who attached that consumer.
    pub attached_by: Owner,
    /// An earlier consumer may have received the messages up to here.
    pub redelivered_up_to: Offset,
    /// The latest consumer may have received the messages up to here over a lost connection.
    pub possibly_seen_up_to: Offset,
    /// Number of delivery receipts that it has capacity reserved for.
    pub receipt_slots: u64,
    /// The acked messages that it retains.
    pub retained: Table<Offset, Kept>,
}

/// What a queue has besides its messages.
#[derive(Debug, Clone, Default)]
pub struct Queue {
    /// Its settings.
    pub settings: QueueSettings,
    /// The last value that was declared for each setting.
    pub declared: Vec<QueueSetting>,
    /// The settings that releases have declared, each with the release's id.
    pub claims: Vec<(QueueSetting, Id)>,
    /// For each priority, the group whose turn was last.
    pub last_group: BTreeMap<u8, u64>,
    /// The leases since an older, normal message last had its turn, if it has two priorities.
    pub leases_in_round: u64,
    /// The policy that was last applied to it.
    pub policy: Option<restante_proto::routing::AppliedPolicy>,
    /// The last offset that it held when a policy shortened its TTL, the TTL in milliseconds that the messages up to there keep, and
    /// when that was. Copies that were held then move the offset on as they are released.
    pub spared: Option<(Offset, Option<u64>, Time)>,
    /// Since when its ready suspects have found no idle consumer.
    pub suspects_since: Time,
    /// Whether a suspect was isolated since the last other message was leased.
    pub has_served_suspect: bool,
    /// The state of its rate limit.
    pub bucket: Bucket,
    /// The highest id that has entered it.
    pub newest: MessageId,
    /// The lowest and the highest id of the jobs that it has had, including delayed ones.
    pub job_ids: Option<RangeInclusive<MessageId>>,
    /// The records of ended jobs, oldest first.
    pub records: Table<u64, JobRecord>,
    /// When it is next reviewed, unless it changes before.
    pub review_at: Option<Time>,
    /// The consumer whose turn was last.
    pub last_served: Option<ConsumerId>,
    /// Whether the first member of a group has created it.
    pub ends_with_group: bool,
    /// Its latest leases with their times, and the bucket as it was before each.
    pub refundable: Table<u64, (Offset, Time, Bucket)>,
    /// When it last lost a consumer that might have taken a declined job.
    pub taker_left_at: Time,
    /// The log of the queue that took its last dead letter.
    pub dead_letters_in: Option<u64>,
    /// It leases nothing before this time.
    pub paused_until: Time,
    /// The unfinished pass that applies the concurrency limit of groups, with its next offset.
    pub regrouping: Option<(Regrouping, Offset)>,
    /// The last job of each unique key until it ends, and when the first of the debounced jobs that it stands for was sent.
    pub unique: Table<crate::UniqueKey, (MessageId, Time)>,
    /// The running number of its next dead letter for an exchange.
    pub next_letter: u64,
    /// Since when its first dead letter could not be routed, and when that is tried again.
    pub letter_blocked: Option<(Time, Time)>,
    /// The statistics of its tasks.
    pub tasks: Table<Option<Name>, TaskStats>,
    /// Its declaration, if an AMQP client has made one.
    pub amqp: Option<Declared>,
    /// The tasks and groups that are paused.
    pub pauses: BTreeSet<PauseTarget>,
    /// The problems that are muted, each with the time at which that ends.
    pub mutes: BTreeMap<QueueProblem, Option<Time>>,
    /// The running number of the last cancelled job that it has kept.
    pub last_cancelled: u64,
    /// The running number up to which a purge discards its cancelled jobs.
    pub cancelled_purged_up_to: u64,
}

impl Queue {
    /// The connection to which it is exclusive.
    pub fn exclusive_to(&self) -> Option<Id> {
        self.amqp.as_ref()?.exclusive_to
    }

    pub(crate) fn check_at(&self) -> Option<Time> {
        self.amqp.as_ref()?.check_at
    }

    /// Whether `id` is within [`Self::job_ids`].
    pub(crate) fn spans(&self, id: MessageId) -> bool {
        self.job_ids.as_ref().is_some_and(|ids| ids.contains(&id))
    }

    pub(crate) fn is_collecting_slots(&self) -> bool {
        matches!(self.regrouping, Some((Regrouping::Collect, _)))
    }

    pub(crate) fn detail_bytes(&self) -> u64 {
        self.results().map(JobRecord::detail_bytes).sum()
    }

    /// The records of ended jobs that are not replaced.
    pub fn results(&self) -> impl Iterator<Item = &JobRecord> {
        self.records.values().filter(|record| !record.is_replaced)
    }

    /// What those count against the limits, in bytes.
    pub fn result_bytes(&self) -> u64 {
        self.results().map(JobRecord::cost).sum()
    }
}

/// What a retained topic has besides its messages.
#[derive(Debug, Clone, Default)]
pub struct RetainedTopic {
    /// Which messages it keeps.
    pub retention: Retention,
    /// The highest offset that a limit or a purge has removed.
    pub trimmed: Offset,
    /// The objects that were ever recorded for it, by their last offsets.
    pub objects: Table<Offset, restante_proto::messaging::retention::TieredObject>,
    /// Its cursors.
    pub cursors: Table<Name, Cursor>,
}

/// A named position in a retained topic.
#[derive(Debug, Clone, Default)]
pub struct Cursor {
    /// The last committed offset.
    pub position: Offset,
    /// The id of the command that last opened or moved it.
    pub epoch: Epoch,
    /// The consumer of `epoch`, until it closes.
    pub consumer: Option<Attachment>,
    /// The first user who opened it.
    pub owner: Owner,
    /// That user, or else its creator.
    pub account: Owner,
    /// When it was last opened, moved or committed.
    pub last_seen: Time,
    /// Number of messages that its commits have passed.
    pub acked: u64,
}

impl Destination {
    /// Whether it is a client or a reply inbox.
    pub fn is_inbox(&self) -> bool {
        matches!(self.role, Role::Client | Role::ReplyInbox)
    }

    /// Its id and name.
    pub fn place(&self) -> Place {
        let address = match self.role {
            Role::Queue => Address::Queue,
            Role::Topic => Address::Topic,
            Role::Client | Role::ReplyInbox | Role::Anonymous => Address::Inbox,
        };
        Place { id: self.id, namespace: self.namespace, address: address(self.name.clone()) }
    }

    /// The kind of its name in permissions.
    pub fn kind(&self) -> Kind {
        match self.role {
            Role::Queue => Kind::Queue,
            Role::Topic => Kind::Topic,
            Role::Client | Role::ReplyInbox | Role::Anonymous => Kind::Client,
        }
    }

    /// The offset up to which all messages are gone: the ack floor of an inbox.
    pub fn floor(&self) -> Offset {
        self.messages.first().map_or(self.end, |(first, _)| Offset(first.0 - 1))
    }

    /// Number of messages after `position`: the lag of a cursor there.
    pub fn count_after(&self, position: Offset) -> u64 {
        self.messages.keys().filter(|offset| **offset > position).count() as u64
    }

    /// Its messages in the object store.
    pub fn tiered(&self) -> impl Iterator<Item = (Offset, &Stored)> {
        self.messages.iter().map(|(offset, stored)| (*offset, stored)).take_while(|(_, stored)| stored.is_tiered)
    }

    /// The size of the contents of its messages, in bytes.
    pub fn content_bytes(&self) -> u64 {
        self.messages.values().map(|stored| stored.message.bytes()).sum()
    }

    /// The metadata of the message at `offset` as a client gets it. See [`Stored::delivery`].
    pub fn delivery(&self, offset: Offset) -> Option<Delivery> {
        let mut delivery = self.messages.get(&offset)?.delivery(offset);
        delivery.redelivered |= self.role != Role::Topic && offset <= self.inbox.redelivered_up_to;
        Some(delivery)
    }

    /// The last offset within the prefetch window of an inbox's consumer; 0 without one.
    pub fn window_end(&self) -> Offset {
        let Some(consumer) = &self.inbox.consumer else { return Offset(0) };
        let last = self.messages.keys().nth(consumer.prefetch as usize - 1);
        *last.filter(|_| self.messages.count() > consumer.prefetch.into()).unwrap_or(&self.end)
    }

    /// The server that holds the connection of an inbox's consumer. Its client is then online.
    pub fn connected_to(&self) -> Option<&Name> {
        self.inbox.consumer.as_ref()?.server.as_ref()
    }

    /// The messages of a queue that can be leased, in the order in which they are. The suspects come first. The others
    /// go by priority, and within one the groups take turns, each with its oldest message.
    pub fn ready(&self) -> Vec<Offset> {
        let mut declined = self.declined().concat();
        declined.sort_by_key(|offset| Reverse(self.messages[offset].message.priority));
        let mut declined = declined.into_iter().peekable();
        let ordinary = self.ordinary();
        let mut ready = self.suspects();
        for (position, offset) in ordinary.iter().enumerate() {
            while let Some(first) = declined
                .next_if(|it| self.messages[it].message.priority >= self.highest_priority(&ordinary[position..]))
            {
                ready.push(first);
            }
            ready.push(*offset);
        }
        ready.into_iter().chain(declined).collect()
    }

    /// The highest priority with which any of these messages is leased, or 0.
    pub fn highest_priority(&self, offsets: &[Offset]) -> u8 {
        offsets.iter().map(|offset| self.messages[offset].lease_priority()).max().unwrap_or(0)
    }

    /// Whether a high priority gets only two of every three leases while an older message waits.
    pub fn has_two_priorities(&self) -> bool {
        self.queue.amqp.as_ref().is_some_and(|it| it.rules.has_two_priorities())
    }

    /// Whether its limit on attempts is the default of a quorum queue.
    pub fn has_default_limit(&self) -> bool {
        self.queue.amqp.as_ref().is_some_and(|it| it.rules.has_default_limit)
            && self.retry().max_attempts == Some(restante_proto::limits::DELIVERY_LIMIT_DEFAULT + 1)
    }

    /// Reorders messages that are sorted by priority, so that every third lease goes to the older of the first high and the first
    /// normal one.
    fn interleave(&self, sorted: Vec<Offset>) -> Vec<Offset> {
        use restante_proto::limits::{HIGH_PRIORITY_WEIGHT, PRIORITY_MAX};
        let (mut high, mut normal): (std::collections::VecDeque<_>, std::collections::VecDeque<_>) =
            sorted.into_iter().partition(|offset| self.messages[offset].lease_priority() == PRIORITY_MAX);
        let turns = (self.queue.leases_in_round..).map_while(|lease| {
            let is_normal_turn = lease % (HIGH_PRIORITY_WEIGHT + 1) == HIGH_PRIORITY_WEIGHT;
            let yields = high.front().is_none_or(|high| is_normal_turn && normal.front().is_some_and(|it| it < high));
            if yields { normal.pop_front() } else { high.pop_front() }
        });
        turns.collect()
    }

    /// Notes that a ready message has had its turn.
    pub(crate) fn end_turn(&mut self, stored: &Stored) {
        if !stored.history.is_suspect && stored.declined_by().is_none() {
            self.queue.last_group.insert(stored.lease_priority(), stored.group);
            self.queue.leases_in_round += u64::from(self.has_two_priorities());
        }
    }

    /// Whether an earlier message has the key of the one at `offset`.
    pub(crate) fn waits_for_key(&self, offset: Offset) -> bool {
        let key = &self.messages[&offset].key;
        key.is_some() && self.messages.range(..offset).any(|(_, it)| it.key == *key)
    }

    /// The ready, declined messages, with one lane for each priority and set of builds.
    pub fn declined(&self) -> Vec<Vec<Offset>> {
        let mut lanes = BTreeMap::<_, Vec<Offset>>::new();
        for (offset, stored) in self.messages.iter().filter(|(_, it)| it.is_eligible() && !it.history.is_suspect) {
            if let Some(builds) = stored.declined_by() {
                lanes.entry((Reverse(stored.message.priority), builds)).or_default().push(*offset);
            }
        }
        lanes.into_values().collect()
    }

    /// The ready messages that are neither suspects nor declined.
    pub fn ordinary(&self) -> Vec<Offset> {
        let mut keys = BTreeSet::new();
        let mut rounds = BTreeMap::new();
        let mut others = Vec::new();
        for (offset, stored @ Stored { group, .. }) in self.messages.iter() {
            let is_first_of_key = stored.key.as_ref().is_none_or(|key| keys.insert(key));
            if is_first_of_key && stored.is_eligible() && !stored.history.is_suspect && stored.declined_by().is_none() {
                let priority = stored.lease_priority();
                let round: &mut u64 = rounds.entry((priority, group)).or_default();
                let has_had_turn = group <= self.queue.last_group.get(&priority).unwrap_or(&0);
                // Groups take no turns in a queue with AMQP priorities.
                let turn = stored.rank.is_none().then_some((*round, has_had_turn, group));
                others.push((Reverse((priority, stored.rank)), turn, *offset));
                *round += 1;
            }
        }
        others.sort();
        let sorted = others.into_iter().map(|(.., offset)| offset).collect();
        if self.has_two_priorities() { self.interleave(sorted) } else { sorted }
    }

    /// Whether ordinary messages are ready, and go before the next suspect.
    pub fn is_turn_of_others(&self) -> bool {
        self.queue.has_served_suspect && !self.ordinary().is_empty()
    }

    /// The ready messages of a queue with which consumers have repeatedly died, oldest first.
    pub fn suspects(&self) -> Vec<Offset> {
        self.messages.keys_where(|stored| stored.is_eligible() && stored.history.is_suspect)
    }

    /// What happens after a failed attempt.
    pub fn retry(&self) -> &RetryPolicy {
        if self.role == Role::Queue { &self.queue.settings.retry } else { &self.inbox.retry }
    }
}
