//! Stateless checks on what clients submit. A command in the log cannot be taken back, so they run first.

use restante_proto::command::Command;
use restante_proto::sharing::Target;
use restante_proto::{ErrorCode, NameKind, command, frame, limits};
use restante_state::check_command;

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
        // Only a will has content.
        Command::Attach(attach) if content.is_empty() => validate_name(attach.name),
        Command::Attach(attach) => validate_name(attach.name).and_then(|()| validate_content(content)),
        Command::Ack { name: Some(name), .. } | Command::Receive { queue: name, .. } => validate_name(name),
        Command::Operate { operation, .. } => operation.validate(),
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

fn validate_name(name: &str) -> Result<(), ErrorCode> {
    NameKind::Client.check(name).map_err(|error| ErrorCode::Malformed(error.to_string()))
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
