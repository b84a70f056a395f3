//! An AMQP application in each client process. It takes a few steps with each operation of the plan.
//!
//! Like most applications, it has one connection, waits for the answer to each method, and pipelines publishes and acks.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::atomic::Ordering::Relaxed;

use rand::RngExt as _;
use rand::seq::IteratorRandom as _;
use restante_proto::NamespaceId;
use restante_proto::routing::{
    ConnectionId, GENERATED_QUEUE_PREFIX, QueueDeclaration, REPLY_QUEUE_PREFIX, RoutingChange,
};
use restante_proto::security::auth::{Credentials, DEFAULT_NAMESPACE};
use restante_runtime as runtime;

use super::task::Task;
use super::{admin_login, elapsed, name};
use crate::history::amqp::{ChannelId, DIRECT_REPLY, Disposition, Message, Request, Response};
use crate::history::{Action, Connect, Failure, Hangup, Observation, Reply, Stage};
use crate::plan::{Feature, Protocol};
use crate::rng::seeded_rng;
use crate::scenario::ClientContext;
use crate::transport::amqp::{CHANNELS, Socket};
use crate::transport::retry::{RETRY_DELAY, give_up_time};

const STEPS_PER_OPERATION: usize = 2;

/// The end of a connection.
type Ended<T = ()> = Result<T, Hangup>;

#[derive(Default)]
struct Channel {
    /// Number of publishes, if it has confirms.
    published: Option<u64>,
    unconfirmed: BTreeSet<u64>,
    has_transactions: bool,
    /// Whether each consumer is one without acks. `None` stands for the last get.
    consumers: BTreeMap<Option<String>, bool>,
    unacked: BTreeSet<u64>,
}

struct Connection {
    task: Task,
    socket: Socket,
    id: ConnectionId,
    namespace: NamespaceId,
    channels: BTreeMap<ChannelId, Channel>,
    /// The last number in the id of a channel or the tag of a consumer.
    serial: u16,
    /// The direct reply-to addresses of the requests that it has yet to answer.
    requesters: Vec<String>,
    is_blocked: bool,
}

impl Task {
    /// Starts the application. Its server may be outside the core, so only [`Stage::Heal`] waits for it.
    pub fn start_amqp(&mut self) {
        let mut task = self.fork();
        let started = self.last_started();
        self.client.runs_amqp.store(true, Relaxed);
        runtime::spawn(Box::pin(async move {
            task.run_amqp(started).await;
            task.client.runs_amqp.store(false, Relaxed);
        }));
    }

    async fn run_amqp(&mut self, started: Option<u32>) {
        let client = self.client.clone();
        let plan = &client.ctx.plan;
        let own = (client.index as u32..plan.operations).step_by(plan.clients as usize);
        let mut operations =
            own.filter(|it| Some(*it) > started && !plan.skip.contains(it)).collect::<Vec<_>>().into_iter();
        while let Some(first) = operations.next() {
            self.sleep(client.swarm.start_of(plan, first).saturating_sub(elapsed())).await;
            if !self.is_in_faults() {
                return;
            }
            self.rng = seeded_rng(plan.seed, &format!("AMQP operation {first}"));
            let mut login = self.draw(NamespaceId::DEFAULT, |it| it.connect(Protocol::Amqp));
            // AMQP has no login without credentials.
            if plan.has(Feature::Users) && (login.credentials.is_none() || self.rng.random_bool(0.2)) {
                login = admin_login(plan, Protocol::Amqp, &client.swarm.namespace(&mut self.rng));
            }
            // A plain name would first be looked up in the virtual host.
            if let (Some(Credentials::Password { user, .. }), Some(_)) = (&mut login.credentials, &login.namespace)
                && !user.contains('/')
            {
                *user = format!("{DEFAULT_NAMESPACE}/{user}");
            }
            if let Some(mut connection) = self.connect_amqp(login).await {
                let ended = connection.work(&mut operations).await;
                connection.end(ended).await;
            }
        }
    }

