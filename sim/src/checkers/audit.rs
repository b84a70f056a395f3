//! The index of a history that all of its checkers share.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use restante_model::{Model, Role};
use restante_proto::request::query::Query;
use restante_proto::security::auth::Actor;
use restante_proto::{Epoch, Id, IdBase, NamespaceId, RequestId, Timestamp};

use super::calls::links::{self, LoggedLink};
use super::log::{Log, Logged};
use super::security::logins::log_in;
use super::timing::tolerance::clock_error_ms;
use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{
    Action, CallId, Connect, Decided, Delivery, DeliveryId, Failure, History, Observation, Outcome, Process, Received,
    Reply, Sender, Source, is_answer,
};
use crate::plan::{Fault, Mix, Plan, Protocol, StoreFault};

/// A client repeats a read this long after the object store has failed it.
const READ_RETRY_DELAY: Duration = Duration::from_millis(100);

/// The result of a check.
pub(super) type Checked = Result<(), Violation>;

/// Fails with `violation` unless the `condition` holds.
pub(super) fn ensure<E>(condition: bool, violation: impl FnOnce() -> E) -> Result<(), E> {
    if condition { Ok(()) } else { Err(violation()) }
}

/// A point in the journal, and how far the log had come by then. State `n` is that after `n` entries of the ledger.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Moment {
    /// The index of the journal entry.
    pub order: usize,
    pub at: Duration,
    /// The state that every server had reached.
    pub everywhere: usize,
    /// The state that some server had reached.
    pub applied: usize,
    /// The newest state that a client can know of. It exceeds `applied` if a server failed in the middle of an entry.
    pub known: usize,
}

impl Moment {
    pub(super) fn new(history: &History, order: usize, at: Duration, applied: usize) -> Self {
        let everywhere = history.applied_everywhere.partition_point(|since| *since < at).min(applied);
        let known = history.ledger.partition_point(|entry| entry.at <= at).max(applied);
        Self { order, at, everywhere, applied, known }
    }
}

/// One wait of a consumer.
pub(crate) struct Reception<'a> {
    pub start: Moment,
    pub end: Moment,
    /// `None` if it was cancelled or never ended.
    pub received: Option<&'a Received>,
}

/// A call with all that belongs to it.
pub(crate) struct Record<'a> {
    pub id: CallId,
    pub action: &'a Action,
    pub process: &'a Process,
    pub connection: CallId,
    pub connect: &'a Connect,
    /// Whom its credentials ever stand for. A namespace or a user that is created again has another id.
    pub actors: Vec<Actor>,
    pub start: Moment,
    /// Its return, or else the end of its process or of the run.
    pub end: Moment,
    pub outcome: Option<&'a Outcome>,
    /// When the application gave up the handle that it opens or uses: by a close, or with its process.
    pub released: Moment,
    /// The waits of the consumer that it opens.
    pub receptions: Vec<Reception<'a>>,
    /// The consumers in the log that it may have opened.
    pub(super) links: Vec<LoggedLink>,
}

impl<'a> Record<'a> {
    pub(super) fn protocol(&self) -> Protocol {
        self.connect.protocol
    }

    pub(super) fn is_http(&self) -> bool {
        !matches!(
            self.protocol(),
            Protocol::Library | Protocol::Native | Protocol::Mqtt3 | Protocol::Mqtt5 | Protocol::Amqp
        )
    }

    /// Whether its client receives from queues by polling.
    pub(super) fn polls_queues(&self) -> bool {
        self.is_http() && self.protocol() != Protocol::WebSocket
    }

    /// Whether it starts the client library's worker.
    pub(super) fn is_worker(&self) -> bool {
        matches!(self.source(), Some(Source::Queue { is_worker: true, .. }))
    }

    /// The producer, consumer or connection that it uses.
    pub(super) fn handle(&self) -> CallId {
        match self.action {
            Action::Send { from: Sender::Producer(id), .. }
            | Action::Settle { consumer: id, .. }
            | Action::Close(id, _) => *id,
            _ => self.connection,
        }
    }

