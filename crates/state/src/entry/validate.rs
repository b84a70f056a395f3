//! Command validation and per-entry work limits.

use restante_proto::messaging::consumer::{ConsumerSource, Transport};
use restante_proto::messaging::session::{SessionChange, Source};
use restante_proto::messaging::sharing::{AckAndSend, SendOptions, Target, is_filter, is_topic};
use restante_proto::queue::{Settlement, Tags};
use restante_proto::request::command::{self, Command};
use restante_proto::request::run::SendGroup;
use restante_proto::{ErrorCode, Name, limits};

/// Maximum number of producers that one tick checks for idleness. If more are due, another tick follows immediately.
pub(crate) const TICK_PRODUCERS_MAX: usize = 1024;
/// Maximum number of clients that one command reassigns from a failed server.
pub(crate) const REASSIGNED_CLIENTS_MAX: usize = 1024;

/// A command that failed validation. Servers do not forward it, and the state machine skips it unless it is
/// [`Self::UNKNOWN`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct MalformedCommand(pub &'static str);

impl MalformedCommand {
    /// The frame is not a command that this build can decode. In the log, that halts the state machine.
    pub const UNKNOWN: Self = Self("the command cannot be decoded");
}

/// Decodes a frame into a command and its content, and runs all checks that do not depend on the state. Both the
/// forwarding server and the state machine call it, so they agree on what is malformed.
///
/// # Errors
/// [`MalformedCommand`] with the reason.
pub fn check_command(kind: u8, payload: &[u8]) -> Result<(Command<'_>, &[u8]), MalformedCommand> {
    if kind != command::KIND {
        return Err(MalformedCommand::UNKNOWN);
    }
    let (command, content) = Command::take(payload).map_err(|_| MalformedCommand::UNKNOWN)?;
    match &command {
        Command::Send { .. } if content.len() > limits::CONTENT_BYTES_MAX => {
            return Err(MalformedCommand("the content is too large"));
        }
        Command::Send { .. } => return Ok((command, content)),
        Command::SendBatch { groups, sizes, .. } => {
            groups.iter().try_for_each(check_group)?;
            if groups.iter().map(|group| u64::from(group.count)).sum::<u64>() != sizes.len() as u64 {
                return Err(MalformedCommand("the groups of the run do not add up to its messages"));
            }
            if sizes.is_empty() || sizes.len() > limits::RUN_MESSAGES_MAX || content.len() > limits::RUN_BYTES_MAX {
                return Err(MalformedCommand("the run is empty or too large"));
            }
            if sizes.iter().copied().map(u64::from).sum::<u64>() != content.len() as u64 {
                return Err(MalformedCommand("the sizes of the run do not add up to its contents"));
            }
            return Ok((command, content));
        }
        Command::SendWithOptions { to, options, .. } => {
            check_send(to, *options)?;
            if content.len() > limits::CONTENT_BYTES_MAX {
                return Err(MalformedCommand("the content is too large"));
            }
            if let Target::AckAndSend(operation) = to {
                check_results(operation, *options, content)?;
            }
            return Ok((command, content));
        }
        Command::Ack { up_to, ranges, .. } => {
            if ranges.len() > limits::ACK_RANGES_MAX {
                return Err(MalformedCommand("the ack has too many ranges"));
            }
            let mut below = *up_to;
            for (from, to) in ranges {
                if *from <= below || to < from {
                    return Err(MalformedCommand("the ack's ranges are not ascending and disjoint"));
                }
                below = *to;
            }
        }
        Command::Attach(attach) => match (&attach.source, attach.transport) {
            (ConsumerSource::Session { will: Some(will), .. }, Transport::Push(_)) => {
                if !is_topic(&will.topic) || !(1..=limits::CONTENT_BYTES_MAX).contains(&content.len()) {
                    return Err(MalformedCommand("the will has an invalid topic or size"));
                }
                return Ok((command, content));
            }
            (ConsumerSource::Inbox { .. }, _)
            | (
                ConsumerSource::Queue { .. } | ConsumerSource::Bound { .. } | ConsumerSource::Session { .. },
                Transport::Push(_),
            )
            | (ConsumerSource::Cursor { .. }, Transport::Poll) => {}
            _ => return Err(MalformedCommand("the consumer's source does not support its transport")),
        },
        Command::AdvanceSchedule(step) if step.occurrences.len() > limits::STEP_OCCURRENCES_MAX => {
            return Err(MalformedCommand("the step of the schedule has too many occurrences"));
        }
        Command::UpdateSession { change, .. } => check_session_change(change)?,
        Command::DenySends { count, .. } if !(1..=limits::RUN_MESSAGES_MAX).contains(&(*count as usize)) => {
            return Err(MalformedCommand("the run is empty or too large"));
        }
        Command::Settle { settlements, .. } => {
            if settlements.len() > limits::SETTLEMENTS_MAX {
                return Err(MalformedCommand("the command has too many settlements"));
            }
            let mut below = 0;
            if settlements.iter().map(|(_, settlement)| settlement.bytes()).sum::<usize>() > limits::SETTLE_BYTES_MAX {
                return Err(MalformedCommand("the settlements are too large together"));
            }
            for (tags, settlement) in settlements {
                check_settlement(*tags, settlement)?;
                if tags.first.0 <= below || tags.last < tags.first || tags.last.0 == u64::MAX {
                    return Err(MalformedCommand("the settlements' ranges are not ascending and disjoint"));
                }
                below = tags.last.0;
            }
        }
        _ => {}
    }
    if content.is_empty() { Ok((command, content)) } else { Err(MalformedCommand("trailing bytes after the command")) }
}

