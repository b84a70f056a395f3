//! Delayed messages: those sent with a delay, and those scheduled for an instant.
//!
//! A delayed message is deduplicated and made durable like any other. Named recipients get capacity reserved at once,
//! so an accepted message always arrives. The recipients of a publish or broadcast are resolved when it is due, and
//! truncated to the oldest registrations if they exceed the fan-out limit by then.
//!
//! Due messages are delivered before an entry's commands, ordered by due time and then by acceptance.

use std::io;

use restante_proto::limits::{FANOUT_MAX, SCHEDULED_MAX};
use restante_proto::sharing::{SendOptions, Target};
use restante_proto::{Id, MessageId, Name, SendOutcome, SendRejection};

use super::StateMachine;
use super::apply::EffectSink;
use super::deadline::Deadline;
use super::fanout::{Admitted, SendWithOptions};
use super::log::{LogId, Span};
use super::timers::{Destination, Timer, TimerKey, TimerKind};

/// Approximate limit on the inbox slots that one entry fills with due messages. The next entry continues with the rest.
const DELIVERED_PER_ENTRY_MAX: usize = 16_384;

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
    ) -> io::Result<SendOutcome> {
        let Admitted { context, send, owner, .. } = admitted;
        let sender = self.registry.get(owner);
        if sender.scheduled >= SCHEDULED_MAX {
            self.recipients.clear();
            return Ok(SendOutcome::Rejected(SendRejection::TooManyScheduled { limit: SCHEDULED_MAX }));
        }
        let sender = sender.inbox.log.id();
        let to = match &send.to {
            Target::Client(_) | Target::Clients(_) => {
                let bytes = send.content.len() as u32;
                self.free_capacity_for_recipients(bytes, send.options.receipt.then_some(owner), emit)?;
                let inboxes = self.recipients.len();
                let reserve = |index: usize| {
                    let inbox = &mut self.client_mut(self.recipients[index].1).inbox;
                    inbox.reserve(1, bytes);
                    inbox.log.id()
                };
                Destination::Clients((0..inboxes).map(reserve).collect())
            }
            Target::Topic(name) => {
                Destination::Topic(self.topics.id_of(name).expect("the topic was resolved with the recipients"))
            }
            Target::Broadcast => Destination::Broadcast,
        };
        self.recipients.clear();
        // The schedule holds one pending reference until the message enters the inboxes.
        self.store_message(admitted, topic, 1);
        self.client_mut(owner).scheduled += 1;
        let key = TimerKey { kind: TimerKind::Delay, deadline: due, ids: [context.id.0, 0] };
        self.messages.timers.insert(key, Timer::Delay { sender, to });
        Ok(SendOutcome::Scheduled(due.to_utc(self.stamp())))
    }

    /// Moves the delayed messages that are due into their inboxes.
    pub(super) fn deliver_due(&mut self, emit: EffectSink<'_>) -> io::Result<()> {
        let mut work = 0;
        while work < DELIVERED_PER_ENTRY_MAX
            && let Some((key, Timer::Delay { sender, to })) =
                self.messages.timers.pop_due(TimerKind::Delay, self.stamp())?
        {
            work += 1 + self.deliver_scheduled(Id(key.ids[0]), sender, to, emit)?;
        }
        Ok(())
    }

    /// Delivers one delayed message. Returns the work done: the larger of inboxes filled and lookups made.
    fn deliver_scheduled(
        &mut self,
        id: MessageId,
        sender: LogId,
        to: Destination,
        emit: EffectSink<'_>,
    ) -> io::Result<usize> {
        if let Some(sender) = self.owner_of(sender) {
            let sender = self.client_mut(sender);
            sender.scheduled = sender.scheduled.saturating_sub(1);
        }
        let bytes = self.messages.runs.get_mut(id)?.sizes.total() as u32;
        let (mut ended, mut lookups) = (0, 0);
        self.recipients.clear();
        match to {
            Destination::Clients(logs) => {
                for log in logs {
                    let Some(key) = self.owner_of(log) else {
                        ended += 1;
                        continue;
                    };
                    self.client_mut(key).inbox.unreserve(1, bytes);
                    self.recipients.push((self.registry.get(key).id, key));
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
                self.free_capacity_for_recipients(bytes, None, emit)?;
            }
            Destination::Broadcast => {
                self.recipients = self.registry.oldest(FANOUT_MAX);
                lookups = self.recipients.len();
                self.skip_full_inboxes(bytes, None);
                self.free_capacity_for_recipients(bytes, None, emit)?;
            }
        }
        let run = self.messages.runs.get_mut(id)?;
        if let Some(tracked) = run.extra.as_mut().and_then(|extra| extra.tracked.as_mut()) {
            tracked.outcome.ended = tracked.outcome.ended.saturating_add(ended);
        }
        let inboxes = self.recipients.len();
        if inboxes == 0 {
            self.release(Span::single(id), None)?;
            self.issue_due_receipts(emit);
            return Ok(lookups);
        }
        run.pending = inboxes as u32;
        let expires_at = run.expires_at();
        self.append_to_recipients(id, bytes, expires_at);
        self.emit_appended(emit);
        Ok(inboxes.max(lookups))
    }
}
