//! The JSON frames of an inbox's WebSocket, and the parsing that those of a queue share.

use std::collections::BTreeMap;

use restante_proto::limits;
use restante_proto::queue::LeaseStatus;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use serde_json::value::RawValue;

use crate::v1::extract::has_few_values;
use crate::v1::model::{Inbox, Message, NackRequest, PublishAck, Range, SendRequest};
#[cfg(test)]
use crate::v1::model::{NackAction, SendFrame};
use crate::v1::problem::Problem;
use crate::v1::strict::parse_object;

/// The `id` of a client's frame, exactly as it was written. Parsing and printing could change a number.
pub(super) type FrameId = Option<Box<RawValue>>;

/// A frame from the client.
#[derive(Debug)]
pub(super) enum ClientFrame {
    Ack(Ack),
    Nack { offset: u64, nack: NackRequest },
    Send { idempotency_key: Option<String>, receipt: bool, message: Box<SendRequest> },
}

/// The offsets that a frame acks.
#[derive(Debug, Deserialize)]
#[serde(deny_unknown_fields)]
pub(super) struct Ack {
    pub up_to: u64,
    #[serde(default)]
    pub ranges: Vec<Range>,
}

/// A frame from the server.
#[derive(Debug, Serialize)]
#[serde(tag = "type", rename_all = "snake_case")]
pub(super) enum ServerFrame {
    Inbox(Inbox),
    Message(Box<Message>),
    Acked {
        #[serde(skip_serializing_if = "Option::is_none")]
        id: FrameId,
        acked: u64,
    },
    Nacked {
        #[serde(skip_serializing_if = "Option::is_none")]
        id: FrameId,
        offset: u64,
        status: LeaseStatus,
    },
    Sent {
        id: FrameId,
        #[serde(flatten)]
        ack: PublishAck,
    },
    Problem {
        id: FrameId,
        problem: Problem,
    },
}

/// Parses a frame on an inbox's WebSocket.
pub(super) fn parse(text: &str) -> (FrameId, Result<ClientFrame, Problem>) {
    let (id, fields) = parse_fields(text);
    (id, fields.and_then(inbox_frame))
}

/// Splits a client's frame into its fields. Its id is read first, so that the client can match any problem with the rest to it.
pub(super) fn parse_fields(text: &str) -> (FrameId, Result<Fields, Problem>) {
    let id = match parse_object(text.as_bytes()) {
        Ok(Identified { id }) => id,
        Err(problem) => return (None, Err(problem)),
    };
    // The id stays in memory until the client reads the response.
    if id.as_ref().is_some_and(|id| id.get().len() > limits::WEBSOCKET_ID_BYTES_MAX) {
        let rule = format!("may have at most {} bytes", limits::WEBSOCKET_ID_BYTES_MAX);
        return (None, Err(Problem::invalid_field("id", rule)));
    }
    (id, without_id(text))
}

#[derive(Deserialize)]
struct Identified {
    id: FrameId,
}

#[derive(Deserialize)]
#[serde(rename_all = "snake_case")]
enum FrameType {
    Ack,
    Nack,
    Send,
}

fn without_id(text: &str) -> Result<Fields, Problem> {
    let max = limits::WEBSOCKET_VALUES_MAX;
    if !has_few_values(text.as_bytes(), max) {
        return Err(Problem::invalid(format!("the frame has more than {max} JSON values; send the payload as text")));
    }
    // serde's tagged enums and flattened fields cannot pass raw JSON on, and lose the name of the field at fault.
    let mut fields = Fields(parse_object(text.as_bytes())?);
    fields.0.remove("id");
    Ok(fields)
}

fn inbox_frame(mut fields: Fields) -> Result<ClientFrame, Problem> {
    Ok(match fields.take("type")? {
        FrameType::Ack => ClientFrame::Ack(fields.rest()?),
        FrameType::Nack => ClientFrame::Nack { offset: fields.take("offset")?, nack: fields.rest()? },
        FrameType::Send => ClientFrame::Send {
            idempotency_key: fields.take("idempotency_key")?,
            receipt: fields.take::<Option<bool>>("receipt")?.unwrap_or(false),
            message: fields.rest()?,
        },
    })
}

