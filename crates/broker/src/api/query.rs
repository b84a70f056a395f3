//! Applies operations and answers queries.

use std::io;
use std::time::Duration;

use bytes::Bytes;
use restante_calendar::Calendar;
use restante_proto::messaging::retention::Start;
use restante_proto::messaging::sharing::Address;
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::monitoring::overview::Details;
use restante_proto::request::command::Command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query, Stats};
use restante_proto::security::access::AccessQuery;
use restante_proto::security::auth::AuthFailure;
use restante_proto::security::permission::Grants;
use restante_proto::wire::client::{Delivery, DeliveryRun};
use restante_proto::{ErrorCode, MessageId, Name, RequestId, Time, limits};
use restante_runtime as runtime;
use restante_runtime::{BoxFuture, Instant, Probe};
use restante_state::{PendingRun, Response, Scan, StateMachine};

use crate::api::management::overview::overview;
use crate::api::receiving::inbox::PeekOptions;
use crate::api::security::access::Request;
use crate::api::session::RequestSession;
use crate::config::remote::Remote;
use crate::delivery::contents::{into_contents, split_run};
use crate::delivery::expiry::set_ttls;
use crate::delivery::failure::{MessageList, ReadFailure};
use crate::metrics::limits::Limit;
use crate::monitoring::bridges;
use crate::monitoring::explanation::{Commands, put_into_words};
use crate::monitoring::history::read_history;
use crate::monitoring::scan::{ScanError, Scanner};
use crate::random::new_request_id;
use crate::registry::outbox::{Permit, job_answer_bytes};
use crate::request_error::RequestError;

/// Number of occurrences that the description of one schedule shows.
const NEXT_OCCURRENCES: usize = 5;
/// How long a query waits for the unfinished work of its namespace, and how often it looks.
const UNFINISHED_WORK_TIMEOUT: Duration = Duration::from_millis(500);
const UNFINISHED_WORK_POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The result of [`RequestSession::query`].
#[derive(Debug)]
pub struct QueryResult {
    /// The answer.
    pub answer: Answer,
    /// The messages that belong to the answer, in order: each run with its contents, concatenated.
    pub runs: Vec<(DeliveryRun, Bytes)>,
    /// Hold this while the messages are in memory, in any encoding.
    pub permit: Permit,
}

impl QueryResult {
    /// Takes [`Self::runs`] and splits them into messages with their contents.
    pub fn take_messages(&mut self) -> Vec<(Delivery, Bytes)> {
        let runs = std::mem::take(&mut self.runs);
        runs.iter().flat_map(|(run, contents)| split_run(run, contents.clone())).collect()
    }
}

type Answered = Result<(Answer, Vec<PendingRun>), RequestError>;

/// Answers a query, with a rejection in the inner result and a failure to read the checkpoint in the outer one.
pub(super) fn answer_from(
    state: &StateMachine,
    grants: &Grants,
    query: &Query,
    now: Time,
    max_bytes: usize,
) -> io::Result<Answered> {
    match state.answer(grants, query, now, max_bytes) {
        Ok(answered) => Ok(Ok(answered)),
        Err(restante_state::RequestError::Rejected(code)) => Ok(Err(RequestError::Rejected(code))),
        Err(restante_state::RequestError::Read(error)) => Err(error),
    }
}

/// Whether a command was not proposed, because the cluster's feature level is too low for it.
fn is_above_level(response: &Result<Response, RequestError>) -> bool {
    matches!(response, Err(RequestError::Rejected(ErrorCode::FeatureLevel { .. })))
}

/// Copies a query with its number of messages capped at `max`.
fn with_message_limit(query: &Query, max: usize) -> Query {
    let mut query = query.clone();
    if let Query::Peek { limit, .. }
    | Query::Read { limit, .. }
    | Query::Scheduled { limit, .. }
    | Query::Retained { limit, .. } = &mut query
    {
        *limit = max.min(*limit as usize) as u32;
    }
    query
}

/// If `answer` is that of a read with nothing to report, makes `query` continue from it and returns `true`.
fn skip_empty_page(query: &mut Query, answer: &Answer, has_messages: bool) -> bool {
    match (query, answer) {
        (Query::Read { start, .. }, Answer::Read { next, missed: 0, .. }) if !has_messages => {
            *start = Start::Bookmark(*next);
            true
        }
        _ => false,
    }
}

