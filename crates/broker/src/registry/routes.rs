//! Routes the result of each command to its submitter.
//!
//! This server's batches are applied once and in order, and their effects follow the order of their commands. So one
//! queue holds all routes, and each copy of a repeated command gets its own result.

use futures::StreamExt;
use futures::channel::mpsc;
use restante_proto::messaging::consumer::{Attach, Transport};
use restante_proto::request::command::Command;
use restante_proto::wire::client::{OutcomeRun, Reply, SendFailure};
use restante_proto::{ProducerId, RequestId, SendAck, Sequence};
use restante_state::{Principal, Response};

use crate::message::send_count;
use crate::registry::author::{ProducerKey, RequestKey};
use crate::registry::{RegistryState, SessionId};

/// The state machine's result for one send, with whether it was a duplicate.
pub(crate) type SendResult = Result<(SendAck, bool), SendFailure>;

/// Who has submitted a command.
#[derive(Debug, Clone)]
pub(crate) enum ReplyTo {
    /// A pipeline, which gets the results as replies in its outbox.
    Pipeline(SessionId),
    /// A task that awaits [`Results`].
    Task(mpsc::UnboundedSender<CommandResult>),
}

/// One result of a command. A run has one for each message.
#[derive(Debug)]
pub(crate) enum CommandResult {
    Response(Response),
    Sent(SendResult),
}

/// The results of one command. They end early if a snapshot covers the command, which leaves its outcome unknown.
pub(crate) struct Results(pub(super) mpsc::UnboundedReceiver<CommandResult>);

impl Results {
    /// Waits for the response to a request.
    pub async fn response(mut self) -> Option<Response> {
        let CommandResult::Response(response) = self.0.next().await? else { return None };
        Some(response)
    }

    /// Waits for the result of the next send.
    pub async fn next_send(&mut self) -> Option<SendResult> {
        let CommandResult::Sent(result) = self.0.next().await? else { return None };
        Some(result)
    }
}

/// How an effect names the command that caused it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Awaited {
    Request(RequestId),
    Send(ProducerId, Sequence),
}

/// An unapplied command, and who gets its results.
#[derive(Debug)]
pub(super) struct Route {
    to: ReplyTo,
    pub batch: u64,
    principal: Principal,
    /// The next result.
    awaited: Awaited,
    /// Number of results to come.
    count: u32,
    /// Whether the command attaches a consumer to which the pipeline pushes messages.
    pub is_pushed: bool,
    /// Whether the client has closed the pipeline meanwhile.
    pub closed_by_client: bool,
}

impl Route {
    #[cfg(test)]
    pub fn request(&self) -> Option<RequestKey> {
        if let Awaited::Request(id) = self.awaited { Some((self.principal, id)) } else { None }
    }

    pub fn pipeline(&self) -> Option<SessionId> {
        if let ReplyTo::Pipeline(id) = self.to { Some(id) } else { None }
    }
}

impl RegistryState {
    /// Routes the results of the command that was just batched, if it has any.
    pub(super) fn add_route(&mut self, to: ReplyTo, principal: Principal, command: &Command<'_>) {
        let awaited = match (command.first_send(), command.request_id(), command) {
            (Some((producer, sequence)), ..) => Awaited::Send(producer, sequence),
            (_, Some(request_id), _) => Awaited::Request(request_id),
            // A poll has a result only if its producer is closed.
            (.., Command::CollectReceipts { producer, .. }) => Awaited::Send(*producer, Sequence(0)),
            _ => return,
        };
        let is_pushed = matches!(command, Command::Attach(Attach { transport: Transport::Push(_), .. }));
        let batch = self.batcher.next_sequence();
        let count = send_count(command);
        self.routes.push_back(Route { to, batch, principal, awaited, count, is_pushed, closed_by_client: false });
    }

    /// Takes the route of a result in the batch that is being applied. The commands before it have no more results.
    fn take_route(&mut self, principal: Principal, awaited: Awaited) -> Option<Route> {
        let mut applying = self.routes.iter().take_while(|route| self.batcher.is_applied(route.batch));
        let skipped = applying.position(|route| (route.principal, route.awaited) == (principal, awaited))?;
        self.routes.drain(..skipped);
        self.routes.pop_front()
    }

