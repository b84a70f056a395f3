//! Applies log entries: fires timers, deduplicates batches and dispatches commands.

use std::{io, iter};

use bytes::Bytes;
use restante_proto::limits::REQUEST_RESULTS_MAX;
use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::request::command::Command;
use restante_proto::request::run::KeyHash;
use restante_proto::security::auth::Actor;
use restante_proto::storage::batch::Batch;
use restante_proto::{FeatureLevel, Id, Time};

use super::send::{self, Messages};
use super::{accounts, attach, clients, declarations, producers, remembered, requests, routing, schedules, sessions};
use crate::entry::actor::Acting;
use crate::entry::context::{CommandContext, EffectSink};
use crate::entry::effect::{BatchOutcome, Effect};
use crate::entry::unsupported::Unsupported;
use crate::entry::validate::{MalformedCommand, check_command};
use crate::index::log::LogId;
use crate::logs::Logs;
use crate::logs::work::ENTRY_IDS_MAX;

pub(crate) fn apply_batches(
    logs: &mut Logs<'_>,
    entry: &Bytes,
    batches: &[Batch],
    outage_since: Option<Time>,
    effect: EffectSink<'_>,
) -> io::Result<()> {
    let mut acked = logs.index.counts.counters.acked;
    outage_since.map_or(Ok(()), |since| logs.extend_after_outage(since))?;
    logs.catalog.restart_expiry(outage_since.is_some());
    logs.continue_trims(effect)?;
    logs.deliver_due(effect)?;
    logs.expire(effect)?;
    logs.evict_expired_retained()?;
    logs.expire_leases(effect)?;
    logs.retry_due(effect)?;
    logs.wake_queues(effect)?;
    logs.check_ages(effect)?;
    remembered::forget_requests(logs, REQUEST_RESULTS_MAX)?;
    logs.expire_keys()?;
    let mut first = 0u32;
    for batch in batches {
        let header = batch.header;
        Unsupported::check_scope(header.scope)?;
        let verdict = logs.catalog.servers.admit_batch(header.origin, header.sequence);
        effect(Effect::Batch { origin: header.origin, sequence: header.sequence, outcome: verdict });
        if verdict == BatchOutcome::Applied {
            apply_batch(logs, entry, batch, first, effect)?;
        }
        let before = std::mem::replace(&mut acked, logs.index.counts.counters.acked);
        if acked > before {
            *logs.catalog.servers.acked_through.entry(header.origin).or_default() += acked - before;
        }
        first = first.saturating_add(header.commands);
    }
    logs.step = u32::MAX;
    sessions::expire_sessions(logs, effect)?;
    accounts::end_deleted(logs, effect)?;
    declarations::end_unused(logs, effect)?;
    super::policies::apply_pending(logs, effect)?;
    logs.review_holders(effect)?;
    logs.update_dependents(effect)?;
    logs.review_logs(effect)?;
    routing::remove_orphans(logs);
    accounts::close_empty(logs, effect)?;
    logs.wake_for_letters()?;
    super::policies::defer_created(logs);
    logs.compact_runs()?;
    logs.report_changes(effect);
    Ok(())
}

/// Applies a batch whose first command has ordinal `first` in the entry. Commands that take more than
/// the declared number of ids are skipped, because their ids would collide with those of the next batch.
fn apply_batch(logs: &mut Logs<'_>, entry: &Bytes, batch: &Batch, first: u32, emit: EffectSink<'_>) -> io::Result<()> {
    let origin = batch.header.origin;
    let mut frames = &batch.frames[..];
    let mut ordinal = first;
    let end = first.saturating_add(batch.header.commands).min(ENTRY_IDS_MAX);
    let is_stale = batch.header.formed_at.is_none_or(|time| time < logs.catalog.stale_before);
    let mut acting = Acting::new(Actor { namespace: batch.header.scope.namespace, subject: None });
    let mut has_account = false;
    while let Some(next) = next_frame(&mut frames) {
        let checked = next.and_then(|(kind, payload)| check_command(kind, payload));
        let is_unknown = match &checked {
            Ok((command, _)) => command.feature_level() > logs.catalog.feature_level,
            Err(error) => *error == MalformedCommand::UNKNOWN,
        };
        if is_unknown {
            return Err(Unsupported::Command { index: logs.catalog.applied }.into());
        }
        let next_ordinal = ordinal.saturating_add(checked.as_ref().map_or(1, |(command, _)| command.id_count()));
        let too_many = MalformedCommand("the batch holds more commands than its header declares");
        match checked.and_then(|checked| if next_ordinal <= end { Ok(checked) } else { Err(too_many) }) {
            Ok((Command::ActAs(actor), _)) => {
                acting = Acting::new(actor);
                has_account = false;
            }
            Ok((command, content)) => {
                if !std::mem::replace(&mut has_account, true) {
                    logs.catalog.open_account(&acting);
                    logs.work.headroom = None;
                }
                if matches!(command, Command::Tick) {
                    logs.catalog.mark_alive(origin, batch.header.formed_at.unwrap_or_default());
                }
                let id = Id::at(logs.catalog.applied, ordinal as u16);
                let context = CommandContext { entry, origin, id, acting: &acting, is_stale };
                logs.step += 1;
                logs.review_holders(emit)?;
                apply_command(logs, context, command, content, emit)?;
            }
            Err(MalformedCommand(reason)) => {
                logs.catalog.malformed += 1;
                emit(Effect::Skipped { origin, reason });
            }
        }
        ordinal = next_ordinal;
    }
    Ok(())
}

