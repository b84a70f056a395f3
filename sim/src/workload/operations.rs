//! The plan's operations: each draws an action, opens what that needs, and may follow it up.

use std::sync::Arc;

use rand::RngExt as _;
use restante_proto::job::dependencies::JobRef;
use restante_proto::job::search::{JobAction, JobChange};
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::{Address, Recipients};
use restante_proto::monitoring::explanation::WhySubject;
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::{Id, MessageId, Name};

use super::connection::{Connection, Slot};
use super::elapsed;
use super::task::Task;
use crate::history::{Action, Message, Observation, Outcome, Reply, Sender};
use crate::plan::Feature;

/// How often an operation draws before it gives up on finding an action that its connection can express.
const DRAWS_MAX: usize = 20;
/// This many queries in a row take about as long as one change.
const POLLS_DURING_CHANGE: usize = 3;
/// The share of the operations that the administrator makes.
const ADMIN_SHARE: f64 = 0.12;
/// The share of the operations that try to suspend a route of their user. Each closes all connections of that user.
const SUSPENSION_SHARE: f64 = 0.03;
/// The most sends in one flow.
const FLOW_SENDS_MAX: usize = 8;

impl Task {
    /// Starts this client's operations on time. Those that are overdue, as after a restart, follow each other closely.
    pub async fn start_operations(&mut self) {
        let client = self.client.clone();
        let started = self.last_started();
        let plan = &client.ctx.plan;
        let own = (client.index as u32..plan.operations).step_by(plan.clients as usize);
        for operation in own.filter(|it| Some(*it) > started && !plan.skip.contains(it)) {
            let mut task = self.of_operation(operation);
            task.sleep(client.swarm.start_of(plan, operation).saturating_sub(elapsed())).await;
            task.pause(plan.latency.end().0).await;
            task.spawn(Self::operate);
        }
    }

    /// The last operation that an earlier process of this client has started.
    pub fn last_started(&self) -> Option<u32> {
        let ctx = &self.client.ctx;
        ctx.journal.read(|history| {
            let own = history.entries.iter().filter(|entry| entry.process.client == ctx.process.client);
            own.filter_map(|it| if let Observation::Called(call) = &it.observation { call.operation } else { None })
                .max()
        })
    }

    /// The protocols are dealt out to the clients' slots, so that each has a few long-lived connections.
    fn draw_slot(&mut self) -> Option<Slot> {
        if self.rng.random_bool(ADMIN_SHARE) {
            return Some(Slot::Admin(self.client.swarm.namespace(&mut self.rng)));
        }
        let slots = self.plan().protocols.len().div_ceil(self.plan().clients as usize).max(2);
        let slot = self.rng.random_range(0..slots);
        Some(Slot::User(slot, *self.plan().protocols.iter().cycle().nth(self.client.index * slots + slot)?))
    }

    async fn operate(mut self) -> Option<()> {
        let slot = self.draw_slot()?;
        let connection = self.connection(slot.clone(), None).await?;
        if self.plan().has(Feature::Queues)
            && self.uses(Feature::Dependencies, 0.1)
            && self.send_flow(&connection).await.is_some()
        {
            return Some(());
        }
        if self.uses(Feature::AccessChanges, SUSPENSION_SHARE) && self.suspend_own_route(&connection).await.is_some() {
            return Some(());
        }
        let action = (0..DRAWS_MAX).find_map(|_| self.draw_action(&connection)).filter(|_| self.is_in_faults())?;
        let read = query_after(&action).filter(|_| self.uses(Feature::Queries, 0.25));
        if let Some(query) = &read {
            self.poll_elsewhere(&connection, query, POLLS_DURING_CHANGE);
        }
        match action {
            Action::Connect(connect) => drop(self.connection(slot, Some(connect)).await),
            Action::Send { from: Sender::Name(from), to, messages } => {
                self.send_series(&connection, from, to, messages).await?;
            }
            action => drop(self.call(&connection, action).await),
        }
        self.poll_elsewhere(&connection, &read?, 1);
        Some(())
    }

    /// Repeats `query` on the other connections. They are likely to be at other servers, which must show every change.
    fn poll_elsewhere(&mut self, own: &Connection, query: &Query, count: usize) {
        let connections = self.client.connections.lock().clone();
        for other in connections.into_iter().filter(|it| it.id != own.id && it.namespace() == own.namespace()) {
            let poll = Action::Query { query: query.clone(), wait_ms: 0 };
            self.spawn(|mut task| async move {
                for _ in 0..count {
                    if !(task.is_in_faults() && matches!(task.call(&other, poll.clone()).await, Some(Ok(_)))) {
                        break;
                    }
                }
            });
        }
    }

