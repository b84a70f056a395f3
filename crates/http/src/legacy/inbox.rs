//! The unversioned routes that read and ack an inbox.

use axum::Extension;
use axum::extract::RawQuery;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use restante_broker::{Caller, InboxPage};
use restante_proto::messaging::sharing::DeliveryOutcome;
use restante_proto::request::command::decode_content;
use restante_proto::wire::client::Delivery;
use restante_proto::{Epoch, Id, Offset};
use restante_state::ConsumerKind;
use serde_json::{Value, json};

use super::extract::{InboxName, LegacyBody};
use super::query::parse_peek_query;
use super::response::LegacyResponse;

/// `GET /inbox/NAME`
pub(super) async fn peek(
    Extension(caller): Extension<Caller>,
    InboxName(name): InboxName,
    RawQuery(query): RawQuery,
) -> Result<LegacyResponse, LegacyResponse> {
    let options = parse_peek_query(&query.unwrap_or_default()).map_err(LegacyResponse::invalid)?;
    let session = caller.connect()?;
    let page = session.peek(&name, options).await?;
    let messages: Vec<Value> = page.messages.iter().map(|(delivery, content)| message(delivery, content)).collect();
    let last = page.messages.last().map(|(delivery, _)| delivery.offset);
    // Only the attached consumer may ack. Without a consumer, any caller may.
    let can_ack =
        page.reading == ConsumerKind::None || (options.consumer.is_some() && page.reading == ConsumerKind::Sessionless);
    let ack = last.filter(|_| can_ack).map(|last| ack_token(&page, options.after, last));
    let response = LegacyResponse::with(json!({
        "client_id": name.as_str(),
        "registration": page.registration.0,
        "epoch": page.epoch.0,
        "consumer": match page.reading {
            ConsumerKind::None => Value::Null,
            ConsumerKind::Session => "session".into(),
            ConsumerKind::Sessionless => "http".into(),
        },
        "acked": page.acked.0,
        "backlog": page.backlog,
        "messages": messages,
        "ack": ack,
    }));
    Ok(response.with_permit(page.permit))
}

/// Builds the body that acks exactly the returned messages, and not the earlier ones that `after` skipped.
fn ack_token(page: &InboxPage, after: Offset, last: Offset) -> Value {
    let up_to = if page.skipped { page.acked } else { last };
    let mut token = json!({ "registration": page.registration.0, "epoch": page.epoch.0, "up_to": up_to.0 });
    if page.skipped {
        token["ranges"] = json!([[after.0 + 1, last.0]]);
    }
    token
}

fn message(delivery: &Delivery, content: &Bytes) -> Value {
    // Content is validated on admission, so decoding does not fail in practice.
    let (headers, body) = decode_content(content).unwrap_or_else(|_| (Vec::new(), content.clone()));
    let mut message = json!({
        "offset": delivery.offset.0,
        "message_id": delivery.message.0,
        "sender_id": delivery.from.as_str(),
        "producer": delivery.producer.0,
        "sequence": delivery.sequence.0,
        "timestamp": delivery.timestamp.to_string(),
        "redelivered": delivery.redelivered,
    });
    match std::str::from_utf8(&body) {
        Ok(text) => message["message"] = text.into(),
        Err(_) => message["message_base64"] = STANDARD.encode(&body).into(),
    }
    if let Some(ttl_ms) = delivery.ttl_ms {
        message["ttl_ms"] = ttl_ms.into();
    }
    if let Some(history) = delivery.history.as_ref().filter(|history| history.missed > 0) {
        message["missed"] = history.missed.into();
    }
    if let Some(topic) = &delivery.topic {
        message["topic"] = topic.as_str().into();
    }
    if let Some(receipt) = &delivery.receipt {
        let DeliveryOutcome { acked, ended, expired, dropped, dead_lettered } = receipt.outcome;
        message["receipt"] = json!({
            "acked": acked,
            "ended": ended,
            "expired": expired,
            "dropped": dropped,
            "dead_lettered": dead_lettered,
        });
    }
    if !headers.is_empty() {
        message["headers"] = headers.into_iter().map(|(name, value)| json!([name, value])).collect();
    }
    message
}

/// `POST /inbox/NAME/ack`
pub(super) async fn ack(
    Extension(caller): Extension<Caller>,
    InboxName(name): InboxName,
    LegacyBody(fields, _permit): LegacyBody,
) -> Result<LegacyResponse, LegacyResponse> {
    let session = caller.connect()?;
    let registration = Id(fields.required_integer("registration")?);
    let epoch = Epoch(fields.required_integer("epoch")?);
    let up_to = fields.integer("up_to")?.map(Offset);
    let ranges = fields.ranges(up_to.unwrap_or_default())?;
    if up_to.is_none() && ranges.is_empty() {
        return Err(LegacyResponse::invalid("either `up_to` or `ranges` is required"));
    }
    let consumer = (registration, epoch);
    let acked = session.ack(&name, consumer, up_to.unwrap_or_default(), ranges).await?;
    Ok(LegacyResponse::with(json!({
        "client_id": name.as_str(),
        "registration": registration.0,
        "epoch": epoch.0,
        "acked": acked.0,
    })))
}
