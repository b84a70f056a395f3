//! What consumers do with their deliveries. When the faults end, all of them read and ack at once.

use std::sync::Arc;

use parking_lot::Mutex;
use rand::RngExt as _;
use restante_model::{Model, Role, Status};
use restante_proto::job::search::JobAction;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::{LeaseStatus, Nack};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::QueueLimit;
use restante_proto::security::access::{AccessChange, ListChange};
use restante_proto::{Id, NamespaceId, Offset};
use restante_runtime as runtime;

use super::connection::{Connection, Slot};
use super::draw::SHORT_PAUSE_MS;
use super::name;
use super::task::{Task, until};
use super::tenants::PIPELINE;
use crate::env::runtime::for_call;
use crate::history::{
    Action, CallId, Closing, Delivery, DeliveryId, Label, Observation, Received, Reply, Settle, Source,
};
use crate::plan::{Feature, Protocol};

/// A consumer only acks after this many deliveries, so that nacks and results cannot feed each other for ever.
const VARIED_DELIVERIES_MAX: usize = 40;
/// A consumer closes after this many acks that came too late, because its leases may be too short for any ack.
const LATE_ACKS_MAX: usize = 20;
/// Number of settlements that a consumer tries while its permission is revoked.
const DENIED_SETTLEMENTS_MAX: usize = 5;

/// A consumer, or an MQTT connection.
pub(super) struct WorkloadConsumer {
    pub id: CallId,
    /// `None` for a session whose client id is unknown.
    source: Option<Source>,
    temperament: Temperament,
    pub progress: Mutex<Progress>,
}

/// What has become of a consumer.
#[derive(Default)]
pub(super) struct Progress {
    pub deliveries: Vec<DeliveryId>,
    pub has_ended: bool,
    /// The offset up to which a topic has nothing more for its reader, if that is known.
    position: Option<Offset>,
    late_acks: usize,
}

/// How a consumer behaves during the faults.
struct Temperament {
    /// The longest pause between two reads.
    read_pause_ms: u64,
    /// The longest time that it works on a delivery. It works on all at once, so it settles them out of order.
    work_ms: u64,
    /// The share of the deliveries that it keeps for seconds, or until the faults end.
    hoarded_share: f64,
    /// The share of the deliveries for which it draws any settlement instead of an ack.
    varied_share: f64,
    /// Whether it fails on certain messages, as all such consumers do, until those are dead-lettered.
    is_poisoned: bool,
}

impl WorkloadConsumer {
    pub fn is_open(&self) -> bool {
        !self.progress.lock().has_ended
    }

    /// Whether the model has a message that this consumer has yet to receive or to ack.
    pub fn has_work(&self, model: &Model, namespace: NamespaceId) -> bool {
        let progress = self.progress.lock();
        let is_own = |id| progress.deliveries.iter().any(|it| matches!(it, DeliveryId::Lease(own, _) if *own == id));
        match self.source.as_ref().filter(|_| !progress.has_ended) {
            Some(Source::Inbox { client, .. }) => {
                model.inbox(namespace, client).is_some_and(|it| !it.messages.is_empty())
            }
            Some(Source::Queue { queue, .. }) => model.find(namespace, Role::Queue, queue).is_some_and(|queue| {
                let is_connected = |id| model.consumers[&id].attachment.server.is_some();
                // Only a consumer that confirms stops settles every stopped lease. Another may have no credit until that ends.
                let is_unconfirmed = |id, tag| {
                    let consumer = &model.consumers[&id];
                    !consumer.confirms_stops && consumer.leases[&tag].stop.is_some()
                };
                let held = Vec::from_iter(queue.messages.values().filter_map(|it| match it.status {
                    Status::Leased(id, tag) if is_own(id) && is_connected(id) => Some((id, tag)),
                    _ => None,
                }));
                // The other limits may last for as long as the leases of consumers that are gone, or as results.
                let will_lease = || {
                    !queue.queue.settings.paused
                        && queue.queue.paused_until.0 <= model.now.elapsed.0 + SHORT_PAUSE_MS
                        && matches!(model.limited_by(queue), None | Some(QueueLimit::Rate))
                };
                // A job that the consumer's build has declined waits for another build.
                let own = model.consumers.iter().filter(|(id, it)| it.attachment.server.is_some() && is_own(**id));
                let builds =
                    Vec::from_iter(own.flat_map(|(id, it)| it.build.into_iter().chain([model.id_base.strip(*id).0])));
                let may_take = |offset| {
                    queue.messages[offset].declined_by().is_none_or(|by| !builds.iter().any(|it| by.contains(it)))
                };
                // The active consumer may be one whose client is gone.
                let is_standing_by = queue.queue.amqp.as_ref().is_some_and(|it| it.rules.single_active_consumer)
                    && model.subscribed(queue.id).first().is_some_and(|id| !is_own(*id));
                let ready = queue.ready();
                held.iter().any(|(id, tag)| !is_unconfirmed(*id, *tag))
                    || (held.is_empty() && ready.iter().any(may_take) && will_lease() && !is_standing_by)
            }),
            Some(Source::Topic { topic, cursor, .. }) => model.find(namespace, Role::Topic, topic).is_some_and(|log| {
                let committed = cursor.as_ref().and_then(|name| log.topic.cursors.get(name)).map(|it| it.position);
                // A tiered message stays in the model after its TTL, although no read returns it.
                let lasting = log.messages.iter().rfind(|(_, it)| !it.is_tiered || it.expires().is_none());
                lasting.zip(progress.position.max(committed)).is_some_and(|((last, _), read)| *last > read)
            }),
            Some(Source::Presence) | None => false,
        }
    }
}

