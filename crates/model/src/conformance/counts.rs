//! Compares counters and the next timer. Clients notice neither a slow leak nor a missing timer that is not due yet.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::{Message, Model, Role};

/// What a state machine counts, including internal objects.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Counts {
    /// Clients and reply inboxes.
    pub clients: u64,
    /// Open producers.
    pub producers: u64,
    /// Topics.
    pub topics: u64,
    /// Pending copies in inboxes and queues.
    pub backlog: u64,
    /// The size of their contents.
    pub backlog_bytes: u64,
    /// Distinct stored messages.
    pub messages: u64,
    /// Messages with an outstanding receipt.
    pub tracked: u64,
    /// Scheduled copies.
    pub delayed: u64,
    /// Messages with an expiry timer.
    pub ttl_timers: u64,
    /// Retained messages and last values with a time limit.
    pub retention_timers: u64,
}

/// Checks what a state machine reports after the model's last entry.
///
/// # Errors
/// A count differs, or the next timer is later than the model's.
pub fn check_counts(model: &Model, actual: Counts, next_timer_ms: Option<u64>) -> Result<(), String> {
    let exactly = |count: usize| count..=count;
    let backlog =
        || model.pending().filter(|(it, ..)| it.role != Role::Topic).map(|(.., it)| it.message.bytes() as usize);
    for (name, actual, expected) in [
        ("clients", actual.clients, exactly(model.destinations.values().filter(|it| it.is_inbox()).count())),
        ("producers", actual.producers, exactly(model.producers.size())),
        ("topics", actual.topics, exactly(model.all_contents().map(|(_, it)| it.topics.size()).sum())),
        ("pending messages", actual.backlog, exactly(backlog().count())),
        ("pending bytes", actual.backlog_bytes, exactly(backlog().sum())),
        ("stored messages", actual.messages, stored_messages(model)),
        ("outstanding receipts", actual.tracked, exactly(model.tracked.size())),
        ("scheduled messages", actual.delayed, exactly(model.scheduled.size())),
        ("TTL timers", actual.ttl_timers, ttl_timers(model)),
        ("retention timers", actual.retention_timers, exactly(model.kept().filter_map(|it| it.until).count())),
    ] {
        let nearest = (actual as usize).clamp(*expected.start(), *expected.end());
        if nearest as u64 != actual {
            return Err(format!("the state machine counts {actual} {name}, but the model has {nearest}"));
        }
    }
    // A deadline beyond this is never reached, and the state machine may round it.
    let never = i64::MAX as u64;
    match (model.next_timer(), next_timer_ms.unwrap_or(never)) {
        (Some(due), next) if due.0 < next.min(never) => {
            Err(format!("a timer is due at {due} ms, but the state machine's next one is {next_timer_ms:?}"))
        }
        _ => Ok(()),
    }
}

fn copies(model: &Model) -> impl Iterator<Item = &Arc<Message>> {
    model
        .pending()
        .map(|(.., stored)| stored)
        .chain(model.remains.values())
        .chain(model.dead_letters.values().map(|it| &it.stored))
        .chain(model.parked_letters.values().map(|it| &it.stored))
        .chain(model.held_copies.values().map(|it| &it.stored))
        .chain(model.cancelled_jobs.values().map(|it| &it.stored))
        .filter(|stored| !stored.is_tiered)
        .chain(model.scheduled.values().map(|it| &it.stored))
        .map(|it| &it.message)
}

/// The state machine counts copies per run, so it may count a message that has ended while another has several.
fn stored_messages(model: &Model) -> RangeInclusive<usize> {
    let wills = model.sessions.values().filter(|it| it.is_connected).filter_map(|it| Some(&it.will.as_ref()?.1));
    let mut all = Vec::from_iter(copies(model).chain(wills).chain(model.kept().map(|kept| &kept.message)));
    all.sort_by_key(|message| message.id);
    let runs = all.chunk_by(|a, b| a.run == b.run);
    let at_most = runs.map(|copies| copies.len().min((copies[0].run.end.0 - copies[0].run.start.0) as usize)).sum();
    all.chunk_by(|a, b| a.id == b.id).count()..=at_most
}

/// A message needs a timer while a copy can expire, and may keep it while any copy is pending.
fn ttl_timers(model: &Model) -> RangeInclusive<usize> {
    let needed = model.pending().filter(|(.., stored)| stored.expires().is_some() && stored.can_expire());
    let allowed = copies(model).filter(|message| message.expires.is_some());
    BTreeSet::from_iter(needed.map(|(.., it)| it.message.id)).len()..=BTreeSet::from_iter(allowed.map(|it| it.id)).len()
}
