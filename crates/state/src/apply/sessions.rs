//! Opens and ends sessions.

use std::io;

use restante_proto::bridge::is_end_name;
use restante_proto::messaging::consumer::{Attach, Attached};
use restante_proto::messaging::internal::{ANONYMOUS, is_reply_name};
use restante_proto::messaging::session::{SessionState, Will, is_assigned_name};
use restante_proto::messaging::topic::excess_bytes;
use restante_proto::{Epoch, ErrorCode, limits};

use super::{deletion, inboxes, wills};
use crate::catalog::attachment::{Admission, Attachment};
use crate::catalog::messaging::topics::Subscribed;
use crate::catalog::mqtt::sessions::{SessionLink, StoredSession};
use crate::entry::actor::{Principal, secure_hash};
use crate::entry::budget::Task;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::validate::checked_name;
use crate::entry::work::Work;
use crate::index::reason::ReleaseReason;
use crate::index::store::inconsistent;
use crate::logs::Logs;

/// A `ConsumerSource::Session`.
pub(crate) struct NewSession<'a> {
    pub is_clean: bool,
    pub expiry_ms: Option<u64>,
    pub will: Option<Will>,
    /// The content of the will.
    pub content: &'a [u8],
}

pub(super) fn open_session(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    attach: &Attach<'_>,
    attachment: Attachment,
    new: NewSession<'_>,
    emit: EffectSink<'_>,
) -> Result<Attached, RequestError> {
    let name = checked_name(attach.name)?;
    let server = checked_name(attach.transport.server().unwrap_or_default())?;
    let existing = logs.catalog.destinations.key_of(context.namespace(), &name);
    attachment.admit(attach, Epoch(logs.catalog.latest_connection(existing).0), None)?;
    check_opening(logs, context, &name, existing)?;
    let is_reserved = check_storage(logs, context, existing, &new)?;
    existing.into_iter().for_each(|key| logs.catalog.blame_server_if_moved(key, context.origin));
    if let Some(key) = existing {
        wills::disconnect_session(logs, key, emit)?;
        let has_expired =
            logs.catalog.session(key).and_then(StoredSession::due).is_some_and(|until| until <= logs.catalog.time);
        if new.is_clean || has_expired {
            end_session(logs, key, emit)?;
        }
    }
    // This request id is in no client's hands, so no other command can pass for a retry of this one.
    let request_id = secure_hash(&[b"session", &logs.catalog.id_base.apply(context.id).0.to_le_bytes()]) >> 1;
    let found = logs.catalog.destinations.key_of(context.namespace(), &name);
    let key = found.unwrap_or_else(|| logs.catalog.add_client(context, &name, &server, emit));
    let attached =
        inboxes::link_inbox(logs, context, key, Attachment { request_id, ..attachment }, Admission::New, emit)?;
    let producer = logs.catalog.add_producer(context, request_id, key);

    let resumed = logs.catalog.take_session(key);
    let is_resumed = resumed.is_some();
    let epoch = attached.link.epoch;
    let acked = attached.acked;
    let mut session =
        resumed.unwrap_or_else(|| Box::new(StoredSession::new(context.principal(), found.is_none(), epoch)));
    session.is_reserved = is_reserved;
    if let Some(user) = context.acting.as_owner().filter(|user| *user != session.owner) {
        adopt(logs, key, &mut session, user);
    }
    if let Some(row) = wills::delayed_will(logs, key, &session) {
        logs.cancel(row[0], (row[1], row[1]), ReleaseReason::Cancelled, &mut 1, emit)?;
    }
    session.producer = context.id;
    session.link = SessionLink::Connected(epoch);
    session.away_since = None;
    session.expiry_ms = new.expiry_ms;
    session.will = new.will.map(|will| wills::store_will(logs, context, (key, producer), will, new.content));
    session.forget_up_to(acked);
    let state = SessionState {
        is_resumed,
        registration: logs.catalog.destinations.get(key).id,
        epoch,
        acked,
        producer,
        subscriptions: session.subscriptions.iter().map(|(source, it)| (source.clone(), *it)).collect(),
        received: session.received.iter().copied().collect(),
        releasing: session.releasing.clone(),
        copies: session.copies.clone(),
        superseded: session.superseded.clone(),
        replays: session.replays.clone().into_iter().collect(),
    };
    logs.catalog.remeasure_session(key, &session);
    logs.catalog.put_session(key, session);
    Ok(Attached { session: Some(Box::new(state)), ..attached })
}

