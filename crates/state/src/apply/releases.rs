//! Orders the releases of applications, and applies their declarations.

use restante_proto::job::declaration::{Announced, Announcement, ReleaseChange};
use restante_proto::job::schedule::Schedule;
use restante_proto::limits::usage::Resource;
use restante_proto::queue::QueueSetting;
use restante_proto::request::operation::Outcome;
use restante_proto::{ErrorCode, Id, Name, Time, limits};
use xxhash_rust::xxh3::xxh3_64;

use super::{queues, schedules};
use crate::catalog::changes::DirtyKey;
use crate::catalog::queuing::releases::StoredRelease;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::logs::Logs;

fn update(logs: &mut Logs<'_>, id: Id, change: impl FnOnce(&mut StoredRelease)) {
    if let Some(stored) = logs.catalog.releases.get_mut(id) {
        change(stored);
        logs.catalog.changes.touch(DirtyKey::Release(id));
    }
}

pub(super) fn remove(logs: &mut Logs<'_>, id: Id) {
    logs.catalog.releases.remove(id);
    logs.catalog.changes.touch(DirtyKey::Release(id));
}

pub(super) fn announce(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    announcement: Announcement,
) -> Result<Announced, ErrorCode> {
    announcement.check()?;
    let releases = &logs.catalog.releases;
    let now = logs.catalog.time;
    let known =
        releases.of(context.namespace(), Some(context.principal()), None).find(|(_, it)| it.name == announcement.name);
    let Some((id, mut own)) = known.map(|(id, it)| (id, it.clone())) else { return add(logs, context, announcement) };
    let age = |time: Time| now.0.saturating_sub(time.0);
    // Silence counts only while this release is heard, so that an outage of the cluster rolls nothing back.
    if age(own.announced_at) > limits::RELEASE_GAP_MS_MAX {
        own.running_since = now;
    }
    own.announced_at = now;
    let is_silent = |it: &StoredRelease| age(it.announced_at.max(own.running_since)) >= limits::RELEASE_SILENCE_MS;
    let mut superseded = releases.superseding(&own).is_some();
    if superseded && releases.rivals(&own).all(|(_, it)| it.rank < own.rank || is_silent(it)) {
        own.epoch = context.id;
        own.is_pending = true;
        superseded = false;
    }
    let pending = own.is_pending;
    update(logs, id, |stored| *stored = own);
    Ok(Announced { id, superseded, pending })
}

/// Stores a new release. At a limit, it replaces the one that was announced least recently.
fn add(logs: &mut Logs<'_>, context: CommandContext<'_>, announcement: Announcement) -> Result<Announced, ErrorCode> {
    let id = context.id;
    let (namespace, owner) = context.account();
    let now = logs.catalog.time;
    let new = StoredRelease {
        namespace,
        owner,
        name: announcement.name,
        queues: announcement.queues.iter().map(|queue| xxh3_64(queue.as_bytes())).collect(),
        created_at: logs.catalog.utc,
        rank: id,
        epoch: id,
        is_pending: true,
        running_since: now,
        announced_at: now,
    };
    let releases = &logs.catalog.releases;
    let history = Vec::from_iter(releases.rivals(&new).filter(|(_, it)| it.name.application == new.name.application));
    let all = Vec::from_iter(releases.of(namespace, Some(owner), None));
    let oldest = if history.len() >= limits::RELEASES_PER_APPLICATION_MAX {
        history.iter().min_by_key(|(_, it)| it.announced_at)
    } else if all.len() >= limits::RELEASES_PER_USER_MAX {
        // The current release of an application that is rarely deployed is old too, but still has its schedules.
        all.iter().min_by_key(|(id, it)| (logs.catalog.schedules.declared_by(*id).next().is_some(), it.announced_at))
    } else {
        None
    };
    match oldest.map(|(id, _)| *id) {
        Some(oldest) => remove(logs, oldest),
        None => logs.catalog.check_new(context.acting, Resource::Schedules, limits::RELEASE_COST_BYTES)?,
    }
    logs.catalog.releases.insert(id, new);
    logs.catalog.changes.touch(DirtyKey::Release(id));
    Ok(Announced { id, superseded: false, pending: true })
}

