//! Sends to exchanges, and the sends of connections that a length limit refuses.

use std::collections::BTreeSet;

use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::{Id, SendOutcome, SendRejection};

use crate::rules::amqp::lengths::Admission;
use crate::rules::sending::sends::Route;
use crate::state::ensure;
use crate::{Message, Model};

impl Model {
    /// Sends a producer's message to anything but a job or an ack-and-send.
    pub(in crate::rules) fn send(
        &mut self,
        message: Message,
        to: &Target<'_>,
        options: SendOptions,
    ) -> Result<SendOutcome, SendRejection> {
        let namespace = self.producers[&message.producer].owner.namespace;
        if let Target::Exchange(exchange) = to {
            let queues = self.match_publish(namespace, exchange, &message.content)?;
            let is_returned = options.mandatory && queues.is_empty();
            let full = if is_returned { 0 } else { self.copy_to(message, to, options, &queues)? };
            self.count_routed(namespace, exchange, queues.is_empty());
            ensure(!is_returned, SendRejection::NoSubscribers)?;
            return Ok(SendOutcome::Reached { inboxes: queues.len() as u32 - full, full });
        }
        if let Target::Queue(name) = to
            && self.connections.contains_key(&message.producer)
            && options.suits_exchange()
            && let Ok(id) = self.usable_queue(namespace, name).map(|it| it.id)
        {
            ensure(self.copy_to(message, to, options, &[id].into())? == 0, SendRejection::LengthLimit)?;
            return Ok(SendOutcome::Accepted(self.destinations[&id].end));
        }
        self.send_as(self.sender_of(message.producer), message, to, options)
    }

    /// A quota rejects all copies, but a length limit refuses only that of its queue. Returns the number of rejections.
    fn copy_to(
        &mut self,
        message: Message,
        to: &Target<'_>,
        options: SendOptions,
        queues: &BTreeSet<Id>,
    ) -> Result<u32, SendRejection> {
        let [full, accepting, dead_lettering] =
            [Admission::Full, Admission::Accept, Admission::DeadLetter].map(|answer| {
                BTreeSet::from_iter(queues.iter().copied().filter(|id| self.admission(*id, &message) == answer))
            });
        // A connection waits for a full queue, which cannot help a message that exceeds the whole quota.
        let is_final = self.connections.contains_key(&message.producer)
            && queues.iter().any(|id| message.cost() > self.limit(*id).bytes);
        ensure(full.is_empty(), if is_final { SendRejection::LargerThanQueue } else { SendRejection::QueueFull })?;
        let (caller, sender) = self.sender_of(message.producer);
        let route = Route { recipients: &accepting | &dead_lettering, ..Route::default() };
        let mut routed = [(self.address((caller.clone(), sender), message, to.clone(), options), route)];
        self.admit(&caller, options.idempotency_key.map(|_| sender), &mut routed, 0)?;
        self.store(&routed[0].0, &routed[0].1);
        dead_lettering.into_iter().for_each(|id| self.refuse_last(id));
        Ok((queues.len() - accepting.len()) as u32)
    }
}
