//! What a server checks before it admits a [`RoutingChange`] or answers a [`RoutingQuery`].

use super::arguments::{self, ALTERNATE_EXCHANGE, DEAD_LETTER_EXCHANGE, DEAD_LETTER_ROUTING_KEY, invalid};
use super::{
    Arguments, Binding, BindingTarget, ConnectionId, RoutingChange, RoutingError, RoutingQuery, Value, is_reply_queue,
};
use crate::limits;
use crate::messaging::sharing::WhenFull;
use crate::queue::Tags;
use crate::request::operation::Admission;
use crate::security::permission::{Action, Authorizer, Grants, Kind, Need, not_for_clients};
use crate::types::{ErrorCode, Name, NameKind};

impl From<RoutingError> for ErrorCode {
    fn from(error: RoutingError) -> Self {
        Self::Routing(Box::new(error))
    }
}

impl Grants {
    /// Whether the actor may add a binding, and whether one that it owns is in effect.
    pub fn may_bind(&self, source: &str, target: &BindingTarget) -> bool {
        self.allows(Action::Subscribe, Kind::Exchange, source)
            && match target {
                BindingTarget::Queue(queue) => {
                    self.allows(Action::Consume, Kind::Queue, queue) || self.allows(Action::Send, Kind::Queue, queue)
                }
                BindingTarget::Exchange(exchange) => self.allows(Action::Publish, Kind::Exchange, exchange),
            }
    }

    /// Whether the actor may publish to `exchange`. The key matters only for the default exchange, where it names a queue.
    pub fn may_publish(&self, exchange: &str, key: &str) -> bool {
        match exchange {
            "" => !Name::is_valid(key) || is_reply_queue(key) || self.allows(Action::Send, Kind::Queue, key),
            _ => self.allows(Action::Publish, Kind::Exchange, exchange),
        }
    }

    /// Whether a listing shows the actor a binding.
    pub fn may_see_binding(&self, source: &str, target: &BindingTarget) -> bool {
        self.allows(Action::Monitor, Kind::Exchange, source)
            && self.allows(Action::Monitor, target.kind(), target.name())
    }
}

/// Like [`Grants::may_publish`].
///
/// # Errors
/// As for [`Authorizer::require`].
pub fn check_publish(checker: &mut dyn Authorizer, exchange: &str, key: &str) -> Result<(), ErrorCode> {
    match exchange {
        "" if !Name::is_valid(key) || is_reply_queue(key) => Ok(()),
        "" => checker.require(Need::On(Action::Send, Kind::Queue, key)),
        _ => checker.require(Need::On(Action::Publish, Kind::Exchange, exchange)),
    }
}

fn check_binding(checker: &mut dyn Authorizer, binding: &Binding) -> Result<(), ErrorCode> {
    checker.require(Need::On(Action::Subscribe, Kind::Exchange, &binding.source))?;
    checker.require(match &binding.target {
        BindingTarget::Queue(queue) => Need::Jobs(queue),
        BindingTarget::Exchange(exchange) => Need::On(Action::Publish, Kind::Exchange, exchange),
    })
}

/// Anyone who has the server move a queue's dead letters must be able to receive and publish them.
fn check_queue_arguments(checker: &mut dyn Authorizer, queue: &str, arguments: &Arguments) -> Result<(), ErrorCode> {
    checker.require(Need::On(Action::Manage, Kind::Queue, queue))?;
    let [exchange, key] =
        [DEAD_LETTER_EXCHANGE, DEAD_LETTER_ROUTING_KEY].map(|name| arguments.get(name).and_then(Value::as_text));
    if exchange.or(key).is_some() {
        checker.require(Need::On(Action::Consume, Kind::Queue, queue))?;
    }
    exchange.map_or(Ok(()), |exchange| check_publish(checker, exchange, key.unwrap_or_default()))
}

fn validate_name(kind: NameKind, name: &str) -> Result<(), ErrorCode> {
    kind.check(name).map_err(|bad| ErrorCode::Malformed(bad.to_string()))
}

fn validate_arguments(given: &Arguments) -> Result<(), ErrorCode> {
    let count = limits::ARGUMENTS_MAX;
    let bytes = limits::ARGUMENT_TABLE_BYTES_MAX;
    if given.len() > count || arguments::bytes(given) > bytes {
        return Err(invalid("table", &format!("it may have at most {count} entries and {bytes} bytes")).into());
    }
    Ok(())
}

