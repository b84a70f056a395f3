//! The running leases of one consumer.
//!
//! They are stored as ranges of tags, so leasing or acking a run costs the same as one message. They are usually part of the
//! consumer's record. An AMQP consumer can hold a million, and each checkpoint would write all of them again. So once it has many,
//! they move to **pages**: records of their own, each for [`PAGE_TAGS`] consecutive tags.

use std::collections::BTreeSet;
use std::ops::{Deref, Range};

use rangemap::RangeMap;
use restante_proto::Time;
use restante_proto::queue::LeaseStatus;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// Number of tags for which one page has the leases.
const PAGE_TAGS: u64 = 1024;
/// The leases of an AMQP consumer move to pages when they have more ranges than this.
pub(crate) const UNPAGED_RANGES_MAX: u64 = 1024;

/// Leases with consecutive tags on consecutive offsets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Lease {
    /// A message's offset minus its tag, wrapping.
    pub shift: u64,
    pub deadline: Time,
    /// Whether the jobs were cancelled, and the consumer is yet to confirm that their code has ended.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub is_cancelled: bool,
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub granted_at: Option<Time>,
    /// Set if the consumer must stop the jobs, and can no longer extend the leases. `is_cancelled` is then set too, because that
    /// is what the consumer is told.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub stop: Option<Stop>,
    /// The time from which the queue's job timeout counts, if that is not `granted_at`.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub timed_from: Option<Time>,
}

/// What happens to a stopped job when its lease ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Stop {
    /// It is cancelled.
    Cancel,
    /// It is ready again.
    Requeue,
    /// Its attempt fails, because it has reached the job timeout.
    Timeout,
    /// Its attempt fails, because its consumer was disconnected and its queue never starts a job twice.
    Disconnect,
}

impl Lease {
    pub(super) fn status(self) -> LeaseStatus {
        if self.is_cancelled { LeaseStatus::Cancelled } else { LeaseStatus::Leased }
    }

    /// What happens to the jobs when the leases end, if their consumer was told to stop them.
    pub fn pending_stop(self) -> Option<Stop> {
        self.stop.or(self.is_cancelled.then_some(Stop::Cancel))
    }

    /// The time from which the queue's job timeout counts.
    pub fn timed_from(self) -> Option<Time> {
        self.timed_from.or(self.granted_at)
    }

    /// The offsets of the leases with these tags.
    pub fn offsets(self, tags: &Range<u64>) -> Range<u64> {
        tags.start.wrapping_add(self.shift)..tags.end.wrapping_add(self.shift)
    }
}

/// The value of a page: ranges of tags with their leases, in order.
pub(crate) type LeasePage = Vec<(Range<u64>, Lease)>;

/// The leases of a consumer by tag. They are encoded as a list, which is empty if they are in pages.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) struct Leases {
    by_tag: RangeMap<u64, Lease>,
    /// `None` unless the leases are in pages.
    paged: Option<Box<Paged>>,
}

/// What a consumer with many leases keeps in memory.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct Paged {
    /// The pages that have changed since they were last taken.
    changed: BTreeSet<u64>,
    /// The [`Lease::shift`] of each leased offset, so that finding a job's lease needs no scan.
    shifts: RangeMap<u64, u64>,
}

impl Paged {
    fn note_change(&mut self, tags: &Range<u64>) {
        self.changed.extend(tags.start / PAGE_TAGS..tags.end.div_ceil(PAGE_TAGS));
    }
}

impl Deref for Leases {
    type Target = RangeMap<u64, Lease>;

    fn deref(&self) -> &Self::Target {
        &self.by_tag
    }
}

fn tags_of_page(page: u64) -> Range<u64> {
    page.saturating_mul(PAGE_TAGS)..page.saturating_add(1).saturating_mul(PAGE_TAGS)
}

impl Leases {
    /// Adds leases, or changes them without changing their offsets.
    pub fn insert(&mut self, tags: Range<u64>, lease: Lease) {
        if let Some(paged) = &mut self.paged {
            paged.note_change(&tags);
            paged.shifts.insert(lease.offsets(&tags), lease.shift);
        }
        self.by_tag.insert(tags, lease);
    }

    /// Removes `tags`, which must all have the same lease.
    pub fn remove(&mut self, tags: Range<u64>) {
        if let Some(paged) = &mut self.paged
            && let Some(lease) = self.by_tag.get(&tags.start)
        {
            paged.note_change(&tags);
            paged.shifts.remove(lease.offsets(&tags));
        }
        self.by_tag.remove(tags);
    }

    /// Removes all leases, and returns them.
    pub fn take_all(&mut self) -> RangeMap<u64, Lease> {
        if let Some(paged) = &mut self.paged {
            self.by_tag.iter().for_each(|(tags, _)| paged.note_change(tags));
            paged.shifts.clear();
        }
        std::mem::take(&mut self.by_tag)
    }

