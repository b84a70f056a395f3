//! Creates, changes and deletes the ends of bridges. See [`restante_proto::bridge`].

use std::io;

use restante_proto::bridge::{Bridge, BridgeChange, BridgePause, Direction, Feed, end_name};
use restante_proto::limits::{DESTINATION_COST_BYTES, OBJECT_COST_BYTES};
use restante_proto::messaging::retention::Bookmark;
use restante_proto::messaging::sharing::InboxSettings;
use restante_proto::request::operation::Outcome;
use restante_proto::{ErrorCode, Name};

use super::deletion;
use crate::catalog::changes::DirtyKey;
use crate::catalog::messaging::bridge_end::{BridgeEnd, BridgeRun, LastValueCopy, Side, SourceEnd};
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::index::log::LogId;
use crate::logs::Logs;
use crate::logs::last_values::ReplayFilter;

/// Applies `Operation::Bridge`.
pub(super) fn change(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: &Name,
    change: BridgeChange,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    change.validate(name)?;
    let client = end_name(name)?;
    let Some(key) = logs.catalog.destinations.client_key_of(context.namespace(), &client) else {
        return create(logs, context, (name, &client), change, emit);
    };
    let existing = logs.catalog.destinations.get(key);
    // An earlier release let any client have such a name.
    existing.bridge().ok_or(ErrorCode::AlreadyRegistered { registration: existing.id })?;
    logs.catalog.check_bridge_owner(context.acting, key)?;
    let now = logs.catalog.time;
    match change {
        BridgeChange::Put(bridge) => update(logs, context, key, bridge, emit)?,
        BridgeChange::OpenEnd(feed) => set_feed(logs, context, key, feed.as_ref(), emit)?,
        BridgeChange::SetPaused(is_paused) => change_run(logs, key, |run| {
            if !is_paused && run.pause.is_some() {
                run.restart(now);
            }
            run.pause = is_paused.then(|| run.pause.unwrap_or(BridgePause::Requested));
        })?,
        BridgeChange::Delete { force: true } => deletion::remove_client(logs, key, emit)?,
        BridgeChange::Delete { force: false } => {
            change_run(logs, key, |run| run.is_deleting = true)?;
            stop_feed(logs, key);
        }
        BridgeChange::StopFeed => stop_feed(logs, key),
        BridgeChange::CopyLastValues => return copy_last_values(logs, key),
        BridgeChange::Commit { up_to: Bookmark { log, after }, missed } => {
            let log = LogId(logs.catalog.id_base.strip(log).0);
            let source = source_mut(logs, key).filter(|source| source.reads_topic());
            let source = source.ok_or_else(|| invalid("only the source end of a retained topic has a commit"))?;
            source.committed = Some((log, after.0));
            source.missed = source.missed.max(missed);
        }
        BridgeChange::Report(report) => {
            let stamp = logs.catalog.stamp();
            let end = logs.catalog.destination_mut(key).bridge_mut();
            end.and_then(|end| end.run.as_mut()).ok_or_else(runs_elsewhere)?.apply_report(report, stamp);
        }
    }
    Ok(Outcome::Done)
}

/// Checks that the client at `key` is not the end of a bridge, whose subscriptions and limits follow from its definition.
pub(super) fn check_not_an_end(logs: &Logs<'_>, key: u32) -> Result<(), ErrorCode> {
    match logs.catalog.destinations.get(key).bridge() {
        Some(_) => {
            Err(invalid("the inbox belongs to a bridge; change its filters and its size with `restante bridge set`"))
        }
        None => Ok(()),
    }
}

fn invalid(reason: &str) -> ErrorCode {
    ErrorCode::InvalidSetting(reason.to_owned())
}

fn runs_elsewhere() -> ErrorCode {
    invalid(
        "another cluster runs this bridge: pause or delete it there. If that cluster is gone, force the deletion of this end",
    )
}