    /// Tries one server. The checkers judge a failure by the journal of the socket.
    async fn connect_amqp(&mut self, login: Connect) -> Option<Connection> {
        let id = self.begin(None, Action::Connect(login.clone()));
        let server = self.plan().server_hosts().into_iter().choose(&mut self.rng)?;
        let ctx = ClientContext { rng: self.fork().rng, ..self.client.ctx.clone() };
        if let Some(mut socket) = Socket::open(ctx, id, login.clone(), &server).await {
            let timeout = 2 * self.plan().round_trip();
            match runtime::timeout(timeout, socket.read()).await.unwrap_or(Err(Hangup::Timeout)) {
                Ok((_, Response::Ok)) => {
                    self.write(Observation::Returned(id, Ok(Reply::Done)));
                    let model = self.model();
                    let task = self.fork();
                    let id =
                        model.connections.keys_where(|it| it.label.name == id.to_string()).pop().unwrap_or_default();
                    let namespace = crate::transport::actor_of(&model, &login).unwrap_or_default().namespace;
                    let channels = Default::default();
                    let serial = Default::default();
                    let requesters = Default::default();
                    let is_blocked = Default::default();
                    return Some(Connection { task, socket, id, namespace, channels, serial, requesters, is_blocked });
                }
                failure => socket.close(failure.err().unwrap_or(Hangup::Client)),
            }
        }
        self.write(Observation::Returned(id, Err(Failure::Unknown("the connection was not opened".to_owned()))));
        None
    }

    /// Publishes a message and receives it. The ack follows in [`Stage::Service`], so an idle period has a lease.
    pub async fn prove_amqp(mut self) {
        loop {
            let login = admin_login(self.plan(), Protocol::Amqp, DEFAULT_NAMESPACE);
            if let Some(mut connection) = self.connect_amqp(login).await {
                match connection.send_to_self().await {
                    Ok(()) => return drop(runtime::spawn(Box::pin(connection.hold()))),
                    ended => connection.end(ended).await,
                }
            }
            let admin = self.admin(DEFAULT_NAMESPACE).await;
            self.lift_quotas(&admin).await;
            self.spawn(|task| task.close(admin));
            runtime::sleep(RETRY_DELAY).await;
        }
    }
}

impl Connection {
    fn chance(&mut self, probability: f64) -> bool {
        self.task.rng.random_bool(probability)
    }

    /// Closes the connection in order, unless it has `ended`.
    async fn end(mut self, ended: Ended) {
        let ended = if ended.is_ok() { self.call(0, Request::Close).await.map(drop) } else { ended };
        self.socket.close(ended.err().unwrap_or(Hangup::Client));
    }

    /// Reads one response, and keeps track of it. Cancel safe.
    async fn read(&mut self) -> Ended<(ChannelId, Response)> {
        let (id, response) = self.socket.read().await?;
        match (&response, self.channels.get_mut(&id)) {
            (Response::Close { .. }, _) if id == 0 => return Err(Hangup::Client),
            (Response::Close { .. }, _) => drop(self.channels.remove(&id)),
            (Response::Blocked(is_blocked), _) => self.is_blocked = *is_blocked,
            (Response::Cancelled(consumer), Some(channel)) => _ = channel.consumers.remove(&Some(consumer.clone())),
            (Response::Confirm { tag, multiple, .. }, Some(channel)) => {
                channel.unconfirmed.retain(|it| it > tag || (it < tag && !multiple));
            }
            (Response::Deliver { consumer, tag, message, .. }, Some(channel)) => {
                channel.unacked.extend((channel.consumers.get(consumer) == Some(&false)).then_some(*tag));
                let requester = message.properties.reply_to().as_ref().map(ToString::to_string);
                self.requesters.extend(requester.filter(|it| it.starts_with(REPLY_QUEUE_PREFIX)));
            }
            _ => {}
        }
        Ok((id, response))
    }

    /// Like [`Self::read`], while the server owes a response. A server that sends heartbeats is awaited for ever, so a
    /// request that was lost in a fault fails the run.
    async fn expect(&mut self) -> Ended<(ChannelId, Response)> {
        let plan = self.task.plan();
        let (timeout, hangup) = match self.is_blocked {
            // Nothing may ever make room in a full queue.
            true => (plan.round_trip(), Hangup::Client),
            false if self.socket.has_heartbeats() => return self.read().await,
            false => (give_up_time(plan), Hangup::Timeout),
        };
        runtime::timeout(timeout, self.read()).await.unwrap_or(Err(hangup))
    }

    async fn read_until(&mut self, end: impl Future<Output = ()>) -> Ended {
        let mut end = std::pin::pin!(end);
        loop {
            tokio::select! {
                biased;
                read = self.read() => drop(read?),
                () = &mut end => return Ok(()),
            }
        }
    }

    /// Sends a request and returns its answer, unless its channel is closed.
    async fn call(&mut self, channel: ChannelId, request: Request) -> Ended<Option<Response>> {
        if channel != 0 && !self.channels.contains_key(&channel) {
            return Ok(None);
        }
        self.socket.write(channel, request.clone());
        loop {
            let (of, response) = self.expect().await?;
            if of == channel && request.is_answered_by(&response) {
                return Ok(Some(response));
            }
        }
    }

