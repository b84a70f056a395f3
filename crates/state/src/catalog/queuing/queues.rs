//! Creates queues, checks their settings and looks up their leases.

use std::io;

use restante_proto::limits::usage::Resource;
use restante_proto::limits::{DESTINATION_COST_BYTES, IN_FLIGHT_MAX, PREFETCH_MAX, QUEUES_MAX};
use restante_proto::monitoring::explanation::Cause;
use restante_proto::queue::{
    LeaseStatus, QueueSetting, QueueSettings, RetryPolicy, RetrySetting, default_dead_letter_queue,
};
use restante_proto::request::operation::Outcome;
use restante_proto::request::query::QueueLimit;
use restante_proto::{ConsumerId, Epoch, ErrorCode, Id, Name, NamespaceId, Tag};

use super::consumers::{Life, QueueConsumer, Taken};
use crate::catalog::attachment::disconnect;
use crate::catalog::destination::{DeclinedLane, Destination, Queue, Regrouping, Role};
use crate::catalog::objects::Catalog;
use crate::entry::actor::Principal;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::index::store::inconsistent;

/// Length of the longest chain of dead-letter queues that is searched for a cycle.
const DEAD_LETTER_CHAIN_MAX: usize = 64;

pub(crate) fn not_a_queue() -> io::Error {
    inconsistent("a queue has no settings")
}

impl Catalog {
    /// The duration of a consumer's new leases, or 0 if it has ended.
    pub(crate) fn lease_ms(&self, consumer: &QueueConsumer) -> u64 {
        let queue = self.owner_of(consumer.queue).and_then(|key| self.destinations.get(key).queue());
        queue.filter(|_| !consumer.has_ended()).map_or(0, |queue| consumer.lease_ms.unwrap_or(queue.settings.lease_ms))
    }

    /// The job timeout that applies to a consumer, in milliseconds.
    ///
    /// None applies to AMQP. Its consumers cannot be told to stop a job, and do not say whether a message runs, waits in their buffer
    /// or is held for a countdown. A timeout would only make them run jobs twice.
    pub(crate) fn job_timeout_ms(&self, consumer: &QueueConsumer) -> Option<u64> {
        let key = self.owner_of(consumer.queue).filter(|_| consumer.bound.is_none())?;
        self.destinations.get(key).queue()?.settings.job_timeout_ms
    }

    /// Ends a consumer's link, and says how the consumer goes on.
    pub(crate) fn unlink(&self, taken: &mut Taken, life: Life, emit: EffectSink<'_>) {
        disconnect(&mut taken.consumer.attachment, self.id_base.apply(taken.id), Epoch(0), emit);
        taken.consumer.life = life;
    }

    /// The pause or the unfinished work that keeps a queue from leasing, if there is one.
    pub(crate) fn halt_of(&self, destination: &Destination, queue: &Queue) -> Option<Cause> {
        let is_regrouping = matches!(queue.jobs.regrouping, Some(Regrouping::Block(..)));
        if self.paused_at.is_some() {
            Some(Cause::ClusterPaused)
        } else if queue.settings.paused || queue.jobs.paused_until > self.time {
            Some(Cause::QueuePaused)
        } else {
            let is_returning = self.consumers.has_returning(destination.log_id());
            (destination.details().purge.is_some() || is_regrouping || is_returning).then_some(Cause::Updating)
        }
    }

    /// Number of messages that a queue may lease now.
    pub(crate) fn leasable(&self, key: u32) -> io::Result<u64> {
        let destination = self.destinations.get(key);
        let queue = self.queue(key)?;
        if self.halt_of(destination, queue).is_some() {
            return Ok(0);
        }
        Ok(destination.ready().min(self.allowance(queue).0))
    }

    /// Number of a queue's ready messages that any consumer may be given: neither suspects nor declined ones.
    pub(crate) fn ordinary(&self, key: u32) -> io::Result<u64> {
        let queue = self.queue(key)?;
        Ok(self.destinations.get(key).ready().saturating_sub(queue.suspects).saturating_sub(queue.declined_count()))
    }

