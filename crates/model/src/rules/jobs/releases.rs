//! The releases of applications. The newest one that is running decides the queue settings and the schedules.

use restante_proto::job::declaration::{Announced, Announcement, ReleaseChange, ReleaseInfo};
use restante_proto::job::schedule::Schedule;
use restante_proto::queue::QueueSetting;
use restante_proto::request::operation::Outcome;
use restante_proto::security::auth::Actor;
use restante_proto::{ErrorCode, Id, Name, Time, limits};

use crate::rules::destinations::queues::last_of_each;
use crate::state::{ensure, invalid};
use crate::{Applied, Model, Owner, StoredRelease};

impl StoredRelease {
    /// Whether both belong to named applications, and to different ones.
    fn is_foreign(&self, other: &Self) -> bool {
        matches!((&self.name.application, &other.name.application), (Some(own), Some(theirs)) if own != theirs)
    }

    /// Whether `other` is another release of the same application. Without a name, a shared queue decides.
    fn is_rival(&self, other: &Self) -> bool {
        let is_same_application = match self.name.application.as_ref().zip(other.name.application.as_ref()) {
            Some((own, theirs)) => own == theirs,
            None => self.queues.iter().any(|queue| other.queues.contains(queue)),
        };
        is_same_application && self.owner == other.owner && self.name != other.name
    }

    fn succeeds(&self, other: &Self) -> bool {
        self.is_rival(other) && self.epoch > other.epoch && [self, other].iter().all(|it| it.name.application.is_some())
    }
}

impl Model {
    fn superseding(&self, own: &StoredRelease) -> Option<&StoredRelease> {
        self.releases.values().filter(|it| own.is_rival(it) && it.epoch > own.epoch).max_by_key(|it| it.epoch)
    }

    fn may_see_release(&self, actor: &Actor, release: &StoredRelease) -> bool {
        release.owner == Owner::of(actor) || (release.owner.namespace == actor.namespace && self.is_admin(actor))
    }

    pub(crate) fn list_releases(&self, actor: &Actor, after: Option<Id>) -> Vec<ReleaseInfo> {
        let visible = self.releases.iter().filter(|(id, it)| Some(**id) > after && self.may_see_release(actor, it));
        Vec::from_iter(visible.map(|(id, own)| ReleaseInfo {
            id: *id,
            name: own.name.clone(),
            created_at: own.created_at,
            superseded_by: self.superseding(own).map(|it| it.name.release.clone()),
            pending: own.is_pending,
            contested: self.superseding(own).is_some()
                || self.releases.values().any(|it| own.is_rival(it) && it.announced_at > own.announced_at),
        }))
    }

    /// A new release takes effect. A known one does so again once it has outlasted all newer ones.
    pub(in crate::rules) fn announce_release(
        &mut self,
        call: &Applied,
        announcement: Announcement,
    ) -> Result<Outcome, ErrorCode> {
        announcement.check()?;
        let known = self.releases.keys_where(|it| it.owner == call.owner() && it.name == announcement.name);
        let id = match known.first() {
            Some(id) => *id,
            None => self.add_release(call, announcement)?,
        };
        let mut own = self.releases[&id].clone();
        let now = self.now.elapsed;
        if now.0 - std::mem::replace(&mut own.announced_at, now).0 > limits::RELEASE_GAP_MS_MAX {
            own.running_since = now;
        }
        let is_recent = |time: Time| now.0 - time.0 < limits::RELEASE_SILENCE_MS;
        let mut newer = self.releases.values().filter(|it| own.is_rival(it) && it.rank > own.rank);
        let must_wait = newer.any(|it| is_recent(it.announced_at) || is_recent(own.running_since));
        drop(newer);
        if !must_wait && self.superseding(&own).is_some() {
            own.epoch = call.id;
            own.is_pending = true;
        }
        let announced = Announced { id, superseded: self.superseding(&own).is_some(), pending: own.is_pending };
        self.releases.put(id, own);
        Ok(Outcome::Announced(announced))
    }

