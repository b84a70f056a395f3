//! A **destination** is whatever has a log: a client with its inbox, a queue, or a retained topic. Storage, limits,
//! TTLs, delays and subscriptions work alike for all of them.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::io;
use std::ops::Range;
use std::sync::LazyLock;

use rangemap::RangeSet;
use restante_proto::limits::{
    DECLINED_LANES_MAX, DESTINATION_COST_BYTES, MESSAGE_OVERHEAD_BYTES, PRIORITY_MAX, TIERED_COST_DIVISOR,
};
use restante_proto::messaging::internal::INTERNAL_REQUEST_ID_MIN;
use restante_proto::messaging::retention::{Bookmark, Retention, Start};
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::controls::{Mute, PauseTarget, QueueProblem};
use restante_proto::queue::{History, QueueSetting, QueueSettings, RetryPolicy};
use restante_proto::request::command::group_number;
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::small_map::SmallMap;
use restante_proto::wire::client::ClientInfo;
use restante_proto::{ErrorCode, Id, MessageId, Name, NamespaceId, Offset, RegistrationId, RequestId, Time, Timestamp};
use serde::{Deserialize, Serialize};

use super::accounting::meter::{Meter, Observed};
use super::amqp::declared::Declared;
use super::messaging::bridge_end::BridgeEnd;
use super::messaging::inbox::Inbox;
use super::messaging::topics::ClientConfig;
use super::queuing::limiter::{Refunds, TokenBucket};
use crate::catalog::security::co_owners::CoOwners;
use crate::entry::actor::Principal;
use crate::entry::context::RequestError;
use crate::index::Index;
use crate::index::annotations::{Annotated, Annotation};
use crate::index::log::{CopyKind, Located, LogId};
use crate::index::ready::{ReadyTail, TAILS};
use crate::index::tiered::TieredRun;

/// The kinds of destination.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Role {
    Client,
    ReplyInbox,
    /// Each account has one for its anonymous producers and idempotency keys. That of the namespace's own account also
    /// stores the last values of topics. Its log stays empty.
    Anonymous,
    Queue,
    Topic,
}

impl Role {
    /// Whether its log has one exclusive consumer.
    pub fn is_inbox(self) -> bool {
        matches!(self, Self::Client | Self::ReplyInbox)
    }

    /// Whether its messages are part of the cluster's counters.
    pub fn is_counted(self) -> bool {
        matches!(self, Self::Client | Self::Queue)
    }
}

/// The parts of a destination that most inboxes never need.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Details {
    pub annotated: Annotated,
    /// Number of delayed messages for it that are not due yet.
    pub delayed: u64,
    /// Number of its messages that wait for their next attempt.
    pub retrying: u64,
    /// Number of stored idempotency keys that it has sent with.
    pub idempotency_keys: u64,
    /// Part of the id of those keys, so that raising it deletes them all.
    pub key_generation: u64,
    /// Who chose its dead-letter queue, unless that is the default one.
    pub routed_by: Option<Principal>,
    /// An inbox's retry policy. That of a queue is in its settings.
    pub retry: RetryPolicy,
    /// The first and last offset that a purge has yet to cover.
    pub purge: Option<(u64, u64)>,
    /// The deadline of its age timer.
    pub age_check: Option<Time>,
    pub queue: Option<Box<Queue>>,
    pub topic: Option<RetainedTopic>,
    /// The users who have repeated the choice of [`Self::routed_by`].
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub route_co_owners: CoOwners,
    /// If the choice was changed, the users who have stated it since. The route then acts only for them.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub route_editors: CoOwners,
    /// Set if the client is the end of a bridge.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub bridge: Option<Box<BridgeEnd>>,
    /// Number of missed messages that no pending message reports yet.
    #[serde(default, with = "restante_proto::release::v0_5")]
    pub missed: u64,
    /// `None` unless copies are held for it.
    #[serde(default, with = "restante_proto::release::v0_5")]
    pub held: Option<Box<Held>>,
}