    /// The open channel with this number. If there is none, it opens one, which has transactions with a probability.
    async fn channel(&mut self, number: u16, transaction_share: f64) -> Ended<ChannelId> {
        if let Some(id) = self.channels.keys().find(|id| *id % CHANNELS == number) {
            return Ok(*id);
        }
        self.serial += 1;
        let id = self.serial * CHANNELS + number;
        let has_transactions = self.chance(transaction_share);
        let has_confirms = !has_transactions && self.chance(0.75);
        self.channels
            .insert(id, Channel { published: has_confirms.then_some(0), has_transactions, ..Channel::default() });
        self.call(id, Request::Open).await?;
        if has_confirms {
            self.call(id, Request::SelectConfirms).await?;
        } else if has_transactions {
            self.call(id, Request::SelectTransactions).await?;
        }
        Ok(id)
    }

    /// Takes the steps of `operations`, until it chooses to leave or the faults end.
    async fn work(&mut self, operations: &mut std::vec::IntoIter<u32>) -> Ended {
        let timer = self.task.fork();
        let plan = timer.plan();
        for operation in operations {
            self.read_until(timer.sleep(timer.client.swarm.start_of(plan, operation).saturating_sub(elapsed())))
                .await?;
            self.task.rng = seeded_rng(plan.seed, &format!("AMQP operation {operation}"));
            for _ in 0..STEPS_PER_OPERATION {
                if timer.is_in_faults() {
                    self.step().await?;
                }
            }
            if self.chance(if plan.has(Feature::Churn) { 0.08 } else { 0.04 }) {
                if self.chance(0.5) {
                    return Ok(());
                }
                // This writes what is queued.
                self.read_until(async {}).await?;
                return Err(Hangup::Client);
            }
        }
        self.read_until(timer.sleep(plan.duration.into())).await?;
        self.await_confirms().await
    }

    async fn await_confirms(&mut self) -> Ended {
        while self.channels.values().any(|it| !it.unconfirmed.is_empty()) {
            self.expect().await?;
        }
        Ok(())
    }

    async fn step(&mut self) -> Ended {
        let number = self.task.rng.random_range(0..CHANNELS);
        let id = self.channel(number, 0.2).await?;
        // A worker publishes its results and then acks. Under a quota, those acks wait behind blocked publishes.
        let has_quota = self.task.plan().mix.inbox_messages < u64::MAX;
        if has_quota && self.channels.get(&id).is_some_and(|it| !it.unacked.is_empty()) && self.chance(0.5) {
            self.publish_some(id);
        }
        let settled = self.settle_some(id);
        if self.channels.get(&id).is_some_and(|it| it.has_transactions) {
            self.end_transaction(id, settled).await?;
        }
        let own = Some(self.id);
        let namespace = self.namespace;
        let Some(channel) = self.channels.get_mut(&id) else { return Ok(()) };
        let consumer = channel.consumers.keys().flatten().choose(&mut self.task.rng).cloned();
        let queue = self.task.draw(namespace, |it| it.routed_queue(own));
        let no_ack = self.task.rng.random_bool(0.2);
        let request = match (self.task.rng.random_range(0..100), consumer) {
            (0..28, _) => Request::Change(self.task.draw(namespace, |it| it.routing_change(own))),
            (28..31, _) => Request::FindQueue(queue),
            (31, _) => Request::FindExchange(self.task.draw(namespace, |it| it.exchange())),
            (32..36, _) => Request::Qos(self.task.rng.random_range(0..=3)),
            (36..44, _) => {
                channel.consumers.insert(None, no_ack);
                Request::Get { queue, no_ack }
            }
            (44..48, _) | (48..60, None) => {
                self.serial += 1;
                let consumer = format!("c{}", self.serial);
                channel.consumers.insert(Some(consumer.clone()), no_ack);
                Request::Consume {
                    queue,
                    consumer,
                    no_ack,
                    exclusive: self.chance(0.1),
                    priority: self.chance(0.2).into(),
                }
            }
            (48..52, Some(consumer)) => Request::Cancel(consumer),
            (52..54, Some(_)) => Request::Recover,
            (60..63, _) if channel.consumers.insert(Some(DIRECT_REPLY.to_owned()), true).is_none() => {
                let queue = name(DIRECT_REPLY);
                let consumer = DIRECT_REPLY.to_owned();
                Request::Consume { queue, consumer, no_ack: true, exclusive: false, priority: 0 }
            }
            (choice, _) => {
                self.publish_some(id);
                match choice {
                    63..67 => Request::Close,
                    67..77 => return self.await_confirms().await,
                    _ => return Ok(()),
                }
            }
        };
        self.call(id, request.clone()).await?;
        match (request, self.channels.get_mut(&id)) {
            (Request::Close, _) => drop(self.channels.remove(&id)),
            (Request::Recover, Some(channel)) => channel.unacked.clear(),
            (Request::Cancel(consumer), Some(channel)) => _ = channel.consumers.remove(&Some(consumer)),
            _ => {}
        }
        Ok(())
    }

