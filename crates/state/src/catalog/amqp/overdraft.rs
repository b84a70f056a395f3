//! Admits the publishes of a connection beyond a quota, if acks wait behind them.
//!
//! An ack must not be stored before the publishes that precede it, and those may be blocked by the very queue that the ack would drain.
//! So they are judged together, by their net effect. The publishes may exceed a limit by a **margin**, which is the same for all
//! connections and so comes back only as the queue drains. Beyond it, they may take the **credit** of the announced acks in that queue.

use restante_proto::limits::{
    ACK_CREDIT_BYTES_MAX, ACK_CREDIT_MESSAGES_MAX, ACK_MARGIN_DIVISOR, ACK_MARGIN_MESSAGES_MIN,
};
use restante_proto::{ProducerId, Sequence};

use super::connections::Overdraft;
use crate::catalog::changes::DirtyKey;
use crate::catalog::destination::counted_bytes;
use crate::catalog::objects::Catalog;
use crate::catalog::router::{Found, Load, Verdict};
use crate::index::log::LogId;

/// The queues that take a message beyond their limits, each with the messages and bytes of credit that this uses.
pub(crate) type Waivers = Vec<(u32, (u64, u64))>;

/// The credit that it takes to add `needed` to `used`, or `None` if the `credit` that is left does not suffice.
fn credit_for(used: u64, needed: u64, (limit, margin): (u64, u64), (credit, most): (u64, u64)) -> Option<u64> {
    let excess = used.saturating_add(needed).saturating_sub(limit.saturating_add(margin));
    Some(excess.min(needed)).filter(|taken| *taken <= credit && excess <= most)
}

impl Overdraft {
    /// By how much more than their margin the limits on storage may be exceeded for `bytes`.
    pub fn storage_credit(&self, bytes: u64) -> u64 {
        if bytes <= self.bytes { ACK_CREDIT_BYTES_MAX } else { 0 }
    }
}

impl Catalog {
    /// The overdraft of the connection with this producer, if that covers its next publish.
    #[inline]
    pub(crate) fn overdraft(&self, producer: ProducerId) -> Option<&Overdraft> {
        let overdraft = self.connection(producer)?.overdraft.as_deref()?;
        (self.producers.find(producer)?.last() < overdraft.up_to).then_some(overdraft)
    }

    /// Lets the publishes of a connection up to a sequence use the credit of acks in these queues.
    pub(crate) fn add_overdraft(&mut self, connection: ProducerId, up_to: Sequence, acked: Vec<(LogId, u64, u64)>) {
        let mut overdraft = self.overdraft(connection).cloned().unwrap_or_default();
        overdraft.up_to = overdraft.up_to.max(up_to.0);
        overdraft.credit.retain(|log, _| self.owner_of(*log).is_some());
        for (log, messages, bytes) in acked {
            let credit = overdraft.credit.entry(log).or_default();
            *credit = (credit.0.saturating_add(messages), credit.1.saturating_add(bytes));
            overdraft.bytes = overdraft.bytes.saturating_add(bytes);
        }
        let id = self.id_base.strip(connection);
        self.connections.set_overdraft(id, overdraft);
        self.changes.touch(DirtyKey::Connection(id));
    }

    /// The full queues among `found` that `overdraft` lets take a message. `load` is given the key of each.
    pub(crate) fn waivers(&self, overdraft: &Overdraft, found: &Found, load: impl Fn(u32) -> Load) -> Waivers {
        let waiting = found.targets.iter().filter(|it| it.verdict(self, load(it.key)) == Verdict::Wait);
        let waive = |key: u32| {
            let Load { bytes, extra, .. } = load(key);
            let queue = self.destinations.get(key);
            if queue.queue().is_none()
                || self.is_too_small(key, bytes)
                || !self.is_at_quota(key, bytes + extra.1, extra.0)
            {
                return None;
            }
            let limits = self.limits(key);
            let used = self.charged_to(queue);
            let credit = overdraft.credit.get(&queue.log_id()).copied().unwrap_or_default();
            let messages = credit_for(
                used.0.saturating_add(extra.0),
                1,
                (limits.max_messages, (limits.max_messages / ACK_MARGIN_DIVISOR).max(ACK_MARGIN_MESSAGES_MIN)),
                (credit.0, ACK_CREDIT_MESSAGES_MAX),
            )?;
            let bytes = credit_for(
                used.1.saturating_add(counted_bytes(extra.0, extra.1)),
                counted_bytes(1, bytes),
                (limits.max_bytes, limits.max_bytes / ACK_MARGIN_DIVISOR),
                (credit.1, ACK_CREDIT_BYTES_MAX),
            )?;
            Some((key, (messages, bytes)))
        };
        waiting.filter_map(|target| waive(target.key)).collect()
    }

    /// Takes what a publish that stores `bytes` has used from the overdraft of its connection, if it has one.
    pub(crate) fn use_overdraft(&mut self, producer: ProducerId, waivers: &Waivers, bytes: u64) {
        let Some(mut overdraft) = self.overdraft(producer).cloned() else { return };
        overdraft.bytes = overdraft.bytes.saturating_sub(bytes);
        for (key, used) in waivers {
            if let Some(credit) = overdraft.credit.get_mut(&self.destinations.get(*key).log_id()) {
                *credit = (credit.0.saturating_sub(used.0), credit.1.saturating_sub(used.1));
            }
        }
        let id = self.id_base.strip(producer);
        self.connections.set_overdraft(id, overdraft);
        self.changes.touch(DirtyKey::Connection(id));
    }
}
