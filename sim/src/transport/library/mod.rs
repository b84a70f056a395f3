//! The Rust client library, through its public API. Where that has several forms of a call, one is drawn.

mod consumer;
mod management;
mod sending;
mod start;
mod translate;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{poll_fn, ready};
use parking_lot::Mutex;
use rand::RngExt as _;
use restante_client::{BackupError, Client, Error, Producer, Requester, StatusDetail};
use restante_proto::Name;
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::queue::QueueSetting;
use restante_proto::request::operation::Operation;
use restante_proto::security::auth::Secret;
use restante_runtime::{self as runtime, BoxFuture};

use self::consumer::LibraryConsumer;
pub(crate) use self::start::client_settings;
use self::translate::failure;
use super::retry::call_timeout;
use super::turns::{self, Turn, Turns};
use super::{Connected, Transport, closed};
use crate::history::{
    Action, Backup, CallId, Closing, Connect, Failure, Known, Message, Outcome, Received, Reply, Sender, Settle, Source,
};
use crate::plan::Feature;
use crate::rng::SeededRng;
use crate::scenario::ClientContext;

/// See [`super::restrict`].
pub(super) fn restrict(mut action: Action) -> Option<Action> {
    fn strip(message: &mut Message) {
        message.qos = None;
        message.options.deadline = None;
        message.options.last_value = None;
    }

    match &mut action {
        Action::Operate(operation) if super::native::is_refused(operation) => return None,
        // The builder puts the retry policy last.
        Action::Operate(Operation::CreateQueue { settings, .. } | Operation::UpdateQueue { settings, .. }) => {
            settings.sort_by_key(|setting| matches!(setting, QueueSetting::Retry(_)));
        }
        Action::Send { from: Sender::Name(name), messages, .. }
            if name.as_str() != ANONYMOUS || messages.len() > 1 || messages[0].options.receipt =>
        {
            return None;
        }
        Action::Send { messages, .. } => messages.iter_mut().for_each(strip),
        Action::Request { message, .. } => strip(message),
        Action::Settle { settle: Settle::AckAndSend { results, .. }, .. } => {
            results.iter_mut().for_each(|it| strip(&mut it.1))
        }
        // The host and the pid belong to the client's settings.
        Action::Consume(Source::Queue { label, auto_extend, is_worker, .. }) => {
            label.host = None;
            label.pid = None;
            *auto_extend |= *is_worker;
        }
        // A consumer returns only what the application has not taken.
        Action::Settle { settle: Settle::Return { .. }, .. } => return None,
        Action::Subscribe(..) | Action::Unsubscribe(_) | Action::Forge(_) => return None,
        _ => {}
    }
    Some(action)
}

pub(super) async fn connect(mut ctx: ClientContext, id: CallId, login: Connect) -> Connected {
    let starting = runtime::timeout(call_timeout(&ctx.plan, Duration::ZERO), start::start(&mut ctx, login));
    let client = starting.await.map_err(|_| Failure::Unavailable("no server accepts the client".to_owned()))??;
    let producers = Default::default();
    let consumers = Default::default();
    let requesters = Default::default();
    let handles = Mutex::new(Some(Handles { client, producers, consumers, requesters }));
    Ok((
        Arc::new(Library { id, rng: Mutex::new(ctx.fork().rng), ctx, handles, backup: Default::default() }),
        Reply::Done,
    ))
}

struct Library {
    id: CallId,
    ctx: ClientContext,
    rng: Mutex<SeededRng>,
    /// `None` once the connection is closed.
    handles: Mutex<Option<Handles>>,
    /// A connection supports one backup at a time.
    backup: tokio::sync::Mutex<()>,
}

/// What keeps the library's connection open, besides running calls.
struct Handles {
    client: Client,
    producers: BTreeMap<CallId, Turns<Producer>>,
    consumers: BTreeMap<CallId, LibraryConsumer>,
    /// The requesters that have no request, with their senders.
    requesters: Vec<(Name, Requester)>,
}

impl Transport for Library {
    fn call(self: Arc<Self>, id: CallId, action: Action) -> BoxFuture<'static, Outcome> {
        let mut open = self.handles.lock();
        let Some(handles) = &mut *open else { return Box::pin(ready(Err(closed()))) };
        let turn = super::producer_of(&action).and_then(|id| Some(handles.producers.get_mut(&id)?.next()));
        let started = match action {
            Action::Settle { consumer, delivery, settle } => {
                let library = self.clone();
                let give_back =
                    move |job| _ = library.with(|it| it.consumers.get_mut(&consumer).map(|it| it.keep(job)));
                handles.consumers.get_mut(&consumer).map(|it| it.settle(&handles.client, delivery, settle, give_back))
            }
            Action::Close(handle, closing) if handle == self.id => {
                open.take().map(|it| Box::pin(it.close(closing)) as _)
            }
            Action::Close(handle, closing) if turn.is_none() => {
                handles.consumers.get_mut(&handle).map(|it| it.close(closing))
            }
            action => Some(Box::pin(self.clone().execute(handles.client.clone(), id, action, turn)) as _),
        };
        started.unwrap_or_else(|| Box::pin(ready(Err(closed()))))
    }

    fn receive(self: Arc<Self>, consumer: CallId) -> BoxFuture<'static, Received> {
        Box::pin(poll_fn(move |task| {
            let polled = self.with(|handles| Some(handles.consumers.get_mut(&consumer)?.poll(task)));
            polled.unwrap_or_else(|| Received::Ended(closed()).into())
        }))
    }

    fn restrict(&self, action: Action) -> Option<Action> {
        let Action::Settle { consumer, delivery, settle } = action else { return Some(action) };
        let settle = self.with(|handles| handles.consumers.get(&consumer)?.restrict(delivery, settle))?;
        Some(Action::Settle { consumer, delivery, settle })
    }
}

