//! Operations: the changes that are requested once and answered once, with their outcomes and their rules.
//!
//! An operation travels in a [`Command::Operate`]. The cluster remembers its result under the request id for
//! [`limits::REQUEST_WINDOW_MS`], so a retry returns the first result and does nothing.
//!
//! The methods of [`Operation`] say all that a server needs to admit one, so the broker and the protocol adapters treat
//! them alike.

use serde::{Deserialize, Serialize};

use crate::bridge::{BridgeChange, is_end_name};
use crate::job::declaration::{Announced, Announcement, ReleaseChange};
use crate::job::schedule::Schedule;
use crate::job::search::{JobAction, JobChange, JobFilter};
use crate::limits;
use crate::limits::quota::ClusterQuota;
use crate::limits::usage::{AccountUser, ObjectKey, Resource};
use crate::messaging::internal::is_reply_name;
use crate::messaging::retention::{Bookmark, OpenCursor, Retention, Start};
use crate::messaging::session::{ASSIGNED_PREFIX, is_assigned_name};
use crate::messaging::sharing::{Address, InboxSettings, WhenFull, is_filter};
use crate::monitoring::cluster::VoterCount;
use crate::queue::controls::{PauseTarget, QueueProblem};
use crate::queue::{LeaseStatus, Nack, QueueSetting, RetrySetting, check_positive};
use crate::release::v0_3;
use crate::request::command::Command;
use crate::routing::{ConnectionId, RoutingChange, RoutingError, RoutingOutcome, is_reply_queue};
use crate::security::access::{AccessChange, AlsoDeleted, ListChange, TokenKind};
use crate::security::auth::TokenId;
use crate::security::password_hash::PasswordHash;
use crate::security::permission::{Action, Authorizer, Kind, Need, check_subscription, not_for_clients, on_address};
use crate::types::{
    AccessKind, ConsumerId, Epoch, ErrorCode, Id, MessageId, Name, NameKind, Offset, ProducerId, RegistrationId,
    RequestId, Time,
};

/// Maximum number of settings in one operation. That is several times as many as there are.
const SETTINGS_MAX: usize = 64;

