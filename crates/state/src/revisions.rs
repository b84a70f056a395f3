//! Keeps a delayed copy of a client update from undoing a later one, without serializing unrelated updates.
//!
//! Each update advances the client's revision and names the revision that its caller knew. It conflicts only with a
//! later update of the same *subject* (one topic, one filter, or the inbox settings) by another writer.

use std::collections::BTreeMap;

use restante_proto::sharing::ClientUpdate;
use restante_proto::{ErrorCode, RegistrationId};
use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

/// Maximum number of subjects remembered per client. When it is reached they are all forgotten, which costs each update
/// in flight one retry.
const SUBJECTS_MAX: usize = 256;

/// The revision of a client's configuration and its recent updates. Part of the client's checkpoint record.
#[derive(Debug, Clone, Default, Serialize, Deserialize)]
pub(super) struct Revisions {
    current: u64,
    /// Nothing is known about the updates up to this revision.
    floor: u64,
    /// The revision and writer of each subject's last update after `floor`, by the subject's hash. A collision only
    /// causes a retry.
    subjects: BTreeMap<u64, (u64, u64)>,
}

impl Revisions {
    /// Revisions start at the registration's id, so that an update for an earlier registration of the name is rejected.
    pub fn new(registration: RegistrationId) -> Self {
        Self { current: registration.0, floor: registration.0, subjects: BTreeMap::new() }
    }

    pub fn current(&self) -> u64 {
        self.current
    }

    /// Records an update by a `writer` that knew the revision `expected`.
    ///
    /// # Errors
    /// [`ErrorCode::RevisionMismatch`] if the update may conflict with a later one.
    pub fn advance(&mut self, expected: u64, writer: u64, change: ClientUpdate<'_>) -> Result<(), ErrorCode> {
        let subject = match change {
            ClientUpdate::SetInbox(_) => 0,
            ClientUpdate::Subscribe(topic, _) | ClientUpdate::Unsubscribe(topic) => {
                xxh3_64_with_seed(topic.as_bytes(), 1)
            }
            ClientUpdate::SubscribeFilter(filter, _) | ClientUpdate::UnsubscribeFilter(filter) => {
                xxh3_64_with_seed(filter.as_bytes(), 2)
            }
        };
        let last = self.subjects.get(&subject).copied();
        let conflicts = last.is_some_and(|(revision, last_writer)| revision > expected && last_writer != writer);
        if conflicts || !(self.floor..=self.current).contains(&expected) {
            return Err(ErrorCode::RevisionMismatch { current: self.current });
        }
        if last.is_none() && self.subjects.len() >= SUBJECTS_MAX {
            self.subjects.clear();
            self.floor = self.current;
        }
        self.current = self.current.saturating_add(1);
        self.subjects.insert(subject, (self.current, writer));
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use restante_proto::Id;

    use super::*;

    #[test]
    fn delayed_update_cannot_undo_a_later_one() {
        let mut revisions = Revisions::new(Id(100));
        let (on, off) = (ClientUpdate::Subscribe("news", Default::default()), ClientUpdate::Unsubscribe("news"));
        let mismatch = |current| Err(ErrorCode::RevisionMismatch { current });
        assert_eq!(revisions.advance(99, 1, on), mismatch(100), "an earlier registration");
        assert_eq!(revisions.advance(100, 2, on), Ok(()));
        assert_eq!(revisions.advance(100, 2, off), Ok(()), "the same writer");
        assert_eq!(
            revisions.advance(100, 1, ClientUpdate::SubscribeFilter("news", Default::default())),
            Ok(()),
            "another subject"
        );
        assert_eq!(revisions.advance(100, 1, on), mismatch(103));
        for n in 0..SUBJECTS_MAX {
            assert_eq!(
                revisions.advance(revisions.current(), 2, ClientUpdate::Subscribe(&n.to_string(), Default::default())),
                Ok(())
            );
        }
        assert!(revisions.subjects.len() <= SUBJECTS_MAX);
        assert_eq!(revisions.advance(100, 1, on), mismatch(revisions.current()), "the subject is forgotten");
    }
}
