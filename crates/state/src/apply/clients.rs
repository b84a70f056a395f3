//! Commands that register, change and deregister clients, and assign them to servers.

use std::io;

use restante_proto::bridge::is_end_name;
use restante_proto::limits::{DESTINATION_COST_BYTES, RETAINED_MESSAGES_MAX};
use restante_proto::messaging::internal::ANONYMOUS;
use restante_proto::messaging::sharing::InboxSettings;
use restante_proto::request::operation::Outcome;
use restante_proto::{ErrorCode, Id, Name, NamespaceId, RegistrationId, Time};

use super::{consumers, deletion, inboxes};
use crate::catalog::changes::DirtyKey;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::validate::{REASSIGNED_CLIENTS_MAX, checked_name, checked_server};
use crate::logs::Logs;

/// Number of connections, with their consumers and exclusive queues, after which one reassignment stops.
const ENDED_OBJECTS_MAX: usize = 4096;

pub(super) fn register(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: &str,
    server: &str,
    emit: EffectSink<'_>,
) -> Result<Outcome, ErrorCode> {
    let name = checked_name(name)?;
    let server = checked_server(server)?;
    if let Some(key) = logs.catalog.destinations.key_of(context.namespace(), &name) {
        return Err(ErrorCode::AlreadyRegistered { registration: logs.catalog.destinations.get(key).id });
    }
    if &*name == ANONYMOUS || (is_end_name(&name) && logs.catalog.rules().has_bridges()) {
        return Err(ErrorCode::ReservedName);
    }
    logs.catalog.check_registration_limit(context.acting, &name)?;
    logs.catalog.check_storage(context.acting, DESTINATION_COST_BYTES)?;
    let key = logs.catalog.add_client(context, &name, &server, emit);
    Ok(Outcome::Registered { registration: logs.catalog.destinations.get(key).id })
}

pub(super) fn deregister(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    name: &str,
    registration: Option<RegistrationId>,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = match registration {
        None => logs.catalog.destinations.key_of(context.namespace(), name).ok_or(ErrorCode::NotRegistered)?,
        Some(registration) => match logs.catalog.inbox_in(context.namespace(), registration) {
            // The registration has already ended, so deregistering is idempotent.
            None => return Ok(Outcome::Done),
            Some(key) if &*logs.catalog.destinations.get(key).name == name => key,
            Some(_) => {
                return Err(ErrorCode::Malformed("the registration belongs to a different name".into()).into());
            }
        },
    };
    if !context.acting.may_use(logs.catalog.destinations.get(key).owner) {
        return Err(ErrorCode::NotOwner.into());
    }
    deletion::remove_client(logs, key, emit)?;
    Ok(Outcome::Done)
}

pub(super) fn assign_server(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    name: &str,
    server: &str,
    instead_of: Option<&str>,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let server = checked_server(server)?;
    let key = logs.catalog.destinations.client_key_of(namespace, name).ok_or(ErrorCode::NotRegistered)?;
    let client = logs.catalog.destinations.get(key);
    let current = client.inbox.connected_server().unwrap_or(&client.assigned_server);
    if instead_of.is_some_and(|expected| expected != &**current) && *current != server {
        return Err(ErrorCode::ServerMismatch { server: current.clone() }.into());
    }
    let before = client.presence();
    if let Some(down) = instead_of {
        inboxes::lose_connection(logs, key, down, emit)?;
    }
    // A connected consumer stays assigned to its connection's server. Otherwise reassignment would miss it when
    // that server fails.
    if logs.catalog.destinations.get(key).inbox.connected_server().is_none() {
        logs.catalog.destinations.assign_server(key, server);
    }
    logs.catalog.touch_destination(key);
    logs.catalog.emit_presence_changes(key, before, emit);
    Ok(Outcome::Done)
}

/// Spreads a bounded number of a failed server's clients over the servers in `to`, once its connections have ended.
pub(super) fn reassign_clients(
    logs: &mut Logs<'_>,
    from: &str,
    to: &[&str],
    until: Time,
    emit: EffectSink<'_>,
) -> io::Result<()> {
    if logs.catalog.time > until {
        return Ok(());
    }
    let servers: Vec<Name> =
        to.iter().filter(|server| **server != from).filter_map(|server| Name::server(server).ok()).collect();
    if servers.is_empty() {
        return Ok(());
    }
    // A bound consumer must not be lost before its connection ends, or its client would take that for a cancellation.
    let mut ended = 0;
    loop {
        let Some((id, _)) = logs.catalog.connections.at_server(from, None).next() else { break };
        if ended >= ENDED_OBJECTS_MAX {
            return Ok(());
        }
        ended += logs.end_connection(id, emit);
    }
    for id in logs.catalog.consumers.connected_to(from, Id(0)).take(REASSIGNED_CLIENTS_MAX).collect::<Vec<_>>() {
        consumers::lose_consumer(logs, id, false, emit);
    }
    for registration in logs.catalog.destinations.assigned_to(from, REASSIGNED_CLIENTS_MAX) {
        let Some(key) = logs.catalog.destinations.key(registration) else { continue };
        let before = logs.catalog.destinations.get(key).presence();
        inboxes::lose_connection(logs, key, from, emit)?;
        let index = (registration.0 ^ registration.index()) % servers.len() as u64;
        logs.catalog.destinations.assign_server(key, servers[index as usize].clone());
        logs.catalog.touch_destination(key);
        logs.catalog.emit_presence_changes(key, before, emit);
    }
    Ok(())
}

pub(super) fn set_inbox(
    logs: &mut Logs<'_>,
    namespace: NamespaceId,
    client: &str,
    settings: InboxSettings,
    emit: EffectSink<'_>,
) -> Result<Outcome, RequestError> {
    let key = logs.catalog.destinations.client_key_of(namespace, client).ok_or(ErrorCode::NotRegistered)?;
    let limit = RETAINED_MESSAGES_MAX;
    let retained = settings.retain_messages;
    if retained > limit {
        let reason = format!("an inbox can retain at most {limit} acked messages, not {retained}");
        return Err(ErrorCode::Malformed(reason).into());
    }
    let old = std::mem::replace(&mut logs.catalog.config_mut(key).settings, settings);
    logs.catalog.changes.touch(DirtyKey::Settings(logs.catalog.destinations.get(key).id));
    logs.apply_inbox_settings(key, old.retain_ms, emit)?;
    Ok(Outcome::Done)
}
