//! Exchanges, bindings and declared queues, and the messages that AMQP clients publish.

use amq_protocol::protocol::BasicProperties;
use amq_protocol::types::{AMQPValue, FieldTable};
use restante_model::Role;
use restante_proto::messaging::sharing::SendOptions;
use restante_proto::request::query::{Answer, Query};
use restante_proto::routing::dry_run::{DryRunRequest, DryRunSource};
use restante_proto::routing::headers::{DELAY, EXCHANGE, ROUTING_KEY};
use restante_proto::routing::policy::QUEUE_KEYS;
use restante_proto::routing::{
    Arguments, Binding, BindingTarget, ConnectionId, ExchangeDeclaration, ExchangeKind, GENERATED_QUEUE_PREFIX, Policy,
    PolicyScope, QueueDeclaration, QueueType, REPLY_QUEUE_PREFIX, RoutingAnswer, RoutingChange, RoutingQuery, Value,
};
use restante_proto::routing::{TOPIC_EXCHANGE, WHEN_FULL};
use restante_proto::security::auth::Actor;
use restante_proto::{Id, Name, Sequence};

use super::Draw;
use crate::history::{Message, amqp};
use crate::plan::Feature::{Amqp, Deletion};
use crate::workload::name;
use crate::workload::topology::{number, owned, text};

pub(in crate::workload) const EXCHANGES: [&str; 3] = ["jobs", "ann", "retry é"];
/// The queues that only declarations create. Other protocols use them too once they exist.
pub(in crate::workload) const DECLARED_QUEUES: [&str; 3] = ["jobs.work", "jobs.wait", "annual é"];
const KEYS: [&str; 5] = ["eu", "eu", "eu.new", "us.new.1", ""];
const PATTERNS: [&str; 4] = ["#", "eu.*", "#.new.#", "*"];
const POLICIES: [&str; 3] = ["limits", "retry é", "all"];
/// Regular expressions for the names of queues and exchanges.
const NAME_PATTERNS: [&str; 5] = ["", "^jobs", r"\.w(ork|ait)$", "^ann", "é$"];