/// The copies that are held for an inbox or a queue, because the owners of their routes are dormant.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Held {
    pub messages: u64,
    /// What they count against storage quotas.
    pub bytes: u64,
    /// The running number of the next one.
    pub next: u64,
    /// A purge has covered those with lower numbers.
    pub purged_below: u64,
    /// Whether a pass over them is unfinished, so that new copies must line up behind them.
    pub is_releasing: bool,
}

impl Details {
    /// Whether the schedule may list messages for the destination.
    pub fn has_scheduled(&self) -> bool {
        self.delayed > 0 || self.retrying > 0
    }
}

/// What a destination held when it was last measured.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(crate) struct Accounted {
    pub bytes: u64,
    pub keys: u64,
    /// What it counted against the quota of all offline sessions, in bytes.
    pub offline: u64,
    /// What it counted against the replay allowance, in bytes. The digest has it from the inbox's record.
    #[serde(skip)]
    pub replayed: u64,
}

/// A client, a queue or a retained topic.
#[derive(Debug)]
pub(crate) struct Destination {
    pub id: RegistrationId,
    pub role: Role,
    pub namespace: NamespaceId,
    pub name: Name,
    /// The account that it and its messages are charged to.
    pub account: Principal,
    /// The user who registered it, if it is a reply inbox.
    pub owner: Option<Principal>,
    /// Who attached under the inbox's current epoch.
    pub attached_by: Principal,
    /// The server that the client last registered on, attached on or was reassigned to. Change it through
    /// `Destinations::assign_server`. Only an inbox's has a meaning.
    pub assigned_server: Name,
    /// Time of the last attach, detach, send or ack.
    pub last_seen: Time,
    /// Keys of the client's open producers, by the request that opened each.
    pub producers: SmallMap<RequestId, u32>,
    /// Its log. Only that of an inbox has a consumer here.
    pub inbox: Inbox,
    pub meter: Meter,
    pub observed: Observed,
    /// Allocated when one of them is first changed.
    pub details: Option<Box<Details>>,
    /// Allocated by the client's first subscription or settings update.
    pub config: Option<Box<ClientConfig>>,
    /// Number of delayed publishes and broadcasts from this client that are not due yet.
    pub scheduled: u32,
    pub accounted: Accounted,
    /// Whether `accounted` may be out of date.
    pub is_unmeasured: bool,
    pub dirty: bool,
}

impl Destination {
    pub fn is_reply_inbox(&self) -> bool {
        self.role == Role::ReplyInbox
    }

    pub fn log_id(&self) -> LogId {
        self.inbox.log.id()
    }

    pub fn address(&self) -> Address {
        match self.role {
            Role::Queue => Address::Queue(self.name.clone()),
            Role::Topic => Address::Topic(self.name.clone()),
            Role::Client | Role::ReplyInbox | Role::Anonymous => Address::Inbox(self.name.clone()),
        }
    }

    #[inline]
    pub fn details(&self) -> &Details {
        static DEFAULT: LazyLock<Details> = LazyLock::new(Details::default);
        self.details.as_deref().unwrap_or_else(|| &DEFAULT)
    }

    pub fn details_mut(&mut self) -> &mut Details {
        self.details.get_or_insert_default()
    }

    /// Number of producers that the client opened itself.
    pub fn own_producers(&self) -> usize {
        self.producers.len() - self.internal_producers()
    }

    /// Number of producers that servers opened on the client's behalf.
    pub fn internal_producers(&self) -> usize {
        self.producers.range(INTERNAL_REQUEST_ID_MIN..).count()
    }

    pub fn presence(&self) -> Presence {
        Presence { server: self.current_server().clone(), online: self.inbox.connected_server().is_some() }
    }

    /// The server of the client's connected consumer, or else its assigned server.
    pub fn current_server(&self) -> &Name {
        self.inbox.connected_server().unwrap_or(&self.assigned_server)
    }

