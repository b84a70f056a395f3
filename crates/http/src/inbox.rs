//! The unversioned routes that read and ack an inbox.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use bytes::Bytes;
use serde_json::{Value, json};

use super::answer::LegacyResponse;
use super::fields::Fields;
use restante_broker::{InboxPage, PeekOptions, Session};
use restante_proto::client::Delivery;
use restante_proto::command::decode_content;
use restante_proto::limits;
use restante_proto::sharing::DeliveryOutcome;
use restante_proto::{Epoch, Id, Name, Offset};
use restante_state::ConsumerKind;

/// `GET /inbox/NAME`
pub(super) async fn peek(visit: &Session, name: &Name, look: &PeekOptions) -> Result<LegacyResponse, LegacyResponse> {
    let seen = visit.peek(name, *look).await?;
    let messages: Vec<Value> = seen.messages.iter().map(|(delivery, content)| message(delivery, content)).collect();
    let last = seen.messages.last().map(|(delivery, _)| delivery.offset);
    // Only the attached consumer may ack. Without a consumer, any caller may.
    let can_ack =
        seen.reading == ConsumerKind::None || (look.consumer.is_some() && seen.reading == ConsumerKind::Sessionless);
    let ack = last.filter(|_| can_ack).map(|last| ack_token(&seen, look.after, last));
    let response = LegacyResponse::with(json!({
        "client_id": name.as_str(),
        "registration": seen.registration.0,
        "epoch": seen.epoch.0,
        "consumer": match seen.reading {
            ConsumerKind::None => Value::Null,
            ConsumerKind::Session => "session".into(),
            ConsumerKind::Sessionless => "http".into(),
        },
        "acked": seen.acked.0,
        "backlog": seen.backlog,
        "messages": messages,
        "ack": ack,
    }));
    Ok(response.with_permit(seen.permit))
}

/// Builds the body that acks exactly the returned messages, and not the earlier ones that `after` skipped.
fn ack_token(seen: &InboxPage, after: Offset, last: Offset) -> Value {
    let up_to = if seen.skipped { seen.acked } else { last };
    let mut token = json!({ "registration": seen.registration.0, "epoch": seen.epoch.0, "up_to": up_to.0 });
    if seen.skipped {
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
        "time": delivery.time.0,
        "redelivered": delivery.redelivered,
    });
    match std::str::from_utf8(&body) {
        Ok(text) => message["message"] = text.into(),
        Err(_) => message["message_base64"] = STANDARD.encode(&body).into(),
    }
    if let Some(topic) = &delivery.topic {
        message["topic"] = topic.as_str().into();
    }
    if let Some(notice) = &delivery.receipt {
        let DeliveryOutcome { acked, ended, expired, dropped } = notice.outcome;
        message["receipt"] = json!({ "acked": acked, "ended": ended, "expired": expired, "dropped": dropped });
    }
    if !headers.is_empty() {
        message["headers"] = headers.into_iter().map(|(name, value)| json!([name, value])).collect();
    }
    message
}

/// `POST /inbox/NAME/attach`
pub(super) async fn attach(visit: &Session, name: &Name, fields: &Fields) -> Result<LegacyResponse, LegacyResponse> {
    let registration = fields.integer("registration")?.map(Id);
    let epoch = fields.integer("epoch")?.map(Epoch);
    let prefetch = fields.integer("window")?.unwrap_or(u64::from(limits::PREFETCH_DEFAULT));
    let prefetch = u32::try_from(prefetch).unwrap_or(limits::PREFETCH_MAX).clamp(1, limits::PREFETCH_MAX);
    let request_id = super::streams::request_id("attach", name, fields.request_id()?);
    let attachment = visit.attach(name, request_id, registration, epoch, prefetch).await?;
    Ok(LegacyResponse::with(json!({
        "client_id": name.as_str(),
        "registration": attachment.registration.0,
        "epoch": attachment.epoch.0,
        "acked": attachment.acked.0,
        "window": prefetch,
    })))
}

/// `POST /inbox/NAME/ack`
pub(super) async fn ack(visit: &Session, name: &Name, fields: &Fields) -> Result<LegacyResponse, LegacyResponse> {
    let registration = Id(fields.required_integer("registration")?);
    let epoch = Epoch(fields.required_integer("epoch")?);
    let up_to = fields.integer("up_to")?.map(Offset);
    let ranges = fields.ranges(up_to.unwrap_or_default())?;
    if up_to.is_none() && ranges.is_empty() {
        return Err(LegacyResponse::invalid("either `up_to` or `ranges` is required"));
    }
    let consumer = (registration, epoch);
    let acked = visit.ack(name, consumer, up_to.unwrap_or_default(), ranges).await?;
    Ok(LegacyResponse::with(json!({
        "client_id": name.as_str(),
        "registration": registration.0,
        "epoch": epoch.0,
        "acked": acked.0,
    })))
}

/// `POST /inbox/NAME/detach`
pub(super) async fn detach(visit: &Session, name: &Name, fields: &Fields) -> Result<LegacyResponse, LegacyResponse> {
    let registration = Id(fields.required_integer("registration")?);
    let epoch = Epoch(fields.required_integer("epoch")?);
    let delivered = fields.integer("delivered")?.map(Offset);
    visit.detach(name, registration, epoch, delivered).await?;
    Ok(LegacyResponse::ok(format!("The inbox of {name} has no consumer")))
}