    /// Commits or rolls back, often after further publishes and a round trip in which a server could wrongly pass them on.
    async fn end_transaction(&mut self, id: ChannelId, settled: Vec<u64>) -> Ended {
        if self.chance(0.5) {
            self.publish_some(id);
        }
        if self.chance(0.5) {
            self.call(id, Request::FindExchange(name("amq.direct"))).await?;
        }
        if self.chance(0.75) {
            return self.call(id, Request::Commit).await.map(drop);
        }
        self.call(id, Request::Rollback).await?;
        self.channels.get_mut(&id).into_iter().for_each(|channel| channel.unacked.extend(&settled));
        Ok(())
    }

    /// Returns the tags of the deliveries that it has settled.
    fn settle_some(&mut self, id: ChannelId) -> Vec<u64> {
        use Disposition::{Ack, Reject, Requeue};

        let rng = &mut self.task.rng;
        let mut settled = Vec::new();
        let Some(channel) = self.channels.get_mut(&id) else { return settled };
        while let Some(tag) = channel.unacked.iter().copied().choose(rng).filter(|_| rng.random_bool(0.7)) {
            let multiple = rng.random_bool(0.3);
            let how = [Ack, Ack, Requeue, Reject][rng.random_range(0..4)];
            settled.extend(channel.unacked.extract_if(..=tag, |it| multiple || *it == tag));
            self.socket.write(id, Request::Settle { tag, multiple, how });
        }
        settled
    }

    fn publish_some(&mut self, id: ChannelId) {
        for _ in 0..[1, 1, 2, 5][self.task.rng.random_range(0..4)] {
            let mut message = self.task.draw(self.namespace, |it| it.amqp_message());
            if let Some(requester) = self.requesters.pop() {
                *message = Message { key: requester, body: message.body.clone(), ..Message::default() };
            } else if self.channels.get(&id).is_some_and(|it| it.consumers.contains_key(&Some(DIRECT_REPLY.to_owned())))
            {
                message.properties = message.properties.with_reply_to(DIRECT_REPLY.into());
            }
            self.publish(id, message);
        }
    }

    fn publish(&mut self, id: ChannelId, message: Box<Message>) {
        let mandatory = self.chance(0.3);
        let Some(channel) = self.channels.get_mut(&id) else { return };
        channel.published = channel.published.map(|count| count + 1);
        channel.unconfirmed.extend(channel.published);
        self.socket.write(id, Request::Publish { message, mandatory });
    }

    async fn send_to_self(&mut self) -> Ended {
        let id = self.channel(0, 0.0).await?;
        let declaration = QueueDeclaration { exclusive: true, ..QueueDeclaration::default() };
        let declare = Request::Change(RoutingChange::DeclareQueue { name: name(GENERATED_QUEUE_PREFIX), declaration });
        let Some(Response::Queue { name: key, .. }) = self.call(id, declare).await? else { return Err(Hangup::Client) };
        let queue = name(&key);
        let body = self.task.bare_message(&[]).payload;
        self.publish(id, Box::new(Message { key, body, ..Message::default() }));
        match self.call(id, Request::Get { queue, no_ack: false }).await? {
            Some(Response::Deliver { .. }) => self.await_confirms().await,
            _ => Err(Hangup::Client),
        }
    }

    /// Keeps the message of [`Self::send_to_self`] until [`Stage::Service`].
    async fn hold(mut self) {
        let stages = self.task.client.ctx.stages.clone();
        let ended = self.read_until(stages.reached(Stage::Service)).await;
        if let Some(id) = self.channels.keys().next().filter(|_| ended.is_ok()) {
            self.socket.write(*id, Request::Settle { tag: 1, multiple: false, how: Disposition::Ack });
        }
        self.task.fork().spawn(|_| self.end(ended));
    }
}
