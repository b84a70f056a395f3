//! Selects the messages that a session's consumers receive next. Reads the index, but no contents.

use std::io;

use restante_proto::messaging::consumer::ConsumerLink;
use restante_proto::wire::client::Reply;
use restante_proto::{Id, Offset, Tag, Time};
use restante_runtime as runtime;
use restante_runtime::Probe;
use restante_state::{PendingRun, StateMachine};

use crate::delivery::contents::{count_messages, into_contents, stored};
use crate::delivery::expiry::{set_ttls, withhold_expired};
use crate::delivery::failure::ReadFailure;
use crate::metrics::DeliveryStats;
use crate::pool::Holder;
use crate::registry::consumers::LocalConsumer;
use crate::registry::outbox::Permit;
use crate::registry::{RegistryState, SessionId};
use crate::trace;

/// Maximum fetches in progress per session. A session with many consumers would otherwise fill the queues for the disk
/// and the outbox pool, and its outbox with their results.
const FETCHES_PER_SESSION: usize = 4;

/// Something that must be obtained before a consumer can receive more.
pub(crate) struct Fetch {
    pub session: SessionId,
    pub link: ConsumerLink,
    pub need: Need,
}

pub(crate) enum Need {
    /// Contents on disk. An oversized message already holds its permit.
    Contents(Vec<PendingRun>, Permit),
    /// An index that can be read again.
    Index(ReadFailure),
    /// Outbox capacity for a message of this many bytes.
    Capacity(Holder, usize),
}

/// Where a pull takes its messages from.
pub(crate) struct Source<'a> {
    pub state: &'a StateMachine,
    /// A lower bound on elapsed time.
    pub now: Time,
    /// Brings a run's contents into memory if that needs no I/O, and returns whether they are there.
    pub try_load: &'a dyn Fn(&mut PendingRun) -> bool,
    /// Records the error of a query.
    pub record_error: &'a dyn Fn(&io::Error) -> ReadFailure,
}

/// The side effects of a pull, to be handled once the locks are released.
#[derive(Default)]
pub(crate) struct Pulled {
    pub fetches: Vec<Fetch>,
    pub stats: DeliveryStats,
}

enum Step {
    /// A frame was queued, and more may follow.
    Queued,
    /// The session's outbox is full, or it has too many fetches in progress.
    OutboxFull,
    /// The consumer must wait for this fetch.
    Fetch(Fetch),
}

/// Fills a session's outbox from its ready consumers. Consumers that do not get their turn stay ready.
pub(crate) fn pull(source: &Source<'_>, registry: &mut RegistryState, id: SessionId) -> Pulled {
    let mut pulled = Pulled::default();
    while let Some(key) = registry.next_ready(id) {
        while let Some(step) = next_frame(source, registry, key, &mut pulled.stats) {
            match step {
                Step::Queued => {}
                Step::Fetch(fetch) => {
                    if let Some(outbox) = registry.session(id) {
                        outbox.fetches += 1;
                    }
                    pulled.fetches.push(fetch);
                }
                Step::OutboxFull => {
                    pulled.stats.record_stall();
                    registry.requeue(key);
                    return pulled;
                }
            }
        }
    }
    pulled
}

/// How many messages a consumer may receive at most from `consumer.next` on. For an inbox, it also moves that
/// past the ack floor and notes whether the prefetch limit is reached.
fn credit(state: &StateMachine, key: Id, consumer: &mut LocalConsumer) -> io::Result<u64> {
    if consumer.link.is_queue() {
        // The state has applied the prefetch limit when it granted the leases.
        return Ok(state.queue_consumer(key).map_or(0, |view| (view.last_tag.0 + 1).saturating_sub(consumer.next)));
    }
    let Some(inbox) = state.consumer(key).filter(|inbox| inbox.epoch == consumer.link.epoch) else { return Ok(0) };
    consumer.next = consumer.next.max(inbox.acked.0 + 1);
    let next = consumer.next;
    let credit = u64::from(inbox.prefetch).saturating_sub(state.unacked(key, Offset(1), Offset(next - 1))?);
    consumer.full = credit == 0;
    Ok(if next > inbox.end.0 || state.paused_at().is_some() { 0 } else { credit })
}

/// Releases the relayed runs that no message from `next` on precedes. Returns how many messages precede the first that remains.
fn messages_before_relayed(
    state: &StateMachine,
    registry: &mut RegistryState,
    session: SessionId,
    inbox: Id,
    next: Offset,
) -> io::Result<usize> {
    while let Some(after) = registry.relayed_after(session, inbox) {
        match state.unacked(inbox, next, after)? {
            0 => registry.release_first_relayed(session),
            count => return Ok(count as usize),
        }
    }
    Ok(usize::MAX)
}

