//! The methods for exchanges, queues and bindings.

use amq_protocol::protocol::{AMQPClass, exchange, queue};
use amq_protocol::types::{FieldTable, ShortString};
use restante_proto::Name;
use restante_proto::routing::{
    Binding, BindingTarget, ExchangeDeclaration, GENERATED_QUEUE_PREFIX, QueueDeclaration, REPLY_QUEUE_PREFIX,
    RESERVED_PREFIX, RoutingChange, RoutingError,
};

use super::channel::{Channel, Then};
use super::consuming::REPLY_TO;
use super::errors::{Subject, not_for_clients};
use super::{Answer, Call, Shared};
use crate::codec;
use crate::failure::{Code, Failure};

/// The reply to a method that succeeds.
#[derive(Debug)]
pub(super) enum Success {
    Fixed(AMQPClass),
    Declared(Name),
    Purged,
    Deleted,
}

impl Success {
    pub fn method(self, answer: &Answer) -> AMQPClass {
        let (message_count, consumer_count) = match *answer {
            Answer::Counts { messages, consumers } => (u32::try_from(messages).unwrap_or(u32::MAX), consumers),
            _ => (0, 0),
        };
        AMQPClass::Queue(match self {
            Self::Fixed(method) => return method,
            Self::Declared(name) => {
                let queue = ShortString::truncated(name.as_str());
                queue::AMQPMethod::DeclareOk(queue::DeclareOk { queue, message_count, consumer_count })
            }
            Self::Purged => queue::AMQPMethod::PurgeOk(queue::PurgeOk { message_count }),
            Self::Deleted => queue::AMQPMethod::DeleteOk(queue::DeleteOk { message_count }),
        })
    }
}

fn exchange_name(name: &ShortString) -> Result<Name, Failure> {
    match name.as_str() {
        "" => Err(Failure::new(Code::AccessRefused, "operation not permitted on the default exchange")),
        name => Subject::exchange(name).name(),
    }
}

fn binding(source: &ShortString, target: BindingTarget, key: &str, table: &FieldTable) -> Result<Binding, Failure> {
    Ok(Binding { source: exchange_name(source)?, target, key: key.to_owned(), arguments: codec::arguments(table) })
}

fn declare_exchange(shared: &Shared, declare: &exchange::Declare) -> Result<Call, Failure> {
    let &exchange::Declare { passive, durable, auto_delete, internal, .. } = declare;
    if passive {
        return exchange_name(&declare.exchange).map(Call::CheckExchange);
    }
    let name = exchange_name(&declare.exchange)?;
    let typed = ExchangeDeclaration::of_type(declare.kind.as_str(), &codec::arguments(&declare.arguments));
    let typed = typed.map_err(|error| match error {
        RoutingError::InvalidArgument { argument, reason } if argument == "type" => {
            Failure::new(Code::PreconditionFailed, format_args!("unknown exchange type '{}': {reason}", declare.kind))
        }
        error => Subject::exchange(&name).routing_failure(shared, &error),
    })?;
    let declaration = ExchangeDeclaration { durable, auto_delete, internal, ..typed };
    Ok(Call::Change(RoutingChange::DeclareExchange { name, declaration }))
}

impl Channel {
    pub fn on_exchange(&mut self, shared: &mut Shared, method: exchange::AMQPMethod) -> Result<(), Failure> {
        use exchange::AMQPMethod::{Bind, BindOk, Declare, DeclareOk, Delete, DeleteOk, Unbind, UnbindOk};
        let (call, name, nowait, reply) = match method {
            Declare(it) => (declare_exchange(shared, &it)?, it.exchange, it.nowait, DeclareOk(exchange::DeclareOk {})),
            Delete(it) => {
                let change =
                    RoutingChange::DeleteExchange { name: exchange_name(&it.exchange)?, if_unused: it.if_unused };
                (Call::Change(change), it.exchange, it.nowait, DeleteOk(exchange::DeleteOk {}))
            }
            Bind(it) => {
                let target = BindingTarget::Exchange(exchange_name(&it.destination)?);
                let change = RoutingChange::Bind(binding(&it.source, target, it.routing_key.as_str(), &it.arguments)?);
                (Call::Change(change), it.destination, it.nowait, BindOk(exchange::BindOk {}))
            }
            Unbind(it) => {
                let target = BindingTarget::Exchange(exchange_name(&it.destination)?);
                let change =
                    RoutingChange::Unbind(binding(&it.source, target, it.routing_key.as_str(), &it.arguments)?);
                (Call::Change(change), it.destination, it.nowait, UnbindOk(exchange::UnbindOk {}))
            }
            _ => return Err(not_for_clients()),
        };
        let success = Success::Fixed(AMQPClass::Exchange(reply));
        self.request(shared, call, Subject::exchange(name.as_str()), (!nowait).then_some(success));
        Ok(())
    }

