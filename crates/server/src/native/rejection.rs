//! Reports session errors in the native protocol.

use restante_broker::RequestError;
use restante_proto::wire::client::Reply;
use restante_proto::{ErrorCode, RequestId};

/// Builds the reply to a failed request.
pub(crate) fn rejection(request_id: RequestId, error: RequestError) -> Reply {
    Reply::Rejected { request_id: Some(request_id), error_code: error_code(error) }
}

pub(crate) fn error_code(error: RequestError) -> ErrorCode {
    match error {
        RequestError::Rejected(code) | RequestError::Unavailable(code) => code,
        RequestError::Busy => ErrorCode::Busy,
        // The client retries after `NoLeader` with the same request id, which is safe whatever the outcome was.
        RequestError::Unknown => ErrorCode::NoLeader,
        // Native requests never send, ack or reassign: those are commands.
        RequestError::Send(_)
        | RequestError::Producer(_)
        | RequestError::TargetDown(_)
        | RequestError::AckBeyondEnd(_) => ErrorCode::Malformed(format!("unexpected error: {error:?}")),
    }
}
