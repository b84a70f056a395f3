//! Translates requests into AMQP methods, and methods into responses.

use amq_protocol::protocol::{AMQPClass, basic, channel, confirm, connection, exchange, queue, tx};
use amq_protocol::types::{AMQPValue, FieldTable, ShortString};
use restante_proto::routing::{Arguments, Binding, BindingTarget, GENERATED_QUEUE_PREFIX, RoutingChange, Value};
use restante_proto::security::auth::Credentials;

use crate::history::amqp::{Disposition, Message, Request, Response};
use crate::history::{CallId, Connect};

/// Builds a method. The fields that are left out have their defaults.
macro_rules! method {
    ($class:ident $module:ident :: $name:ident { $($fields:tt)* }) => {{
        #[allow(clippy::needless_update, reason = "some calls name every field")]
        let fields = $module::$name { $($fields)* ..Default::default() };
        AMQPClass::$class($module::AMQPMethod::$name(fields))
    }};
}

fn short(text: &str) -> ShortString {
    text.into()
}

fn text(text: &str) -> AMQPValue {
    AMQPValue::LongString(text.into())
}

fn table<'a>(entries: impl IntoIterator<Item = (&'a str, AMQPValue)>) -> FieldTable {
    std::collections::BTreeMap::from_iter(entries.into_iter().map(|(name, value)| (short(name), value))).into()
}

fn arguments(arguments: &Arguments) -> FieldTable {
    let field = |value: &Value| match value {
        Value::Void => AMQPValue::Void,
        Value::Bool(value) => AMQPValue::Boolean(*value),
        Value::Integer(value) => AMQPValue::LongLongInt(*value),
        Value::Text(value) => text(value),
        Value::Other(..) => unreachable!("the workload draws no such argument"),
    };
    table(arguments.iter().map(|(name, value)| (name.as_str(), field(value))))
}

/// The connection is named after its call, by which the checkers find it in the log.
pub(super) fn start_ok(id: CallId, connect: &Connect) -> AMQPClass {
    let (user, password) = match &connect.credentials {
        Some(Credentials::Password { user, password }) => (user.as_str(), password.expose()),
        Some(Credentials::Token(token)) => ("", token.expose()),
        None => ("guest", "guest"),
    };
    let capabilities = ["authentication_failure_close", "connection.blocked", "consumer_cancel_notify"];
    let capabilities = table(capabilities.map(|name| (name, true.into())));
    method!(Connection connection::StartOk {
        client_properties: table([("connection_name", text(&id.to_string())), ("capabilities", capabilities.into())]),
        mechanism: short("PLAIN"),
        response: format!("\0{user}\0{password}").into(),
        locale: short("en_US"),
    })
}

/// What a client sends after `connection.tune`.
pub(super) fn open(connect: &Connect, frame_max: u32, heartbeat: u16) -> [AMQPClass; 2] {
    [
        method!(Connection connection::TuneOk { channel_max: super::CHANNELS, frame_max, heartbeat, }),
        method!(Connection connection::Open { virtual_host: short(connect.namespace.as_deref().unwrap_or("/")), }),
    ]
}

pub(super) fn close_ok(channel: u16) -> AMQPClass {
    if channel == 0 { method!(Connection connection::CloseOk {}) } else { method!(Channel channel::CloseOk {}) }
}

pub(super) fn of_request(channel: u16, request: &Request) -> AMQPClass {
    match *request {
        Request::Open => method!(Channel channel::Open {}),
        Request::SelectConfirms => method!(Confirm confirm::Select {}),
        Request::SelectTransactions => method!(Tx tx::Select {}),
        Request::Commit => method!(Tx tx::Commit {}),
        Request::Rollback => method!(Tx tx::Rollback {}),
        Request::Qos(prefetch_count) => method!(Basic basic::Qos { prefetch_count, }),
        Request::Change(ref change) => of_change(change),
        Request::FindQueue(ref name) => method!(Queue queue::Declare { queue: short(name), passive: true, }),
        Request::FindExchange(ref name) => {
            method!(Exchange exchange::Declare { exchange: short(name), kind: short("direct"), passive: true, })
        }
        Request::Publish { ref message, mandatory } => method!(Basic basic::Publish {
            exchange: short(&message.exchange),
            routing_key: short(&message.key),
            mandatory,
        }),
        Request::Consume { ref queue, ref consumer, no_ack, exclusive, priority } => method!(Basic basic::Consume {
            queue: short(queue),
            consumer_tag: short(consumer),
            no_ack,
            exclusive,
            arguments: table((priority != 0).then_some(("x-priority", AMQPValue::LongInt(priority)))),
        }),
        Request::Cancel(ref consumer) => method!(Basic basic::Cancel { consumer_tag: short(consumer), }),
        Request::Get { ref queue, no_ack } => method!(Basic basic::Get { queue: short(queue), no_ack, }),
        Request::Settle { tag: delivery_tag, multiple, how } => match (how, how == Disposition::Requeue) {
            (Disposition::Ack, _) => method!(Basic basic::Ack { delivery_tag, multiple, }),
            (_, requeue) if !multiple && delivery_tag.is_multiple_of(2) => {
                method!(Basic basic::Reject { delivery_tag, requeue, })
            }
            (_, requeue) => method!(Basic basic::Nack { delivery_tag, multiple, requeue, }),
        },
        Request::Recover => method!(Basic basic::Recover { requeue: true, }),
        Request::Close if channel == 0 => method!(Connection connection::Close { reply_code: 200, }),
        Request::Close => method!(Channel channel::Close { reply_code: 200, }),
    }
}