/// A change that is answered with an [`Outcome`], which is [`Outcome::Done`] unless its variant names another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Operation {
    /// Declares a queue, and returns [`Outcome::Created`] or [`Outcome::Done`]. An application can do this at every start.
    ///
    /// If the queue exists, only the settings that differ from their last declaration are applied. So a change by
    /// [`Self::UpdateQueue`] lasts until the application declares another value. Settings that a
    /// [release](crate::job::declaration) has declared are left alone.
    CreateQueue {
        /// The queue's name. Queues, clients and topics have separate names.
        queue: Name,
        /// The settings that differ from the defaults.
        settings: Vec<QueueSetting>,
    },
    /// Changes some of a queue's settings: all of those given, or none.
    UpdateQueue {
        /// The queue's name.
        queue: Name,
        /// The changes.
        settings: Vec<QueueSetting>,
    },
    /// Deletes a queue with its messages, subscriptions and consumers. Returns [`Outcome::Removed`].
    DeleteQueue {
        /// The queue's name.
        queue: Name,
    },
    /// Removes the messages of an inbox, a queue or a retained topic, except for leased and scheduled ones. Returns
    /// [`Outcome::Removed`]. A large purge continues in later entries, and a queue leases nothing until it is complete.
    Purge(Address),
    /// Removes one message that is not leased from a queue.
    DeleteMessage {
        /// The queue's name.
        queue: Name,
        /// The id of the queue in which the offset was seen, or `None` for the current holder of the name.
        id: Option<Id>,
        /// The message's offset.
        offset: Offset,
    },
    /// Moves a bounded number of messages out of a dead-letter queue, and resets their attempts. Returns
    /// [`Outcome::Redriven`].
    Redrive {
        /// The dead-letter queue.
        queue: Name,
        /// The queue to move the messages to, or `None` to return each to its origin.
        to: Option<Name>,
        /// The first offset to move.
        from: Offset,
        /// The last offset to move, or `None` for the end of the queue.
        up_to: Option<Offset>,
    },
    /// The form that [`Self::SetSubscription`] has in 0.4. That release sends [`WhenFull::Skip`] by default too, so this does not count
    /// as choosing it.
    Subscribe {
        /// An inbox or a queue.
        subscriber: Address,
        /// A topic, which is created if it is missing, or a filter with wildcards.
        filter: Name,
        /// What a publish does if the queue is full.
        when_full: WhenFull,
    },
    /// Removes a subscription, if it exists.
    Unsubscribe {
        /// An inbox or a queue.
        subscriber: Address,
        /// The topic or filter.
        filter: Name,
    },
    /// Changes the retry policy of an inbox.
    UpdateInboxRetry {
        /// The inbox's client.
        client: Name,
        /// The changes.
        settings: Vec<RetrySetting>,
    },
    /// Nacks a message in an inbox, and returns [`Outcome::Nacked`]. The message leaves its offset. Unless it is
    /// dead-lettered, it returns at the end of the inbox under a new one. A bridge must keep its order, so a dead letter from its
    /// buffer fails with [`ErrorCode::ShareExceeded`] if there is no room for it, and the message stays.
    NackInbox {
        /// The inbox's client.
        client: Name,
        /// The inbox.
        registration: RegistrationId,
        /// The inbox's current epoch.
        epoch: Epoch,
        /// The message's offset.
        offset: Offset,
        /// What to do with the message.
        nack: Nack,
    },
    /// Makes a topic retained, or changes its retention. The topic is created if it is missing.
    SetRetention {
        /// The topic's name, or a filter. The log of a filter is a **family**: one history of all matching topics, which is
        /// read under the filter as its name.
        topic: Name,
        /// The retention. `None` deletes the retained messages and the cursors.
        retention: Option<Retention>,
    },
    /// Moves a cursor forwards or backwards, or creates it. Its consumer must open it again. Returns
    /// [`Outcome::Cursor`].
    MoveCursor {
        /// The retained topic.
        topic: Name,
        /// The cursor's name.
        name: Name,
        /// The new start.
        to: Start,
    },
    /// Advances a cursor. It never moves back, so the result need not be remembered.
    CommitCursor {
        /// The cursor.
        cursor: OpenCursor,
        /// The consumer has processed all offsets up to and including this one.
        up_to: Offset,
        /// Whether the consumer is closing.
        close: bool,
    },
    /// Deletes a cursor.
    DeleteCursor {
        /// The retained topic.
        topic: Name,
        /// The cursor's name.
        name: Name,
    },
    /// Cancels delayed messages that are not due yet. Returns [`Outcome::Removed`].
    CancelScheduled {
        /// Their destination. Other recipients of the same message keep their copies.
        to: Address,
        /// One [`crate::request::query::Scheduled::id`], or `None` for all of the destination's messages.
        id: Option<Id>,
    },
    /// Changes some of the cluster's quotas: all of those given, or none.
    UpdateQuotas(Vec<ClusterQuota>),
    /// Changes users, roles, tokens or namespaces.
    Access(AccessChange),
    /// Registers a client name. Returns [`Outcome::Registered`].
    Register {
        /// The client's name.
        name: Name,
        /// The server to assign the client to.
        server: Name,
    },
    /// Ends a registration, closes its producers and drops its inbox.
    Deregister {
        /// The client's name.
        name: Name,
        /// The registration to end, or `None` for the current holder of the name.
        registration: Option<RegistrationId>,
    },
    /// Assigns a client to another server without touching its inbox or producers. A client with a connected consumer
    /// stays assigned to that connection's server. Proposed by servers for HTTP clients.
    AssignServer {
        /// The client's name.
        name: Name,
        /// The server to assign the client to.
        server: Name,
        /// If set, the client must currently be assigned to this server. A mismatch is rejected with the current one.
        instead_of: Option<Name>,
    },
    /// Replaces the settings of an inbox.
    SetInbox {
        /// The inbox's client.
        client: Name,
        /// The new settings.
        settings: InboxSettings,
    },
    /// Opens a producer, and returns [`Outcome::ProducerOpened`]. The request id names the producer: it returns the same
    /// one for as long as that is open, with no time window.
    OpenProducer {
        /// The sender's name, or [`crate::messaging::internal::ANONYMOUS`].
        name: Name,
    },
    /// Closes a producer permanently. Succeeds if it is already closed.
    CloseProducer {
        /// The producer to close.
        producer: ProducerId,
    },
    /// Creates a topic.
    CreateTopic {
        /// The topic's name.
        topic: Name,
    },
    /// Deletes a topic. Messages already published stay in the subscribers' inboxes.
    DeleteTopic {
        /// The topic's name.
        topic: Name,
    },
    /// Returns [`Outcome::Clock`], from which a client computes a [deadline](crate::messaging::sharing::SendOptions::deadline). It
    /// goes through the log because only the leader knows the time.
    ReadClock,
    /// Changes the cluster's servers. A client sends it in a [`ChangeMembership`](crate::wire::client::Request::ChangeMembership)
    /// request instead of a command, so that its server can first ask the leader whether the change is safe.
    Membership(MembershipChange),
    /// Deletes objects of one kind and account, with their messages. Returns [`Outcome::Removed`] with the number of
    /// objects.
    DeleteObjects {
        /// The account's user.
        user: Option<AccountUser>,
        /// The kind, which must be [deletable](Resource::is_deletable).
        resource: Resource,
        /// One object, or `None` for all.
        key: Option<ObjectKey>,
        /// `None` at first, and then what the previous step returned. Objects that were created after this log index stay.
        /// Subscriptions, cursors and idempotency keys are as old as their destination, and last values have no age.
        #[serde(default, with = "v0_3")]
        as_of: Option<u64>,
    },
    /// Closes the connection of a [session](crate::messaging::session), and ends the session as if it had expired.
    EndSession {
        /// The session's client.
        client: Name,
    },
    /// Removes [last values](crate::messaging::sharing::LastValue), without a message to the subscribers. Returns
    /// [`Outcome::Removed`].
    DeleteLastValues {
        /// A topic, or a filter whose only wildcard is a final `>`.
        filter: Name,
    },
    /// Removes a job that has not ended. If it is in flight, its lease ends and its consumer is told. Succeeds if the job
    /// is recorded as cancelled.
    CancelJob {
        /// The queue's name.
        queue: Name,
        /// The job's id.
        job: MessageId,
    },
    /// Ends the wait of a job that is delayed or retrying, and does nothing to one that is ready, blocked or in flight.
    /// Returns [`Outcome::Readied`].
    RunNow {
        /// The queue's name.
        queue: Name,
        /// The job's id, or `None` for all jobs that are retrying.
        job: Option<MessageId>,
    },
    /// Creates or replaces a schedule, and makes the caller one of its owners. A changed message or destination is sent only for
    /// the users who have stated it since. Returns [`Outcome::Created`] or [`Outcome::Done`].
    ///
    /// An application can do this at every start: the schedule stays paused if it is, and keeps its place unless its
    /// timing changes.
    PutSchedule {
        /// The schedule's name.
        name: Name,
        /// Its definition.
        schedule: Box<Schedule>,
    },
    /// Pauses or resumes a schedule.
    PauseSchedule {
        /// The schedule's name.
        name: Name,
        /// `true` to pause, `false` to resume.
        paused: bool,
    },
    /// Sends a schedule's message now, even if it is paused or its previous job has not ended. Returns [`Outcome::Sent`].
    RunSchedule {
        /// The schedule's name.
        name: Name,
    },
    /// Deletes a schedule. The messages that it has sent stay.
    DeleteSchedule {
        /// The schedule's name.
        name: Name,
    },
    /// Changes nothing, and makes every server compute the digest of its state after this log entry, so that they can be
    /// compared under traffic. Returns [`Outcome::DigestTaken`].
    TakeDigest,
    /// Ends the pause of a cluster that was restored with `--paused`, from the next log entry on. Does nothing in any other.
    Resume,
    /// Says that a process of an application's release is running. Returns [`Outcome::Announced`].
    AnnounceRelease(Box<Announcement>),
    /// Declares something for a release, or changes the release. A declaration may return [`Outcome::Superseded`].
    ChangeRelease {
        /// The release's id.
        release: Id,
        /// The change.
        change: Box<ReleaseChange>,
    },
    /// Retries, cancels, deletes or runs jobs, and returns [`Outcome::Changed`]. Changing a dead letter also needs `manage` on
    /// the dead-letter queue.
    ChangeJobs(Box<JobChange>),
    /// Keeps a queue from leasing for a time, unless it is paused for longer already. [`QueueSetting::Paused`] with `false` ends
    /// that early. It needs only `consume`, so that a worker can do it when a service limits its rate.
    PauseQueue {
        /// The queue's name.
        queue: Name,
        /// The time in milliseconds: 1 to [`limits::PAUSE_MS_MAX`].
        duration_ms: u64,
    },
    /// Changes exchanges, bindings, declared queues or connections. Returns [`Outcome::Routing`].
    Routing {
        /// The caller's open connection, or `None` for an operator. The creator of an exclusive queue and administrators can
        /// thus bind, purge and delete it.
        connection: Option<ConnectionId>,
        /// The change.
        change: Box<RoutingChange>,
    },
    /// Pauses or resumes the jobs of one task or one group in a queue. They count as blocked, and keep their ordering keys. Running
    /// jobs continue. A queue has at most [`limits::PAUSES_PER_QUEUE_MAX`] such pauses.
    PauseJobs {
        /// The queue's name.
        queue: Name,
        /// The task or the group.
        target: PauseTarget,
        /// `true` to pause, `false` to resume.
        paused: bool,
    },
    /// Mutes or unmutes a problem of a queue. A muted problem is still listed, but affects no headline and no alert.
    MuteProblem {
        /// The queue's name.
        queue: Name,
        /// The kind of problem, or `None` for all kinds.
        problem: Option<QueueProblem>,
        /// `true` to mute, `false` to unmute.
        muted: bool,
        /// How long the mute lasts in milliseconds, or `None` until it is removed.
        duration_ms: Option<u64>,
    },
    /// Ends a consumer of a queue, and [requeues](JobAction::Requeue) every job that it holds. Returns [`Outcome::Changed`] with
    /// the number of those.
    DisconnectConsumer {
        /// The queue's name.
        queue: Name,
        /// The consumer's id.
        consumer: ConsumerId,
    },
    /// Changes a [bridge](crate::bridge), or the end that another cluster's bridge has here.
    Bridge {
        /// The bridge's name.
        name: Name,
        /// The change.
        change: Box<BridgeChange>,
    },
    /// Subscribes an inbox or a queue to a topic or a filter. If that subscription exists, the caller becomes one more of its owners.
    SetSubscription {
        /// An inbox or a queue.
        subscriber: Address,
        /// A topic, which is created if it is missing, or a filter with wildcards.
        filter: Name,
        /// What a publish does if the subscriber is full. With `None`, a subscription that exists keeps its policy. A new one has
        /// [`WhenFull::Reject`] for a queue, and [`WhenFull::Skip`] for an inbox.
        when_full: Option<WhenFull>,
    },
}

