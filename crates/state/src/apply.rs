//! Applies log entries: deduplicates batches, dispatches commands, and handles plain sends, acks and ticks.

use bytes::Bytes;
use xxhash_rust::xxh3::xxh3_64;

use super::effect::{BatchOutcome, Effect};
use super::fanout::SendWithOptions;
use super::messages::{Message, NOT_HELD};
use super::producers::{PendingReceipt, Producer, SequenceCheck};
use super::receipts::ReleaseReason;
use super::validate::{MalformedCommand, TICK_PRODUCERS_MAX, check_command};
use super::{StateMachine, checkpoint};
use restante_proto::batch::{self, BadEntry, Batch};
use restante_proto::client::SendFailure;
use restante_proto::command::Command;
use restante_proto::sharing::DeliveryReceipt;
use restante_proto::{
    Epoch, Id, Offset, Origin, ProducerId, RegistrationId, SendOutcome, SendRejection, Sequence, Stamp,
};

/// The callback that receives effects.
pub(super) type EffectSink<'a> = &'a mut dyn FnMut(Effect<'_>);

/// The log entry and origin of the command being applied.
#[derive(Clone, Copy)]
pub(super) struct CommandContext<'a> {
    pub entry: &'a Bytes,
    pub origin: Origin,
    /// The id for whatever the command creates.
    pub id: Id,
}

/// A [`Command::Send`] with its content, borrowed from the frame.
struct PlainSend<'a> {
    producer: ProducerId,
    sequence: Sequence,
    confirmed: Sequence,
    to: &'a str,
    content: &'a [u8],
    /// The recipient's name followed by the content, which are adjacent in the frame.
    digested: &'a [u8],
}

