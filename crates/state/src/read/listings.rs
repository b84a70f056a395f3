//! Turns a [`Query`] into a [`Scan`], and lists what the caller may see of a namespace.

use std::ops::Bound;

use restante_proto::job::schedule::ScheduleInfo;
use restante_proto::messaging::sharing::Address;
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::request::query::{Answer, ConsumerInfo, CursorInfo, Page, Query, QueueInfo, Scheduled};
use restante_proto::security::access::{AccessAnswer, AccessQuery};
use restante_proto::security::permission::{Action, Grants, Kind, Permission};
use restante_proto::wire::client::{Subscriber, TopicInfo};
use restante_proto::{ConsumerId, ErrorCode, Id, Name, RegistrationId, Time};

use super::answers::{capped_names, schedule_info};
use super::pages::{MessagePage, capped, is_visible};
use super::scan::{PartialPage, Scan, ScanStep, ScanStop};
use super::views::PendingRun;
use super::{access, jobs, overview, ownership, routing, search, sessions, subscriptions, usage, why};
use crate::catalog::destination::{Destination, Role};
use crate::catalog::queuing::schedules::StoredSchedule;
use crate::entry::actor::Principal;
use crate::entry::work::WorkBudget;
use crate::index::delays::DelayedTo;
use crate::index::log::Located;
use crate::index::store::inconsistent;
use crate::index::timers::{Timer, delay_key};

/// Maximum number of destinations that one page of scheduled messages passes over.
const SKIPPED_PER_PAGE_MAX: usize = 4096;

impl<'a> Scan<'a, (Answer, Vec<PendingRun>)> {
    /// Answers a query as [`crate::StateMachine::answer`] describes. The number of steps has no effect on where a page ends.
    pub fn query(grants: &'a Grants, query: &'a Query, now: Time, max_bytes: usize) -> Self {
        let mut scan = Self::unchecked(grants, query, now, max_bytes);
        let Some(queue) = queue_read_by(query) else { return scan };
        Scan::new(move |reader, step| {
            reader.catalog.check_exclusive_user(grants.actor(), queue)?;
            scan.advance(reader, step)
        })
    }

    fn unchecked(grants: &'a Grants, query: &'a Query, now: Time, max_bytes: usize) -> Self {
        let answer = match query {
            Query::Queues { after, limit } => queues(grants, after, *limit, now).map(Answer::Queues),
            Query::Topics { after, limit } => topics(grants, after, *limit).map(Answer::Topics),
            Query::Bridges { after, limit } => super::bridges::list(grants, after, *limit, now).map(Answer::Bridges),
            Query::Schedules { after, limit } => schedules(grants, after, *limit).map(Answer::Schedules),
            Query::Cursors { topic, after, limit } => cursors(grants, topic, after, *limit, now).map(Answer::Cursors),
            Query::Subscribers { topic, after, limit } => {
                subscribers(grants, topic, *after, *limit).map(Answer::Subscribers)
            }
            Query::Subscriptions { of, after, limit } => {
                subscriptions::list(grants, of, after.as_ref(), *limit).map(Answer::Subscriptions)
            }
            Query::Sessions { after, limit } => sessions::list(grants, after, *limit, now).map(Answer::Sessions),
            Query::LastValues { branch, recursive, after, limit } => {
                sessions::last_values(grants, (branch, *recursive), after, *limit).map(Answer::LastValues)
            }
            Query::Jobs(request) => search::search(grants, request, max_bytes).map(Answer::Jobs),
            Query::JobDetails(job) => jobs::details(grants, job).map(Answer::JobDetails),
            Query::JobQueues(id) => jobs::queues_with(grants, *id).map(Answer::JobQueues),
            Query::Dependencies { job, from, limit, with_results } => {
                jobs::dependencies(grants, job, (*from, *limit, *with_results), max_bytes).map(Answer::Dependencies)
            }
            Query::Routing(query) => routing::answer(grants, query, max_bytes).map(Box::new).map(Answer::Routing),
            Query::Why(subject) => why::explain(grants, subject, now).map(Answer::Why),
            Query::Workers { after, limit } => {
                workers(grants, after, *limit, now).map(|consumers| Answer::Workers { consumers, pollers: Vec::new() })
            }
            Query::Usage(query) => usage::answer(grants, query).map(Answer::Usage),
            Query::Access(AccessQuery::Objects { user, after, limit }) => {
                ownership::list(grants, user.as_ref(), after, *limit).map(AccessAnswer::Objects).map(Answer::Access)
            }
            Query::Access(AccessQuery::Tokens { user, after, limit }) => {
                access::tokens(grants, user.as_ref(), after, *limit).map(AccessAnswer::Tokens).map(Answer::Access)
            }
            Query::Scheduled { to, after, limit } => {
                return scheduled(grants, to.as_ref(), *after, MessagePage::answer(capped(*limit), max_bytes));
            }
            _ => {
                return Scan::new(move |reader, step| {
                    step.begin_item()?;
                    let (answer, runs) = reader.answer(grants, query, now, max_bytes).map_err(ScanStop::Failed)?;
                    step.spend(grants.check_units("") + WorkBudget::ROW * (rows(&answer) + runs.len()) as u64);
                    Ok((answer, runs))
                });
            }
        };
        answer.map(|answer| (answer, Vec::new()))
    }
}