    /// The client as shown in listings.
    pub fn info(&self) -> ClientInfo {
        ClientInfo {
            name: self.name.clone(),
            registration: self.id,
            server: self.current_server().clone(),
            online: self.inbox.connected_server().is_some(),
            last_seen: self.last_seen,
            backlog: self.inbox.backlog(),
            backlog_bytes: self.inbox.backlog_bytes(),
            producers: self.own_producers() as u32,
        }
    }

    pub fn queue(&self) -> Option<&Queue> {
        self.details().queue.as_deref()
    }

    #[inline]
    pub fn bridge(&self) -> Option<&BridgeEnd> {
        self.details.as_ref()?.bridge.as_deref()
    }

    pub fn bridge_mut(&mut self) -> Option<&mut BridgeEnd> {
        self.details.as_mut()?.bridge.as_deref_mut()
    }

    /// Whether bridges may take the messages of a queue. Those of an exclusive queue are only for its connection.
    pub fn can_feed_bridges(&self) -> bool {
        self.declared().is_none_or(|declared| !declared.declaration.exclusive)
    }

    pub fn declared(&self) -> Option<&Declared> {
        self.queue()?.amqp.as_deref()
    }

    /// Number of messages in a queue that can be leased.
    pub fn ready(&self) -> u64 {
        let Some(queue) = self.queue() else { return 0 };
        [queue.in_flight, queue.blocked, self.details().retrying]
            .into_iter()
            .fold(self.inbox.backlog(), u64::saturating_sub)
    }

    /// Whether the holder of `grants`, who may use this queue, also sees the jobs of other senders.
    pub fn shows_all_jobs(&self, grants: &Grants) -> bool {
        self.queue().is_some_and(|queue| !queue.settings.private_jobs)
            || [Action::Consume, Action::Manage]
                .into_iter()
                .any(|action| grants.allows(action, Kind::Queue, &self.name))
    }

    pub fn retry_policy(&self) -> &RetryPolicy {
        self.queue().map_or(&self.details().retry, |queue| &queue.settings.retry)
    }

    pub fn topic(&self) -> Option<&RetainedTopic> {
        self.details().topic.as_ref()
    }

    /// Its messages in the object store. Only a retained topic has any.
    #[inline]
    pub fn tier(&self) -> Tier {
        self.topic().map(|topic| topic.tier).unwrap_or_default()
    }

    /// Number of messages in its log and its tier.
    pub fn messages(&self) -> u64 {
        self.inbox.backlog().saturating_add(self.tier().messages)
    }

    /// The highest offset up to which it has no message, in its log or its tier.
    pub fn floor(&self) -> u64 {
        let tier = self.tier();
        let floor = self.inbox.log.floor();
        if tier.messages > 0 { tier.floor.min(floor) } else { floor }
    }

    /// Number of messages after `offset` in a retained topic, which is the lag of a cursor there.
    pub(crate) fn count_after(&self, index: &Index, offset: u64) -> io::Result<u64> {
        let tier = self.tier();
        let tiered = match offset {
            _ if tier.messages == 0 || offset >= tier.end => 0,
            _ if offset <= tier.floor => tier.messages,
            _ => index.tiered.count_after(self.log_id(), offset, tier.total)?,
        };
        Ok(index.ranks.count_after(&self.inbox.log, offset)?.saturating_add(tiered))
    }

    /// Number of offsets after `position` that a retained topic's limits have removed.
    pub(crate) fn missed_after(&self, position: u64) -> u64 {
        self.topic().map_or(0, |topic| topic.trimmed.saturating_sub(position))
    }