    fn draw_action(&mut self, connection: &Connection) -> Option<Action> {
        let is_repeat = self.uses(Feature::IdempotencyKeys, 0.07);
        let action = self.draw(connection.namespace(), |draw| match connection.slot {
            _ if is_repeat => draw.repeated_send(),
            Some(Slot::Admin(_)) => Some(draw.administration()),
            _ => draw.action(connection),
        })?;
        match &action {
            Action::Send { from, to, messages } => {
                let senders = [from.clone(), Sender::Producer(connection.id)];
                senders.iter().any(|from| can_send(connection, from, to, messages)).then_some(action)
            }
            _ => connection.restrict(action),
        }
    }

    /// Sends `messages`, and sometimes more behind them without waiting for the publish acks.
    async fn send_series(
        &mut self,
        connection: &Arc<Connection>,
        from: Name,
        to: Recipients,
        mut messages: Vec<Message>,
    ) -> Option<()> {
        let from = self.sender(connection, from, &to, &messages).await?;
        let gap_ms = [0, 0, 5, 60][self.rng.random_range(0..4)];
        while self.rng.random_bool(0.45) && self.is_in_faults() {
            self.start_call(connection, Action::Send { from: from.clone(), to: to.clone(), messages });
            tokio::task::yield_now().await;
            self.pause(gap_ms).await;
            messages = self.draw(connection.namespace(), |draw| draw.messages(&to));
        }
        let outcome = self.call(connection, Action::Send { from, to: to.clone(), messages }).await?;
        if let (Some(queue), Ok(Reply::Sent(_))) = (queue_of(&to), &outcome) {
            self.follow_job(connection, queue, last_id(&outcome)?).await;
        }
        Some(())
    }

    /// Returns `None` if it has no publish ack for the first job.
    async fn send_flow(&mut self, connection: &Arc<Connection>) -> Option<()> {
        let last = self.send_jobs_of_flow(connection).await?;
        self.follow_job(connection, last.queue, last.id).await;
        Some(())
    }

    /// Sends a waiting job and then those that it expects, which may wait in turn. Like a producer that dies, it sometimes
    /// stops halfway. Returns the waiting job.
    pub(super) async fn send_jobs_of_flow(&mut self, connection: &Arc<Connection>) -> Option<JobRef> {
        let (last, expects) = self.send_flow_step(connection, None).await?;
        let mut expecting = vec![last.clone(); expects];
        for _ in 1..FLOW_SENDS_MAX {
            let Some(dependent) = expecting.pop().filter(|_| self.rng.random_bool(0.92)) else { break };
            let Some((job, expects)) = self.send_flow_step(connection, Some(dependent)).await else { break };
            expecting.extend(vec![job; expects]);
        }
        Some(last)
    }

    /// Returns the job, and how many of those that it expects a flow can send.
    async fn send_flow_step(
        &mut self,
        connection: &Arc<Connection>,
        awaited_by: Option<JobRef>,
    ) -> Option<(JobRef, usize)> {
        let target = self.draw(connection.namespace(), |draw| draw.flow_step(awaited_by));
        let to = Recipients::Job(target.clone());
        let message =
            self.draw(connection.namespace(), |draw| draw.messages(&to)).pop().filter(|_| self.is_in_faults())?;
        let id =
            last_id(&self.send_to(connection, super::name(ANONYMOUS), to, message).await?).filter(|id| *id != Id(0))?;
        let expects = target.wait.as_ref().map_or(0, |wait| wait.expects as usize);
        Some((JobRef { queue: target.queue.clone(), id }, expects.min(FLOW_SENDS_MAX)))
    }

    /// Often waits for the end of a job that was just sent, and sometimes cancels it meanwhile.
    async fn follow_job(&mut self, connection: &Arc<Connection>, queue: Name, id: MessageId) {
        if !(self.is_in_faults() && self.uses(Feature::Jobs, 0.5)) {
            return;
        }
        let wait_ms = [0, 300, 2000, 4000][self.rng.random_range(0..4)];
        self.start_call(connection, Action::Query { query: Query::Job { queue: queue.clone(), id }, wait_ms });
        self.pause(300).await;
        if self.is_in_faults() && self.rng.random_bool(0.3) {
            self.cancel_job(connection, queue, id).await;
        }
    }

    /// Cancels a job. In a plan with incidents, it often retries the job soon after, when that may still be stopping.
    pub(super) async fn cancel_job(&mut self, connection: &Arc<Connection>, queue: Name, job: MessageId) {
        self.call(connection, Action::Operate(Operation::CancelJob { queue: queue.clone(), job })).await;
        if self.plan().mix.incidents > 0 && self.rng.random_bool(0.4) {
            self.pause(100).await;
            self.change_job(connection, queue, job, JobAction::Retry).await;
        }
    }

    /// Applies `action` to one job, unless the faults have ended.
    pub(super) async fn change_job(
        &mut self,
        connection: &Arc<Connection>,
        queue: Name,
        job: MessageId,
        action: JobAction,
    ) {
        if self.is_in_faults() {
            let change = JobChange { queue, action, jobs: vec![job], states: Vec::new(), as_of: None };
            self.call(connection, Action::Operate(Operation::ChangeJobs(change.into()))).await;
        }
    }