fn source_mut<'a>(logs: &'a mut Logs<'_>, key: u32) -> Option<&'a mut SourceEnd> {
    logs.catalog.destination_mut(key).bridge_mut()?.source_mut()
}

/// The feed of the end in the cluster that runs `bridge`.
fn local_feed(bridge: &Bridge) -> Option<Feed> {
    (bridge.direction == Direction::Outbound).then(|| bridge.feed())
}

/// What `count` subscriptions count against storage quotas, in bytes.
fn subscription_bytes(count: usize) -> u64 {
    count as u64 * OBJECT_COST_BYTES
}

/// Applies a change to an end that does not exist.
fn create(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    (name, client): (&Name, &Name),
    change: BridgeChange,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let (feed, run) = match change {
        BridgeChange::Put(bridge) => {
            // The id base is random, so the bridges of different clusters get different ends at a remote that they share.
            let remote_end = format!("{name}@{:x}", logs.catalog.id_base.apply(context.id).0);
            let remote_end = Name::new(&remote_end).map_err(|bad| ErrorCode::Malformed(bad.to_string()))?;
            (local_feed(&bridge), Some(BridgeRun::new(bridge, remote_end, logs.catalog.time)))
        }
        BridgeChange::OpenEnd(feed) => (feed, None),
        _ => return Err(ErrorCode::NoSuchBridge.into()),
    };
    let filters = feed.as_ref().map_or(0, |feed| feed.source.filters().len());
    logs.catalog.check_registration_limit(context.acting, client)?;
    logs.catalog.check_storage(context.acting, DESTINATION_COST_BYTES + subscription_bytes(filters))?;
    // Every client has an assigned server. The end's consumer replaces this one.
    let server = logs.catalog.servers.members().next().map(|(name, _)| name.clone()).ok_or(ErrorCode::NoSuchServer)?;
    let key = logs.catalog.add_client(context, client, &server, emit);
    let end = BridgeEnd { side: Side::new(feed.as_ref()), run };
    logs.catalog.destinations.change_bridge(key, |client| client.details_mut().bridge = Some(Box::new(end)));
    if let Some(feed) = feed {
        apply_feed(logs, context, key, (&[], feed), emit)?;
    }
    Ok(Outcome::Created)
}

fn update(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    key: u32,
    new: Bridge,
    emit: EffectSink<'_>,
) -> Result<(), RequestError> {
    let run =
        logs.catalog.destinations.get(key).bridge().and_then(|end| end.run.as_ref()).ok_or_else(runs_elsewhere)?;
    let old = &run.definition;
    if run.is_deleting {
        return Err(invalid(
            "the bridge is being deleted; wait until it has forwarded its buffer, or force the deletion",
        )
        .into());
    }
    if old.remote != new.remote || old.direction != new.direction || !old.source.can_become(&new.source) {
        let reason = "the bridge exists with another remote, direction or source, which its backlog belongs to; create another bridge";
        return Err(invalid(reason).into());
    }
    let is_changed = *old != new;
    set_feed(logs, context, key, local_feed(&new).as_ref(), emit)?;
    if is_changed {
        let now = logs.catalog.time;
        change_run(logs, key, |run| {
            run.definition = new;
            run.restart(now);
        })?;
    }
    Ok(())
}

/// Changes what the leader runs for the end at `key`.
fn change_run(logs: &mut Logs<'_>, key: u32, change: impl FnOnce(&mut BridgeRun)) -> Result<(), ErrorCode> {
    let mut changed = Err(runs_elsewhere());
    logs.catalog.touch_destination(key);
    logs.catalog.destinations.change_bridge(key, |client| {
        if let Some(run) = client.bridge_mut().and_then(|end| end.run.as_mut()) {
            change(run);
            changed = Ok(());
        }
    });
    changed
}

