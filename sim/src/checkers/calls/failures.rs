//! P5 (honest): every failure has a cause, and a rejection is what the model says in some state during the call.

use bytes::Bytes;
use restante_broker::Ruling;
use restante_model::{Event, Model, Owner, Role, needs};
use restante_proto::job::declaration::ReleaseChange;
use restante_proto::messaging::internal::requester_of;
use restante_proto::messaging::retention::OpenCursor;
use restante_proto::messaging::session::is_assigned_name;
use restante_proto::messaging::sharing::Address;
use restante_proto::queue::{LeaseStatus, QueueSetting, QueueSettings, check_lease};
use restante_proto::request::command::{Command, encode_content};
use restante_proto::request::operation::Operation;
use restante_proto::request::query::Query;
use restante_proto::routing::RoutingError;
use restante_proto::security::access::{AccessChange, TokenKind};
use restante_proto::security::auth::{Actor, TokenHash};
use restante_proto::wire::frame;
use restante_proto::{ErrorCode, ExceededQuota, Id, Sequence, limits};

use super::links::{commands_of, is_command_of, may_exceed_level};
use crate::checkers::audit::{Audit, Checked, Moment, Record, ensure};
use crate::checkers::log::Logged;
use crate::checkers::messages::deliveries::topics::is_skippable;
use crate::checkers::messages::sends::{outgoing, sender_of};
use crate::checkers::security::authorized::{is_denied, is_revoked, last_throttled, login_rejections, needs_of};
use crate::checkers::timing::schedules::Occurrences;
use crate::guarantee::Guarantee;
use crate::history::{Action, DeliveryId, Failure, Known, Settle, Source, brief};
use crate::plan::{Feature, Protocol};

/// The errors with which a server turns a client away for the moment.
const TEMPORARY: [&str; 10] = [
    "Stopping",
    "NoLeader",
    "Drained",
    "DiskFull",
    "Busy",
    "TooManyConnections",
    "PermissionsChanged",
    "AttachedElsewhere",
    "BackupAborted",
    "ObjectStoreUnavailable",
];

/// Whether the connection of `record` had a reason to break or to stall between two moments.
pub(in crate::checkers) fn may_be_interrupted(
    audit: &Audit<'_>,
    record: &Record<'_>,
    from: Moment,
    to: Moment,
) -> bool {
    audit.is_disturbed(record, from.at, to.at)
        || is_revoked(audit, record, from, to)
        || last_throttled(audit, record.connection, from.at, to.at).is_some()
}

/// Whether the client of `record` may leave a socket of its own accord.
pub(super) fn may_change_sockets(audit: &Audit<'_>, record: &Record<'_>) -> bool {
    record.protocol() == Protocol::Native && audit.plan.has(Feature::Churn)
}

/// Checks the failure of a call, of one of its messages or of its consumer, which the client saw at `end`.
pub(in crate::checkers) fn check(audit: &Audit<'_>, record: &Record<'_>, failure: &Failure, end: Moment) -> Checked {
    let case = Case { audit, record, handle: audit.call(record.handle()), end };
    let (is_explained, rule) = match failure {
        Failure::Rejected(code) => (case.may_reject(code), "a rejection is not what the model says"),
        Failure::Invalid(_) => (case.may_be_invalid(), "valid arguments were refused as invalid"),
        Failure::Closed(_) => (case.may_be_closed(), "a handle ended without a cause"),
        Failure::Unavailable(_) => (case.may_be_unanswered(), "a call was turned away without a cause"),
        Failure::Unknown(_) => (
            case.may_be_unanswered() || case.is_forgotten() || case.is_partly_done() || case.is_still_running(),
            "an outcome is unknown without a cause",
        ),
        Failure::Malformed(_) => (false, "a response violates the protocol"),
    };
    ensure(is_explained, || {
        let is_denial =
            matches!(failure, Failure::Rejected(it) if it.may_be("PermissionDenied") || it.may_be("Unauthenticated"));
        let expected = case.errors().next().map_or("no error".to_owned(), |error| brief(&error));
        let violation = record.violation(if is_denial { Guarantee::Authorized } else { Guarantee::Honest }, rule);
        violation.at(end.at).answers(expected, failure.to_string())
    })
}

