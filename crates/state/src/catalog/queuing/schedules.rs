//! The schedules of all namespaces. See [`restante_proto::job::schedule`].

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Bound;

use restante_proto::job::schedule::{OverlapPolicy, Schedule, ScheduleStatus};
use restante_proto::limits::OBJECT_COST_BYTES;
use restante_proto::messaging::sharing::Address;
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::{Id, Name, NamespaceId, Timestamp};
use serde::{Deserialize, Serialize};

use crate::catalog::security::co_owners::CoOwners;
use crate::entry::actor::Principal;

/// A schedule. Its id is that of the command that created it, without the cluster's id base.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct StoredSchedule {
    pub namespace: NamespaceId,
    pub name: Name,
    /// Its first owner, whose account it is charged to.
    pub owner: Principal,
    /// Who created it, and the digest of the definition that this user last declared without a release. So a worker of 0.2
    /// that repeats its declaration does not undo that of a release.
    pub creator: (Principal, u128),
    /// The message of the last occurrence. Unlike `status.last`, it ignores runs on request.
    pub last_occurrence: Option<Id>,
    pub schedule: Schedule,
    pub status: ScheduleStatus,
    /// Raised by every change, so that a step which was computed before is ignored.
    pub revision: u64,
    /// When the leader must compute the next step. `None` if it is paused or has no further occurrence.
    pub due: Option<Timestamp>,
    /// The release that last declared it, and the digest of that definition. `None` once a later release has omitted it.
    #[serde(default, with = "restante_proto::release::v0_3")]
    pub claim: Option<(Id, u128)>,
    /// The further users who have repeated or edited it.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub co_owners: CoOwners,
    /// The owners who have stated its message and its destination since those were edited. It sends only for them. Empty if it
    /// sends for all owners.
    #[serde(default, with = "restante_proto::release::v0_4")]
    pub editors: CoOwners,
}

/// What a schedule counts against storage quotas, in bytes.
pub(crate) fn schedule_bytes(schedule: &Schedule) -> u64 {
    OBJECT_COST_BYTES + (schedule.content_bytes() + schedule.to.name().map_or(0, |name| name.len())) as u64
}

impl StoredSchedule {
    /// Whether it is blocked or omitted, or has skipped its occurrences for longer than its `missed_after_ms`.
    fn may_have_stopped(&self) -> bool {
        let Self { schedule, status, .. } = self;
        let is_silent = status.last.is_some_and(|(at, _)| at.plus_ms(schedule.missed_after_ms) < status.handled_up_to);
        let skips = schedule.overlap == OverlapPolicy::Skip && !status.paused;
        status.blocked.is_some() || status.omitted_by.is_some() || (skips && is_silent)
    }

    /// Whether `grants` allow one action on its queue, or another on its topic.
    pub fn allows(&self, grants: &Grants, on_queue: Action, on_topic: Action) -> bool {
        match &self.schedule.to {
            Address::Queue(queue) => grants.allows(on_queue, Kind::Queue, queue),
            Address::Topic(topic) => grants.allows(on_topic, Kind::Topic, topic),
            Address::Inbox(_) | Address::Broadcast => false,
        }
    }

    /// Whether the holder of `grants`, who is `caller`, may change it and read its message.
    pub fn may_change(&self, caller: Principal, grants: &Grants) -> bool {
        self.is_owner(caller) || self.allows(grants, Action::Manage, Action::Manage)
    }

    pub fn is_owner(&self, user: Principal) -> bool {
        user == self.owner || self.co_owners.contains(user)
    }

    /// Whether it may send with the permissions of `user`.
    pub fn sends_for(&self, user: Principal) -> bool {
        if self.editors.is_empty() { self.is_owner(user) } else { self.editors.contains(user) }
    }

