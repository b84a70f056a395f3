//! Support code for the job pipeline and the retained topic: payloads, and the outcomes of calls.

use bytes::Bytes;
use rand::RngExt;
use restante_client::{Client, Error, Message, Producer, SendError};
use restante_proto::client::SendFailure;
use restante_proto::{ErrorCode, Name, SendRejection};

use super::client::backoff_or_fail;
use super::violation::report_violation;
use crate::guarantee::Guarantee;
use crate::history::{CallOutcome, SendKey};
use crate::scenario::{ClientContext, Stage};

/// The stages after the faults, in order.
pub(super) const LATER_STAGES: [Stage; 4] = [Stage::Core, Stage::CoreService, Stage::Heal, Stage::Service];
/// A limit on messages or bytes that no run reaches. It replaces the plan's quotas, which are meant for inboxes.
pub(super) const AMPLE: u64 = 1 << 30;
/// Large payloads cost CPU time, and other workloads cover them.
const PAYLOAD_BYTES_MAX: u64 = 2000;

pub(super) fn name(text: &str) -> Name {
    Name::new(text).expect("the workloads' names are valid")
}

fn payload(id: u64, bytes: usize) -> Bytes {
    SendKey { sender: "message".to_owned(), producer: id, sequence: 0 }.payload(bytes).0
}

/// A message whose payload encodes a new id. Returns both.
pub(super) fn new_message(ctx: &mut ClientContext) -> (u64, Message) {
    let (id, bytes) = (ctx.journal.next_request(), ctx.rng.random_range(ctx.plan.payload.clone()));
    (id, Message::new(payload(id, bytes.min(PAYLOAD_BYTES_MAX) as usize)))
}

/// The id in a payload, or 0, which no message has, if any byte of it is wrong.
pub(super) fn id_in(received: &[u8]) -> u64 {
    let id = SendKey::from_payload(received).0.map(|key| key.producer);
    id.filter(|id| payload(*id, received.len()) == received).unwrap_or(0)
}

/// Classifies the result of a call. An error that these workloads cannot cause fails the run.
pub(super) fn outcome_of<T>(result: &Result<T, Error>) -> CallOutcome {
    let Err(error) = result else { return CallOutcome::Done };
    match error {
        Error::TimedOut { .. }
        | Error::Unreachable { .. }
        | Error::Unknown { .. }
        | Error::Forgotten
        | Error::Closed
        | Error::Send(SendError::Unknown(_)) => return CallOutcome::Unknown,
        Error::LeaseEnded(_)
        | Error::Fenced { .. }
        | Error::ProducerLost { .. }
        | Error::Send(
            SendError::NotSent(_)
            | SendError::Failed(SendFailure::ProducerClosed)
            | SendError::Rejected(SendRejection::InboxFull),
        )
        | Error::Rejected(
            ErrorCode::NoSuchMessage
            | ErrorCode::EpochMismatch { .. }
            | ErrorCode::CursorTaken
            | ErrorCode::CursorMoved,
        ) => {}
        _ => report_violation(Guarantee::Honest, &format!("a call failed without a cause: {error}")),
    }
    CallOutcome::Rejected(error.to_string())
}

/// Repeats a call until it does not time out.
pub(super) async fn persist<T, F>(what: &str, call: impl Fn() -> F) -> Result<T, String>
where
    F: Future<Output = Result<T, Error>>,
{
    loop {
        match call().await {
            Ok(result) => return Ok(result),
            Err(error) => backoff_or_fail(what, error).await?,
        }
    }
}

/// Returns the `open` producer, or else opens one. It comes with its id in the journal.
pub(super) async fn producer(
    ctx: &ClientContext,
    client: &Client,
    open: Option<(Producer, u64)>,
) -> Result<(Producer, u64), String> {
    match open {
        Some(open) => Ok(open),
        None => {
            Ok((persist("opening a producer", || client.open_anonymous_producer()).await?, ctx.journal.next_producer()))
        }
    }
}

/// A pause in milliseconds after which `count` steps take about as long as the faults.
pub(super) fn draw_pause_ms(ctx: &mut ClientContext, count: u64) -> u64 {
    ctx.rng.random_range(0..=2 * ctx.plan.duration.0 / count.max(1))
}