/// Whether a client saw `error`. The model does not predict texts.
fn agrees(seen: &Known<ErrorCode>, error: &ErrorCode) -> bool {
    match error {
        ErrorCode::InvalidSetting(_) | ErrorCode::Malformed(_) => {
            seen.may_be("InvalidSetting") || seen.may_be("Malformed")
        }
        ErrorCode::InUse { .. } => seen.may_be("InUse"),
        ErrorCode::PermissionDenied { .. } => seen.may_be("PermissionDenied"),
        ErrorCode::Routing(routing) if let RoutingError::InvalidArgument { argument, .. } = &**routing => {
            seen.pattern()["Routing"]["InvalidArgument"]["argument"].as_str() == Some(argument.as_str())
        }
        _ => seen.matches(error),
    }
}

/// The error that an operation would get in `state`.
fn error_of(state: &Model, actor: &Actor, mut operation: Operation) -> Option<ErrorCode> {
    if let Some(previous) = operation.in_previous_release()
        && state.feature_level < operation.clone().command(0).feature_level()
    {
        operation = previous;
    }
    state.dry_run(actor, &frame::encode(&operation.command(0)))?.into_iter().find_map(|event| match event {
        Event::Responded { result, .. } => result.err(),
        _ => None,
    })
}

/// Whether the arguments of a call are invalid in every state.
pub(super) fn has_invalid_arguments(audit: &Audit<'_>, record: &Record<'_>) -> bool {
    match record.action {
        Action::Operate(Operation::SetInbox { settings, .. }) => {
            settings.retain_messages > limits::RETAINED_MESSAGES_MAX
        }
        Action::Operate(Operation::SetRetention { retention: Some(retention), .. }) => retention.check().is_err(),
        // A declaration is the last value of each field.
        Action::Operate(Operation::CreateQueue { settings, .. }) => settings.iter().any(|setting| {
            settings.iter().rfind(|it| it.has_field_of(setting)) == Some(setting)
                && QueueSettings::default().set(setting.clone()).is_err()
        }),
        Action::Operate(Operation::UpdateQueue { settings, .. }) => {
            settings.iter().any(|setting| QueueSettings::default().set(setting.clone()).is_err())
        }
        Action::Operate(Operation::UpdateInboxRetry { settings, .. }) => {
            settings.iter().any(|setting| QueueSettings::default().set(QueueSetting::Retry(setting.clone())).is_err())
        }
        Action::Operate(Operation::UpdateQuotas(quotas)) => quotas.iter().any(|quota| quota.check().is_err()),
        Action::Operate(Operation::Redrive { queue, to, .. }) => to.as_ref() == Some(queue),
        Action::Operate(Operation::ChangeRelease { change, .. })
            if let ReleaseChange::Queue { settings, defaults, .. } = &**change =>
        {
            // Only HTTP checks the values before it is known which of them apply.
            let mut all = settings.iter().chain(defaults.iter().flatten());
            record.is_http() && all.any(|setting| QueueSettings::default().set(setting.clone()).is_err())
        }
        Action::Operate(operation) if operation.schedule().is_some_and(|it| Occurrences::of(&it.timing).is_none()) => {
            true
        }
        Action::Operate(operation) => operation.validate().is_err(),
        Action::Query { query: Query::Jobs(search), .. } => search.filter.check().is_err(),
        // The name of its reply inbox would have the prefix that is reserved for MQTT.
        Action::Request { from, .. } if is_assigned_name(from) => true,
        // The state machine clamps what the client library and the HTTP API refuse.
        Action::Consume(Source::Inbox { prefetch, .. } | Source::Queue { prefetch, .. })
            if record.protocol() == Protocol::Library && !(1..=limits::PREFETCH_MAX).contains(prefetch) =>
        {
            true
        }
        Action::Settle { settle: Settle::Extend(Some(lease_ms)), .. } => {
            record.protocol() != Protocol::Native && check_lease(*lease_ms).is_err()
        }
        Action::SetPassword { password: Some(password), .. } => {
            !(limits::PASSWORD_BYTES_MIN..=limits::PASSWORD_BYTES_MAX).contains(&password.expose().len())
        }
        Action::CreateToken { description, .. } => {
            description.len() > limits::DESCRIPTION_BYTES_MAX || description.contains(char::is_control)
        }
        Action::Consume(Source::Queue { lease_ms, label, .. }) => {
            lease_ms.is_some_and(|lease_ms| check_lease(lease_ms).is_err()) || label.check().is_err()
        }
        _ => outgoing(record).iter().any(|(to, message)| {
            let producer = Id(0);
            let sequence = Sequence(1);
            let confirmed = Sequence(0);
            let send =
                Command::SendWithOptions { producer, sequence, confirmed, to: to.target(), options: message.options };
            message.payload.len() as u64 > audit.plan.mix.max_payload
                || encode_content(&message.headers, &Bytes::new()).len() > limits::HEADERS_BYTES_MAX
                || audit.state(0).dry_run(&Actor::default(), &frame::encode(&send)).is_none()
        }),
    }
}

