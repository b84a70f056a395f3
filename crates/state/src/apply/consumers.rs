//! Commands of queue consumers.

use std::io;
use std::ops::Range;

use rangemap::RangeMap;
use restante_proto::job::dependencies::JobRef;
use restante_proto::limits::usage::Resource;
use restante_proto::limits::{
    BOUND_PREFETCH_MAX, CLOSED_GRACE_MS, CONSUMERS_MAX, LEASE_MS_MAX, PREFETCH_MAX, SHORT_ERROR_BYTES,
};
use restante_proto::messaging::consumer::{Attach, Attached, ConsumerLabel};
use restante_proto::queue::controls::last_consumer_error;
use restante_proto::queue::{LeaseStatus, Nack, PrefetchChange, Settlement, Tags, check_lease};
use restante_proto::request::operation::Outcome;
use restante_proto::{ConsumerId, Epoch, ErrorCode, Id, NamespaceId, Tag, Time};

use super::budget;
use crate::catalog::attachment::{Admission, Attachment};
use crate::catalog::queuing::consumers::tags_of;
use crate::catalog::queuing::consumers::{BoundTo, Life, QueueConsumer, Taken};
use crate::catalog::queuing::leases::{Lease, Leases};
use crate::catalog::queuing::watch::LeaseWatch;
use crate::entry::actor::Principal;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::effect::Response;
use crate::entry::work::SETTLED_PER_ENTRY_MAX;
use crate::index::ready::Lane;
use crate::index::store::inconsistent;
use crate::logs::Logs;
use crate::logs::leases::Ending;

fn range_of(tags: Tags) -> Range<u64> {
    tags.first.0..tags.last.0.saturating_add(1)
}

/// The fields of [`ConsumerSource::Queue`](restante_proto::messaging::consumer::ConsumerSource::Queue), or of a bound consumer.
#[derive(Default)]
pub(super) struct ConsumerOptions {
    pub lease_ms: Option<u64>,
    pub reports_starts: bool,
    pub shares_process: bool,
    pub label: ConsumerLabel,
    pub confirms_stops: bool,
    pub bound: Option<BoundTo>,
}

/// Adds a consumer to a queue, or resumes it.
pub(super) fn attach_queue(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    attach: &Attach<'_>,
    new: Attachment,
    options: ConsumerOptions,
    emit: EffectSink<'_>,
) -> Result<Attached, RequestError> {
    let known = logs.catalog.consumers.id_of(new.request_id);
    let named = known.filter(|id| attach.resumes.is_none_or(|resumed| logs.catalog.id_base.strip(resumed) == *id));
    let current = named
        .and_then(|id| logs.catalog.consumers.get(id))
        .filter(|consumer| !consumer.has_ended() && !consumer.is_disconnected);
    let current =
        current.filter(|consumer| consumer.bound.map(|it| it.connection) == options.bound.map(|it| it.connection));
    let taken = match (new.admit(attach, Epoch(0), current.map(|consumer| &consumer.attachment))?, known) {
        (Admission::Resumed, Some(id)) => {
            let mut taken = logs.catalog.consumers.take(id).ok_or_else(|| inconsistent("a consumer is missing"))?;
            logs.catalog.unlink(&mut taken, Life::Running, emit);
            taken.consumer.attachment.resume(new);
            taken.consumer.confirms_stops = options.confirms_stops;
            taken
        }
        // A queue has no epoch that would tell a delayed first copy from a new consumer.
        (Admission::New, Some(_)) => return Err(ErrorCode::ConsumerEnded.into()),
        (_, None) => new_consumer(logs, context, attach.name, new, options)?.1,
    };
    let id = taken.id;
    logs.put_consumer(taken);
    Ok(consuming(logs, id))
}

