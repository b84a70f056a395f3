//! Sends with several recipients or with options: recipient resolution and fan-out.

use std::io;

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::StateMachine;
use super::apply::{CommandContext, EffectSink};
use super::deadline::Deadline;
use super::effect::Effect;
use super::expiry::expiry_key;
use super::log::Span;
use super::receipts::DueReceipt;
use super::runs::{Extra, Run, Sizes, Tracked};
use super::timers::Timer;
use restante_proto::client::SendFailure;
use restante_proto::limits::{FANOUT_ENTRY_MAX, FANOUT_MAX};
use restante_proto::sharing::{DeliveryOutcome, SendOptions, Target, Unreached};
use restante_proto::{ErrorCode, MessageId, Name, Offset, ProducerId, SendOutcome, SendRejection, Sequence};

/// Makes these digests differ from that of a plain send with the same bytes.
const DIGEST_SEED: u64 = 1;

/// A `Command::SendWithOptions` with its content, borrowed from the frame.
pub(super) struct SendWithOptions<'a> {
    pub producer: ProducerId,
    pub sequence: Sequence,
    pub confirmed: Sequence,
    pub to: Target<'a>,
    pub options: SendOptions,
    pub content: &'a [u8],
    /// The frame's payload.
    pub payload: &'a [u8],
}

/// A send that passed deduplication.
#[derive(Clone, Copy)]
pub(super) struct Admitted<'a> {
    pub context: CommandContext<'a>,
    pub send: &'a SendWithOptions<'a>,
    /// The sender's client key.
    pub owner: u32,
    pub digest: u64,
}

/// Why a send was not stored.
enum NotSent {
    /// Permanent: the rejection consumes the sequence.
    Rejected(SendRejection),
    /// Temporary: the entry's fan-out budget is used up, and the client must retry.
    Busy,
}

impl StateMachine {
    pub(super) fn send_with_options(
        &mut self,
        context: CommandContext<'_>,
        send: &SendWithOptions<'_>,
        emit: EffectSink<'_>,
    ) -> io::Result<()> {
        let (origin, producer, sequence) = (context.origin, send.producer, send.sequence);
        let digest = xxh3_64_with_seed(digest_input(send.payload), DIGEST_SEED);
        let Some((key, owner)) = self.admit(context, producer, sequence, send.confirmed, digest, emit) else {
            return Ok(());
        };
        let admitted = Admitted { context, send, owner, digest };
        self.recipients.clear();
        let mut topic = None;
        let outcome = match self.find_recipients(send, owner, &mut topic).map(|full| (full, self.due(send))) {
            Ok((_, Some(due))) => self.schedule(admitted, topic, due, emit)?,
            Ok((full, None)) => {
                let inboxes = self.recipients.len() as u32;
                self.fan_out(admitted, topic, emit)?;
                match (&send.to, self.recipients.first()) {
                    (Target::Client(_), Some((_, key))) => {
                        SendOutcome::Accepted(Offset(self.registry.get(*key).inbox.end()))
                    }
                    _ => SendOutcome::Reached { inboxes, full },
                }
            }
            Err(NotSent::Rejected(rejection)) => {
                self.recipients.clear();
                SendOutcome::Rejected(rejection)
            }
            Err(NotSent::Busy) => {
                let result = Err(SendFailure::Unavailable(ErrorCode::Busy));
                emit(Effect::Sent { origin, producer, sequence, count: 1, result, duplicate: false });
                return Ok(());
            }
        };
        self.producers.get_mut(key).push(digest, outcome);
        emit(Effect::Sent { origin, producer, sequence, count: 1, result: Ok(outcome), duplicate: false });
        self.emit_appended(emit);
        if send.options.receipt && self.recipients.is_empty() && matches!(outcome, SendOutcome::Reached { .. }) {
            // No copy will ever be released, so issue the empty receipt now.
            let tracked = self.track(admitted);
            self.issue_receipt(DueReceipt { message: context.id, sent_by: producer, sequence, tracked }, emit);
        }
        Ok(())
    }