/// Whether the call of `record` sends a payload that exceeds the servers' limit.
pub(in crate::checkers) fn is_too_large(audit: &Audit<'_>, record: &Record<'_>) -> bool {
    outgoing(record).iter().any(|(_, message)| message.payload.len() as u64 > audit.plan.mix.max_payload)
}

/// The errors that tell a consumer that its source was deleted.
fn deletion_errors(source: &Source) -> Vec<ErrorCode> {
    match source {
        Source::Inbox { .. } => vec![ErrorCode::NotRegistered, ErrorCode::RegistrationEnded],
        Source::Queue { .. } => vec![ErrorCode::NoSuchQueue, ErrorCode::ConsumerEnded],
        Source::Topic { .. } => vec![ErrorCode::NotRetained],
        Source::Presence => Vec::new(),
    }
}

/// Why the consumer that `record` opens cannot attach, or has ended, in the state with this number.
pub(super) fn consumer_errors(audit: &Audit<'_>, record: &Record<'_>, number: usize) -> Vec<ErrorCode> {
    let state = audit.state(number);
    let Some(source) = record.source() else { return Vec::new() };
    let Some(actor) = record.actor(state) else {
        // A consumer may learn that its source is gone before its login ends with the namespace.
        let had_namespace = audit.states(record.start.everywhere..=number).any(|it| record.actor(it).is_some());
        return if had_namespace { deletion_errors(source) } else { Vec::new() };
    };
    let address = match source {
        Source::Inbox { client, .. } => Address::Inbox(client.clone()),
        Source::Queue { queue, .. } => Address::Queue(queue.clone()),
        Source::Topic { topic, .. } => Address::Topic(topic.clone()),
        Source::Presence => return Vec::new(),
    };
    let found = state.resolve(actor.namespace, &address);
    let mut errors = Vec::from_iter(found.as_ref().err().cloned());
    errors.extend(found.as_ref().ok().and_then(|it| state.usable_inbox(actor, it).err()));
    if let (Source::Topic { topic, start, .. }, Ok(log)) = (source, found) {
        errors.extend(log.position(*start).err().filter(|_| number <= record.opened().known));
        let earlier = audit.state(record.start.applied).find(actor.namespace, Role::Topic, topic);
        errors.extend(earlier.is_none_or(|earlier| earlier.id != log.id).then_some(ErrorCode::LogReplaced));
    }
    errors.extend(record.links.iter().filter(|link| link.state <= number).filter_map(|link| {
        match source {
            Source::Inbox { .. } => match state.destinations.get(&link.id).map(|it| &it.inbox) {
                None => Some(ErrorCode::RegistrationEnded),
                Some(inbox) if inbox.epoch != link.epoch => Some(ErrorCode::EpochMismatch { current: inbox.epoch }),
                // A user that was created again does not inherit the consumer.
                Some(inbox) if inbox.consumer.is_some() && inbox.attached_by != Owner::of(actor) => {
                    Some(ErrorCode::EpochMismatch { current: inbox.epoch })
                }
                Some(inbox) => inbox.consumer.is_none().then_some(ErrorCode::ConsumerEnded),
            },
            Source::Topic { topic, cursor: Some(name), .. } => {
                let cursor = OpenCursor { topic: topic.clone(), name: name.clone(), epoch: link.epoch };
                state.open_cursor(&Owner::of(actor), &cursor).err()
            }
            _ if record.polls_queues() => None,
            _ => state
                .consumers
                .get(&link.id)
                .is_none_or(|it| it.has_ended() || it.is_disconnected)
                .then_some(ErrorCode::ConsumerEnded),
        }
    }));
    errors
}