/// The queue whose messages a query shows.
fn queue_read_by(query: &Query) -> Option<&Name> {
    match query {
        Query::Peek { queue, .. } | Query::Job { queue, .. } => Some(queue),
        Query::Scheduled { to: Some(Address::Queue(queue)), .. } => Some(queue),
        Query::Jobs(search) => Some(&search.queue),
        Query::JobDetails(job) | Query::Dependencies { job, .. } | Query::Why(WhySubject::Job(job)) => Some(&job.queue),
        _ => None,
    }
}

/// Number of objects that were read for an answer that takes one step.
fn rows(answer: &Answer) -> usize {
    match answer {
        Answer::Tasks(tasks) => tasks.len(),
        Answer::JobDetails(job) => 8 + job.dependents.len() + job.payload_bytes as usize / 4096,
        Answer::Clients(page) => page.items.len(),
        Answer::Consumers(page) => page.items.len(),
        Answer::Queue(queue) => 1 + queue.stats.consumers as usize,
        Answer::Access(AccessAnswer::Users(page)) => page.items.len(),
        Answer::Access(AccessAnswer::Roles(page)) => page.items.len(),
        Answer::Access(AccessAnswer::Namespaces(page)) => page.items.len(),
        _ => 1,
    }
}

fn queues<'a>(grants: &'a Grants, after: &Option<Name>, limit: u32, now: Time) -> Scan<'a, Page<QueueInfo>> {
    let mut page = PartialPage::new(after, capped(limit));
    Scan::new(move |reader, step| {
        let after = page.after();
        let queues = reader.catalog.destinations.queues_after(grants.namespace(), after.as_ref());
        page.fill(step, queues.map(|it| (it.name.clone(), it)), |queue, step| {
            if !step.shows(grants, queue) {
                return Ok(None);
            }
            step.spend(reader.description_units(queue));
            reader.queue_info(queue, now.max(reader.catalog.time)).map(Some)
        })
    })
}

fn workers<'a>(
    grants: &'a Grants,
    after: &Option<(Name, ConsumerId)>,
    limit: u32,
    now: Time,
) -> Scan<'a, Page<(Name, ConsumerInfo)>> {
    let mut page = PartialPage::new(after, capped(limit));
    let mut from = after.clone().map_or(Bound::Unbounded, |(queue, _)| Bound::Included(queue));
    Scan::new(move |reader, step| {
        let catalog = reader.catalog;
        let start = from.clone();
        for queue in catalog.destinations.range(grants.namespace(), Role::Queue, start.as_ref()) {
            step.begin_item()?;
            // The id 0 stands for the start of the queue, and has no base to strip.
            let last = page.after().filter(|(name, id)| *name == queue.name && *id != Id(0));
            let last = last.map_or(Id(0), |(_, id)| catalog.id_base.strip(id));
            let is_shown = step.shows(grants, queue);
            for id in catalog.consumers.of_queue(queue.log_id(), last).take_while(|_| is_shown) {
                step.spend(WorkBudget::ROW);
                let Some(info) = reader.consumer_info(id, now.max(catalog.time)) else { continue };
                if let Some(full) = page.pass((queue.name.clone(), info.id), Some((queue.name.clone(), info))) {
                    return Ok(full);
                }
            }
            // The limit of the page bounds the work for one queue, so a queue can be one item.
            from = Bound::Excluded(queue.name.clone());
        }
        Ok(page.take(false))
    })
}