/// A change to the cluster's servers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum MembershipChange {
    /// Adds a server to the cluster, unless it is a member. It can then join with an empty data directory.
    AddServer {
        /// The server's name.
        server: Name,
        /// The address at which peers reach the server.
        address: String,
    },
    /// Removes a server and retires its disk. Succeeds if it was already removed.
    RemoveServer {
        /// The server's name.
        server: Name,
        /// Remove it even if the remaining servers might lack a quorum.
        force: bool,
    },
    /// Drains or undrains a server. A drained server still votes, but serves no clients and does not lead.
    SetDrained {
        /// The server's name.
        server: Name,
        /// `true` to drain, `false` to undrain.
        drained: bool,
    },
    /// Sets how many servers vote. The leader then promotes or demotes servers to match.
    SetVoters(VoterCount),
}

/// The result of a successful [`Operation`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Outcome {
    /// The operation has no further result.
    Done,
    /// The queue or the schedule is new.
    Created,
    /// Messages were removed.
    Removed {
        /// Their number.
        messages: u64,
        /// Set if a cancellation or a deletion reached its limit of work. Repeat it under a new request id.
        more: bool,
        /// With `more`, the log index at which an [`Operation::DeleteObjects`] began.
        #[serde(default, with = "v0_3")]
        as_of: Option<u64>,
    },
    /// A step of a redrive is complete.
    Redriven {
        /// Number of messages that were moved.
        moved: u64,
        /// Number of messages that stay, because they have no origin or their destination is missing or full. Leased
        /// messages stay too, and are not counted.
        skipped: u64,
        /// The `from` and `up_to` of the next step, if there is one. It needs a new request id.
        next: Option<(Offset, Offset)>,
    },
    /// The message was released, will be retried, or was dead-lettered.
    Nacked(LeaseStatus),
    /// The cursor was moved.
    Cursor {
        /// The cursor's new epoch.
        epoch: Epoch,
        /// Where reading continues.
        bookmark: Bookmark,
    },
    /// The name is registered.
    Registered {
        /// The registration's id.
        registration: RegistrationId,
    },
    /// The producer is open.
    ProducerOpened {
        /// The producer's id.
        producer: ProducerId,
        /// The sender's registration.
        registration: RegistrationId,
    },
    /// The cluster's elapsed time at some point between the request and its reply.
    Clock(Time),
    /// The token with this id is stored.
    TokenCreated(TokenId),
    /// Jobs no longer wait for their time.
    Readied {
        /// Their number.
        jobs: u64,
    },
    /// The message with this id is stored.
    Sent(MessageId),
    /// The servers compute their digests.
    DigestTaken {
        /// The log index at which they do.
        index: u64,
    },
    /// The cluster knows the release.
    Announced(Announced),
    /// A newer release has kept some or all of a declaration from taking effect.
    Superseded,
    /// A step of a bulk action is complete. It has dealt with the first `changed + skipped` jobs. Repeat it for the others, under a
    /// new request id.
    Changed {
        /// Number of jobs that were changed.
        changed: u32,
        /// Number of jobs that are unknown or in another state, that have failed for their dependencies, or whose queue is full.
        skipped: u32,
    },
    /// The result of an [`Operation::Routing`].
    Routing(RoutingOutcome),
}