fn check_settlement(tags: Tags, settlement: &Settlement) -> Result<(), MalformedCommand> {
    let reason = match settlement {
        Settlement::Complete(_) | Settlement::Progress(_) if tags.first != tags.last => {
            "a result or a progress belongs to one lease"
        }
        Settlement::Complete(result) if result.len() > limits::JOB_RESULT_BYTES_MAX => "the result exceeds 256 KiB",
        Settlement::Progress(text) if text.len() > limits::PROGRESS_BYTES_MAX => "the progress exceeds 256 bytes",
        _ => return Ok(()),
    };
    Err(MalformedCommand(reason))
}

fn check_group(group: &SendGroup<'_>) -> Result<(), MalformedCommand> {
    let reason = match (&group.to, group.options.as_deref()) {
        _ if group.count == 0 || !(group.keys.is_empty() || group.keys.len() == group.count as usize) => {
            "a group is empty, or has idempotency keys for only some of its messages"
        }
        (_, Some(options)) if options.idempotency_key.is_some() || options.uses_sessions() => {
            "the options of a group can have no idempotency key, last value or packet id"
        }
        (Target::Client(_) | Target::Queue(_), None) => return Ok(()),
        (Target::Client(_) | Target::Queue(_) | Target::Topic(_) | Target::Exchange(_), _) => {
            return check_send(&group.to, group.options_of(0));
        }
        _ => "a message in a run must be for one client, queue, topic or exchange",
    };
    Err(MalformedCommand(reason))
}

fn check_session_change(change: &SessionChange) -> Result<(), MalformedCommand> {
    let reason = match change {
        SessionChange::Subscribe { source: Source::Group { name, .. }, .. } if name.contains('/') => {
            "the group's name has a slash"
        }
        SessionChange::Subscribe { source, .. } if source.filter().is_some_and(|filter| !is_filter(filter)) => {
            "the topic filter is invalid"
        }
        SessionChange::ContinueReplay { filter, .. } if !is_filter(filter) => "the topic filter is invalid",
        SessionChange::Progress { released, delivered, completed }
            if released.len().max(delivered.len()).max(completed.len()) > limits::PACKET_IDS_MAX =>
        {
            "the progress has too many packet ids"
        }
        _ => return Ok(()),
    };
    Err(MalformedCommand(reason))
}

fn check_send(to: &Target<'_>, options: SendOptions) -> Result<(), MalformedCommand> {
    let reason = match to {
        Target::Clients(clients) if clients.is_empty() || clients.len() > limits::RECIPIENTS_MAX => {
            "the send has no recipients or too many"
        }
        Target::Topic(topic) if !is_topic(topic) => "the topic's name is invalid",
        Target::Exchange(_) if !options.suits_exchange() => {
            "a send to an exchange can have only a TTL, a priority, `mandatory` and an idempotency key"
        }
        Target::Position(_) if options != SendOptions::default() => "a change of the position can have no options",
        Target::Job(job) if let Err(reason) = job.check(&options) => reason,
        _ if options.delay_ms > 0 && options.deliver_at.is_some() => {
            "the send has both a delay and a delivery instant; use one"
        }
        _ if options.last_value.is_some() && (options.receipt || !matches!(to, Target::Topic(_))) => {
            "only a publish without a delivery receipt can change a last value"
        }
        _ if options.priority > limits::PRIORITY_MAX => "the priority is too high",
        _ if options.receipt && options.idempotency_key.is_some() => {
            "the send has both a delivery receipt and an idempotency key; use one"
        }
        _ => return Ok(()),
    };
    Err(MalformedCommand(reason))
}