    /// Sends one message as `from`, or as the connection's MQTT session.
    pub async fn send(
        &mut self,
        connection: &Arc<Connection>,
        from: Name,
        to: Name,
        message: Message,
    ) -> Option<Outcome> {
        self.send_to(connection, from, Recipients::Client(to), message).await
    }

    /// Like [`Self::send`], to any recipients.
    pub async fn send_to(
        &mut self,
        connection: &Arc<Connection>,
        from: Name,
        to: Recipients,
        message: Message,
    ) -> Option<Outcome> {
        let messages = vec![message];
        let from = self.sender(connection, from, &to, &messages).await?;
        self.call(connection, Action::Send { from, to, messages }).await
    }

    /// Chooses between sending by name and through a producer, which it opens if necessary.
    async fn sender(
        &mut self,
        connection: &Arc<Connection>,
        name: Name,
        to: &Recipients,
        messages: &[Message],
    ) -> Option<Sender> {
        let by_name = Sender::Name(name.clone());
        let by_session = Sender::Producer(connection.id);
        let open = Action::OpenProducer(name.clone());
        if connection.connect.session.is_some() {
            return Some(by_session);
        }
        let can_produce =
            connection.restrict(open.clone()).is_some() && can_send(connection, &by_session, to, messages);
        if can_send(connection, &by_name, to, messages) && (!can_produce || self.rng.random()) {
            return Some(by_name);
        }
        let producer = || connection.producers.lock().iter().rfind(|(_, of)| **of == name).map(|(id, _)| *id);
        if producer().is_none() && can_produce {
            self.call(connection, open).await;
        }
        producer().filter(|_| can_produce).map(Sender::Producer)
    }
}

fn queue_of(to: &Recipients) -> Option<Name> {
    match to {
        Recipients::Queue(queue) => Some(queue.clone()),
        Recipients::Job(job) => Some(job.queue.clone()),
        _ => None,
    }
}

/// The id in the last publish ack of a send.
fn last_id(outcome: &Outcome) -> Option<MessageId> {
    let Ok(Reply::Sent(acks)) = outcome else { return None };
    acks.last()?.as_ref().ok()?.pattern()["message"].as_u64().map(Id)
}

/// Whether the connection's protocol has such a send. A repeated message must keep its idempotency key.
fn can_send(connection: &Connection, from: &Sender, to: &Recipients, messages: &[Message]) -> bool {
    let send = Action::Send { from: from.clone(), to: to.clone(), messages: messages.to_vec() };
    match (crate::transport::restrict(connection.connect.protocol, send), messages) {
        (Some(Action::Send { messages: sent, .. }), [single]) => sent[0].idempotency_key == single.idempotency_key,
        (restricted, _) => restricted.is_some(),
    }
}

/// A query whose answer `action` changes.
fn query_after(action: &Action) -> Option<Query> {
    Some(match action.clone() {
        Action::Send { to: Recipients::Client(name), .. } => Query::Inbox(name),
        Action::Send { to: Recipients::Queue(name), .. } => Query::Queue(name),
        Action::Send { to: Recipients::Job(job), .. } => Query::Queue(job.queue.clone()),
        Action::Send { to: Recipients::Topic(name), .. } => Query::Topic(name),
        Action::Operate(operation) => match operation {
            Operation::Register { .. } | Operation::Deregister { .. } => Query::Clients { after: None, limit: 100 },
            Operation::SetInbox { client, .. } | Operation::Purge(Address::Inbox(client)) => Query::Inbox(client),
            Operation::CreateQueue { queue, .. } | Operation::UpdateQueue { queue, .. } => Query::Queue(queue),
            Operation::PauseQueue { queue, .. } | Operation::MuteProblem { queue, .. } => Query::Queue(queue),
            Operation::PauseJobs { queue, .. } | Operation::DisconnectConsumer { queue, .. } => {
                Query::Why(WhySubject::Queue(queue))
            }
            Operation::ChangeJobs(change) => {
                Query::JobDetails(JobRef { id: *change.jobs.first()?, queue: change.queue })
            }
            Operation::SetSubscription { subscriber, .. } | Operation::Subscribe { subscriber, .. } => {
                Query::Subscriptions { of: subscriber, after: None, limit: 100 }
            }
            Operation::CancelJob { queue, job: id } | Operation::RunNow { queue, job: Some(id) } => {
                Query::Job { queue, id }
            }
            Operation::PutSchedule { name, .. }
            | Operation::PauseSchedule { name, .. }
            | Operation::RunSchedule { name } => Query::Schedule(name),
            Operation::AnnounceRelease(_) | Operation::ChangeRelease { .. } => {
                Query::Releases { after: None, limit: 100 }
            }
            Operation::MoveCursor { topic, name, .. } => Query::Cursor { topic, name },
            _ => return None,
        },
        _ => return None,
    })
}
