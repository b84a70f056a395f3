//! Reads whole listings from a state machine whose records were verified, page by page.

use restante_object_format::TopicName;
use restante_proto::messaging::retention::Start;
use restante_proto::request::query::{Answer, ConsumerInfo, CursorInfo, Query, QueueInfo, Scheduled};
use restante_proto::security::access::AccessQuery;
use restante_proto::security::permission::Grants;
use restante_proto::wire::client::{ClientInfo, TopicInfo};
use restante_proto::{Name, NamespaceId, Offset};
use restante_state::{PendingRun, StateMachine};

/// Small, so that listings have several pages.
const LIMIT: u32 = 3;

/// Answers a query about something that exists.
pub(crate) fn answer(state: &StateMachine, namespace: NamespaceId, query: &Query) -> (Answer, Vec<PendingRun>) {
    let answer = state.answer(&Grants::unrestricted(namespace), query, state.stamp().elapsed, usize::MAX);
    answer.unwrap_or_else(|error| panic!("{query:?} failed on a verified state: {error:?}"))
}

/// Collects pages until one is empty. `page` is given the last item so far.
fn all<T>(page: impl Fn(Option<&T>) -> Vec<T>) -> Vec<T> {
    let mut items = Vec::new();
    loop {
        match page(items.last()) {
            next if next.is_empty() => return items,
            next => items.extend(next),
        }
    }
}

pub(crate) fn clients(state: &StateMachine, namespace: NamespaceId) -> Vec<ClientInfo> {
    state.list_clients(&Grants::unrestricted(namespace), None, usize::MAX).0
}

pub(crate) fn topics(state: &StateMachine, namespace: NamespaceId) -> Vec<TopicInfo> {
    all(|last: Option<&TopicInfo>| {
        match answer(state, namespace, &Query::Topics { after: last.map(|topic| topic.name.clone()), limit: LIMIT }).0 {
            Answer::Topics(page) => page.items,
            _ => Vec::new(),
        }
    })
}

/// The first pages of users, roles and tokens, which hold all that a run makes.
pub(crate) fn access(state: &StateMachine, namespace: NamespaceId) -> [Answer; 3] {
    let limit = u32::MAX;
    let tokens = AccessQuery::Tokens { user: None, after: None, limit };
    [AccessQuery::Users { after: None, limit }, AccessQuery::Roles { after: None, limit }, tokens]
        .map(|query| answer(state, namespace, &Query::Access(query)).0)
}

pub(crate) fn queues(state: &StateMachine, namespace: NamespaceId) -> Vec<QueueInfo> {
    all(|last: Option<&QueueInfo>| {
        match answer(state, namespace, &Query::Queues { after: last.map(|queue| queue.name.clone()), limit: LIMIT }).0 {
            Answer::Queues(page) => page.items,
            _ => Vec::new(),
        }
    })
}

pub(crate) fn consumers(state: &StateMachine, namespace: NamespaceId, queue: &Name) -> Vec<ConsumerInfo> {
    all(|last: Option<&ConsumerInfo>| {
        let query = Query::Consumers { queue: queue.clone(), after: last.map(|consumer| consumer.id), limit: LIMIT };
        match answer(state, namespace, &query).0 {
            Answer::Consumers(page) => page.items,
            _ => Vec::new(),
        }
    })
}

pub(crate) fn cursors(state: &StateMachine, namespace: NamespaceId, topic: &Name) -> Vec<CursorInfo> {
    all(|last: Option<&CursorInfo>| {
        let query =
            Query::Cursors { topic: topic.clone(), after: last.map(|cursor| cursor.name.clone()), limit: LIMIT };
        match answer(state, namespace, &query).0 {
            Answer::Cursors(page) => page.items,
            _ => Vec::new(),
        }
    })
}

/// The messages of a queue.
pub(crate) fn queued(state: &StateMachine, namespace: NamespaceId, queue: &Name) -> Vec<PendingRun> {
    all(|last: Option<&PendingRun>| {
        let after = last.map_or(Offset(0), |run| run.deliveries.last_offset());
        answer(state, namespace, &Query::Peek { queue: queue.clone(), after, limit: LIMIT }).1
    })
}

/// The offsets that a retained topic has in the object store, each with its object.
pub(crate) fn tiered(state: &StateMachine, namespace: NamespaceId, topic: &Name) -> Vec<(Offset, TopicName)> {
    all(|last: Option<&(Offset, TopicName)>| {
        let start = last.map_or(Start::Earliest, |(offset, _)| Start::Offset(Offset(offset.0 + 1)));
        let query = Query::Read { topic: topic.clone(), start, cursor: None, limit: LIMIT };
        let Ok(Some(page)) = state.tiered_page(&Grants::unrestricted(namespace), &query) else { return Vec::new() };
        let name = TopicName { log: page.log, object: page.object };
        page.offsets.into_iter().flatten().map(|offset| (Offset(offset), name)).collect()
    })
}

/// The messages that a retained topic has on disk.
pub(crate) fn retained(state: &StateMachine, namespace: NamespaceId, topic: &Name) -> Vec<PendingRun> {
    let tiered = tiered(state, namespace, topic).last().map(|(offset, _)| *offset);
    all(|last: Option<&PendingRun>| {
        let after = last.map(|run| run.deliveries.last_offset()).or(tiered);
        let start = after.map_or(Start::Earliest, |after| Start::Offset(Offset(after.0 + 1)));
        answer(state, namespace, &Query::Read { topic: topic.clone(), start, cursor: None, limit: LIMIT }).1
    })
}

/// The delayed messages that are not due yet.
pub(crate) fn scheduled(state: &StateMachine, namespace: NamespaceId) -> Vec<(Scheduled, PendingRun)> {
    let mut all = Vec::new();
    let mut page = Some(None);
    while let Some(after) = page.take()
        && let (Answer::Scheduled { items, next }, runs) =
            answer(state, namespace, &Query::Scheduled { to: None, after, limit: LIMIT })
    {
        all.extend(items.into_iter().zip(runs));
        page = next.map(Some);
    }
    all
}
