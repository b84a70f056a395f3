//! Stateless checks on what clients submit. A command in the log cannot be taken back, so they run first.

use restante_calendar::Calendar;
use restante_proto::messaging::consumer::{Attach, ConsumerSource};
use restante_proto::messaging::sharing::Target;
use restante_proto::request::command;
use restante_proto::request::command::Command;
use restante_proto::wire::frame;
use restante_proto::{ErrorCode, NameKind, PayloadTooLarge, limits};
use restante_state::check_command;

/// Decodes a command, applying the state machine's own format check. Returns it with its content.
pub(crate) fn decode_command(encoded: &[u8]) -> Result<(Command<'_>, &[u8]), ErrorCode> {
    check_command(command::KIND, encoded).map_err(|error| ErrorCode::Malformed(error.to_string()))
}

/// Checks the names and the other arguments of a command, on a server whose payload limit is `max_payload` bytes.
pub(crate) fn validate_command(command: &Command<'_>, content: &[u8], max_payload: usize) -> Result<(), ErrorCode> {
    match command {
        Command::Send { to, .. } => validate_name(to).and_then(|()| validate_content(content, max_payload)),
        Command::SendWithOptions { to: Target::AckAndSend(operation), .. } => {
            validate_run(operation.results.iter().map(|result| result.content_bytes), content, max_payload)?;
            check_payload(content.len().saturating_sub(limits::HEADERS_BYTES_MAX), max_payload)
        }
        Command::SendWithOptions { to: to @ Target::Job(job), .. } => {
            validate_target(to).and_then(|()| validate_content(content, max_payload))?;
            // A long list of dependencies must fit into a log entry together with the largest payload.
            let list_bytes = if job.depends_on().is_empty() { 0 } else { job.bytes() };
            check_payload((content.len() + list_bytes).saturating_sub(limits::HEADERS_BYTES_MAX), max_payload)
        }
        Command::SendWithOptions { to, .. } => validate_send(to, content, max_payload),
        Command::SendBatch { sizes, .. } if sizes.iter().any(|size| *size as usize > limits::HEADERS_BYTES_MAX) => {
            // The limit on the headers of such a message depends on its destination.
            command.single_sends(content).iter().try_for_each(|send| validate_send(&send.to, send.content, max_payload))
        }
        Command::SendBatch { groups, sizes, .. } => {
            groups.iter().try_for_each(|group| validate_target(&group.to))?;
            validate_run(sizes.iter().copied(), content, max_payload)
        }
        Command::Attach(Attach { name, source: ConsumerSource::Cursor { cursor, .. }, .. }) => NameKind::Filter
            .check(name)
            .map_err(|error| ErrorCode::Malformed(error.to_string()))
            .and_then(|()| validate_name(cursor)),
        // Only a will has content.
        Command::Attach(attach) if content.is_empty() => validate_name(attach.name),
        Command::Attach(attach) => validate_name(attach.name).and_then(|()| validate_content(content, max_payload)),
        Command::Ack { name: Some(name), .. } | Command::Receive { queue: name, .. } => validate_name(name),
        Command::Operate { operation, .. } if let Some(schedule) = operation.schedule() => {
            operation.validate().and_then(|()| Calendar::new(&schedule.timing).map(drop))
        }
        Command::Operate { operation, .. } => operation.validate(),
        _ => Ok(()),
    }
}

fn validate_send(to: &Target<'_>, content: &[u8], max_payload: usize) -> Result<(), ErrorCode> {
    validate_target(to)?;
    let Target::Exchange(_) = to else { return validate_content(content, max_payload) };
    // Larger headers count as payload, so that no content is larger than any other destination allows.
    let header_bytes = measure_headers(content, limits::ROUTED_HEADERS_BYTES_MAX)?.min(limits::HEADERS_BYTES_MAX);
    check_payload(content.len() - header_bytes, max_payload)
}

fn validate_target(to: &Target<'_>) -> Result<(), ErrorCode> {
    match to {
        Target::Exchange("") => Ok(()),
        Target::Client(name) | Target::Queue(name) | Target::Exchange(name) => validate_name(name),
        Target::Topic(name) if name.len() <= limits::NAME_BYTES_MAX => validate_name(name),
        Target::Topic(name) => NameKind::Topic.check(name).map_err(|error| ErrorCode::Malformed(error.to_string())),
        Target::Clients(names) => names.iter().copied().try_for_each(validate_name),
        Target::Job(job) => {
            validate_name(&job.queue)?;
            job.depends_on().iter().chain(&job.awaited_by).try_for_each(|other| validate_name(&other.queue))
        }
        Target::Broadcast | Target::AckAndSend(_) | Target::Position(_) => Ok(()),
    }
}

fn validate_name(name: &str) -> Result<(), ErrorCode> {
    NameKind::Client.check(name).map_err(|error| ErrorCode::Malformed(error.to_string()))
}

fn validate_run(
    mut sizes: impl Iterator<Item = u32>,
    mut contents: &[u8],
    max_payload: usize,
) -> Result<(), ErrorCode> {
    sizes.try_for_each(|size| {
        let content = contents.split_off(..size as usize);
        let content = content.ok_or_else(|| ErrorCode::Malformed("the run is shorter than its sizes".to_owned()))?;
        validate_content(content, max_payload)
    })
}

fn validate_content(content: &[u8], max_payload: usize) -> Result<(), ErrorCode> {
    // Most messages have no headers, which is encoded as one zero byte.
    if let [0, payload @ ..] = content {
        return check_payload(payload.len(), max_payload);
    }
    check_payload(content.len() - measure_headers(content, limits::HEADERS_BYTES_MAX)?, max_payload)
}

/// The encoded size of the headers of `content`, which must be well formed and have at most `max_bytes`.
fn measure_headers(content: &[u8], max_bytes: usize) -> Result<usize, ErrorCode> {
    let front = &content[..content.len().min(max_bytes)];
    let rest = frame::take::<u32>(front).and_then(|(count, rest)| {
        (0..count).try_fold(rest, |rest, _| frame::take::<(&str, &str)>(rest).map(|(_, rest)| rest))
    });
    rest.map(|rest| front.len() - rest.len()).map_err(|e| {
        ErrorCode::Malformed(format!("the headers are malformed ({e}) or larger than {} bytes", front.len()))
    })
}

fn check_payload(bytes: usize, limit: usize) -> Result<(), ErrorCode> {
    if bytes <= limit { Ok(()) } else { Err(ErrorCode::PayloadTooLarge(PayloadTooLarge { limit: limit as u32 })) }
}
