//! A client of `/v1`, its event streams and WebSockets, and the legacy routes.
//!
//! It is written from the documentation and uses none of the adapter's types, so that the adapter's mistakes do not
//! cancel out. Where several requests mean the same, it chooses one at random.

mod answers;
mod api;
mod consumer;
mod decode;
mod document;
mod dry_run;
mod events;
mod frames;
mod jobs;
mod legacy;
mod messages;
mod operations;
mod problem;
mod producer;
mod queries;
mod queue_socket;
mod request;
mod sending;
mod socket;
mod sources;
mod tasks;
mod usage;
mod views;
mod websocket;

use std::collections::BTreeMap;
use std::future::ready;
use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use parking_lot::Mutex;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::{Address, Recipients, SendOptions};
use restante_proto::request::command::{CORRELATION_ID, DEADLINE_MS, REPLY_TO};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::{Name, limits};
use restante_runtime::BoxFuture;

use self::api::{Api, WAIT_MAX};
use self::consumer::{HttpConsumer, Target};
pub use self::document::options;
use self::frames::Frames;
pub(crate) use self::operations::administer;
use self::producer::{Command, Producer};

use super::{Connected, Transport};
use crate::history::{
    Action, CallId, Closing, Connect, Failure, Message, Outcome, Received, Reply, Sender, Settle, Source,
};
use crate::plan::Protocol;
use crate::scenario::ClientContext;

pub(super) fn restrict(protocol: Protocol, mut action: Action) -> Option<Action> {
    match &mut action {
        Action::Connect(connect) => connect.session = None,
        Action::Close(_, closing @ Closing::Disconnect { .. }) => *closing = Closing::Graceful,
        Action::Close(..) => {}
        Action::Consume(Source::Inbox { prefetch, .. }) => *prefetch = (*prefetch).clamp(1, limits::PREFETCH_MAX),
        Action::Send { to: Recipients::Exchange(_), .. } => return None,
        action if protocol == Protocol::LegacyHttp => restrict_to_legacy(action)?,
        Action::Operate(operation) => operations::restrict(operation)?,
        Action::Query { query, wait_ms } => {
            *wait_ms = (*wait_ms).min(WAIT_MAX.as_millis() as u32);
            queries::restrict(query)?;
        }
        Action::Send { from: Sender::Producer(_), messages, .. } => {
            // The liveness bound is that of one request, and a batch has no delivery receipts.
            let without_receipt = messages.iter().take_while(|message| !message.options.receipt);
            messages.truncate(fitting(without_receipt.take(producer::BATCH_MAX)));
            messages.iter_mut().for_each(messages::remove_key);
            messages.iter_mut().try_for_each(messages::restrict)?;
        }
        Action::Send { from: Sender::Name(from), messages, .. } => {
            messages.truncate(fitting(messages.iter()));
            sending::restrict(from, messages);
            messages.iter_mut().try_for_each(messages::restrict)?;
        }
        Action::Request { to: Address::Inbox(_) | Address::Queue(_), message, timeout_ms, .. } => {
            *timeout_ms = (*timeout_ms).min(WAIT_MAX.as_millis() as u64);
            message.options = SendOptions { priority: message.options.priority, ..SendOptions::default() };
            message.headers.retain(|(name, _)| ![REPLY_TO, CORRELATION_ID, DEADLINE_MS].contains(&name.as_str()));
            messages::remove_key(message);
            messages::restrict(message)?;
        }
        Action::Consume(Source::Queue { prefetch, auto_extend, is_worker, .. }) => {
            *prefetch = (*prefetch).clamp(1, limits::HTTP_INBOX_MESSAGES_MAX as u32);
            *auto_extend = false;
            *is_worker = false;
        }
        Action::Settle { settle, .. } => restrict_settlement(settle)?,
        Action::SetPassword { .. } | Action::CreateToken { .. } | Action::Status | Action::Backup => {}
        Action::OpenProducer(_) | Action::Consume(_) => {}
        Action::Request { .. } | Action::Subscribe(..) | Action::Unsubscribe(_) | Action::Forge(_) => return None,
    }
    Some(action)
}