    /// Whether the client was told that the call has had no effect.
    pub(super) fn has_failed(&self) -> bool {
        matches!(self.outcome, Some(Err(failure)) if !matches!(failure, Failure::Unknown(_) | Failure::Malformed(_)))
    }

    /// The states that were current during the call.
    pub(super) fn window(&self) -> RangeInclusive<usize> {
        self.start.applied..=self.end.known
    }

    /// Whether a command was applied for this call's user, after the call had started.
    pub(super) fn may_cause(&self, logged: &Logged<'_>) -> bool {
        self.start.applied < logged.state && self.actors.contains(logged.actor)
    }

    /// Like [`Self::may_cause`], and before it returned.
    pub(super) fn spans(&self, logged: &Logged<'_>) -> bool {
        logged.state <= self.end.known && self.may_cause(logged)
    }

    /// What its consumer received, and when.
    pub(super) fn received(&self) -> impl DoubleEndedIterator<Item = (Moment, &'a Received)> + Clone {
        self.receptions.iter().filter_map(|reception| Some((reception.end, reception.received?)))
    }

    /// The messages among those.
    pub(super) fn deliveries(&self) -> impl Iterator<Item = (Moment, DeliveryId, &'a Delivery)> {
        self.received().filter_map(|(at, received)| match received {
            Received::Message(id, delivery) => Some((at, *id, delivery)),
            _ => None,
        })
    }

    pub(super) fn source(&self) -> Option<&'a Source> {
        if let Action::Consume(source) = self.action { Some(source) } else { None }
    }

    /// When its consumer was certainly open. One that is not confirmed opens with its first request.
    pub(super) fn opened(&self) -> Moment {
        self.receptions
            .first()
            .filter(|_| self.outcome == Some(&Ok(Reply::Unconfirmed)))
            .map_or(self.end, |first| first.end)
    }

    /// When the application gave up its handle, or learned that it had ended.
    pub(super) fn ended(&self) -> Moment {
        let last = self.received().next_back().filter(|(_, received)| matches!(received, Received::Ended(_)));
        last.map_or(self.released, |(at, _)| at.min(self.released))
    }

    /// Whom it acts for in `state`, whether or not its login is valid there.
    pub(super) fn actor(&self, state: &Model) -> Option<&Actor> {
        let actors = self.actors.iter().filter(|actor| state.namespaces.contains_key(&actor.namespace));
        actors.min_by_key(|actor| state.is_deleted(actor))
    }

    /// The namespace that it acts in, unless that was created several times.
    pub(super) fn namespace(&self) -> Option<NamespaceId> {
        self.actors.first().map(|first| first.namespace).filter(|id| self.actors.iter().all(|it| it.namespace == *id))
    }

    /// A violation of `rule` by this call.
    pub(super) fn violation(&self, guarantee: Guarantee, rule: impl Display) -> Violation {
        let text = format!("{rule}: {} of {} over {:?}, {}", self.id, self.process, self.protocol(), self.action);
        let violation = Violation::new(guarantee, text).at(self.end.at).about(Subject::Call(self.id.0));
        match self.actors.first().and_then(|actor| actor.subject.as_deref()) {
            Some(user) if guarantee == Guarantee::Authorized => {
                violation.about(Subject::User(user.namespace, user.name.clone()))
            }
            _ => violation,
        }
    }
}

/// A history, indexed by call and by command.
pub(crate) struct Audit<'a> {
    pub history: &'a History,
    pub plan: &'a Plan,
    pub(super) log: Log<'a>,
    /// How far the clock of any host, or that of the cluster, may be from true time.
    pub(super) clock_error_ms: u64,
    pub(super) round_trip: Duration,
    /// The end of the run.
    pub(super) end: Moment,
    records: BTreeMap<CallId, Record<'a>>,
    /// The calls that may have opened each consumer in the log.
    holders: BTreeMap<(Id, Epoch), Vec<(CallId, LoggedLink)>>,
    /// The decisions about each connection, including the logins for which one of its sockets was evicted.
    decisions: BTreeMap<CallId, Vec<&'a Decided>>,
    /// When each client got an answer or a message.
    progress: BTreeMap<&'a str, Vec<Duration>>,
    initial: Model,
}

