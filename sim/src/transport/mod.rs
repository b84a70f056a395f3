//! The protocols through which simulated clients reach the cluster.
//!
//! A transport translates an [`Action`] into its protocol, and the response into an [`Outcome`]. It expects nothing
//! about the state of the cluster: the checkers compare what it reports with the reference model.

pub(crate) mod amqp;
mod discovery;
pub(crate) mod http;
mod library;
mod mqtt;
mod native;
pub(crate) mod retry;
mod turns;

use std::sync::Arc;

use restante_broker::hash_token;
use restante_model::Model;
use restante_proto::ErrorCode;
use restante_proto::job::dependencies::Unique;
use restante_proto::messaging::idempotency::key_hash;
use restante_proto::request::query::Answer;
use restante_proto::security::auth::{Actor, Credentials};
use restante_proto::wire::client::Status;
use restante_runtime::BoxFuture;

pub use self::http::options as http_options;
pub(crate) use self::library::client_settings;
pub(crate) use self::native::{Frames, command_frame, request_frame};
use crate::env::network::SimNetwork;
use crate::history::{
    Action, CallId, Connect, Delivery, Failure, Known, Outcome, Received, Reply, Sender, Settle, Source, UNIQUE_KEYS,
};
use crate::plan::Protocol;
use crate::scenario::ClientContext;

/// One connection of a client, over any protocol.
pub(crate) trait Transport: Send + Sync {
    /// Starts a call whose action [`restrict`] has returned. Calls may overlap, and may name handles that have ended.
    /// The sends of one producer are queued in the order of these invocations.
    ///
    /// A call is repeated, at any server, wherever its protocol makes that safe.
    fn call(self: Arc<Self>, id: CallId, action: Action) -> BoxFuture<'static, Outcome>;

    /// Waits for what `consumer` receives next. Cancel safe. Each consumer has at most one such wait at a time, which
    /// returns [`Received::Ended`] if the consumer is closed meanwhile.
    fn receive(self: Arc<Self>, consumer: CallId) -> BoxFuture<'static, Received>;

    /// Like [`restrict`], for limits that depend on this connection's handles.
    fn restrict(&self, action: Action) -> Option<Action> {
        Some(action)
    }
}

/// An open connection, and the reply to its [`Action::Connect`].
pub(crate) type Connected = Result<(Arc<dyn Transport>, Reply), Failure>;

/// Resets the options of `action` that `protocol` cannot express. Returns `None` if it has no such action at all.
pub(crate) fn restrict(protocol: Protocol, action: Action) -> Option<Action> {
    match protocol {
        Protocol::Library => library::restrict(action),
        Protocol::Native => native::restrict(action),
        Protocol::Http | Protocol::EventStream | Protocol::WebSocket | Protocol::LegacyHttp => {
            http::restrict(protocol, action)
        }
        Protocol::Mqtt3 | Protocol::Mqtt5 => mqtt::restrict(protocol, action),
        Protocol::Amqp => None,
    }
}

/// Opens the connections of one client process, and holds what they share.
#[derive(Debug, Clone, Default)]
pub(crate) struct Connector {
    /// The client's side of its MQTT sessions, which outlives their connections.
    sessions: mqtt::Sessions,
}

impl Connector {
    /// Opens the connection `id`. It draws its servers, settings and encodings from the RNG of `ctx`.
    pub(crate) async fn connect(&self, mut ctx: ClientContext, id: CallId, connect: Connect) -> Connected {
        ctx.host.network = Arc::new(SimNetwork(Some(id.0)));
        match connect.protocol {
            Protocol::Library => library::connect(ctx, id, connect).await,
            Protocol::Native => native::connect(ctx, id, connect).await,
            Protocol::Http | Protocol::EventStream | Protocol::WebSocket | Protocol::LegacyHttp => {
                http::connect(ctx, id, connect).await
            }
            Protocol::Mqtt3 | Protocol::Mqtt5 => mqtt::connect(ctx, id, connect, self.sessions.clone()).await,
            Protocol::Amqp => unreachable!("AMQP has no actions"),
        }
    }
}

/// Who a connection would act as if its password is right, or `None` if its login would fail for another reason.
pub(crate) fn actor_of(model: &Model, connect: &Connect) -> Option<Actor> {
    let subject = match &connect.credentials {
        Some(Credentials::Token(token)) => Some(model.tokens.get(&hash_token(token).id())?.subject.clone()),
        Some(Credentials::Password { user, .. }) => Some(model.login_with_password(user, |_| true).ok()?.subject),
        None => None,
    };
    let home = subject.as_ref().map(|subject| subject.namespace).unwrap_or_default();
    Some(Actor { namespace: connect.namespace.as_ref().map_or(Some(home), |name| model.namespace_id(name))?, subject })
}

/// The handle whose order `action` must keep, if that is a producer.
fn producer_of(action: &Action) -> Option<CallId> {
    match action {
        Action::Send { from: Sender::Producer(handle), .. } | Action::Close(handle, _) => Some(*handle),
        _ => None,
    }
}

/// Whether the deliveries of `source` can be settled in this way.
fn can_settle(source: &Source, settle: &Settle) -> bool {
    match source {
        Source::Inbox { .. } => !settle.needs_lease(),
        Source::Queue { .. } => *settle != Settle::AckUpTo,
        Source::Topic { cursor, .. } => cursor.is_some() && matches!(settle, Settle::Ack | Settle::AckAndSend { .. }),
        Source::Presence => false,
    }
}

fn answer(answer: Answer, messages: Vec<Delivery>) -> Reply {
    Reply::Answer(Known::exactly(&normalize(answer)), messages)
}

/// Resets what the model cannot predict, except for what other checkers verify: changes of presence, and the next
/// occurrences of schedules.
fn normalize(answer: Answer) -> Answer {
    match answer {
        Answer::Presence(_) | Answer::Schedule(_) | Answer::Schedules(_) => answer,
        _ => restante_model::normalize(answer),
    }
}

/// Leaves out the cluster's id, which is too large for a JSON number.
fn status(status: Status) -> Reply {
    Reply::Status(Known::exactly(&Status { cluster: None, ..status }))
}

/// The key whose hash `unique` has.
fn unique_key(unique: &Unique) -> &'static str {
    UNIQUE_KEYS.into_iter().find(|key| key_hash(key.as_bytes()) == unique.key).expect("the workload draws no other key")
}

fn rejected(code: &ErrorCode) -> Failure {
    Failure::Rejected(Known::exactly(code))
}

fn closed() -> Failure {
    Failure::Closed("the handle has ended".to_owned())
}