    /// The tag of the lease on `offset`.
    pub fn tag_of(&self, offset: u64) -> Option<u64> {
        let shift = match &self.paged {
            Some(paged) => *paged.shifts.get(&offset)?,
            None => self.by_tag.iter().find(|(tags, lease)| lease.offsets(tags).contains(&offset))?.1.shift,
        };
        Some(offset.wrapping_sub(shift))
    }

    /// The leases within `tags`.
    pub fn within(&self, tags: Range<u64>) -> impl Iterator<Item = (Range<u64>, Lease)> {
        let Range { start, end } = tags;
        let clamp = move |(tags, lease): (&Range<u64>, &Lease)| (tags.start.max(start)..tags.end.min(end), *lease);
        self.by_tag.overlapping(tags).map(clamp).filter(|(tags, _)| !tags.is_empty())
    }

    /// Moves the leases to pages, which all count as changed.
    pub fn move_to_pages(&mut self) {
        let all = self.take_all();
        self.paged = Some(Box::default());
        all.into_iter().for_each(|(tags, lease)| self.insert(tags, lease));
    }

    pub fn take_changed_pages(&mut self) -> BTreeSet<u64> {
        self.paged.as_mut().map(|paged| std::mem::take(&mut paged.changed)).unwrap_or_default()
    }

    /// The number of the first page from `page` on that has leases.
    pub fn next_page(&self, page: u64) -> Option<u64> {
        self.paged.as_ref()?;
        self.within(tags_of_page(page).start..u64::MAX).next().map(|(tags, _)| tags.start / PAGE_TAGS)
    }

    /// The value of a page, unless it has no leases.
    pub fn page(&self, page: u64) -> Option<LeasePage> {
        Some(Vec::from_iter(self.within(tags_of_page(page)))).filter(|leases| !leases.is_empty())
    }

    /// Adds a stored page. Returns whether it is valid.
    pub fn load_page(&mut self, page: u64, leases: LeasePage) -> bool {
        let Range { start, end } = tags_of_page(page);
        let is_valid = leases.iter().all(|(tags, lease)| {
            !tags.is_empty() && !lease.offsets(tags).is_empty() && start <= tags.start && tags.end <= end
        });
        if is_valid {
            leases.iter().for_each(|(tags, lease)| self.insert(tags.clone(), *lease));
            self.take_changed_pages();
        }
        is_valid && self.page(page) == Some(leases)
    }
}

impl Serialize for Leases {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let none = RangeMap::new();
        as_list::serialize(if self.paged.is_some() { &none } else { &self.by_tag }, serializer)
    }
}

impl<'de> Deserialize<'de> for Leases {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Ok(Self { by_tag: as_list::deserialize(deserializer)?, paged: None })
    }
}

/// Encodes a [`RangeMap`] as a list. Unlike the crate's own encoding, it rejects an empty range instead of panicking.
pub(super) mod as_list {
    use std::ops::Range;

    use rangemap::RangeMap;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<V: Serialize, S: Serializer>(map: &RangeMap<u64, V>, serializer: S) -> Result<S::Ok, S::Error> {
        map.iter().collect::<Vec<_>>().serialize(serializer)
    }

    pub fn deserialize<'de, V, D>(deserializer: D) -> Result<RangeMap<u64, V>, D::Error>
    where
        V: Deserialize<'de> + Clone + Eq,
        D: Deserializer<'de>,
    {
        let list = Vec::<(Range<u64>, V)>::deserialize(deserializer)?;
        if list.iter().any(|(range, _)| range.is_empty()) {
            return Err(D::Error::custom("empty range"));
        }
        Ok(list.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn lease(shift: u64) -> Lease {
        Lease { shift, deadline: Time(0), is_cancelled: false, granted_at: None, stop: None, timed_from: None }
    }

    #[test]
    fn pages_hold_all_leases_and_a_change_touches_only_its_own() {
        let mut leases = Leases::default();
        leases.insert(1..2 * PAGE_TAGS, lease(0));
        leases.insert(9 * PAGE_TAGS..9 * PAGE_TAGS + 1, lease(1));
        leases.move_to_pages();
        assert_eq!(leases.take_changed_pages(), [0, 1, 9].into());
        leases.remove(PAGE_TAGS + 5..PAGE_TAGS + 6);
        assert_eq!(leases.take_changed_pages(), [1].into());
        let tags = [PAGE_TAGS + 5, PAGE_TAGS + 6, 9 * PAGE_TAGS + 1].map(|offset| leases.tag_of(offset));
        assert_eq!(tags, [None, Some(PAGE_TAGS + 6), Some(9 * PAGE_TAGS)]);

        let mut loaded = Leases::default();
        loaded.move_to_pages();
        for page in std::iter::successors(leases.next_page(0), |page| leases.next_page(page + 1)) {
            assert!(loaded.load_page(page, leases.page(page).unwrap()));
        }
        assert_eq!(loaded, leases);
        assert!(!loaded.load_page(3, leases.page(9).unwrap()), "its tags belong to another page");
    }
}
