//! P5 (honest) for reads: an answer and its messages are the model's in some state during the call.
//!
//! That includes P11 (explained): the number of messages with each cause, and the counters of those that ended without an ack.

use std::collections::BTreeMap;
use std::time::Duration;

use restante_model::{Event, Messages, Model, Role, normalize};
use restante_proto::messaging::retention::{Bookmark, Start};
use restante_proto::messaging::sharing::Address;
use restante_proto::monitoring::overview::{Details, Item, OverviewQuery, Sort};
use restante_proto::request::query::{Answer, Query};
use restante_proto::routing::{RoutingAnswer, RoutingQuery};
use restante_proto::security::auth::Actor;
use restante_proto::{Offset, Timestamp, limits};
use serde_json::Value;

use super::failures::may_be_interrupted;
use super::searches;
use crate::checkers::audit::{Audit, Checked, Record, ensure};
use crate::checkers::messages::deliveries::topics::{is_skippable, skippable_end};
use crate::checkers::messages::deliveries::{Owed, presence, shows};
use crate::checkers::security::logins::log_in;
use crate::checkers::timing::schedules;
use crate::guarantee::Guarantee;
use crate::history::{Action, Delivery, Known, Reply, brief};
use crate::plan::Protocol;

/// A page that has this many bytes of content may end before its limit, whatever the settings.
const SHORT_PAGE_BYTES: usize = limits::HTTP_SMALL_BYTES / 2;

pub(in crate::checkers) fn check(
    audit: &Audit<'_>,
    record: &Record<'_>,
    (query, wait_ms): (&Query, u32),
    answer: &Known<Answer>,
    messages: &[Delivery],
) -> Checked {
    if let Query::Presence { since } = query {
        return presence::check_poll(audit, record, *since, &answer.pattern()["Presence"]);
    }
    let mut pattern = answer.pattern().clone();
    match query {
        Query::Schedule(_) => schedules::take_next(audit, record, &mut pattern["Schedule"])?,
        Query::Schedules { .. } => {
            let mut items = pattern["Schedules"]["items"].as_array_mut().into_iter().flatten();
            items.try_for_each(|info| schedules::take_next(audit, record, info))?;
        }
        _ => {}
    }
    let read = Read { audit, record, answer: &Known::partly(pattern), messages };
    let is_answer_to = |query: &Query| audit.states(record.window()).any(|state| read.is_answer_in(state, query));
    ensure(
        is_answer_to(query)
            || read.continuations(query).iter().any(is_answer_to)
            || read.is_joined_listing(query)
            || read.is_overview_in_steps(query)
            || searches::is_page(audit, record, query, answer),
        || {
            let state = audit.state(record.end.known);
            let expected = match record.actor(state).map(|actor| state.answer_with_messages(actor, query)) {
                Some(Ok((answer, messages))) => {
                    format!(
                        "{:?} {}",
                        Known::exactly(&normalize(answer)),
                        brief(&Vec::from_iter(messages.iter().map(|it| &it.0)))
                    )
                }
                other => brief(&other),
            };
            let guarantee = if matches!(query, Query::Why(_)) { Guarantee::Explained } else { Guarantee::Honest };
            record
                .violation(guarantee, "an answer is not the model's")
                .answers(expected, format!("{answer:?} {messages:?}"))
        },
    )?;
    read.check_long_poll(query, Duration::from_millis(wait_ms.into()).min(limits::READ_WAIT_MAX))
}

/// The periods in which a query kept waiting for a job that had ended.
pub(in crate::checkers) fn owed<'b, 'a>(audit: &Audit<'_>, record: &'b Record<'a>) -> Vec<Owed<'b, 'a>> {
    let Action::Query { query: query @ Query::Job { .. }, wait_ms: 1.. } = record.action else { return Vec::new() };
    Owed::whenever(audit, record, "the end of a job", record.start.at..record.end.min(record.released).at, |number| {
        !is_pending_job(record, audit.state(number), query)
    })
}

/// Whether the answer to `query` in `state` is a job that has not ended.
fn is_pending_job(record: &Record<'_>, state: &Model, query: &Query) -> bool {
    let answer = record.actor(state).map(|actor| state.answer(actor, query));
    matches!(answer, Some(Ok(Answer::Job(job))) if !job.state.has_ended())
}

