//! Sends with several recipients or with options: finds their route, stores them once and appends the copies.

use std::io;

use restante_proto::job::headers::shares_idempotency_key;
use restante_proto::limits::{FANOUT_ENTRY_MAX, FANOUT_MAX, LAST_VALUES_MAX, SCHEDULED_MAX};
use restante_proto::messaging::session::is_at_most_once;
use restante_proto::messaging::sharing::{DeliveryOutcome, LastValue, SendOptions, Target, Unreached};
use restante_proto::messaging::topic::excess_bytes;
use restante_proto::{Name, ProducerId, SendOutcome, SendRejection, Sequence};
use rustc_hash::FxHashMap;

use crate::catalog::destination::Role;
use crate::catalog::router::{self, Found, Load, Route, Routed};
use crate::entry::context::{CommandContext, EffectSink};
use crate::entry::work::WorkBudget;
use crate::index::annotations::{Labels, labels_of};
use crate::index::deadline::Deadline;
use crate::index::delays::{Delayed, DelayedTo};
use crate::index::held_copies::HeldRoute;
use crate::index::log::Span;
use crate::index::runs::{DueReceipt, Extra, Run, Sizes, Tracked};
use crate::index::summaries::JobOrigin;
use crate::index::survivors::Survivors;
use crate::logs::Logs;
use crate::logs::append::Arrival;

/// A run that has passed deduplication. A message with a timer or a delivery receipt is a run of its own.
#[derive(Clone)]
pub(crate) struct Outgoing<'a> {
    /// Its `id` is that of the first message.
    pub context: CommandContext<'a>,
    pub producer: ProducerId,
    pub sequence: Sequence,
    /// The sender's key.
    pub sender: u32,
    pub digest: u64,
    pub to: Target<'a>,
    pub options: SendOptions,
    pub sizes: &'a [u32],
    pub contents: &'a [u8],
    /// The topic that a send to an exchange also reaches.
    pub crossed_to: Option<&'a str>,
}

/// How the rest of an ack-and-send changes the destinations that one of its results is routed to.
#[derive(Default)]
pub(crate) struct Claims {
    /// The slots and bytes that the earlier results take.
    taken: FxHashMap<u32, (u64, u64)>,
    /// The destination and the content size of the acked message.
    acked: Option<(u32, u64)>,
}

impl Claims {
    pub fn replacing(acked: Option<(u32, u64)>) -> Self {
        Self { acked, ..Self::default() }
    }

    pub fn add(&mut self, route: &Route, bytes: u64) {
        for key in route.entered() {
            let claim = self.taken.entry(*key).or_default();
            *claim = (claim.0 + 1, claim.1 + bytes);
        }
    }
}

