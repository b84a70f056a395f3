//! Declarations, bindings and the other requests: each answer is the model's, and each change in the log was asked for.

use std::collections::BTreeSet;
use std::time::Duration;

use restante_model::{Event, Model, Need, Response as Modelled, Role, needs};
use restante_proto::messaging::consumer::{Attach, ConsumerSource};
use restante_proto::request::command::Command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::request::query::{Answer, Query};
use restante_proto::routing::{
    GENERATED_QUEUE_PREFIX, RESERVED_PREFIX, RoutingAnswer, RoutingChange, RoutingError, RoutingOutcome, RoutingQuery,
    is_reply_queue,
};
use restante_proto::security::permission::{Action, Kind};
use restante_proto::wire::frame;
use restante_proto::{ErrorCode, Name};

use super::{Asked, Connection};
use crate::checkers::audit::{Checked, Moment};
use crate::checkers::log::Logged;
use crate::checkers::security::authorized::{is_admitted, is_denied};
use crate::guarantee::Guarantee::{Authorized, Honest};
use crate::history::amqp::{ChannelId, DIRECT_REPLY, Request, Response};

/// How long a declaration waits for a queue that is exclusive to a connection at another server.
pub(super) const LOCK_WAIT: Duration = Duration::from_secs(2);

/// The reply code with which an error closes a channel.
fn code_of(error: &ErrorCode) -> u16 {
    match error {
        ErrorCode::Routing(error) => match **error {
            RoutingError::ReservedName | RoutingError::ExclusiveUse => 403,
            RoutingError::NoSuchExchange(_) => 404,
            RoutingError::Locked { .. } => 405,
            _ => 406,
        },
        ErrorCode::PermissionDenied { .. } | ErrorCode::NotOwner | ErrorCode::ReservedName => 403,
        ErrorCode::NoSuchQueue => 404,
        _ => 406,
    }
}

/// Whether the queue `actual` is what a client means by `asked`.
fn is_named(asked: &str, actual: &str) -> bool {
    match asked {
        GENERATED_QUEUE_PREFIX => actual.starts_with(asked),
        DIRECT_REPLY => is_reply_queue(actual),
        _ => asked == actual,
    }
}

/// Whether a command does what `request` asks for, with all of its options.
fn is_command_of(request: &Request, logged: &Logged<'_>) -> bool {
    use RoutingChange::{CancelConsumer, DeclareQueue, TouchQueue};

    match (request, &logged.command, logged.routing_change()) {
        (
            Request::Change(DeclareQueue { name, declaration }),
            _,
            Some(DeclareQueue { name: actual, declaration: of }),
        ) => is_named(name, actual) && declaration == of,
        (
            Request::Change(DeclareQueue { name, .. }) | Request::FindQueue(name) | Request::Get { queue: name, .. },
            _,
            Some(TouchQueue(touched)),
        ) => name == touched,
        (Request::Change(asked), _, change) => Some(asked) == change,
        (Request::Consume { queue, .. }, _, Some(DeclareQueue { name, declaration })) => {
            queue.as_str() == DIRECT_REPLY && is_reply_queue(name) && declaration.exclusive
        }
        (
            Request::Consume { queue, exclusive, priority, .. },
            Command::Attach(Attach { name, source: ConsumerSource::Bound { is_exclusive, priority: of, .. }, .. }),
            _,
        ) => is_named(queue, name) && (exclusive, priority) == (is_exclusive, of),
        (Request::Get { queue, .. }, Command::Receive { queue: name, max_messages: 1, .. }, _) => {
            queue.as_str() == *name
        }
        (Request::Cancel(_), _, Some(CancelConsumer(_))) => true,
        _ => false,
    }
}

fn outcome_of(result: &Result<Modelled, ErrorCode>) -> Option<Result<RoutingOutcome, ErrorCode>> {
    match result {
        Ok(Modelled::Operated(Outcome::Routing(outcome))) => Some(Ok(*outcome)),
        other => other.clone().err().map(Err),
    }
}

fn shows(answer: &Response, outcome: RoutingOutcome) -> bool {
    match (answer, outcome) {
        (Response::Queue { messages, consumers, .. }, RoutingOutcome::Queue { messages: ready, consumers: of, .. }) => {
            (u64::from(*messages), *consumers) == (ready, of)
        }
        (Response::Removed(count), RoutingOutcome::Queue { messages, .. }) => u64::from(*count) == messages,
        (answer, outcome) => matches!((answer, outcome), (Response::Ok, RoutingOutcome::Done { .. })),
    }
}