impl Task {
    /// Reads from the consumer `id` in the background, until it ends.
    pub fn start_consumer(&mut self, connection: &Arc<Connection>, id: CallId, source: Option<Source>) {
        let temperament = Temperament {
            read_pause_ms: if self.uses(Feature::SlowConsumers, 0.3) { 1 << self.rng.random_range(5..14) } else { 0 },
            work_ms: [0, 0, 20, 200][self.rng.random_range(0..4)],
            hoarded_share: if self.uses(Feature::SlowConsumers, 0.5) { self.rng.random() } else { 0.0 },
            varied_share: self.rng.random_range(0.1..0.8),
            is_poisoned: self.uses(Feature::Retries, 0.5),
        };
        let consumer = Arc::new(WorkloadConsumer { id, source, temperament, progress: Mutex::default() });
        connection.consumers.lock().push(consumer.clone());
        runtime::spawn(self.fork().read(connection.clone(), consumer));
    }

    async fn read(mut self, connection: Arc<Connection>, consumer: Arc<WorkloadConsumer>) {
        while consumer.is_open() {
            self.write(Observation::Receiving(consumer.id));
            let received = for_call(consumer.id.0, connection.transport.clone().receive(consumer.id)).await;
            self.write(Observation::Received(consumer.id, received.clone()));
            match received {
                Received::Message(id, delivery) => {
                    consumer.progress.lock().deliveries.push(id);
                    if let DeliveryId::Offset { offset, .. } = id {
                        consumer.progress.lock().position = Some(offset);
                    }
                    self.spawn(|task| task.process(connection.clone(), consumer.clone(), id, delivery));
                }
                Received::Moved(offset) => consumer.progress.lock().position = Some(offset),
                Received::Missed(_) | Received::Presence(_) => {}
                Received::Ended(_) => connection.forget(consumer.id),
            }
            self.pause(consumer.temperament.read_pause_ms).await;
        }
        // Not every MQTT client returns, or two with the same id would take the session from each other for ever.
        if let Some(slot) =
            connection.slot.clone().filter(|_| consumer.id == connection.id && self.rng.random_bool(0.7))
        {
            let absence_ms = [0, 300, 2500][self.rng.random_range(0..3)];
            self.pause(absence_ms).await;
            self.spawn(|mut task| async move { task.connection(slot, None).await });
        }
    }