fn topics<'a>(grants: &'a Grants, after: &Option<Name>, limit: u32) -> Scan<'a, Page<TopicInfo>> {
    let mut page = PartialPage::new(after, capped_names(limit));
    Scan::new(move |reader, step| {
        let after = page.after();
        let destinations = &reader.catalog.destinations;
        let topics = reader.catalog.topics.after(grants.namespace(), after.as_ref());
        page.fill(step, topics.map(|it| (it.name.clone(), it)), |topic, step| {
            Ok(step.shows_topic(grants, &topic.name).then(|| TopicInfo {
                name: topic.name.clone(),
                subscribers: topic.subscribers().len() as u64,
                retained: destinations
                    .topic_key(topic.namespace, &topic.name)
                    .map(|it| destinations.get(it).messages()),
            }))
        })
    })
}

pub(super) fn shows_schedule(grants: &Grants, caller: Principal, stored: &StoredSchedule, step: &mut ScanStep) -> bool {
    step.spend(1 + 2 * stored.schedule.to.name().map_or(0, |name| grants.check_units(name)));
    stored.is_visible(caller, grants)
}

fn schedules<'a>(grants: &'a Grants, after: &Option<Name>, limit: u32) -> Scan<'a, Page<ScheduleInfo>> {
    let mut page = PartialPage::new(after, capped(limit));
    let caller = Principal::of(grants.actor());
    Scan::new(move |reader, step| {
        let after = page.after();
        let schedules = reader.catalog.schedules.after(grants.namespace(), after.as_ref());
        page.fill(step, schedules.map(|it| (it.name.clone(), it)), |stored, step| {
            step.spend(stored.schedule.headers.len() as u64);
            Ok(shows_schedule(grants, caller, stored, step).then(|| schedule_info(reader.catalog, stored, false)))
        })
    })
}

fn cursors<'a>(
    grants: &'a Grants,
    topic: &'a Name,
    after: &Option<Name>,
    limit: u32,
    now: Time,
) -> Scan<'a, Page<CursorInfo>> {
    let mut page = PartialPage::new(after, capped(limit));
    Scan::new(move |reader, step| {
        let topic = reader.catalog.destinations.get(reader.catalog.topic_log(grants.namespace(), topic)?);
        let cursors = reader.cursors_after(topic, page.after());
        page.fill(step, cursors.map(|it| (it.0.clone(), it)), |(name, cursor), step| {
            step.spend(WorkBudget::ROW + overview::lag_units(topic, cursor));
            reader.cursor_info(topic, name, cursor, now.max(reader.catalog.time)).map(Some)
        })
    })
}

fn subscribers<'a>(
    grants: &'a Grants,
    topic: &'a Name,
    after: Option<RegistrationId>,
    limit: u32,
) -> Scan<'a, Page<Subscriber>> {
    let mut page = PartialPage::new(&after, capped_names(limit));
    let mut unchecked = after;
    Scan::new(move |reader, step| {
        let topics = &reader.catalog.topics;
        let destinations = &reader.catalog.destinations;
        let topic = topics.id_of(grants.namespace(), topic).and_then(|id| topics.get(id));
        let topic = topic.ok_or(ErrorCode::NoSuchTopic)?;
        // A restore renews all ids, so an unknown one says nothing about where the previous page ended.
        if unchecked.take().is_some_and(|id| !destinations.find(id).is_some_and(|client| is_visible(grants, client))) {
            return Err(ErrorCode::RegistrationEnded.into());
        }
        let all = topic.subscribers().range((page.after().map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded));
        page.fill(step, all.map(|(id, (key, _))| (*id, destinations.get(*key))), |client, step| {
            let is_listed = client.role == Role::Client && step.shows(grants, client);
            Ok(is_listed.then(|| Subscriber { name: client.name.clone(), registration: client.id }))
        })
    })
}