    /// Whether the destination at `key` is a queue that never starts a job twice.
    pub(crate) fn starts_once(&self, key: u32) -> bool {
        let queue = self.destinations.get(key).queue();
        self.rules().isolates_by_halving() && queue.is_some_and(|queue| queue.settings.retry.max_attempts == Some(1))
    }

    /// The lanes of a queue that all of its connected consumers have declined. Without consumers there is none, because
    /// every other job waits then too.
    pub(crate) fn declined_by_all<'a>(&'a self, of: &'a Destination) -> impl Iterator<Item = &'a DeclinedLane> {
        of.queue().into_iter().flat_map(|queue| &queue.declined).filter(move |lane| {
            let mut connected = self.consumers.connected(of.log_id()).peekable();
            connected.peek().is_some() && !connected.any(|(id, consumer)| consumer.may_take(id, &lane.builds))
        })
    }

    /// Whether the results of a queue have reached their limit.
    pub(crate) fn has_full_results(&self, queue: &Queue) -> bool {
        queue.results.bytes >= self.result_limit(queue)
    }

    /// Whether a queue's results have reached their limit, and it does not make room by itself.
    pub(crate) fn is_stopped_by_results(&self, queue: &Queue) -> bool {
        self.has_full_results(queue) && !queue.settings.drop_oldest_results
    }

    /// The limit on a queue's results, and separately on their details, in bytes.
    pub(crate) fn result_limit(&self, queue: &Queue) -> u64 {
        queue.settings.max_result_bytes.unwrap_or(self.quotas.inbox_bytes).max(1)
    }

    /// The settings that a new queue starts with.
    pub(crate) fn initial_settings(&self) -> QueueSettings {
        QueueSettings { private_jobs: self.rules().describes_jobs(), ..QueueSettings::default() }
    }

    /// How many more leases a queue's limits allow now, and which of them allows the fewest.
    pub(crate) fn allowance(&self, queue: &Queue) -> (u64, QueueLimit) {
        let QueueSettings { rate_limit, concurrency_limit, .. } = queue.settings;
        if self.has_full_results(queue) {
            return (0, QueueLimit::Results);
        }
        let in_flight_max = if self.rules().allows_many_leases() { IN_FLIGHT_MAX } else { PREFETCH_MAX.into() };
        let slots = concurrency_limit.unwrap_or(u64::MAX).min(in_flight_max).saturating_sub(queue.in_flight);
        match rate_limit.map(|limit| queue.bucket.tokens(limit, self.time)) {
            Some(tokens) if tokens < slots => (tokens, QueueLimit::Rate),
            _ => (slots, QueueLimit::Concurrency),
        }
    }

    /// The limit that keeps a queue from leasing its ready messages.
    pub(crate) fn limited_by(&self, destination: &Destination) -> Option<QueueLimit> {
        let (allowed, limit) = self.allowance(destination.queue()?);
        (allowed == 0 && destination.ready() > 0).then_some(limit)
    }

    /// See [`crate::StateMachine::lease_status`].
    pub(crate) fn lease_status(&self, principal: Principal, consumer: ConsumerId, tag: Tag) -> LeaseStatus {
        let id = self.id_base.strip(consumer);
        match self.consumers.get(id).filter(|consumer| consumer.principal == principal) {
            Some(consumer) => consumer.status(tag.0).0,
            None if id.index() > self.applied => LeaseStatus::NotGranted,
            None => LeaseStatus::Forgotten,
        }
    }

