//! The methods of the class `basic` with which a client receives messages.

use amq_protocol::protocol::{AMQPClass, basic};
use amq_protocol::types::ShortString;
use restante_proto::messaging::consumer::{ConsumerLabel, ConsumerSource};
use restante_proto::queue::{Nack, Settlement};
use restante_proto::routing::layers::{CONSUMER_TIMEOUT, consumer_timeout_ms};
use restante_proto::routing::{QueueDeclaration, REPLY_QUEUE_PREFIX, RoutingChange, Value};
use restante_proto::{ConsumerId, ErrorCode, Name};

use super::channel::{Channel, Then, Wait};
use super::errors::{Subject, not_for_clients};
use super::topology::Success;
use super::{Answer, Call, Shared};
use crate::codec;
use crate::failure::{Code, Failure};

/// The queue name that stands for the channel's own reply queue.
pub(super) const REPLY_TO: &str = "amq.rabbitmq.reply-to";
/// Starts the tag of a consumer for which the client has chosen none.
const GENERATED_TAG_PREFIX: &str = "amq.ctag-";
const PRIORITY: &str = "x-priority";
const STREAM_OFFSET: &str = "x-stream-offset";

/// What a `basic.consume` has asked for.
#[derive(Debug)]
pub(super) struct Subscription {
    pub tag: ShortString,
    pub queue: Name,
    pub no_ack: bool,
    pub is_quorum: bool,
    /// Its own `x-consumer-timeout`, which replaces that of its queue.
    pub timeout_ms: Option<u64>,
    is_exclusive: bool,
    priority: i32,
    nowait: bool,
}

fn rejection(requeue: bool) -> Settlement {
    Settlement::Nack(if requeue { Nack::Release } else { Nack::DeadLetter { reason: "rejected".to_owned() } })
}

impl Channel {
    pub fn on_basic(&mut self, shared: &mut Shared, method: basic::AMQPMethod) -> Result<(), Failure> {
        use basic::AMQPMethod as Method;
        match method {
            Method::Ack(it) => self.settle(shared, it.delivery_tag, it.multiple, &Settlement::Ack)?,
            Method::Nack(it) => self.settle(shared, it.delivery_tag, it.multiple, &rejection(it.requeue))?,
            Method::Reject(it) => self.settle(shared, it.delivery_tag, false, &rejection(it.requeue))?,
            Method::Consume(consume) => self.consume(shared, consume)?,
            Method::Cancel(cancel) => self.cancel(shared, cancel),
            Method::Get(basic::Get { queue, no_ack }) => self.get(shared, self.queue_name(&queue)?, no_ack),
            Method::Qos(qos) => {
                self.deliveries.set_limit(shared, qos.prefetch_count, qos.global);
                self.reply_after_commit(Some(AMQPClass::Basic(Method::QosOk(basic::QosOk {}))));
            }
            Method::Recover(basic::Recover { requeue }) | Method::RecoverAsync(basic::RecoverAsync { requeue }) => {
                if !requeue {
                    return Err(Failure::new(Code::NotImplemented, "requeue=false is not supported; set requeue"));
                }
                self.deliveries.settle(shared, 0, true, &rejection(true))?;
                if let Method::Recover(_) = method {
                    self.send(shared, AMQPClass::Basic(Method::RecoverOk(basic::RecoverOk {})));
                }
            }
            // Some clients answer a cancel notification, although it has `nowait`.
            Method::CancelOk(_) => {}
            _ => return Err(not_for_clients()),
        }
        Ok(())
    }

    fn settle(&mut self, shared: &mut Shared, tag: u64, multiple: bool, how: &Settlement) -> Result<(), Failure> {
        match self.transaction {
            Some(_) => self.deliveries.settle_at_commit(tag, multiple, how),
            None => self.deliveries.settle(shared, tag, multiple, how),
        }
    }

    /// The channel's address for direct reply-to. The queue exists while it has its consumer.
    pub fn reply_queue(&mut self, shared: &mut Shared) -> Name {
        self.reply_queue.get_or_insert_with(|| shared.generate_name(REPLY_QUEUE_PREFIX)).clone()
    }

    pub fn has_reply_consumer(&self) -> bool {
        self.reply_queue.as_ref().is_some_and(|queue| self.deliveries.consumes(queue))
    }