/// The limit of a query whose page a server may shorten.
fn limit_mut(query: &mut Query) -> Option<&mut u32> {
    match query {
        Query::Peek { limit, .. }
        | Query::Read { limit, .. }
        | Query::Scheduled { limit, .. }
        | Query::Backlog { limit, .. }
        | Query::Retained { limit, .. }
        | Query::Clients { limit, .. }
        | Query::Topics { limit, .. }
        | Query::Subscribers { limit, .. } => Some(limit),
        Query::Routing(query) => match &mut **query {
            RoutingQuery::Bindings { limit, .. } => Some(limit),
            _ => None,
        },
        _ => None,
    }
}

/// What a client got for a query.
struct Read<'b, 'a> {
    audit: &'b Audit<'a>,
    record: &'b Record<'a>,
    answer: &'b Known<Answer>,
    messages: &'b [Delivery],
}

impl Read<'_, '_> {
    fn is_answer_in(&self, state: &Model, query: &Query) -> bool {
        let Ok(actor) = &log_in(self.record.connect, state, Timestamp(0)) else { return false };
        let Ok((mut answer, messages)) = state.answer_with_messages(actor, query) else { return false };
        // An inbox and its MQTT session can subscribe to the same topic, and HTTP shows the policy that applies.
        if let (Query::Subscriptions { of: Address::Inbox(_), .. }, Answer::Subscriptions(page)) = (query, &mut answer)
            && self.record.is_http()
        {
            page.items.sort_by_key(|it| (it.filter.clone(), it.when_full));
            page.items.dedup_by_key(|it| it.filter.clone());
        }
        let rows = match &answer {
            Answer::Clients(page) => page.items.len(),
            Answer::Topics(page) => page.items.len(),
            Answer::Subscribers(page) => page.items.len(),
            Answer::Routing(answer) if let RoutingAnswer::Bindings(page, _) = &**answer => page.len(),
            _ => messages.len(),
        };
        // A backlog ends before a message that has expired since the last entry.
        let may_be_short = self.audit.has_small_buffers()
            // A page ends with its object.
            || matches!((&answer, messages.first()), (Answer::Read { next, .. }, Some((first, _)))
                if state.destinations[&next.log].messages[&first.offset].is_tiered)
            || messages.iter().map(|(_, content)| content.len() + limits::DELIVERY_BYTES_MAX).sum::<usize>()
                > SHORT_PAGE_BYTES
            || matches!((&answer, messages.get(self.messages.len())), (Answer::Backlog { registration, .. }, Some((next, _)))
                if is_skippable(self.audit, *registration, next.offset, self.record.end));
        let mut shorter = (1..rows as u32).filter(|_| may_be_short).filter_map(|limit| {
            let mut query = query.clone();
            *limit_mut(&mut query)? = limit;
            state.answer_with_messages(actor, &query).ok()
        });
        self.equals(state, actor, query, (answer, messages))
            || shorter.any(|page| self.equals(state, actor, query, page))
    }

    fn equals(&self, state: &Model, actor: &Actor, query: &Query, (answer, mut messages): (Answer, Messages)) -> bool {
        let is_shown = |seen, (metadata, content): &(restante_proto::wire::client::Delivery, _)| {
            shows(self.record, seen, metadata.clone(), content)
        };
        match (query, &answer) {
            (_, Answer::Read { next, .. }) => messages.retain(|it| {
                !is_skippable(self.audit, next.log, it.0.offset, self.record.end)
                    || self.messages.iter().any(|seen| is_shown(seen, it))
            }),
            // Without a consumer, messages are marked as the next attach would mark them.
            (_, Answer::Backlog { registration, .. }) => {
                let inbox = &state.destinations[registration].inbox;
                for (metadata, _) in &mut messages {
                    metadata.redelivered |= inbox.consumer.is_none() && metadata.offset <= inbox.possibly_seen_up_to;
                }
            }
            // The order of the topics of scheduled publishes is not specified.
            (Query::Scheduled { to: None, after, .. }, _) => {
                let all =
                    state.answer_with_messages(actor, &Query::Scheduled { to: None, after: *after, limit: u32::MAX });
                let all = all.map(|(_, all)| all).unwrap_or_default();
                messages = self
                    .messages
                    .iter()
                    .filter_map(|seen| all.iter().find(|it| is_shown(seen, it)))
                    .take(messages.len())
                    .cloned()
                    .collect();
            }
            (Query::Overview(query), Answer::Overview(_))
                if matches!(query.sort, Sort::Rate | Sort::Stall | Sort::Age) =>
            {
                return self.is_overview_in_any_order(state, actor, query);
            }
            _ => {}
        }
        messages.len() == self.messages.len()
            && self.messages.iter().zip(&messages).all(|(seen, expected)| is_shown(seen, expected))
            && self.is_answer(answer)
    }