/// The fields of a frame that are not parsed yet.
pub(super) struct Fields(BTreeMap<String, Box<RawValue>>);

impl Fields {
    /// Parses one field. A missing one counts as `null`.
    pub fn take<T: DeserializeOwned>(&mut self, name: &str) -> Result<T, Problem> {
        let value = self.0.remove(name);
        serde_json::from_str(value.as_deref().map_or("null", RawValue::get)).map_err(|error| match value {
            Some(_) => Problem::invalid(format!("`{name}`: {error}")).at(name),
            None => Problem::invalid_field(name, "is required"),
        })
    }

    /// Parses the remaining fields as one object.
    pub fn rest<T: DeserializeOwned>(self) -> Result<T, Problem> {
        parse_object(&serde_json::to_vec(&self.0).map_err(Problem::invalid)?)
    }
}

/// A WebSocket frame from the client.
#[cfg(test)]
#[derive(Deserialize, utoipa::ToSchema)]
#[serde(untagged)]
#[schema(as = ClientFrame)]
#[allow(dead_code, clippy::large_enum_variant, reason = "only describes the schema")]
pub(super) enum ClientFrameSchema {
    Ack(AckFrame),
    Nack(NackFrame),
    Send(SendFrame),
}

/// A WebSocket frame that acks messages.
#[cfg(test)]
#[derive(Deserialize, utoipa::ToSchema)]
#[allow(dead_code, reason = "only describes the schema")]
pub(super) struct AckFrame {
    /// `ack`
    #[schema(pattern = "^(ack)$")]
    r#type: String,
    /// Any JSON value up to 1 KiB, which the response repeats.
    #[schema(required = false)]
    id: serde_json::Value,
    /// Acks every offset up to and including this one.
    up_to: u64,
    /// Further ranges to ack, above `up_to`.
    ranges: Option<Vec<Range>>,
}

/// A WebSocket frame that nacks one message.
#[cfg(test)]
#[derive(Deserialize, utoipa::ToSchema)]
#[allow(dead_code, reason = "only describes the schema")]
pub(super) struct NackFrame {
    /// `nack`
    #[schema(pattern = "^(nack)$")]
    r#type: String,
    /// Any JSON value up to 1 KiB, which the response repeats.
    #[schema(required = false)]
    id: serde_json::Value,
    /// The message's offset.
    offset: u64,
    /// What to do with the message. Defaults to `retry`.
    action: Option<NackAction>,
    /// The delay in milliseconds. Required for `postpone`. For `retry` it replaces the backoff.
    delay_ms: Option<u64>,
    /// Why the attempt failed.
    reason: Option<String>,
    /// For `retry`: the number of failed attempts after which the message is dead-lettered, in place of the retry policy's.
    #[schema(minimum = 1, maximum = 2_147_483_647)]
    max_attempts: Option<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn id_is_any_small_json_value_and_survives_other_errors() {
        let send = |id: &str, payload: &str| {
            let (id, frame) = parse(&format!(r#"{{"type": "send", "to": "bob", "payload": {payload}, "id": {id}}}"#));
            (id.map(|id| id.get().to_owned()), frame.err().map(|problem| problem.field.unwrap_or_default().into()))
        };
        let text = |length| format!("\"{}\"", "x".repeat(length));
        for id in [r#"{"n": [1, null]}"#, "0.9936099625605437", "1.10", &text(limits::WEBSOCKET_ID_BYTES_MAX - 2)] {
            assert_eq!(send(id, r#""x""#), (Some(id.to_owned()), None));
        }
        assert_eq!(send("77", "5"), (Some("77".to_owned()), Some("payload".to_owned())));
        let many = format!("[{}0]", "0,".repeat(limits::WEBSOCKET_VALUES_MAX));
        assert_eq!(send("77", &many), (Some("77".to_owned()), Some(String::new())));
        assert_eq!(send(&text(limits::WEBSOCKET_ID_BYTES_MAX - 1), r#""x""#), (None, Some("id".to_owned())));
    }
}
