//! Reads whole listings from a state machine whose records were verified, page by page.

use restante_proto::query::{Answer, ConsumerInfo, CursorInfo, Query, QueueInfo, Scheduled};
use restante_proto::retention::Start;
use restante_proto::{Name, Offset};
use restante_state::{PendingRun, StateMachine};

/// Small, so that listings have several pages.
const LIMIT: u32 = 3;

/// Answers a query about something that exists.
pub(crate) fn answer(state: &StateMachine, query: &Query) -> (Answer, Vec<PendingRun>) {
    let answer = state.answer(query, state.stamp().elapsed, usize::MAX);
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

pub(crate) fn queues(state: &StateMachine) -> Vec<QueueInfo> {
    all(|last: Option<&QueueInfo>| {
        match answer(state, &Query::Queues { after: last.map(|queue| queue.name.clone()), limit: LIMIT }).0 {
            Answer::Queues(page) => page.items,
            _ => Vec::new(),
        }
    })
}

pub(crate) fn consumers(state: &StateMachine, queue: &Name) -> Vec<ConsumerInfo> {
    all(|last: Option<&ConsumerInfo>| {
        let query = Query::Consumers { queue: queue.clone(), after: last.map(|consumer| consumer.id), limit: LIMIT };
        match answer(state, &query).0 {
            Answer::Consumers(page) => page.items,
            _ => Vec::new(),
        }
    })
}

pub(crate) fn cursors(state: &StateMachine, topic: &Name) -> Vec<CursorInfo> {
    all(|last: Option<&CursorInfo>| {
        let query =
            Query::Cursors { topic: topic.clone(), after: last.map(|cursor| cursor.name.clone()), limit: LIMIT };
        match answer(state, &query).0 {
            Answer::Cursors(page) => page.items,
            _ => Vec::new(),
        }
    })
}

/// The messages of a queue.
pub(crate) fn queued(state: &StateMachine, queue: &Name) -> Vec<PendingRun> {
    all(|last: Option<&PendingRun>| {
        let after = last.map_or(Offset(0), |run| run.deliveries.last_offset());
        answer(state, &Query::Peek { queue: queue.clone(), after, limit: LIMIT }).1
    })
}

/// The messages of a retained topic.
pub(crate) fn retained(state: &StateMachine, topic: &Name) -> Vec<PendingRun> {
    all(|last: Option<&PendingRun>| {
        let start = last.map_or(Start::Earliest, |run| Start::Offset(Offset(run.deliveries.last_offset().0 + 1)));
        answer(state, &Query::Read { topic: topic.clone(), start, cursor: None, limit: LIMIT }).1
    })
}

/// The delayed messages that are not due yet.
pub(crate) fn scheduled(state: &StateMachine) -> Vec<(Scheduled, PendingRun)> {
    let (mut all, mut page) = (Vec::new(), Some(None));
    while let Some(after) = page.take()
        && let (Answer::Scheduled { items, next }, runs) =
            answer(state, &Query::Scheduled { to: None, after, limit: LIMIT })
    {
        all.extend(items.into_iter().zip(runs));
        page = next.map(Some);
    }
    all
}