    fn consume(&mut self, shared: &mut Shared, consume: basic::Consume) -> Result<(), Failure> {
        let basic::Consume { queue, consumer_tag: mut tag, no_ack, exclusive, nowait, arguments, .. } = consume;
        let mut queue = self.queue_name(&queue)?;
        let arguments = codec::arguments(&arguments);
        let subject = Subject::queue(&queue);
        if tag.as_str().is_empty() {
            tag = ShortString::truncated(shared.generate_name(GENERATED_TAG_PREFIX).as_str());
        } else if self.deliveries.has_tag(&tag) {
            return Err(Failure::new(Code::NotAllowed, format_args!("attempt to reuse consumer tag '{tag}'")));
        }
        if arguments.contains_key(STREAM_OFFSET) {
            return Err(subject.invalid_argument(shared, STREAM_OFFSET, "streams are not supported"));
        }
        let priority = match arguments.get(PRIORITY) {
            None => 0,
            Some(&Value::Integer(priority)) => priority.clamp(i32::MIN.into(), i32::MAX.into()) as i32,
            Some(_) => return Err(subject.invalid_argument(shared, PRIORITY, "use an integer")),
        };
        let invalid_timeout =
            || subject.invalid_argument(shared, CONSUMER_TIMEOUT, "use a positive number of milliseconds");
        let timeout_ms = arguments.get(CONSUMER_TIMEOUT).map(|it| consumer_timeout_ms(it).ok_or_else(invalid_timeout));
        let timeout_ms = timeout_ms.transpose()?;
        let call = if queue.as_str() != REPLY_TO {
            Call::QueueKind(queue.clone())
        } else if !no_ack {
            return Err(Failure::new(Code::PreconditionFailed, "reply consumer cannot acknowledge"));
        } else if self.has_reply_consumer() {
            return Err(Failure::new(Code::PreconditionFailed, "reply consumer already set"));
        } else {
            queue = self.reply_queue(shared);
            let declaration = QueueDeclaration { exclusive: true, auto_delete: true, ..QueueDeclaration::default() };
            Call::Change(RoutingChange::DeclareQueue { name: queue.clone(), declaration })
        };
        let subscription = Subscription {
            tag,
            queue,
            no_ack,
            is_quorum: false,
            timeout_ms,
            is_exclusive: exclusive,
            priority,
            nowait,
        };
        self.call(shared, call, subject, Then::Consume(subscription));
        Ok(())
    }

    /// Continues a `basic.consume` whose queue exists.
    pub fn attach(&mut self, shared: &mut Shared, mut subscription: Subscription, answer: &Answer) {
        subscription.is_quorum = matches!(answer, Answer::Kind { is_quorum: true });
        let Subscription { ref tag, ref queue, no_ack, is_exclusive, priority, .. } = subscription;
        let name = Name::is_valid(tag.as_str()).then(|| tag.to_string());
        let label = ConsumerLabel { name, ..ConsumerLabel::default() };
        let source = ConsumerSource::Bound { connection: shared.terms.connection, is_exclusive, priority, label };
        let request_id = shared.consumers.attach(queue, source, self.deliveries.initial_prefetch(no_ack));
        shared.attaching.insert(request_id, self.number);
        self.wait = Some(Box::new(Wait::Broker(Subject::queue(queue), Then::Consume(subscription))));
    }

    pub fn on_attached(&mut self, shared: &mut Shared, result: Result<ConsumerId, ErrorCode>) {
        let Some(Wait::Broker(subject, Then::Consume(subscription))) = self.wait.take().map(|it| *it) else { return };
        match result {
            Ok(consumer) => {
                if !subscription.nowait {
                    let reply = basic::ConsumeOk { consumer_tag: subscription.tag.clone() };
                    self.send(shared, AMQPClass::Basic(basic::AMQPMethod::ConsumeOk(reply)));
                }
                shared.attached.insert(consumer, self.number);
                self.deliveries.add(consumer, subscription);
            }
            Err(error) => self.fail(shared, subject.failure(shared, &error).during(self.method)),
        }
    }

    fn cancel(&mut self, shared: &mut Shared, basic::Cancel { consumer_tag, nowait }: basic::Cancel) {
        let staying = self.deliveries.cancel(shared, &consumer_tag);
        let reply = AMQPClass::Basic(basic::AMQPMethod::CancelOk(basic::CancelOk { consumer_tag }));
        let reply = (!nowait).then_some(reply);
        match staying {
            Some((consumer, queue)) => {
                let call = Call::Change(RoutingChange::CancelConsumer(consumer));
                self.call(shared, call, Subject::queue(&queue), Then::Reply(reply.map(Success::Fixed)));
            }
            None => self.reply_after_commit(reply),
        }
    }
}