    /// Reports the message that was just appended to the inbox of each client in `self.recipients`.
    pub(super) fn emit_appended(&self, emit: EffectSink<'_>) {
        for (registration, key) in &self.recipients {
            let offset = Offset(self.registry.get(*key).inbox.end());
            emit(Effect::Appended { registration: *registration, offset, count: 1 });
        }
    }

    /// Fills `self.recipients` with the distinct recipients. Returns how many were skipped because their inbox is full.
    fn find_recipients(
        &mut self,
        send: &SendWithOptions<'_>,
        sender: u32,
        topic: &mut Option<Name>,
    ) -> Result<u32, NotSent> {
        let bytes = send.content.len() as u32;
        let receipt_to = send.options.receipt.then_some(sender);
        if send.options.receipt && self.lacks_capacity(sender, 0, 0) {
            return Err(NotSent::Rejected(SendRejection::NoCapacityForReceipt));
        }
        match &send.to {
            Target::Client(name) => {
                let key = self.registry.key_of(name).ok_or(NotSent::Rejected(SendRejection::NoSuchClient))?;
                self.recipients.push((self.registry.get(key).id, key));
            }
            Target::Clients(names) => {
                let mut unreached = Unreached::default();
                for (index, name) in names.iter().enumerate() {
                    match self.registry.key_of(name) {
                        None => unreached.unknown |= 1 << index,
                        Some(key) if self.is_full(key, bytes, receipt_to) => unreached.full |= 1 << index,
                        Some(key) => self.recipients.push((self.registry.get(key).id, key)),
                    }
                }
                if !unreached.is_empty() {
                    return Err(NotSent::Rejected(SendRejection::Recipients(unreached)));
                }
                self.recipients.sort_unstable();
                self.recipients.dedup();
            }
            // Resolving recipients is budgeted separately, because it costs work even if nothing matches.
            Target::Topic(_) | Target::Broadcast if self.entry_lookups >= FANOUT_ENTRY_MAX => {
                return Err(NotSent::Busy);
            }
            Target::Topic(name) => {
                let existing = self.topics.id_of(name).and_then(|id| self.topics.get(id));
                let existing = existing.ok_or(NotSent::Rejected(SendRejection::NoSuchTopic))?;
                self.entry_lookups += self.topics.recipients(existing, &mut self.recipients);
                *topic = Some(existing.name.clone());
            }
            Target::Broadcast => {
                if self.registry.len() > FANOUT_MAX as u64 {
                    let inboxes = u32::try_from(self.registry.len()).unwrap_or(u32::MAX);
                    return Err(too_many(inboxes));
                }
                self.recipients = self.registry.oldest(FANOUT_MAX);
                self.entry_lookups += self.recipients.len();
            }
        }
        if self.recipients.len() > FANOUT_MAX {
            return Err(too_many(self.recipients.len() as u32));
        }
        if self.entry_fanout > 0 && self.entry_fanout + self.recipients.len() > FANOUT_ENTRY_MAX {
            return Err(NotSent::Busy);
        }
        if self.due(send).is_some() && !matches!(send.to, Target::Client(_) | Target::Clients(_)) {
            // The recipients of a delayed publish or broadcast are resolved when it is due.
            self.recipients.clear();
            return Ok(0);
        }
        let full = self.skip_full_inboxes(bytes, receipt_to);
        match send.to {
            Target::Client(_) if full > 0 => Err(NotSent::Rejected(SendRejection::InboxFull)),
            _ => Ok(full),
        }
    }

    /// Removes the recipients whose inbox cannot take `bytes` more bytes, and returns their number.
    pub(super) fn skip_full_inboxes(&mut self, bytes: u32, receipt_to: Option<u32>) -> u32 {
        let before = self.recipients.len();
        let mut recipients = std::mem::take(&mut self.recipients);
        recipients.retain(|(_, key)| !self.is_full(*key, bytes, receipt_to));
        self.recipients = recipients;
        (before - self.recipients.len()) as u32
    }

