//! Applies log entries: fires timers, deduplicates batches and dispatches commands.

use std::io;

use bytes::Bytes;
use restante_proto::auth::Actor;
use restante_proto::batch::{self, BadEntry, Batch};
use restante_proto::command::Command;
use restante_proto::sharing::{DeliveryReceipt, SendOptions, Target};
use restante_proto::{ErrorCode, FeatureLevel, Id, NamespaceId, Origin, Stamp};

use super::actor::{Acting, Principal};
use super::effect::{BatchOutcome, Effect};
use super::fanout::SendWithOptions;
use super::features::Unsupported;
use super::log::LogId;
use super::producers::{PendingReceipt, Producer};
use super::registry::Destination;
use super::send::Sends;
use super::validate::{MalformedCommand, TICK_PRODUCERS_MAX, check_command};
use super::{StateMachine, checkpoint};

/// Number of ids that the commands of one entry may take. The other half of the ordinals is for delivery receipts.
const ENTRY_IDS_MAX: u32 = 1 << 15;

/// Why an entry was not applied.
#[derive(Debug, thiserror::Error)]
pub enum ApplyError {
    /// The entry's structure is corrupt. The state is unchanged.
    #[error(transparent)]
    BadEntry(#[from] BadEntry),
    /// The checkpoint could not be read. The effects reported so far are valid, but the entry is only partly applied,
    /// so the state machine has failed: see [`StateMachine::has_failed`].
    #[error("cannot read the checkpoint: {0}")]
    Read(#[from] io::Error),
    /// The entry needs a newer build. It is only partly applied, as for [`Self::Read`], and the server must stop.
    #[error(transparent)]
    Unsupported(Unsupported),
}

/// The work that the current entry has done, by kind. Each kind has a limit.
#[derive(Debug, Default)]
pub(super) struct EntryWork {
    /// Copies made by sends, excluding plain sends.
    pub fanout: usize,
    /// Subscribers and filter prefixes examined to resolve recipients.
    pub lookups: usize,
    pub receipts_resent: usize,
    /// Messages dropped to make room for new ones.
    pub dropped: usize,
    /// Messages appended to queues and retained topics.
    pub appended: u64,
    /// Removals by purges and by limits on age and size.
    pub removed: u64,
    /// Ranges of leases that settlements have covered.
    pub settled: u64,
    /// Messages that redrives have moved or skipped.
    pub redriven: usize,
    /// Calls of [`StateMachine::spare_id`].
    spare_ids: u16,
}

/// Why a request or a query has no successful response.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// It was rejected.
    #[error(transparent)]
    Rejected(#[from] ErrorCode),
    /// The checkpoint could not be read.
    #[error(transparent)]
    Read(#[from] io::Error),
}

/// The callback that receives effects.
pub(super) type EffectSink<'a> = &'a mut dyn FnMut(Effect<'_>);

/// The log entry, origin and actor of the command being applied.
#[derive(Clone, Copy)]
pub(super) struct CommandContext<'a> {
    pub entry: &'a Bytes,
    pub origin: Origin,
    /// The id for whatever the command creates.
    pub id: Id,
    pub acting: &'a Acting,
    /// Whether the command's batch is [stale](batch::BatchHeader::formed_at).
    pub is_stale: bool,
}

impl CommandContext<'_> {
    /// The namespace of the command's names.
    pub fn namespace(self) -> NamespaceId {
        self.acting.actor.namespace
    }

    pub fn principal(self) -> Principal {
        self.acting.principal
    }
}

impl StateMachine {
    /// Applies one log entry and passes each resulting effect to `effect`, in order.
    ///
    /// Due timers fire before the entry's commands. A known command with invalid arguments is counted and skipped,
    /// identically on every server. An unknown command is never skipped, because a newer server would apply it.
    ///
    /// # Errors
    /// [`ApplyError`] if the entry is corrupt or unsupported, or the checkpoint cannot be read.
    ///
    /// # Panics
    /// If `index` is not greater than the last applied index.
    pub fn apply_entry(
        &mut self,
        index: u64,
        entry: &Bytes,
        effect: &mut dyn FnMut(Effect<'_>),
    ) -> Result<(), ApplyError> {
        assert!(index > self.applied, "entry {index} is not after the last applied entry {}", self.applied);
        self.check_usable()?;
        let (header, batches) = batch::decode_entry(entry)?;
        let previous = std::mem::replace(&mut self.applied, index);
        if header.time.elapsed >= self.time {
            self.set_stamp(header.time);
        }
        self.activity.advance(self.time);
        let applied = self.apply_batches(entry, &batches, effect);
        if applied.is_err() {
            (self.applied, self.failed) = (previous, true);
        }
        applied.map_err(|error| Unsupported::of(&error).map_or(ApplyError::Read(error), ApplyError::Unsupported))
    }

    /// Whether an entry was only partly applied, because it is unsupported or the checkpoint could not be read. The
    /// state machine then applies no more entries, yields no changes and returns no messages. Load it again or replace it.
    pub fn has_failed(&self) -> bool {
        self.failed
    }

    pub(super) fn check_usable(&self) -> io::Result<()> {
        if self.failed { Err(io::Error::other("an earlier entry was only partly applied")) } else { Ok(()) }
    }

    fn apply_batches(&mut self, entry: &Bytes, batches: &[Batch], effect: EffectSink<'_>) -> io::Result<()> {
        let mut acked = self.messages.counts.counters.acked;
        self.continue_trims(effect)?;
        self.deliver_due(effect)?;
        self.expire(effect)?;
        self.evict_expired_retained()?;
        self.expire_leases(effect)?;
        self.retry_due()?;
        self.check_ages(effect)?;
        self.forget_results()?;
        let mut first = 0u32;
        for batch in batches {
            let header = batch.header;
            Unsupported::check_scope(header.scope)?;
            let verdict = self.servers.admit_batch(header.origin, header.sequence);
            effect(Effect::Batch { origin: header.origin, sequence: header.sequence, outcome: verdict });
            if verdict == BatchOutcome::Applied {
                self.apply_batch(entry, batch, first, effect)?;
            }
            let before = std::mem::replace(&mut acked, self.messages.counts.counters.acked);
            if acked > before {
                *self.acked_through.entry(header.origin).or_default() += acked - before;
            }
            first = first.saturating_add(header.commands);
        }
        self.expire_sessions(effect)?;
        self.review_logs(effect)?;
        self.measure_touched();
        self.entry = EntryWork::default();
        Ok(())
    }

    /// An id for a destination that is created on demand, by a timer or in the course of another command. No command has
    /// such an ordinal. An entry's limits keep it from creating enough destinations to run out.
    pub(super) fn spare_id(&mut self) -> Id {
        self.entry.spare_ids += 1;
        Id::at(self.applied, (ENTRY_IDS_MAX as u16 - 1) + self.entry.spare_ids)
    }

    pub(super) fn set_stamp(&mut self, stamp: Stamp) {
        (self.time, self.utc, self.utc_error_ms) = (stamp.elapsed, stamp.utc, stamp.utc_error_ms);
    }

    /// Applies a batch whose first command has ordinal `first` in the entry. Commands that take more than
    /// the declared number of ids are skipped, because their ids would collide with those of the next batch.
    fn apply_batch(&mut self, entry: &Bytes, batch: &Batch, first: u32, emit: EffectSink<'_>) -> io::Result<()> {
        let (origin, mut frames) = (batch.header.origin, &batch.frames[..]);
        let (mut ordinal, end) = (first, first.saturating_add(batch.header.commands).min(ENTRY_IDS_MAX));
        let is_stale = batch.header.formed_at.is_none_or(|time| time < self.stale_before);
        let mut acting = Acting::new(Actor { namespace: batch.header.scope.namespace, subject: None });
        while let Some(next) = next_frame(&mut frames) {
            let checked = next.and_then(|(kind, payload)| Ok((payload, check_command(kind, payload)?)));
            let is_unknown = match &checked {
                Ok((_, (command, _))) => command.feature_level() > self.feature_level,
                Err(error) => *error == MalformedCommand::UNKNOWN,
            };
            if is_unknown {
                return Err(Unsupported::Command { index: self.applied }.into());
            }
            let next_ordinal =
                ordinal.saturating_add(checked.as_ref().map_or(1, |(_, (command, _))| command.id_count()));
            let too_many = MalformedCommand("the batch holds more commands than its header declares");
            match checked.and_then(|checked| if next_ordinal <= end { Ok(checked) } else { Err(too_many) }) {
                Ok((_, (Command::ActAs(actor), _))) => acting = Acting::new(actor),
                Ok((payload, (command, content))) => {
                    let id = Id::at(self.applied, ordinal as u16);
                    let context = CommandContext { entry, origin, id, acting: &acting, is_stale };
                    self.apply_command(context, command, payload, content, emit)?;
                }
                Err(MalformedCommand(reason)) => {
                    self.malformed += 1;
                    emit(Effect::Skipped { origin, reason });
                }
            }
            ordinal = next_ordinal;
        }
        Ok(())
    }

    fn apply_command(
        &mut self,
        context: CommandContext<'_>,
        command: Command<'_>,
        payload: &[u8],
        content: &[u8],
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        match command {
            Command::Send { producer, sequence, confirmed, to } => {
                let (to, sizes) = (&Target::Client(to), &[content.len() as u32]);
                self.send(context, Sends { producer, sequence, confirmed, to, sizes, contents: content }, emit)?;
            }
            Command::SendBatch { producer, sequence, confirmed, ref to, ref sizes } => {
                self.send(context, Sends { producer, sequence, confirmed, to, sizes, contents: content }, emit)?;
            }
            // This must have the same digest as a run of one.
            Command::SendWithOptions {
                producer,
                sequence,
                confirmed,
                to: ref to @ (Target::Queue(_) | Target::Topic(_)),
                options,
            } if options == SendOptions::default() => {
                let sizes = &[content.len() as u32];
                self.send(context, Sends { producer, sequence, confirmed, to, sizes, contents: content }, emit)?;
            }
            Command::SendWithOptions { producer, sequence, confirmed, to, options } => {
                let send = SendWithOptions { producer, sequence, confirmed, to, options, content, payload };
                self.send_with_options(context, send, emit)?;
            }
            Command::CollectReceipts { producer, up_to } => self.collect_receipts(context, producer, up_to, emit),
            Command::Ack { registration, epoch, up_to, ranges, request_id: None, name } => {
                if let Ok(key) = self.inbox_to_ack(context, registration, epoch, name) {
                    self.apply_ack(key, up_to, &ranges, emit)?;
                }
            }
            Command::DenySends { producer, sequence, confirmed, count } => {
                self.deny_sends(context, producer, sequence, confirmed, count, emit)
            }
            Command::ConsumerLost { link, server, closed_by_client } => {
                self.consumer_lost(link, server, closed_by_client, emit)?
            }
            Command::Confirm { producer, confirmed } => {
                if let Some(key) = self.producers.own_key(producer, context.principal()) {
                    self.touch_producer(key);
                    self.producers.get_mut(key).confirm(confirmed);
                }
            }
            Command::DeclareFeatureLevel { supported } => self.declare_level(context.origin.replica_id, supported),
            Command::RaiseFeatureLevel { level } => self.raise_level(level)?,
            Command::Tick => self.tick(emit),
            Command::ReassignClients { from, to, until } => self.reassign_clients(from, &to, until, emit)?,
            command => self.apply_request(context, command, content, emit)?,
        }
        Ok(())
    }

    fn tick(&mut self, emit: EffectSink<'_>) {
        let mut with_receipts = Vec::new();
        for _ in 0..TICK_PRODUCERS_MAX {
            let Some((key, expired)) = self.producers.check_next(self.time, self.quotas.producer_idle_ms) else {
                break;
            };
            if expired && self.is_session_producer(key) {
                self.touch_producer(key);
            } else if expired {
                with_receipts
                    .extend(Some(self.remove_producer(key, emit)).filter(|producer| !producer.receipts.is_empty()));
            } else {
                checkpoint::touch_producer(&mut self.changes, key, self.producers.get_mut(key));
            }
        }
        // Sort by id so that receipt order does not depend on the order of the idle checks.
        with_receipts.sort_unstable_by_key(|producer| producer.id);
        with_receipts.into_iter().for_each(|producer| self.enqueue_receipts(producer, emit));
    }

    /// Closes a producer and moves its uncollected delivery receipts to the client's inbox.
    pub(super) fn close_producer(&mut self, key: u32, emit: EffectSink<'_>) {
        let producer = self.remove_producer(key, emit);
        self.enqueue_receipts(producer, emit);
    }

    /// Closes all producers of the sender at `key`.
    pub(super) fn close_producers_of(&mut self, key: u32, emit: EffectSink<'_>) {
        let mut producers: Vec<u32> = self.registry.get(key).producers.values().copied().collect();
        producers.sort_unstable_by_key(|producer| self.producers.get(*producer).id);
        producers.into_iter().for_each(|producer| self.close_producer(producer, emit));
    }

    fn remove_producer(&mut self, key: u32, emit: EffectSink<'_>) -> Producer {
        let producer = self.producers.remove(key);
        self.registry.get_mut(producer.owner).producers.remove(&producer.request_id);
        self.changes.producer_removed(producer.id, self.id_base);
        emit(Effect::ProducerClosed { principal: producer.principal, producer: producer.id });
        producer
    }

    fn enqueue_receipts(&mut self, producer: Producer, emit: EffectSink<'_>) {
        for PendingReceipt { message, sequence, outcome } in producer.receipts {
            self.enqueue_receipt(
                producer.owner,
                message,
                DeliveryReceipt { producer: producer.id, sequence, outcome },
                emit,
            );
        }
    }

    /// Marks a destination dirty for the next checkpoint.
    pub(super) fn touch_destination(&mut self, key: u32) {
        checkpoint::touch_destination(&mut self.changes, key, self.registry.get_mut(key));
    }

    /// Marks a destination dirty and returns it.
    pub(super) fn destination_mut(&mut self, key: u32) -> &mut Destination {
        self.touch_destination(key);
        self.registry.get_mut(key)
    }

    /// The key of the destination whose log is `log`, unless it was deleted.
    pub(super) fn owner_of(&self, log: LogId) -> Option<u32> {
        self.registry.any_key(self.id_base.apply(Id(log.0)))
    }

    /// Resets a producer's idle timer and marks it dirty.
    pub(super) fn touch_producer(&mut self, key: u32) {
        let producer = self.producers.get_mut(key);
        producer.last_used = self.time;
        checkpoint::touch_producer(&mut self.changes, key, producer);
    }
}

/// The feature level that a cluster needs for `batch`, or `None` if this build does not know all of its commands.
pub fn required_level(batch: &Batch) -> Option<FeatureLevel> {
    Unsupported::check_scope(batch.header.scope).ok()?;
    let (mut frames, mut level) = (&batch.frames[..], FeatureLevel::INITIAL);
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
