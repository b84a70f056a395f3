//! Delayed messages: those sent with a delay, and those scheduled for an instant.
//!
//! A delayed message is deduplicated and made durable like any other. Named recipients get capacity reserved at once,
//! so an accepted message always arrives. The recipients of a publish or broadcast are resolved when it is due, and
//! truncated to the oldest registrations if they exceed the fan-out limit by then.
//!
//! Due messages are delivered before an entry's commands, ordered by due time and then by acceptance.

use serde::{Deserialize, Serialize};

use super::StateMachine;
use super::apply::EffectSink;
use super::checkpoint::DirtyKey;
use super::deadline::{self, Deadline};
use super::effect::Effect;
use super::fanout::{Admitted, SendWithOptions};
use super::topics::TopicId;
use restante_proto::limits::{FANOUT_MAX, SCHEDULED_MAX};
use restante_proto::sharing::{SendOptions, Target};
use restante_proto::{MessageId, Name, Offset, RegistrationId, SendOutcome, SendRejection};

/// Approximate limit on the inbox slots that one entry fills with due messages. The next entry continues with the rest.
const DELIVERED_PER_ENTRY_MAX: usize = 65_536;

/// A delayed message that is not due yet.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Scheduled {
    pub key: u32,
    pub sender: RegistrationId,
    pub to: Destination,
}

/// The recipients of a delayed message.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Destination {
    /// Named recipients, each with reserved capacity. Those that deregister are skipped.
    Clients(Vec<RegistrationId>),
    /// The topic's subscribers at the due time.
    Topic(TopicId),
    /// All clients registered at the due time.
    Broadcast,
}

impl StateMachine {
    /// When a send's message enters the inboxes, or `None` if it does so at once.
    pub(super) fn due(&self, send: &SendWithOptions<'_>) -> Option<Deadline> {
        match send.options {
            SendOptions { deliver_at: Some(instant), .. } => (instant > self.utc).then(|| Deadline::utc(instant)),
            SendOptions { delay_ms: 0, .. } => None,
            SendOptions { delay_ms, .. } => Some(Deadline::elapsed(self.time).plus_ms(delay_ms)),
        }
    }

    /// Stores a delayed message. For named recipients, `self.recipients` must already be resolved.
    pub(super) fn schedule(
        &mut self,
        admitted: Admitted<'_>,
        topic: Option<Name>,
        due: Deadline,
        emit: EffectSink<'_>,
    ) -> SendOutcome {
        let Admitted { context, send, owner, .. } = admitted;
        let sender = self.registry.get(owner);
        if sender.scheduled >= SCHEDULED_MAX {
            self.recipients.clear();
            return SendOutcome::Rejected(SendRejection::TooManyScheduled { limit: SCHEDULED_MAX });
        }
        let sender = sender.id;
        let to = match &send.to {
            Target::Client(_) | Target::Clients(_) => {
                let receipt_to = send.options.receipt.then_some(owner);
                self.free_capacity_for_recipients(send.content.len() as u32, receipt_to, emit);
                for index in 0..self.recipients.len() {
                    self.registry.get_mut(self.recipients[index].1).inbox.reserve(send.content.len() as u32);
                }
                Destination::Clients(self.recipients.iter().map(|(registration, _)| *registration).collect())
            }
            Target::Topic(name) => {
                Destination::Topic(self.topics.id_of(name).expect("the topic was resolved with the recipients"))
            }
            Target::Broadcast => Destination::Broadcast,
        };
        self.recipients.clear();
        // The schedule holds one pending reference until the message enters the inboxes.
        let key = self.new_message(admitted, topic, 1);
        self.registry.get_mut(owner).scheduled += 1;
        self.scheduled.insert((due, context.id), Scheduled { key, sender, to });
        self.changes.touch(DirtyKey::Scheduled(due, context.id));
        SendOutcome::Scheduled(due.to_utc(self.stamp()))
    }

    /// Moves the delayed messages that are due into their inboxes.
    pub(super) fn deliver_due(&mut self, emit: EffectSink<'_>) {
        let now = self.stamp();
        let mut work = 0;
        while work < DELIVERED_PER_ENTRY_MAX
            && let Some(((due, id), scheduled)) = deadline::pop_due(&mut self.scheduled, now)
        {
            self.changes.touch(DirtyKey::Scheduled(due, id));
            work += 1 + self.deliver_scheduled(id, scheduled, emit);
        }
    }

    /// Delivers one delayed message. Returns the work done: the larger of inboxes filled and lookups made.
    fn deliver_scheduled(&mut self, id: MessageId, scheduled: Scheduled, emit: EffectSink<'_>) -> usize {
        let Scheduled { key: message, sender, to } = scheduled;
        if let Some(sender) = self.registry.key(sender) {
            self.registry.get_mut(sender).scheduled -= 1;
        }
        let bytes = self.messages.get(message).content_bytes;
        let (mut ended, mut lookups) = (0, 0);
        self.recipients.clear();
        match to {
            Destination::Clients(registrations) => {
                for registration in registrations {
                    let Some(key) = self.registry.key(registration) else {
                        ended += 1;
                        continue;
                    };
                    self.registry.get_mut(key).inbox.unreserve(bytes);
                    self.recipients.push((registration, key));
                }
            }
            Destination::Topic(id) => {
                if let Some(topic) = self.topics.get(id) {
                    lookups = self.topics.recipients(topic, &mut self.recipients);
                }
                // The topic may have outgrown the fan-out limit. The message is already accepted, so truncate instead
                // of rejecting.
                self.recipients.truncate(FANOUT_MAX);
                self.skip_full_inboxes(bytes, None);
                self.free_capacity_for_recipients(bytes, None, emit);
            }
            Destination::Broadcast => {
                self.recipients = self.registry.oldest(FANOUT_MAX);
                lookups = self.recipients.len();
                self.skip_full_inboxes(bytes, None);
                self.free_capacity_for_recipients(bytes, None, emit);
            }
        }
        if ended > 0
            && let Some(tracked) = self.tracked.get_mut(&id)
        {
            tracked.outcome.ended = tracked.outcome.ended.saturating_add(ended);
            self.changes.touch(DirtyKey::Tracked(id));
        }
        let inboxes = self.recipients.len();
        if inboxes == 0 {
            let released = self.messages.release(message);
            self.changes.message_removed(released);
            if let Some(tracked) = self.tracked.remove(&id) {
                self.changes.touch(DirtyKey::Tracked(id));
                self.issue_receipt(id, tracked, emit);
            }
            return lookups;
        }
        self.messages.get_mut(message).inboxes = inboxes as u32;
        self.append_to_recipients(message, id);
        for (registration, key) in &self.recipients {
            let offset = Offset(self.registry.get(*key).inbox.end());
            emit(Effect::Appended { registration: *registration, offset });
        }
        inboxes.max(lookups)
    }
}