fn check_opening(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: &str,
    existing: Option<u32>,
) -> Result<(), ErrorCode> {
    match existing {
        _ if name == ANONYMOUS || is_reply_name(name) => Err(ErrorCode::ReservedName),
        _ if is_end_name(name) && logs.catalog.rules().has_bridges() => Err(ErrorCode::ReservedName),
        // The broker lets any user open a new session under such a name.
        Some(key) if is_assigned_name(name) && logs.catalog.session(key).is_none() => {
            Err(ErrorCode::AlreadyRegistered { registration: logs.catalog.destinations.get(key).id })
        }
        Some(key) if logs.catalog.has_foreign_session(context.acting, key) => Err(ErrorCode::NotOwner),
        Some(key) if logs.catalog.session(key).is_none() && logs.catalog.is_foreign_client(context.acting, key) => {
            Err(ErrorCode::NotOwner)
        }
        Some(_) => Ok(()),
        None => logs.catalog.check_registration_limit(context.acting, name),
    }
}

/// Checks that a connection fits the storage limits, and returns whether it needs the reserve for that. A client must
/// connect to free space, so each user may have a few sessions beyond the limits, if they end with their connections.
fn check_storage(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    client: Option<u32>,
    new: &NewSession<'_>,
) -> Result<bool, ErrorCode> {
    let will_bytes = new.will.as_ref().map_or(0, |will| new.content.len() as u64 + excess_bytes(&will.topic));
    if will_bytes > limits::RESERVED_WILL_BYTES {
        logs.catalog.check_storage(context.acting, will_bytes)?;
    }
    let has_reserve = match client.and_then(|key| logs.catalog.session(key)) {
        Some(session) if !session.is_reserved => return Ok(false),
        Some(_) => true,
        None => logs.catalog.sessions.reserved_by(context.principal()) < limits::RESERVED_SESSIONS,
    };
    let bytes = limits::OBJECT_COST_BYTES + client.map_or(limits::DESTINATION_COST_BYTES, |_| 0);
    match logs.catalog.check_storage(context.acting, bytes) {
        Err(_) if has_reserve && new.expiry_ms == Some(0) => Ok(true),
        checked => checked.map(|()| false),
    }
}

/// Gives `user` a session that was made while authentication was off, so that its permissions apply from now on.
fn adopt(logs: &mut Logs<'_>, key: u32, session: &mut StoredSession, user: Principal) {
    let previous = std::mem::replace(&mut session.owner, user);
    for (filter, subscribed) in logs.catalog.config_mut(key).filters.clone() {
        if subscribed.by == previous {
            logs.catalog.add_filter(key, &filter, Subscribed { by: user, ..subscribed });
        }
    }
}

/// Removes a disconnected session, and the client if it owns that. A will that is still delayed becomes due.
pub(super) fn end_session(logs: &mut Logs<'_>, key: u32, emit: EffectSink<'_>) -> io::Result<()> {
    let Some(mut session) = logs.catalog.take_session(key) else { return Ok(()) };
    // An operator may have cancelled the will.
    if let Some(row) = wills::delayed_will(logs, key, &session)
        && logs.unschedule(row)?.is_some()
        && let Some(stored) = &mut session.will
    {
        wills::schedule_will(logs, key, session.owner, stored, logs.catalog.time)?;
    }
    let deregisters = session.owns_registration;
    deletion::release_session(logs, key, session, emit)?;
    if deregisters {
        deletion::remove_client(logs, key, emit)?;
    }
    Ok(())
}

/// Ends the sessions that have expired, and disconnects those that were restored. It also ends one to make room, if that is due.
pub(super) fn expire_sessions(logs: &mut Logs<'_>, emit: EffectSink<'_>) -> io::Result<()> {
    while let Some((due, log)) = logs.catalog.sessions.next_due().filter(|(due, _)| logs.catalog.has_expired(*due)) {
        if !logs.budget.allows(Task::EndSessions) {
            logs.report_stop(Work::Sessions, 0, (due.0.into(), log.0, 0));
            break;
        }
        let key = logs.catalog.owner_of(log).ok_or_else(|| inconsistent("a session has no client"))?;
        let session = logs.catalog.session(key).ok_or_else(|| inconsistent("a session is missing"))?;
        let rows = 1 + logs.catalog.destinations.get(key).inbox.backlog() + session.subscriptions.len() as u64;
        logs.budget.spend(Task::EndSessions, rows);
        match session.link {
            SessionLink::Restored => {
                logs.catalog.blame_server(key, None);
                wills::disconnect_session(logs, key, emit)?;
            }
            _ => end_session(logs, key, emit)?,
        }
    }
    logs.catalog.evicted_session().map_or(Ok(()), |key| end_session(logs, key, emit))
}