/// Why a send was not stored.
#[derive(Debug, thiserror::Error)]
pub(crate) enum NotSent {
    /// Permanent: the rejection consumes the sequence.
    #[error(transparent)]
    Rejected(#[from] SendRejection),
    /// Temporary: the client must retry.
    #[error("the entry's fan-out budget is used up")]
    Busy,
    #[error(transparent)]
    Read(#[from] io::Error),
}

/// Finds the route of a run's smallest message, because a subscriber that is too full for that is too full for all. Changes
/// nothing but the entry's budget.
pub(super) fn route(logs: &mut Logs<'_>, send: &Outgoing<'_>, claims: &Claims) -> Result<Route, NotSent> {
    let namespace = send.context.namespace();
    let smallest = send.smallest_load();
    if send.options.receipt && logs.catalog.lacks_capacity(send.sender, 0, 0) {
        return Err(SendRejection::NoCapacityForReceipt.into());
    }
    if let (Target::Topic(topic), Some(LastValue::Set)) = (&send.to, send.options.last_value)
        && !logs.catalog.last_values.has_capacity_for(namespace, topic)
    {
        return Err(SendRejection::TooManyLastValues { limit: LAST_VALUES_MAX }.into());
    }
    let load = |key: u32| {
        let (slots, claimed) = claims.taken.get(&key).copied().unwrap_or_default();
        let slots = slots + send.receipt_slots(key);
        let replaces = slots == 0 && claims.acked.is_some_and(|(of, freed)| of == key && smallest.bytes <= freed);
        Load { extra: (slots, claimed), replaces, ..smallest }
    };
    let is_full = |logs: &Logs<'_>, key: u32| load(key).overfills(logs.catalog, key);
    let one = |found: Option<u32>, missing, full| match found {
        None => Err(missing),
        Some(key) if is_full(logs, key) => Err(full),
        Some(key) => Ok(Route { recipients: vec![key], ..Route::default() }),
    };
    let mut route = match &send.to {
        Target::Client(name) => one(
            logs.catalog.destinations.recipient_key(namespace, name),
            SendRejection::NoSuchClient,
            SendRejection::InboxFull,
        )?,
        Target::Queue(name) => {
            one(logs.catalog.usable_queue(namespace, name), SendRejection::NoSuchQueue, SendRejection::QueueFull)?
        }
        Target::Clients(names) => {
            let mut route = Route::default();
            let mut unreached = Unreached::default();
            logs.work.sending += names.len() as u64;
            for (index, name) in names.iter().enumerate() {
                match logs.catalog.destinations.recipient_key(namespace, name) {
                    None => unreached.unknown |= 1 << index,
                    Some(key) if is_full(logs, key) => unreached.full |= 1 << index,
                    Some(key) => route.recipients.push(key),
                }
            }
            if !unreached.is_empty() {
                return Err(SendRejection::Recipients(unreached).into());
            }
            route.recipients.sort_unstable_by_key(|key| logs.catalog.destinations.get(*key).id);
            route.recipients.dedup();
            route
        }
        // Resolving recipients is budgeted separately, because it costs work even if nothing matches.
        Target::Topic(_) | Target::Broadcast if !logs.budget.is_shared() && logs.work.lookups >= FANOUT_ENTRY_MAX => {
            return Err(NotSent::Busy);
        }
        Target::Topic(_) | Target::Broadcast => {
            let found = router::for_topic(logs.catalog, send.topic(), send.routed());
            logs.work.lookups += if logs.budget.is_shared() { 0 } else { found.lookups };
            logs.work.sending += found.units;
            let Found { targets, logs: retaining, .. } = &found;
            if targets.len() > FANOUT_MAX || found.is_incomplete {
                return Err(too_many(targets.len() as u32));
            }
            if send.options.mandatory && targets.is_empty() && retaining.is_empty() {
                return Err(SendRejection::NoSubscribers.into());
            }
            found.plan(logs.catalog, load).ok_or_else(|| {
                // A bridge waits for a full subscriber, so it must learn that waiting would not help.
                let is_bridge = logs.catalog.destinations.get(send.sender).bridge().is_some();
                match is_bridge
                    && found.waits_for(logs.catalog, load).any(|key| logs.catalog.is_too_small(key, send.bytes()))
                {
                    true => SendRejection::LargerThanQueue,
                    false => SendRejection::SubscriberFull,
                }
            })?
        }
        Target::AckAndSend(_) | Target::Job(_) | Target::Exchange(_) | Target::Position(_) => Route::default(),
    };
    if !logs.budget.is_shared() && logs.work.fanout > 0 && logs.work.fanout + route.recipients.len() > FANOUT_ENTRY_MAX
    {
        return Err(NotSent::Busy);
    }
    if due(logs, send.options).is_some() && matches!(send.to, Target::Topic(_) | Target::Broadcast) {
        // The recipients of a delayed publish or broadcast are resolved when it is due.
        route = Route::default();
        let scheduled = logs.catalog.destinations.get(send.sender).scheduled;
        if scheduled >= SCHEDULED_MAX {
            return Err(SendRejection::TooManyScheduled { limit: SCHEDULED_MAX }.into());
        }
    }
    Ok(route)
}

/// What 0.2 counts to append a run along `route`. A queue links each message of a run with keys, so there every one of
/// those `keyed` messages counts as a copy.
pub(super) fn fanout_work(logs: &Logs<'_>, route: &Route, keyed: usize) -> usize {
    let is_queue = |key: &&u32| logs.catalog.destinations.get(**key).role == Role::Queue;
    let links = if keyed > 1 { (keyed - 1) * route.recipients.iter().filter(is_queue).count() } else { 0 };
    route.recipients.len() + links + route.logs.len().saturating_sub(1) * keyed.max(1)
}

/// Stores a run and appends it along its route, or schedules it. Returns the outcome of its first message. Call
/// `Logs::issue_due_receipts` afterwards.
pub(super) fn store(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    route: &Route,
    emit: EffectSink<'_>,
) -> io::Result<SendOutcome> {
    let id = send.context.id;
    let bytes = send.bytes();
    for key in route.entered() {
        logs.free_capacity(*key, bytes, send.receipt_slots(*key), emit)?;
    }
    logs.catalog.count_sent(send.sender, send.sizes.len() as u64);
    if let Some(topic) = send.topic()
        && route.logs.last().is_none_or(|key| *logs.catalog.destinations.get(*key).name != *topic)
    {
        logs.catalog.count_published(send.context.namespace(), topic, send.sizes.len() as u64);
    }
    let labels = match send.to {
        Target::Queue(_) | Target::Topic(_) | Target::Exchange(_) => labels_of(send.sizes, send.contents),
        _ => Vec::new(),
    };
    if let Some(due) = due(logs, send.options) {
        schedule(logs, send, &route.recipients, &labels, due, false)?;
        return Ok(SendOutcome::Scheduled(due.to_utc(logs.catalog.stamp())));
    }
    if logs.budget.is_shared() {
        logs.work.sending += logs.copy_units(route.recipients.iter().chain(&route.logs)) * labels.len().max(1) as u64;
    } else {
        logs.work.fanout += fanout_work(logs, route, labels.len());
    }
    if let Some(topic) = send.topic() {
        let sender = Some((send.context.origin, send.producer));
        logs.catalog.mark_publish((send.context.namespace(), topic), sender, send.options.last_value.is_some());
    }
    if route.is_unroutable()
        && send.options.last_value.is_none()
        && matches!(send.to, Target::Topic(_) | Target::Broadcast | Target::Exchange(_))
    {
        logs.count_unroutable(send.context.namespace(), send.sizes.len() as u64);
    }
    let inboxes = route.recipients.len() as u32;
    let full = route.missed();
    let expires_at = store_run(
        logs,
        send,
        &route.recipients,
        inboxes + u32::from(send.options.last_value.is_some()),
        route.logs.len(),
    );
    let span = Span { count: send.sizes.len() as u16, ..Span::single(id) };
    let arrival = Arrival { span, bytes, priority: send.options.priority, labels: &labels };
    let origin = match send.to {
        Target::Exchange(name)
            if !route.held.is_empty()
                && let Ok(name) = Name::new(name) =>
        {
            HeldRoute::Exchange { name, sender: send.context.principal() }
        }
        _ => HeldRoute::Topic,
    };
    let offset = logs.distribute(arrival, (route, &origin), expires_at, emit)?;
    if let Some(change) = send.options.last_value {
        // One extra copy has kept the run, which may have no recipient.
        logs.change_last_value(send.context.account(), span, change)?;
        logs.index.release(span, None)?;
    }
    Ok(match (offset, &send.to) {
        (Some(offset), Target::Client(_) | Target::Queue(_)) => SendOutcome::Accepted(offset),
        (Some(offset), _) if !route.logs.is_empty() => SendOutcome::Retained { offset, inboxes, full },
        _ => SendOutcome::Reached { inboxes, full },
    })
}

/// Stores a job for the queue at `key` that must first wait for its dependencies or its unique key.
pub(super) fn store_waiting(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    key: u32,
    timeout: Deadline,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    logs.free_capacity(key, send.bytes(), 0, emit)?;
    logs.catalog.count_sent(send.sender, 1);
    schedule(logs, send, &[key], &labels_of(send.sizes, send.contents), timeout, true)
}

/// The destinations that store the idempotency key of `send`: its sender, and its queue if all senders share the key.
pub(super) fn idempotency_key_holders(logs: &Logs<'_>, send: &Outgoing<'_>) -> impl Iterator<Item = u32> + use<> {
    let queue = match &send.to {
        Target::Queue(name) => Some(*name),
        Target::Job(job) => Some(job.queue.as_str()),
        _ => None,
    };
    let shared = queue
        .filter(|_| logs.catalog.rules().reads_control_headers() && shares_idempotency_key(send.contents))
        .and_then(|queue| logs.catalog.usable_queue(send.context.namespace(), queue));
    [send.sender].into_iter().chain(shared)
}

/// The origin of the messages of a command, if a queue is among their recipients.
#[inline]
pub(super) fn job_origin(logs: &Logs<'_>, context: CommandContext<'_>, recipients: &[u32]) -> Option<JobOrigin> {
    let queues = recipients.iter().filter_map(|key| logs.catalog.destinations.get(*key).queue());
    let keeps_arguments = queues.map(|queue| queue.settings.result_ttl_ms.is_some()).max()?;
    logs.catalog.rules().describes_jobs().then_some(JobOrigin { sender: context.principal(), keeps_arguments })
}

/// Stores a run with `copies` copies of each message, plus `retained` in the logs of topics. Returns when it
/// expires.
pub(super) fn store_run(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    recipients: &[u32],
    copies: u32,
    retained: usize,
) -> Option<Deadline> {
    let Outgoing { context, producer, sequence, options, .. } = *send;
    let mut tracked = options.receipt.then(|| {
        let producer = logs.catalog.id_base.strip(producer);
        let inbox = &mut logs.catalog.destination_mut(send.sender).inbox;
        inbox.reserve(1, 0);
        Tracked { sender: inbox.log.id(), producer, copies, outcome: DeliveryOutcome::default() }
    });
    // No copy will ever be released, so the empty receipt is due now.
    let empty = tracked.take_if(|_| copies == 0);
    logs.index.due_receipts.extend(empty.map(|tracked| DueReceipt {
        message: context.id,
        sent_by: producer,
        sequence,
        tracked,
    }));
    let pending = (copies + retained as u32) * send.sizes.len() as u32;
    if pending == 0 {
        return None;
    }
    let expires_at = expiry(logs, options);
    let due = due(logs, options).map(|due| due.to_utc(logs.catalog.stamp()));
    let topic = send.topic();
    let extra = Extra { topic: None, tracked, receipt: None, expires_at, due, priority: options.priority };
    let run = Run {
        producer,
        sequence,
        timestamp: logs.catalog.utc,
        visible_at: logs.catalog.time,
        from: logs.catalog.destinations.get(send.sender).name.clone(),
        digest: send.digest,
        sizes: Sizes::new(send.sizes),
        pending,
        retained: 0,
        extra: logs.index.extras.share(topic, extra),
        origin: job_origin(logs, context, recipients),
        has_summaries: false,
        survivors: (send.sizes.len() > 1 && logs.catalog.rules().compacts_runs())
            .then(|| Box::new(Survivors::new(send.sizes.len() as u16, copies + retained as u32))),
    };
    logs.index.insert(context.id, run, context.entry, send.contents);
    expires_at
}

/// When a message expires.
pub(super) fn expiry(logs: &Logs<'_>, options: SendOptions) -> Option<Deadline> {
    let visible_at = due(logs, options).unwrap_or(Deadline::elapsed(logs.catalog.time));
    let end_of_ttl = (options.ttl_ms > 0).then(|| visible_at.plus_ms(options.ttl_ms));
    let deadlines = [options.deadline.map(Deadline::elapsed), end_of_ttl];
    deadlines.into_iter().flatten().min_by_key(|deadline| deadline.remaining_ms(logs.catalog.stamp()))
}

/// When a message enters its destinations, or `None` if it does so at once.
pub(super) fn due(logs: &Logs<'_>, options: SendOptions) -> Option<Deadline> {
    match options {
        SendOptions { deliver_at: Some(instant), .. } => (instant > logs.catalog.utc).then(|| Deadline::utc(instant)),
        SendOptions { delay_ms: 0, .. } => None,
        SendOptions { delay_ms, .. } => Some(Deadline::elapsed(logs.catalog.time).plus_ms(delay_ms)),
    }
}

/// Stores a delayed message.
fn schedule(
    logs: &mut Logs<'_>,
    send: &Outgoing<'_>,
    recipients: &[u32],
    labels: &[Labels],
    due: Deadline,
    is_waiting: bool,
) -> io::Result<()> {
    let namespace = send.context.namespace();
    let sender = logs.catalog.destinations.get(send.sender).log_id();
    let copies: Vec<DelayedTo> = match send.to {
        Target::Topic(name) => vec![DelayedTo::publish(namespace, sender, Some(name), send.options.last_value)],
        Target::Broadcast => vec![DelayedTo::publish(namespace, sender, None, None)],
        Target::Exchange(name) => Vec::from_iter(
            logs.catalog.exchanges.find(namespace, name).map(|it| DelayedTo::Exchange { namespace, exchange: it.id }),
        ),
        _ => recipients.iter().map(|key| DelayedTo::Log(logs.catalog.destinations.get(*key).log_id())).collect(),
    };
    store_run(logs, send, recipients, copies.len() as u32, 0);
    logs.work.sending += WorkBudget::ROW * copies.len() as u64;
    for to in copies {
        let delayed = Delayed {
            to,
            span: Span::single(send.context.id),
            labels: labels.first().copied().unwrap_or_default(),
            is_waiting,
            redriven: None,
            history: None,
            owner: Some(send.context.principal()),
            was_due: None,
            backoff_from: None,
            is_at_most_once: is_at_most_once(send.contents),
            listed_in: logs.timer_list(namespace),
        };
        logs.reserve_for(&delayed)?;
        logs.index.insert_delayed(due, delayed)?;
    }
    Ok(())
}

impl<'a> Outgoing<'a> {
    /// The topic to which its messages are published.
    pub fn topic(&self) -> Option<&'a str> {
        if let Target::Topic(topic) = self.to { Some(topic) } else { self.crossed_to }
    }

    /// What each of its messages counts besides its content and the fixed overhead, in bytes.
    pub fn topic_bytes(&self) -> u64 {
        self.topic().map_or(0, excess_bytes)
    }

    /// The content of each of its messages.
    pub fn each_content(&self) -> impl Iterator<Item = &'a [u8]> + use<'a> {
        let mut rest = self.contents;
        self.sizes.iter().map_while(move |size| rest.split_off(..*size as usize))
    }

    /// Its first message, for the router.
    pub fn routed(&self) -> Routed<'a> {
        Routed {
            namespace: self.context.namespace(),
            sender: self.context.principal(),
            head: self.each_content().next().unwrap_or_default(),
            is_at_most_once: is_at_most_once(self.contents),
        }
    }

    /// What its messages count without the fixed overhead, in bytes.
    pub fn bytes(&self) -> u64 {
        self.contents.len() as u64 + self.sizes.len() as u64 * self.topic_bytes()
    }

    /// The capacity that its smallest message needs.
    pub fn smallest_load(&self) -> Load {
        Load::of(self.each_content().min_by_key(|content| content.len()).unwrap_or_default(), self.topic_bytes())
    }

    /// The slots that a destination needs besides the message: the sender's inbox needs one for a receipt.
    fn receipt_slots(&self, key: u32) -> u64 {
        u64::from(self.options.receipt && key == self.sender)
    }
}

pub(crate) fn too_many(inboxes: u32) -> NotSent {
    NotSent::Rejected(SendRejection::TooManyInboxes { inboxes, limit: FANOUT_MAX as u32 })
}