/// One failure, with its circumstances.
struct Case<'b, 'a> {
    audit: &'b Audit<'a>,
    record: &'b Record<'a>,
    /// The call that opened the producer, consumer or connection that `record` uses.
    handle: &'b Record<'a>,
    end: Moment,
}

impl Case<'_, '_> {
    fn may_reject(&self, code: &Known<ErrorCode>) -> bool {
        self.errors().any(|error| agrees(code, &error))
            || self.is_refused_by_gate(code)
            || (agrees(code, &ErrorCode::Malformed(String::new())) && self.may_be_invalid())
            || (code.may_be("NoSuchMessage") && self.is_settled())
            || (code.may_be("NoSuchServer") && self.names_unknown_server())
            || (code.may_be("ReservedName") && self.requests_as_bridge())
            || (code.may_be("FeatureLevel") && self.is_too_new())
            || (code.may_be("TooManyBackups") && self.has_rival())
            || (TEMPORARY.iter().any(|name| code.may_be(name)) && self.may_be_unanswered())
    }

    /// Whether the feature level may be too low for the call's operation, and nothing sends an older form instead. The client library and
    /// the HTTP API do, if there is one.
    fn is_too_new(&self) -> bool {
        let Self { audit, record, .. } = *self;
        let Action::Operate(operation) = record.action else { return false };
        may_exceed_level(audit, record, operation)
            && (record.protocol() == Protocol::Native || operation.in_previous_release().is_none())
    }

    /// How gates have refused or ended the call's login. A connection repeats the error with which it has ended.
    fn login_rejections(&self) -> impl Iterator<Item = &ErrorCode> {
        let Self { audit, record, end, .. } = *self;
        let logs_in = record.is_http() && record.protocol() != Protocol::WebSocket;
        let since = if logs_in { record.start } else { audit.call(record.connection).start };
        login_rejections(audit, record.connection, since.at, end.at)
    }

    /// Whether a decision of a gate explains `code`. A handle repeats the denial with which it has ended.
    fn is_refused_by_gate(&self, code: &Known<ErrorCode>) -> bool {
        let Self { audit, record, handle, end } = *self;
        // A status needs no leader, so it has no read barrier.
        let from =
            |it: &Record<'_>| if *it.action == Action::Status { Moment { applied: 0, ..it.start } } else { it.start };
        let is_denied = |it: &Record<'_>| is_denied(audit, it.connection, &needs_of(audit, it), from(it), end.at);
        // A request that had logged in may find its namespace deleted, although its token has gone with that.
        let has_lost_namespace = |actor: &Actor| !audit.state(end.known).namespaces.contains_key(&actor.namespace);
        let mut quotas =
            audit.decisions(record.connection, record.start.at, end.at).filter_map(|it| match it.decision.ruling {
                // Only HTTP requests are rejected for their rate. Other sends wait.
                Ruling::Rate { limit, admitted: 0 } if record.is_http() => {
                    Some(ExceededQuota::MessagesPerSecond(limit))
                }
                Ruling::TooManyConnections(limit) => Some(ExceededQuota::Connections(limit)),
                _ => None,
            });
        self.login_rejections().any(|error| match error {
            ErrorCode::Unauthenticated(_) => code.may_be("Unauthenticated"),
            _ => code.matches(error),
        }) || (code.may_be("NotFound") && record.actors.iter().any(has_lost_namespace))
            || (code.may_be("PermissionDenied") && (is_denied(record) || is_denied(handle)))
            || quotas.any(|quota| code.matches(&ErrorCode::QuotaExceeded(quota)))
    }

    /// The name of a reply inbox starts with that of its requester, so it can be a reserved one.
    fn requests_as_bridge(&self) -> bool {
        matches!(self.record.action, Action::Request { from, .. } if restante_proto::bridge::is_end_name(from))
    }

    /// The state machine assigns a client to any server, but the HTTP API looks it up first.
    fn names_unknown_server(&self) -> bool {
        matches!(self.record.action, Action::Operate(Operation::Register { server, .. } | Operation::AssignServer { server, .. })
            if self.audit.states(self.record.window()).any(|state| !state.servers.members.contains_key(server)))
    }

