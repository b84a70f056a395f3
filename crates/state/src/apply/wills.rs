//! Disconnects sessions, and stores and schedules their wills.

use std::io;
use std::sync::Arc;

use restante_proto::messaging::session::{Will, is_at_most_once};
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::{ProducerId, Sequence, Time};

use super::fanout::{self, Outgoing};
use crate::catalog::mqtt::sessions::{SessionLink, StoredSession, StoredWill};
use crate::entry::actor::Principal;
use crate::entry::context::{CommandContext, EffectSink};
use crate::index::annotations::labels_of;
use crate::index::deadline::Deadline;
use crate::index::delays::{Delayed, DelayedTo, topic_schedule};
use crate::index::log::Span;
use crate::index::store::inconsistent;
use crate::logs::Logs;

/// Stores the message of a will, with one copy for the session to hold.
pub(super) fn store_will(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    (sender, producer): (u32, ProducerId),
    will: Will,
    contents: &[u8],
) -> Box<StoredWill> {
    let send = Outgoing {
        context,
        producer,
        sequence: Sequence(0),
        sender,
        digest: xxhash_rust::xxh3::xxh3_64(contents),
        to: Target::Topic(&will.topic),
        options: SendOptions::default(),
        sizes: &[contents.len() as u32],
        contents,
        crossed_to: None,
    };
    fanout::store_run(logs, &send, &[], 1, 0);
    logs.catalog.watch_will(context, &will.topic, send.digest);
    let labels = labels_of(send.sizes, contents).pop().unwrap_or_default();
    let bytes = send.bytes() as u32;
    let is_at_most_once = is_at_most_once(contents);
    Box::new(StoredWill { will, labels, message: context.id, bytes, is_at_most_once, due: None })
}

/// The row in the schedule of a will that waits for its delay to end.
pub(super) fn delayed_will(logs: &Logs<'_>, key: u32, session: &StoredSession) -> Option<[u64; 2]> {
    let stored = session.will.as_ref().filter(|will| will.due.is_some_and(|due| due > logs.catalog.time))?;
    Some([topic_schedule(logs.catalog.destinations.get(key).namespace, Some(&stored.will.topic)), stored.message.0])
}

/// Turns the copy that the session of `key` holds into a delayed publish.
pub(super) fn schedule_will(
    logs: &mut Logs<'_>,
    key: u32,
    owner: Principal,
    stored: &mut StoredWill,
    due: Time,
) -> io::Result<()> {
    let client = logs.catalog.destinations.get(key);
    let span = Span::single(stored.message);
    let deadline = Deadline::elapsed(due);
    let Will { topic, last_value, ttl_ms, .. } = &stored.will;
    let to = DelayedTo::publish(client.namespace, client.log_id(), Some(topic), *last_value);
    let timestamp = logs.catalog.utc;
    let due_at = deadline.to_utc(logs.catalog.stamp());
    let run = logs.index.runs.get_mut(span.run)?;
    let extra = run.extra.as_mut().map(Arc::make_mut).ok_or_else(|| inconsistent("a will has no topic"))?;
    extra.due = Some(due_at);
    extra.expires_at = (*ttl_ms > 0).then(|| deadline.plus_ms(*ttl_ms));
    run.timestamp = timestamp;
    stored.due = Some(due);
    let StoredWill { labels, is_at_most_once, .. } = *stored;
    let owner = Some(owner);
    let listed_in = to.namespace().and_then(|namespace| logs.timer_list(namespace));
    let delayed = Delayed {
        to,
        span,
        labels,
        history: None,
        owner,
        was_due: None,
        backoff_from: None,
        is_at_most_once,
        listed_in,
        is_waiting: false,
        redriven: None,
    };
    logs.reserve_for(&delayed)?;
    logs.index.insert_delayed(deadline, delayed)
}

/// Discards the will that a session holds.
pub(super) fn discard_will(logs: &mut Logs<'_>, session: &mut StoredSession) -> io::Result<()> {
    let held = session.held_will();
    session.will = None;
    held.into_iter().for_each(|message| logs.catalog.forget_will(message));
    held.map_or(Ok(()), |message| logs.index.release(Span::single(message), None).map(drop))
}

/// Disconnects the session of the client at `key` if it has lost its inbox. Call it whenever a consumer attaches,
/// detaches or is lost.
pub(super) fn follow_inbox(logs: &mut Logs<'_>, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
    let inbox = &logs.catalog.destinations.get(key).inbox;
    match logs.catalog.session(key).map(|session| session.link) {
        Some(SessionLink::Connected(epoch)) if epoch != inbox.epoch() || !inbox.is_attached() => {
            disconnect_session(logs, key, emit)
        }
        _ => Ok(()),
    }
}

/// Closes the producer of a session, schedules its will and starts its expiry, unless it is disconnected already.
pub(super) fn disconnect_session(logs: &mut Logs<'_>, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
    logs.catalog.unwatch_will(key);
    let Some(mut session) = logs.catalog.take_session(key) else { return Ok(()) };
    if !matches!(session.link, SessionLink::Disconnected { .. }) {
        if let Some(producer) = logs.catalog.producers.key(logs.catalog.id_base.apply(session.producer)) {
            logs.close_producer(producer, emit);
        }
        let now = logs.catalog.time;
        let expiry_ms = session.expiry_ms;
        let after = |millis: u64| Time(now.0.saturating_add(millis));
        if let Some(stored) = &mut session.will {
            let delay_ms = stored.will.delay_ms.min(expiry_ms.unwrap_or(u64::MAX));
            schedule_will(logs, key, session.owner, stored, after(delay_ms))?;
        }
        session.link = SessionLink::Disconnected { until: expiry_ms.map(after) };
        session.away_since = (expiry_ms.is_none() && logs.catalog.rules().shares_offline_quota()).then_some(now);
    }
    logs.catalog.put_session(key, session);
    Ok(())
}
