//! The rejections of what only one end of a client connection knows. Each concerns one request, so the connection stays open.

use crate::release::{Release, is_newer, split_marker};
use crate::request::command::{self, Command};
use crate::types::ErrorCode;
use crate::wire::client::{REQUEST_KIND, Reply, Request, SendFailure};
use crate::wire::frame;
use crate::wire::version::{CLIENT_VERSIONS, VersionRange, variant_name};

/// The reply to a command that does not enter the log, for a reason that may pass. A send keeps its sequence, and a run is
/// reported by its first. A command that has no reply of its own ends the connection.
pub fn reject_command(command: &Command<'_>, error_code: ErrorCode) -> Reply {
    match command.first_send() {
        Some((producer, sequence)) => {
            Reply::SendFailed { producer, sequence, reason: SendFailure::Unavailable(error_code) }
        }
        None => Reply::Rejected { request_id: command.request_id(), error_code },
    }
}

/// For a server: the reply to a frame that has something from a later release. `None` for any other frame.
///
/// Every new request and command starts with its request id, so that it can be answered without being understood.
pub fn reject_unknown(kind: u8, payload: &[u8]) -> Option<Reply> {
    let (variant, fields) = frame::take::<u32>(split_marker(payload).1).ok()?;
    let name = match kind {
        command::KIND if is_newer::<Command<'_>>(payload) => variant_name::<Command<'_>>(variant),
        REQUEST_KIND if is_newer::<Request>(payload) => None,
        _ => return None,
    };
    let next = CLIENT_VERSIONS.max + 1;
    let error_code =
        ErrorCode::Version { supported: CLIENT_VERSIONS, requested: VersionRange { min: next, max: next } };
    match name {
        Some("Send" | "SendWithOptions" | "SendBatch") => {
            let ((producer, sequence), _) = frame::take(fields).ok()?;
            Some(Reply::SendFailed { producer, sequence, reason: SendFailure::Unavailable(error_code) })
        }
        Some("Ack") => {
            let ((_, request_id), _) = frame::take::<(([u64; 3], Vec<[u64; 2]>), Option<_>)>(fields).ok()?;
            Some(Reply::Rejected { request_id: Some(request_id?), error_code })
        }
        None | Some("Attach" | "Detach" | "Operate" | "Receive" | "Settle" | "UpdateSession") => {
            Some(Reply::Rejected { request_id: Some(frame::take(fields).ok()?.0), error_code })
        }
        Some(_) => None,
    }
}

/// For a server: what to send in place of a reply that a client with the protocol versions `client` cannot decode.
///
/// An unknown error code is sent as it is, because every client can skip it. See [`Reply::decode`].
pub fn replace_reply(reply: &Reply, client: VersionRange) -> Option<Reply> {
    let known = Release::of_client_protocol(client);
    if known == Release::NEWEST
        || matches!(
            reply,
            Reply::Rejected { .. }
                | Reply::Redirect { .. }
                | Reply::SendFailed { reason: SendFailure::Unavailable(_), .. }
        )
    {
        return None;
    }
    let needed = Release::of_variants(reply, known);
    let error_code = ErrorCode::Version { supported: needed.client_versions(), requested: client };
    (needed > known).then(|| Reply::Rejected { request_id: reply.request_id(), error_code })
}

/// For a client: the reply that stands in for a frame which a server with the protocol versions `server` cannot decode, and
/// which must therefore not be sent.
pub fn reject_unsupported(kind: u8, payload: &[u8], server: VersionRange) -> Option<Reply> {
    if kind == command::KIND {
        let (command, _) = Command::take(payload).ok()?;
        return Release::of(&command).check_server(server).err().map(|error| reject_command(&command, error));
    }
    let (request, _) = frame::decode::<Request>(payload).ok()?;
    let error_code = Release::of(&request).check_server(server).err()?;
    Some(Reply::Rejected { request_id: request.request_id(), error_code })
}
