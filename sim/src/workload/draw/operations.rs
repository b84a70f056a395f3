//! Operations, and the settings that they change.

use restante_model::{Destination, Role};
use restante_proto::bridge::BridgeChange;
use restante_proto::limits::quota::ClusterQuota;
use restante_proto::messaging::retention::Retention;
use restante_proto::messaging::sharing::{Address, InboxSettings, Overflow, WhenFull};
use restante_proto::queue::controls::QueueProblem;
use restante_proto::queue::{Nack, QueueSetting, RetrySetting, build_id};
use restante_proto::request::operation::{MembershipChange, Operation};
use restante_proto::{Epoch, Id, Name, limits};

use super::Draw;
use super::incidents::DEFAULT_TASK;
use crate::history::{BUILDS, DROPPED};
use crate::plan::Feature::{
    self, AccessChanges, Delays, Deletion, Expiry, IdempotencyKeys, Jobs, Namespaces, Ordering, Queries, QueueLimits,
    Queues, Quotas, Retries, Schedules, StaleHandles, Tasks, Topics, Users,
};
use crate::workload::name;

/// The bridge that drawn calls name. Those that exist are in namespaces of their own, so it only shows rejections and denials.
pub(super) const ABSENT_BRIDGE: &str = "up";

fn has_dead_letters(queue: &Destination) -> bool {
    queue.messages.values().any(|stored| stored.history.dead_letter.is_some())
}

