//! The effect hash: a running hash of what applying the log has done, by which servers notice that they have diverged.
//!
//! It is replicated state, so it is in checkpoints and snapshots. It covers what clients can observe. It leaves out what may
//! differ between correct servers or builds: the order of an entry's effects, how ranges are split, the wording of errors, and
//! effects that only wake a reader.

use bytes::BytesMut;
use restante_proto::wire::frame;
use serde::Serialize;
use xxhash_rust::xxh3::{xxh3_64, xxh3_64_with_seed};

use super::effect::{BatchOutcome, Effect, Response};

/// Sums the hashes of the effects of one entry.
#[derive(Debug, Default)]
pub(crate) struct EffectHasher {
    sum: u64,
    /// Scratch space for one encoding.
    buffer: BytesMut,
}

impl EffectHasher {
    /// Adds an effect. The numbers tell the kinds apart, and never change.
    pub fn add(&mut self, effect: &Effect) {
        match effect {
            Effect::Batch { origin, sequence, outcome } => {
                self.add_one(&(0, origin, sequence, *outcome == BatchOutcome::Applied));
            }
            Effect::Sent { producer, sequence, count, result, duplicate, .. } => {
                self.add_one(&(1, producer, sequence, count, result, duplicate));
            }
            Effect::Accepted { producer, sequence, outcomes, .. } => self.add_one(&(2, producer, sequence, outcomes)),
            Effect::Responded { request_id, response, .. } => self.add_response(*request_id, response),
            Effect::Appended { registration, offset, count } => {
                self.add_range(&(4, registration), offset.0, offset.0.wrapping_add(u64::from(*count)));
            }
            Effect::Acked { registration, epoch, up_to } => self.add_one(&(5, registration, epoch, up_to)),
            Effect::Fenced { registration, epoch, by } => self.add_one(&(6, registration, epoch, by)),
            Effect::ProducerClosed { producer, .. } => self.add_one(&(7, producer)),
            Effect::Withdrawn { registration, offset, dropped } => self.add_one(&(8, registration, offset, dropped)),
            Effect::DeliveryReceipt { producer, receipt_index, sequence, outcome, .. } => {
                self.add_one(&(9, producer, receipt_index, sequence, outcome));
            }
            Effect::Leased { consumer, tags, queue, offset } => {
                let key = (10, consumer, queue, offset.0.wrapping_sub(tags.first.0));
                self.add_range(&key, tags.first.0, tags.last.0.wrapping_add(1));
            }
            Effect::LeasesExpired { consumer, tags, cancelled } => {
                self.add_range(&(11, consumer, cancelled), tags.first.0, tags.last.0.wrapping_add(1));
            }
            Effect::ConsumerDetached { link, server } => self.add_one(&(12, link, server)),
            Effect::Presence(namespace, event) => {
                self.add_one(&(13, namespace, &event.change, event.client.registration))
            }
            Effect::Skipped { origin, .. } => self.add_one(&(14, origin)),
            Effect::ConnectionEnded { connection } => self.add_one(&(15, connection)),
            Effect::JobsEnded(_) | Effect::Changed { .. } | Effect::AccessChanged | Effect::TargetSkipped { .. } => {}
            Effect::Stopped(_) | Effect::Resumed(_) => {}
        }
    }

    /// Ends the entry `index`, and returns the hash that follows `previous`. `totals` stands for the changes that have no
    /// effect of their own, such as the expiry of a queue's message.
    pub fn finish(&mut self, previous: u64, index: u64, totals: &impl Serialize) -> u64 {
        let sum = std::mem::take(&mut self.sum);
        self.hash(&(previous, index, sum, totals))
    }

    fn add_response(&mut self, request_id: u128, response: &Response) {
        let key = (3, request_id);
        match response {
            Response::Attached(attached) => self.add_one(&(key, 0, attached)),
            Response::Detached => self.add_one(&(key, 1)),
            Response::Joined { replica_id } => self.add_one(&(key, 2, replica_id)),
            Response::Acked { registration, epoch, up_to } => self.add_one(&(key, 3, registration, epoch, up_to)),
            Response::Operated(outcome) => self.add_one(&(key, 4, outcome)),
            Response::Settled { lease_ms, statuses } => statuses.iter().for_each(|(tags, status)| {
                self.add_range(&(key, 5, lease_ms, status), tags.first.0, tags.last.0.wrapping_add(1));
            }),
            Response::SessionUpdated(copied) => self.add_one(&(key, 6, copied)),
            Response::Rejected(error) => {
                let variant = frame::decode::<u32>(&frame::encode(error)).map_or(0, |(variant, _)| variant);
                self.add_one(&(key, 7, variant));
            }
        }
    }

    fn add_one(&mut self, value: &impl Serialize) {
        self.sum = self.sum.wrapping_add(self.hash(value));
    }

    /// Adds the numbers from `start` to before `end`. The terms of adjacent ranges cancel, so it does not matter where a range
    /// is split.
    fn add_range(&mut self, key: &impl Serialize, start: u64, end: u64) {
        let seed = self.hash(key);
        let [start, end] = [start, end].map(|bound| xxh3_64_with_seed(&bound.to_le_bytes(), seed));
        self.sum = self.sum.wrapping_add(end).wrapping_sub(start);
    }

    fn hash(&mut self, value: &impl Serialize) -> u64 {
        self.buffer.clear();
        frame::put_postcard(&mut self.buffer, value);
        xxh3_64(&self.buffer)
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::queue::Tags;
    use restante_proto::{ErrorCode, Id, Offset, Origin, Tag};

    use super::*;

    fn hash_of(effects: &[Effect]) -> u64 {
        let mut hasher = EffectHasher::default();
        effects.iter().for_each(|effect| hasher.add(effect));
        hasher.finish(0, 1, &())
    }

    fn leased(first: u64, last: u64, offset: u64) -> Effect {
        let tags = Tags { first: Tag(first), last: Tag(last) };
        Effect::Leased { consumer: Id(1), tags, queue: Id(2), offset: Offset(offset) }
    }

    fn rejected(error: ErrorCode) -> Effect {
        let origin = Origin { replica_id: 1, boot: 1 };
        let principal = Default::default();
        Effect::Responded { origin, principal, request_id: 1, response: Response::Rejected(error) }
    }

    #[test]
    fn order_splits_and_wording_do_not_count() {
        assert_eq!(hash_of(&[leased(1, 5, 11)]), hash_of(&[leased(3, 5, 13), leased(1, 2, 11)]));
        let invalid = |text: &str| rejected(ErrorCode::InvalidSetting(text.to_owned()));
        assert_eq!(hash_of(&[invalid("too long")]), hash_of(&[invalid("it is too long")]));
    }

    #[test]
    fn outcomes_count() {
        let all = [
            hash_of(&[]),
            hash_of(&[leased(1, 5, 11)]),
            hash_of(&[leased(1, 4, 11)]),
            hash_of(&[leased(1, 2, 11), leased(3, 5, 14)]),
            hash_of(&[rejected(ErrorCode::NoSuchQueue)]),
            hash_of(&[rejected(ErrorCode::NoSuchTopic)]),
        ];
        assert_eq!(std::collections::BTreeSet::from(all).len(), all.len());
    }
}