/// Gives the schedules in `answer` their next occurrences: one in a listing, and otherwise several.
async fn add_next_occurrences(scanner: &mut Scanner<'_>, answer: &mut Answer) -> Result<(), ScanError> {
    let (schedules, count) = match answer {
        Answer::Schedules(page) => (&mut page.items[..], 1),
        Answer::Schedule(info) => (std::slice::from_mut(&mut **info), NEXT_OCCURRENCES),
        _ => return Ok(()),
    };
    let now = scanner.replica.clock.utc().max(scanner.replica.estimated_stamp().utc);
    for info in schedules {
        let search = scanner.item(|_, step| {
            if !info.status.paused
                && let Ok(calendar) = Calendar::new(&info.schedule.timing)
            {
                info.next = calendar.after(now.max(info.status.handled_up_to)).take(count).collect();
                step.spend(calendar.work());
            }
            Ok(())
        });
        search.await?;
    }
    Ok(())
}

impl RequestSession {
    /// Applies an operation under a new request id.
    pub async fn operate(&self, operation: Operation) -> Result<Outcome, RequestError> {
        self.operate_with_id(new_request_id(), operation).await
    }

    /// Applies an operation. For [`limits::REQUEST_WINDOW_MS`], a call with the same request id on any server returns
    /// the first result and does nothing, whatever its operation.
    ///
    /// If the cluster's feature level is too low for the operation, its [form in the previous
    /// release](Operation::in_previous_release) is applied instead, if it has one.
    pub async fn operate_with_id(
        &self,
        request_id: RequestId,
        mut operation: Operation,
    ) -> Result<Outcome, RequestError> {
        if let Operation::Membership(change) = operation {
            return Box::pin(self.change_membership(request_id, change)).await.map(|()| Outcome::Done);
        }
        if let Operation::NackInbox { nack, .. } = &mut operation {
            nack.truncate_error(limits::SHORT_ERROR_BYTES);
        }
        let command = Command::Operate { request_id, operation };
        let mut response = self.propose(&command).await;
        if is_above_level(&response)
            && let Command::Operate { operation, .. } = &command
            && let Some(operation) = operation.in_previous_release()
        {
            response = Box::pin(self.propose_or_fall_back(&command, &Command::Operate { request_id, operation })).await;
        }
        match response? {
            Response::Operated(outcome) => Ok(outcome),
            _ => Err(RequestError::Unknown),
        }
    }

    /// Proposes `command` if the cluster's level allows it by now, and otherwise `previous`. The local state may lack a raise of the
    /// level, after which `previous` would silently lose what the request has stated.
    async fn propose_or_fall_back(
        &self,
        command: &Command<'_>,
        previous: &Command<'_>,
    ) -> Result<Response, RequestError> {
        self.catch_up().await?;
        let response = self.propose(command).await;
        if is_above_level(&response) { self.propose(previous).await } else { response }
    }

    /// Answers a query. The read is linearizable, and a page may have fewer messages than its limit.
    ///
    /// A [`Query::Read`] leaves out expired messages. At the end of its topic it waits for a message, up to `wait` and
    /// at most [`limits::READ_WAIT_MAX`]. A [`Query::Presence`] waits likewise for a change, and a [`Query::Job`] for
    /// the end of the job. Other queries ignore `wait`.
    pub fn query<'a>(&'a self, query: &'a Query, wait: Duration) -> BoxFuture<'a, Result<QueryResult, RequestError>> {
        // Boxed, so that this large future is compiled once and is not part of every caller's.
        Box::pin(self.run_query(query, wait))
    }

    /// Answers a query from this server's state without a read barrier, so the answer may be slightly stale.
    pub fn query_local<'a>(&'a self, query: &'a Query) -> BoxFuture<'a, Result<QueryResult, RequestError>> {
        Box::pin(async move {
            self.authorize(Request::Query(query)).await?;
            self.answer(query).await
        })
    }

