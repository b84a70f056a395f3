//! P1 to P4, P7, P9 and P12 for consumers: each receives what the model holds for it, in order and without delay, and learns of gaps.

mod inboxes;
pub(in crate::checkers) mod presence;
mod queues;
pub(in crate::checkers) mod topics;

use restante_proto::request::command::{DEFAULT_TASK, TASK};
use std::collections::BTreeMap;
use std::ops::Range;
use std::time::Duration;

use bytes::Bytes;
use restante_model::Stored;
use restante_proto::ErrorCode;
use restante_proto::request::command::{Headers, decode_content, encode_content};
use restante_proto::routing::headers::{COPY_KEY, DELAY, negate_delay};
use restante_proto::wire::client;

use super::receipts;
use crate::checkers::audit::{Audit, Checked, Moment, Record, ensure};
use crate::checkers::availability::available::Wait;
use crate::checkers::calls::links::is_command_of;
use crate::checkers::calls::{failures, queries, results};
use crate::checkers::security::authorized::{
    REVOCATION_TIME, check_permitted, is_logged_out, is_revoked, last_throttled, needs_of,
};
use crate::checkers::timing::schedules;
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Delivery, Known, Label, Received, Source};
use crate::plan::Protocol;

/// Checks all that the consumer of `record` has received, if the call opens one.
pub(in crate::checkers) fn check(audit: &Audit<'_>, record: &Record<'_>) -> Checked {
    match record.source() {
        None => return Ok(()),
        Some(Source::Inbox { .. }) => inboxes::check(audit, record)?,
        Some(Source::Queue { .. }) => queues::check(audit, record)?,
        Some(Source::Topic { .. }) => _ = topics::follow(audit, record)?,
        Some(Source::Presence) => presence::check(audit, record)?,
    }
    record.received().try_for_each(|(at, received)| match received {
        Received::Ended(failure) => failures::check(audit, record, failure, at),
        _ => Ok(()),
    })
}

/// Whether a client of `record` that sees `seen` was given this message. The TTL is checked apart.
pub(in crate::checkers) fn shows(
    record: &Record<'_>,
    seen: &Delivery,
    mut metadata: client::Delivery,
    content: &Bytes,
) -> bool {
    // The AMQP checker verifies which messages have their delay negated.
    let is_negated = seen.headers.iter().flatten().any(|(name, value)| name == DELAY && value.starts_with('-'));
    let negated = negate_delay(content).filter(|_| is_negated).map(Bytes::from);
    metadata.content_bytes = negated.as_ref().map_or(metadata.content_bytes, |it| it.len() as u32);
    let (mut headers, payload) = decode_content(negated.as_ref().unwrap_or(content)).unwrap_or_default();
    // No client may see the keys of `BCC`.
    if headers.extract_if(.., |(name, _)| name == COPY_KEY).count() > 0 {
        metadata.content_bytes = (encode_content(&headers, &[]).len() + payload.len()) as u32;
    }
    // A lease names the default task that its queue had when the server read the message.
    if let Some(task) = seen.headers.iter().flatten().find(|(name, _)| name == DEFAULT_TASK)
        && headers.iter().all(|(name, _)| name != TASK)
    {
        headers.push(task.clone());
        metadata.content_bytes = (encode_content(&headers, &[]).len() + payload.len()) as u32;
    }
    metadata.ttl_ms = seen.metadata.pattern()["ttl_ms"].as_u64();
    seen.payload == payload
        && seen
            .headers
            .as_ref()
            .is_none_or(|seen| *seen == headers || (record.is_http() && as_map(seen) == as_map(&headers)))
        && seen.metadata.matches(&metadata)
}

/// Headers as the HTTP API shows them.
fn as_map(headers: &Headers) -> BTreeMap<&str, String> {
    let mut map = BTreeMap::<_, Vec<&str>>::new();
    headers.iter().for_each(|(name, value)| map.entry(name.as_str()).or_default().push(value));
    map.into_iter().map(|(name, values)| (name, values.join(", "))).collect()
}

/// A message that a consumer has received.
#[derive(Clone, Copy)]
struct Arrival<'b, 'a> {
    audit: &'b Audit<'a>,
    record: &'b Record<'a>,
    at: Moment,
    seen: &'a Delivery,
}

impl Arrival<'_, '_> {
    fn violation(self, guarantee: Guarantee, rule: &str) -> Violation {
        let mut violation = self.record.violation(guarantee, rule).at(self.at.at);
        violation.text += &format!(", received {}", self.seen);
        violation.subjects.splice(0..0, Label::of(&self.seen.payload).map(|label| Subject::Message(label.0)));
        violation
    }

    fn require(self, condition: bool, guarantee: Guarantee, rule: &str) -> Checked {
        ensure(condition, || self.violation(guarantee, rule))
    }