/// The offset or tag of the first message of `run`.
pub(crate) fn position(link: ConsumerLink, run: &PendingRun) -> u64 {
    if link.is_queue() { run.tag.0 } else { run.deliveries.first.offset.0 }
}

/// Tries to queue one frame of deliveries. Returns `None` if the consumer can receive nothing now.
fn next_frame(source: &Source<'_>, registry: &mut RegistryState, key: Id, stats: &mut DeliveryStats) -> Option<Step> {
    let state = source.state;
    let sizes = registry.session_limits();
    let consumer = registry.consumers.get_mut(&key).filter(|consumer| !consumer.fetching)?;
    let session = consumer.session;
    let link = consumer.link;
    let permit = consumer.reserved.take();
    let fetch = |registry: &mut RegistryState, need| {
        let consumer = registry.consumers.get_mut(&key)?;
        consumer.fetching = true;
        consumer.has_lost_lease = false;
        Some(Step::Fetch(Fetch { session, link, need }))
    };
    let max_messages = match credit(state, key, consumer) {
        Ok(credit) => sizes.frame_messages.min(credit as usize),
        Err(error) => return fetch(registry, Need::Index((source.record_error)(&error))),
    };
    let next = consumer.next;
    let max_messages = match messages_before_relayed(state, registry, session, key, Offset(next)) {
        Ok(count) => max_messages.min(count),
        Err(error) => return fetch(registry, Need::Index((source.record_error)(&error))),
    };
    let outbox = registry.session(session)?;
    if max_messages == 0 || outbox.ending {
        return None;
    }
    let room = outbox.pace.allowance().saturating_sub(outbox.bytes());
    let is_full = room == 0 || outbox.bytes() > sizes.outbox_bytes || outbox.fetches >= FETCHES_PER_SESSION;
    // Skip this check when holding a permit, or the consumer would have to wait for a new one.
    if is_full && permit.is_none() {
        if room == 0 {
            runtime::probe(Probe::DeliveriesPaced);
        }
        return Some(Step::OutboxFull);
    }
    let max_bytes = sizes.frame_bytes.min(room).max(1);

    let selected = if link.is_queue() {
        state.leased(key, Tag(next), max_messages, max_bytes)
    } else {
        state.backlog(key, Offset(next), max_messages, max_bytes)
    };
    let mut runs = match selected {
        Ok(runs) => runs,
        Err(error) => return fetch(registry, Need::Index((source.record_error)(&error))),
    };
    // A cancelled job blocks its ordering key and counts against the prefetch limit until the worker returns it. So the
    // worker must be sent the cancellation even if it never received the job.
    if let Some(tags) = link.is_queue().then(|| state.next_cancelled(key, Tag(next))).flatten() {
        runs.retain(|run| run.tag < tags.first);
        if runs.is_empty() {
            runtime::probe(Probe::CancellationReplacedDelivery);
            outbox.push(Reply::LeasesExpired { consumer: key, tags, cancelled: true }, Vec::new());
            registry.consumers.get_mut(&key)?.next = tags.last.0 + 1;
            return Some(Step::Queued);
        }
    }
    let now = source.now.max(state.time());
    match link.is_queue() {
        false => drop(withhold_expired(&mut runs, now)),
        // Only the end of its lease removes a message, so the client must get an expired one in order to release it.
        true => set_ttls(&mut runs, now),
    }
    // Only a frame with a single message can exceed the frame size.
    let bytes = runs.first()?.deliveries.first.content_bytes as usize;
    let holder = (bytes > sizes.frame_bytes).then(|| outbox.holder.clone());
    let reserved =
        holder.as_ref().and_then(|holder| permit.or_else(|| registry.outbox_pool.try_acquire(holder, bytes)));
    if let (Some(holder), None) = (holder, &reserved) {
        stats.record_stall();
        return fetch(registry, Need::Capacity(holder, bytes));
    }

    // A frame is either all in memory or all on disk. Slices pin their log entries or cached runs, so they must not
    // wait for a read: the session that is pulling encodes them at once.
    let in_memory = runs.iter_mut().map(source.try_load).take_while(|is_loaded| *is_loaded).count();
    let on_disk = runs.iter().take_while(|run| stored(run).is_some()).count();
    runs.truncate(in_memory.max(on_disk));
    let consumer = registry.consumers.get_mut(&key)?;
    let last = runs.last()?;
    consumer.next = position(link, last) + last.deliveries.count() as u64;
    for run in runs.iter().filter(|run| run.wants_receipt) {
        consumer.note_receipt_requested(run.deliveries.first.offset);
    }
    if in_memory == 0 {
        return fetch(registry, Need::Contents(runs, reserved));
    }
    queue_frame(state, registry, key, runs, reserved, stats);
    Some(Step::Queued)
}