/// Changes the feed of an end that exists, and restores its deleted subscriptions. A stopped feed stays stopped.
fn set_feed(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    key: u32,
    feed: Option<&Feed>,
    emit: EffectSink<'_>,
) -> Result<(), RequestError> {
    let subscribed = logs.catalog.buffer_filters(key);
    let is_subscribed = |feed: &Feed| feed.source.filters().iter().all(|filter| subscribed.contains(filter));
    match (logs.catalog.destinations.get(key).bridge().and_then(BridgeEnd::source), feed) {
        (None, None) => Ok(()),
        (Some(old), Some(new)) if (old.feed == *new && is_subscribed(new)) || old.is_stopped => Ok(()),
        (Some(old), Some(new)) if old.feed.source.can_become(&new.source) => {
            let added = new.source.filters().len().saturating_sub(subscribed.len());
            let copied = if old.feed.has_last_values { &subscribed[..] } else { &[] };
            if added > 0 {
                logs.catalog.check_storage(context.acting, subscription_bytes(added))?;
            }
            Ok(apply_feed(logs, context, key, (copied, new.clone()), emit)?)
        }
        _ => Err(invalid("the end exists with another direction or source; delete it first").into()),
    }
}

/// Gives the buffer at `key` the subscriptions and limits of `feed`. The last values of the `copied` filters have reached it, or are
/// being copied.
fn apply_feed(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    key: u32,
    (copied, feed): (&[Name], Feed),
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let settings =
        InboxSettings { overflow: feed.when_full.of_inbox(), max_bytes: feed.max_bytes, ..InboxSettings::default() };
    let before = std::mem::replace(&mut logs.catalog.config_mut(key).settings, settings);
    logs.catalog.changes.touch(DirtyKey::Settings(logs.catalog.destinations.get(key).id));
    if let Some(source) = source_mut(logs, key) {
        let filters = if feed.has_last_values { feed.source.filters() } else { &[] };
        source.uncopied.retain(|copy| filters.contains(&copy.filter) && copied.contains(&copy.filter));
        let added = filters.iter().filter(|filter| !copied.contains(filter)).rev();
        source.uncopied.extend(added.map(|it| LastValueCopy { filter: it.clone(), before: context.id, from: None }));
        source.feed = feed;
    }
    logs.catalog.subscribe_buffer(key);
    logs.refill_buffer(key);
    logs.apply_inbox_settings(key, before.retain_ms, emit)
}

fn stop_feed(logs: &mut Logs<'_>, key: u32) {
    logs.catalog.touch_destination(key);
    logs.catalog.destinations.change_bridge(key, |client| {
        if let Some(source) = client.bridge_mut().and_then(BridgeEnd::source_mut) {
            source.is_stopped = true;
            source.uncopied.clear();
        }
    });
    logs.catalog.subscribe_buffer(key);
}

/// Takes one step of copying last values, with the permissions of the end's owner.
fn copy_last_values(logs: &mut Logs<'_>, key: u32) -> Result<Outcome, RequestError> {
    let owner = logs.catalog.standing_grants(logs.catalog.destinations.get(key).account).ok_or(ErrorCode::NotOwner)?;
    let Some(copy) = source_mut(logs, key).and_then(|source| source.uncopied.pop()) else {
        return Ok(Outcome::Changed { changed: 0, skipped: 0 });
    };
    let end = logs.catalog.destinations.get(key).inbox.end();
    logs.catalog.measure();
    let replay = ReplayFilter { filter: &copy.filter, includes_parent: false, before: Some(copy.before) };
    let next = logs.replay_last_values((key, owner.actor()), replay, copy.from.as_deref())?;
    let changed = (logs.catalog.destinations.get(key).inbox.end() - end) as u32;
    let left = source_mut(logs, key).map_or(0, |source| {
        source.uncopied.extend(next.map(|topic| LastValueCopy { from: Some(topic), ..copy }));
        source.uncopied.len()
    });
    Ok(Outcome::Changed { changed, skipped: left as u32 })
}
