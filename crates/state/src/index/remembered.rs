//! The rows that remember results for retries.

use restante_proto::operation::Outcome;
use restante_proto::{ErrorCode, SendOutcome};
use serde::{Deserialize, Serialize};

use super::records::Kind;
use super::table::Row;

/// The send that first used an idempotency key. Its row key is a hash of the sender and the key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct KeyedSend {
    #[serde(with = "postcard::fixint::le")]
    pub digest: u64,
    pub outcome: SendOutcome,
}

impl Row for KeyedSend {
    const KIND: Kind = Kind::IdempotencyKey;
    const ORDERED: bool = false;
}

/// The result of an operation. Its row key is the request id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestResult(pub Result<Outcome, ErrorCode>);

impl Row for RequestResult {
    const KIND: Kind = Kind::Request;
    const ORDERED: bool = false;
}