pub(super) fn change(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    id: Id,
    change: ReleaseChange,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let administers = matches!(change, ReleaseChange::Activate | ReleaseChange::Delete)
        && logs.catalog.access.is_admin(&context.acting.actor);
    let found = logs.catalog.releases.get(id).filter(|it| it.namespace == context.namespace());
    let own =
        found.filter(|it| administers || it.owner == context.principal()).ok_or(ErrorCode::NoSuchRelease)?.clone();
    let now = logs.catalog.time;
    match change {
        ReleaseChange::Activate => update(logs, id, |it| {
            it.rank = context.id;
            it.epoch = context.id;
            it.is_pending = true;
            it.running_since = now;
            it.announced_at = now;
        }),
        ReleaseChange::Delete => remove(logs, id),
        // A pending release goes on, because two programs that share a queue may start at the same time.
        _ if !own.is_pending && logs.catalog.releases.superseding(&own).is_some() => return Ok(Outcome::Superseded),
        ReleaseChange::Queue { queue, settings, defaults } => {
            return declare_queue(logs, context, (id, &own), &queue, (settings, defaults), emit);
        }
        ReleaseChange::Schedule { name, schedule } => {
            return Ok(declare_schedule(logs, context, (id, &own), name, *schedule)?);
        }
        ReleaseChange::Finish { is_complete } => return Ok(finish(logs, (id, &own), is_complete)),
    }
    Ok(Outcome::Done)
}

fn declare_queue(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    (id, own): (Id, &StoredRelease),
    name: &Name,
    (settings, defaults): (Vec<QueueSetting>, Option<Vec<QueueSetting>>),
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.queue_key(own.namespace, name)?;
    let queue = logs.catalog.queue(key)?;
    let mut wanted = queues::merged(Vec::new(), settings);
    let live = queue.claims.iter().filter_map(|(setting, id)| Some((setting, *id, logs.catalog.releases.get(*id)?)));
    let live = Vec::from_iter(live);
    let given = wanted.clone();
    let has_field = |list: &[QueueSetting], of: &QueueSetting| list.iter().any(|it| it.has_field_of(of));
    let mut outcome = Outcome::Done;
    let mut restored = Vec::new();
    let mut dropped = Vec::new();
    for &(claimed, _, holder) in &live {
        if holder.epoch > own.epoch && has_field(&given, claimed) {
            wanted.retain(|it| !it.has_field_of(claimed));
            outcome = if given.contains(claimed) { outcome } else { Outcome::Superseded };
        } else if let Some(defaults) = &defaults
            && own.succeeds(holder)
            && !has_field(&given, claimed)
        {
            // A value that an operator has set stays.
            let is_in_effect = queue.settings.value_of(claimed) == *claimed;
            if let Some(&(theirs, ..)) = live.iter().rfind(|(it, _, of)| it.has_field_of(claimed) && own.is_foreign(of))
            {
                restored.extend(is_in_effect.then(|| theirs.clone()));
                dropped.push(claimed.clone());
            } else if is_in_effect {
                let default = defaults.iter().rfind(|it| it.has_field_of(claimed)).cloned();
                wanted.push(default.unwrap_or_else(|| claimed.initial()));
            }
        }
    }
    let kept =
        live.iter().filter(|(it, _, of)| own.is_foreign(of) || !(has_field(&wanted, it) || has_field(&dropped, it)));
    let mut claims = Vec::from_iter(kept.map(|&(setting, holder, _)| (setting.clone(), holder)));
    claims.extend(wanted.iter().map(|setting| (setting.clone(), id)));
    claims.drain(..claims.len().saturating_sub(limits::QUEUE_CLAIMS_MAX));
    queues::redeclare(logs, context, (key, name), [wanted, restored].concat(), emit)?;
    logs.catalog.queue_mut(key)?.claims = claims;
    Ok(outcome)
}