impl<'a> Audit<'a> {
    pub(crate) fn new(history: &'a History, plan: &'a Plan) -> Self {
        let last = history.entries.last().map(|it| it.at).max(history.ledger.last().map(|it| it.at));
        let mut audit = Self {
            history,
            plan,
            log: Log::new(history),
            clock_error_ms: clock_error_ms(plan),
            round_trip: plan.round_trip(),
            end: Moment::new(
                history,
                history.entries.len(),
                last.unwrap_or_default().max(history.health.end),
                history.ledger.len(),
            ),
            records: BTreeMap::new(),
            holders: BTreeMap::new(),
            decisions: BTreeMap::new(),
            progress: BTreeMap::new(),
            initial: Model::new(IdBase(0)),
        };
        for decided in &history.decisions {
            let victim = decided.evicted.as_ref().and_then(|remote| history.sockets[remote].owner).map(CallId);
            decided
                .connection
                .into_iter()
                .chain(victim)
                .for_each(|id| audit.decisions.entry(id).or_default().push(decided));
        }
        for (order, entry) in history.entries.iter().enumerate() {
            audit.read(Moment::new(history, order, entry.at, entry.applied), &entry.process, &entry.observation);
        }
        for id in Vec::from_iter(audit.records.keys().copied()) {
            let record = audit.call(id);
            let handle = if matches!(record.action, Action::Close(..)) { record.connection } else { record.handle() };
            let released = record.released.min(audit.call(handle).released);
            audit.record_mut(id).released = released;
        }
        for (id, link) in links::find(&audit) {
            audit.record_mut(id).links.push(link);
            audit.holders.entry((link.id, link.epoch)).or_default().push((id, link));
        }
        audit
    }