/// Queues `runs`, whose contents must be in memory, as one event for a consumer.
pub(crate) fn queue_frame(
    state: &StateMachine,
    registry: &mut RegistryState,
    key: Id,
    runs: Vec<PendingRun>,
    reserved: Permit,
    stats: &mut DeliveryStats,
) {
    let Some(&LocalConsumer { session, link, .. }) = registry.consumers.get(&key) else { return };
    stats.record(count_messages(&runs), runs.last().map(|run| run.visible_since));
    trace::delivered(key, &runs);
    let (reply, contents) = match link.is_queue() {
        false => {
            let mut parts = (Vec::with_capacity(runs.len()), Vec::with_capacity(runs.len()));
            parts.extend(runs.into_iter().map_while(into_contents));
            (Reply::Deliver { registration: key, epoch: link.epoch, deliveries: parts.0 }, parts.1)
        }
        true => {
            let is_redelivery = runs.iter().any(|run| run.deliveries.first.delivery_count() > 1);
            let tagged = runs.into_iter().map_while(|run| Some((run.tag, into_contents(run)?)));
            let (deliveries, contents) = tagged.map(|(tag, (run, contents))| ((tag, run), contents)).unzip();
            let (lease_ms, starts_once) =
                state.queue_consumer(key).map_or((0, false), |it| (it.lease_ms, it.starts_once));
            if let Some(consumer) = registry.consumers.get_mut(&key).filter(|_| is_redelivery || starts_once) {
                consumer.awaits_start = true;
            }
            (Reply::Leased { consumer: key, lease_ms, deliveries, starts_once }, contents)
        }
    };
    if let Some(outbox) = registry.session(session) {
        outbox.push(reply, contents);
        outbox.permits.extend(reserved);
    }
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;
    use restante_proto::messaging::consumer::Attach;
    use restante_proto::request::command::Command;
    use restante_proto::request::samples;
    use restante_proto::storage::batch::{Batch, BatchHeader, encode_entry};
    use restante_proto::{ClusterId, Epoch, Name, Origin, Sequence, limits};

    use super::*;
    use crate::config::batch_limits::BatchLimits;
    use crate::registry::SessionRegistry;
    use crate::registry::author::Author;

    #[test]
    fn oversized_message_holds_its_permit_until_sent() {
        let origin = Origin { replica_id: 1, boot: 1 };
        let sizes = BatchLimits { frame_bytes: 100, ..BatchLimits::default() };
        let registry = SessionRegistry::new(origin, Name::new("a").unwrap(), 1 << 20, usize::MAX, sizes);
        let (session, _) = registry.open_session(ClusterId(1), Author::SERVER).unwrap();
        let inbox = Id::at(1, 0);
        let producer = Id::at(1, 1);
        let mut frames = BytesMut::new();
        samples::register(1, "bob", "a").put(&mut frames, b"");
        samples::open_producer(2, "bob").put(&mut frames, b"");
        let attach = Attach::inbox(3, "bob", "a", 8).at(Epoch(0));
        attach.put(&mut frames, b"");
        registry.lock().submit(session, Author::SERVER, &(attach, &[]), &mut None);
        registry.next_batch(restante_runtime::now());
        Command::Send { producer, sequence: Sequence(1), confirmed: Sequence(0), to: "bob" }
            .put(&mut frames, &[0; 101]);
        let header = BatchHeader {
            scope: Default::default(),
            origin,
            sequence: 1,
            bytes: frames.len() as u32,
            commands: 4,
            formed_at: Some(Time(u64::MAX)),
        };
        let entry = encode_entry(Time(0), &[Batch { header, frames: frames.freeze() }]);
        let mut state_machine = StateMachine::new();
        state_machine.apply_entry(1, &entry, &mut |effect| registry.lock().effect(&effect)).unwrap();

        let source = Source {
            state: &state_machine,
            now: Time(0),
            try_load: &|run| stored(run).is_none(),
            record_error: &|error| panic!("{error}"),
        };
        let outboxes = registry.lock().outbox_pool.clone();
        let half = || outboxes.try_acquire(&Holder::default(), limits::OUTBOXES_BYTES_MAX / 2);
        let granted = half();
        let _rest = half();
        let pulled = pull(&source, &mut registry.lock(), session);
        assert!(matches!(pulled.fetches[..], [Fetch { need: Need::Capacity(_, 101), .. }]));
        {
            let mut registry = registry.lock();
            let consumer = registry.consumers.get_mut(&inbox).unwrap();
            consumer.fetching = false;
            consumer.reserved = granted;
            registry.mark_ready(inbox);
            assert!(pull(&source, &mut registry, session).fetches.is_empty());
        }
        let sent = registry.lock().drain(session);
        assert_eq!(sent.events.last().unwrap().contents, [vec![0; 101]]);
        assert_eq!(outboxes.used(), limits::OUTBOXES_BYTES_MAX);
        drop(sent);
        assert_eq!(outboxes.used(), limits::OUTBOXES_BYTES_MAX / 2);
    }
}