    pub fn on_queue(&mut self, shared: &mut Shared, method: queue::AMQPMethod) -> Result<(), Failure> {
        use queue::AMQPMethod::{Bind, BindOk, Declare, Delete, Purge, Unbind, UnbindOk};
        let (change, name, nowait, success) = match method {
            Declare(it) => return self.declare_queue(shared, &it),
            Bind(it) => {
                let (name, binding) = self.queue_binding(&it.exchange, &it.queue, &it.routing_key, &it.arguments)?;
                let success = Success::Fixed(AMQPClass::Queue(BindOk(queue::BindOk {})));
                (RoutingChange::Bind(binding), name, it.nowait, success)
            }
            Unbind(it) => {
                let (name, binding) = self.queue_binding(&it.exchange, &it.queue, &it.routing_key, &it.arguments)?;
                let success = Success::Fixed(AMQPClass::Queue(UnbindOk(queue::UnbindOk {})));
                (RoutingChange::Unbind(binding), name, false, success)
            }
            Purge(it) => {
                let name = self.queue_name(&it.queue)?;
                (RoutingChange::PurgeQueue(name.clone()), name, it.nowait, Success::Purged)
            }
            Delete(queue::Delete { queue, if_unused, if_empty, nowait }) => {
                let name = self.queue_name(&queue)?;
                (RoutingChange::DeleteQueue { name: name.clone(), if_unused, if_empty }, name, nowait, Success::Deleted)
            }
            _ => return Err(not_for_clients()),
        };
        self.request(shared, Call::Change(change), Subject::queue(&name), (!nowait).then_some(success));
        Ok(())
    }

    fn request(&mut self, shared: &mut Shared, call: Call, subject: Subject, success: Option<Success>) {
        use RoutingChange::{DeleteExchange, DeleteQueue, Unbind};
        // Each of these can also end auto-delete exchanges.
        if let Call::Change(DeleteExchange { .. } | DeleteQueue { .. } | Unbind(_)) = call {
            shared.exchanges.clear();
        }
        self.call(shared, call, subject, Then::Reply(success));
    }

    fn declare_queue(&mut self, shared: &mut Shared, declare: &queue::Declare) -> Result<(), Failure> {
        let &queue::Declare { passive, durable, exclusive, auto_delete, nowait, .. } = declare;
        let is_generated = declare.queue.as_str().is_empty() && !passive;
        let name =
            if is_generated { shared.generate_name(GENERATED_QUEUE_PREFIX) } else { self.queue_name(&declare.queue)? };
        let subject = Subject::queue(&name);
        let success = (!nowait).then(|| Success::Declared(name.clone()));
        self.last_queue = Some(name.clone());
        let call = if name.as_str() == REPLY_TO {
            self.reply_after_commit(success.map(|it| it.method(&Answer::Counts { messages: 0, consumers: 1 })));
            return Ok(());
        } else if name.starts_with(REPLY_QUEUE_PREFIX) {
            // A responder asks whether the requester is still there. The queue is exclusive to that requester.
            let success = success.map(|it| Success::Fixed(it.method(&Answer::Counts { messages: 0, consumers: 1 })));
            self.request(shared, Call::QueueKind(name), subject, success);
            return Ok(());
        } else if passive {
            Call::UseQueue(name)
        } else if name.starts_with(RESERVED_PREFIX) && !is_generated {
            return Err(subject.routing_failure(shared, &RoutingError::ReservedName));
        } else {
            let durable = durable && !exclusive;
            let arguments = codec::arguments(&declare.arguments);
            let declaration = QueueDeclaration { durable, auto_delete, exclusive, arguments };
            Call::Change(RoutingChange::DeclareQueue { name, declaration })
        };
        self.request(shared, call, subject, success);
        Ok(())
    }

    /// Resolves the name of a queue. An empty one stands for the last that was declared on this channel.
    pub fn queue_name(&self, name: &ShortString) -> Result<Name, Failure> {
        match name.as_str() {
            "" => self.last_queue.clone().ok_or_else(|| Failure::new(Code::NotFound, "no previously declared queue")),
            name => Subject::queue(name).name(),
        }
    }

    fn queue_binding(
        &self,
        exchange: &ShortString,
        queue: &ShortString,
        key: &ShortString,
        arguments: &FieldTable,
    ) -> Result<(Name, Binding), Failure> {
        let name = self.queue_name(queue)?;
        let key = if queue.as_str().is_empty() && key.as_str().is_empty() { name.as_str() } else { key.as_str() };
        let binding = binding(exchange, BindingTarget::Queue(name.clone()), key, arguments)?;
        Ok((name, binding))
    }
}