    /// Whether the client has seen `answer`. Consumers that have all stalled for 0 ms at an entry may differ a moment later,
    /// so an overview may name any of them.
    fn is_answer(&self, answer: Answer) -> bool {
        let Answer::Overview(overview) = &answer else { return self.answer.matches(&normalize(answer)) };
        let mut pattern = self.answer.pattern().clone();
        for (index, item) in overview.items.iter().enumerate() {
            if let Details::Queue(queue) = &item.details
                && queue.stalled_consumer.as_ref().is_some_and(|it| it.stalled_ms == 0)
                && let Some(seen) = pattern.pointer_mut(&format!("/Overview/items/{index}/details/Queue"))
                && let Some(seen) =
                    seen.as_object_mut().filter(|it| it.get("stalled_consumer").is_some_and(|it| it.is_object()))
            {
                seen.remove("stalled_consumer");
            }
        }
        Known::partly(pattern).matches(&normalize(answer))
    }

    /// Servers measure rates and ages, so the model cannot sort by them. A server chooses and adds up the items, applies
    /// entries while it reads their ages, and then describes the chosen ones as they are in `state`.
    fn is_overview_in_any_order(&self, state: &Model, actor: &Actor, query: &OverviewQuery) -> bool {
        let overview = |state: &Model, query: &OverviewQuery| match state.answer(actor, &Query::Overview(query.clone()))
        {
            Ok(Answer::Overview(overview)) => Some(overview),
            _ => None,
        };
        let all_pages = OverviewQuery { offset: 0, limit: u32::MAX, ..query.clone() };
        let unfiltered = OverviewQuery { has_backlog: false, is_dead_letter_queue: None, ..all_pages.clone() };
        let Some(described) = overview(state, &unfiltered) else { return false };
        let describe = |item: &Item| described.items.iter().find(|it| it.name == item.name);
        let seen = self.answer.pattern()["Overview"]["items"].as_array().cloned().unwrap_or_default();
        let position = |item: &Item| seen.iter().position(|it| it["name"] == item.name.as_str()).unwrap_or(usize::MAX);
        self.audit.states(self.record.window()).skip_while(|later| !std::ptr::eq(*later, state)).any(|scanned| {
            let (Some(mut page), Some(mut all)) = (overview(scanned, query), overview(scanned, &all_pages)) else {
                return false;
            };
            // A chosen item is missing from the page only if it was deleted.
            all.items.sort_by_key(|item| (position(item), describe(item).is_some()));
            page.items = all.items.iter().take(page.items.len()).filter_map(describe).cloned().collect();
            self.is_answer(Answer::Overview(page))
        })
    }

    /// With a small work budget, a server describes the chosen items of an overview in several steps. Each row must then be that
    /// of some state, and the choice and the sums must be those of one.
    fn is_overview_in_steps(&self, query: &Query) -> bool {
        let Self { audit, record, .. } = *self;
        let Query::Overview(asked) = query else { return false };
        let mut choice = self.answer.pattern().clone();
        let Some(rows) = choice["Overview"]["items"].as_array_mut() else { return false };
        let is_of_some_state = |row: &Value| {
            let name = serde::Deserialize::deserialize(&row["name"]).ok();
            let only = Query::Overview(OverviewQuery { name, ..OverviewQuery::new(asked.listing, Sort::Name) });
            let answer = &Known::partly(serde_json::json!({ "Overview": { "items": [row] } }));
            audit.states(record.window()).any(|state| Read { answer, ..*self }.is_answer_in(state, &only))
        };
        if audit.plan.mix.work_limit == 0 || !rows.iter().all(is_of_some_state) {
            return false;
        }
        rows.iter_mut().for_each(|row| *row = serde_json::json!({ "name": row["name"] }));
        let answer = &Known::partly(choice);
        audit.states(record.window()).any(|state| Read { answer, ..*self }.is_answer_in(state, query))
    }

    /// The client library joins the pages of a listing, which reflect different states. Each row must be that of some
    /// state, and a row that all states have must be there.
    fn is_joined_listing(&self, query: &Query) -> bool {
        let Self { audit, record, .. } = *self;
        let pointer = match query {
            _ if record.protocol() != Protocol::Library || !audit.has_small_buffers() => return false,
            Query::Clients { after: None, .. } => "/Clients/items",
            Query::Topics { after: None, .. } => "/Topics/items",
            Query::Scheduled { after: None, .. } => "/Scheduled/items",
            _ => return false,
        };
        let rows = |answer: &Known<Answer>| answer.pattern().pointer(pointer)?.as_array().cloned();
        let listings = Vec::from_iter(
            audit
                .states(record.window())
                .filter_map(|state| rows(&Known::exactly(&state.answer(record.actor(state)?, query).ok()?))),
        );
        let (Some(seen), Some(newest)) = (rows(self.answer), listings.first()) else { return false };
        let mut lasting = newest.iter().filter(|row| listings.iter().all(|listing| listing.contains(row)));
        seen.iter().all(|row| listings.iter().any(|listing| listing.contains(row)))
            && lasting.all(|row| seen.iter().filter(|it| *it == row).count() == 1)
    }

