//! Unversioned producer routes.

use bytes::Bytes;
use serde_json::json;
use xxhash_rust::xxh3::xxh3_128;

use super::answer::LegacyResponse;
use super::fields::Fields;
use restante_broker::{OutgoingMessage, Placement, Session};
use restante_proto::command::encode_content;
use restante_proto::{Name, ProducerId, RequestId, Sequence};
use restante_runtime as runtime;

/// `POST /streams`
pub(super) async fn open(visit: &Session, fields: &Fields) -> Result<LegacyResponse, LegacyResponse> {
    let name = fields.client()?;
    let request_id = request_id("stream", &name, fields.request_id()?);
    let (producer, registration, next) = visit.open_producer(&name, request_id).await?;
    Ok(LegacyResponse::with(
        json!({ "client_id": name.as_str(), "stream": producer.0, "registration": registration.0, "next": next.0 }),
    ))
}

/// `PUT /streams/STREAM/NUMBER`
pub(super) async fn send(
    visit: &Session,
    producer: ProducerId,
    sequence: Sequence,
    fields: &Fields,
) -> Result<LegacyResponse, LegacyResponse> {
    let (receiver, message) = (fields.receiver()?, fields.message()?);
    let confirmed = Sequence(fields.integer("confirmed")?.unwrap_or(0));
    if confirmed >= sequence {
        return Err(LegacyResponse::invalid(
            "`confirmed` is the last number whose answer you have, which comes before this one",
        ));
    }
    let content: Bytes = encode_content(&Vec::new(), &message);
    let place = json!({ "stream": producer.0, "number": sequence.0 });
    let sent = visit.send((producer, sequence, confirmed), &OutgoingMessage::plain(&receiver, &content)).await;
    match sent.and_then(Placement::offset) {
        Ok(offset) => {
            Ok(LegacyResponse::with(place).with_fields(json!({ "outcome": "accepted", "position": offset.0 })))
        }
        Err(failure) => Err(LegacyResponse::from(failure).with_fields(place)),
    }
}

/// `DELETE /streams/STREAM`
pub(super) async fn close(visit: &Session, producer: ProducerId) -> Result<LegacyResponse, LegacyResponse> {
    visit.close_producer(producer).await?;
    Ok(LegacyResponse::with(json!({ "stream": producer.0, "outcome": "closed" })))
}

/// Derives a request id from the one the client gave, so that a retry is recognised, or picks a random one. The
/// operation and the client's name are hashed in, so that two clients who choose the same id do not collide.
pub(super) fn request_id(what: &str, name: &Name, given: Option<RequestId>) -> RequestId {
    match given {
        Some(given) => xxh3_128(format!("{what} {name} {given:032x}").as_bytes()),
        None => rand::RngExt::random(&mut runtime::rng()),
    }
}
