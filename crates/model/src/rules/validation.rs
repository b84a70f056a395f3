//! Which commands are well formed. The others are skipped without a reply.

use restante_proto::job::dependencies::{JobTarget, UniqueMode};
use restante_proto::messaging::consumer::{ConsumerSource, Transport};
use restante_proto::messaging::session::{SessionChange, Source};
use restante_proto::messaging::sharing::{ResultHeader, SendOptions, Target};
use restante_proto::messaging::topic::{is_filter, is_topic};
use restante_proto::queue::{Settlement, Tags};
use restante_proto::request::command::Command;
use restante_proto::request::run::SendGroup;
use restante_proto::{Tag, limits};

/// `bytes` is the size of the content that follows the command.
pub(crate) fn is_well_formed(command: &Command<'_>, bytes: usize) -> bool {
    let is_run = |count: usize| (1..=limits::RUN_MESSAGES_MAX).contains(&count);
    match command {
        _ if bytes > limits::CONTENT_BYTES_MAX => false,
        Command::Send { .. } => true,
        Command::SendWithOptions { to, options, .. } => is_valid_send(to, *options, bytes),
        Command::SendBatch { groups, sizes, .. } => {
            groups.iter().all(is_valid_group)
                && sizes.len() as u64 == groups.iter().map(|group| u64::from(group.count)).sum::<u64>()
                && is_run(sizes.len())
                && bytes <= limits::RUN_BYTES_MAX
                && bytes == sizes.iter().map(|size| *size as usize).sum::<usize>()
        }
        Command::Attach(attach) => match (&attach.source, attach.transport) {
            (ConsumerSource::Session { will: Some(will), .. }, Transport::Push(_)) => {
                is_topic(&will.topic) && bytes > 0
            }
            (
                ConsumerSource::Session { .. } | ConsumerSource::Queue { .. } | ConsumerSource::Bound { .. },
                Transport::Push(_),
            )
            | (ConsumerSource::Cursor { .. }, Transport::Poll)
            | (ConsumerSource::Inbox { .. }, _) => bytes == 0,
            _ => false,
        },
        _ if bytes > 0 => false,
        Command::DenySends { count, .. } => is_run(*count as usize),
        Command::Ack { up_to, ranges, .. } => {
            ranges.len() <= limits::ACK_RANGES_MAX && last_if_ascending(*up_to, ranges.iter().copied()).is_some()
        }
        Command::Settle { settlements, .. } => {
            let last = last_if_ascending(Tag(0), settlements.iter().map(|(tags, _)| (tags.first, tags.last)));
            settlements.len() <= limits::SETTLEMENTS_MAX
                && settlements.iter().all(is_valid_settlement)
                && settlements.iter().map(|(_, it)| it.bytes()).sum::<usize>() <= limits::SETTLE_BYTES_MAX
                && last.is_some_and(|last| last.0 < u64::MAX)
        }
        Command::AdvanceSchedule(step) => step.occurrences.len() <= limits::STEP_OCCURRENCES_MAX,
        Command::UpdateSession { change, .. } => is_valid_change(change),
        _ => true,
    }
}

fn is_valid_settlement((tags, settlement): &(Tags, Settlement)) -> bool {
    match settlement {
        Settlement::Complete(result) => tags.first == tags.last && result.len() <= limits::JOB_RESULT_BYTES_MAX,
        Settlement::Progress(text) => tags.first == tags.last && text.len() <= limits::PROGRESS_BYTES_MAX,
        _ => true,
    }
}

fn is_valid_group(group: &SendGroup<'_>) -> bool {
    let shared = group.options.as_deref().copied().unwrap_or_default();
    matches!(group.to, Target::Client(_) | Target::Queue(_) | Target::Topic(_) | Target::Exchange(_))
        && group.count > 0
        && [0, group.count as usize].contains(&group.keys.len())
        && (shared.idempotency_key, shared.last_value, shared.packet_id) == (None, None, None)
        && is_valid_send(&group.to, group.options_of(0), 0)
}

fn last_if_ascending<T: Ord>(start: T, mut ranges: impl Iterator<Item = (T, T)>) -> Option<T> {
    ranges.try_fold(start, |previous, (first, last)| (previous < first && first <= last).then_some(last))
}

fn is_valid_send(to: &Target<'_>, options: SendOptions, bytes: usize) -> bool {
    let has_conflict = (options.delay_ms > 0 && options.deliver_at.is_some())
        || (options.receipt && (options.idempotency_key.is_some() || options.last_value.is_some()));
    match to {
        _ if has_conflict || options.priority > limits::PRIORITY_MAX => false,
        Target::Topic(topic) => is_topic(topic),
        _ if options.last_value.is_some() => false,
        Target::Client(_) | Target::Queue(_) | Target::Broadcast => true,
        Target::Position(_) => options == SendOptions::default(),
        Target::Exchange(_) => options.suits_exchange(),
        Target::Job(job) => !options.receipt && is_valid_job(job, options),
        Target::Clients(names) => (1..=limits::RECIPIENTS_MAX).contains(&names.len()),
        Target::AckAndSend(request) => {
            SendOptions::default() == SendOptions { idempotency_key: None, ..options }
                && request.results.len() <= limits::RESULTS_MAX
                && request.results.iter().all(is_valid_result)
                && bytes == request.results.iter().map(|result| result.content_bytes as usize).sum::<usize>()
        }
    }
}

fn is_valid_job(job: &JobTarget, SendOptions { delay_ms, deliver_at, .. }: SendOptions) -> bool {
    match (job.unique.map(|unique| unique.mode), &job.wait) {
        (Some(_), wait) if wait.is_some() || job.awaited_by.is_some() => false,
        (Some(UniqueMode::Debounce { max_wait_ms }), _) => deliver_at.is_none() && max_wait_ms >= delay_ms.max(1),
        (_, None) => true,
        (_, Some(wait)) => {
            wait.depends_on.len() <= limits::DEPENDS_ON_MAX
                && wait.depends_on.iter().enumerate().all(|(at, job)| !wait.depends_on[..at].contains(job))
                && wait.expects <= limits::EXPECTED_JOBS_MAX
                && wait.timeout_ms > 0
                && (!wait.is_barrier || (delay_ms, deliver_at) == (0, None))
        }
    }
}

fn is_valid_result(result: &ResultHeader) -> bool {
    matches!(
        result.options,
        SendOptions { receipt: false, idempotency_key: None, last_value: None, packet_id: None, .. }
    ) && is_valid_send(&result.to.target(), result.options, result.content_bytes as usize)
}

fn is_valid_change(change: &SessionChange) -> bool {
    match change {
        SessionChange::Subscribe { source: Source::Group { name, filter }, .. } => {
            !name.contains('/') && is_filter(filter)
        }
        SessionChange::Subscribe { source: Source::Topics(filter), .. }
        | SessionChange::ContinueReplay { filter, .. } => is_filter(filter),
        SessionChange::Progress { released, delivered, completed } => {
            [released.len(), delivered.len(), completed.len()].iter().all(|count| *count <= limits::PACKET_IDS_MAX)
        }
        _ => true,
    }
}