impl StateMachine {
    /// Applies one log entry and passes each resulting effect to `effect`, in order.
    ///
    /// Due timers fire before the entry's commands. A malformed command is counted and skipped, identically on every
    /// server.
    ///
    /// # Errors
    /// [`BadEntry`] if the entry's structure is corrupt. The state is then unchanged.
    ///
    /// # Panics
    /// If `index` is not greater than the last applied index.
    pub fn apply_entry(
        &mut self,
        index: u64,
        entry: &Bytes,
        effect: &mut dyn FnMut(Effect<'_>),
    ) -> Result<(), BadEntry> {
        assert!(index > self.applied, "entry {index} is not after the last applied entry {}", self.applied);
        let (header, batches) = batch::decode_entry(entry)?;
        self.applied = index;
        if header.time.elapsed >= self.time {
            self.set_stamp(header.time);
        }
        self.deliver_due(effect);
        self.expire(effect);
        self.evict_expired_retained();
        let mut first = 0u32;
        for batch in &batches {
            let Batch { header, frames } = batch;
            let verdict = self.servers.admit_batch(header.origin, header.sequence);
            effect(Effect::Batch { origin: header.origin, sequence: header.sequence, outcome: verdict });
            if verdict == BatchOutcome::Applied {
                self.apply_batch(entry, header.origin, frames, first, header.commands, effect);
            }
            first = first.saturating_add(header.commands);
        }
        self.messages.close_entry();
        (self.entry_fanout, self.entry_lookups, self.entry_receipts_resent) = (0, 0, 0);
        Ok(())
    }

    pub(super) fn set_stamp(&mut self, stamp: Stamp) {
        (self.time, self.utc, self.utc_error_ms) = (stamp.elapsed, stamp.utc, stamp.utc_error_ms);
    }

    /// Applies a batch whose first command has ordinal `first` in the entry. Frames beyond the declared count of
    /// `commands` are skipped, because their ids would collide with those of the next batch.
    fn apply_batch(
        &mut self,
        entry: &Bytes,
        origin: Origin,
        mut frames: &[u8],
        first: u32,
        commands: u32,
        emit: EffectSink<'_>,
    ) {
        let mut next_ordinal = first;
        while let Some(next) = next_frame(&mut frames) {
            let ordinal = u16::try_from(next_ordinal).ok().filter(|_| next_ordinal - first < commands);
            let checked = match (next, ordinal) {
                (Ok((kind, payload)), Some(ordinal)) => {
                    check_command(kind, payload).map(|(command, content)| (ordinal, payload, command, content))
                }
                (Ok(_), None) => Err(MalformedCommand("the batch holds more commands than its header declares")),
                (Err(malformed), _) => Err(malformed),
            };
            match checked {
                Ok((ordinal, payload, command, content)) => {
                    let context = CommandContext { entry, origin, id: Id::at(self.applied, ordinal) };
                    self.apply_command(context, command, payload, content, emit);
                }
                Err(MalformedCommand(reason)) => {
                    self.malformed += 1;
                    emit(Effect::Skipped { origin, reason });
                }
            }
            next_ordinal = next_ordinal.saturating_add(1);
        }
    }

    fn apply_command(
        &mut self,
        context: CommandContext<'_>,
        command: Command<'_>,
        payload: &[u8],
        content: &[u8],
        emit: EffectSink<'_>,
    ) {
        match command {
            Command::Send { producer, sequence, confirmed, to } => {
                let digested = &payload[payload.len() - content.len() - to.len()..];
                self.send(context, PlainSend { producer, sequence, confirmed, to, content, digested }, emit);
            }
            Command::SendWithOptions { producer, sequence, confirmed, to, options } => {
                self.send_with_options(
                    context,
                    &SendWithOptions { producer, sequence, confirmed, to, options, content, payload },
                    emit,
                );
            }
            Command::CollectReceipts { producer, up_to } => self.collect_receipts(context, producer, up_to, emit),
            Command::Ack { registration, epoch, up_to, ranges } => {
                self.ack(registration, epoch, up_to, &ranges, emit);
            }
            Command::ConsumerLost { registration, epoch, server } => {
                self.consumer_lost(registration, epoch, server, emit)
            }
            Command::StreamOpened { registration, epoch, server } => {
                self.stream_opened(registration, epoch, server, emit)
            }
            Command::Confirm { producer, confirmed } => {
                if let Some(key) = self.producers.key(producer) {
                    self.touch_producer(key);
                    self.producers.get_mut(key).confirm(confirmed);
                }
            }
            Command::SetQuotas(quotas) => self.quotas = quotas,
            Command::Tick => self.tick(emit),
            Command::ReassignClients { from, to, until } => self.reassign_clients(from, &to, until, emit),
            command => self.apply_request(context, command, emit),
        }
    }

    fn send(&mut self, context: CommandContext<'_>, send: PlainSend<'_>, emit: EffectSink<'_>) {
        let PlainSend { producer, sequence, .. } = send;
        let digest = content_digest(send.to, send.digested);
        let Some((key, owner)) = self.admit(context, producer, sequence, send.confirmed, digest, emit) else { return };
        let appended = self.append_to_inbox(context, &send, owner, digest, emit);
        let outcome = match appended {
            Ok((_, offset)) => SendOutcome::Accepted(offset),
            Err(rejection) => SendOutcome::Rejected(rejection),
        };
        self.producers.get_mut(key).push(digest, outcome);
        emit(Effect::Sent { origin: context.origin, producer, sequence, result: Ok(outcome), duplicate: false });
        if let Ok((registration, offset)) = appended {
            emit(Effect::Appended { registration, offset });
        }
    }

    /// Deduplicates a send. Returns the producer's and the sender's keys if the send is new; otherwise emits its result
    /// and returns `None`.
    #[inline]
    pub(super) fn admit(
        &mut self,
        context: CommandContext<'_>,
        producer: ProducerId,
        sequence: Sequence,
        confirmed: Sequence,
        digest: u64,
        emit: EffectSink<'_>,
    ) -> Option<(u32, u32)> {
        let Some(key) = self.producers.key(producer) else {
            let result = Err(SendFailure::ProducerClosed);
            emit(Effect::Sent { origin: context.origin, producer, sequence, result, duplicate: false });
            return None;
        };
        self.touch_producer(key);
        let record = self.producers.get_mut(key);
        record.confirm(confirmed);
        let owner = record.owner;
        let check = record.check_sequence(sequence, digest, self.quotas.producer_max_in_flight);
        self.touch_client(owner);
        self.registry.get_mut(owner).last_seen = self.time;
        match check {
            SequenceCheck::Next => Some((key, owner)),
            SequenceCheck::Resolved(result) => {
                let repeated = result.is_ok();
                self.duplicates += u64::from(repeated);
                emit(Effect::Sent { origin: context.origin, producer, sequence, result, duplicate: repeated });
                None
            }
        }
    }

    fn append_to_inbox(
        &mut self,
        context: CommandContext<'_>,
        send: &PlainSend<'_>,
        sender: u32,
        digest: u64,
        emit: EffectSink<'_>,
    ) -> Result<(RegistrationId, Offset), SendRejection> {
        let recipient = self.registry.key_of(send.to).ok_or(SendRejection::NoSuchClient)?;
        let bytes = send.content.len() as u32;
        if self.lacks_capacity(recipient, bytes, 0) {
            if !self.can_free_capacity(recipient, bytes, 0) {
                return Err(SendRejection::InboxFull);
            }
            self.free_capacity(recipient, bytes, 0, emit);
        }
        let message = Message {
            id: context.id,
            producer: send.producer,
            sequence: send.sequence,
            timestamp: self.utc,
            from: self.registry.get(sender).name.clone(),
            digest,
            content_bytes: bytes,
            content_start: (send.content.as_ptr() as usize - context.entry.as_ptr() as usize) as u32,
            entry: NOT_HELD,
            inboxes: 1,
            extra: None,
        };
        let message = self.messages.insert(context.entry, message);
        self.touch_client(recipient);
        let client = self.registry.get_mut(recipient);
        let offset = client.inbox.push(message, bytes);
        self.backlog += 1;
        self.backlog_bytes += u64::from(bytes);
        Ok((client.id, offset))
    }

    fn ack(
        &mut self,
        registration: RegistrationId,
        epoch: Epoch,
        up_to: Offset,
        ranges: &[(Offset, Offset)],
        emit: EffectSink<'_>,
    ) {
        let Some(key) = self.registry.key(registration) else { return };
        // Epoch 0 means that the inbox never had a consumer, so no session can ack in it.
        if self.registry.get(key).inbox.epoch() == epoch && epoch != Epoch(0) {
            self.apply_ack(key, epoch, up_to, ranges, emit);
        }
    }

    /// Applies an ack. The caller must have checked the epoch.
    pub(super) fn apply_ack(
        &mut self,
        key: u32,
        epoch: Epoch,
        up_to: Offset,
        ranges: &[(Offset, Offset)],
        emit: EffectSink<'_>,
    ) {
        let retains = self.inbox_settings(key).retain_messages > 0;
        let client = self.registry.get_mut(key);
        let registration = client.id;
        client.last_seen = self.time;
        let (messages, changes, ack_gaps) = (&mut self.messages, &mut self.changes, &mut self.ack_gaps);
        let (backlog, backlog_bytes, ends) = (&mut self.backlog, &mut self.backlog_bytes, &mut self.released);
        let acked = &mut self.acked;
        let due = client.inbox.messages_from(0).take_while(|(offset, _)| *offset <= up_to);
        messages.prefetch(due.map(|(_, message)| message));
        client.inbox.ack(up_to, ranges, ack_gaps, |offset, message| {
            let released = if retains && messages.get(message).receipt().is_none() {
                acked.push((offset, message));
                messages.retain(message)
            } else {
                messages.release(message)
            };
            changes.message_removed(released);
            Self::record_release(ends, released);
            *backlog -= 1;
            *backlog_bytes -= u64::from(released.bytes);
            released.bytes
        });
        if !ack_gaps.is_empty() {
            changes.ack_gaps.extend(ack_gaps.drain(..).map(|offset| (registration, offset)));
        }
        let up_to = client.inbox.ack_floor();
        self.touch_client(key);
        if !self.acked.is_empty() {
            let mut acked = std::mem::take(&mut self.acked);
            self.retain(key, &acked);
            acked.clear();
            self.acked = acked;
        }
        emit(Effect::Acked { registration, epoch, up_to });
        self.settle_receipts(ReleaseReason::Acked, emit);
    }

    fn tick(&mut self, emit: EffectSink<'_>) {
        let mut with_receipts = Vec::new();
        for _ in 0..TICK_PRODUCERS_MAX {
            let Some((key, expired)) = self.producers.check_next(self.time, self.quotas.producer_idle_ms) else {
                break;
            };
            if expired {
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

    fn remove_producer(&mut self, key: u32, emit: EffectSink<'_>) -> Producer {
        let producer = self.producers.remove(key);
        self.registry.get_mut(producer.owner).producers.remove(&producer.request_id);
        self.changes.producer_removed(producer.id, self.id_base);
        emit(Effect::ProducerClosed { producer: producer.id });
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

    /// Marks a client dirty for the next checkpoint.
    pub(super) fn touch_client(&mut self, key: u32) {
        checkpoint::touch_client(&mut self.changes, key, self.registry.get_mut(key));
    }

    /// Resets a producer's idle timer and marks it dirty.
    pub(super) fn touch_producer(&mut self, key: u32) {
        let producer = self.producers.get_mut(key);
        producer.last_used = self.time;
        checkpoint::touch_producer(&mut self.changes, key, producer);
    }
}

/// Hashes a send's recipient and content, to tell a resend from a different message with the same sequence. The name's
/// length is mixed in because the concatenated bytes do not show where the name ends.
fn content_digest(to: &str, name_and_content: &[u8]) -> u64 {
    debug_assert!(name_and_content.starts_with(to.as_bytes()));
    xxh3_64(name_and_content) ^ (to.len() as u64).wrapping_mul(0x9e37_79b9_7f4a_7c15)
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