/// How a server admits an operation while sends wait under backpressure.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Admission {
    /// It waits for capacity, like a send.
    Waits,
    /// It frees space or changes a quota, so it may use the reserves of pending bytes and of disk space.
    Reserved,
    /// Like [`Self::Reserved`], and it may also overtake the waiting sends of its connection.
    Overtakes,
}

impl Operation {
    /// The command that applies this operation.
    pub fn command(self, request_id: RequestId) -> Command<'static> {
        Command::Operate { request_id, operation: self }
    }

    /// Checks the permissions that the operation needs. `docs/reference/permissions.md` has the same rules as a table.
    ///
    /// # Errors
    /// [`ErrorCode::PermissionDenied`] for the first one that is missing, or [`not_for_clients`].
    pub fn authorize(&self, checker: &mut dyn Authorizer) -> Result<(), ErrorCode> {
        let manage_queue = |queue| Need::On(Action::Manage, Kind::Queue, queue);
        match self {
            Self::CreateQueue { queue, settings } | Self::UpdateQueue { queue, settings } => {
                check_queue_settings(checker, queue, settings)
            }
            Self::AnnounceRelease(announcement) => {
                announcement.queues.first().map_or(Ok(()), |queue| checker.require(Need::Jobs(queue)))
            }
            Self::ChangeRelease { change, .. } => match &**change {
                ReleaseChange::Queue { queue, settings, defaults } => {
                    check_queue_settings(checker, queue, settings.iter().chain(defaults.iter().flatten()))
                }
                ReleaseChange::Schedule { schedule, .. } => {
                    checker.require(on_address(&schedule.to, Action::Send, Action::Publish))
                }
                // The state machine lets only its user and administrators change a release.
                ReleaseChange::Finish { .. } | ReleaseChange::Activate | ReleaseChange::Delete => Ok(()),
            },
            Self::UpdateInboxRetry { client, settings } => {
                checker.require(Need::On(Action::Manage, Kind::Client, client))?;
                settings.iter().try_for_each(|setting| check_retry_setting(checker, (Kind::Client, client), setting))
            }
            Self::CancelJob { queue, .. } => checker.require(Need::Cancel(queue)),
            Self::ChangeJobs(change) if change.action == JobAction::Cancel => {
                checker.require(Need::Cancel(&change.queue))
            }
            Self::DeleteQueue { queue }
            | Self::DeleteMessage { queue, .. }
            | Self::RunNow { queue, .. }
            | Self::PauseJobs { queue, .. }
            | Self::MuteProblem { queue, .. }
            | Self::DisconnectConsumer { queue, .. } => checker.require(manage_queue(queue)),
            Self::ChangeJobs(change) => checker.require(manage_queue(&change.queue)),
            Self::PauseQueue { queue, .. } => checker.require(Need::On(Action::Consume, Kind::Queue, queue)),
            Self::PutSchedule { schedule, .. } => {
                checker.require(on_address(&schedule.to, Action::Send, Action::Publish))
            }
            // The state machine lets only its owner change a schedule, and those who may manage its destination.
            Self::PauseSchedule { .. } | Self::RunSchedule { .. } | Self::DeleteSchedule { .. } => Ok(()),
            Self::Redrive { queue, to, .. } => {
                checker.require(manage_queue(queue))?;
                to.iter().try_for_each(|to| check_move(checker, (Kind::Queue, queue), to))
            }
            Self::Subscribe { subscriber, filter, when_full } => {
                checker.require(on_address(subscriber, Action::Manage, Action::Manage))?;
                check_subscription(checker, filter, *when_full)
            }
            Self::SetSubscription { subscriber, filter, when_full } => {
                checker.require(on_address(subscriber, Action::Manage, Action::Manage))?;
                // The default needs no further permission, because it makes publishers wait only while an owner has that.
                check_subscription(checker, filter, when_full.unwrap_or(WhenFull::Skip))
            }
            Self::Purge(address)
            | Self::Unsubscribe { subscriber: address, .. }
            | Self::CancelScheduled { to: address, .. } => {
                checker.require(on_address(address, Action::Manage, Action::Manage))
            }
            Self::NackInbox { client, .. } => checker.require(Need::On(Action::Consume, Kind::Client, client)),
            Self::CreateTopic { topic }
            | Self::DeleteTopic { topic }
            | Self::SetRetention { topic, .. }
            | Self::DeleteLastValues { filter: topic } => checker.require(Need::On(Action::Manage, Kind::Topic, topic)),
            Self::CommitCursor { cursor, .. } => {
                checker.require(Need::On(Action::Subscribe, Kind::Topic, &cursor.topic))
            }
            Self::MoveCursor { topic, name, .. } | Self::DeleteCursor { topic, name } => {
                checker.require(Need::Cursor { topic, name })
            }
            Self::OpenProducer { name } => checker.require(Need::Sender(name)),
            Self::ReadClock => Ok(()),
            Self::DeleteObjects { .. } => checker.require(Need::Admin),
            // The state machine lets only their owner end these, and no one is kept from freeing what they hold.
            Self::CloseProducer { .. } => Ok(()),
            Self::Deregister { name, .. } if is_reply_name(name) => Ok(()),
            Self::Register { name, .. }
            | Self::Deregister { name, .. }
            | Self::AssignServer { name, .. }
            | Self::EndSession { client: name }
            | Self::SetInbox { client: name, .. } => checker.require(Need::On(Action::Manage, Kind::Client, name)),
            Self::UpdateQuotas(_) | Self::Membership(_) | Self::TakeDigest | Self::Resume => {
                checker.require(Need::ClusterAdmin)
            }
            Self::Access(change) => check_access_change(checker, change),
            Self::Routing { connection, change } => change.authorize(*connection, checker),
            Self::Bridge { name, change } => change.authorize(name, checker),
        }
    }

    /// Checks the arguments, as far as that must happen before the operation enters the log.
    ///
    /// # Errors
    /// What is wrong with them.
    pub fn validate(&self) -> Result<(), ErrorCode> {
        let malformed = |error: crate::BadName| ErrorCode::Malformed(error.to_string());
        self.new_name().map_or(Ok(()), |name| Name::check(name)).map_err(malformed)?;
        match self {
            Self::DeleteLastValues { filter } if !is_filter(filter) || filter.contains('*') => {
                Err(ErrorCode::InvalidSetting("give a topic, or a filter whose only wildcard is its last level".into()))
            }
            Self::Register { name, .. } if is_assigned_name(name) => Err(ErrorCode::InvalidSetting(format!(
                "names that start with {ASSIGNED_PREFIX} are reserved for MQTT clients without an id; choose another name"
            ))),
            Self::Register { name, .. } if is_end_name(name) => Err(ErrorCode::ReservedName),
            Self::Register { server, .. }
            | Self::AssignServer { server, .. }
            | Self::Membership(MembershipChange::AddServer { server, .. }) => {
                NameKind::Server.check(server).map_err(malformed)
            }
            // Reply queues need no permissions, which is safe only for exclusive queues.
            Self::CreateQueue { queue, .. } if is_reply_queue(queue) => Err(RoutingError::ReservedName.into()),
            Self::Routing { change, .. } => change.validate(),
            Self::Bridge { name, change } => change.validate(name),
            Self::CreateQueue { settings, .. } | Self::UpdateQueue { settings, .. } => {
                validate_settings(settings.len())
            }
            Self::UpdateInboxRetry { settings, .. } => validate_settings(settings.len()),
            Self::UpdateQuotas(changes) => validate_settings(changes.len()),
            Self::Access(change) => validate_access_change(change),
            Self::ChangeJobs(change) if change.jobs.len() > limits::QUERY_RESULTS_MAX => {
                Err(ErrorCode::Malformed(format!("one step changes at most {} jobs", limits::QUERY_RESULTS_MAX)))
            }
            Self::ChangeJobs(change) => JobFilter { states: change.states.clone(), ..JobFilter::default() }.check(),
            Self::PauseQueue { duration_ms, .. } if !(1..=limits::PAUSE_MS_MAX).contains(duration_ms) => Err(
                ErrorCode::InvalidSetting(format!("a pause must last between 1 ms and a day, not {duration_ms} ms")),
            ),
            Self::PauseJobs { target, .. } => target.check(),
            Self::MuteProblem { duration_ms, .. } => check_positive("duration_ms", *duration_ms).map(drop),
            Self::PutSchedule { schedule, .. } => schedule.check(),
            Self::AnnounceRelease(announcement) => announcement.check(),
            Self::ChangeRelease { change, .. } => match &**change {
                ReleaseChange::Queue { settings, defaults, .. } => {
                    validate_settings(settings.len() + defaults.as_ref().map_or(0, Vec::len))
                }
                ReleaseChange::Schedule { name, schedule } => {
                    Name::check(name).map_err(malformed).and(schedule.check())
                }
                ReleaseChange::Finish { .. } | ReleaseChange::Activate | ReleaseChange::Delete => Ok(()),
            },
            _ => Ok(()),
        }
    }

    /// The operation to send instead if the cluster or the server is still at the previous release, if there is one.
    pub fn in_previous_release(&self) -> Option<Self> {
        Some(match self.clone() {
            Self::SetSubscription { subscriber, filter, when_full } => {
                Self::Subscribe { subscriber, filter, when_full: when_full.unwrap_or(WhenFull::Skip) }
            }
            // That release deletes all of it without being asked.
            Self::Access(AccessChange::DeleteUser { user, also }) if also != AlsoDeleted::default() => {
                Self::Access(AccessChange::DeleteUser { user, also: AlsoDeleted::default() })
            }
            _ => return None,
        })
    }

    /// The schedule that the operation defines.
    pub fn schedule(&self) -> Option<&Schedule> {
        match self {
            Self::PutSchedule { schedule, .. } => Some(schedule),
            Self::ChangeRelease { change, .. } if let ReleaseChange::Schedule { schedule, .. } = &**change => {
                Some(schedule)
            }
            _ => None,
        }
    }

    /// The name of what the operation may create, unless that is a topic or a server.
    fn new_name(&self) -> Option<&Name> {
        match self {
            Self::CreateQueue { queue: name, .. }
            | Self::Register { name, .. }
            | Self::OpenProducer { name }
            | Self::MoveCursor { name, .. }
            | Self::PutSchedule { name, .. }
            | Self::Access(
                AccessChange::CreateUser { user: name, .. }
                | AccessChange::ImportUser { user: name, .. }
                | AccessChange::CreateRole { role: name, .. }
                | AccessChange::CreateNamespace { namespace: name, .. },
            ) => Some(name),
            _ => None,
        }
    }

    /// How the operation is admitted under backpressure. One that frees space must not wait.
    pub fn admission(&self) -> Admission {
        match self {
            Self::NackInbox { .. }
            | Self::CommitCursor { .. }
            | Self::DeleteCursor { .. }
            | Self::Purge(_)
            | Self::DeleteQueue { .. }
            | Self::DeleteMessage { .. }
            | Self::CancelJob { .. }
            | Self::DisconnectConsumer { .. }
            | Self::CancelScheduled { .. } => Admission::Overtakes,
            Self::CloseProducer { .. }
            | Self::Deregister { .. }
            | Self::DeleteTopic { .. }
            | Self::DeleteObjects { .. }
            | Self::EndSession { .. }
            | Self::DeleteLastValues { .. }
            | Self::DeleteSchedule { .. }
            | Self::PauseSchedule { paused: true, .. }
            | Self::PauseJobs { .. }
            | Self::Unsubscribe { .. }
            | Self::SetRetention { retention: None, .. }
            | Self::UpdateQuotas(_)
            | Self::Access(
                AccessChange::DeleteUser { .. }
                | AccessChange::DeleteRole { .. }
                | AccessChange::DeleteNamespace { .. }
                | AccessChange::RevokeToken { .. }
                | AccessChange::UpdateNamespace { .. }
                | AccessChange::UpdateRole { permissions: ListChange::Remove(_), .. }
                | AccessChange::UpdateUser { roles: None | Some(ListChange::Remove(_)), .. },
            ) => Admission::Reserved,
            Self::UpdateQueue { settings, .. }
                if matches!(settings[..], [QueueSetting::ResultTtlMs(_) | QueueSetting::CancelledTtlMs(_)]) =>
            {
                Admission::Reserved
            }
            Self::ChangeRelease { change, .. } if **change == ReleaseChange::Delete => Admission::Reserved,
            Self::ChangeJobs(change)
                if matches!(change.action, JobAction::Cancel | JobAction::Delete | JobAction::Requeue) =>
            {
                Admission::Overtakes
            }
            Self::Routing { change, .. } => change.admission(),
            Self::Bridge { change, .. } => change.admission(),
            _ => Admission::Waits,
        }
    }

    /// Whether the operation changes which inbox or queue a name refers to, so that no command may overtake it.
    pub fn rebinds_name(&self) -> bool {
        matches!(
            self,
            Self::Register { .. } | Self::Deregister { .. } | Self::EndSession { .. } | Self::CreateQueue { .. }
        ) || matches!(self, Self::Routing { change, .. } if matches!(**change, RoutingChange::DeclareQueue { .. }))
    }

    /// Whether the result is stored in the request table. The exceptions do no harm if they are repeated at any later
    /// time, so they never [expire](Command::expires) either, and a server can propose one without awaiting its result.
    pub fn is_remembered(&self) -> bool {
        match self {
            // Neither a registration's id nor a reply inbox's name is ever reused.
            Self::Deregister { name, registration } => registration.is_none() && !is_reply_name(name),
            Self::OpenProducer { .. }
            | Self::CloseProducer { .. }
            | Self::CommitCursor { .. }
            | Self::ReadClock
            | Self::TakeDigest
            | Self::Resume
            | Self::Access(AccessChange::InstallAdminToken { .. }) => false,
            Self::Bridge { change, .. } => change.is_remembered(),
            Self::Routing { change, .. } => !matches!(
                **change,
                RoutingChange::OpenConnection { .. }
                    | RoutingChange::CloseConnection(_)
                    | RoutingChange::CancelConsumer(_)
                    | RoutingChange::TouchQueue(_)
                    | RoutingChange::AnnounceAcks { .. }
            ),
            _ => true,
        }
    }
}