    /// Compares it with the model's copy, which the consumer could first be given in the state `since`.
    fn check_copy(self, stored: &Stored, metadata: client::Delivery, since: usize) -> Checked {
        let Self { audit, record, at, seen } = self;
        // Some protocols show no history, and so no gap.
        if let Some(history) = seen.metadata.pattern().get("history") {
            let told = history["missed"].as_u64().unwrap_or(0);
            let missed = metadata.history.as_ref().map_or(0, |it| it.missed);
            ensure(told == missed, || {
                self.violation(Guarantee::Kept, "a delivery misstates a gap")
                    .answers(format!("{missed} missed"), format!("{told} missed"))
            })?;
        }
        ensure(shows(record, seen, metadata.clone(), &stored.message.content), || {
            let (headers, payload) = decode_content(&stored.message.content).unwrap_or_default();
            let expected = Delivery { metadata: Known::exactly(&metadata), headers: Some(headers), payload };
            self.violation(Guarantee::Honest, "a delivery differs from the model's")
                .answers(format!("{expected:?}"), format!("{seen:?}"))
        })?;
        let ready_at = audit.time_of(since).max(record.start.at);
        check_permitted(audit, record, since..=at.known, ready_at)?;
        let left_ms = stored.expires().map(|deadline| deadline.remaining_ms(audit.state(since).now).max(0) as u64);
        let most_ms = left_ms
            .map(|left| left.saturating_add(audit.clock_error_ms).saturating_add(audit.round_trip.as_millis() as u64));
        let has_ttl = seen.metadata.pattern().get("ttl_ms").is_none_or(|ttl| ttl.is_null() == most_ms.is_none());
        self.require(has_ttl, Guarantee::OnTime, "a delivery misstates whether it expires")?;
        if let Some((ttl_ms, left_ms)) = seen.metadata.pattern()["ttl_ms"].as_u64().zip(left_ms) {
            let passed_ms = (at.at.saturating_sub(audit.time_of(since)) + audit.round_trip).as_millis() as u64;
            let least_ms = left_ms.saturating_sub(passed_ms).saturating_sub(audit.clock_error_ms);
            let is_right = (least_ms..=most_ms.unwrap_or(u64::MAX)).contains(&ttl_ms)
                || audit.is_disturbed(record, audit.time_of(since), at.at);
            self.require(is_right, Guarantee::OnTime, "a delivery misstates its remaining TTL")?;
        }
        // Only the client library watches the messages that it has buffered, and not those of topics.
        let is_watched =
            record.protocol() == Protocol::Library && !matches!(record.source(), Some(Source::Topic { .. }));
        let waited = if is_watched { at.at } else { ready_at }.saturating_sub(audit.time_of(since));
        let is_live =
            most_ms.is_none_or(|most| waited.as_millis() as u64 <= most) || audit.is_disturbed(record, ready_at, at.at);
        self.require(is_live, Guarantee::OnTime, "a message was delivered after it had expired")
    }
}

/// A period of more than a round trip in which the cluster owed a client something.
pub(in crate::checkers) struct Owed<'b, 'a> {
    record: &'b Record<'a>,
    what: &'static str,
    during: Range<Duration>,
}

impl<'b, 'a> Owed<'b, 'a> {
    /// The parts of `during` in which the number of the current state satisfies `is_owed`.
    pub fn whenever(
        audit: &Audit<'_>,
        record: &'b Record<'a>,
        what: &'static str,
        during: Range<Duration>,
        is_owed: impl Fn(usize) -> bool,
    ) -> Vec<Self> {
        let mut owed = Vec::new();
        let mut since = during.start;
        while since + audit.round_trip < during.end {
            // Searching backwards from the end of a round trip skips most states.
            let first = audit.state_at(since);
            let due = audit.state_at(since + audit.round_trip);
            let free = (first..=due).rev().chain(due + 1..=audit.state_at(during.end)).find(|state| !is_owed(*state));
            if free.is_none_or(|free| free > due) {
                owed.push(Self { record, what, during: since..free.map_or(during.end, |free| audit.time_of(free)) });
            }
            since = free.and_then(|free| audit.history.ledger.get(free)).map_or(during.end, |next| next.at);
        }
        owed
    }
}