impl Draw<'_> {
    fn look_up(&self, query: RoutingQuery) -> Option<RoutingAnswer> {
        let actor = Actor { namespace: self.namespace, subject: None };
        let Answer::Routing(answer) = self.model.answer(&actor, &Query::Routing(query.into())).ok()? else {
            return None;
        };
        Some(*answer)
    }

    fn declaration_of(&self, exchange: &str) -> Option<ExchangeDeclaration> {
        let RoutingAnswer::Exchange(found) = self.look_up(RoutingQuery::Exchange(name(exchange)))? else { return None };
        Some(found?.declaration)
    }

    fn existing_binding(&mut self) -> Option<Binding> {
        let all = RoutingQuery::Bindings { source: None, target: None, after: None, limit: 100 };
        let RoutingAnswer::Bindings(all, _) = self.look_up(all)? else { return None };
        Some(self.any(all)?.binding)
    }

    /// Mostly an exchange that exists.
    pub(in crate::workload) fn exchange(&mut self) -> Name {
        let own = self.pick(&EXCHANGES);
        let is_used = self.chance(if self.declaration_of(own).is_some() { 0.9 } else { 0.1 });
        name(if is_used { own } else { self.pick(&["amq.direct", "amq.fanout", "amq.headers", "amq.topic"]) })
    }

    /// Mostly the default exchange, or one that has a binding.
    pub(super) fn published_exchange(&mut self) -> String {
        match self.existing_binding() {
            Some(binding) if self.chance(0.5) => binding.source.to_string(),
            _ => self.maybe(0.15, |it| it.exchange().to_string()).unwrap_or_default(),
        }
    }

    fn routing_key(&mut self, exchange: &str) -> String {
        match exchange {
            "" => self.routed_queue(None).to_string(),
            TOPIC_EXCHANGE if self.chance(0.7) => {
                // A topic can be longer than the 255 bytes of a routing key.
                let topic = self.pick(&self.swarm.topics);
                topic[..topic.floor_char_boundary(255)].to_owned()
            }
            _ => self.pick(&KEYS).to_owned(),
        }
    }

    /// Mostly a declared queue that `connection` may use.
    pub(in crate::workload) fn routed_queue(&mut self, connection: Option<ConnectionId>) -> Name {
        let queue = self.name_where(Role::Queue, |queue| {
            let is_free = |holder| connection.is_none_or(|own| own == holder);
            queue.queue.amqp.as_ref().is_some_and(|it| it.exclusive_to.is_none_or(is_free))
        });
        if queue.starts_with(REPLY_QUEUE_PREFIX) { name(self.pick(&DECLARED_QUEUES)) } else { queue }
    }

    /// A change by an AMQP `connection`, or else by an operator.
    pub(in crate::workload) fn routing_change(&mut self, connection: Option<ConnectionId>) -> RoutingChange {
        let operator = u32::from(connection.is_none());
        let deletion = 1 + self.on(Deletion);
        let queue = self.routed_queue(connection);
        let exchange = self.usually(&EXCHANGES, &["amq.topic", "amq.own"]);
        let missing = DECLARED_QUEUES.iter().filter(|queue| self.find(Role::Queue, queue).is_none()).count() as u32;
        let (new_queue, declaration) = self.queue_declaration(connection.is_some());
        variant!(self, RoutingChange {
            operator => OpenConnection { server: self.server(), label: Default::default() },
            3 * operator => CloseConnection(self.any(self.model.connections.keys().copied()).unwrap_or(Id(1))),
            operator => CancelConsumer(self.any(self.model.consumers.keys().copied()).unwrap_or(Id(1))),
            // An AMQP client has no method for it. Its server announces the acks that wait behind blocked publishes.
            operator => AnnounceAcks { up_to: Sequence(1), acks: Vec::new() },
            6 => DeclareExchange { name: name(exchange), declaration: self.exchange_declaration(exchange) },
            deletion => DeleteExchange { name: name(exchange), if_unused: self.chance(0.5) },
            if self.model.bindings.size() < 6 { 40 } else { 14 } => Bind(self.binding(connection, 0.15)),
            2 => Unbind(self.binding(connection, 0.8)),
            8 + 10 * missing => DeclareQueue { name: new_queue, declaration },
            operator => TouchQueue(queue),
            4 * operator => OverrideArguments { name: queue, overrides: self.queue_arguments() },
            8 * operator => SetPolicy(self.policy()),
            2 * operator => DeletePolicy(name(self.pick(&POLICIES))),
            2 * operator => SetDefaultQueueType(self.pick(&[QueueType::Classic, QueueType::Quorum])),
            deletion => PurgeQueue(queue),
            deletion => DeleteQueue { name: queue, if_unused: self.chance(0.3), if_empty: self.chance(0.3) },
        })
    }

    fn policy(&mut self) -> Policy {
        let arguments = self.queue_arguments().into_iter();
        let keys = arguments.map(|(argument, value)| (argument.trim_start_matches("x-").to_owned(), value));
        let is_odd = self.is_odd();
        let mut definition = Arguments::from_iter(keys.filter(|(key, _)| is_odd || QUEUE_KEYS.contains(&key.as_str())));
        definition.extend(self.maybe(0.3, |it| ("alternate-exchange".to_owned(), text(&it.exchange()))));
        Policy {
            name: name(self.pick(&POLICIES)),
            pattern: self.usually(&NAME_PATTERNS, &["("]).to_owned(),
            scope: self.pick(&PolicyScope::ALL),
            priority: self.pick(&[-1, 0, 0, 5]),
            definition,
            covers_undeclared: self.chance(0.1),
        }
    }

    fn exchange_declaration(&mut self, exchange: &str) -> ExchangeDeclaration {
        self.declaration_of(exchange).filter(|_| self.chance(0.8)).unwrap_or_else(|| ExchangeDeclaration {
            kind: self.pick(&ExchangeKind::ALL),
            durable: self.chance(0.7),
            auto_delete: self.chance(0.2),
            internal: self.chance(0.08),
            alternate: self.maybe(0.3, Self::published_exchange),
            is_delayed: self.chance(0.25),
        })
    }

    fn binding(&mut self, connection: Option<ConnectionId>, existing_share: f64) -> Binding {
        if let Some(binding) = self.existing_binding().filter(|_| self.chance(existing_share)) {
            return binding;
        }
        let source = if self.chance(0.15) { name(TOPIC_EXCHANGE) } else { self.exchange() };
        let kind = self.declaration_of(&source).map(|it| it.kind);
        let mut arguments = Vec::new();
        if kind == Some(ExchangeKind::Headers) {
            arguments.extend(self.maybe(0.7, |it| ("x-match", text(it.usually(&["all", "any"], &["some"])))));
            arguments.extend(self.maybe(0.7, |_| ("color", text("red"))));
            arguments.extend(self.maybe(0.5, |it| ("size", it.pick(&[Value::Integer(7), Value::Void]))));
        }
        arguments.extend(self.maybe(0.15, |it| (WHEN_FULL, text(it.usually(&["skip", "reject"], &["wait"])))));
        Binding {
            source,
            target: variant!(self, BindingTarget {
                6 => Queue(self.routed_queue(connection)),
                1 => Exchange(self.exchange()),
            }),
            key: self.pick(if kind == Some(ExchangeKind::Topic) { &PATTERNS[..] } else { &KEYS }).to_owned(),
            arguments: owned(arguments),
        }
    }

    /// A queue that exists is mostly declared as it is.
    fn queue_declaration(&mut self, has_connection: bool) -> (Name, QueueDeclaration) {
        let (queue, exclusive) = match self.between(0..=9) {
            0 if has_connection => (name(GENERATED_QUEUE_PREFIX), self.chance(0.9)),
            1 if has_connection => (name("jobs.own"), true),
            2 => (self.pick(&self.swarm.queues), false),
            _ => (name(self.usually(&DECLARED_QUEUES, &["amq.own"])), self.is_odd()),
        };
        let declaration = match self.find(Role::Queue, &queue).filter(|_| self.chance(0.85)) {
            Some(found) => found.queue.amqp.as_ref().map(|it| it.declaration.clone()).unwrap_or_default(),
            None => QueueDeclaration {
                durable: !exclusive && self.chance(0.8),
                auto_delete: self.chance(0.15),
                exclusive,
                arguments: self.queue_arguments(),
            },
        };
        (queue, declaration)
    }

    fn queue_arguments(&mut self) -> Arguments {
        let overflows = ["drop-head", "reject-publish", "reject-publish-dlx"];
        let mut all = vec![
            self.maybe(0.3, |it| ("x-message-ttl", number(it.millis()))),
            self.maybe(0.12, |it| ("x-expires", number(it.millis()))),
            self.maybe(0.3, |it| ("x-max-length", number(it.between(0..=4)))),
            self.maybe(0.1, |it| ("x-max-length-bytes", number(it.byte_limit()))),
            self.maybe(0.5, |it| ("x-overflow", text(it.usually(&overflows, &["spill"])))),
            self.maybe(0.12, |_| ("x-single-active-consumer", Value::Bool(true))),
        ];
        if self.chance(0.3) {
            all.push(Some(("x-queue-type", text("quorum"))));
            all.push(self.maybe(0.7, |it| ("x-delivery-limit", number(it.between(0..=2)))));
        } else {
            all.push(self.maybe(0.3, |it| ("x-max-priority", number(it.pick(&[2, 10])))));
        }
        if let Some(exchange) = self.maybe(0.7, Self::published_exchange) {
            let keys = if exchange.is_empty() { &DECLARED_QUEUES[..] } else { &KEYS };
            all.push(self.maybe(0.7, |it| ("x-dead-letter-routing-key", text(it.pick(keys)))));
            all.push(Some(("x-dead-letter-exchange", Value::Text(exchange))));
        }
        owned(all.into_iter().flatten())
    }

    pub(super) fn routing_query(&mut self, limit: u32) -> RoutingQuery {
        let binding = self.binding(None, 0.8);
        let policy = self.policy();
        variant!(self, RoutingQuery {
            1 => Exchange(self.exchange()),
            1 => Exchanges { after: self.maybe(0.3, Self::exchange), limit },
            1 => IsBound(binding),
            2 => Bindings {
                source: self.maybe(0.3, |_| binding.source),
                target: self.maybe(0.3, |_| binding.target),
                after: self.maybe(0.3, |it| it.binding(None, 0.8)),
                limit,
            },
            8 => DryRun(self.dry_run()),
            1 => Policies,
            2 => PolicyEffects {
                name: policy.name.clone(),
                policy: self.maybe(0.8, |_| Box::new(policy)),
                after: self.maybe(0.2, |it| it.routed_queue(None)),
                limit,
            },
            2 => Queue(self.routed_queue(None)),
            1 => Connections {
                after: self.maybe(0.3, |it| it.any(it.model.connections.keys().copied())).flatten(),
                limit,
            },
        })
    }

    fn dry_run(&mut self) -> DryRunRequest {
        let mut headers = self.headers();
        let source = if self.chance(0.5) {
            DryRunSource::Topic(self.topic())
        } else {
            let exchange = self.published_exchange();
            let key = self.routing_key(&exchange);
            headers.extend([(EXCHANGE.to_owned(), exchange.clone()), (ROUTING_KEY.to_owned(), key)]);
            DryRunSource::Exchange(exchange)
        };
        DryRunRequest { source, headers, payload_bytes: self.pick(&[0, 10, 1000, 100_000]) }
    }

    /// The part of [`Self::every_query`] that is about routing.
    pub(super) fn every_routing_query(&self, limit: u32) -> Vec<RoutingQuery> {
        let listings = [
            RoutingQuery::Exchanges { after: None, limit },
            RoutingQuery::Bindings { source: None, target: None, after: None, limit },
            RoutingQuery::Connections { after: None, limit },
        ];
        let queues = self.all(Role::Queue).map(|it| RoutingQuery::Queue(it.name.clone()));
        queues.chain(listings).filter(|_| self.on(Amqp) > 0).collect()
    }

    /// Gives a message a routing key, and removes the options that a send to an exchange cannot have.
    pub(super) fn route(&mut self, exchange: &str, message: &mut Message) {
        let SendOptions { ttl_ms, priority, idempotency_key, .. } = message.options;
        let mandatory = self.chance(0.2);
        message.options = SendOptions { ttl_ms, priority, idempotency_key, mandatory, ..SendOptions::default() };
        let route = [(EXCHANGE.to_owned(), exchange.to_owned()), (ROUTING_KEY.to_owned(), self.routing_key(exchange))];
        message.headers.splice(0..0, route);
    }

    pub(in crate::workload) fn amqp_message(&mut self) -> Box<amqp::Message> {
        let exchange = self.published_exchange();
        let mut properties = BasicProperties::default();
        for _ in 0..self.between(0..=4) {
            properties = match self.between(0..=9) {
                0 => properties.with_expiration(self.millis().to_string().into()),
                1 | 2 => properties.with_priority(self.pick(&[0, 1, 2, 9, 255])),
                3 => properties.with_content_type("text/plain".into()).with_content_encoding("utf-8".into()),
                4 => properties.with_correlation_id("c7".into()).with_reply_to("jobs.own".into()),
                5 => properties.with_delivery_mode(2).with_timestamp(1_700_000_000).with_message_id("é".into()),
                _ => properties.with_headers(self.header_table(&exchange)),
            };
        }
        let is_delayed = !exchange.is_empty() && self.declaration_of(&exchange).is_some_and(|it| it.is_delayed);
        if self.chance(if is_delayed { 0.8 } else { 0.02 }) {
            let mut headers = properties.headers().clone().unwrap_or_default();
            headers.insert(DELAY.into(), AMQPValue::LongLongInt(self.millis().clamp(1, u32::MAX.into()) as i64));
            properties = properties.with_headers(headers);
        }
        Box::new(amqp::Message {
            key: self.routing_key(&exchange),
            exchange,
            properties,
            body: self.plain_message().payload,
        })
    }

    fn header_table(&mut self, exchange: &str) -> FieldTable {
        let string = |text: &str| AMQPValue::LongString(text.into());
        let mut table = FieldTable::default();
        for _ in 0..self.between(1..=3) {
            let (name, value) = match self.between(0..=9) {
                0..=2 => ("color", string(self.pick(&["red", "red", "blue"]))),
                3 | 4 => ("size", self.pick(&[AMQPValue::LongInt(7), AMQPValue::LongLongInt(-7), string("7")])),
                5 => ("task", string("mail.send")),
                6 => ("amqp-exchange", self.pick(&[AMQPValue::Void, true.into(), AMQPValue::Double(0.5)])),
                7 => ("nested", table.clone().into()),
                _ => {
                    (self.pick(&["CC", "BCC"]), AMQPValue::FieldArray(vec![string(&self.routing_key(exchange))].into()))
                }
            };
            table.insert(name.into(), value);
        }
        table
    }
}