/// How many of `messages` fit one request body in any encoding: at least one.
fn fitting<'a>(messages: impl Iterator<Item = &'a Message>) -> usize {
    let mut bytes = 0;
    let fits = |message: &&Message| {
        bytes += message.payload.len() + 1024;
        bytes <= restante_proto::limits::HTTP_BODY_BYTES_MIN / 2
    };
    messages.take_while(fits).count().max(1)
}

fn restrict_settlement(settle: &mut Settle) -> Option<()> {
    match settle {
        Settle::AckAndSend { results, .. } if results.is_empty() => *settle = Settle::Ack,
        Settle::AckAndSend { results, .. } => {
            results.truncate(fitting(results.iter().map(|(_, message)| message)));
            for (_, message) in results {
                message.options.receipt = false;
                messages::remove_key(message);
                messages::restrict(message)?;
            }
        }
        Settle::Return { .. }
        | Settle::Ack
        | Settle::AckUpTo
        | Settle::Nack(_)
        | Settle::Extend(_)
        | Settle::Complete(_)
        | Settle::Progress(_) => {}
    }
    Some(())
}

fn restrict_to_legacy(action: &mut Action) -> Option<()> {
    match action {
        Action::Operate(Operation::Register { .. } | Operation::AssignServer { .. })
        | Action::Settle { settle: Settle::Ack | Settle::AckUpTo, .. } => Some(()),
        Action::Query { query: query @ Query::Backlog { .. }, .. } => queries::restrict(query),
        Action::Send { from: Sender::Name(from), to: Recipients::Client(_), messages }
            if from.as_str() != ANONYMOUS =>
        {
            messages.truncate(1);
            let message = &mut messages[0];
            messages::restrict(message)?;
            message.headers = Default::default();
            message.options = Default::default();
            message.idempotency_key = Default::default();
            Some(())
        }
        _ => None,
    }
}

/// Opens the connection `id`. Every request logs in by itself, so this confirms nothing.
pub(super) async fn connect(ctx: ClientContext, id: CallId, connect: Connect) -> Connected {
    let api = Arc::new(Api::new(ctx, Some(id), connect.credentials, connect.namespace));
    if api.credentials.is_some() && api.chance(0.3) {
        api.log_in().await?;
    }
    let client = Client { id, protocol: connect.protocol, api, handles: Mutex::new(Some(Handles::default())) };
    Ok((Arc::new(client), Reply::Unconfirmed))
}

fn closed() -> Failure {
    Failure::Closed("the handle has ended".to_owned())
}

#[derive(Default)]
struct Handles {
    producers: BTreeMap<CallId, Producer>,
    consumers: BTreeMap<CallId, Arc<HttpConsumer>>,
}

struct Client {
    id: CallId,
    protocol: Protocol,
    api: Arc<Api>,
    /// `None` once the connection is closed.
    handles: Mutex<Option<Handles>>,
}

impl Client {
    fn consumer(&self, id: CallId) -> Result<Arc<HttpConsumer>, Failure> {
        self.handles.lock().as_ref().and_then(|handles| handles.consumers.get(&id).cloned()).ok_or_else(closed)
    }

    /// The open WebSockets, by the client that they send as.
    fn sockets(&self) -> BTreeMap<Name, Frames> {
        let socket = |consumer: &Arc<HttpConsumer>| match &consumer.target {
            Target::Inbox { client, socket: Some(socket), .. } if socket.is_open() => {
                Some((client.clone(), socket.clone()))
            }
            _ => None,
        };
        self.handles.lock().iter().flat_map(|handles| handles.consumers.values()).filter_map(socket).collect()
    }