    /// The errors that the model has for the call: for its commands, or in a state in which it could have had one.
    fn errors(&self) -> impl Iterator<Item = ErrorCode> {
        let &Self { audit, record, end, .. } = self;
        let needs = needs_of(audit, record);
        let predicted = audit.states(record.start.applied..=end.known).filter_map(move |state| {
            let actor = record.actor(state)?;
            let error = state.authorize(actor, &needs).ok().and_then(|()| self.predict(state, actor));
            Some([self.lookup_error(state, actor), error])
        });
        // A consumer attaches again long after its call has returned.
        let commands = audit.log.between(record.start.applied, end.known).iter();
        commands
            .filter(move |logged| is_command_of(audit, record, logged) || self.is_prepared_by(logged))
            .filter_map(|logged| logged.error().cloned())
            .chain(predicted.flatten().flatten())
            .chain(self.endings())
    }

    /// The client library looks a client up before it deregisters it, and opens a producer before it sends. Either needs
    /// less permission than the call. Calls share an open that is in flight, so it may precede this one in the log.
    fn lookup_error(&self, state: &Model, actor: &Actor) -> Option<ErrorCode> {
        if self.record.protocol() != Protocol::Library {
            return None;
        }
        if let Action::Operate(Operation::Deregister { name, registration: None }) = self.record.action {
            let lookup = Query::Inbox(name.clone());
            state.authorize(actor, &needs::query(&lookup)).ok()?;
            return state.answer(actor, &lookup).err();
        }
        let open = Operation::OpenProducer { name: sender_of(self.audit, self.record)?.clone() };
        state.authorize(actor, &needs::command(&open.clone().command(0), &Bytes::new())).ok()?;
        error_of(state, actor, open)
    }

    fn predict(&self, state: &Model, actor: &Actor) -> Option<ErrorCode> {
        let Self { audit, record, .. } = *self;
        let operation = match record.action {
            Action::Query { query, .. } => {
                return state
                    .answer(actor, query)
                    .err()
                    .or_else(|| self.replaced_log(state, actor, query))
                    .or_else(|| self.expired_key(state, actor, query));
            }
            // The state machine lets a repeated deregistration succeed, but the HTTP API looks the client up first.
            Action::Operate(Operation::Deregister { name, registration: Some(id) }) if record.is_http() => {
                let found = state.resolve(actor.namespace, &Address::Inbox(name.clone()));
                return found.map_or_else(Some, |client| (client.id != *id).then_some(ErrorCode::RegistrationEnded));
            }
            Action::Operate(Operation::NackInbox { client, registration, epoch, .. })
                if record.is_http()
                    && state.link(*registration).is_some_and(|(_, link, it)| link.epoch == *epoch && it.is_pushed)
                    && state
                        .inbox(actor.namespace, client)
                        .is_some_and(|it| it.id == *registration && state.usable_inbox(actor, it).is_ok()) =>
            {
                return Some(ErrorCode::AttachedBySession);
            }
            Action::Operate(operation) => {
                return operation.validate().err().or_else(|| error_of(state, actor, operation.clone()));
            }
            Action::CreateToken { user, description, expires_at } => {
                let kind = TokenKind::Api { user: user.clone(), description: description.clone() };
                Operation::Access(AccessChange::AddToken { hash: TokenHash([0; 32]), kind, expires_at: *expires_at })
            }
            _ => Operation::OpenProducer { name: sender_of(audit, record)?.clone() },
        };
        error_of(state, actor, operation)
    }

    /// Whether a command opens the producer or the reply inbox that the call needs, or closes the call's cursor.
    fn is_prepared_by(&self, logged: &Logged<'_>) -> bool {
        self.record.may_cause(logged)
            && match (logged.operation(), self.record.action) {
                (Some(Operation::OpenProducer { name }), _) => sender_of(self.audit, self.record) == Some(name),
                (Some(Operation::Register { name, .. }), Action::Request { from, .. }) => {
                    requester_of(name) == Some(from.as_str())
                }
                (Some(Operation::CommitCursor { cursor, close: true, .. }), Action::Close(..)) => {
                    matches!(self.handle.source(), Some(Source::Topic { topic, cursor: Some(name), .. })
                        if (topic, name) == (&cursor.topic, &cursor.name))
                        && self.handle.links.iter().any(|link| link.epoch == cursor.epoch)
                }
                _ => false,
            }
    }