    /// Stores the message and appends it to every recipient's inbox.
    fn fan_out(&mut self, admitted: Admitted<'_>, topic: Option<Name>, emit: EffectSink<'_>) -> io::Result<()> {
        let Admitted { context, send, owner, .. } = admitted;
        let (inboxes, bytes) = (self.recipients.len() as u32, send.content.len() as u32);
        self.entry_fanout += inboxes as usize;
        if inboxes > 0 {
            self.free_capacity_for_recipients(bytes, send.options.receipt.then_some(owner), emit)?;
            let expires_at = self.store_message(admitted, topic, inboxes);
            self.append_to_recipients(context.id, bytes, expires_at);
        }
        Ok(())
    }

    /// Reserves a slot for a send's delivery receipt, and starts to track it.
    fn track(&mut self, admitted: Admitted<'_>) -> Tracked {
        let producer = self.id_base.strip(admitted.send.producer);
        let inbox = &mut self.client_mut(admitted.owner).inbox;
        inbox.reserve(1, 0);
        Tracked { sender: inbox.log.id(), producer, outcome: DeliveryOutcome::default() }
    }

    /// Stores the message with `pending` copies, and returns when it expires.
    pub(super) fn store_message(
        &mut self,
        admitted: Admitted<'_>,
        topic: Option<Name>,
        pending: u32,
    ) -> Option<Deadline> {
        let Admitted { context, send, owner, digest } = admitted;
        let due = self.due(send);
        let visible_at = due.unwrap_or(Deadline::elapsed(self.time));
        let end_of_ttl = (send.options.ttl_ms > 0).then(|| visible_at.plus_ms(send.options.ttl_ms));
        let deadlines = [send.options.deadline.map(Deadline::elapsed), end_of_ttl];
        let expires_at = deadlines.into_iter().flatten().min_by_key(|deadline| deadline.remaining_ms(self.stamp()));
        let due = due.map(|due| due.to_utc(self.stamp()));
        let tracked = send.options.receipt.then(|| self.track(admitted));
        let extra = Extra { topic, tracked, receipt: None, expires_at, due };
        let run = Run {
            producer: send.producer,
            sequence: send.sequence,
            timestamp: self.utc,
            from: self.registry.get(owner).name.clone(),
            digest,
            sizes: Sizes::new(&[send.content.len() as u32]),
            pending,
            retained: 0,
            extra: (extra != Extra::default()).then(|| Box::new(extra)),
        };
        self.messages.insert(context.id, run, context.entry, send.content);
        expires_at
    }

    /// Appends a stored message of `bytes` bytes to the inbox of each client in `self.recipients`.
    pub(super) fn append_to_recipients(&mut self, id: MessageId, bytes: u32, expires_at: Option<Deadline>) {
        for index in 0..self.recipients.len() {
            self.append(self.recipients[index].1, Span::single(id), bytes.into());
        }
        if let Some(expires_at) = expires_at {
            let logs = self.recipients.iter().map(|(_, key)| &self.registry.get(*key).inbox.log);
            let slots = logs.map(|log| (log.id(), log.end())).collect();
            self.messages.timers.insert(expiry_key(expires_at, id), Timer::Expiry { slots });
        }
    }
}

fn too_many(inboxes: u32) -> NotSent {
    NotSent::Rejected(SendRejection::TooManyInboxes { inboxes, limit: FANOUT_MAX as u32 })
}

/// The bytes that deduplication compares: the frame's payload after its first four varints (command tag, producer,
/// sequence and `confirmed`).
fn digest_input(payload: &[u8]) -> &[u8] {
    let mut rest = payload;
    for _ in 0..4 {
        let end = rest.iter().position(|byte| *byte < 0x80).map_or(rest.len(), |end| end + 1);
        rest = &rest[end..];
    }
    rest
}