    /// The first message after `offset`, in its log or its tier.
    pub(crate) fn first_after(&self, index: &Index, offset: u64) -> io::Result<Option<NextMessage>> {
        let from = offset.saturating_add(1);
        if offset < self.tier().end
            && let Some(run) = index.tiered.run_at(self.log_id(), from)?
        {
            let TieredRun { first, entered_at, visible_since, .. } = run;
            return Ok(Some(NextMessage { offset: first.max(from), run_end: run.last(), entered_at, visible_since }));
        }
        let Some(found) = self.inbox.log.first(&index.spans, from, u64::MAX)? else { return Ok(None) };
        let entered_at = self.entered_at(index, &found)?;
        let visible_since = index.run_of(&found)?.visible_since();
        Ok(Some(NextMessage { offset: found.first, run_end: found.last(), entered_at, visible_since }))
    }

    /// Number of copies that are held for it.
    pub fn held_messages(&self) -> u64 {
        self.details().held.as_ref().map_or(0, |held| held.messages)
    }

    /// What those count against storage quotas, in bytes.
    #[inline]
    pub fn held_bytes(&self) -> u64 {
        self.details.as_ref().and_then(|details| details.held.as_ref()).map_or(0, |held| held.bytes)
    }

    /// See [`Held::is_releasing`].
    #[inline]
    pub fn is_releasing(&self) -> bool {
        self.details.as_ref().and_then(|details| details.held.as_ref()).is_some_and(|held| held.is_releasing)
    }

    /// What the destination counts against storage quotas without its idempotency keys, in bytes.
    pub fn stored_bytes(&self) -> u64 {
        let inbox = &self.inbox;
        let messages = inbox.used_slots().saturating_add(inbox.retained.messages);
        counted_bytes(messages, inbox.used_bytes().saturating_add(inbox.retained.bytes))
            .saturating_add(self.queue().map_or(0, Queue::bytes_besides_messages))
            .saturating_add(self.topic().map_or(0, |topic| topic.tier.counted_bytes() / TIERED_COST_DIVISOR))
            .saturating_add(self.held_bytes())
            .saturating_add(DESTINATION_COST_BYTES)
    }

    pub(crate) fn annotation<'a>(&self, index: &'a Index, offset: u64) -> io::Result<Option<Cow<'a, Annotation>>> {
        if offset > self.details().annotated.last {
            return Ok(None);
        }
        index.annotations.get([self.log_id().0, offset])
    }

    pub(crate) fn history(&self, index: &Index, offset: u64) -> io::Result<Option<Box<History>>> {
        if offset > self.details().annotated.last_history {
            return Ok(None);
        }
        Ok(self.annotation(index, offset)?.and_then(|annotation| annotation.history.clone()))
    }

    /// When the first message of `found` entered its log.
    pub(crate) fn entered_at(&self, index: &Index, found: &Located) -> io::Result<Time> {
        if found.span.copy == CopyKind::Moved
            && let Some(at) = self.annotation(index, found.first)?.and_then(|annotation| annotation.moved_at)
        {
            return Ok(at);
        }
        Ok(index.run_of(found)?.visible_at)
    }

    /// The milliseconds after which the TTL of a queue, or the age limit of a retained topic, removes the message at `offset`.
    pub(crate) fn max_age_at(&self, offset: u64) -> Option<u64> {
        let Some(queue) = self.queue() else { return self.topic()?.retention.max_age_ms };
        match queue.spared.filter(|spared| offset <= spared.up_to) {
            Some(spared) => longer_ttl(spared.ttl_ms, queue.settings.ttl_ms),
            None => queue.settings.ttl_ms,
        }
    }

    /// The offset of the last message that keeps its TTL from before a policy shortened it, or 0. See [`Spared`].
    pub(crate) fn spared_up_to(&self) -> u64 {
        self.queue().and_then(|queue| queue.spared).map_or(0, |spared| spared.up_to)
    }

    /// The offset after which a read from `start` begins.
    pub(crate) fn resolve_start(&self, index: &Index, start: Start) -> Result<u64, RequestError> {
        let Destination { id, inbox, .. } = self;
        let after = match start {
            Start::Earliest => self.floor(),
            Start::Latest => inbox.end(),
            Start::Offset(offset) => offset.0.saturating_sub(1),
            Start::Time(instant) => self.last_offset_before(index, instant)?,
            Start::Bookmark(Bookmark { log, after }) if log == *id => after.0,
            Start::Bookmark(_) => return Err(ErrorCode::LogReplaced.into()),
        };
        if after > inbox.end() {
            return Err(ErrorCode::OffsetOutOfRange { end: Offset(inbox.end()) }.into());
        }
        Ok(after)
    }

    /// Finds where the messages from `instant` on begin, by binary search. If UTC was stepped back over `instant`, there
    /// are two such places, and it finds one of them.
    fn last_offset_before(&self, index: &Index, instant: Timestamp) -> io::Result<u64> {
        let mut low = self.floor();
        let mut high = self.inbox.end();
        while low < high {
            let middle = low + (high - low) / 2;
            match self.first_after(index, middle)? {
                Some(next) if next.offset <= high && next.visible_since < instant => low = next.run_end.min(high),
                _ => high = middle,
            }
        }
        Ok(low)
    }
}

