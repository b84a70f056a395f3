//! The commands and events of the ledger, decoded once.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Display;
use std::time::Duration;

use bytes::Bytes;
use restante_model::{Cause, Event, Response, Step, Stored};
use restante_proto::bridge::{BridgeChange, is_end_name};
use restante_proto::job::search::JobChange;
use restante_proto::messaging::consumer::{Attach, Attached, ConsumerSource};
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::request::command::Command;
use restante_proto::request::operation::{Operation, Outcome};
use restante_proto::routing::{ConnectionId, RoutingChange, RoutingOutcome};
use restante_proto::security::access::AccessChange;
use restante_proto::security::auth::Actor;
use restante_proto::{Epoch, ErrorCode, Id, Name, Offset, ProducerId, RequestId, Tag};

use crate::guarantee::{Guarantee, Subject, Violation};
use crate::history::{Action, History, Observation};
use crate::plan::{HUB, SITE};

/// The request ids of an MQTT connection count up from a random one, by less than this.
const SESSION_REQUEST_IDS: u128 = 1 << 32;

/// Whether `step` deletes a session, or objects by their account, which ends them without a call of their owner.
pub(super) fn deletes_by_account(step: &Step) -> bool {
    let Cause::Command(applied) = &step.cause else { return false };
    let Command::Operate { operation, .. } = applied.command().0 else { return false };
    matches!(
        operation,
        Operation::DeleteObjects { .. }
            | Operation::EndSession { .. }
            | Operation::Access(AccessChange::DeleteUser { .. } | AccessChange::DeleteNamespace { .. })
    )
}

/// A command in the log.
pub(super) struct Logged<'a> {
    /// The first state that reflects it.
    pub state: usize,
    pub at: Duration,
    pub actor: &'a Actor,
    pub command: Command<'a>,
    pub content: Bytes,
    pub step: &'a Step,
    /// Whether it is the command of an [`Action::Forge`].
    pub is_forged: bool,
    index: u64,
}

impl<'a> Logged<'a> {
    /// The model's result, if the command is a request.
    pub fn result(&self) -> Option<&'a Result<Response, ErrorCode>> {
        self.step.events.iter().rev().find_map(|event| match event {
            Event::Responded { result, .. } => Some(result),
            _ => None,
        })
    }

    pub fn error(&self) -> Option<&'a ErrorCode> {
        self.result()?.as_ref().err()
    }

    /// The outcome of an operation that has stopped at a limit on work, and that its caller continues.
    pub fn partial_outcome(&self) -> Option<&'a Outcome> {
        let Ok(Response::Operated(outcome)) = self.result()? else { return None };
        let is_partial =
            matches!(outcome, Outcome::Removed { more: true, .. } | Outcome::Redriven { next: Some(_), .. });
        (is_partial || self.remaining_change().is_some()).then_some(outcome)
    }

    /// The step for the jobs that a step of a bulk action has not reached, if there are any.
    pub fn remaining_change(&self) -> Option<JobChange> {
        let (Operation::ChangeJobs(change), Ok(Response::Operated(Outcome::Changed { changed, skipped }))) =
            (self.operation()?, self.result()?)
        else {
            return None;
        };
        let jobs = change.jobs.get((changed + skipped) as usize..).filter(|rest| !rest.is_empty())?.to_vec();
        Some(JobChange { jobs, ..(**change).clone() })
    }

    pub fn attached(&self) -> Option<&'a Attached> {
        if let Ok(Response::Attached(attached)) = self.result()? { Some(attached) } else { None }
    }

    pub fn operation(&self) -> Option<&Operation> {
        if let Command::Operate { operation, .. } = &self.command { Some(operation) } else { None }
    }

    pub fn opened_producer(&self) -> Option<ProducerId> {
        match self.result()? {
            Ok(Response::Operated(Outcome::ProducerOpened { producer, .. })) => Some(*producer),
            _ => None,
        }
    }

    pub fn routing_change(&self) -> Option<&RoutingChange> {
        if let Operation::Routing { change, .. } = self.operation()? { Some(change) } else { None }
    }

    pub fn opened_connection(&self) -> Option<ConnectionId> {
        match self.result()? {
            Ok(Response::Operated(Outcome::Routing(RoutingOutcome::Opened(id)))) => Some(*id),
            _ => None,
        }
    }

    /// Whether it detaches this consumer, or closes its cursor.
    pub fn closes(&self, id: Id, of: Epoch) -> bool {
        matches!(self.command, Command::Detach { consumer, epoch, .. } if (consumer, epoch) == (id, of))
            || matches!(self.operation(), Some(Operation::CommitCursor { cursor, close: true, .. }) if cursor.epoch == of)
    }

    /// A violation of `rule` by this command.
    pub fn violation(&self, guarantee: Guarantee, rule: impl Display) -> Violation {
        let mut violation = Violation::new(guarantee, format!("{rule}: {}", self.step.cause)).at(self.at);
        violation
            .subjects
            .extend(self.step.events.iter().find_map(Event::place).map(|place| Subject::Object(place.id)));
        violation.about(Subject::Entry(self.index))
    }
}