    fn record_mut(&mut self, id: CallId) -> &mut Record<'a> {
        self.records.get_mut(&id).expect("a call is journaled before anything refers to it")
    }

    fn read(&mut self, now: Moment, process: &'a Process, observation: &'a Observation) {
        let end = self.end;
        // A server accepts a connection and shows its status without a quorum.
        let needs_quorum = |id| !matches!(self.call(id).action, Action::Connect(_) | Action::Status);
        let is_progress = match observation {
            Observation::Returned(_, Ok(Reply::Unconfirmed) | Err(Failure::Closed(_) | Failure::Invalid(_))) => false,
            Observation::Returned(id, outcome) => is_answer(outcome) && needs_quorum(*id),
            other => matches!(other, Observation::Received(_, Received::Message(..))),
        };
        if is_progress {
            self.progress.entry(&process.client).or_default().push(now.at);
        }
        match observation {
            Observation::Called(call) => {
                let id = call.id;
                let action = &call.action;
                let connection = call.connection;
                let (connect, actors) = match action {
                    Action::Connect(connect) => (connect, self.actors_of(connect)),
                    _ => (self.call(connection).connect, self.call(connection).actors.clone()),
                };
                if let Action::Close(handle, _) = action {
                    let closed = self.record_mut(*handle);
                    closed.released = closed.released.min(now);
                }
                let start = now;
                let outcome = None;
                let released = end;
                let receptions = Vec::new();
                let record = Record {
                    id,
                    action,
                    process,
                    connection,
                    connect,
                    actors,
                    start,
                    end,
                    outcome,
                    released,
                    receptions,
                    links: Vec::new(),
                };
                self.records.insert(id, record);
            }
            Observation::Returned(id, outcome) => {
                let record = self.record_mut(*id);
                record.end = now;
                record.outcome = Some(outcome);
            }
            Observation::Receiving(id) | Observation::Received(id, _) => {
                let receptions = &mut self.record_mut(*id).receptions;
                let start = receptions.pop_if(|last| last.received.is_none()).map_or(now, |last| last.start);
                receptions.push(match observation {
                    Observation::Received(_, received) => Reception { start, end: now, received: Some(received) },
                    _ => Reception { start: now, end, received: None },
                });
            }
            Observation::Died => {
                for record in self.records.values_mut().filter(|record| record.process == process) {
                    record.end = record.end.min(now);
                    record.released = record.released.min(now);
                }
            }
            _ => {}
        }
    }

    fn actors_of(&self, connect: &Connect) -> Vec<Actor> {
        if let Some(earlier) = self.calls().find(|it| it.id == it.connection && it.connect == connect) {
            return earlier.actors.clone();
        }
        let states = self.access_states(0..=self.end.known);
        let mut actors = Vec::from_iter(states.filter_map(|state| log_in(connect, state, Timestamp(0)).ok()));
        actors.dedup();
        actors
    }

    /// All calls, oldest first.
    pub(crate) fn calls(&self) -> impl Iterator<Item = &Record<'a>> + Clone {
        self.records.values()
    }

    /// The calls of all protocols but MQTT and AMQP, which have checkers of their own.
    pub(super) fn judged(&self) -> impl Iterator<Item = &Record<'a>> + Clone {
        self.calls().filter(|record| record.connect.session.is_none() && record.protocol() != Protocol::Amqp)
    }

    pub(crate) fn call(&self, id: CallId) -> &Record<'a> {
        &self.records[&id]
    }

    /// The calls for which a request id was made. There are several only if they have different users.
    pub(super) fn calls_with(&self, id: RequestId) -> impl Iterator<Item = &Record<'a>> {
        let requests = self.history.requests.range((id, CallId(0))..=(id, CallId(u64::MAX)));
        requests.filter_map(|(_, call)| self.records.get(call))
    }

    /// The calls that may have opened a consumer in the log.
    pub(super) fn holders(&self, id: Id, epoch: Epoch) -> impl Iterator<Item = (&Record<'a>, &LoggedLink)> {
        self.holders.get(&(id, epoch)).into_iter().flatten().map(|(call, link)| (self.call(*call), link))
    }

    /// The settlements through the consumer that `opener` has opened.
    pub(super) fn settlements_of(&self, opener: &Record<'_>) -> impl Iterator<Item = &Record<'a>> {
        self.calls().filter(|it| matches!(it.action, Action::Settle { consumer, .. } if *consumer == opener.id))
    }

    /// The decisions about a connection between two times, oldest first.
    pub(super) fn decisions(
        &self,
        connection: CallId,
        from: Duration,
        to: Duration,
    ) -> impl DoubleEndedIterator<Item = &'a Decided> + Clone {
        let all = self.decisions.get(&connection).map_or(&[][..], Vec::as_slice);
        let start = all.partition_point(|it| it.at < from);
        all[start..all.partition_point(|it| it.at <= to).max(start)].iter().copied()
    }

    /// The number of the state after the log entry `index`.
    pub(super) fn position_of(&self, index: u64) -> usize {
        self.history.ledger.partition_point(|entry| entry.index <= index)
    }

    /// The longest part of a wait in which `client` got no answer and no message.
    pub(super) fn stall(&self, client: &str, Range { start, end }: Range<Duration>) -> Range<Duration> {
        let within = self.progress.get(client).into_iter().flatten().copied().filter(|at| (start..end).contains(at));
        let gaps = [start].into_iter().chain(within.clone()).zip(within.chain([end]));
        gaps.map(|(from, to)| from..to).max_by_key(|gap| gap.end.saturating_sub(gap.start)).unwrap_or(start..end)
    }

    /// The part of a wait that has a deadline: all of it on fast links. On others, a client only has to make progress.
    pub(super) fn timed_part(&self, client: &str, during: Range<Duration>) -> Range<Duration> {
        if self.plan.has_fast_links() { during } else { self.stall(client, during) }
    }

    /// The moment at a simulated time.
    pub(super) fn moment(&self, at: Duration) -> Moment {
        Moment::new(self.history, self.history.entries.partition_point(|entry| entry.at < at), at, self.state_at(at))
    }

    /// The model after this many entries of the ledger.
    pub(super) fn state(&self, entries: usize) -> &Model {
        entries.checked_sub(1).map_or(&self.initial, |last| &self.history.ledger[last].state)
    }

    /// When a state came to be.
    pub(super) fn time_of(&self, state: usize) -> Duration {
        state.checked_sub(1).map_or(Duration::ZERO, |last| self.history.ledger[last].at)
    }

    /// The state that was current at a time.
    pub(super) fn state_at(&self, at: Duration) -> usize {
        self.history.ledger.partition_point(|entry| entry.at <= at)
    }

    /// Some states, newest first.
    pub(super) fn states(&self, window: RangeInclusive<usize>) -> impl Iterator<Item = &Model> + Clone {
        window.rev().map(|entries| self.state(entries))
    }

    /// The first state of `window` and those in which users, roles, tokens or namespaces changed, oldest first.
    pub(super) fn access_states(&self, window: RangeInclusive<usize>) -> impl Iterator<Item = &Model> + Clone {
        let (first, last) = window.into_inner();
        let changes = self.log.access_changes.iter().copied().filter(move |state| (first + 1..=last).contains(state));
        [first].into_iter().chain(changes).map(|entries| self.state(entries))
    }

    /// Whether the plan shrinks the servers' pages and buffers.
    pub(super) fn has_small_buffers(&self) -> bool {
        self.plan.mix.read_batch_bytes < Mix::default().read_batch_bytes || self.plan.mix.slow_clients > 0
    }

    /// Whether the backlog at a time can keep a client's link busy for more than a round trip.
    pub(super) fn is_congested(&self, at: Duration) -> bool {
        let bytes: u64 = self.state(self.state_at(at)).destinations.values().map(|it| it.content_bytes()).sum();
        bytes as f64 > self.plan.mix.client_bandwidth as f64 * self.round_trip.as_secs_f64()
    }

    /// Whether a fault may have broken or delayed a connection of the client of `record` between two times.
    pub(super) fn is_disturbed(&self, record: &Record<'_>, from: Duration, to: Duration) -> bool {
        self.history.health.is_disturbed(&record.process.client, from..to + Duration::from_millis(1))
            || self.store_outage_end(record, from, to).is_some()
    }

    /// When the last fault of the object store ended that may have held up `record` between two times. That can only happen
    /// to a read of a topic with tiered messages.
    pub(super) fn store_outage_end(&self, record: &Record<'_>, from: Duration, to: Duration) -> Option<Duration> {
        let ((Some(Source::Topic { topic, .. }), _) | (_, Action::Query { query: Query::Read { topic, .. }, .. })) =
            (record.source(), record.action)
        else {
            return None;
        };
        let ends = self.history.faults.iter().filter(|it| it.during.start <= to).filter_map(|started| {
            let last_request = match started.fault {
                Fault::Store(StoreFault::Slow(delay)) => delay.into(),
                Fault::Store(StoreFault::Down | StoreFault::Unmounted | StoreFault::Errors(_)) => Duration::ZERO,
                _ => return None,
            };
            Some(started.during.end.saturating_add(last_request + READ_RETRY_DELAY))
        });
        let is_tiered = |state: &Model| {
            let mut logs = record.actors.iter().filter_map(|actor| state.find(actor.namespace, Role::Topic, topic));
            logs.any(|log| !log.topic.objects.is_empty())
        };
        ends.filter(|end| from <= *end)
            .max()
            .filter(|_| self.states(self.state_at(from)..=self.state_at(to)).any(is_tiered))
    }
}