fn check_queue_settings<'a>(
    checker: &mut dyn Authorizer,
    queue: &str,
    settings: impl IntoIterator<Item = &'a QueueSetting>,
) -> Result<(), ErrorCode> {
    checker.require(Need::On(Action::Manage, Kind::Queue, queue))?;
    // No other kind of setting can name anything.
    let mut retry = settings.into_iter().filter_map(QueueSetting::as_retry);
    retry.try_for_each(|setting| check_retry_setting(checker, (Kind::Queue, queue), setting))
}

fn check_retry_setting(
    checker: &mut dyn Authorizer,
    of: (Kind, &str),
    setting: &RetrySetting,
) -> Result<(), ErrorCode> {
    match setting {
        RetrySetting::DeadLetterQueue(Some(to)) => check_move(checker, of, to),
        RetrySetting::DeadLetterQueue(None)
        | RetrySetting::MaxAttempts(_)
        | RetrySetting::BackoffMs(_)
        | RetrySetting::JitterPercent(_)
        | RetrySetting::MaxBackoffMs(_) => Ok(()),
    }
}

/// Anyone who has the server move messages to the queue `to` must be able to receive and resend them.
fn check_move(checker: &mut dyn Authorizer, (kind, from): (Kind, &str), to: &str) -> Result<(), ErrorCode> {
    checker.require(Need::On(Action::Consume, kind, from))?;
    checker.require(Need::On(Action::Send, Kind::Queue, to))
}