/// A lease as it was granted.
pub(super) struct Grant<'a> {
    /// The first state that has it.
    pub state: usize,
    pub queue: Id,
    pub offset: Offset,
    pub stored: &'a Stored,
}

/// What the ledger holds.
#[derive(Default)]
pub(super) struct Log<'a> {
    /// All commands but those of MQTT and AMQP connections and of the runners of bridges, in order.
    pub commands: Vec<Logged<'a>>,
    /// The commands of those runners, in order.
    pub bridges: Vec<Logged<'a>>,
    /// The commands of AMQP connections in order, by the names that their clients have given them.
    pub amqp: BTreeMap<String, Vec<Logged<'a>>>,
    /// All events in order, each with the first state that reflects it.
    pub events: Vec<(usize, &'a Event)>,
    /// The states in which users, roles, tokens or namespaces changed.
    pub access_changes: Vec<usize>,
    /// Every lease, by consumer and tag.
    pub grants: BTreeMap<(Id, Tag), Grant<'a>>,
    /// The name under which each producer sends.
    pub senders: BTreeMap<ProducerId, Name>,
    /// The largest number of messages in one command.
    pub longest_run: u64,
    by_place: BTreeMap<Id, Vec<(usize, &'a Event)>>,
}

impl<'a> Log<'a> {
    pub fn new(history: &'a History) -> Self {
        let forged = Vec::from_iter(history.entries.iter().filter_map(|entry| {
            let Observation::Called(call) = &entry.observation else { return None };
            if let Action::Forge(payload) = &call.action { Some(payload) } else { None }
        }));
        let mut log = Self::default();
        let mut sessions = Sessions::default();
        let mut connections = Connections::default();
        let mut runners = Runners::default();
        for (state, entry) in (1..).zip(&history.ledger) {
            let sites = [SITE, HUB].map(|namespace| entry.state.namespace_id(namespace));
            for step in &entry.steps {
                log.events.extend(step.events.iter().map(|event| (state, event)));
                let Cause::Command(applied) = &step.cause else { continue };
                let (command, content) = applied.command();
                let is_forged = forged.contains(&&applied.payload);
                let at = entry.at;
                let index = entry.index;
                let actor = &applied.actor;
                let logged = Logged { state, at, actor, command, content, step, is_forged, index };
                if matches!(logged.operation(), Some(Operation::Access(_))) && logged.error().is_none() {
                    log.access_changes.push(state);
                }
                if let (Some(Operation::OpenProducer { name }), Some(id)) =
                    (logged.operation(), logged.opened_producer())
                {
                    log.senders.insert(id, name.clone());
                }
                if !matches!(logged.command, Command::AdvanceSchedule(_)) {
                    log.longest_run = log.longest_run.max(logged.command.id_count().into());
                }
                if !is_forged && sites.contains(&Some(actor.namespace)) && runners.claim(&logged) {
                    log.bridges.push(logged);
                } else if !is_forged && let Some(name) = connections.claim(&logged) {
                    log.amqp.entry(name).or_default().push(logged);
                } else if is_forged || !sessions.claim(&logged) {
                    log.commands.push(logged);
                }
            }
        }
        log.access_changes.dedup();
        for &(state, event) in &log.events {
            if let Event::Leased { place, consumer, tag, lease, stored } = event {
                log.grants.insert((*consumer, *tag), Grant { state, queue: place.id, offset: lease.offset, stored });
            }
            if let Some(place) = event.place() {
                log.by_place.entry(place.id).or_default().push((state, event));
            }
        }
        log
    }

    /// The commands that lead from the state `from` to the state `to`.
    pub fn between(&self, from: usize, to: usize) -> &[Logged<'a>] {
        let count = |state| self.commands.partition_point(|logged| logged.state <= state);
        &self.commands[count(from)..count(to.max(from))]
    }

    /// The events that lead from the state `from` to the state `to`.
    pub fn events_between(&self, from: usize, to: usize) -> &[(usize, &'a Event)] {
        let count = |state| self.events.partition_point(|(of, _)| *of <= state);
        &self.events[count(from)..count(to.max(from))]
    }

    /// Those of these events that [delete by account](deletes_by_account).
    pub fn deletions_between(&self, from: usize, to: usize) -> impl Iterator<Item = &'a Event> {
        self.between(from, to).iter().filter(|it| deletes_by_account(it.step)).flat_map(|it| &it.step.events)
    }

    /// The events of an inbox, a queue or a retained topic.
    pub fn events_of(&self, place: Id) -> impl DoubleEndedIterator<Item = (usize, &'a Event)> + Clone {
        self.by_place.get(&place).into_iter().flatten().copied()
    }
}

/// The ids by which the commands of MQTT connections are recognized.
#[derive(Default)]
struct Sessions {
    requests: BTreeSet<RequestId>,
    producers: BTreeSet<ProducerId>,
    consumers: BTreeSet<(Id, Epoch)>,
}

impl Sessions {
    /// Whether the next command of the log belongs to an MQTT connection.
    fn claim(&mut self, logged: &Logged<'_>) -> bool {
        let is_claimed = match logged.command {
            Command::Attach(Attach { request_id, source: ConsumerSource::Session { .. }, .. }) => {
                self.requests.insert(request_id);
                true
            }
            Command::Send { producer, .. }
            | Command::SendBatch { producer, .. }
            | Command::SendWithOptions { producer, .. }
            | Command::DenySends { producer, .. }
            | Command::Confirm { producer, .. } => self.producers.contains(&producer),
            Command::Ack { registration, epoch, request_id: None, .. } => {
                self.consumers.contains(&(registration, epoch))
            }
            Command::ConsumerLost { link, .. } => self.consumers.contains(&(link.consumer, link.epoch)),
            _ => logged
                .command
                .request_id()
                .is_some_and(|id| self.requests.range(id.saturating_sub(SESSION_REQUEST_IDS)..=id).next().is_some()),
        };
        if let Some(attached) = logged.attached().filter(|_| is_claimed) {
            self.consumers.insert((attached.link.consumer, attached.link.epoch));
            self.producers.extend(attached.session.as_ref().map(|session| session.producer));
        }
        is_claimed
    }
}

/// The producers and the buffers of the runners of bridges.
#[derive(Default)]
struct Runners(BTreeSet<Id>);

impl Runners {
    /// Whether the next command in the namespaces with bridges is one that only a runner makes.
    fn claim(&mut self, logged: &Logged<'_>) -> bool {
        let is_claimed = match &logged.command {
            Command::Operate { operation, .. } => match operation {
                Operation::Bridge { change, .. } => !matches!(
                    **change,
                    BridgeChange::Put(_) | BridgeChange::SetPaused(_) | BridgeChange::Delete { force: false }
                ),
                // The dead letters of a retained topic are anonymous.
                Operation::OpenProducer { name } => is_end_name(name) || name.as_str() == ANONYMOUS,
                Operation::CloseProducer { producer } => self.0.contains(producer),
                Operation::CreateQueue { queue: name, .. } | Operation::NackInbox { client: name, .. } => {
                    is_end_name(name)
                }
                _ => false,
            },
            Command::Attach(Attach { name, .. }) => is_end_name(name),
            Command::Send { producer: id, .. }
            | Command::SendBatch { producer: id, .. }
            | Command::SendWithOptions { producer: id, .. }
            | Command::DenySends { producer: id, .. }
            | Command::Ack { registration: id, .. }
            | Command::Detach { consumer: id, .. } => self.0.contains(id),
            _ => false,
        };
        let created = logged.opened_producer().or(logged.attached().map(|it| it.link.consumer));
        self.0.extend(created.filter(|_| is_claimed));
        is_claimed
    }
}

/// The name and the user of each AMQP connection, by its id and by those of its consumers.
#[derive(Default)]
struct Connections<'a>(BTreeMap<Id, (String, &'a Actor)>);

impl<'a> Connections<'a> {
    /// The name of the connection to which the next command of the log belongs, if any.
    fn claim(&mut self, logged: &Logged<'a>) -> Option<String> {
        let owner = match logged.command {
            _ if let Some(RoutingChange::OpenConnection { label, .. }) = logged.routing_change() => {
                (label.name.clone(), logged.actor)
            }
            Command::Operate { operation: Operation::Routing { connection: Some(id), .. }, .. }
            | Command::Attach(Attach { source: ConsumerSource::Bound { connection: id, .. }, .. })
            | Command::Receive { connection: Some(id), .. }
            | Command::Send { producer: id, .. }
            | Command::SendBatch { producer: id, .. }
            | Command::SendWithOptions { producer: id, .. }
            | Command::DenySends { producer: id, .. }
            | Command::Settle { consumer: id, .. }
            | Command::Detach { consumer: id, .. } => self.0.get(&id).filter(|it| it.1 == logged.actor)?.clone(),
            _ => return None,
        };
        let created = logged.opened_connection().or(logged.attached().map(|it| it.link.consumer));
        self.0.extend(created.map(|id| (id, owner.clone())));
        Some(owner.0)
    }
}