    /// Whether the call settles a message that has left its inbox, or of which the client library knows that it will.
    fn is_settled(&self) -> bool {
        let Action::Settle { delivery: DeliveryId::Offset { offset, .. }, .. } = self.record.action else {
            return false;
        };
        let mut inboxes =
            self.handle.links.iter().map(|link| self.audit.state(self.end.known).destinations.get(&link.id));
        inboxes.any(|inbox| inbox.is_none_or(|it| !it.messages.contains_key(offset))) || self.has_rival()
    }

    /// A long poll keeps to the log in which it started.
    fn replaced_log(&self, state: &Model, actor: &Actor, query: &Query) -> Option<ErrorCode> {
        let Query::Read { topic, .. } = query else { return None };
        let id = |state: &Model| state.find(actor.namespace, Role::Topic, topic).map(|log| log.id);
        (id(state) != id(self.audit.state(self.record.start.applied))).then_some(ErrorCode::LogReplaced)
    }

    /// A server hides the last message with a key once its TTL is over, which takes no log entry.
    fn expired_key(&self, state: &Model, actor: &Actor, query: &Query) -> Option<ErrorCode> {
        let Query::LastWithKey { topic, .. } = query else { return None };
        let log = state.find(actor.namespace, Role::Topic, topic)?;
        let (last, _) = state.answer_with_messages(actor, query).ok()?.1.into_iter().next()?;
        let has_ttl = log.messages.get(&last.offset)?.expires().is_some();
        (has_ttl && is_skippable(self.audit, log.id, last.offset, self.end)).then_some(ErrorCode::NoSuchKey)
    }

    /// The errors with which the consumer or the producer of the call may have ended.
    fn endings(&self) -> impl Iterator<Item = ErrorCode> {
        let &Self { audit, record, handle, end } = self;
        let consumer = [record, handle].into_iter().find(|it| it.source().is_some());
        let of_consumer = consumer.into_iter().flat_map(move |consumer| {
            let fences = consumer.links.iter().flat_map(move |link| {
                audit.log.events_of(link.id).filter_map(move |(state, event)| match *event {
                    Event::Fenced { epoch, by: Some(current), .. } if epoch >= link.epoch && state <= end.known => {
                        Some(ErrorCode::EpochMismatch { current })
                    }
                    _ => None,
                })
            });
            fences.chain(
                (consumer.start.applied..=end.known)
                    .rev()
                    .flat_map(move |state| consumer_errors(audit, consumer, state)),
            )
        });
        let of_producer = [ErrorCode::RegistrationEnded, ErrorCode::NotRegistered];
        of_consumer.chain(of_producer.into_iter().filter(|_| self.has_lost_producer() || self.has_lost_reply_inbox()))
    }

    /// Whether an administrator has deleted a reply inbox that the call may use.
    fn has_lost_reply_inbox(&self) -> bool {
        let Self { audit, record, handle, end } = *self;
        let Action::Request { from, .. } = record.action else { return false };
        audit.log.deletions_between(handle.start.applied, end.known).filter_map(Event::place).any(|place| {
            place.address.name().is_some_and(|name| requester_of(name) == Some(from.as_str()))
                && record.actors.iter().any(|actor| actor.namespace == place.namespace)
        })
    }

    /// Whether the cluster has closed a producer of the call's user and sender.
    fn has_lost_producer(&self) -> bool {
        let Self { audit, record, handle, end } = *self;
        let Some(name) = sender_of(audit, record).or(sender_of(audit, handle)) else { return false };
        let since = if record.is_http() && handle.id == record.connection { record.start } else { handle.start };
        audit.log.events_between(since.applied, end.known).iter().any(|(state, event)| {
            let Event::ProducerClosed { owner, sender, producer } = event else { return false };
            let is_temporary = audit.state(state - 1).producers.get(producer).is_some_and(|it| it.is_internal())
                && audit.state(*state).destinations.contains_key(&sender.id);
            sender.address.name() == Some(name)
                && !is_temporary
                && record.actors.iter().any(|it| Owner::of(it) == *owner)
        })
    }

    /// Whether an earlier call may hold what this one needs: a backup slot, or the delivery in the client library.
    fn has_rival(&self) -> bool {
        let mut earlier = self.audit.calls().filter(|it| it.start < self.end && it.id != self.record.id);
        earlier.any(|other| match (self.record.action, other.action) {
            (Action::Backup, Action::Backup) => true,
            (Action::Settle { consumer, delivery, .. }, Action::Settle { consumer: of, delivery: settled, settle }) => {
                let is_cumulative =
                    *settle == Settle::AckUpTo || matches!(self.handle.source(), Some(Source::Topic { .. }));
                self.record.protocol() == Protocol::Library && consumer == of && (delivery == settled || is_cumulative)
            }
            _ => false,
        })
    }

