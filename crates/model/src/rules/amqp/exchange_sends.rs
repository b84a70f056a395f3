//! Sends to exchanges, and the sends of connections that a length limit refuses.

use restante_proto::messaging::sharing::{SendOptions, Target};
use restante_proto::routing::headers::Envelope;
use restante_proto::security::auth::Actor;
use restante_proto::{NamespaceId, SendOutcome, SendRejection};

use crate::rules::amqp::matching::Matched;
use crate::rules::amqp::overdraft::Waivers;
use crate::rules::destinations::capacity::Load;
use crate::rules::sending::sends::Route;
use crate::state::{ensure, valid_name};
use crate::{Handling, Message, Model};

impl Model {
    /// Sends a producer's message to anything but a job or an ack-and-send.
    pub(in crate::rules) fn send(
        &mut self,
        actor: &Actor,
        mut message: Message,
        to: &Target<'_>,
        options: SendOptions,
    ) -> Result<SendOutcome, SendRejection> {
        let namespace = actor.namespace;
        if let Target::Exchange(exchange) = to {
            if self.exchange(namespace, exchange).is_some_and(|it| it.is_delayed && !it.internal)
                && let Some(delay_ms) = restante_proto::routing::headers::delay_ms(&message.content)
            {
                let (caller, sender) = self.sender_of(message.producer);
                let options = SendOptions { delay_ms: delay_ms.into(), ..options };
                let mut routed =
                    [(self.address((caller.clone(), sender), message, to.clone(), options), Route::default())];
                self.admit(&caller, options.idempotency_key.map(|_| sender), &mut routed, 0)?;
                let [(outgoing, route)] = &routed;
                return Ok(self.store(outgoing, route));
            }
            let matched = self.match_publish(actor, exchange, &message.content)?;
            message.topic = matched.crossing.and(Envelope::of(&message.content).routing_key).map(valid_name);
            let (route, waivers) = self.route_of_send(namespace, &message, &matched);
            let is_unroutable = !route.has_matched && route.logs.is_empty();
            let is_returned = options.mandatory && is_unroutable;
            let (inboxes, full) =
                if is_returned { (0, 0) } else { self.copy_to(message, to, options, (route, waivers))? };
            self.count_routed(namespace, exchange, is_unroutable);
            ensure(!is_returned, SendRejection::NoSubscribers)?;
            return Ok(SendOutcome::Reached { inboxes, full });
        }
        if let Target::Queue(name) = to
            && self.connections.contains_key(&message.producer)
            && options.suits_exchange()
            && let Ok(id) = self.usable_queue(namespace, name).map(|it| it.id)
        {
            let matched = Matched { queues: [(id, Some(Handling::Wait))].into(), ..Matched::default() };
            let (route, waivers) = self.route_of_send(namespace, &message, &matched);
            let route = Route { is_routed: false, ..route };
            ensure(self.copy_to(message, to, options, (route, waivers))?.1 == 0, SendRejection::LengthLimit)?;
            return Ok(SendOutcome::Accepted(self.destinations[&id].end));
        }
        self.send_as(self.sender_of(message.producer), message, to, options)
    }

    /// The route to what is `matched`, where the overdraft of the sender's connection makes room.
    fn route_of_send(&self, namespace: NamespaceId, message: &Message, matched: &Matched) -> (Route, Waivers) {
        let load = Load::of(message);
        let route = self.route_to(namespace, message, matched, |_| Some(load));
        match self.waivers(message, &route) {
            waivers if waivers.is_empty() => (route, waivers),
            waivers => {
                (self.route_to(namespace, message, matched, |id| (!waivers.contains_key(&id)).then_some(load)), waivers)
            }
        }
    }

    /// Stores the copies, unless a full target makes the publisher wait. Returns how many targets have taken theirs, and how many
    /// have refused it.
    fn copy_to(
        &mut self,
        message: Message,
        to: &Target<'_>,
        options: SendOptions,
        (route, waivers): (Route, Waivers),
    ) -> Result<(u32, u32), SendRejection> {
        // A connection waits for a full queue, which cannot help a message that exceeds the whole quota.
        let is_final = self.connections.contains_key(&message.producer)
            && route.rejecting.iter().chain(&route.overfull).any(|id| message.cost() > self.limit(*id).bytes);
        ensure(
            route.overfull.is_empty(),
            if is_final { SendRejection::LargerThanQueue } else { SendRejection::QueueFull },
        )?;
        let (caller, sender) = self.sender_of(message.producer);
        let mut routed = [(self.address((caller.clone(), sender), message, to.clone(), options), route)];
        self.admit(&caller, options.idempotency_key.map(|_| sender), &mut routed, 0)?;
        let [(outgoing, route)] = &mut routed;
        let refused = route.skipped.len() - route.excused + route.dead_lettering.len();
        if matches!(to, Target::Queue(_)) {
            route.skipped.clear();
        }
        let message = &outgoing.stored.message;
        self.use_overdraft(
            message.producer,
            &waivers,
            message.cost() * (route.recipients.len() + route.logs.len()) as u64,
        );
        self.store(outgoing, route);
        Ok(((route.recipients.len() - route.dead_lettering.len()) as u32, refused as u32))
    }
}