impl RoutingChange {
    pub(crate) fn authorize(
        &self,
        connection: Option<ConnectionId>,
        checker: &mut dyn Authorizer,
    ) -> Result<(), ErrorCode> {
        // The state machine keeps a connection to its user, and a reply queue to its connection.
        let is_own = |queue: &str| connection.is_some() && is_reply_queue(queue);
        match self {
            Self::OpenConnection { .. } => Err(not_for_clients()),
            Self::CloseConnection(id) if connection == Some(*id) => Ok(()),
            Self::CancelConsumer(_) | Self::AnnounceAcks { .. } if connection.is_some() => Ok(()),
            Self::CloseConnection(_)
            | Self::CancelConsumer(_)
            | Self::AnnounceAcks { .. }
            | Self::SetPolicy(_)
            | Self::DeletePolicy(_)
            | Self::SetDefaultQueueType(_) => checker.require(Need::Admin),
            Self::DeclareExchange { name, declaration } => {
                checker.require(Need::On(Action::Manage, Kind::Exchange, name))?;
                declaration.alternate.iter().try_for_each(|alternate| {
                    checker.require(Need::On(Action::Subscribe, Kind::Exchange, name))?;
                    check_publish(checker, alternate, "")
                })
            }
            Self::DeleteExchange { name, .. } => checker.require(Need::On(Action::Manage, Kind::Exchange, name)),
            Self::Bind(binding) if binding.when_full() == Ok(Some(WhenFull::Reject)) => {
                check_binding(checker, binding)?;
                checker.require(Need::On(Action::Manage, Kind::Exchange, &binding.source))
            }
            Self::Bind(binding) | Self::Unbind(binding) => check_binding(checker, binding),
            Self::DeclareQueue { name, declaration }
                if is_own(name)
                    && declaration.exclusive
                    && !declaration.arguments.contains_key(DEAD_LETTER_EXCHANGE) =>
            {
                // A reply queue is stored like any other, so it is only for users who can send a request.
                checker.require(Need::AnyDestination)
            }
            Self::DeclareQueue { name, declaration } => check_queue_arguments(checker, name, &declaration.arguments),
            Self::OverrideArguments { name, overrides } => check_queue_arguments(checker, name, overrides),
            Self::TouchQueue(name) | Self::PurgeQueue(name) | Self::DeleteQueue { name, .. } if is_own(name) => Ok(()),
            Self::TouchQueue(name) => checker.require(Need::Any(Kind::Queue, name)),
            Self::PurgeQueue(name) | Self::DeleteQueue { name, .. } => {
                checker.require(Need::On(Action::Manage, Kind::Queue, name))
            }
        }
    }

    /// Bounds the names, keys, labels and arguments. The state machine checks what they mean.
    ///
    /// # Errors
    /// [`ErrorCode::Malformed`] for a name or a label, and otherwise [`RoutingError::InvalidArgument`].
    pub fn validate(&self) -> Result<(), ErrorCode> {
        let named = |name: &str| validate_name(NameKind::Client, name);
        match self {
            Self::OpenConnection { server, label } => {
                validate_name(NameKind::Server, server)?;
                let texts = [&label.name, &label.product, &label.peer];
                texts.into_iter().filter(|text| !text.is_empty()).try_for_each(|text| named(text))
            }
            Self::CloseConnection(_) | Self::CancelConsumer(_) | Self::SetDefaultQueueType(_) => Ok(()),
            Self::AnnounceAcks { acks, .. } => {
                let count = |tags: &Tags| tags.last.0.checked_sub(tags.first.0)?.checked_add(1);
                let total = acks.iter().try_fold(0, |sum: u64, (_, tags)| sum.checked_add(count(tags)?));
                match total {
                    Some(0..=limits::ANNOUNCED_ACKS_MAX) => Ok(()),
                    _ => Err(ErrorCode::Malformed(format!(
                        "one step announces at most {} acks",
                        limits::ANNOUNCED_ACKS_MAX
                    ))),
                }
            }
            Self::SetPolicy(policy) => named(&policy.name).and(policy.check().map_err(ErrorCode::from)),
            Self::DeclareExchange { name, declaration } => {
                named(name)?;
                Ok(arguments::check_exchange_name(ALTERNATE_EXCHANGE, declaration.alternate.as_deref())?)
            }
            Self::Bind(binding) | Self::Unbind(binding) => {
                named(&binding.source).and(named(binding.target.name()))?;
                if binding.key.len() > limits::ROUTING_KEY_BYTES_MAX {
                    return Err(invalid("routing_key", "it must have at most 255 bytes").into());
                }
                validate_arguments(&binding.arguments)
            }
            Self::DeclareQueue { name, declaration } => named(name).and(validate_arguments(&declaration.arguments)),
            Self::OverrideArguments { name, overrides } => named(name).and(validate_arguments(overrides)),
            Self::DeleteExchange { name, .. }
            | Self::TouchQueue(name)
            | Self::PurgeQueue(name)
            | Self::DeletePolicy(name)
            | Self::DeleteQueue { name, .. } => named(name),
        }
    }

    /// No change overtakes sends, because AMQP applies the methods of a channel in order. A consumer needs a connection to free space.
    pub(crate) fn admission(&self) -> Admission {
        match self {
            Self::DeclareExchange { .. }
            | Self::Bind(_)
            | Self::DeclareQueue { .. }
            | Self::OverrideArguments { .. } => Admission::Waits,
            Self::OpenConnection { .. }
            | Self::CloseConnection(_)
            | Self::CancelConsumer(_)
            | Self::AnnounceAcks { .. }
            | Self::DeleteExchange { .. }
            | Self::Unbind(_)
            | Self::TouchQueue(_)
            | Self::PurgeQueue(_)
            | Self::SetPolicy(_)
            | Self::DeletePolicy(_)
            | Self::SetDefaultQueueType(_)
            | Self::DeleteQueue { .. } => Admission::Reserved,
        }
    }
}

impl RoutingQuery {
    /// Checks the permissions that the query needs.
    ///
    /// # Errors
    /// [`ErrorCode::PermissionDenied`] for the first one that is missing.
    pub fn authorize(&self, checker: &mut dyn Authorizer) -> Result<(), ErrorCode> {
        match self {
            Self::Exchange(name) => checker.require(Need::Any(Kind::Exchange, name)),
            Self::Queue(name) if is_reply_queue(name) => Ok(()),
            Self::Queue(name) => checker.require(Need::Any(Kind::Queue, name)),
            Self::IsBound(binding) => check_binding(checker, binding),
            Self::DryRun(request) => request.authorize(checker),
            Self::Policies => Ok(()),
            Self::PolicyEffects { .. } => checker.require(Need::Admin),
            // The answer leaves out what the caller may not see.
            Self::Exchanges { .. } | Self::Bindings { .. } | Self::Connections { .. } => Ok(()),
        }
    }
}
