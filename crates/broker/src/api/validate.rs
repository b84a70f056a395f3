//! Stateless checks on what clients submit. A command in the log cannot be taken back, so they run first.

use restante_proto::access::{AccessChange, ListChange, TokenKind};
use restante_proto::command::Command;
use restante_proto::operation::Operation;
use restante_proto::session::{ASSIGNED_PREFIX, is_assigned_name};
use restante_proto::sharing::{ClientUpdate, Target};
use restante_proto::{AccessKind, ErrorCode, NameKind, command, frame, limits};
use restante_state::check_command;

/// Maximum number of settings in one operation. That is several times as many as there are.
const SETTINGS_MAX: usize = 64;

/// Decodes a command, applying the state machine's own format check. Returns it with its content.
pub(crate) fn decode_command(encoded: &[u8]) -> Result<(Command<'_>, &[u8]), ErrorCode> {
    check_command(command::KIND, encoded).map_err(|error| ErrorCode::Malformed(error.to_string()))
}

/// Checks the names and the other arguments of a command. Those of an operation's type [`Name`](restante_proto::Name)
/// were checked when they were made.
pub(crate) fn validate_command(command: &Command<'_>, content: &[u8]) -> Result<(), ErrorCode> {
    match command {
        Command::Send { to, .. } => validate_name(to).and_then(|()| validate_content(content)),
        Command::SendWithOptions { to: Target::AckAndSend(operation), .. } => {
            validate_run(operation.results.iter().map(|result| result.content_bytes), content)
        }
        Command::SendWithOptions { to, .. } => validate_target(to).and_then(|()| validate_content(content)),
        Command::SendBatch { to, sizes, .. } => {
            validate_target(to).and_then(|()| validate_run(sizes.iter().copied(), content))
        }
        Command::Register { name, .. } if is_assigned_name(name) => Err(ErrorCode::InvalidSetting(format!(
            "names that start with {ASSIGNED_PREFIX} are reserved for MQTT clients without an id; choose another name"
        ))),
        // Only a will has content.
        Command::Attach(attach) if content.is_empty() => validate_name(attach.name),
        Command::Attach(attach) => validate_name(attach.name).and_then(|()| validate_content(content)),
        Command::Register { name, server, .. } | Command::AssignServer { name, server, .. } => {
            validate_name(name).and_then(|()| validate(NameKind::Server, server))
        }
        Command::Deregister { name, .. }
        | Command::OpenProducer { name, .. }
        | Command::Ack { name: Some(name), .. }
        | Command::Receive { queue: name, .. }
        | Command::CreateTopic { topic: name, .. }
        | Command::DeleteTopic { topic: name, .. } => validate_name(name),
        Command::UpdateClient { name, change, .. } => {
            validate_name(name)?;
            match change {
                ClientUpdate::Subscribe(topic, _) | ClientUpdate::Unsubscribe(topic) => validate_name(topic),
                ClientUpdate::SubscribeFilter(filter, _) | ClientUpdate::UnsubscribeFilter(filter) => {
                    validate(NameKind::Filter, filter)
                }
                ClientUpdate::SetInbox(_) => Ok(()),
            }
        }
        Command::Operate { operation, .. } => match operation {
            Operation::CreateQueue { settings, .. } | Operation::UpdateQueue { settings, .. } => {
                validate_settings(settings.len())
            }
            Operation::UpdateInboxRetry { settings, .. } => validate_settings(settings.len()),
            Operation::Access(change) => validate_access_change(change),
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

fn validate_target(to: &Target<'_>) -> Result<(), ErrorCode> {
    match to {
        Target::Client(name) | Target::Topic(name) | Target::Queue(name) => validate_name(name),
        Target::Clients(names) => names.iter().copied().try_for_each(validate_name),
        Target::Broadcast | Target::AckAndSend(_) => Ok(()),
    }
}

/// Bounds the size of a change, which every server applies and the audit log quotes.
pub(crate) fn validate_access_change(change: &AccessChange) -> Result<(), ErrorCode> {
    fn count<T>(change: &ListChange<T>) -> usize {
        let (ListChange::Replace(items) | ListChange::Add(items) | ListChange::Remove(items)) = change;
        items.len()
    }
    let at_most = |count: usize, kind, limit: usize| {
        if count <= limit { Ok(()) } else { Err(ErrorCode::TooMany { kind, limit: limit as u64 }) }
    };
    let roles = |count| at_most(count, AccessKind::Role, limits::ROLES_PER_USER_MAX);
    let permissions = |count| at_most(count, AccessKind::Permission, limits::PERMISSIONS_PER_ROLE_MAX);
    match change {
        AccessChange::CreateUser { roles: names, .. } => roles(names.len()),
        AccessChange::UpdateUser { roles: change, .. } => roles(change.as_ref().map_or(0, count)),
        AccessChange::CreateRole { permissions: list, .. } => permissions(list.len()),
        AccessChange::UpdateRole { permissions: change, .. } => permissions(count(change)),
        AccessChange::CreateNamespace { quotas, .. } | AccessChange::UpdateNamespace { quotas, .. } => {
            validate_settings(quotas.len())
        }
        AccessChange::AddToken { kind: TokenKind::Api { description, .. }, .. }
            if description.len() > limits::DESCRIPTION_BYTES_MAX || description.contains(char::is_control) =>
        {
            Err(ErrorCode::InvalidSetting(format!(
                "a token's description has at most {} bytes and no control characters",
                limits::DESCRIPTION_BYTES_MAX
            )))
        }
        AccessChange::AddToken { .. }
        | AccessChange::DeleteUser { .. }
        | AccessChange::DeleteRole { .. }
        | AccessChange::RevokeToken { .. }
        | AccessChange::DeleteNamespace { .. }
        | AccessChange::SetPasswordHash { .. }
        | AccessChange::InstallAdminToken { .. } => Ok(()),
    }
}

pub(super) fn validate_settings(count: usize) -> Result<(), ErrorCode> {
    match count {
        0..=SETTINGS_MAX => Ok(()),
        _ => Err(ErrorCode::Malformed(format!("the operation has {count} settings, but the limit is {SETTINGS_MAX}"))),
    }
}

fn validate_name(name: &str) -> Result<(), ErrorCode> {
    validate(NameKind::Client, name)
}

fn validate(kind: NameKind, name: &str) -> Result<(), ErrorCode> {
    kind.check(name).map_err(|error| ErrorCode::Malformed(error.to_string()))
}

fn validate_run(mut sizes: impl Iterator<Item = u32>, mut contents: &[u8]) -> Result<(), ErrorCode> {
    sizes.try_for_each(|size| {
        let content = contents.split_off(..size as usize);
        validate_content(content.ok_or_else(|| ErrorCode::Malformed("the run is shorter than its sizes".to_owned()))?)
    })
}

fn validate_content(content: &[u8]) -> Result<(), ErrorCode> {
    // Most messages have no headers, which is encoded as one zero byte.
    if matches!(content, [0, payload @ ..] if payload.len() <= limits::PAYLOAD_BYTES_MAX) {
        return Ok(());
    }
    // Limit how much is decoded: small encoded headers can expand greatly in memory.
    let front = &content[..content.len().min(limits::HEADERS_BYTES_MAX)];
    let (_, rest) = frame::take::<command::Headers>(front).map_err(|e| {
        ErrorCode::Malformed(format!("the headers are malformed ({e}) or larger than {} bytes", front.len()))
    })?;
    let payload_bytes = content.len() - (front.len() - rest.len());
    if payload_bytes > limits::PAYLOAD_BYTES_MAX {
        return Err(ErrorCode::Malformed(format!(
            "the payload has {payload_bytes} bytes, but the limit is {}",
            limits::PAYLOAD_BYTES_MAX
        )));
    }
    Ok(())
}