impl Handles {
    async fn close(self, closing: Closing) -> Outcome {
        self.consumers.values().for_each(LibraryConsumer::wake);
        if closing == Closing::Graceful {
            futures::future::join_all(self.requesters.into_iter().map(|(_, requester)| requester.close())).await;
            self.client.close().await;
        }
        Ok(Reply::Unconfirmed)
    }
}

impl Library {
    fn chance(&self, probability: f64) -> bool {
        self.rng.lock().random_bool(probability)
    }

    fn with<T>(&self, work: impl FnOnce(&mut Handles) -> Option<T>) -> Option<T> {
        work(self.handles.lock().as_mut()?)
    }

    async fn execute(
        self: Arc<Self>,
        client: Client,
        id: CallId,
        action: Action,
        turn: Option<Turn<Producer>>,
    ) -> Outcome {
        match action {
            Action::Send { from: Sender::Name(_), to, messages } => {
                Ok(sending::send_one(&client, to, &messages[0]).await)
            }
            Action::Send { to, messages, .. } => self.send(turn, to, &messages).await,
            Action::Request { from, to, message, timeout_ms } => {
                self.request(&client, from, to, &message, Duration::from_millis(timeout_ms)).await
            }
            Action::Close(_, Closing::Graceful) => {
                turns::wait(turn).await?.0.close().await.map(|()| Reply::Done).map_err(failure)
            }
            Action::Close(..) => turns::wait(turn).await.map(|_| Reply::Unconfirmed),
            Action::Backup => self.backup(&client).await.map_err(|error| match error {
                BackupError::Client(error) => failure(error),
                other => Failure::Malformed(other.to_string()),
            }),
            action => Box::pin(self.manage(&client, id, action)).await.map_err(failure),
        }
    }

    async fn manage(&self, client: &Client, id: CallId, action: Action) -> Result<Reply, Error> {
        Ok(match action {
            Action::Operate(operation) if self.chance(0.8) => {
                Reply::Operated(management::operate(client, operation).await?)
            }
            Action::Operate(operation) => Reply::Operated(Known::exactly(&client.operate(operation).await?)),
            Action::Query { query, wait_ms } => {
                let (answer, messages) =
                    management::query(client, query, Duration::from_millis(wait_ms.into())).await?;
                super::answer(answer, messages.iter().map(translate::delivery).collect())
            }
            Action::SetPassword { user, password } => client
                .access()
                .set_password(&user, password.as_ref().map(Secret::expose))
                .await
                .map(|()| Reply::Done)?,
            Action::CreateToken { user, description, expires_at } => {
                Reply::Token(client.access().create_token(&user, &description, expires_at).await?.secret)
            }
            Action::Status if self.chance(0.3) => {
                client.admin().cluster().await.map(|_| Reply::Status(Known::partly(serde_json::json!({}))))?
            }
            Action::Status => {
                let detail = StatusDetail { disk: self.chance(0.3), digest: self.chance(0.2) };
                super::status(client.admin().status_with(detail).await?)
            }
            Action::OpenProducer(name) => {
                let producer = client.open_producer(&name).await?;
                self.with(|handles| handles.producers.insert(id, Turns::new(producer)));
                Reply::Done
            }
            Action::Consume(source) => {
                let rng = rand::SeedableRng::from_rng(&mut *self.rng.lock());
                let consumer = LibraryConsumer::open(client, source, &self.ctx, rng).await?;
                self.with(|handles| handles.consumers.insert(id, consumer));
                Reply::Done
            }
            other => unreachable!("the library cannot express {other:?}"),
        })
    }

    /// Downloads a backup, sometimes slowly. With churn, some are abandoned.
    async fn backup(&self, client: &Client) -> Result<Reply, BackupError> {
        let _only = self.backup.lock().await;
        let mut backup = client.admin().backup().await?;
        let mut bytes = Vec::new();
        while let Some(part) = backup.next().await? {
            if self.ctx.plan.has(Feature::Churn) && self.chance(0.15) {
                return Ok(Reply::Unconfirmed);
            }
            bytes.extend_from_slice(&part);
            if self.chance(0.3) {
                runtime::sleep(Duration::from_millis(200)).await;
            }
        }
        Ok(Reply::Backup(Backup::new(bytes)))
    }
}