/// The read by which a server may answer a request without a command.
fn read_of(request: &Request) -> Option<Query> {
    Some(Query::Routing(Box::new(match request.clone() {
        Request::FindQueue(name) | Request::Change(RoutingChange::DeclareQueue { name, .. }) => {
            RoutingQuery::Queue(name)
        }
        Request::FindExchange(name) | Request::Change(RoutingChange::DeclareExchange { name, .. }) => {
            RoutingQuery::Exchange(name)
        }
        Request::Change(RoutingChange::Bind(binding)) => RoutingQuery::IsBound(binding),
        _ => return None,
    })))
}

impl<'a> Connection<'a> {
    pub(super) fn commands_of(&self, asked: &'a Asked<'a>) -> impl Iterator<Item = &'a Logged<'a>> + use<'a> {
        self.socket.commands.iter().filter(|logged| asked.spans(logged) && is_command_of(asked.request, logged))
    }

    pub(super) fn check_requests(&self) -> Checked {
        let socket = self.socket;
        for logged in socket.commands.iter().filter(|it| it.error().is_none() && it.opened_connection().is_none()) {
            if let Some(RoutingChange::AnnounceAcks { .. }) = logged.routing_change() {
                let is_settlement = |it: &&Asked<'_>| matches!(it.request, Request::Settle { .. } | Request::Recover);
                let has_cause = socket.is_held_back(logged.at)
                    && socket.sent.iter().filter(is_settlement).any(|it| it.sent.applied < logged.state);
                socket.require_cause(has_cause, logged, "acks were announced, but none waits for a blocked publish")?;
            } else if matches!(logged.command, Command::Operate { .. } | Command::Attach(_) | Command::Receive { .. }) {
                let is_repeated = logged.step.events.iter().any(|event| matches!(event, Event::Repeated));
                let is_asked = |it: &Asked<'_>| (is_repeated || it.spans(logged)) && is_command_of(it.request, logged);
                let rule = "a command in the log is not what an AMQP client asked for";
                socket.require_cause(socket.sent.iter().any(is_asked), logged, rule)?;
            }
        }
        socket.sent.iter().filter(|it| it.request.is_synchronous()).try_for_each(|asked| {
            let may_be_locked = matches!(asked.request, Request::Change(RoutingChange::DeclareQueue { .. }));
            let since = asked.sent.at + LOCK_WAIT * u32::from(may_be_locked);
            socket.check_wait(since..asked.end.min(socket.closed).at, "an answer", asked.request)?;
            asked.answer.filter(|_| asked.has_succeeded()).map_or(Ok(()), |answer| self.check_answer(asked, answer))
        })
    }

    fn check_answer(&self, asked: &'a Asked<'a>, answer: &Response) -> Checked {
        let Self { socket, audit, .. } = *self;
        let what = &(asked.request, answer);
        let mut commands = self.commands_of(asked);
        let mut states = audit.states(asked.window());
        let is_right = match (asked.request, answer) {
            (Request::Consume { .. }, Response::Ok) => commands.any(|it| it.attached().is_some()),
            (Request::Get { .. }, Response::Deliver { .. }) => true,
            (Request::Get { queue, .. }, Response::Empty) => {
                commands.any(|it| it.attached().is_some())
                    || states.any(|state| {
                        state
                            .find(self.actor.namespace, Role::Queue, queue)
                            .is_none_or(|it| state.leasable(it).is_empty())
                    })
            }
            (Request::Change(_) | Request::FindQueue(_) | Request::FindExchange(_), _) => {
                if commands.filter_map(|it| outcome_of(it.result()?)?.ok()).any(|outcome| shows(answer, outcome)) {
                    return Ok(());
                }
                let read = read_of(asked.request);
                let is_permitted =
                    |read| is_admitted(audit, socket.record.id, &needs::query(read), asked.sent.at, asked.end.at);
                socket.require(
                    read.iter().all(is_permitted),
                    Authorized,
                    asked.end.at,
                    "a read was not permitted",
                    what,
                )?;
                let exists = |it| {
                    matches!(it, RoutingOutcome::Queue { existed: true, .. } | RoutingOutcome::Done { existed: true })
                };
                let mut outcomes = states.filter_map(|state| self.predict(state, asked.request)?.ok());
                read.is_some() && outcomes.any(|outcome| exists(outcome) && shows(answer, outcome))
            }
            _ => *answer == Response::Ok,
        };
        socket.require(is_right, Honest, asked.end.at, "an answer is not the model's", what)
    }

    fn operation(&self, change: &RoutingChange) -> Operation {
        Operation::Routing { connection: Some(self.id), change: change.clone().into() }
    }

    /// What a change would yield in `state`, or the lookup with which another request starts.
    fn predict(&self, state: &Model, request: &Request) -> Option<Result<RoutingOutcome, ErrorCode>> {
        let query = match request {
            // Only a server may choose such a name.
            Request::Change(RoutingChange::DeclareQueue { name, .. })
                if name.starts_with(RESERVED_PREFIX) && name.as_str() != GENERATED_QUEUE_PREFIX =>
            {
                return Some(Err(RoutingError::ReservedName.into()));
            }
            Request::Change(change) => {
                // A server answers an equal declaration by a read, which may also reflect the end of the connection.
                let connection = Some(self.id).filter(|id| state.connections.contains_key(id));
                let operation = Operation::Routing { connection, change: change.clone().into() };
                let events = state.dry_run(self.actor, &frame::encode(&operation.command(0)))?;
                return events
                    .iter()
                    .find_map(|it| if let Event::Responded { result, .. } = it { outcome_of(result) } else { None });
            }
            Request::FindExchange(name) => RoutingQuery::Exchange(name.clone()),
            Request::FindQueue(queue) | Request::Get { queue, .. } | Request::Consume { queue, .. }
                if queue.as_str() != DIRECT_REPLY =>
            {
                RoutingQuery::Queue(queue.clone())
            }
            _ => return None,
        };
        let Answer::Routing(answer) = state.answer(self.actor, &Query::Routing(query.clone().into())).ok()? else {
            return None;
        };
        Some(match (*answer, query) {
            (RoutingAnswer::Exchange(None), RoutingQuery::Exchange(name)) => {
                Err(RoutingError::NoSuchExchange(name).into())
            }
            (RoutingAnswer::Queue(None), _) => Err(ErrorCode::NoSuchQueue),
            (RoutingAnswer::Queue(Some(it)), _) => match it.exclusive_to {
                Some((holder, _)) if holder != self.id => Err(RoutingError::Locked { server: None }.into()),
                _ => Ok(RoutingOutcome::Queue { existed: true, messages: it.messages, consumers: it.consumers }),
            },
            _ => Ok(RoutingOutcome::Done { existed: true }),
        })
    }

    /// Whether an exchange was missing at some time between two moments.
    pub(super) fn lacks_exchange(&self, exchange: &str, from: Moment, to: Moment) -> bool {
        Name::new(exchange).map(Request::FindExchange).is_ok_and(|lookup| {
            self.audit.states(from.applied..=to.known).any(|state| matches!(self.predict(state, &lookup), Some(Err(_))))
        })
    }

    /// The codes with which the server may have closed a channel by a moment.
    pub(super) fn failure_codes(&self, channel: ChannelId, at: Moment) -> BTreeSet<u16> {
        let Self { socket, audit, .. } = *self;
        let mut codes = self.publish_failures(channel, at);
        let is_open = |it: &&Asked<'_>| it.request.is_synchronous() && !it.has_succeeded() && it.sent.at <= at.at;
        let Some(asked) = socket.sent.iter().filter(is_open).rfind(|it| it.channel == channel) else { return codes };
        let needs = match asked.request {
            Request::Change(change) => needs::operation(&self.operation(change)),
            Request::Get { queue, .. } | Request::Consume { queue, .. } if queue.as_str() != DIRECT_REPLY => {
                vec![Need::On(Action::Consume, Kind::Queue, queue.to_string())]
            }
            Request::Consume { .. } => vec![Need::AnyDestination],
            other => read_of(other).iter().flat_map(needs::query).collect(),
        };
        codes.extend(is_denied(audit, socket.record.id, &needs, asked.sent, at.at).then_some(403));
        codes.extend(self.commands_of(asked).filter_map(Logged::error).map(code_of));
        let predicted =
            audit.states(asked.sent.applied..=at.known).filter_map(|it| self.predict(it, asked.request)?.err());
        codes.extend(predicted.map(|error| code_of(&error)));
        codes
    }
}