fn check_access_change(checker: &mut dyn Authorizer, change: &AccessChange) -> Result<(), ErrorCode> {
    match change {
        AccessChange::CreateUser { .. }
        | AccessChange::ImportUser { .. }
        | AccessChange::ImportPassword { .. }
        | AccessChange::UpdateUser { .. }
        | AccessChange::DeleteUser { .. }
        | AccessChange::CreateRole { .. }
        | AccessChange::UpdateRole { .. }
        | AccessChange::DeleteRole { .. }
        | AccessChange::HandOver { .. } => checker.require(Need::Admin),
        AccessChange::RevokeToken { token } => checker.require(Need::TokenUser(*token)),
        AccessChange::CreateNamespace { .. }
        | AccessChange::UpdateNamespace { .. }
        | AccessChange::SetTopicCrossing { .. }
        | AccessChange::DeleteNamespace { .. } => checker.require(Need::ClusterAdmin),
        // A hash or a login that a client chose could stand for anyone.
        AccessChange::SetPasswordHash { .. }
        | AccessChange::AddToken { .. }
        | AccessChange::InstallAdminToken { .. } => Err(not_for_clients()),
    }
}

/// Bounds the size of a change, which every server applies and the audit log quotes.
fn validate_access_change(change: &AccessChange) -> Result<(), ErrorCode> {
    fn count<T>(change: &ListChange<T>) -> usize {
        let (ListChange::Replace(items) | ListChange::Add(items) | ListChange::Remove(items)) = change;
        items.len()
    }
    let at_most = |count: usize, kind, limit: usize| {
        if count <= limit { Ok(()) } else { Err(ErrorCode::TooMany { kind, limit: limit as u64 }) }
    };
    let importable = |hash: &str| PasswordHash::check(hash).map_err(|bad| ErrorCode::InvalidSetting(bad.to_string()));
    let roles = |count| at_most(count, AccessKind::Role, limits::ROLES_PER_USER_MAX);
    let permissions = |count| at_most(count, AccessKind::Permission, limits::PERMISSIONS_PER_ROLE_MAX);
    match change {
        AccessChange::CreateUser { roles: names, .. } => roles(names.len()),
        AccessChange::ImportUser { roles: names, hash, .. } => roles(names.len()).and_then(|()| importable(hash)),
        AccessChange::ImportPassword { hash, .. } => importable(hash),
        AccessChange::UpdateUser { roles: change, .. } => roles(change.as_ref().map_or(0, count)),
        AccessChange::CreateRole { permissions: list, .. } => permissions(list.len()),
        AccessChange::UpdateRole { permissions: change, .. } => permissions(count(change)),
        AccessChange::CreateNamespace { quotas, .. } | AccessChange::UpdateNamespace { quotas, .. } => {
            validate_settings(quotas.len())
        }
        AccessChange::AddToken { kind: TokenKind::Api { description, .. }, .. }
            if description.len() > limits::DESCRIPTION_BYTES_MAX || description.contains(char::is_control) =>
        {
            Err(ErrorCode::InvalidSetting(format!(
                "a token's description has at most {} bytes and no control characters",
                limits::DESCRIPTION_BYTES_MAX
            )))
        }
        AccessChange::HandOver { objects, .. } if objects.len() > limits::HANDED_OVER_MAX => {
            Err(ErrorCode::Malformed(format!("one step hands over at most {} objects", limits::HANDED_OVER_MAX)))
        }
        AccessChange::AddToken { .. }
        | AccessChange::HandOver { .. }
        | AccessChange::SetTopicCrossing { .. }
        | AccessChange::DeleteUser { .. }
        | AccessChange::DeleteRole { .. }
        | AccessChange::RevokeToken { .. }
        | AccessChange::DeleteNamespace { .. }
        | AccessChange::SetPasswordHash { .. }
        | AccessChange::InstallAdminToken { .. } => Ok(()),
    }
}

fn validate_settings(count: usize) -> Result<(), ErrorCode> {
    match count {
        0..=SETTINGS_MAX => Ok(()),
        _ => Err(ErrorCode::Malformed(format!("the operation has {count} settings, but the limit is {SETTINGS_MAX}"))),
    }
}