    async fn execute(self: Arc<Self>, id: CallId, action: Action) -> Outcome {
        let api = &self.api;
        let protocol = self.protocol;
        let is_legacy = self.protocol == Protocol::LegacyHttp;
        match action {
            Action::Operate(Operation::Register { name, server }) if is_legacy => {
                legacy::register(api, &name, &server).await
            }
            Action::Operate(Operation::AssignServer { name, server, .. }) => {
                legacy::check_and_move(api, &name, &server).await
            }
            Action::Operate(operation) => operations::operate(api, &operation).await,
            Action::Query { query, wait_ms } => {
                queries::query(api, protocol, &query, Duration::from_millis(wait_ms.into())).await
            }
            Action::SetPassword { user, password } => operations::set_password(api, &user, password).await,
            Action::CreateToken { user, description, expires_at } => {
                operations::create_token(api, &user, &description, expires_at).await
            }
            Action::Status => queries::status(api, protocol).await,
            Action::Backup => queries::backup(api).await,
            Action::Send { from: Sender::Name(from), to, messages } => match &to {
                Recipients::Client(name) if is_legacy => {
                    let shared = legacy::share(api, &from, name, &messages[0].payload).await;
                    // The legacy route does not show the message's id.
                    Ok(Reply::Sent(vec![sending::sent(shared, &to).map(|ack| ack.outcome().into())]))
                }
                _ => sending::send(api, self.sockets().remove(&from), &from, &to, &messages).await,
            },
            Action::Send { from: Sender::Producer(_), .. } => Err(closed()),
            Action::Request { from, to, message, timeout_ms } => {
                sending::request(api, &from, to, &message, Duration::from_millis(timeout_ms)).await
            }
            Action::OpenProducer(name) => {
                let producer = Producer::open(api.clone(), id, &name).await?;
                self.handles.lock().as_mut().map(|handles| handles.producers.insert(id, producer));
                Ok(Reply::Done)
            }
            Action::Consume(source) => {
                // A consumer that polls a queue makes no request until it receives.
                let is_polled = matches!(source, Source::Queue { .. }) && protocol != Protocol::WebSocket;
                let reply = if is_polled { Reply::Unconfirmed } else { Reply::Done };
                let consumer = HttpConsumer::open(api.clone(), protocol, id, source).await?;
                self.handles.lock().as_mut().map(|handles| handles.consumers.insert(id, consumer.into()));
                Ok(reply)
            }
            Action::Settle { consumer, delivery, settle } => self.consumer(consumer)?.settle(delivery, settle).await,
            Action::Close(handle, closing) if handle == self.id => self.close(closing).await,
            Action::Close(consumer, closing) => self.consumer(consumer)?.close(closing).await,
            Action::Connect(_) | Action::Subscribe(..) | Action::Unsubscribe(_) | Action::Forge(_) => {
                unreachable!("the action was restricted")
            }
        }
    }

    async fn close(&self, closing: Closing) -> Outcome {
        let Handles { producers, consumers } = self.handles.lock().take().ok_or_else(closed)?;
        let mut closes: Vec<_> = consumers.values().map(|consumer| consumer.close(closing).boxed()).collect();
        for producer in producers.values() {
            closes.push(producer.submit(Command::Close(closing)));
        }
        let defect = join_all(closes).await.into_iter().find(|outcome| matches!(outcome, Err(Failure::Malformed(_))));
        if closing == Closing::Graceful {
            self.api.log_out().await?;
        }
        defect.unwrap_or(Ok(Reply::Unconfirmed))
    }
}

impl Transport for Client {
    fn call(self: Arc<Self>, id: CallId, action: Action) -> BoxFuture<'static, Outcome> {
        let handles = self.handles.lock();
        let Some(Handles { producers, .. }) = &*handles else { return ready(Err(closed())).boxed() };
        match action {
            Action::Send { from: Sender::Producer(producer), to, messages } if producers.contains_key(&producer) => {
                producers[&producer].submit(Command::Send(to, messages))
            }
            Action::Close(handle, closing) if producers.contains_key(&handle) => {
                producers[&handle].submit(Command::Close(closing))
            }
            action => self.clone().execute(id, action).boxed(),
        }
    }

    fn receive(self: Arc<Self>, consumer: CallId) -> BoxFuture<'static, Received> {
        match self.consumer(consumer) {
            Ok(consumer) => Box::pin(async move { consumer.receive().await }),
            Err(failure) => ready(Received::Ended(failure)).boxed(),
        }
    }

    fn restrict(&self, mut action: Action) -> Option<Action> {
        match &mut action {
            Action::Settle { consumer, delivery, settle }
                if !self.consumer(*consumer).ok()?.can_settle(*delivery, settle) =>
            {
                return None;
            }
            // A WebSocket sends only as its own client. A message with a key must keep the sender of that key.
            Action::Send { from: Sender::Name(from), messages, .. } if messages[0].idempotency_key.is_none() => {
                if let Some((client, _)) = self.sockets().pop_first() {
                    *from = client;
                }
            }
            _ => {}
        }
        Some(action)
    }
}