fn declare_schedule(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    (release, own): (Id, &StoredRelease),
    name: Name,
    schedule: Schedule,
) -> Result<Outcome, ErrorCode> {
    schedules::check(logs, own.namespace, &schedule)?;
    let digest = schedules::digest(&schedule);
    let claim = |logs: &mut Logs<'_>, id: Id| {
        schedules::update(logs, id, |it| {
            it.claim = Some((release, digest));
            it.status.declared_by = Some(own.name.clone());
        });
    };
    let Some((id, stored)) = logs.catalog.schedules.find(own.namespace, &name) else {
        schedules::create(logs, context, name, schedule, 0)?;
        claim(logs, context.id);
        return Ok(Outcome::Created);
    };
    if stored.creator.0 != own.owner {
        schedules::changeable(logs, context, &name).map_err(|_| ErrorCode::NotOwner)?;
    }
    let is_repeated = match stored.claim {
        Some((_, last)) => last == digest,
        None => stored.status.declared_by.is_none() && stored.creator == (own.owner, digest),
    };
    if let Some(holder) = stored.claim.and_then(|(holder, _)| logs.catalog.releases.get(holder)) {
        match (holder.epoch > own.epoch, own.is_foreign(holder)) {
            (false, false) => {}
            _ if is_repeated => return Ok(Outcome::Done),
            (true, _) => return Ok(Outcome::Superseded),
            (false, true) => {
                return Err(ErrorCode::InvalidSetting(format!(
                    "{} declares another schedule named {name}; rename this one, or delete that one",
                    holder.name
                )));
            }
        }
    }
    let was_omitted = stored.status.omitted_by.is_some();
    // A repeated declaration keeps what an operator has put in its place.
    let replaces = match stored.schedule == schedule {
        true => !stored.sends_for(own.owner),
        false => !is_repeated || schedules::is_edit_orphaned(logs, stored),
    };
    if replaces {
        schedules::replace(logs, context, id, schedule)?;
    }
    if was_omitted {
        schedules::set_paused(logs, id, false);
    }
    claim(logs, id);
    Ok(Outcome::Done)
}

/// Ends a declaration. If it is complete, the schedules that earlier releases still hold are those that it omits.
fn finish(logs: &mut Logs<'_>, (release, own): (Id, &StoredRelease), is_complete: bool) -> Outcome {
    let earlier = logs.catalog.releases.rivals(own).filter(|(_, it)| is_complete && own.succeeds(it));
    let earlier = Vec::from_iter(earlier.map(|(id, _)| id));
    let held = earlier.iter().flat_map(|id| logs.catalog.schedules.declared_by(*id));
    let omitted = Vec::from_iter(held.take(limits::OMITTED_PER_STEP_MAX));
    let mut paused = 0;
    let more = omitted.len() == limits::OMITTED_PER_STEP_MAX;
    for id in omitted {
        // What an operator has paused or replaced stays as it is.
        let Some(stored) = logs.catalog.schedules.get(id) else { continue };
        let replaced =
            stored.claim.filter(|(_, it)| !stored.is_owner(own.owner) || *it != schedules::digest(&stored.schedule));
        let pauses = replaced.is_none() && !stored.status.paused;
        if pauses {
            schedules::set_paused(logs, id, true);
            paused += 1;
        }
        schedules::update(logs, id, |it| {
            // The digest is kept, so that a rollback does not undo the replacement.
            it.claim = replaced.map(|(_, digest)| (release, digest));
            it.status.omitted_by = pauses.then(|| own.name.clone());
        });
    }
    for id in earlier.into_iter().chain((!more).then_some(release)) {
        update(logs, id, |it| it.is_pending = false);
    }
    Outcome::Removed { messages: paused, more, as_of: None }
}
