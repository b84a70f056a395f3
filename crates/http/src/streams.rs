//! The exact way to send: on a stream of one's own, numbered, so that sending again is never sending twice.

use bytes::Bytes;
use serde_json::json;
use xxhash_rust::xxh3::xxh3_128;

use super::answer::Answer;
use super::fields::Fields;
use restante_broker::{Outgoing, Placed, Visit};
use restante_proto::command::encode_content;
use restante_proto::{Name, Nonce, Number, StreamId};
use restante_runtime as runtime;

/// `POST /streams`
pub(super) async fn open(visit: &Visit, fields: &Fields) -> Result<Answer, Answer> {
    let name = fields.client()?;
    let nonce = nonce("stream", &name, fields.nonce()?);
    let (stream, registration, next) = visit.open_stream(&name, nonce).await?;
    Ok(Answer::with(
        json!({ "client_id": name.as_str(), "stream": stream.0, "registration": registration.0, "next": next.0 }),
    ))
}

/// `PUT /streams/STREAM/NUMBER`
pub(super) async fn send(visit: &Visit, stream: StreamId, number: Number, fields: &Fields) -> Result<Answer, Answer> {
    let (receiver, message) = (fields.receiver()?, fields.message()?);
    let confirmed = Number(fields.whole("confirmed")?.unwrap_or(0));
    if confirmed >= number {
        return Err(Answer::invalid(
            "`confirmed` is the last number whose answer you have, which comes before this one",
        ));
    }
    let content: Bytes = encode_content(&Vec::new(), &message);
    let place = json!({ "stream": stream.0, "number": number.0 });
    let sent = visit.send((stream, number, confirmed), &Outgoing::plain(&receiver, &content)).await;
    match sent.and_then(Placed::position) {
        Ok(position) => Ok(Answer::with(place).and(json!({ "outcome": "accepted", "position": position.0 }))),
        Err(failure) => Err(Answer::from(failure).and(place)),
    }
}

/// `DELETE /streams/STREAM`
pub(super) async fn close(visit: &Visit, stream: StreamId) -> Result<Answer, Answer> {
    visit.close_stream(stream).await?;
    Ok(Answer::with(json!({ "stream": stream.0, "outcome": "closed" })))
}

/// The nonce of a request: made of the client's own if it gives one, so that it is recognised when it comes again. What it is
/// for and for whom is mixed in, so that two clients that happen to choose the same mean two things.
pub(super) fn nonce(what: &str, name: &Name, given: Option<Nonce>) -> Nonce {
    match given {
        Some(given) => xxh3_128(format!("{what} {name} {given:032x}").as_bytes()),
        None => rand::RngExt::random(&mut runtime::rng()),
    }
}
