//! The rows that remember the results of operations for retries.

use restante_proto::ErrorCode;
use restante_proto::request::operation::Outcome;
use serde::{Deserialize, Serialize};

use super::records::Kind;
use super::table::Row;

/// The result of an operation. Its row key is the request id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct RequestResult(pub Result<Outcome, ErrorCode>);

impl Row for RequestResult {
    const KIND: Kind = Kind::Request;
    const ORDERED: bool = false;
}