    /// Drops the routes that are left of applied batches.
    pub fn forget_applied_routes(&mut self) {
        while self.routes.pop_front_if(|route| self.batcher.is_applied(route.batch)).is_some() {}
    }

    /// Hands the response to a request in one of this server's batches to its submitter.
    pub(super) fn route_response(&mut self, request @ (principal, request_id): RequestKey, response: &Response) {
        let Some(route) = self.take_route(principal, Awaited::Request(request_id)) else { return };
        match &route.to {
            ReplyTo::Pipeline(id) => self.on_answered(*id, &route, request, response),
            // The task may have timed out.
            ReplyTo::Task(task) => drop(task.unbounded_send(CommandResult::Response(response.clone()))),
        }
    }

    /// Hands the outcomes of sends in one of this server's batches, from `sequence` on, to their submitter.
    pub(super) fn route_outcomes(
        &mut self,
        key: ProducerKey,
        sequence: Sequence,
        outcomes: &[OutcomeRun],
        duplicate: bool,
    ) {
        match self.take_send_route(key, sequence, outcomes.iter().map(|run| run.count).sum()) {
            Some(ReplyTo::Pipeline(id)) => {
                let Some(session) = self.sessions.get_mut(&id) else { return };
                session.publish_acks(key.1, sequence, outcomes);
                self.mark_dirty(id);
            }
            Some(ReplyTo::Task(task)) => {
                for outcome in outcomes.iter().flat_map(|run| run.iter()) {
                    let _ = task.unbounded_send(CommandResult::Sent(Ok((outcome, duplicate))));
                }
            }
            None => {}
        }
    }

    /// Like [`Self::route_outcomes`], for one send that was not applied.
    pub(super) fn route_failure(&mut self, key: ProducerKey, sequence: Sequence, failure: &SendFailure) {
        match self.take_send_route(key, sequence, 1) {
            Some(ReplyTo::Pipeline(id)) => {
                if *failure == SendFailure::ProducerClosed {
                    self.forget_producer(key);
                }
                if let Some(credit) = self.sessions.get_mut(&id).and_then(|it| it.rate_credit.as_mut()) {
                    credit.on_failure(key.1, sequence, failure);
                }
                self.reply(id, Reply::SendFailed { producer: key.1, sequence, reason: failure.clone() });
            }
            Some(ReplyTo::Task(task)) => drop(task.unbounded_send(CommandResult::Sent(Err(failure.clone())))),
            None => {}
        }
    }

    /// Takes the route of `count` sends from `sequence` on, and leaves one for the rest of their command.
    fn take_send_route(
        &mut self,
        (principal, producer): ProducerKey,
        sequence: Sequence,
        count: u32,
    ) -> Option<ReplyTo> {
        let route = self.take_route(principal, Awaited::Send(producer, sequence))?;
        if route.count > count {
            let awaited = Awaited::Send(producer, Sequence(sequence.0.saturating_add(count.into())));
            self.routes.push_front(Route { to: route.to.clone(), awaited, count: route.count - count, ..route });
        }
        Some(route.to)
    }

    /// Pushes a producer's delivery receipts to a session. The newer session wins, because an older one may still be
    /// reading frames sent before the client reconnected.
    pub fn route_producer(&mut self, producer: ProducerKey, id: SessionId) {
        if self.producers.get(&producer).is_none_or(|known| *known < id)
            && let Some(session) = self.sessions.get_mut(&id)
        {
            session.producers.insert(producer.1, ());
            self.producers.insert(producer, id);
        }
    }

    /// Stops pushing the delivery receipts of a closed producer.
    pub(super) fn forget_producer(&mut self, producer: ProducerKey) {
        if let Some(session) = self.producers.remove(&producer).and_then(|id| self.sessions.get_mut(&id)) {
            session.producers.remove(&producer.1);
        }
    }
}
