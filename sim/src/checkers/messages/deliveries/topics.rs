//! The reader of a retained topic starts where it asked to, and skips only what has expired or was replaced. If
//! retention overtakes it, it is told exactly how many offsets it missed.

use std::collections::BTreeSet;

use restante_model::{Destination, Event, Removal, Role, Stored};
use restante_proto::{Epoch, Id, Offset};

use super::{Arrival, Owed, owed_to_consumer};
use crate::checkers::audit::{Audit, Moment, Record};
use crate::checkers::calls::links::LoggedLink;
use crate::guarantee::{Guarantee, Violation};
use crate::history::{DeliveryId, Received, Source};

/// Where a reader may be. A start such as `Latest` has several readings until the first message arrives.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    log: Id,
    after: Offset,
    /// That of its cursor.
    epoch: Option<Epoch>,
    /// The oldest state that its next read can reflect.
    since: usize,
}

impl Position {
    fn of(link: &LoggedLink) -> Self {
        Self { log: link.id, after: link.acked, epoch: Some(link.epoch), since: link.state }
    }

    /// Its log in a state, unless that is deleted or the cursor is fenced.
    fn log<'b>(self, audit: &'b Audit<'_>, state: usize) -> Option<&'b Destination> {
        let is_open =
            |log: &&Destination| self.epoch.is_none_or(|epoch| log.topic.cursors.values().any(|it| it.epoch == epoch));
        audit.state(state).destinations.get(&self.log).filter(is_open)
    }

    fn after_message(self, arrival: Arrival<'_, '_>, offset: Offset) -> Result<Self, Violation> {
        let Arrival { audit, at, .. } = arrival;
        arrival.require(
            offset > self.after,
            Guarantee::Deduplicated,
            "a reader got a message twice or before its start",
        )?;
        let is_next = (self.after.0 + 1..offset.0).all(|skipped| is_skippable(audit, self.log, Offset(skipped), at));
        arrival.require(is_next, Guarantee::Ordered, "a reader skipped a message without being told")?;
        let (since, stored) = (self.since..=at.known)
            .find_map(|state| Some((state, self.log(audit, state)?.messages.get(&offset)?)))
            .ok_or_else(|| {
                arrival.violation(Guarantee::Exclusive, "a reader got a message that its topic did not hold for it")
            })?;
        arrival.check_copy(stored, stored.delivery(offset), since)?;
        Ok(Self { after: offset, since, ..self })
    }

    fn after_missing(self, audit: &Audit<'_>, count: u64, at: Moment) -> Vec<Self> {
        let ends = self.after.0 + count..=skippable_end(audit, self.log, self.after, at).0 + count;
        let trimmed = (self.since..=at.known).filter_map(|state| Some(self.log(audit, state)?.topic.trimmed));
        trimmed.filter(|trimmed| ends.contains(&trimmed.0)).map(|after| Self { after, ..self }).collect()
    }
}

/// Whether a read that ended at `at` may leave out a message, because it was replaced or its own TTL was over.
pub(in crate::checkers) fn is_skippable(audit: &Audit<'_>, log: Id, skipped: Offset, at: Moment) -> bool {
    audit.log.events_of(log).take_while(|(state, _)| *state <= at.known).any(|(_, event)| match event {
        Event::Removed { offset, cause: Removal::Replaced, .. } => *offset == skipped,
        // No server's time is ahead of the stamp of a later entry.
        Event::Stored { offset, stored, .. } if *offset == skipped => stored.expires().is_some_and(|deadline| {
            let later = audit.history.ledger.get(audit.state_at(at.at + audit.round_trip));
            later.is_none_or(|entry| deadline.remaining_ms(entry.state.now).max(0) as u64 <= audit.clock_error_ms)
        }),
        _ => false,
    })
}

/// How far a reader may advance from `after` without receiving anything.
pub(in crate::checkers) fn skippable_end(audit: &Audit<'_>, log: Id, after: Offset, at: Moment) -> Offset {
    (after.0..u64::MAX)
        .map(|last| Offset(last + 1))
        .take_while(|next| is_skippable(audit, log, *next, at))
        .last()
        .unwrap_or(after)
}

fn starts(audit: &Audit<'_>, record: &Record<'_>) -> BTreeSet<Position> {
    let since = record.start.applied;
    let opened = record.opened().known;
    let Some(Source::Topic { topic, cursor: None, start }) = record.source() else {
        return record.links.iter().filter(|link| link.state <= opened).map(Position::of).collect();
    };
    let positions = audit.states(since..=opened).filter_map(|state| {
        let log = state.find(record.actor(state)?.namespace, Role::Topic, topic)?;
        Some(Position { log: log.id, after: log.position(*start).ok()?, epoch: None, since })
    });
    positions.collect()
}

/// Checks a reader, and returns where it may be before each of its waits.
pub(super) fn follow(audit: &Audit<'_>, record: &Record<'_>) -> Result<Vec<BTreeSet<Position>>, Violation> {
    let mut positions = vec![starts(audit, record)];
    for (index, (at, received)) in record.received().enumerate() {
        let current = positions[index].iter();
        let mut violation = None;
        let next: BTreeSet<_> = match received {
            Received::Message(DeliveryId::Offset { offset, .. }, seen) => {
                let results = current.map(|it| it.after_message(Arrival { audit, record, at, seen }, *offset));
                results.filter_map(|result| result.map_err(|found| _ = violation.get_or_insert(found)).ok()).collect()
            }
            Received::Missed(count) => current.flat_map(|it| it.after_missing(audit, *count, at)).collect(),
            Received::Moved(to) => {
                let is_later = |link: &&LoggedLink| {
                    link.state <= at.known && current.clone().any(|it| it.epoch < Some(link.epoch))
                };
                record.links.iter().filter(is_later).filter(|link| link.acked == *to).map(Position::of).collect()
            }
            _ => break,
        };
        if next.is_empty() {
            let wrong = record.violation(Guarantee::Honest, "a reader was told what did not happen").at(at.at);
            return Err(violation.unwrap_or(wrong.answers(format!("{:?}", positions[index]), received.to_string())));
        }
        positions.push(next);
    }
    Ok(positions)
}

pub(super) fn owed<'b, 'a>(audit: &Audit<'_>, record: &'b Record<'a>) -> Vec<Owed<'b, 'a>> {
    let Ok(positions) = follow(audit, record) else { return Vec::new() };
    owed_to_consumer(audit, record, "a message of a topic, or the end of its reader", |index, state| {
        // A topic keeps a tiered message whose TTL is over, but a read leaves it out.
        let end = audit.history.ledger.get(state).map_or(audit.end.at, |next| next.at);
        let lasts_ms = end.saturating_sub(audit.time_of(state)).as_millis() as u64 + audit.clock_error_ms;
        let is_live = |stored: &Stored| {
            stored
                .expires()
                .filter(|_| stored.is_tiered)
                .is_none_or(|deadline| deadline.remaining_ms(audit.state(state).now).max(0) as u64 > lasts_ms)
        };
        positions.get(index).into_iter().flatten().all(|position| {
            let is_next = |(offset, stored): (&Offset, &Stored)| *offset > position.after && is_live(stored);
            position.log(audit, state).is_none_or(|log| log.messages.iter().any(is_next))
        })
    })
}
