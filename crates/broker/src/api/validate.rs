//! Stateless checks on what clients submit. A command in the log cannot be taken back, so they run first.

use restante_proto::command::Command;
use restante_proto::operation::Operation;
use restante_proto::sharing::{ClientUpdate, Target};
use restante_proto::{ErrorCode, NameKind, command, frame, limits};
use restante_state::check_command;

use crate::api::access::Resource;

/// Maximum number of settings in one operation. That is several times as many as there are.
const SETTINGS_MAX: usize = 64;

/// Decodes a command, applying the state machine's own format check. Returns it with its content.
pub(crate) fn decode_command(encoded: &[u8]) -> Result<(Command<'_>, &[u8]), ErrorCode> {
    check_command(command::KIND, encoded).map_err(|error| ErrorCode::Malformed(error.to_string()))
}

/// Checks the names that identify a resource.
pub(crate) fn validate_resource(resource: Resource<'_>) -> Result<(), ErrorCode> {
    match resource {
        Resource::Client(name) | Resource::Topic(name) | Resource::Queue(name) => validate_name(name),
        Resource::Clients(names) => names.iter().copied().try_for_each(validate_name),
        // The names in these were checked when they were decoded.
        Resource::Redrive(..) | Resource::Subscription(..) | Resource::AckAndSend(_) => Ok(()),
        Resource::AllClients
        | Resource::AllQueues
        | Resource::Consumer(_)
        | Resource::Registration(_)
        | Resource::Producer(_)
        | Resource::AllTopics
        | Resource::Cluster => Ok(()),
    }
}

/// Checks the arguments of a command other than its resource.
pub(crate) fn validate_arguments(command: &Command<'_>, content: &[u8]) -> Result<(), ErrorCode> {
    match command {
        Command::SendWithOptions { to: Target::AckAndSend(operation), .. } => {
            validate_run(operation.results.iter().map(|result| result.content_bytes), content)
        }
        Command::Send { .. } | Command::SendWithOptions { .. } => validate_content(content),
        Command::SendBatch { sizes, .. } => validate_run(sizes.iter().copied(), content),
        Command::Register { server, .. }
        | Command::Attach { server, .. }
        | Command::AssignServer { server, .. }
        | Command::Consume { server, .. } => validate(NameKind::Server, server),
        Command::UpdateClient { change, .. } => match change {
            ClientUpdate::Subscribe(topic, _) | ClientUpdate::Unsubscribe(topic) => validate_name(topic),
            ClientUpdate::SubscribeFilter(filter, _) | ClientUpdate::UnsubscribeFilter(filter) => {
                validate(NameKind::Filter, filter)
            }
            ClientUpdate::SetInbox(_) => Ok(()),
        },
        Command::Operate { operation, .. } => match operation {
            Operation::CreateQueue { settings, .. } | Operation::UpdateQueue { settings, .. } => {
                validate_settings(settings.len())
            }
            Operation::UpdateInboxRetry { settings, .. } => validate_settings(settings.len()),
            _ => Ok(()),
        },
        _ => Ok(()),
    }
}

fn validate_settings(count: usize) -> Result<(), ErrorCode> {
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