    /// Works on a delivery, answers it if it is a request, and settles it.
    async fn process(
        mut self,
        connection: Arc<Connection>,
        consumer: Arc<WorkloadConsumer>,
        id: DeliveryId,
        delivery: Delivery,
    ) {
        let mut next = match &consumer.source {
            Some(Source::Inbox { client, .. }) if client.as_str() == PIPELINE => Some(self.pipeline_step()),
            _ if self.is_in_faults() => self.answer(&connection, &delivery).await,
            source => self.misbehave(source.as_ref(), &delivery).await,
        };
        if matches!(consumer.source, Some(Source::Topic { cursor: None, .. })) {
            return;
        }
        let action = |settle| Action::Settle { consumer: consumer.id, delivery: id, settle };
        if consumer.progress.lock().deliveries[0] == id && self.uses(Feature::AccessChanges, 0.25) {
            self.settle_while_revoked(&connection, action).await;
        }
        // Random cancellations and requeues hardly ever meet a running job.
        if let Some(Source::Queue { queue, .. }) = &consumer.source
            && self.is_in_faults()
            && let Some(job) = delivery.metadata.pattern()["message"].as_u64().map(Id)
        {
            if self.plan().mix.deploys > 0 && self.uses(Feature::Jobs, 0.15) {
                self.cancel_job(&connection, queue.clone(), job).await;
            } else if self.plan().mix.incidents > 0 && self.rng.random_bool(0.1) {
                self.change_job(&connection, queue.clone(), job, JobAction::Requeue).await;
            }
        }
        // A task that returns a flow. The jobs of that flow compete with the others for the limits of their queues.
        if matches!(consumer.source, Some(Source::Queue { .. }))
            && next.is_none()
            && consumer.progress.lock().deliveries.len() <= VARIED_DELIVERIES_MAX
            && self.is_in_faults()
            && self.uses(Feature::Tasks, 0.2)
            && let Some(last) = self.send_jobs_of_flow(&connection).await
        {
            next = Some(Settle::Complete(last.to_continuation()));
        }
        loop {
            let is_hoarded = self.rng.random_bool(consumer.temperament.hoarded_share);
            self.pause(if is_hoarded { self.plan().duration.0 } else { consumer.temperament.work_ms }).await;
            if !consumer.is_open() && !self.uses(Feature::StaleHandles, 0.5) {
                return;
            }
            let drawn = next.take().unwrap_or_else(|| self.draw_settle(&connection, &consumer, &delivery));
            let possible =
                [drawn, Settle::Ack, Settle::AckUpTo].into_iter().find_map(|it| connection.restrict(action(it)));
            // A concurrent nack or ack-and-send of this message may be rejected, so wait for its result and try again.
            let is_held = || connection.settling.lock().values().any(|it| *it == (consumer.id, id));
            if possible.is_none() && is_held() {
                until(|| !is_held()).await;
                continue;
            }
            let Some(Action::Settle { settle, .. }) = possible else { return };
            if self.plan().mix.overlaps > 0 && self.is_in_faults() {
                let connection = connection.clone();
                let consumer = consumer.clone();
                let settle = settle.clone();
                self.spawn(|task| task.overlap(connection, consumer, id, settle));
            }
            let outcome = self.call(&connection, action(settle.clone())).await;
            if settle == (Settle::Return { prefetch: Some(0) }) {
                self.pause(2000).await;
                if !matches!(self.call(&connection, action(Settle::Return { prefetch: Some(4) })).await, Some(Ok(_)))
                    && consumer.is_open()
                {
                    self.call(&connection, Action::Close(consumer.id, Closing::Graceful)).await;
                }
            }
            let gives_up = match (outcome, settle) {
                (Some(Ok(Reply::DeliveryEnded(status))), _) if status.matches(&LeaseStatus::Backpressure) => continue,
                (Some(Ok(Reply::DeliveryEnded(_))), _) => {
                    let mut progress = consumer.progress.lock();
                    progress.late_acks += 1;
                    progress.late_acks > LATE_ACKS_MAX
                }
                (Some(Err(_)), Settle::Ack | Settle::AckUpTo) => true,
                (Some(Err(_)), _) => {
                    next = Some(Settle::Ack);
                    continue;
                }
                // It then expects the message to be delivered again.
                (Some(Ok(Reply::Sent(_))), _)
                    if self.plan().mix.overlaps > 0 && self.is_in_faults() && self.rng.random() =>
                {
                    true
                }
                (Some(_), Settle::Extend(_) | Settle::Progress(_)) | (Some(Ok(Reply::Sent(_))), _) => continue,
                _ => false,
            };
            if gives_up && consumer.is_open() {
                self.call(&connection, Action::Close(consumer.id, Closing::Graceful)).await;
            }
            return;
        }
    }