/// The result of [`Destination::first_after`].
pub(crate) struct NextMessage {
    pub offset: u64,
    /// The last of the consecutive offsets from there on that belong to the same run.
    pub run_end: u64,
    pub entered_at: Time,
    pub visible_since: Timestamp,
}

/// What `messages` messages with `bytes` bytes of content count against a byte limit.
pub(crate) fn counted_bytes(messages: u64, bytes: u64) -> u64 {
    messages.saturating_mul(MESSAGE_OVERHEAD_BYTES).saturating_add(bytes)
}

/// A client's server and online status.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Presence {
    pub(super) server: Name,
    pub(super) online: bool,
}

/// What a queue has in addition to its log.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Queue {
    pub settings: QueueSettings,
    /// The last value that was declared for each setting.
    pub declared: Vec<QueueSetting>,
    pub ready: [ReadyTail; TAILS],
    /// The groups of each priority.
    pub groups: [Groups; PRIORITY_MAX as usize + 1],
    /// Number of suspects that are ready, and since when none of them has found an idle consumer.
    pub suspects: u64,
    pub suspects_since: Time,
    /// Whether a suspect was isolated since the last other message was leased.
    pub has_served_suspect: bool,
    /// No higher offset has a group, a rank or a measured payload, is a suspect or was declined.
    pub last_with_lane: u64,
    /// The highest id that has entered its log.
    pub newest: MessageId,
    /// Includes the id of every job that it has had.
    pub job_ids: Range<u64>,
    pub results: Results,
    /// The sum of [`Annotation::error_bytes`].
    pub error_bytes: u64,
    pub bucket: TokenBucket,
    /// The deadline of its timer.
    pub review_at: Option<Time>,
    /// Number of messages that wait for an earlier one with their key or for a slot of their group, or are paused.
    pub blocked: u64,
    /// The consumer that was last given messages. The next turn is that of its successor.
    pub last_served: Id,
    /// Whether the first member of a group has created it, and not an operator.
    pub ends_with_group: bool,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub refunds: Refunds,
    /// The lanes that have ready, declined messages: by descending priority, and then by their builds.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub declined: Vec<DeclinedLane>,
    /// When it last lost a consumer that might have taken a declined message.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub taker_left_at: Time,
    /// The queue that took its last dead letter.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub dead_letters_in: Option<LogId>,
    /// The number and the counted bytes of the dead letters that it holds, by the queue that they count against.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub dead_letters_from: BTreeMap<LogId, (u64, u64)>,
    /// The settings that releases have declared, each with the release's id. A claim is void once its release is deleted.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub claims: Vec<(QueueSetting, Id)>,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub jobs: QueueJobs,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub amqp: Option<Box<Declared>>,
    /// The tasks and groups that are paused, in ascending order.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub pauses: Vec<PauseTarget>,
    /// How many of [`Self::blocked`] are paused.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub paused_jobs: u64,
    /// Its muted problems in ascending order, each with the end of the mute. Ended ones stay until the next change.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub mutes: Vec<(QueueProblem, Option<Time>)>,
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub cancelled: CancelledJobs,
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub policy: Option<Box<restante_proto::routing::AppliedPolicy>>,
    /// Set once a policy has shortened its TTL, until that is changed in another way.
    #[serde(default, with = "restante_proto::release::v0_5")]
    pub spared: Option<Spared>,
    /// The offsets that are leased, and their number. Both are derived from the consumers.
    #[serde(skip)]
    pub leased: RangeSet<u64>,
    #[serde(skip)]
    pub in_flight: u64,
    /// Every message below this offset is leased. It shortens searches and has no influence on their results.
    #[serde(skip)]
    pub unleased_from: u64,
}

