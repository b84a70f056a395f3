//! The publishes of a connection are judged together with the acks that wait for them.

use std::collections::BTreeMap;

use restante_proto::limits::{
    ACK_CREDIT_BYTES_MAX, ACK_CREDIT_MESSAGES_MAX, ACK_MARGIN_DIVISOR, ACK_MARGIN_MESSAGES_MIN,
};
use restante_proto::queue::Tags;
use restante_proto::routing::ConnectionId;
use restante_proto::{ConsumerId, Id, Sequence};

use crate::rules::destinations::capacity::Load;
use crate::rules::sending::sends::Route;
use crate::{Message, Model, Overdraft, Role};

/// The queues that take a message beyond their limits, each with the credit that this uses.
pub(super) type Waivers = BTreeMap<Id, Load>;

impl Model {
    /// The overdraft of a connection, if that covers its next publish.
    pub(in crate::rules) fn overdraft(&self, id: ConnectionId) -> Option<&Overdraft> {
        Some(&self.connections.get(&id)?.overdraft).filter(|it| self.producers[&id].last < it.up_to)
    }

    /// Adds to an overdraft whose publishes are not all stored yet, and replaces any other.
    pub(super) fn announce_acks(&mut self, id: ConnectionId, up_to: Sequence, acks: &[(ConsumerId, Tags)]) {
        let mut overdraft = self.overdraft(id).cloned().unwrap_or_default();
        overdraft.up_to = overdraft.up_to.max(up_to);
        for (consumer, tags) in acks.iter().filter(|(_, tags)| tags.first <= tags.last) {
            let Some(consumer) = self.consumers.get(consumer).filter(|it| it.connection() == Some(id)) else {
                continue;
            };
            let Some(queue) = self.destinations.get(&consumer.queue.id) else { continue };
            for (_, lease) in consumer.leases.range(tags.first..=tags.last) {
                let cost = queue.messages[&lease.offset].message.cost();
                let credit = overdraft.credit.entry(queue.id).or_default();
                *credit = (credit.0 + 1, credit.1 + cost);
                overdraft.bytes += cost;
            }
        }
        self.connections[&id].overdraft = overdraft;
    }

    /// The full queues on `route` that take `message` nevertheless: within their margin, or else in the place of acked messages.
    pub(super) fn waivers(&self, message: &Message, route: &Route) -> Waivers {
        let Some(overdraft) = self.overdraft(message.producer) else { return Waivers::new() };
        let load = Load::of(message);
        let is_at_quota = |id: &&Id| {
            self.destinations[id].role == Role::Queue
                && load.bytes <= self.limit(**id).bytes
                && self.is_at_quota(**id, load)
        };
        let waive = |id: &Id| {
            let limit = self.limit(*id);
            let after = self.used(*id) + self.excess_dead_letters(*id) + load;
            let margin = (limit.messages / ACK_MARGIN_DIVISOR).max(ACK_MARGIN_MESSAGES_MIN);
            let excess = Load {
                messages: after.messages.saturating_sub(limit.messages.saturating_add(margin)),
                bytes: after.bytes.saturating_sub(limit.bytes.saturating_add(limit.bytes / ACK_MARGIN_DIVISOR)),
            };
            let used = Load { messages: excess.messages.min(1), bytes: excess.bytes.min(load.bytes) };
            let (messages, bytes) = overdraft.credit.get(id).copied().unwrap_or_default();
            let is_covered = used.fits(Load { messages, bytes })
                && excess.fits(Load { messages: ACK_CREDIT_MESSAGES_MAX, bytes: ACK_CREDIT_BYTES_MAX });
            is_covered.then_some((*id, used))
        };
        route.overfull.iter().filter(is_at_quota).filter_map(waive).collect()
    }

    /// Takes what a publish that stores `bytes` has used from the overdraft of its connection, if that has one.
    pub(super) fn use_overdraft(&mut self, id: ConnectionId, waivers: &Waivers, bytes: u64) {
        if self.overdraft(id).is_none() {
            return;
        }
        let overdraft = &mut self.connections[&id].overdraft;
        overdraft.bytes = overdraft.bytes.saturating_sub(bytes);
        for (queue, credit) in &mut overdraft.credit {
            let used = waivers.get(queue).copied().unwrap_or_default();
            *credit = (credit.0 - used.messages, credit.1 - used.bytes);
        }
    }
}