fn check_results(operation: &AckAndSend, options: SendOptions, contents: &[u8]) -> Result<(), MalformedCommand> {
    if options != (SendOptions { idempotency_key: options.idempotency_key, ..SendOptions::default() }) {
        return Err(MalformedCommand("the options of an ack-and-send belong to its results"));
    }
    if operation.results.len() > limits::RESULTS_MAX {
        return Err(MalformedCommand("the ack-and-send has too many results"));
    }
    if operation.results.iter().map(|result| u64::from(result.content_bytes)).sum::<u64>() != contents.len() as u64 {
        return Err(MalformedCommand("the sizes of the results do not add up to their contents"));
    }
    for result in &operation.results {
        if result.options.receipt || result.options.idempotency_key.is_some() {
            return Err(MalformedCommand("a result can have neither a delivery receipt nor an idempotency key"));
        }
        if result.options.uses_sessions() {
            return Err(MalformedCommand("a result can have neither a last value nor a packet id"));
        }
        check_send(&result.to.target(), result.options)?;
    }
    Ok(())
}

pub(crate) fn checked_name(text: &str) -> Result<Name, ErrorCode> {
    Name::new(text).map_err(|bad| ErrorCode::Malformed(bad.to_string()))
}

pub(crate) fn checked_server(text: &str) -> Result<Name, ErrorCode> {
    Name::server(text).map_err(|bad| ErrorCode::Malformed(bad.to_string()))
}

#[cfg(test)]
mod tests {
    use bytes::BytesMut;

    use super::*;
    use restante_proto::request::operation::Operation;
    use restante_proto::wire::frame;
    use restante_proto::{Epoch, Id, Offset, RequestId, Sequence};

    fn payload(command: &Command<'_>, content: &[u8]) -> Vec<u8> {
        let mut buffer = BytesMut::new();
        command.put(&mut buffer, content);
        buffer[frame::HEADER_BYTES..].to_vec()
    }

    fn ack(up_to: u64, ranges: &[(u64, u64)]) -> Vec<u8> {
        let ranges = ranges.iter().map(|(a, b)| (Offset(*a), Offset(*b))).collect();
        let command = Command::Ack {
            registration: Id(1),
            epoch: Epoch(1),
            up_to: Offset(up_to),
            ranges,
            request_id: None,
            name: None,
        };
        payload(&command, b"")
    }

    fn reason(payload: &[u8]) -> Option<&'static str> {
        check_command(command::KIND, payload).err().map(|e| e.0)
    }

    #[test]
    fn ack_ranges_must_be_ascending_and_disjoint() {
        assert_eq!(reason(&ack(3, &[(4, 4), (6, 9)])), None);
        for bad in [&[(3, 4)][..], &[(5, 4)], &[(5, 6), (6, 7)], &[(8, 9), (4, 5)]] {
            assert!(reason(&ack(3, bad)).is_some(), "{bad:?}");
        }
        let most: Vec<_> = (0..limits::ACK_RANGES_MAX as u64).map(|i| (i * 2 + 1, i * 2 + 1)).collect();
        assert_eq!(reason(&ack(0, &most)), None);
        let more: Vec<_> = (0..=limits::ACK_RANGES_MAX as u64).map(|i| (i * 2 + 1, i * 2 + 1)).collect();
        assert!(reason(&ack(0, &more)).is_some());
    }

    #[test]
    fn only_sends_have_content_and_it_is_bounded() {
        let send = Command::Send { producer: Id(1), sequence: Sequence(1), confirmed: Sequence(0), to: "b" };
        assert_eq!(reason(&payload(&send, &vec![0; limits::CONTENT_BYTES_MAX])), None);
        assert!(reason(&payload(&send, &vec![0; limits::CONTENT_BYTES_MAX + 1])).is_some());
        let close = Operation::CloseProducer { producer: Id(1) }.command(1 as RequestId);
        assert_eq!(reason(&payload(&close, b"")), None);
        assert!(reason(&payload(&close, b"x")).is_some());
        assert!(check_command(command::KIND + 1, &payload(&close, b"")).is_err());
        assert!(reason(b"\xff\xff").is_some());
    }

    #[test]
    fn named_recipients_are_limited() {
        let is_valid = |recipients: usize| {
            let producer = Id(1);
            let sequence = Sequence(1);
            let confirmed = Sequence(0);
            let to = Target::Clients(vec!["b"; recipients]);
            let options = SendOptions::default();
            reason(&payload(&Command::SendWithOptions { producer, sequence, confirmed, to, options }, b"x")).is_none()
        };
        assert_eq!(
            [0, 1, limits::RECIPIENTS_MAX, limits::RECIPIENTS_MAX + 1].map(is_valid),
            [false, true, true, false]
        );
    }
}