    /// The reads into which a server may turn a read: it fixes the start before it waits, and skips empty pages.
    fn continuations(&self, query: &Query) -> Vec<Query> {
        let Query::Read { topic, start, cursor, limit } = query else { return Vec::new() };
        let mut starts = Vec::from_iter(self.audit.states(self.record.window()).filter_map(|state| {
            let log = state.find(self.record.actor(state)?.namespace, Role::Topic, topic)?;
            Some((log.id, log.position(*start).ok()?))
        }));
        starts.dedup();
        let bookmarks = starts.into_iter().flat_map(|(log, first)| {
            (first.0..=skippable_end(self.audit, log, first, self.record.end).0)
                .map(move |after| Bookmark { log, after: Offset(after) })
        });
        bookmarks
            .map(|at| Query::Read {
                topic: topic.clone(),
                start: Start::Bookmark(at),
                cursor: cursor.clone(),
                limit: *limit,
            })
            .collect()
    }

    /// A long poll returns when it has something to report, and otherwise waits for as long as it was asked to.
    fn check_long_poll(&self, query: &Query, wait: Duration) -> Checked {
        let Self { audit, record, .. } = *self;
        let due = record.start.at + audit.round_trip;
        let took = record.end.at - record.start.at;
        let has_waited = took + Duration::from_millis(audit.clock_error_ms) >= wait;
        let is_timely = match (query, self.messages.first()) {
            // A redrive may bring the job back before the answer is read. `owed` finds an answer that is late.
            (Query::Job { .. }, _) => {
                has_waited || audit.states(record.window()).any(|state| !is_pending_job(record, state, query))
            }
            (Query::Read { .. }, None) => self.answer.pattern()["Read"]["missed"] != 0 || has_waited,
            (Query::Read { topic, .. }, Some(first)) if record.end.at > due => {
                let recent =
                    audit.log.events_between(audit.state_at(record.end.at - audit.round_trip), record.end.known);
                recent.iter().any(|(_, event)| {
                    matches!(event, Event::Stored { place, offset, .. }
                    if place.address.name() == Some(topic) && first.metadata.pattern()["offset"] == offset.0)
                })
            }
            _ => true,
        };
        ensure(is_timely || may_be_interrupted(audit, record, record.start, record.end), || {
            record.violation(Guarantee::OnTime, "a long poll returned early or missed a message")
        })
    }
}

/// A status has the model's backlog at its applied index. Servers agree on digests, and on the leader of a term.
pub(in crate::checkers) fn check_statuses(audit: &Audit<'_>) -> Checked {
    let mut claims = BTreeMap::new();
    for record in audit.judged() {
        let Some(Ok(Reply::Status(status))) = record.outcome else { continue };
        let status = status.pattern();
        let Some(index) = status["applied_index"].as_u64().filter(|index| *index > 0) else { continue };
        let state = audit.state(audit.history.ledger.partition_point(|entry| entry.index <= index));
        let count = |clients: usize| Value::from(clients);
        claims.insert(
            ("backlog", index),
            count(state.pending().filter(|(it, ..)| matches!(it.role, Role::Client | Role::Queue)).count()),
        );
        claims.insert(
            ("clients", index),
            count(state.destinations.values().filter(|it| it.role == Role::Client).count()),
        );
        let leads = status["term"].as_u64().filter(|_| status["role"] == "leader").map(|term| ("server", term));
        // A digest comes with its own index, and the counts are read after it.
        let fields: &[_] = if status["digest"].is_null() { &["backlog", "clients"] } else { &["digest"] };
        for key @ (field, _) in fields.iter().map(|field| (*field, index)).chain(leads) {
            if !status[field].is_null() {
                let expected = claims.entry(key).or_insert_with(|| status[field].clone());
                ensure(*expected == status[field], || {
                    let violation = record.violation(Guarantee::Honest, format!("a status has the wrong {field}"));
                    violation.answers(expected.to_string(), status[field].to_string())
                })?;
            }
        }
    }
    Ok(())
}