    /// May make a call that meets the settlement of `id`, which is about to start. Random calls hardly ever do.
    async fn overlap(
        mut self,
        connection: Arc<Connection>,
        consumer: Arc<WorkloadConsumer>,
        id: DeliveryId,
        settle: Settle,
    ) -> Option<()> {
        let delay_ms = [0, 1, 6][self.rng.random_range(0..3)] * (self.plan().latency.end().0 + self.plan().tick.0);
        self.pause(delay_ms).await;
        let newest = *consumer.progress.lock().deliveries.last()?;
        let actions =
            self.draw(connection.namespace(), |draw| draw.overlap(&connection, consumer.id, (id, newest), &settle));
        let action = actions.into_iter().find_map(|action| connection.restrict(action))?;
        let is_possible = self.is_in_faults() && consumer.is_open();
        self.call(is_possible.then_some(&connection)?, action).await.map(drop)
    }

    /// Takes the permissions to consume from the user's own role, tries some settlements, and grants them again. Random
    /// changes hardly ever fall between a delivery and its settlement. Only over HTTP does a handle outlast the change.
    async fn settle_while_revoked(
        &mut self,
        connection: &Arc<Connection>,
        action: impl Fn(Settle) -> Action,
    ) -> Option<()> {
        let is_http = matches!(
            connection.connect.protocol,
            Protocol::Http | Protocol::EventStream | Protocol::WebSocket | Protocol::LegacyHttp
        );
        let user =
            connection.actor.subject.as_ref().filter(|it| is_http && self.client.swarm.users.contains(&it.name))?;
        let home = self.model().namespaces.get(&user.namespace)?.clone();
        let mut held = Vec::from_iter(home.roles.get(&user.name)?.iter().map(|grant| grant.permission.clone()));
        held.retain(|permission| permission.to_string().starts_with("consume"));
        let update = |permissions| {
            Action::Operate(Operation::Access(AccessChange::UpdateRole { role: user.name.clone(), permissions }))
        };
        let admin = self.connection(Slot::Admin(home.name), None).await?;
        self.call(&admin, update(ListChange::Remove(held.clone()))).await;
        for _ in 0..DENIED_SETTLEMENTS_MAX {
            let settle = match self.draw(connection.namespace(), |draw| draw.settle()) {
                // Another role may still allow the call, and nothing here would resume the consumer.
                Settle::Return { prefetch: Some(0) } => Settle::Return { prefetch: None },
                settle => settle,
            };
            if !self.is_in_faults() || matches!(self.call(connection, action(settle)).await, Some(Ok(_))) {
                break;
            }
        }
        self.call(&admin, update(ListChange::Add(held))).await.map(drop)
    }

    /// Mostly replies to a request: at once, or with the settlement that it returns.
    async fn answer(&mut self, connection: &Arc<Connection>, request: &Delivery) -> Option<Settle> {
        if !self.uses(Feature::Requests, 0.9) {
            return None;
        }
        let (to, reply) = self.draw(connection.namespace(), |draw| draw.reply(request))?;
        if self.uses(Feature::AckAndSend, 0.5) {
            return Some(Settle::AckAndSend { from: name(ANONYMOUS), results: vec![(Address::Inbox(to), reply)] });
        }
        self.send(connection, name(ANONYMOUS), to, reply).await;
        None
    }

    fn draw_settle(&mut self, connection: &Connection, consumer: &WorkloadConsumer, delivery: &Delivery) -> Settle {
        let is_poison = Label::of(&delivery.payload).is_some_and(|label| label.0 % 7 == 0);
        if !self.is_in_faults() || consumer.progress.lock().deliveries.len() > VARIED_DELIVERIES_MAX {
            Settle::Ack
        } else if consumer.temperament.is_poisoned && is_poison && self.rng.random_bool(0.9) {
            Settle::Nack(Nack::Retry { delay_ms: None, error: Some("poison".to_owned()) })
        } else if self.rng.random_bool(consumer.temperament.varied_share) {
            self.draw(connection.namespace(), |draw| draw.settle())
        } else {
            Settle::Ack
        }
    }
}
