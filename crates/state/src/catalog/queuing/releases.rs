//! The releases of applications. See [`restante_proto::job::declaration`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use restante_proto::job::declaration::{ReleaseInfo, ReleaseName};
use restante_proto::limits::RELEASES_PER_PAGE_MAX;
use restante_proto::request::query::Page;
use restante_proto::security::permission::Grants;
use restante_proto::{Id, NamespaceId, Time, Timestamp};
use serde::{Deserialize, Serialize};

use crate::entry::actor::Principal;

/// A release. Its id is that of the command that first announced it, without the cluster's id base.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredRelease {
    pub namespace: NamespaceId,
    pub owner: Principal,
    pub name: ReleaseName,
    /// The hashes of the names of its queues.
    pub queues: BTreeSet<u64>,
    pub created_at: Timestamp,
    /// The command that created or last activated it. The release with the higher rank is the newer one.
    pub rank: Id,
    /// The command at which it last took effect. It differs from the rank once newer releases have fallen silent.
    pub epoch: Id,
    /// Whether the declaration of this epoch is unfinished.
    pub is_pending: bool,
    /// The first and the last of its latest uninterrupted series of announcements.
    pub running_since: Time,
    pub announced_at: Time,
}

impl StoredRelease {
    /// Whether both belong to named applications, and to different ones.
    pub fn is_foreign(&self, other: &Self) -> bool {
        matches!((&self.name.application, &other.name.application), (Some(own), Some(theirs)) if own != theirs)
    }

    /// Whether `other` is an earlier release of the same named application.
    pub fn succeeds(&self, other: &Self) -> bool {
        self.name.application.is_some()
            && (self.owner, &self.name.application) == (other.owner, &other.name.application)
            && self.epoch > other.epoch
    }
}

#[derive(Debug, Default)]
pub(crate) struct Releases {
    by_id: BTreeMap<Id, StoredRelease>,
    /// Each release is listed with its owner, and with `None` for administrators.
    listed: BTreeSet<(NamespaceId, Option<Principal>, Id)>,
}

impl Releases {
    pub fn get(&self, id: Id) -> Option<&StoredRelease> {
        self.by_id.get(&id)
    }

    /// The caller must not change the namespace or the owner.
    pub fn get_mut(&mut self, id: Id) -> Option<&mut StoredRelease> {
        self.by_id.get_mut(&id)
    }

    /// The first release whose id is at least `id`.
    pub fn at_or_after(&self, id: Id) -> Option<(Id, &StoredRelease)> {
        self.by_id.range(id..).next().map(|(id, stored)| (*id, stored))
    }

    /// The releases of one owner or of a whole namespace, in id order.
    pub fn of(
        &self,
        namespace: NamespaceId,
        owner: Option<Principal>,
        after: Option<Id>,
    ) -> impl Iterator<Item = (Id, &StoredRelease)> {
        let key = |id| (namespace, owner, id);
        let start = after.map_or(Bound::Included(key(Id(0))), |id| Bound::Excluded(key(id)));
        self.listed
            .range((start, Bound::Included(key(Id(u64::MAX)))))
            .filter_map(|(.., id)| Some((*id, self.get(*id)?)))
    }

    /// The other releases of the same application. One without a name is recognized by a queue that they share.
    pub fn rivals<'a>(&'a self, of: &'a StoredRelease) -> impl Iterator<Item = (Id, &'a StoredRelease)> {
        self.of(of.namespace, Some(of.owner), None).filter(move |(_, other)| {
            other.name != of.name
                && match (&of.name.application, &other.name.application) {
                    (Some(own), Some(theirs)) => own == theirs,
                    _ => !of.queues.is_disjoint(&other.queues),
                }
        })
    }

    /// The release that is in effect instead of this one.
    pub fn superseding<'a>(&'a self, of: &'a StoredRelease) -> Option<&'a StoredRelease> {
        self.rivals(of).map(|(_, it)| it).filter(|it| it.epoch > of.epoch).max_by_key(|it| it.epoch)
    }

    /// A page of the releases that the holder of `grants` may see.
    pub fn page(&self, grants: &Grants, after: Option<Id>, limit: u32) -> Page<ReleaseInfo> {
        let owner = (!grants.is_admin()).then(|| Principal::of(grants.actor()));
        let mut all = self.of(grants.namespace(), owner, after);
        let items = all.by_ref().take((limit as usize).clamp(1, RELEASES_PER_PAGE_MAX)).map(|(id, of)| ReleaseInfo {
            id,
            name: of.name.clone(),
            created_at: of.created_at,
            superseded_by: self.superseding(of).map(|it| it.name.release.clone()),
            pending: of.is_pending,
            contested: self.rivals(of).any(|(_, it)| it.epoch > of.epoch || it.announced_at > of.announced_at),
        });
        Page { items: items.collect(), more: all.next().is_some() }
    }

    pub fn insert(&mut self, id: Id, stored: StoredRelease) {
        self.listed.extend([None, Some(stored.owner)].map(|owner| (stored.namespace, owner, id)));
        self.by_id.insert(id, stored);
    }

    pub fn remove(&mut self, id: Id) {
        let Some(stored) = self.by_id.remove(&id) else { return };
        for owner in [None, Some(stored.owner)] {
            self.listed.remove(&(stored.namespace, owner, id));
        }
    }
}
