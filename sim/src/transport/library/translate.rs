//! Translates between the library's types and those of the history.

use std::time::Duration;

use restante_client::{self as client, AbortReason, Error, PresenceChange, PublishAck, SendError, SendFailure};
use restante_proto::job::dependencies::JobTarget;
use restante_proto::messaging::sharing::SendOptions;
use restante_proto::request::command::{MESSAGE_GROUP, MESSAGE_KEY, encode_content};
use restante_proto::wire::client::{self as wire, PresenceEvent};
use restante_proto::{ErrorCode, Offset, SendAck, SendOutcome, SendRejection};
use serde_json::json;

use crate::history::{Delivery, Failure, Known, Message};
use crate::transport::{rejected, unique_key};

/// Builds a message with the library's setters.
pub(super) fn message(message: &Message) -> client::Message {
    let SendOptions { ttl_ms, delay_ms, deliver_at, priority, mandatory, .. } = message.options;
    let mut built =
        client::Message::new(message.payload.clone()).priority(priority).delay(Duration::from_millis(delay_ms));
    for (name, value) in &message.headers {
        built = match name.as_str() {
            MESSAGE_KEY => built.key(value),
            MESSAGE_GROUP => built.group(value),
            _ => built.header(name, value),
        };
    }
    if ttl_ms > 0 {
        built = built.ttl(Duration::from_millis(ttl_ms));
    }
    if let Some(instant) = deliver_at {
        built = built.deliver_at(instant.into());
    }
    if let Some(key) = &message.idempotency_key {
        built = built.idempotency_key(key);
    }
    if mandatory { built.mandatory() } else { built }
}

/// Adds the relations of a job with the library's setters.
pub(super) fn related(
    built: client::Message,
    JobTarget { unique, wait, awaited_by, .. }: &JobTarget,
) -> client::Message {
    let built = unique.iter().fold(built, |built, unique| built.unique(unique_key(unique), unique.mode));
    let built = wait.iter().cloned().fold(built, client::Message::wait);
    awaited_by.iter().cloned().fold(built, client::Message::awaited_by)
}

pub(super) fn delivery(delivery: &client::Delivery) -> Delivery {
    let client::Delivery { offset, producer, sequence, redelivered, receipt, priority, .. } = *delivery;
    let content_bytes = encode_content(&delivery.headers, &[]).len() + delivery.payload.len();
    let metadata = wire::Delivery {
        offset,
        message: delivery.message_id,
        from: delivery.from.clone(),
        producer,
        sequence,
        timestamp: delivery.timestamp.into(),
        redelivered,
        content_bytes: if receipt.is_some() && delivery.headers.is_empty() { 0 } else { content_bytes as u32 },
        topic: delivery.topic.clone(),
        receipt,
        ttl_ms: delivery.ttl.map(|ttl| ttl.as_millis() as u64),
        priority,
        history: delivery.history.clone(),
    };
    let counts = (delivery.delivery_count(), delivery.attempt());
    assert_eq!(counts, (metadata.delivery_count(), metadata.attempt()), "the counts follow from {metadata:?}");
    assert_eq!(
        delivery.missed(),
        metadata.history.as_ref().map_or(0, |it| it.missed),
        "the gap is that of {metadata:?}"
    );
    Delivery {
        metadata: Known::exactly(&metadata),
        headers: Some(delivery.headers.clone()),
        payload: delivery.payload.clone(),
    }
}

pub(super) fn presence(change: PresenceChange) -> Known<PresenceEvent> {
    let (change, client) = match change {
        PresenceChange::Registered(client) => (wire::PresenceChange::Registered, client),
        PresenceChange::Online(client) => (wire::PresenceChange::Online, client),
        PresenceChange::Offline(client) => (wire::PresenceChange::Offline, client),
        PresenceChange::Reassigned { client, from } => (wire::PresenceChange::Moved { from }, client),
        PresenceChange::Deregistered(client) => (wire::PresenceChange::Deregistered, client),
    };
    Known::partly(json!({ "change": change, "client": client }))
}

/// The outcome of one message.
pub(super) fn sent(result: Result<PublishAck, Error>) -> Result<Known<SendAck>, Failure> {
    let identity = result.as_ref().ok().map(|ack| (ack.id, ack.duplicate));
    let outcome = match result {
        Ok(PublishAck { merged: true, id, .. }) => SendOutcome::Merged(id),
        Ok(PublishAck { replaced: Some(id), .. }) => SendOutcome::Replaced(id),
        Ok(PublishAck { waiting: true, .. }) => SendOutcome::Waiting,
        Ok(PublishAck { scheduled: Some(due), .. }) => SendOutcome::Scheduled(due.into()),
        Ok(PublishAck { retained: true, offset, inboxes, skipped_full: full, .. }) => {
            SendOutcome::Retained { offset, inboxes, full }
        }
        Ok(PublishAck { offset: Offset(0), inboxes, skipped_full: full, .. }) => SendOutcome::Reached { inboxes, full },
        Ok(PublishAck { offset, .. }) => SendOutcome::Accepted(offset),
        Err(Error::Send(SendError::Rejected(rejection))) => SendOutcome::Rejected(rejection),
        Err(Error::Send(SendError::PermissionDenied { .. })) => SendOutcome::Rejected(SendRejection::PermissionDenied),
        Err(error) => return Err(failure(error)),
    };
    Ok(match identity {
        Some((message, duplicate)) => Known::exactly(&SendAck { outcome, message, duplicate }),
        None => Known::exactly(&outcome).into(),
    })
}

/// Classifies an error by what its documentation promises.
pub(super) fn failure(error: Error) -> Failure {
    let text = error.to_string();
    match error {
        Error::Rejected(code) | Error::Send(SendError::NotSent(AbortReason::NotReopened(code))) => rejected(&code),
        Error::Unauthenticated { failure, .. } => rejected(&ErrorCode::Unauthenticated(failure)),
        Error::Fenced { .. } => Failure::Rejected(Known::partly(json!("EpochMismatch"))),
        Error::RegistrationEnded { .. } => {
            Failure::Rejected(Known::partly(json!({ "$any": ["RegistrationEnded", "NotRegistered"] })))
        }
        Error::Send(SendError::NotSent(AbortReason::Ended(error))) => failure(*error),
        Error::Send(SendError::NotSent(AbortReason::TimedOut { .. })) => Failure::Unavailable(text),
        Error::Send(SendError::NotSent(_) | SendError::Failed(SendFailure::ProducerClosed))
        | Error::ProducerLost { .. } => Failure::Closed(text),
        Error::TimedOut { .. } | Error::Unreachable { .. } | Error::Unknown { .. } => Failure::Unknown(text),
        Error::Forgotten | Error::Closed | Error::Send(SendError::Unknown(_)) => Failure::Unknown(text),
        Error::InvalidName(_) | Error::InvalidWorker(_) | Error::InvalidOptions(_) | Error::InvalidFilter { .. } => {
            Failure::Invalid(text)
        }
        Error::InvalidPrefetch { .. } | Error::InvalidRecipients { .. } | Error::DelayAndDeliverAt => {
            Failure::Invalid(text)
        }
        Error::TooLarge { .. } | Error::RetentionTooLarge { .. } => Failure::Invalid(text),
        _ => Failure::Malformed(text),
    }
}