    /// An adapter or the client library may find an invalid setting before the model would find another error.
    fn may_be_invalid(&self) -> bool {
        has_invalid_arguments(self.audit, self.record)
            || matches!(self.record.action, Action::Forge(_))
            || (self.record.is_http() && self.exceeds_http_limit())
            || self.errors().any(|error| {
                matches!(error, ErrorCode::InvalidSetting(_) | ErrorCode::Malformed(_) | ErrorCode::ReservedName)
            })
    }

    /// Whether the call breaks a rule that only the HTTP API has, or that it checks first.
    fn exceeds_http_limit(&self) -> bool {
        let Self { audit, record, end, .. } = *self;
        match record.action {
            Action::Send { from: crate::history::Sender::Name(_), messages, .. } => audit
                .states(record.start.everywhere..=end.known)
                .any(|state| messages.len() > state.quotas.producer_max_in_flight as usize),
            Action::CreateToken { expires_at: Some(at), .. } => {
                at.0 <= crate::checkers::security::authorized::utc(end.at).saturating_add(audit.clock_error_ms)
            }
            _ => false,
        }
    }

    fn is_released(&self) -> bool {
        let is_close = matches!(self.record.action, Action::Close(..));
        self.record.released <= self.end || self.handle.ended() < if is_close { self.record.start } else { self.end }
    }

    fn may_be_closed(&self) -> bool {
        let Self { audit, record, handle, end } = *self;
        self.is_released()
            || self.endings().next().is_some()
            || self.has_rival()
            || self.login_rejections().any(|error| *error != ErrorCode::PermissionsChanged)
            || may_be_interrupted(
                audit,
                record,
                if handle.id == record.connection { record.start } else { handle.start },
                end,
            )
    }

    fn may_be_unanswered(&self) -> bool {
        let Self { audit, record, end, .. } = *self;
        let has_timed_out = matches!(record.action, Action::Request { timeout_ms, .. }
            if (end.at - record.start.at).as_millis() as u64 + audit.clock_error_ms >= *timeout_ms);
        self.is_released()
            || has_timed_out
            || may_be_interrupted(audit, record, record.start, end)
            || may_change_sockets(audit, record)
            || (record.source() == Some(&Source::Presence) && audit.has_small_buffers())
            || (*record.action == Action::Backup && self.has_rival())
    }

    /// Whether a call of several commands, such as a redrive, had one rejected after earlier ones took effect. The client then
    /// reports an unknown outcome, because a rejection would mean that nothing has changed.
    fn is_partly_done(&self) -> bool {
        commands_of(self.audit, self.record)
            .skip_while(|step| step.partial_outcome().is_none())
            .any(|step| step.error().is_some())
    }

    /// Whether the client timed out on a call of several commands that kept making progress. An HTTP client allows one round
    /// trip for a request, but a redrive takes one for each of its steps.
    fn is_still_running(&self) -> bool {
        let last = commands_of(self.audit, self.record).take_while(|step| step.at <= self.end.at).last();
        self.record.is_http()
            && self.end.at - self.record.start.at >= self.audit.plan.round_trip()
            && last.is_some_and(|it| it.partial_outcome().is_some() && self.end.at - it.at < self.audit.round_trip / 2)
    }

    /// Whether the cluster no longer has the outcome, because it went with a producer, a consumer or a lease.
    fn is_forgotten(&self) -> bool {
        let state = self.audit.state(self.end.known);
        match (self.record.action, self.record.actor(state)) {
            (Action::Settle { delivery: DeliveryId::Lease(id, tag), .. }, Some(actor))
                if state.lease_status(&Owner::of(actor), *id, *tag) == LeaseStatus::Forgotten =>
            {
                true
            }
            (Action::Settle { delivery: DeliveryId::Offset { .. }, .. } | Action::Close(..), _) => {
                self.endings().next().is_some()
            }
            _ => self.has_lost_producer() || self.has_lost_reply_inbox(),
        }
    }
}