    async fn run_query(&self, query: &Query, wait: Duration) -> Result<QueryResult, RequestError> {
        // The cursor orders a presence poll, so it needs no read barrier.
        if let Query::Presence { since } = *query {
            self.authorize(Request::Query(query)).await?;
            let changes = self.presence(since, wait).await;
            // A server that cannot serve repeats the cursor that it was given, and so has none for a new watcher.
            if since.is_none() && changes.events.is_some() {
                self.grants()?;
                runtime::probe(Probe::PresenceCursorUnavailable);
                return Err(RequestError::Unavailable(ErrorCode::NoLeader));
            }
            let answer = Answer::Presence(changes);
            return Ok(QueryResult { answer, runs: Vec::new(), permit: None });
        }
        let deadline = runtime::now() + wait.min(limits::READ_WAIT_MAX);
        let mut query = query.clone();
        // Like any other listing, that of tokens has what the caller may see.
        if let Query::Access(AccessQuery::Tokens { user: user @ None, .. }) = &mut query {
            self.catch_up().await?;
            let grants = self.grants()?;
            *user = grants.actor().subject.as_ref().filter(|_| !grants.is_admin()).map(|subject| subject.name.clone());
        }
        self.read_barrier(Request::Query(&query)).await?;
        if query == Query::Remotes {
            let mut remotes = Vec::from_iter(self.caller.remotes().map(Remote::info));
            remotes.sort_by(|a, b| a.name.cmp(&b.name));
            return Ok(QueryResult { answer: Answer::Remotes(remotes), runs: Vec::new(), permit: None });
        }
        self.wait_for_unfinished_work().await?;
        if let Query::Job { queue, id, .. } = &query {
            self.wait_for_end(&query, (queue, *id), deadline).await?;
        }
        loop {
            if matches!(query, Query::Read { .. }) && !self.must_answer(deadline) {
                self.wait_for_message(&mut query, deadline).await?;
            }
            if matches!(query, Query::Read { .. }) && self.node.replica.objects.is_some() {
                // An answer reserves memory first, which a slow object store must not keep from others.
                Box::pin(self.with_new_deadline().download(&*self.grants()?, &query)).await?;
            }
            let result = self.with_new_deadline().answer(&query).await?;
            let is_at_end = matches!(result.answer, Answer::Read { next, end, .. } if next.after >= end);
            // The messages that ended the wait may have expired, and so may a whole page before the end.
            if !skip_empty_page(&mut query, &result.answer, !result.runs.is_empty())
                || (is_at_end && self.must_answer(deadline))
            {
                return Ok(result);
            }
            drop(result);
            tokio::task::yield_now().await;
        }
    }