    fn add_release(&mut self, call: &Applied, Announcement { name, queues }: Announcement) -> Result<Id, ErrorCode> {
        let new = StoredRelease {
            owner: call.owner(),
            name,
            queues,
            created_at: self.now.utc,
            rank: call.id,
            epoch: call.id,
            is_pending: true,
            running_since: self.now.elapsed,
            announced_at: self.now.elapsed,
        };
        let mut history =
            self.releases.keys_where(|it| new.is_rival(it) && it.name.application == new.name.application);
        let mut all = self.releases.keys_where(|it| it.owner == new.owner);
        history.sort_by_key(|id| self.releases[id].announced_at);
        all.sort_by_key(|id| (!self.schedules_of(*id).is_empty(), self.releases[id].announced_at));
        if history.len() >= limits::RELEASES_PER_APPLICATION_MAX {
            self.releases.take(&history[0]);
        } else if all.len() >= limits::RELEASES_PER_USER_MAX {
            self.releases.take(&all[0]);
        } else {
            self.check_storage(call, limits::RELEASE_COST_BYTES)?;
        }
        self.releases.put(call.id, new);
        Ok(call.id)
    }

    fn schedules_of(&self, release: Id) -> Vec<Id> {
        self.schedules.keys_where(|it| it.claim.as_ref().is_some_and(|(holder, _)| *holder == release))
    }

    pub(in crate::rules) fn change_release(
        &mut self,
        call: &Applied,
        id: Id,
        change: ReleaseChange,
    ) -> Result<Outcome, ErrorCode> {
        let found = self.releases.get(&id).filter(|it| self.may_see_release(&call.actor, it));
        let own = found.ok_or(ErrorCode::NoSuchRelease)?.clone();
        let now = self.now.elapsed;
        match change {
            ReleaseChange::Activate => {
                let rank = call.id;
                let epoch = call.id;
                let running_since = now;
                let announced_at = now;
                self.releases
                    .put(id, StoredRelease { rank, epoch, is_pending: true, running_since, announced_at, ..own });
                Ok(Outcome::Done)
            }
            ReleaseChange::Delete => {
                self.releases.take(&id);
                Ok(Outcome::Done)
            }
            _ if own.owner != call.owner() => Err(ErrorCode::NoSuchRelease),
            _ if !own.is_pending && self.superseding(&own).is_some() => Ok(Outcome::Superseded),
            ReleaseChange::Queue { queue, settings, defaults } => {
                self.claim_settings(call, id, &queue, settings, defaults)
            }
            ReleaseChange::Schedule { name, schedule } => self.claim_schedule(call, id, name, *schedule),
            ReleaseChange::Finish { is_complete } => Ok(self.finish_declaration(id, is_complete)),
        }
    }

    /// A setting that a later release holds stays. One that only an earlier release gives returns to another application's
    /// value or to its default, unless it was changed.
    fn claim_settings(
        &mut self,
        call: &Applied,
        release: Id,
        name: &Name,
        settings: Vec<QueueSetting>,
        defaults: Option<Vec<QueueSetting>>,
    ) -> Result<Outcome, ErrorCode> {
        let own = &self.releases[&release];
        let of = self.queue(call.namespace(), name)?;
        let held_by = |is_holder: &dyn Fn(&StoredRelease) -> bool| {
            let claims = of.queue.claims.iter().filter(|(_, holder)| self.releases.get(holder).is_some_and(is_holder));
            Vec::from_iter(claims.map(|(setting, _)| setting.clone()))
        };
        let find =
            |list: &[QueueSetting], field: &QueueSetting| list.iter().rfind(|it| it.has_field_of(field)).cloned();
        let later = held_by(&|it| it.epoch > own.epoch);
        let (mut wanted, withheld): (Vec<_>, Vec<_>) =
            last_of_each(&settings).into_iter().partition(|it| find(&later, it).is_none());
        let foreign = held_by(&|it| own.is_foreign(it));
        let mut restored = Vec::new();
        let mut ended = Vec::new();
        for old in held_by(&|it| own.succeeds(it)) {
            let Some(defaults) = defaults.as_ref().filter(|_| find(&settings, &old).is_none()) else { continue };
            let theirs = find(&foreign, &old);
            ended.extend(theirs.clone());
            match theirs {
                _ if of.queue.settings.value_of(&old) != old => {}
                Some(theirs) => restored.push(theirs),
                None => wanted.push(find(defaults, &old).unwrap_or_else(|| old.initial())),
            }
        }
        ended.extend(wanted.clone());
        let id = of.id;
        let mut claims = of.queue.claims.clone();
        claims.retain(|(setting, holder)| {
            self.releases.get(holder).is_some_and(|it| own.is_foreign(it) || find(&ended, setting).is_none())
        });
        claims.extend(wanted.iter().map(|setting| (setting.clone(), release)));
        self.redeclare_queue(call, id, [wanted, restored].concat())?;
        self.destinations[&id].queue.claims = claims.split_off(claims.len().saturating_sub(limits::QUEUE_CLAIMS_MAX));
        let agrees = later.iter().all(|theirs| find(&withheld, theirs).is_none_or(|own| own == *theirs));
        Ok(if agrees { Outcome::Done } else { Outcome::Superseded })
    }