/// The messages that a queue held when a policy shortened its TTL. They keep the TTL that they had.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Spared {
    /// The offset of the last one.
    pub up_to: u64,
    pub ttl_ms: Option<u64>,
    /// When the policy did that. Copies that were held then are spared too, once they are released.
    pub at: Time,
}

/// The longer of two TTLs, where `None` is no limit.
pub(crate) fn longer_ttl(a: Option<u64>, b: Option<u64>) -> Option<u64> {
    a.zip(b).map(|(a, b)| a.max(b))
}

/// The cancelled jobs that a queue keeps for a retry.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct CancelledJobs {
    pub jobs: u64,
    /// What they count against storage quotas.
    pub bytes: u64,
    /// The running number of the latest one.
    pub last_number: u64,
    /// The running number up to which a purge has discarded them.
    pub purged_up_to: u64,
    /// The running number of the oldest one, and the time of its cancel.
    pub oldest: Option<(u64, Time)>,
}

/// A queue's part in the [`JobTables`](crate::index::jobs::JobTables), and its pause.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct QueueJobs {
    /// What the nodes of its jobs count. It is 0 only if it has none.
    pub relation_bytes: u64,
    /// What the details of its ended jobs count.
    pub detail_bytes: u64,
    /// Number of its delayed jobs that wait for others.
    pub waiting: u64,
    /// Number of its rows of statistics.
    pub tasks: u32,
    /// The offset from which all of its dead letters are listed by their tasks.
    pub listed_from: Option<u64>,
    pub paused_until: Time,
    pub regrouping: Option<Regrouping>,
    /// The position of the next job that joins the line of a unique key.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub next_position: u64,
}

/// A pass over a queue whose groups have a new concurrency limit, or whose pauses have changed, with its next offset.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Regrouping {
    /// Takes the slots of the ready jobs up to the second offset; later ones have none. It also pauses and resumes
    /// jobs. The queue leases nothing meanwhile.
    Block(u64, u64),
    /// Gives out the free slots.
    Admit(u64),
}

/// The ready messages of one priority that the same builds have declined.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct DeclinedLane {
    pub priority: u8,
    pub builds: Vec<u64>,
    /// See [`crate::index::ready::Lane::Declined`].
    pub number: u32,
    pub ready: u64,
}

impl Queue {
    /// Whether it orders its messages by their AMQP priorities, instead of giving groups turns.
    pub fn has_ranks(&self) -> bool {
        self.amqp.as_ref().is_some_and(|declared| declared.rules.max_priority.is_some())
    }

    /// See [`QueueRules::has_two_priorities`](restante_proto::routing::QueueRules::has_two_priorities).
    #[inline]
    pub fn has_two_priorities(&self) -> bool {
        self.amqp.as_ref().is_some_and(|declared| declared.rules.has_two_priorities())
    }

    fn bytes_besides_messages(&self) -> u64 {
        [
            self.amqp.as_ref().map_or(0, |it| it.argument_bytes),
            self.error_bytes,
            self.jobs.relation_bytes,
            self.jobs.detail_bytes,
            self.cancelled.bytes,
        ]
        .into_iter()
        .fold(self.results.bytes, u64::saturating_add)
    }

