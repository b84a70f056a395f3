//! Dispatches the commands that have a response.

use std::io;

use restante_proto::ErrorCode;
use restante_proto::request::command::Command;

use super::{attach, consumers, operations, servers, session_changes};
use crate::catalog::attachment::Attachment;
use crate::catalog::queuing::consumers::BoundTo;
use crate::entry::context::{CommandContext, EffectSink, RequestError};
use crate::entry::effect::{Effect, Response};
use crate::logs::Logs;

/// Applies a command that has a request id and emits its response.
pub(super) fn apply_request(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    command: Command<'_>,
    content: &[u8],
    emit: EffectSink<'_>,
) -> io::Result<()> {
    let Some(request_id) = command.request_id() else { return Ok(()) };
    let response = match respond(logs, context, command, content, emit) {
        Ok(Some(response)) => response,
        Ok(None) => return Ok(()),
        Err(RequestError::Rejected(code)) => Response::Rejected(code),
        Err(RequestError::Read(error)) => return Err(error),
    };
    emit(Effect::Responded { origin: context.origin, principal: context.principal(), request_id, response });
    Ok(())
}

/// Applies a command and returns its response, or `None` if it is not a request.
fn respond(
    logs: &mut Logs<'_>,
    context: CommandContext<'_>,
    command: Command<'_>,
    content: &[u8],
    emit: EffectSink<'_>,
) -> Result<Option<Response>, RequestError> {
    let namespace = context.namespace();
    let principal = context.principal();
    if context.is_stale && command.expires() {
        return Err(ErrorCode::NoLeader.into());
    }
    logs.catalog.access.check_namespace(namespace)?;
    let response = match command {
        Command::Attach(attach) => Response::Attached(attach::attach(logs, context, &attach, content, emit)?),
        Command::Detach { consumer, epoch, delivered, .. } => {
            attach::detach(logs, context, consumer, epoch, delivered, emit)?;
            Response::Detached
        }
        Command::Join { server, address, disk } => servers::join(logs.catalog, context, server, address, disk)?,
        Command::Ack { registration, epoch, up_to, ranges, name, .. } => {
            let key = logs.catalog.inbox_to_ack(context, registration, epoch, name)?;
            logs.apply_ack(key, up_to, &ranges, emit)?;
            Response::Acked { registration, epoch, up_to: logs.catalog.destinations.get(key).inbox.ack_floor() }
        }
        Command::Operate { request_id, operation } => {
            Response::Operated(operations::operate(logs, context, principal.scope(request_id), operation, emit)?)
        }
        Command::Receive { request_id, queue, max_messages, max_bytes, lease_ms, label, connection } => {
            logs.catalog.check_connection(principal, connection)?;
            let bound =
                connection.map(|id| BoundTo { connection: logs.catalog.id_base.strip(id), ..BoundTo::default() });
            let options = consumers::ConsumerOptions { lease_ms, label, bound, ..Default::default() };
            let new = Attachment::polling(principal.scope_consumer(queue, request_id), max_messages);
            Response::Attached(consumers::receive(logs, context, queue, new, (max_bytes, options), emit)?)
        }
        Command::Settle { consumer, started, settlements, prefetch, .. } => {
            consumers::settle(logs, principal, consumer, (started, prefetch), &settlements, emit)?
        }
        Command::UpdateSession { producer, change, .. } => {
            session_changes::update_session(logs, context, producer, change, emit)?
        }
        Command::Send { .. }
        | Command::SendBatch { .. }
        | Command::SendWithOptions { .. }
        | Command::CollectReceipts { .. }
        | Command::Confirm { .. }
        | Command::Tick
        | Command::ConsumerLost { .. }
        | Command::DeclareFeatureLevel { .. }
        | Command::DeclareZone { .. }
        | Command::DeclareKey(_)
        | Command::RaiseFeatureLevel { .. }
        | Command::ActAs(_)
        | Command::DenySends { .. }
        | Command::AdvanceSchedule(_)
        | Command::TierMessages { .. }
        | Command::ReassignClients { .. } => return Ok(None),
    };
    Ok(Some(response))
}