fn apply_command(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    command: Command<'_>,
    content: &[u8],
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let keeps_headroom = matches!(
        command,
        Command::Send { .. }
            | Command::SendBatch { .. }
            | Command::SendWithOptions { .. }
            | Command::Ack { request_id: None, .. }
            | Command::Confirm { .. }
    );
    match command {
        Command::Send { producer, sequence, confirmed, to } => {
            let to = &Target::Client(to);
            let sizes = &[content.len() as u32];
            let message = Messages { to, options: None, keys: &[], sizes, contents: content };
            send::send(logs, context, (producer, sequence, confirmed), iter::once(message), emit)?;
        }
        Command::SendBatch { producer, sequence, confirmed, ref groups, ref sizes } => {
            send::send(logs, context, (producer, sequence, confirmed), Messages::of_run(groups, sizes, content), emit)?;
        }
        Command::SendWithOptions { producer, sequence, confirmed, ref to, mut options } => {
            let key = options.idempotency_key.take().map(KeyHash);
            let sizes = &[content.len() as u32];
            let options = Some(&options).filter(|options| **options != SendOptions::default());
            let message = Messages { to, options, keys: key.as_slice(), sizes, contents: content };
            send::send(logs, context, (producer, sequence, confirmed), iter::once(message), emit)?;
        }
        Command::CollectReceipts { producer, up_to } => {
            producers::collect_receipts(logs, context, producer, up_to, emit)
        }
        Command::Ack { registration, epoch, up_to, ranges, request_id: None, name } => {
            if let Ok(key) = logs.catalog.inbox_to_ack(context, registration, epoch, name) {
                logs.apply_ack(key, up_to, &ranges, emit)?;
            }
        }
        Command::DenySends { producer, sequence, confirmed, count, rejection } => {
            send::deny_sends(logs, context, (producer, sequence, confirmed), count, rejection, emit)
        }
        Command::ConsumerLost { link, server, closed_by_client } => {
            attach::consumer_lost(logs, link, server, closed_by_client, emit)?
        }
        Command::Confirm { producer, confirmed } => {
            if let Some(key) = logs.catalog.producers.own_key(producer, context.principal()) {
                logs.catalog.touch_producer(key);
                logs.catalog.producers.get_mut(key).confirm(confirmed);
            }
        }
        Command::DeclareFeatureLevel { supported } => {
            logs.catalog.servers.declare_level(context.origin.replica_id, supported)
        }
        Command::DeclareZone { zone } => logs.catalog.servers.declare_zone(context.origin.replica_id, zone),
        Command::DeclareKey(key) => logs.catalog.servers.declare_key(context.origin.replica_id, key),
        Command::RaiseFeatureLevel { level } => {
            let rules = logs.catalog.rules();
            logs.catalog.raise_level(level)?;
            if logs.catalog.rules().keeps_messages_of_deleted_users() != rules.keeps_messages_of_deleted_users() {
                logs.catalog.recheck_deleted_senders();
            }
            if logs.catalog.rules().shares_offline_quota() != rules.shares_offline_quota() {
                logs.catalog.start_sharing_offline_quota();
            }
        }
        Command::AdvanceSchedule(step) => schedules::advance(logs, context, step, emit)?,
        Command::TierMessages { log, object } => logs.tier_messages(LogId(log.0), object)?,
        Command::Tick => producers::tick(logs, emit),
        Command::ReassignClients { from, to, until } => clients::reassign_clients(logs, from, &to, until, emit)?,
        command => requests::apply_request(logs, context, command, content, emit)?,
    }
    logs.work.headroom.take_if(|_| !keeps_headroom);
    Ok(())
}

/// The feature level that a cluster needs for `batch`, or `None` if this build does not know all of its commands.
pub fn required_level(batch: &Batch) -> Option<FeatureLevel> {
    Unsupported::check_scope(batch.header.scope).ok()?;
    let mut frames = &batch.frames[..];
    let mut level = FeatureLevel::INITIAL;
    while let Some(next) = next_frame(&mut frames) {
        match next.and_then(|(kind, payload)| check_command(kind, payload)) {
            Ok((command, _)) => level = level.max(command.feature_level()),
            Err(error) if error == MalformedCommand::UNKNOWN => return None,
            Err(_) => {}
        }
    }
    Some(level)
}

/// Removes the next frame from `rest` and returns its kind and payload. Unlike `frame::split_bytes`, it avoids a
/// reference count per frame. A truncated frame consumes the rest of the input.
fn next_frame<'a>(rest: &mut &'a [u8]) -> Option<Result<(u8, &'a [u8]), MalformedCommand>> {
    if rest.is_empty() {
        return None;
    }
    let bytes = std::mem::take(rest);
    let truncated = Some(Err(MalformedCommand("truncated frame")));
    let Some((length, bytes)) = bytes.split_first_chunk::<4>() else { return truncated };
    let length = u32::from_le_bytes(*length) as usize;
    let Some((frame, after)) = bytes.split_at_checked(length) else { return truncated };
    let Some((kind, payload)) = frame.split_first() else { return truncated };
    *rest = after;
    Some(Ok((*kind, payload)))
}