/// Leases up to `new.prefetch` messages with up to `max_bytes` of content to a new consumer that polls, or
/// else one suspect.
pub(super) fn receive(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    queue: &str,
    new: Attachment,
    (max_bytes, options): (u32, ConsumerOptions),
    emit: EffectSink<'_>,
) -> Result<Attached, RequestError> {
    if let Some(id) = logs.catalog.consumers.id_of(new.request_id) {
        return Ok(consuming(logs, id));
    }
    let (key, mut taken) = new_consumer(logs, context, queue, new, options)?;
    logs.catalog.mark_used(key);
    let mut wanted = logs.catalog.leasable(key)?.min(taken.consumer.attachment.prefetch.into());
    let mut bytes = 0;
    let suspects = logs.catalog.queue(key)?.suspects;
    if wanted > 0 && suspects > 0 && !logs.is_turn_of_others(key)? && !logs.withholds_suspect(key)? {
        logs.grant_suspects(key, &mut taken, emit)?;
        wanted = 0;
    } else {
        wanted = wanted.min(logs.catalog.destinations.get(key).ready().saturating_sub(suspects));
    }
    logs.review_later(key);
    for _ in 0..wanted {
        let (lane, offsets) = logs.first_for_poller(key)?;
        bytes += logs.index.bytes_of(&logs.message_at(key, offsets.start)?)?;
        if (bytes > max_bytes.into() && taken.consumer.held > 0) || logs.withholds(key, offsets.start)? {
            break;
        }
        logs.grant(key, &mut taken, lane, offsets.start..offsets.start + 1, emit)?;
        if let Lane::Declined(_) = lane {
            // A worker that polls is not connected while it is busy.
            logs.catalog.queue_mut(key)?.taker_left_at = logs.catalog.time;
        }
    }
    logs.put_consumer(taken);
    Ok(consuming(logs, context.id))
}

/// Returns the queue's key and a new consumer of it.
fn new_consumer(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    queue: &str,
    attachment: Attachment,
    ConsumerOptions { lease_ms, reports_starts, shares_process, label, confirms_stops, bound }: ConsumerOptions,
) -> Result<(u32, Taken), ErrorCode> {
    let key = logs.catalog.usable_queue(context.namespace(), queue).ok_or(ErrorCode::NoSuchQueue)?;
    logs.catalog.check_new_consumer(key, attachment.is_pushed, bound)?;
    lease_ms.map(check_lease).transpose()?;
    label.check()?;
    if logs.catalog.consumers.live_count() >= CONSUMERS_MAX {
        return Err(ErrorCode::TooManyConsumers { limit: CONSUMERS_MAX });
    }
    logs.catalog.check_count(context.acting, Resource::Consumers)?;
    let consumer = QueueConsumer {
        queue: logs.catalog.destinations.get(key).log_id(),
        principal: context.principal(),
        highest_prefetch: attachment.prefetch,
        attachment,
        life: Life::Running,
        lease_ms,
        reports_starts,
        shares_process,
        label,
        prefetch_revision: 0,
        is_isolating: false,
        has_shared_lapse: false,
        last_tag: 0,
        started: 0,
        leases: Leases::default(),
        held: 0,
        check_at: None,
        progress_at: logs.catalog.time,
        endings: RangeMap::new(),
        forgotten: 0,
        confirms_stops,
        build: None,
        bound,
        is_disconnected: false,
        has_lease_pages: false,
        watch: LeaseWatch::default(),
    };
    Ok((key, Taken::new(context.id, consumer)))
}

fn consuming(logs: &Logs<'_>, id: Id) -> Attached {
    let found = logs
        .catalog
        .consumers
        .get(id)
        .map(|consumer| (consumer.attachment.connection, logs.catalog.lease_ms(consumer)));
    let (connection, lease_ms) = found.unwrap_or_default();
    Attached::queue(logs.catalog.id_base.apply(id), connection, lease_ms)
}