    fn claim_schedule(
        &mut self,
        call: &Applied,
        release: Id,
        name: Name,
        schedule: Schedule,
    ) -> Result<Outcome, ErrorCode> {
        self.check_schedule(call, &schedule)?;
        let own = self.releases[&release].clone();
        let found = self.find_schedule(call.namespace(), &name).map(|(id, old)| (id, old.clone()));
        if let Some((id, old)) = &found {
            ensure(old.creator.0 == own.owner || self.may_change_schedule(&call.actor, old), ErrorCode::NotOwner)?;
            let plain =
                old.creator.1.as_ref().filter(|_| old.creator.0 == own.owner && old.status.declared_by.is_none());
            let is_repeated = old.claim.as_ref().map(|(_, last)| last).or(plain) == Some(&schedule);
            let holder = old.claim.as_ref().and_then(|(holder, _)| self.releases.get(holder));
            if holder.is_some_and(|it| it.epoch > own.epoch) {
                return Ok(if is_repeated { Outcome::Done } else { Outcome::Superseded });
            }
            if holder.is_some_and(|it| own.is_foreign(it)) {
                return ensure(is_repeated, invalid("another application declares it")).map(|()| Outcome::Done);
            }
            let is_same = old.schedule == schedule;
            if (is_same && !old.sends_for(&own.owner)) || (!is_same && (!is_repeated || self.is_edit_orphaned(old))) {
                self.replace_schedule(call, *id, schedule.clone())?;
            }
            if old.status.omitted_by.is_some() {
                self.pause_schedule(*id, false);
            }
        } else {
            self.put_schedule(call, name, schedule.clone())?;
            self.schedules[&call.id].creator.1 = None;
        }
        let (id, outcome) = found.map_or((call.id, Outcome::Created), |(id, _)| (id, Outcome::Done));
        let stored = &mut self.schedules[&id];
        stored.claim = Some((release, schedule));
        stored.status.declared_by = Some(own.name);
        Ok(outcome)
    }

    /// A complete declaration pauses the running schedules that are as earlier releases of the application left them.
    fn finish_declaration(&mut self, release: Id, is_complete: bool) -> Outcome {
        let own = self.releases[&release].clone();
        let mut omitted = Vec::new();
        let mut messages = 0;
        for earlier in self.releases.keys_where(|it| is_complete && own.succeeds(it)) {
            self.releases[&earlier].is_pending = false;
            omitted.extend(self.schedules_of(earlier));
        }
        let more = omitted.len() >= limits::OMITTED_PER_STEP_MAX;
        for id in omitted.into_iter().take(limits::OMITTED_PER_STEP_MAX) {
            let stored = &mut self.schedules[&id];
            let replaced = stored.claim.take().filter(|(_, it)| *it != stored.schedule || !stored.is_owner(&own.owner));
            stored.claim = replaced.map(|(_, declared)| (release, declared));
            if stored.claim.is_none() && !stored.status.paused {
                self.pause_schedule(id, true);
                self.schedules[&id].status.omitted_by = Some(own.name.clone());
                messages += 1;
            }
        }
        self.releases[&release].is_pending &= more;
        Outcome::Removed { messages, more, as_of: None }
    }
}