    pub fn is_visible(&self, caller: Principal, grants: &Grants) -> bool {
        self.may_change(caller, grants) || self.allows(grants, Action::Monitor, Action::Monitor)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Schedules {
    by_id: BTreeMap<Id, Box<StoredSchedule>>,
    by_name: BTreeMap<NamespaceId, BTreeMap<Name, Id>>,
    by_due: BTreeMap<NamespaceId, BTreeSet<(Timestamp, Id)>>,
    stopped: BTreeSet<(NamespaceId, Id)>,
    by_release: BTreeSet<(Id, Id)>,
}

impl Schedules {
    pub fn len(&self) -> u64 {
        self.by_id.len() as u64
    }

    pub fn get(&self, id: Id) -> Option<&StoredSchedule> {
        self.by_id.get(&id).map(|stored| &**stored)
    }

    pub fn find(&self, namespace: NamespaceId, name: &str) -> Option<(Id, &StoredSchedule)> {
        let id = *self.by_name.get(&namespace)?.get(name)?;
        Some((id, self.get(id)?))
    }

    /// The first schedule whose id is at least `id`.
    pub fn at_or_after(&self, id: Id) -> Option<(Id, &StoredSchedule)> {
        self.by_id.range(id..).next().map(|(id, stored)| (*id, &**stored))
    }

    /// The schedules of a namespace after `name`, in name order.
    pub fn after(&self, namespace: NamespaceId, name: Option<&Name>) -> impl Iterator<Item = &StoredSchedule> {
        let range = (name.map_or(Bound::Unbounded, Bound::Excluded), Bound::Unbounded);
        let names = self.by_name.get(&namespace).into_iter().flat_map(move |names| names.range::<Name, _>(range));
        names.filter_map(|(_, id)| self.get(*id))
    }

    /// The namespaces that have a schedule whose next step is due at `now`, in id order.
    pub fn due_namespaces(&self, now: Timestamp) -> impl Iterator<Item = NamespaceId> {
        self.by_due.iter().filter(move |(_, all)| all.first().is_some_and(|(due, _)| *due <= now)).map(|(id, _)| *id)
    }

    /// The schedules of a namespace whose next step is due at `now`, the most overdue first.
    pub fn due(&self, namespace: NamespaceId, now: Timestamp) -> impl Iterator<Item = (Id, &StoredSchedule)> {
        let due = self.by_due.get(&namespace).into_iter().flat_map(move |all| all.range(..=(now, Id(u64::MAX))));
        due.filter_map(|(_, id)| Some((*id, self.get(*id)?)))
    }

    pub fn count_in(&self, namespace: NamespaceId) -> u64 {
        self.by_name.get(&namespace).map_or(0, |names| names.len() as u64)
    }

    /// The schedules of a namespace that may have stopped sending, from the id `from` on.
    pub fn stopped(&self, namespace: NamespaceId, from: Id) -> impl Iterator<Item = (Id, &StoredSchedule)> {
        let ids = self.stopped.range((namespace, from)..=(namespace, Id(u64::MAX)));
        ids.filter_map(|(_, id)| Some((*id, self.get(*id)?)))
    }

    /// The schedules that a release holds, in id order.
    pub fn declared_by(&self, release: Id) -> impl Iterator<Item = Id> {
        self.by_release.range((release, Id(0))..=(release, Id(u64::MAX))).map(|(_, id)| *id)
    }

    /// Adds a schedule whose id and name are unused.
    pub fn insert(&mut self, id: Id, stored: StoredSchedule) {
        self.by_name.entry(stored.namespace).or_default().insert(stored.name.clone(), id);
        self.by_due.entry(stored.namespace).or_default().extend(stored.due.map(|due| (due, id)));
        self.stopped.extend(stored.may_have_stopped().then_some((stored.namespace, id)));
        self.by_release.extend(stored.claim.map(|(release, _)| (release, id)));
        self.by_id.insert(id, Box::new(stored));
    }

    /// Changes anything but a schedule's name.
    pub fn update(&mut self, id: Id, change: impl FnOnce(&mut StoredSchedule)) {
        let Some(stored) = self.by_id.get_mut(&id) else { return };
        stored.due.map(|due| self.by_due.entry(stored.namespace).or_default().remove(&(due, id)));
        self.stopped.remove(&(stored.namespace, id));
        stored.claim.map(|(release, _)| self.by_release.remove(&(release, id)));
        change(stored);
        self.by_release.extend(stored.claim.map(|(release, _)| (release, id)));
        self.stopped.extend(stored.may_have_stopped().then_some((stored.namespace, id)));
        self.by_due.entry(stored.namespace).or_default().extend(stored.due.map(|due| (due, id)));
    }

    pub fn remove(&mut self, id: Id) {
        let Some(stored) = self.by_id.remove(&id) else { return };
        stored.due.map(|due| self.by_due.entry(stored.namespace).or_default().remove(&(due, id)));
        self.stopped.remove(&(stored.namespace, id));
        stored.claim.map(|(release, _)| self.by_release.remove(&(release, id)));
        let names = self.by_name.entry(stored.namespace).or_default();
        names.remove(&stored.name);
        if names.is_empty() {
            self.by_name.remove(&stored.namespace);
            self.by_due.remove(&stored.namespace);
        }
    }
}