fn all_owed<'b, 'a>(audit: &'b Audit<'a>) -> Vec<Owed<'b, 'a>> {
    let mut owed = receipts::owed(audit);
    for record in audit.judged() {
        owed.extend(match record.source() {
            None => results::owed(audit, record).into_iter().chain(queries::owed(audit, record)).collect(),
            Some(Source::Inbox { .. }) => inboxes::owed(audit, record),
            Some(Source::Queue { .. }) => queues::owed(audit, record),
            Some(Source::Topic { .. }) => topics::owed(audit, record),
            Some(Source::Presence) => presence::owed(audit, record),
        });
    }
    // After a revocation, a consumer resumes or is told that it has ended. A receipt or an ack may be lost with it.
    owed.retain(|Owed { record, during, .. }| {
        let (from, to) = match record.source() {
            Some(_) => (audit.moment(during.start), during.start + audit.round_trip),
            None => (audit.call(record.handle()).start, during.end),
        };
        !is_revoked(audit, record, from, audit.moment(to))
    });
    owed.extend(audit.judged().flat_map(|record| owed_revocations(audit, record)));
    for Owed { record, during, .. } in &mut owed {
        let throttled = last_throttled(audit, record.connection, during.start, during.end).unwrap_or_default();
        // A consumer that attaches again has to start over whenever a rival has been quicker.
        let commands = audit.log.between(audit.state_at(during.start), audit.state_at(during.end)).iter();
        let mut races = commands.filter(|it| matches!(it.error(), Some(ErrorCode::EpochMismatch { .. })));
        let lost = races.rfind(|it| is_command_of(audit, record, it)).map_or(during.start, |it| it.at);
        *during = audit.timed_part(&record.process.client, lost.max(throttled)..during.end);
    }
    owed.retain(|it| it.during.start + audit.round_trip < it.during.end);
    owed.extend(owed_timers(audit));
    let step = |during| Some(Owed { record: audit.calls().next()?, what: "an occurrence of a schedule", during });
    owed.extend(schedules::overdue(audit).into_iter().filter_map(step));
    owed
}

/// The periods in which the consumer of `record` waited although `is_owed` held for that wait and the current state.
fn owed_to_consumer<'b, 'a>(
    audit: &Audit<'_>,
    record: &'b Record<'a>,
    what: &'static str,
    is_owed: impl Fn(usize, usize) -> bool,
) -> Vec<Owed<'b, 'a>> {
    let waits = record.receptions.iter().map(|it| it.start.at..it.end.min(record.released).at).enumerate();
    waits
        .flat_map(|(index, during)| Owed::whenever(audit, record, what, during, |state| is_owed(index, state)))
        .collect()
}

fn owed_revocations<'b, 'a>(audit: &Audit<'_>, record: &'b Record<'a>) -> Vec<Owed<'b, 'a>> {
    let mut owed = owed_to_consumer(audit, record, "the end of a revoked consumer", |_, number| {
        let state = audit.state(number);
        is_logged_out(audit, record, state, audit.time_of(number))
            || record.actor(state).is_some_and(|actor| state.authorize(actor, &needs_of(audit, record)).is_err())
    });
    owed.iter_mut().for_each(|it| it.during.start += REVOCATION_TIME);
    owed
}

/// The model fires a timer with the first entry after its deadline, so a timer is on time if there is such an entry.
fn owed_timers<'b, 'a>(audit: &'b Audit<'a>) -> impl Iterator<Item = Owed<'b, 'a>> {
    let ledger = &audit.history.ledger;
    let ends = ledger.iter().skip(1).map(|next| next.at).chain([audit.end.at]);
    ledger.iter().zip(ends).filter(|(entry, end)| entry.at + audit.round_trip < *end).filter_map(|(entry, end)| {
        let left_ms = entry.state.next_timer()?.0.saturating_sub(entry.state.now.elapsed.0);
        let due = entry.at + Duration::from_millis(left_ms.saturating_add(audit.clock_error_ms));
        let record = audit.calls().next()?;
        (due + audit.round_trip < end).then_some(Owed { record, what: "a timer of the cluster", during: due..end })
    })
}

/// The long periods in which a client was owed a message, a receipt, an ack, a timer or the end of its consumer.
pub(crate) fn waits(audit: &Audit<'_>) -> Vec<Wait> {
    let wait = |Owed { record, what, during }| Wait {
        client: record.process.client.clone(),
        what: what.to_owned(),
        during: audit.store_outage_end(record, during.start, during.end).unwrap_or(during.start)..during.end,
        subjects: vec![Subject::Call(record.id.0)],
        budgeted_from: (record.protocol() == Protocol::Library).then_some(during.start),
    };
    all_owed(audit).into_iter().map(wait).collect()
}

/// Only a fault or a full link can make such a wait last longer than a round trip.
pub(in crate::checkers) fn check_waits(audit: &Audit<'_>) -> Vec<Violation> {
    let unexplained = all_owed(audit)
        .into_iter()
        .filter(|it| !audit.is_disturbed(it.record, it.during.start, it.during.start + audit.round_trip));
    let violations =
        unexplained.filter(|it| !audit.is_congested(it.during.start)).map(|Owed { record, what, during }| {
            let violation = record.violation(Guarantee::Available, format!("nothing explains the wait for {what}"));
            violation
                .at(during.start + audit.round_trip)
                .answers(format!("at most {:?}", audit.round_trip), format!("{during:?}"))
        });
    violations.collect()
}
