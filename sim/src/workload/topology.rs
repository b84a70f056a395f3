//! The queues, exchanges and bindings of each [`Topology`]. They use the same names and routing keys as the random
//! operations, so that those publish to them and consume from them.

use rand::RngExt as _;
use restante_proto::messaging::sharing::{Address, WhenFull};
use restante_proto::queue::{QueueSetting, RetrySetting};
use restante_proto::request::operation::Operation;
use restante_proto::routing::ExchangeKind::{self, Direct, Fanout, Topic};
use restante_proto::routing::{
    Arguments, Binding, BindingTarget, ExchangeDeclaration, QueueDeclaration, RoutingChange, Value,
};

use super::draw::{DECLARED_QUEUES, Draw, EXCHANGES};
use super::name;
use crate::plan::Topology;

const DEAD_LETTER_EXCHANGE: &str = "x-dead-letter-exchange";

/// The operations that create `topology`, in order.
pub(super) fn operations(topology: Topology, draw: &mut Draw<'_>) -> Vec<Operation> {
    let [front, side, retry] = EXCHANGES;
    let [work, wait, last] = DECLARED_QUEUES;
    let mut ttl = || ("x-message-ttl", number(draw.rng.random_range(10..=200)));
    match topology {
        Topology::JobQueue => {
            let retries = [
                RetrySetting::MaxAttempts(Some(draw.rng.random_range(1..=3))),
                RetrySetting::BackoffMs(draw.rng.random_range(0..=100)),
                RetrySetting::DeadLetterQueue(Some(name(last))),
            ];
            let mut settings = vec![QueueSetting::ResultTtlMs(Some(draw.rng.random_range(100..=1000)))];
            settings.extend(retries.map(QueueSetting::Retry));
            vec![create_queue(last, Vec::new()), create_queue(work, settings)]
        }
        Topology::Telemetry => {
            let topic = draw.swarm.topics[0].clone();
            let subscribe = |queue, when_full| Operation::SetSubscription {
                subscriber: Address::Queue(name(queue)),
                filter: topic.clone(),
                when_full,
            };
            vec![
                create_queue(work, Vec::new()),
                subscribe(work, None),
                create_queue(last, vec![QueueSetting::MaxMessages(Some(draw.rng.random_range(1..=8)))]),
                subscribe(last, draw.rng.random_bool(0.7).then_some(WhenFull::Skip)),
            ]
        }
        Topology::RetryLoop => vec![
            declare_exchange(front, Direct, None),
            declare_exchange(retry, Fanout, None),
            declare_queue(work, [(DEAD_LETTER_EXCHANGE, text(retry))]),
            declare_queue(
                wait,
                [ttl(), (DEAD_LETTER_EXCHANGE, text(front)), ("x-dead-letter-routing-key", text("eu"))],
            ),
            bind(front, "eu", work),
            bind(retry, "", wait),
        ],
        Topology::DelayLevels => vec![
            declare_exchange(retry, Topic, None),
            declare_exchange(side, Topic, None),
            declare_exchange(front, Topic, None),
            declare_queue(wait, [ttl(), (DEAD_LETTER_EXCHANGE, text(side))]),
            declare_queue(last, [ttl(), (DEAD_LETTER_EXCHANGE, text(front))]),
            declare_queue(work, [("x-queue-type", text("quorum")), ("x-delivery-limit", number(2))]),
            bind(retry, "#", wait),
            bind(side, "#", last),
            bind(front, "#", work),
        ],
        Topology::FanOut => vec![
            declare_exchange(side, Fanout, None),
            declare_exchange(front, Topic, Some(side)),
            declare_queue(work, [("x-max-length", number(8)), ("x-overflow", text("reject-publish"))]),
            declare_queue(wait, [("x-max-length", number(2)), (DEAD_LETTER_EXCHANGE, text(side))]),
            declare_queue(last, []),
            bind(front, "eu.#", work),
            bind(front, "*", wait),
            bind(side, "", last),
        ],
    }
}

fn create_queue(queue: &str, settings: Vec<QueueSetting>) -> Operation {
    Operation::CreateQueue { queue: name(queue), settings }
}

fn routing(change: RoutingChange) -> Operation {
    Operation::Routing { connection: None, change: change.into() }
}

pub(super) fn declare_exchange(exchange: &str, kind: ExchangeKind, alternate: Option<&str>) -> Operation {
    let alternate = alternate.map(str::to_owned);
    let declaration = ExchangeDeclaration { alternate, ..ExchangeDeclaration::new(kind) };
    routing(RoutingChange::DeclareExchange { name: name(exchange), declaration })
}

pub(super) fn declare_queue(queue: &str, arguments: impl IntoIterator<Item = (&'static str, Value)>) -> Operation {
    let declaration = QueueDeclaration { durable: true, arguments: owned(arguments), ..QueueDeclaration::default() };
    routing(RoutingChange::DeclareQueue { name: name(queue), declaration })
}

pub(super) fn bind(exchange: &str, key: &str, queue: &str) -> Operation {
    let target = BindingTarget::Queue(name(queue));
    let binding = Binding { source: name(exchange), target, key: key.to_owned(), arguments: Arguments::new() };
    routing(RoutingChange::Bind(binding))
}

pub(super) fn number(value: u64) -> Value {
    Value::Integer(value as i64)
}

pub(super) fn text(text: &str) -> Value {
    Value::Text(text.to_owned())
}

pub(super) fn owned(arguments: impl IntoIterator<Item = (&'static str, Value)>) -> Arguments {
    arguments.into_iter().map(|(name, value)| (name.to_owned(), value)).collect()
}