    /// The milliseconds that are left of a pause for a time.
    pub fn paused_for_ms(&self, now: Time) -> Option<u64> {
        (self.jobs.paused_until > now).then(|| self.jobs.paused_until.0 - now.0)
    }

    /// The mutes that are in effect at `now`.
    pub fn mutes_at(&self, now: Time) -> impl Iterator<Item = Mute> {
        let current = self.mutes.iter().filter(move |(_, until)| until.is_none_or(|until| until > now));
        current.map(move |&(problem, until)| Mute { problem, remaining_ms: until.map(|until| until.0 - now.0) })
    }

    /// Whether a task or a group is paused, or jobs have yet to be resumed.
    pub fn has_pauses(&self) -> bool {
        !self.pauses.is_empty() || self.paused_jobs > 0
    }

    /// The pauses that apply to a job with this task header and this [group number](group_number).
    pub fn pauses_of<'a>(&'a self, task: Option<&'a Name>, group: u64) -> impl Iterator<Item = &'a PauseTarget> {
        let task = task.or(self.settings.default_task.as_ref());
        self.pauses.iter().filter(move |pause| match pause {
            PauseTarget::Task(paused) => Some(paused) == task,
            PauseTarget::Group(paused) => group_number(paused.as_bytes()) == group,
        })
    }

    /// Number of declined messages that are ready.
    pub fn declined_count(&self) -> u64 {
        self.declined.iter().fold(0, |sum, lane| sum.saturating_add(lane.ready))
    }

    /// Whether the lane for these declined messages exists, or can be added.
    pub fn has_lane_for(&self, priority: u8, builds: &[u64]) -> bool {
        self.declined.len() < DECLINED_LANES_MAX || self.find_declined(priority, builds).is_ok()
    }

    /// The position of a lane in [`Self::declined`], or else where it belongs.
    pub fn find_declined(&self, priority: u8, builds: &[u64]) -> Result<usize, usize> {
        self.declined.binary_search_by(|lane| priority.cmp(&lane.priority).then(lane.builds[..].cmp(builds)))
    }

    /// Extends [`Self::job_ids`] to these ids.
    pub fn add_job_ids(&mut self, ids: Range<u64>) {
        let Range { start, end } = if self.job_ids.is_empty() { &ids } else { &self.job_ids };
        self.job_ids = ids.start.min(*start)..ids.end.max(*end);
    }
}

/// The ready messages of one priority that have a group.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Groups {
    pub ready: u64,
    /// The group that was last given a lease, or 0 for the messages without one. The next turn is that of its successor.
    pub last_served: u64,
}

/// A queue's records of ended jobs.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Results {
    pub jobs: u64,
    /// What they count against the limits.
    pub bytes: u64,
    /// The numbers of their rows, and when the jobs of the first one ended.
    pub rows: Range<u64>,
    pub oldest: Option<Time>,
}

/// What a retained topic has in addition to its log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RetainedTopic {
    pub retention: Retention,
    /// The highest offset that the age limit, a size limit or a purge has removed.
    pub trimmed: u64,
    /// Messages from this offset on may still be replaced ones, because `last_per_key` was just turned on.
    pub compact_from: Option<u64>,
    pub tier: Tier,
}

/// The messages of a retained topic that are in the object store. They precede all that are in its log.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Tier {
    pub messages: u64,
    /// The size of their contents.
    pub bytes: u64,
    /// The offset before the first of them, and when that message entered the log.
    pub floor: u64,
    pub oldest: Time,
    /// The last offset of the last object, even if that was removed since.
    pub end: u64,
    /// Number of messages that were ever tiered.
    pub total: u64,
    /// The last offset at which a message with a key was tiered.
    pub last_with_key: u64,
}

impl Tier {
    /// What the messages count against the topic's size limit, in bytes.
    pub fn counted_bytes(&self) -> u64 {
        counted_bytes(self.messages, self.bytes)
    }
}