fn of_change(change: &RoutingChange) -> AMQPClass {
    match change {
        RoutingChange::DeclareExchange { name, declaration } => method!(Exchange exchange::Declare {
            exchange: short(name),
            kind: short(declaration.type_name()),
            durable: declaration.durable,
            auto_delete: declaration.auto_delete,
            internal: declaration.internal,
            arguments: arguments(&declaration.arguments()),
        }),
        RoutingChange::DeleteExchange { name, if_unused } => {
            method!(Exchange exchange::Delete { exchange: short(name), if_unused: *if_unused, })
        }
        RoutingChange::Bind(binding) => of_binding(binding, true),
        RoutingChange::Unbind(binding) => of_binding(binding, false),
        RoutingChange::DeclareQueue { name, declaration } => method!(Queue queue::Declare {
            queue: short(if name.as_str() == GENERATED_QUEUE_PREFIX { "" } else { name }),
            durable: declaration.durable,
            exclusive: declaration.exclusive,
            auto_delete: declaration.auto_delete,
            arguments: arguments(&declaration.arguments),
        }),
        RoutingChange::PurgeQueue(name) => method!(Queue queue::Purge { queue: short(name), }),
        RoutingChange::DeleteQueue { name, if_unused, if_empty } => {
            method!(Queue queue::Delete { queue: short(name), if_unused: *if_unused, if_empty: *if_empty, })
        }
        other => unreachable!("AMQP has no method for {other:?}"),
    }
}

fn of_binding(binding: &Binding, binds: bool) -> AMQPClass {
    let source = short(&binding.source);
    let routing_key = short(&binding.key);
    let arguments = arguments(&binding.arguments);
    match (&binding.target, binds) {
        (BindingTarget::Queue(name), true) => {
            method!(Queue queue::Bind { queue: short(name), exchange: source, routing_key, arguments, })
        }
        (BindingTarget::Queue(name), false) => {
            method!(Queue queue::Unbind { queue: short(name), exchange: source, routing_key, arguments, })
        }
        (BindingTarget::Exchange(name), true) => {
            method!(Exchange exchange::Bind { destination: short(name), source, routing_key, arguments, })
        }
        (BindingTarget::Exchange(name), false) => {
            method!(Exchange exchange::Unbind { destination: short(name), source, routing_key, arguments, })
        }
    }
}

/// The response that `method` starts, or `None` if a server must not send it. Its message has no content yet.
pub(super) fn response(method: &AMQPClass) -> Option<Response> {
    use AMQPClass::{Basic, Channel, Confirm, Connection, Exchange, Queue, Tx};
    use {basic::AMQPMethod as B, connection::AMQPMethod as C, exchange::AMQPMethod as E, queue::AMQPMethod as Q};

    let message = |exchange: &ShortString, key: &ShortString| {
        Box::new(Message { exchange: exchange.to_string(), key: key.to_string(), ..Message::default() })
    };
    Some(match method {
        Basic(B::QosOk(_) | B::ConsumeOk(_) | B::CancelOk(_) | B::RecoverOk(_))
        | Channel(channel::AMQPMethod::OpenOk(_) | channel::AMQPMethod::CloseOk(_))
        | Confirm(confirm::AMQPMethod::SelectOk(_))
        | Connection(C::OpenOk(_) | C::CloseOk(_))
        | Exchange(E::DeclareOk(_) | E::DeleteOk(_) | E::BindOk(_) | E::UnbindOk(_))
        | Queue(Q::BindOk(_) | Q::UnbindOk(_))
        | Tx(tx::AMQPMethod::SelectOk(_) | tx::AMQPMethod::CommitOk(_) | tx::AMQPMethod::RollbackOk(_)) => Response::Ok,
        Queue(Q::DeclareOk(it)) => {
            Response::Queue { name: it.queue.to_string(), messages: it.message_count, consumers: it.consumer_count }
        }
        Queue(Q::PurgeOk(it)) => Response::Removed(it.message_count),
        Queue(Q::DeleteOk(it)) => Response::Removed(it.message_count),
        Basic(B::Deliver(it)) => Response::Deliver {
            consumer: Some(it.consumer_tag.to_string()),
            tag: it.delivery_tag,
            redelivered: it.redelivered,
            message: message(&it.exchange, &it.routing_key),
        },
        Basic(B::GetOk(it)) => Response::Deliver {
            consumer: None,
            tag: it.delivery_tag,
            redelivered: it.redelivered,
            message: message(&it.exchange, &it.routing_key),
        },
        Basic(B::GetEmpty(_)) => Response::Empty,
        Basic(B::Ack(it)) => Response::Confirm { tag: it.delivery_tag, multiple: it.multiple, is_nack: false },
        Basic(B::Nack(it)) => Response::Confirm { tag: it.delivery_tag, multiple: it.multiple, is_nack: true },
        Basic(B::Return(it)) if it.reply_code == 312 => Response::Return(message(&it.exchange, &it.routing_key)),
        Basic(B::Cancel(it)) => Response::Cancelled(it.consumer_tag.to_string()),
        Connection(C::Blocked(_)) => Response::Blocked(true),
        Connection(C::Unblocked(_)) => Response::Blocked(false),
        Connection(C::Close(it)) => Response::Close { code: it.reply_code, text: it.reply_text.to_string() },
        Channel(channel::AMQPMethod::Close(it)) => {
            Response::Close { code: it.reply_code, text: it.reply_text.to_string() }
        }
        _ => return None,
    })
}