/// Whether the holder of `grants` may see the contents of the delayed messages for `to`.
fn may_read(grants: &Grants, to: &Address) -> bool {
    match to {
        Address::Inbox(name) => grants.allows(Action::Consume, Kind::Client, name),
        Address::Queue(name) => grants.allows(Action::Consume, Kind::Queue, name),
        Address::Topic(name) => grants.allows(Action::Subscribe, Kind::Topic, name),
        Address::Broadcast => grants.includes(&Permission::on_all(Action::Consume, Kind::Client)),
    }
}

fn scheduled<'a>(
    grants: &'a Grants,
    to: Option<&'a Address>,
    start: Option<(u64, u64)>,
    mut page: MessagePage,
) -> Scan<'a, (Answer, Vec<PendingRun>)> {
    let namespace = grants.namespace();
    let mut from = start.map_or([0; 2], <[u64; 2]>::from);
    let mut items = Vec::new();
    let mut skipped = 0;
    Scan::new(move |reader, step| {
        let only = to.map(|to| reader.catalog.schedule_of(namespace, to)).transpose()?;
        let (first, last) = only.map_or(([0; 2], [u64::MAX; 2]), |only| ([only, 0], [only, u64::MAX]));
        from = from.max(first);
        let next = loop {
            step.begin_item()?;
            let Some((row @ [schedule, id], due)) = reader.index.due.first(from, last)? else { break None };
            let timer = reader.index.timers.get(delay_key(row, *due))?;
            let Some(Timer::Delay(delayed)) = timer.as_deref() else {
                return Err(inconsistent("a scheduled message has no timer").into());
            };
            let to = match delayed.to {
                DelayedTo::Log(log) => {
                    let owner = reader.catalog.owner_of(log).map(|key| reader.catalog.destinations.get(key));
                    owner.filter(|owner| step.shows(grants, owner)).map(Destination::address)
                }
                // An exchange only shows the number of its messages.
                DelayedTo::Exchange { .. } => None,
                to if to.namespace() != Some(namespace) => None,
                DelayedTo::Subscribers { .. } | DelayedTo::LastValue { .. } => {
                    let run = reader.index.runs.get(delayed.span.run)?;
                    Some(run.topic().cloned().map_or(Address::Broadcast, Address::Topic))
                }
            };
            step.spend(
                3 * WorkBudget::ROW + grants.check_units(to.as_ref().and_then(Address::name).map_or("", |it| it)),
            );
            // A destination that was deleted may still be losing its messages.
            let Some(to) = to.filter(|to| may_read(grants, to)) else {
                let Some(following) = schedule.checked_add(1) else { break None };
                from = [following, 0];
                skipped += 1;
                if skipped == SKIPPED_PER_PAGE_MAX {
                    break Some(from.into());
                }
                continue;
            };
            if delayed.is_waiting {
                from = [schedule, id.saturating_add(1)];
                continue;
            }
            // A job that was retried after a cancel has a history even if it was never delivered.
            let history = delayed.history.clone().filter(|history| **history != Default::default());
            let is_redelivered = history.as_ref().is_some_and(|history| history.deliveries > 0);
            if !reader.add_to_page(&mut page, &Located::new(0, delayed.span), is_redelivered, history)? {
                break Some((schedule, id));
            }
            items.push(Scheduled { id: Id(id), to, due: due.0.to_utc(reader.catalog.stamp()) });
            from = [schedule, id.saturating_add(1)];
        };
        Ok((Answer::Scheduled { items: std::mem::take(&mut items), next }, std::mem::take(&mut page.runs)))
    })
}