pub(super) fn settle(
    logs: &mut Logs<'_>,
    principal: Principal,
    consumer: ConsumerId,
    (started, prefetch): (Tag, Option<PrefetchChange>),
    settlements: &[(Tags, Settlement)],
    emit: EffectSink<'_>,
) -> Result<Response, RequestError> {
    if logs.work.settled >= SETTLED_PER_ENTRY_MAX && settlements.iter().any(|(tags, _)| tags.first != tags.last) {
        return Err(ErrorCode::Busy.into());
    }
    let Some(mut taken) = logs.catalog.consumers.take_own(logs.catalog.id_base.strip(consumer), principal) else {
        let statuses =
            settlements.iter().map(|(tags, _)| (*tags, logs.catalog.lease_status(principal, consumer, tags.first)));
        return Ok(Response::Settled { lease_ms: 0, statuses: statuses.collect() });
    };
    let first_unstarted = taken.consumer.started + 1;
    taken.consumer.started = taken.consumer.started.max(started.0.min(taken.consumer.last_tag));
    let newly_started = first_unstarted..taken.consumer.started + 1;
    logs.start_timeouts(&mut taken.consumer, newly_started);
    if let Some(PrefetchChange { revision, prefetch }) = prefetch
        && revision > taken.consumer.prefetch_revision
    {
        let prefetch_max = if logs.may_hold_many(&taken.consumer) { BOUND_PREFETCH_MAX } else { PREFETCH_MAX };
        let consumer = &mut taken.consumer;
        consumer.prefetch_revision = revision;
        consumer.attachment.prefetch = prefetch.min(prefetch_max);
        consumer.highest_prefetch = consumer.highest_prefetch.max(prefetch.min(PREFETCH_MAX));
    }
    let lease_ms = logs.catalog.lease_ms(&taken.consumer);
    let mut statuses = Vec::<(Tags, LeaseStatus)>::with_capacity(settlements.len());
    for (tags, settlement) in settlements {
        let mut tags = range_of(*tags);
        let reported = statuses.len();
        if !apply_settlement(logs, &mut taken, tags.clone(), settlement, emit)? {
            statuses.push((tags_of(&tags), LeaseStatus::Backpressure));
            continue;
        }
        while !tags.is_empty() {
            let (status, end) = taken.consumer.status(tags.start);
            let part = tags_of(&(tags.start..end.min(tags.end)));
            // Leases with consecutive tags are stored apart if their offsets or deadlines differ.
            match statuses[reported..].last_mut() {
                Some((previous, same)) if *same == status => previous.last = part.last,
                _ => statuses.push((part, status)),
            }
            tags.start = end;
            logs.work.settled += 1;
        }
    }
    logs.put_consumer(taken);
    Ok(Response::Settled { lease_ms, statuses })
}

/// Applies one settlement to the leases within `tags` that are running. Returns `false` if a result does not fit.
fn apply_settlement(
    logs: &mut Logs<'_>,
    taken: &mut Taken,
    tags: Range<u64>,
    settlement: &Settlement,
    emit: EffectSink<'_>,
) -> io::Result<bool> {
    let first = taken.consumer.leases_in(tags.clone()).next();
    let (Some((first, lease)), Some(key)) = (first, logs.catalog.owner_of(taken.consumer.queue)) else {
        return Ok(true);
    };
    let offset = lease.offsets(&first).start;
    let lease_ms = logs.catalog.lease_ms(&taken.consumer);
    let after = |millis: u64| Time(logs.catalog.time.0.saturating_add(millis.min(LEASE_MS_MAX)));
    match settlement {
        Settlement::Complete(result) if !lease.is_cancelled => {
            let is_kept = logs.keeps_result(key, offset)?;
            if is_kept && !budget::admits_result(logs, key, offset, result.len() as u64)? {
                return Ok(false);
            }
            if let Some(next) = JobRef::from_continuation(result)
                && logs.catalog.rules().follows_continuations()
            {
                logs.continue_job(key, offset, &next, taken.consumer.principal)?;
            }
            logs.end_leases(taken, tags, if is_kept { Ending::Complete(result) } else { Ending::Ack }, emit)?
        }
        Settlement::Ack | Settlement::Complete(_) => logs.end_leases(taken, tags, Ending::Ack, emit)?,
        Settlement::Nack(Nack::Decline { build, reason }) => {
            // A consumer that changed its build would be given the jobs that it has declined again.
            let build = build.map_or(taken.id.0, |build| *taken.consumer.build.get_or_insert(build));
            let build = taken.consumer.attachment.is_pushed.then_some(build);
            logs.end_leases(taken, tags, Ending::Nack(&Nack::Decline { build, reason: reason.clone() }), emit)?
        }
        Settlement::Nack(Nack::Release) if taken.consumer.bound.is_some() => {
            let requeue = logs.catalog.requeue_nack(&taken.consumer);
            logs.end_leases(taken, tags, Ending::Nack(&requeue), emit)?
        }
        Settlement::Nack(nack) if tags.end - tags.start == 1 => {
            logs.end_leases(taken, tags, Ending::Nack(nack), emit)?
        }
        Settlement::Nack(nack) => {
            // Every message stores a copy of the error.
            let mut nack = nack.clone();
            nack.truncate_error(SHORT_ERROR_BYTES);
            logs.end_leases(taken, tags, Ending::Nack(&nack), emit)?
        }
        Settlement::Return => logs.end_leases(taken, tags, Ending::Unseen(LeaseStatus::Released), emit)?,
        Settlement::Renew => {
            for (tags, lease) in extendable(&taken.consumer, tags) {
                taken.consumer.set_lease(tags, Lease { deadline: lease.deadline.max(after(lease_ms)), ..lease });
            }
        }
        Settlement::Extend { lease_ms: chosen } => {
            let deadline = after(chosen.unwrap_or(lease_ms));
            for (tags, lease) in extendable(&taken.consumer, tags) {
                taken.consumer.set_lease(tags, Lease { deadline, ..lease });
            }
        }
        Settlement::Progress(progress) => {
            taken.consumer.watch.report(first.start, logs.catalog.time);
            if lease.stop.is_none() {
                taken.consumer.set_lease(first, Lease { deadline: lease.deadline.max(after(lease_ms)), ..lease });
            }
            logs.set_progress(key, offset, progress)?;
        }
    }
    Ok(true)
}