    /// Waits briefly for purges and deletions in the caller's namespace, so that an answer rarely shows one half done. Those
    /// of other namespaces do not delay it.
    async fn wait_for_unfinished_work(&self) -> Result<(), RequestError> {
        let deadline = runtime::now() + UNFINISHED_WORK_TIMEOUT;
        while self.read_state(|state| state.has_unfinished_work_in(self.namespace())).await? == Some(true)
            && self.node.replica.can_append(0)
            && !self.must_answer(deadline)
        {
            runtime::sleep(UNFINISHED_WORK_POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Waits until the read `query` has something to report or must be answered. No memory is reserved meanwhile. The
    /// start becomes a bookmark, because the end of the topic moves.
    async fn wait_for_message(&self, query: &mut Query, deadline: Instant) -> Result<(), RequestError> {
        while !self.must_answer(deadline) {
            let grants = self.grants()?;
            let change = {
                let state = self.state();
                let (answer, runs) = match answer_from(&state, &grants, &with_message_limit(query, 1), Time(0), 0) {
                    Ok(Err(RequestError::Rejected(ErrorCode::Tiered))) => break,
                    Ok(answered) => answered?,
                    Err(error) => {
                        // Record the error now. After a failed read, redb 4.6 returns only `PreviousIo` (see its
                        // `StorageError`), so the caller's retry of the query would not learn the cause.
                        ReadFailure::record_query(&self.node.replica.store, &state, &error);
                        break;
                    }
                };
                match answer {
                    Answer::Read { next, .. } if skip_empty_page(query, &answer, !runs.is_empty()) => {
                        self.next_change(next.log)
                    }
                    _ => break,
                }
            };
            change.wait(deadline).await;
        }
        Ok(())
    }

    /// Waits until the job `id` of `query` has ended, or the query must be answered.
    async fn wait_for_end(
        &self,
        query: &Query,
        (queue, id): (&Name, MessageId),
        deadline: Instant,
    ) -> Result<(), RequestError> {
        while !self.must_answer(deadline) {
            let grants = self.grants()?;
            let (change, _reader) = {
                let state = self.state();
                match answer_from(&state, &grants, query, Time(0), 0) {
                    Ok(Ok((Answer::Job(job), _))) if !job.state.has_ended() => {
                        let queue = state.id_of(self.namespace(), &Address::Queue(queue.clone()));
                        (self.next_change(id), queue.map(|queue| self.node.registry.add_result_reader(queue, &state)))
                    }
                    Ok(_) => break,
                    Err(error) => {
                        ReadFailure::record_query(&self.node.replica.store, &state, &error);
                        break;
                    }
                }
            };
            change.wait(deadline).await;
        }
        Ok(())
    }

    /// Adds the workers that poll to the queues in `answer`. The state machine does not know them.
    fn add_pollers(&self, grants: &Grants, answer: &mut Answer) {
        let add = |stats: &mut Stats, id, name: &str| {
            self.node.registry.pollers.add_to(stats, id, self.state().receivers(self.namespace(), name))
        };
        match answer {
            Answer::Queue(queue) => queue.pollers = add(&mut queue.stats, queue.id, &queue.name),
            Answer::Queues(page) => page.items.iter_mut().for_each(|it| drop(add(&mut it.stats, it.id, &it.name))),
            Answer::Workers { consumers, pollers } if !consumers.more => {
                let state = self.state();
                let polled = self.node.registry.pollers.queues().into_iter();
                for (id, queue) in polled.filter_map(|id| Some((id, state.monitored_queue(grants, id)?))) {
                    let receivers = state.receivers(self.namespace(), queue);
                    let all = self.node.registry.pollers.add_to(&mut Stats::default(), id, receivers);
                    pollers.extend(all.into_iter().filter(|it| it.in_flight == 0).map(|it| (queue.clone(), it)));
                    if pollers.len() >= limits::QUERY_RESULTS_MAX {
                        break;
                    }
                }
                pollers.truncate(limits::QUERY_RESULTS_MAX);
                pollers.sort_by(|(a, _), (b, _)| a.cmp(b));
            }
            Answer::Overview(overview) => {
                let queues = overview.items.iter_mut().filter(|item| matches!(item.details, Details::Queue(_)));
                queues.for_each(|it| drop(add(&mut it.stats, it.id, &it.name)));
            }
            _ => {}
        }
    }

    /// Answers a query from the local state in steps.
    async fn scan(
        &self,
        grants: &Grants,
        query: &Query,
        now: Time,
        max_bytes: usize,
    ) -> Result<(Answer, Vec<PendingRun>), ScanError> {
        let mut scanner = Scanner::new(&self.node.replica, grants);
        if let Query::Overview(query) = query {
            return Ok((Answer::Overview(overview(&mut scanner, grants, query, now).await?), Vec::new()));
        }
        if let Query::Why(WhySubject::Bridge(name)) = query
            && let (Answer::Bridge(bridge), _) =
                scanner.run(Scan::query(grants, &Query::Bridge(name.clone()), now, 0)).await?
            && let Some(namespace) = self.state().namespace(grants.namespace()).map(|(name, _)| name.clone())
        {
            return Ok((Answer::Why(bridges::explain(&bridge, Commands { namespace: &namespace })), Vec::new()));
        }
        let (mut answer, runs) = scanner.run(Scan::query(grants, query, now, max_bytes)).await?;
        add_next_occurrences(&mut scanner, &mut answer).await?;
        if let (Query::Why(subject), Answer::Why(explanation)) = (query, &mut answer)
            && let Some(namespace) = self.state().namespace(grants.namespace()).map(|(name, _)| name.clone())
        {
            put_into_words(explanation, subject, Commands { namespace: &namespace });
        }
        Ok((answer, runs))
    }

    /// Answers a query from the local state, and loads its messages.
    async fn answer(&self, query: &Query) -> Result<QueryResult, RequestError> {
        let replica = &self.node.replica;
        let registry = &self.node.registry;
        let mut reply_permit = None;
        let (max_messages, mut max_bytes) = self.response_limits();
        let mut limited = with_message_limit(query, max_messages);
        // A client describes an inbox in order to deregister it, which must not wait for memory.
        if self.position.is_some() && !matches!(query, Query::Inbox(_)) {
            let reserved =
                self.with_deadline(registry.reserve_reply(self.broker().holder(), replica.settings.max_reply())).await;
            reply_permit = Some(reserved.map_err(|_| {
                self.metrics().hit(Limit::Outbox);
                RequestError::Busy
            })?);
            limited = query.clone();
            max_bytes = replica.settings.batch_limits.response_bytes;
            if let Query::Clients { limit, .. } | Query::Topics { limit, .. } | Query::Subscribers { limit, .. } =
                &mut limited
            {
                *limit = replica.settings.batch_limits.response_rows.min(*limit as usize) as u32;
            }
        }
        max_bytes = max_bytes.min(limits::QUERY_BYTES_MAX);
        if let (Some(position), Query::Read { .. }) = (self.position, query) {
            // Every page costs a read barrier, so a fast reader gets larger ones. They still fit the reserved memory.
            let largest = (max_bytes * (limits::READ_BYTES_MAX / limits::QUERY_BYTES_MAX))
                .min(replica.settings.max_reply() / 4 * 3);
            max_bytes = position.write_allowance.min(largest).max(max_bytes);
        }
        let grants = self.grants()?;
        let without_messages = |answer, permit| QueryResult { answer, runs: Vec::new(), permit };
        match query {
            Query::NamespaceStatus => {
                let status = self.broker().0.process.account_scans.namespace_status(replica, &grants).await;
                let status = status.ok_or(RequestError::Rejected(ErrorCode::Unauthenticated(AuthFailure::Revoked)))?;
                return Ok(without_messages(Answer::NamespaceStatus(status), reply_permit));
            }
            Query::History { subject, points } => {
                let history = read_history(replica, grants.namespace(), subject, *points);
                return Ok(without_messages(Answer::History(history.map_err(RequestError::Rejected)?), reply_permit));
            }
            Query::Backlog { client, after, limit } => {
                let options = PeekOptions { after: *after, limit: (*limit).max(1) as usize, ..PeekOptions::default() };
                let page = self.peek(client, options).await?;
                let remaining = page.backlog.saturating_sub(page.messages.len() as u64);
                return Ok(QueryResult {
                    answer: Answer::Backlog { registration: page.registration, remaining },
                    runs: page.messages.into_iter().map(|(delivery, content)| (delivery.into(), content)).collect(),
                    permit: page.permit.or(reply_permit),
                });
            }
            _ => {}
        }
        while !self.is_expired() {
            // Ages are for display, but only a lower bound on the time may decide that a message has expired.
            let now = replica.clock.recent_time();
            let estimate = replica.estimated_time();
            let answered = match query {
                // These deliver messages and results, and examine only what they return, so they do not wait for a turn.
                Query::Read { .. } | Query::Job { .. } => {
                    self.read_state(|state| answer_from(state, &grants, &limited, now.max(estimate), max_bytes)).await?
                }
                _ => match self.scan(&grants, &limited, now.max(estimate), max_bytes).await {
                    Ok(answered) => Some(Ok(answered)),
                    Err(ScanError::Rejected(code)) => return Err(RequestError::Rejected(code)),
                    Err(ScanError::Read(failure)) => self.pause_after_failure(Err(failure)).await?,
                },
            };
            let answered = match (answered, query) {
                (Some(Err(RequestError::Rejected(ErrorCode::Tiered))), Query::Read { .. }) => {
                    Box::pin(self.read_tiered(&grants, &limited, max_bytes)).await?
                }
                (answered, _) => answered.transpose()?,
            };
            let Some((mut answer, mut runs)) = answered else { continue };
            self.add_pollers(&grants, &mut answer);
            // The TTL of an acked message no longer applies.
            if !matches!(answer, Answer::Retained { .. }) {
                set_ttls(&mut runs, self.state().expiry_time(now));
            }
            let is_read = matches!(answer, Answer::Read { .. });
            if answer == Answer::LastWithKey && runs.iter().any(|run| run.deliveries.first.ttl_ms == Some(0)) {
                return Err(RequestError::Rejected(ErrorCode::NoSuchKey));
            }
            runs.retain(|run| !is_read || run.deliveries.first.ttl_ms != Some(0));
            let permit = match job_answer_bytes(&answer) {
                Some(bytes) => self.reserve_response_bytes(bytes).await?,
                None => self.reserve_messages(&runs).await?,
            };
            let Some(runs) = self.load_runs(MessageList::Answer(&grants, &limited), runs).await? else { continue };
            let runs: Vec<_> = runs.into_iter().filter_map(into_contents).collect();
            if is_read {
                self.metrics().delivered.inc_by(runs.iter().map(|(run, _)| run.count() as u64).sum());
            }
            return Ok(QueryResult { answer, runs, permit: permit.or(reply_permit) });
        }
        Err(RequestError::Busy)
    }
}