    /// Creates a queue whose name is free. `changes` has each setting at most once.
    pub(crate) fn create_queue(
        &mut self,
        context: CommandContext<'_>,
        name: Name,
        changes: Vec<QueueSetting>,
    ) -> Result<Outcome, RequestError> {
        let namespace = context.namespace();
        if name.ends_with(".inbox") {
            let reason = "a queue's name must not end in .inbox, or it would share its dead-letter queue with a client";
            return Err(ErrorCode::InvalidSetting(reason.into()).into());
        }
        let settings = self.changed_settings(namespace, &name, self.initial_settings(), changes.clone())?;
        if self.destinations.count(Role::Queue) >= QUEUES_MAX {
            return Err(ErrorCode::TooManyQueues { limit: QUEUES_MAX }.into());
        }
        self.check_new(context.acting, Resource::Queues, DESTINATION_COST_BYTES)?;
        let key = self.add_queue(context.id, context.account(), name, settings);
        self.record_route(key, context.acting, changes.iter().filter_map(QueueSetting::as_retry));
        self.queue_mut(key)?.declared = changes;
        Ok(Outcome::Created)
    }

    pub(crate) fn add_queue(
        &mut self,
        id: Id,
        account: (NamespaceId, Principal),
        name: Name,
        settings: QueueSettings,
    ) -> u32 {
        let key = self.add_destination(id, Role::Queue, account, name);
        let queue = Box::new(Queue { settings, ..Queue::default() });
        self.destinations.change_policy(key, |details| details.queue = Some(queue));
        if self.access.namespaces.get(&account.0).is_some_and(|it| !it.record.policies.all().is_empty()) {
            self.created_queues.push(self.destinations.get(key).log_id());
        }
        key
    }

    /// Applies and checks changes to the settings of the queue `name`.
    pub(crate) fn changed_settings(
        &self,
        namespace: NamespaceId,
        name: &Name,
        mut settings: QueueSettings,
        changes: Vec<QueueSetting>,
    ) -> Result<QueueSettings, ErrorCode> {
        for change in changes {
            if let QueueSetting::Retry(change) = &change
                && *change != RetrySetting::DeadLetterQueue(Some(name.clone()))
            {
                self.check_retry_setting(namespace, change)?;
            }
            settings.set(change)?;
        }
        // A default dead-letter queue may be missing now, but will be created, so the chain continues through it.
        let mut queue = name.clone();
        let mut policy = &settings.retry;
        for _ in 0..DEAD_LETTER_CHAIN_MAX {
            let next = policy.dead_letter_queue.clone().unwrap_or_else(|| default_dead_letter_queue(&queue, false));
            if next == *name {
                return Err(ErrorCode::DeadLetterCycle { through: queue });
            }
            let existing =
                self.destinations.queue_key(namespace, &next).map(|key| self.destinations.get(key).retry_policy());
            queue = next;
            policy = existing.unwrap_or(const { &RetryPolicy::UNLIMITED });
        }
        Ok(settings)
    }

    fn check_retry_setting(&self, namespace: NamespaceId, setting: &RetrySetting) -> Result<(), ErrorCode> {
        match setting {
            RetrySetting::DeadLetterQueue(Some(queue)) if self.destinations.queue_key(namespace, queue).is_none() => {
                Err(ErrorCode::NoSuchDeadLetterQueue { queue: queue.clone() })
            }
            _ => Ok(()),
        }
    }

    pub(crate) fn queue(&self, key: u32) -> io::Result<&Queue> {
        self.destinations.get(key).queue().ok_or_else(not_a_queue)
    }

    pub(crate) fn queue_mut(&mut self, key: u32) -> io::Result<&mut Queue> {
        self.destination_mut(key).details_mut().queue.as_deref_mut().ok_or_else(not_a_queue)
    }

    pub(crate) fn update_inbox_retry(
        &mut self,
        context: CommandContext<'_>,
        client: &str,
        changes: Vec<RetrySetting>,
    ) -> Result<Outcome, ErrorCode> {
        let namespace = context.namespace();
        let key = self.destinations.client_key_of(namespace, client).ok_or(ErrorCode::NotRegistered)?;
        self.check_session_inbox(context.acting, key)?;
        let mut policy = self.destinations.get(key).retry_policy().clone();
        for change in &changes {
            self.check_retry_setting(namespace, change)?;
            policy.set(change.clone())?;
        }
        self.record_route(key, context.acting, &changes);
        self.touch_destination(key);
        self.destinations.change_policy(key, |details| details.retry = policy);
        Ok(Outcome::Done)
    }
}