/// The running leases within `tags` whose deadlines a consumer may move.
fn extendable(consumer: &QueueConsumer, tags: Range<u64>) -> Vec<(Range<u64>, Lease)> {
    consumer.leases_in(tags).filter(|(_, lease)| lease.stop.is_none()).collect()
}

/// Disconnects a consumer on an operator's request.
pub(super) fn disconnect(
    logs: &mut Logs<'_>,
    (namespace, queue): (NamespaceId, &str),
    consumer: ConsumerId,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(namespace, queue)?;
    let log = logs.catalog.destinations.get(key).log_id();
    let id = logs.catalog.id_base.strip(consumer);
    logs.catalog.consumers.get(id).filter(|it| it.queue == log && !it.has_ended()).ok_or(ErrorCode::ConsumerEnded)?;
    let destination = logs.catalog.destinations.get(key);
    let is_temporary =
        destination.declared().is_some_and(|it| it.declaration.auto_delete) || logs.catalog.queue(key)?.ends_with_group;
    if is_temporary && destination.messages() > 0 && logs.catalog.subscribed_to(key).eq([id]) {
        return Err(last_consumer_error().into());
    }
    let stopped = logs.disconnect_consumer(key, id, emit)?;
    Ok(Outcome::Changed { changed: stopped as u32, skipped: 0 })
}

pub(super) fn close_consumer(
    logs: &mut Logs<'_>,
    principal: Principal,
    consumer: ConsumerId,
    started: u64,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let Some(mut taken) = logs.catalog.consumers.take_own(logs.catalog.id_base.strip(consumer), principal) else {
        return Ok(());
    };
    if !taken.consumer.has_ended() {
        // Only now does the server of a bound consumer say what it has delivered.
        let (reported, failure) = match taken.consumer.bound {
            Some(_) => (0, logs.catalog.requeue_nack(&taken.consumer)),
            None => (
                taken.consumer.started,
                Nack::Retry { delay_ms: None, error: Some("the consumer closed without an ack".to_owned()) },
            ),
        };
        taken.consumer.started = reported.max(started.min(taken.consumer.last_tag));
        let endings = [Ending::Lapse(&failure), Ending::Unseen(LeaseStatus::Expired)];
        logs.end_unsettled(&mut taken, 1..u64::MAX, endings, emit)?;
        logs.catalog.unlink(&mut taken, Life::Ended { at: logs.catalog.time }, emit);
    }
    logs.put_consumer(taken);
    Ok(())
}

/// Starts the grace period of a consumer that is connected. A bound one lasts as long as its connection instead.
pub(super) fn lose_consumer(logs: &mut Logs<'_>, id: Id, is_closed: bool, emit: EffectSink<'_>) {
    let Some(consumer) = logs.catalog.consumers.get(id) else { return };
    let Some(queue) = logs.catalog.owner_of(consumer.queue).and_then(|key| logs.catalog.destinations.get(key).queue())
    else {
        return;
    };
    let since = logs.catalog.time;
    let max_ms = if is_closed { CLOSED_GRACE_MS } else { u64::MAX };
    let until = Time(since.0.saturating_add(queue.settings.grace_ms.min(max_ms)));
    let Some(mut taken) = logs.catalog.consumers.take(id) else { return };
    let life = if taken.consumer.bound.is_some() { Life::Running } else { Life::Lost { until, since, max_ms } };
    logs.catalog.unlink(&mut taken, life, emit);
    logs.put_consumer(taken);
}
