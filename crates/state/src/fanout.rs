//! Sends with several recipients or with options: recipient resolution and fan-out.

use xxhash_rust::xxh3::xxh3_64_with_seed;

use super::StateMachine;
use super::apply::{CommandContext, EffectSink};
use super::checkpoint::DirtyKey;
use super::deadline::Deadline;
use super::effect::Effect;
use super::expiry::Expiring;
use super::messages::{Extra, Message, NOT_HELD};
use super::receipts::Tracked;
use restante_proto::client::SendFailure;
use restante_proto::limits::{FANOUT_ENTRY_MAX, FANOUT_MAX};
use restante_proto::sharing::{DeliveryOutcome, SendOptions, Target, Unreached};
use restante_proto::{
    ErrorCode, MessageId, Name, Offset, ProducerId, RegistrationId, SendOutcome, SendRejection, Sequence,
};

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
    ) {
        let (producer, sequence) = (send.producer, send.sequence);
        let digest = xxh3_64_with_seed(digest_input(send.payload), DIGEST_SEED);
        let Some((key, owner)) = self.admit(context, producer, sequence, send.confirmed, digest, emit) else { return };
        let admitted = Admitted { context, send, owner, digest };
        self.recipients.clear();
        let mut topic = None;
        let outcome = match self.find_recipients(send, owner, &mut topic).map(|full| (full, self.due(send))) {
            Ok((_, Some(due))) => self.schedule(admitted, topic, due, emit),
            Ok((full, None)) => {
                let inboxes = self.recipients.len() as u32;
                self.fan_out(admitted, topic, emit);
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
                return emit(Effect::Sent { origin: context.origin, producer, sequence, result, duplicate: false });
            }
        };
        self.producers.get_mut(key).push(digest, outcome);
        emit(Effect::Sent { origin: context.origin, producer, sequence, result: Ok(outcome), duplicate: false });
        for (registration, key) in &self.recipients {
            let offset = Offset(self.registry.get(*key).inbox.end());
            emit(Effect::Appended { registration: *registration, offset });
        }
        if send.options.receipt && self.recipients.is_empty() && matches!(outcome, SendOutcome::Reached { .. }) {
            // No copy will ever be released, so issue the empty receipt now.
            let sender = self.registry.get(owner).id;
            self.issue_receipt(
                context.id,
                Tracked { sender, producer, sequence, outcome: DeliveryOutcome::default() },
                emit,
            );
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
        if send.options.receipt {
            let inbox = &self.registry.get(sender).inbox;
            if inbox.used_slots() >= self.quotas.inbox_messages {
                return Err(NotSent::Rejected(SendRejection::NoCapacityForReceipt));
            }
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

    /// Whether an inbox cannot take the message even by dropping older ones. The sender's own inbox also needs a slot
    /// for the receipt.
    fn is_full(&self, key: u32, bytes: u32, receipt_to: Option<u32>) -> bool {
        let more = u64::from(receipt_to == Some(key));
        self.lacks_capacity(key, bytes, more) && !self.can_free_capacity(key, bytes, more)
    }

    /// Stores the message and appends it to every recipient's inbox.
    fn fan_out(&mut self, admitted: Admitted<'_>, topic: Option<Name>, emit: EffectSink<'_>) {
        let Admitted { context, send, owner, .. } = admitted;
        let inboxes = self.recipients.len() as u32;
        self.entry_fanout += inboxes as usize;
        if inboxes == 0 {
            self.registry.get_mut(owner).inbox.reserved += u64::from(send.options.receipt);
            return;
        }
        self.free_capacity_for_recipients(send.content.len() as u32, send.options.receipt.then_some(owner), emit);
        let message = self.new_message(admitted, topic, inboxes);
        self.append_to_recipients(message, context.id);
    }

    /// Stores the message, and reserves and tracks its delivery receipt if one was requested.
    pub(super) fn new_message(&mut self, admitted: Admitted<'_>, topic: Option<Name>, inboxes: u32) -> u32 {
        let Admitted { context, send, owner, digest } = admitted;
        let wants_receipt = send.options.receipt;
        let due = self.due(send);
        let visible_at = due.unwrap_or(Deadline::elapsed(self.time));
        let end_of_ttl = (send.options.ttl_ms > 0).then(|| visible_at.plus_ms(send.options.ttl_ms));
        let deadlines = [send.options.deadline.map(Deadline::elapsed), end_of_ttl];
        let expires_at = deadlines.into_iter().flatten().min_by_key(|deadline| deadline.remaining_ms(self.stamp()));
        let due = due.map(|due| due.to_utc(self.stamp()));
        let has_extra = wants_receipt || topic.is_some() || expires_at.is_some() || due.is_some();
        let sender = self.registry.get_mut(owner);
        sender.inbox.reserved += u64::from(wants_receipt);
        let message = Message {
            id: context.id,
            producer: send.producer,
            sequence: send.sequence,
            timestamp: self.utc,
            from: sender.name.clone(),
            digest,
            content_bytes: send.content.len() as u32,
            content_start: (send.content.as_ptr() as usize - context.entry.as_ptr() as usize) as u32,
            entry: NOT_HELD,
            inboxes,
            extra: has_extra.then(|| Box::new(Extra { topic, wants_receipt, expires_at, due, ..Extra::default() })),
        };
        if wants_receipt {
            let (sender, producer, sequence) = (sender.id, send.producer, send.sequence);
            self.tracked
                .insert(context.id, Tracked { sender, producer, sequence, outcome: DeliveryOutcome::default() });
            self.changes.touch(DirtyKey::Tracked(context.id));
        }
        self.messages.insert(context.entry, message)
    }

    /// Appends a stored message to the inbox of each client in `self.recipients`.
    pub(super) fn append_to_recipients(&mut self, message: u32, id: MessageId) {
        let existing = self.messages.get(message);
        let (bytes, expires_at) = (existing.content_bytes, existing.expires_at());
        let inboxes = self.recipients.len() as u64;
        self.changes.fanout_slots += inboxes;
        for index in 0..self.recipients.len() {
            let (_, key) = self.recipients[index];
            self.touch_client(key);
            self.registry.get_mut(key).inbox.push(message, bytes);
        }
        if let Some(expires_at) = expires_at {
            let index =
                |(registration, key): &(RegistrationId, u32)| (*registration, self.registry.get(*key).inbox.end());
            let slots = self.recipients.iter().map(index).collect();
            self.expiring.insert((expires_at, id), Expiring { key: message, slots });
        }
        self.backlog += inboxes;
        self.backlog_bytes += inboxes * u64::from(bytes);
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