impl Draw<'_> {
    pub(super) fn operation(&mut self) -> Operation {
        let queues = self.on_queues();
        let logs = self.on(Feature::Retention);
        let deletion = self.on(Deletion);
        let client = self.client();
        let queue = self.with_backlog(Role::Queue);
        let cursor = self.cursor();
        let inbox = self.find(Role::Client, &client);
        let backlog = self.find(Role::Queue, &queue);
        let dead_letters = self.name_where(Role::Queue, has_dead_letters);
        let redrives = if self.all(Role::Queue).any(has_dead_letters) { 20 } else { 1 };
        let is_paused = |queue: &Destination| queue.queue.settings.paused;
        let updates = if self.all(Role::Queue).any(is_paused) { 24 } else { 8 };
        let updated = self.name_where(Role::Queue, is_paused);
        let (subscriber, filter) = self.subscription();
        let (delayed_to, delayed) = self.scheduled();
        let (user, resource, key) = self.object();
        let (job_queue, job) = self.job();
        let jobs = queues * self.on(Jobs);
        let schedule = self.schedule_name();
        let new_schedule = self.new_schedule_name();
        let schedules = self.on(Schedules);
        let access = 24 * self.on(AccessChanges) + 4 * self.on(Namespaces) + 2 * self.on(Quotas);
        if let Some(change) = self.rate_for_schedules().filter(|_| self.uses(Quotas, 0.1)) {
            return Operation::Access(change);
        }
        let incidents = self.on_incidents();
        variant!(self, Operation {
            self.on(Queues) * (4 + self.demand(Role::Queue)) => CreateQueue {
                queue: self.new_name(Role::Queue),
                settings: self.queue_settings(),
            },
            queues * updates => UpdateQueue { settings: self.queue_changes(&updated), queue: updated },
            2 * queues * deletion => DeleteQueue { queue },
            4 * deletion => Purge(self.address()),
            4 * queues * deletion => DeleteMessage {
                queue,
                id: self.maybe(0.6, |it| it.id(backlog)),
                offset: self.offset(backlog),
            },
            queues * redrives => Redrive {
                to: self.maybe(0.4, Self::queue),
                from: self.page_start(self.find(Role::Queue, &dead_letters)),
                up_to: self.maybe(0.3, |it| it.offset(it.find(Role::Queue, &dead_letters))),
                queue: dead_letters,
            },
            10 * jobs => CancelJob { queue: job_queue, job },
            10 * jobs => RunNow { queue: job_queue, job: self.maybe(0.7, |_| job) },
            24 * (queues * self.on(Tasks) + incidents) => ChangeJobs(self.job_change()),
            incidents * (3 + 8 * (self.on(Tasks) | self.on(Feature::MessageGroups))) => PauseJobs {
                target: self.pause_target(&queue),
                paused: self.is_pause(&queue),
                queue,
            },
            3 * incidents => MuteProblem {
                queue,
                problem: self.maybe(0.7, |it| it.pick(&QueueProblem::ALL)),
                muted: self.chance(0.7),
                duration_ms: self.maybe(0.5, Self::millis),
            },
            6 * incidents => DisconnectConsumer { consumer: self.consumer_of(&queue), queue },
            5 * queues * self.on(Tasks) => PauseQueue { queue, duration_ms: self.pause_ms() },
            12 * schedules => PutSchedule { schedule: self.schedule(&new_schedule), name: new_schedule },
            7 * schedules => PauseSchedule { name: schedule, paused: self.chance(0.4) },
            5 * schedules => RunSchedule { name: schedule },
            3 * schedules => DeleteSchedule { name: schedule },
            10 * self.on(Feature::Releases) => AnnounceRelease(self.announcement()),
            30 * self.on(Feature::Releases) => ChangeRelease { release: self.release(), change: self.release_change() },
            12 * self.on(Topics) => SetSubscription {
                subscriber: self.subscriber(),
                filter: self.filter(),
                when_full: self.stated_when_full(),
            },
            3 * self.on(Topics) => Subscribe {
                subscriber: self.subscriber(),
                filter: self.filter(),
                when_full: self.when_full(),
            },
            4 * self.on(Topics) => Unsubscribe { subscriber, filter },
            5 * self.on(Retries) => UpdateInboxRetry { client, settings: self.several(1..=3, Self::retry_setting) },
            2 * self.on(Retries) * self.on(StaleHandles) => NackInbox {
                client,
                registration: self.id(inbox),
                epoch: inbox.map_or(Epoch(1), |it| it.inbox.epoch),
                offset: self.offset(inbox),
                nack: self.nack(),
            },
            logs * if self.all(Role::Topic).next().is_some() { 6 } else { 24 } => SetRetention {
                topic: self.log_name(),
                retention: (!self.uses(Deletion, 0.2)).then(|| self.retention()),
            },
            7 * logs => MoveCursor { to: self.start(&cursor.topic), topic: cursor.topic, name: cursor.name },
            2 * logs * self.on(StaleHandles) => CommitCursor {
                up_to: self.offset(self.find(Role::Topic, &cursor.topic)),
                cursor,
                close: self.chance(0.2),
            },
            6 * logs * deletion => DeleteCursor { topic: cursor.topic, name: cursor.name },
            5 * self.on(Delays) => CancelScheduled { to: delayed_to, id: self.maybe(0.6, |_| delayed) },
            4 * self.on(Quotas) => UpdateQuotas(self.several(1..=2, Self::cluster_quota)),
            access => Access(self.access_change()),
            self.demand(Role::Client) => Register { name: self.new_name(Role::Client), server: self.server() },
            3 * deletion => Deregister { name: client, registration: self.maybe(0.5, |it| it.id(inbox)) },
            2 => AssignServer { name: client, server: self.server(), instead_of: self.maybe(0.5, Self::server) },
            4 => SetInbox { client, settings: self.inbox_settings() },
            1 => OpenProducer { name: self.sender() },
            2 * self.on(StaleHandles) => CloseProducer {
                // The producer of a session is known only to its server.
                producer: self.any(self.model.producers.keys_where(|it| it.request_id.is_some())).unwrap_or(Id(1)),
            },
            2 * self.on(Topics) => CreateTopic { topic: self.topic() },
            2 * self.on_topics() * deletion => DeleteTopic { topic: self.log_name() },
            8 * deletion => DeleteObjects { user, resource, key: self.maybe(0.6, |_| key), as_of: None },
            3 * deletion * self.on(crate::plan::Feature::LastValues) => EndSession {
                client: self.name_where(Role::Client, |it| it.inbox.consumer.is_some()),
            },
            2 * deletion * self.on(crate::plan::Feature::LastValues) => DeleteLastValues { filter: self.filter() },
            self.on(Queries) => ReadClock,
            3 * self.on(Queries) => TakeDigest,
            3 * self.on(Queries) => Resume,
            3 * self.on(Feature::Bridges) => Bridge { name: name(ABSENT_BRIDGE), change: BridgeChange::SetPaused(true).into() },
            30 * self.on(Feature::Amqp) => Routing { connection: None, change: self.routing_change(None).into() },
            self.on(Users) => Membership(self.membership_change()),
        })
    }

    /// A change that tests the gate and is rejected behind it. Real changes are faults of the plan.
    fn membership_change(&mut self) -> MembershipChange {
        let server = name("nowhere");
        variant!(self, MembershipChange {
            0 => AddServer { server, address: String::new() },
            1 => RemoveServer { server, force: self.chance(0.5) },
            1 => SetDrained { server, drained: self.chance(0.5) },
            0 => SetVoters(self.plan.voters),
        })
    }

    /// Mostly the subscriber and the filter of an existing subscription.
    pub(super) fn subscription(&mut self) -> (Address, Name) {
        let subscribers = self.all(Role::Client).chain(self.all(Role::Queue));
        let all = subscribers.flat_map(|it| it.subscriptions.keys().map(|key| (it.place().address, key.0.clone())));
        self.any(all).filter(|_| self.chance(0.8)).unwrap_or_else(|| (self.subscriber(), self.filter()))
    }

    /// Mostly the destination and the id of a delayed message.
    pub(super) fn scheduled(&mut self) -> (Address, Id) {
        let Some(delayed) = self.any(self.model.scheduled.values()) else { return (self.address(), Id(1)) };
        let to = if self.chance(0.85) { delayed.to.clone() } else { self.address() };
        (to, delayed.stored.message.id)
    }

    /// Most subscriptions state no policy.
    pub(in crate::workload) fn stated_when_full(&mut self) -> Option<WhenFull> {
        self.maybe(0.4, Self::when_full)
    }

    fn when_full(&mut self) -> WhenFull {
        variant!(self, WhenFull { 1 => Reject, 2 => Skip, })
    }

    fn overflow(&mut self) -> Overflow {
        variant!(self, Overflow { 1 => Reject, self.on(Quotas) => DropOldest, })
    }

    fn message_limit(&mut self) -> u64 {
        self.usually(&[1, 2, 3, 5, 10, 30], &[0])
    }

    fn group_limit(&mut self) -> u64 {
        self.usually(&[1, 1, 2, 3], &[0])
    }

    /// A limit that a few messages reach.
    pub(super) fn byte_limit(&mut self) -> u64 {
        self.message_limit() * (self.plan.payload.end() + limits::MESSAGE_OVERHEAD_BYTES)
    }

    /// A limit for a namespace, or else for the cluster, at which that or a share of it is full after a few messages.
    pub(super) fn storage_limit(&mut self, namespace: Option<&Name>) -> u64 {
        let limited = self.model.namespaces.keys_where(|it| namespace.is_none_or(|name| it.name == *name));
        let stored: u64 = limited.into_iter().map(|id| self.model.stored_bytes(id)).sum();
        stored * self.pick(&[2, 3, 3, 4, 5]) / 3 + self.byte_limit()
    }

    /// The duration of a lease. A prompt consumer can mostly ack within it.
    pub(super) fn lease_ms(&mut self) -> u64 {
        let usual = self.millis() + 10 * (self.plan.latency.end().0 + self.plan.tick.0);
        self.usually(&[usual], &[0, limits::LEASE_MS_MAX, limits::LEASE_MS_MAX + 1])
    }

    /// The settings of a new queue. With the defaults, no lease would expire and no attempts run out within a run.
    pub(in crate::workload) fn queue_settings(&mut self) -> Vec<QueueSetting> {
        let mut settings = self.several(0..=2, Self::queue_setting);
        settings.extend(self.maybe(0.6, |it| QueueSetting::LeaseMs(it.lease_ms())));
        settings.extend(self.option(Jobs, 0.7, |it| QueueSetting::ResultTtlMs(Some(it.millis()))));
        settings.extend(self.option(QueueLimits, 0.4, |it| QueueSetting::RateLimit(Some(it.rate_limit()))));
        settings.extend(self.option(QueueLimits, 0.4, |it| QueueSetting::ConcurrencyLimit(Some(it.message_limit()))));
        if self.plan.has(Feature::MessageGroups) {
            settings.extend(self.option(Tasks, 0.5, |it| QueueSetting::GroupConcurrencyLimit(Some(it.group_limit()))));
        }
        if self.plan.mix.incidents > 0 {
            settings.extend(self.maybe(0.3, |it| QueueSetting::JobTimeoutMs(Some(it.job_timeout_ms()))));
            settings.extend(self.maybe(0.4, |it| QueueSetting::CancelledTtlMs(Some(it.millis()))));
        }
        settings.extend(self.short_retries().into_iter().map(QueueSetting::Retry));
        settings
    }

    pub(in crate::workload) fn short_retries(&mut self) -> Vec<RetrySetting> {
        let attempts = self.option(Retries, 0.7, |it| RetrySetting::MaxAttempts(Some(it.pick(&[1, 2, 3]))));
        attempts.into_iter().chain(self.maybe(0.7, |it| RetrySetting::BackoffMs(it.between(0..=300)))).collect()
    }

    fn queue_changes(&mut self, queue: &str) -> Vec<QueueSetting> {
        match self.find(Role::Queue, queue).is_some_and(|it| it.queue.settings.paused) && self.chance(0.8) {
            true => vec![QueueSetting::Paused(false)],
            false => self.several(1..=3, Self::queue_setting),
        }
    }

    fn queue_setting(&mut self) -> QueueSetting {
        variant!(self, QueueSetting {
            2 => LeaseMs(self.lease_ms()),
            3 => GraceMs(self.millis()),
            8 * self.on(Retries) => Retry(self.retry_setting()),
            3 * self.on(Expiry) => TtlMs(self.maybe(0.8, Self::millis)),
            4 * self.on(Quotas) => MaxMessages(self.maybe(0.8, Self::message_limit)),
            2 * self.on(Quotas) => MaxBytes(self.maybe(0.8, Self::byte_limit)),
            3 * self.on(Quotas) => Overflow(self.overflow()),
            1 => Paused(self.chance(0.7)),
            4 * self.on(QueueLimits) => RateLimit(self.maybe(0.7, Self::rate_limit)),
            4 * self.on(QueueLimits) => ConcurrencyLimit(self.maybe(0.7, Self::message_limit)),
            3 * self.on(Jobs) => ResultTtlMs(self.maybe(0.8, Self::millis)),
            2 * self.on(Jobs) => MaxResultBytes(self.maybe(0.7, Self::byte_limit)),
            3 * u32::from(self.plan.mix.deploys > 0) => DeclineTimeoutMs(self.maybe(0.8, Self::millis)),
            4 * self.on(Tasks) => GroupConcurrencyLimit(self.maybe(0.7, Self::group_limit)),
            2 * self.on(Tasks) => PrivateJobs(self.chance(0.4)),
            2 * self.on(Tasks) => DefaultTask(self.maybe(0.7, |_| name(DEFAULT_TASK))),
            2 * self.on(Tasks) => UniquePerUser(self.chance(0.5)),
            2 * self.on(Tasks) => DropOldestResults(self.chance(0.7)),
            4 * self.on_incidents() => JobTimeoutMs(self.maybe(0.7, Self::job_timeout_ms)),
            3 * self.on_incidents() => CancelledTtlMs(self.maybe(0.8, Self::millis)),
        })
    }

    fn retry_setting(&mut self) -> RetrySetting {
        variant!(self, RetrySetting {
            2 => MaxAttempts(self.maybe(0.8, |it| it.usually(&[1, 2, 3], &[0, u32::MAX]))),
            1 => BackoffMs(self.millis()),
            1 => MaxBackoffMs(self.millis()),
            1 => JitterPercent(self.usually(&[0, 50, 100], &[101])),
            3 * self.on_queues() => DeadLetterQueue(self.maybe(0.8, Self::queue)),
        })
    }

    pub(super) fn nack(&mut self) -> Nack {
        // The long texts are truncated within a character.
        let [long, longest] =
            [limits::SHORT_ERROR_BYTES + 100, limits::ERROR_BYTES_MAX].map(|it| format!("x{}", "é".repeat(it / 2)));
        let text = self.usually(&["failed", "no \"disk\" & no luck", DROPPED, &long], &[&longest]).to_owned();
        let deploys = u32::from(self.plan.mix.deploys > 0);
        variant!(self, Nack {
            2 => Release,
            5 => Retry { delay_ms: self.maybe(0.4, Self::millis), error: self.maybe(0.8, |_| text) },
            2 => DeadLetter { reason: text },
            2 => Postpone { delay_ms: self.millis() },
            3 * deploys => RetryUpTo {
                max_attempts: self.pick(&[1, 2, 3, 100]),
                delay_ms: self.maybe(0.4, Self::millis),
                error: self.maybe(0.8, |_| text),
            },
            4 * deploys => Decline { build: self.maybe(0.8, |it| build_id(it.pick(&BUILDS))), reason: text },
        })
    }

    pub(in crate::workload) fn retention(&mut self) -> Retention {
        Retention {
            max_age_ms: self.option(Expiry, 0.4, Self::millis),
            max_messages: self.maybe(0.4, Self::message_limit),
            max_bytes: self.option(Quotas, 0.3, Self::byte_limit),
            last_per_key: self.uses(Ordering, 0.4),
        }
    }

    pub(in crate::workload) fn inbox_settings(&mut self) -> InboxSettings {
        let most = limits::RETAINED_MESSAGES_MAX;
        InboxSettings {
            overflow: self.overflow(),
            retain_messages: self.usually(&[0, 1, 3, 50], &[most, most + 1]),
            retain_ms: self.option(Expiry, 0.5, Self::millis).unwrap_or(0),
            max_bytes: self.option(Quotas, 0.6, Self::byte_limit),
        }
    }

    fn cluster_quota(&mut self) -> ClusterQuota {
        let clients = self.model.destinations.values().filter(|it| it.role == Role::Client).count() as u64;
        variant!(self, ClusterQuota {
            1 => InboxBytes(4 * self.byte_limit()),
            2 => InboxMessages(self.maybe(0.7, Self::message_limit)),
            1 => Clients(clients + self.pick(&[0, 0, 1, 100])),
            1 => ProducersPerClient(self.usually(&[2, 4, 100], &[0, 1])),
            1 => ProducerMaxInFlight(self.usually(&[2, 4, 64], &[0, limits::PRODUCER_IN_FLIGHT_MAX + 1])),
            // A producer must outlast the time between its opening and its first send.
            1 => ProducerIdleMs(self.millis() + self.plan.round_trip().as_millis() as u64),
            3 => StorageBytes(self.maybe(0.7, |it| it.storage_limit(None))),
            self.on(crate::plan::Feature::LastValues) => OfflineSessionBytes(self.maybe(0.8, Self::byte_limit).unwrap_or(u64::MAX)),
            self.on(crate::plan::Feature::LastValues) => OfflineBytes(2 * self.byte_limit()),
            self.on(crate::plan::Feature::LastValues) => OfflineWhenFull(self.when_full()),
            self.on(crate::plan::Feature::LastValues) => OfflineQos0(self.chance(0.7)),
            2 * self.on(IdempotencyKeys) => IdempotencyWindowMs(self.millis()),
        })
    }
}
