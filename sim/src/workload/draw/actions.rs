//! Actions, consumers and settlements.

use restante_model::{Destination, Need, Owner, Role, needs};
use restante_proto::messaging::sharing::Address;
use restante_proto::request::command::encode_content;
use restante_proto::request::query::Query;
use restante_proto::security::permission::{self, Kind};
use restante_proto::{Name, limits};

use super::Draw;
use crate::history::{Action, CallId, Closing, DeliveryId, Message, Sender, Settle, Source};
use crate::plan::Feature::{
    AccessChanges, AckAndSend, Backups, Churn, Jobs, Queries, Requests, Retention, Retries, StaleHandles, Users,
    Workers,
};
use crate::workload::connection::Connection;
use crate::workload::consumer::WorkloadConsumer;
use crate::workload::is_mqtt;

impl Draw<'_> {
    /// An action for `connection`, or `None` if the draw should be repeated. A send names its sender.
    pub(in crate::workload) fn action(&mut self, connection: &Connection) -> Option<Action> {
        if !is_mqtt(connection.connect.protocol)
            && self.uses(Users, 0.08)
            && let Some(action) = self.partly_permitted_operation(connection)
        {
            return Some(action);
        }
        let current = self.model;
        self.maybe_go_stale();
        let action = self.any_action(connection)?;
        // A denial tests most if it hinges on one permission.
        let missing = needs_of(&action).iter().filter(|need| !current.meets(&connection.actor, need)).count();
        self.chance([1.0, 0.6, 0.15][missing.min(2)]).then_some(action)
    }

    /// An operation that needs several permissions, of which `connection` lacks exactly one.
    fn partly_permitted_operation(&mut self, connection: &Connection) -> Option<Action> {
        let model = self.model;
        (0..20).map(|_| Action::Operate(self.operation())).find(|action| {
            let needs = needs_of(action);
            needs.len() > 1 && needs.iter().filter(|need| !model.meets(&connection.actor, need)).count() == 1
        })
    }

    /// An action for the administrator.
    pub(in crate::workload) fn administration(&mut self) -> Action {
        match self.uses(AccessChanges, 0.35) {
            true if self.chance(0.25) => {
                let expires_at = self.maybe(0.5, |it| it.instant(1.0));
                Action::CreateToken { user: self.user(), description: String::new(), expires_at }
            }
            true => Action::Operate(restante_proto::request::operation::Operation::Access(self.access_change())),
            false if self.uses(Backups, 0.08) => Action::Backup,
            false => Action::Operate(self.operation()),
        }
    }

    fn any_action(&mut self, connection: &Connection) -> Option<Action> {
        let protocol = connection.connect.protocol;
        let consumers = connection.consumers.lock().clone();
        let mqtt = u32::from(is_mqtt(protocol));
        let other = u32::from(!is_mqtt(protocol));
        let credentials = other * (self.on(AccessChanges) | self.on(Users));
        let open = consumers.iter().filter(|it| it.is_open()).count();
        let producer = self.any(connection.producers.lock().clone());
        let consumer = self.any(consumers.iter().filter(|it| it.is_open() || self.plan.has(StaleHandles)));
        let handles = [Some(connection.id), producer.as_ref().map(|it| it.0), consumer.map(|it| it.id)];
        let to = self.recipients(is_mqtt(protocol));
        let responder = self.responder();
        let query = self.query();
        let can_wait = matches!(query, Query::Read { .. } | Query::Presence { .. } | Query::Job { .. });
        Some(variant!(self, Action {
            1 + 2 * self.on(Churn) + 2 * self.on(Users) + 3 * mqtt => Connect(self.connect(protocol)),
            16 * other => Operate(self.operation()),
            20 * other * self.on(Queries) => Query {
                query,
                wait_ms: u32::from(can_wait) * self.pick(&[0, 300, 1000, 2000]),
            },
            credentials => SetPassword { user: self.own_user(connection), password: self.maybe(0.85, Self::password) },
            2 * credentials => CreateToken {
                user: self.own_user(connection),
                description: self.usually(&["", "for \"tests\""], &["a\nb"]).to_owned(),
                expires_at: self.maybe(0.5, |it| it.instant(0.9)),
            },
            other * self.on(Queries) => Status,
            other * self.on(Backups) => Backup,
            other => OpenProducer(self.sender()),
            40 => Send {
                from: Sender::Name(producer.filter(|_| self.chance(0.7)).map_or_else(|| self.sender(), |it| it.1)),
                messages: self.messages(&to),
                to,
            },
            5 * other * self.on(Requests) => Request {
                from: self.sender(),
                message: self.request(&responder),
                to: responder,
                timeout_ms: self.pick(&[30, 300, 1000, 2000]),
            },
            other * [30, 10, 4, 1][open.min(3)] => Consume(self.source()),
            5 * other * self.on(StaleHandles) => Settle {
                consumer: consumer?.id,
                delivery: self.stale_delivery(connection, consumer?)?,
                // Only the task that reads a consumer restores a prefetch of 0.
                settle: match self.settle() {
                    Settle::Return { .. } => Settle::Return { prefetch: None },
                    settle => settle,
                },
            },
            10 * mqtt => Subscribe(self.subscribed_source(connection.id, 0.3), self.subscribe_options()),
            4 * mqtt => Unsubscribe(self.subscribed_source(connection.id, 0.8)),
            2 + 5 * self.on(Churn) + 4 * mqtt => Close(self.any(handles.into_iter().flatten())?, self.closing(mqtt)),
            6 * other * self.on(StaleHandles) => Forge(self.forgery(&connection.actor)?),
        }))
    }

    /// A recent delivery of `consumer`, which may be settled, or else a lease of another owner.
    fn stale_delivery(&mut self, connection: &Connection, consumer: &WorkloadConsumer) -> Option<DeliveryId> {
        let own = self.any(consumer.progress.lock().deliveries.iter().rev().take(6).copied())?;
        let others = self.model.consumers.iter().filter(|(_, it)| it.owner != Owner::of(&connection.actor));
        let foreign = self.any(others.flat_map(|(id, it)| it.leases.keys().map(|tag| DeliveryId::Lease(*id, *tag))));
        Some(foreign.filter(|_| matches!(own, DeliveryId::Lease(..)) && self.chance(0.5)).unwrap_or(own))
    }

    /// Mostly the connection's user, unless that is the administrator.
    fn own_user(&mut self, connection: &Connection) -> Name {
        let own = connection.actor.subject.as_ref().map(|it| it.name.clone());
        own.filter(|user| self.swarm.users.contains(user) && self.chance(0.6)).unwrap_or_else(|| self.user())
    }

    fn closing(&mut self, mqtt: u32) -> Closing {
        variant!(self, Closing {
            1 => Graceful,
            self.on(Churn) + mqtt => Abrupt,
            mqtt => Disconnect { publishes_will: self.chance(0.5), expiry_s: self.maybe(0.5, Self::expiry_s) },
        })
    }

    fn source(&mut self) -> Source {
        let prefetch = self.usually(&[1, 2, 4, 16, 100], &[0, limits::PREFETCH_MAX, limits::PREFETCH_MAX + 1]);
        let is_unread = |inbox: &Destination| inbox.connected_to().is_none();
        let topic = self.name_where(Role::Topic, |_| true);
        variant!(self, Source {
                   if self.all(Role::Client).any(is_unread) { 8 } else { 2 } => Inbox {
                       client: self.name_where(Role::Client, is_unread),
                       prefetch,
                   },
                   7 * self.on_queues() => Queue {
                       queue: self.queue(),
                       prefetch,
                       lease_ms: self.maybe(0.4, Self::lease_ms),
                       auto_extend: self.chance(0.5),
                       label: self.consumer_label(),
        is_worker: self.uses(Workers, 0.6),
                   },
                   5 * self.on(Retention) => Topic {
                       cursor: self.maybe(0.7, Self::reader_name),
                       start: self.start(&topic),
                       topic,
                   },
                   self.on(Queries) => Presence,
               })
    }

    pub(in crate::workload) fn settle(&mut self) -> Settle {
        variant!(self, Settle {
            2 => Ack,
            2 => AckUpTo,
            5 * self.on(Retries) => Nack(self.nack()),
            2 => Extend(self.maybe(0.7, |it| it.lease_ms().max(1))),
            5 * self.on(Jobs) => Complete(self.option(crate::plan::Feature::Tasks, 0.3, |it| it.job_ref().to_continuation()).unwrap_or_else(|| self.job_result())),
            2 * self.on(Jobs) => Progress(self.progress()),
            3 * self.on(Workers) => Return { prefetch: self.maybe(0.7, |it| it.usually(&[0, 1, 2, 16], &[u32::MAX])) },
            4 * self.on(AckAndSend) => AckAndSend { from: self.sender(), results: self.results() },
        })
    }

    /// Alternatives for a call that meets `settle` of the first delivery. The second is the consumer's newest.
    pub(in crate::workload) fn overlap(
        &mut self,
        connection: &Connection,
        consumer: CallId,
        (delivery, newest): (DeliveryId, DeliveryId),
        settle: &Settle,
    ) -> Vec<Action> {
        let of = |delivery, settle| Action::Settle { consumer, delivery, settle };
        let is_lease = matches!(delivery, DeliveryId::Lease(..));
        match settle {
            _ if is_mqtt(connection.connect.protocol) => {
                Vec::from_iter(self.maybe(0.1, |it| Action::Unsubscribe(it.subscribed_source(consumer, 1.0))))
            }
            Settle::Extend(_) if self.uses(Jobs, 0.7) => vec![of(delivery, Settle::Progress(self.progress()))],
            Settle::Nack(_) | Settle::AckAndSend { .. } if !is_lease && self.chance(0.7) => {
                vec![of(newest, Settle::AckUpTo), of(newest, Settle::Ack)]
            }
            // The message may be on its way back to this consumer.
            Settle::Nack(_) if self.chance(0.3) => vec![Action::Close(consumer, self.closing(0))],
            _ => Vec::from_iter(self.option(Churn, 0.02, |it| Action::Close(consumer, it.closing(0)))),
        }
    }

    fn results(&mut self) -> Vec<(Address, Message)> {
        let count = self.pick(&[0, 1, 1, 1, 2, 3]);
        self.several(count..=count, Self::address).into_iter().map(|to| (to.clone(), self.result(&to))).collect()
    }
}

/// The permissions that the most frequent actions need.
fn needs_of(action: &Action) -> Vec<Need> {
    let consume = |kind, name: &Name| vec![Need::On(permission::Action::Consume, kind, name.to_string())];
    match action {
        Action::Operate(operation) => needs::operation(operation),
        Action::Query { query, .. } => needs::query(query),
        Action::Send { from: Sender::Name(from), to, messages } => {
            needs::send(from, &to.target(), &encode_content(&messages[0].headers, &[]))
        }
        Action::Consume(Source::Inbox { client, .. }) => consume(Kind::Client, client),
        Action::Consume(Source::Queue { queue, .. }) => consume(Kind::Queue, queue),
        _ => Vec::new(),
    }
}
