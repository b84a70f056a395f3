//! The `/v1` JSON API. Its OpenAPI document is generated from the handlers and served at `/v1/openapi.json`.

mod channels;
mod clients;
mod events;
mod inbox;
mod keeping;
mod messages;
mod model;
mod openapi;
mod presence;
pub(super) mod problem;
mod query;
pub(super) mod reply;
mod report;
mod requests;
mod route;
mod socket;

use hyper::body::Incoming;
use hyper::header::{ACCEPT, HeaderMap};
use hyper::{Request, StatusCode, Version};
use serde::de::DeserializeOwned;

use self::problem::Problem;
use self::query::Query;
use self::reply::Reply;
use self::route::{BadRoute, Route};
use super::{UpgradeSlot, guard, intake, pages};
use restante_broker::Broker;
use restante_broker::metrics::limits::Limit;
use restante_proto::limits;

/// Serves a request under `/v1/`. A WebSocket session is left in `upgrade`.
pub(super) async fn respond(desk: &Broker, request: Request<Incoming>, afterwards: &UpgradeSlot) -> Reply {
    let wants_events = wants_events(request.headers());
    let answered = try_respond(desk, request, afterwards).await;
    answered.unwrap_or_else(|problem| error_response(problem, wants_events))
}

/// Returns whether the request comes from an `EventSource`.
pub(super) fn wants_events(headers: &HeaderMap) -> bool {
    headers.get(ACCEPT).and_then(|kinds| kinds.to_str().ok()).is_some_and(|kinds| kinds.contains("text/event-stream"))
}

/// Builds an error response. An `EventSource` never reconnects after a status other than 200, so it gets transient
/// errors as an `end` event instead.
pub(super) fn error_response(problem: Problem, wants_events: bool) -> Reply {
    if wants_events && problem.is_transient() { events::end(&problem) } else { problem.into() }
}

async fn try_respond(
    desk: &Broker,
    mut request: Request<Incoming>,
    afterwards: &UpgradeSlot,
) -> Result<Reply, Problem> {
    let path = request.uri().path().to_owned();
    let behind = path.strip_prefix("/v1/").unwrap_or_default();
    let route = match Route::parse(request.method().as_str(), behind) {
        Ok(route) => route,
        Err(BadRoute::Path(problem)) => return Err(problem),
        Err(BadRoute::Method(allow)) => return Ok(Reply::method_not_allowed(allow)),
    };
    let query = Query::parse(request.uri().query());
    if let Route::InboxSocket(name) = &route {
        // HTTP/1.0, which some proxies use, has no upgrades whatever the headers say.
        if request.version() == Version::HTTP_10 || !hyper_tungstenite::is_upgrade_request(&request) {
            return Err(socket::upgrade_required());
        }
        // Validate the handshake before attaching, so that a rejected request changes nothing.
        let (response, upgraded) =
            hyper_tungstenite::upgrade(&mut request, Some(socket::config())).map_err(Problem::invalid)?;
        let socket = socket::prepare(desk, name, &query).await?;
        afterwards.set(socket.serve(upgraded));
        return Ok(Reply::made(response));
    }
    let (head, body) = request.into_parts();
    let takes_body = matches!(
        route,
        Route::Register
            | Route::Send
            | Route::SendBatch
            | Route::Request
            | Route::Ack(_)
            | Route::Attach(_)
            | Route::OpenProducer
            | Route::Put(..)
            | Route::CreateTopic
            | Route::SetInbox(_)
    );
    let (bytes, permit) = if takes_body {
        if !matches!(route, Route::Send | Route::Put(..)) {
            guard::check_content_type(&head)?;
        }
        intake::read_raw(desk, body).await?
    } else {
        Default::default()
    };
    match &route {
        Route::OpenApi => return Ok(Reply::bytes(StatusCode::OK, "application/json", openapi::document())),
        Route::Docs => return Ok(pages::docs()),
        Route::Status => return Ok(clients::status(desk).await),
        Route::Events => return events::watch(desk, &head, &query).await,
        Route::InboxEvents(name) => return events::inbox(desk, name, &head, &query).await,
        Route::PresenceEvents => return presence::watch(desk, &head, &query).await,
        _ => {}
    }
    // Collecting receipts deletes them, so this `GET` has a side effect.
    if matches!(route, Route::Receipts(_)) && query.integer("collected")?.is_some() && guard::is_cross_site(&head) {
        return Err(guard::HeaderError::Origin("unnamed".to_owned()).into());
    }
    let visit = desk.connect()?;
    let answered = match &route {
        Route::Clients => clients::list(&visit, &query).await,
        Route::Register => clients::register(&visit, &parse_json(&bytes)?).await,
        Route::Client(name) => clients::get(&visit, name).await,
        Route::Deregister(name) => clients::deregister(&visit, name, &query).await,
        Route::Send => messages::send(&visit, &head, &query, &bytes).await,
        Route::Request => requests::request(&visit, &query, parse_json(&bytes)?, (bytes, permit)).await,
        Route::SendBatch => messages::send_batch(&visit, &head, &parse_json(&bytes)?).await,
        Route::Inbox(name) => inbox::get(&visit, name, &query).await,
        Route::Message(name, offset) => inbox::message(&visit, name, *offset).await,
        Route::Ack(name) => inbox::ack(&visit, name, &parse_json(&bytes)?).await,
        Route::Attach(name) => inbox::attach(&visit, name, &parse_json(&bytes)?).await,
        Route::Detach(name) => inbox::detach(&visit, name, &query).await,
        Route::OpenProducer => messages::open_producer(&visit, &parse_json(&bytes)?).await,
        Route::Producer(producer) => messages::get_producer(&visit, *producer).await,
        Route::CloseProducer(producer) => messages::close_producer(&visit, *producer).await,
        Route::Put(producer, sequence) => messages::put(&visit, (*producer, *sequence), &head, &query, &bytes).await,
        Route::Receipts(producer) => messages::receipts(&visit, *producer, &query).await,
        Route::Topics => channels::list(&visit, &query).await,
        Route::CreateTopic => channels::create(&visit, &parse_json(&bytes)?).await,
        Route::DeleteTopic(topic) => channels::delete(&visit, topic).await,
        Route::Subscribers(topic) => channels::subscribers(&visit, topic, &query).await,
        Route::Join(topic, client) => channels::add_subscriber(&visit, topic, client).await,
        Route::Leave(topic, client) => channels::remove_subscriber(&visit, topic, client).await,
        Route::Subscriptions(client) => channels::subscriptions(&visit, client).await,
        Route::Subscribe(client, filter) => channels::subscribe(&visit, client, filter).await,
        Route::Unsubscribe(client, filter) => channels::unsubscribe(&visit, client, filter).await,
        Route::InboxSettings(name) => keeping::settings(&visit, name).await,
        Route::SetInbox(name) => keeping::set(&visit, name, &parse_json(&bytes)?).await,
        Route::Retained(name) => keeping::retained(&visit, name, &query).await,
        Route::Presence => presence::get(&visit, &query).await,
        Route::OpenApi
        | Route::Docs
        | Route::Status
        | Route::Events
        | Route::InboxEvents(_)
        | Route::PresenceEvents
        | Route::InboxSocket(_) => Err(Problem::no_such_path()),
    };
    if answered.as_ref().is_err_and(|problem| &*problem.code == "too_large") {
        desk.metrics().hit(Limit::HttpBody);
    }
    answered
}

/// Parses a JSON request body.
fn parse_json<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    // serde would also accept an array, taking its elements as the fields in order.
    if body.iter().find(|byte| !byte.is_ascii_whitespace()) != Some(&b'{') {
        return Err(Problem::invalid("the request body must be a JSON object"));
    }
    if !has_few_values(body, limits::JSON_VALUES_MAX) {
        return Err(Problem::invalid(format!(
            "the request body has more than {} JSON values",
            limits::JSON_VALUES_MAX
        )));
    }
    serde_json::from_slice(body).map_err(|error| Problem::invalid(format!("invalid request body: {error}")))
}

/// Returns whether `json` has at most about `max` values. A three-byte value can take a hundred times that once parsed.
fn has_few_values(json: &[u8], max: usize) -> bool {
    if json.len() <= max {
        return true;
    }
    let (mut values, mut in_text, mut escaped) = (0, false, false);
    for byte in json {
        match byte {
            _ if escaped => escaped = false,
            b'\\' => escaped = in_text,
            b'"' => in_text = !in_text,
            b'{' | b'[' | b',' if !in_text => values += 1,
            _ => {}
        }
    }
    values <= max
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::ErrorCode;

    #[test]
    fn event_source_gets_transient_errors_as_events() {
        let status = |error_code: ErrorCode, wants_events| {
            error_response(error_code.into(), wants_events).into_response().status()
        };
        assert_eq!(status(ErrorCode::NoLeader, false), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(status(ErrorCode::NoLeader, true), StatusCode::OK);
        assert_eq!(
            status(ErrorCode::NotRegistered, true),
            StatusCode::NOT_FOUND,
            "a permanent error must stop reconnects"
        );
        let mut headers = HeaderMap::new();
        assert!(!wants_events(&headers));
        headers.insert(ACCEPT, "text/event-stream".parse().unwrap());
        assert!(wants_events(&headers));
    }

    #[test]
    fn value_count_ignores_string_contents() {
        assert!(has_few_values(br#"{"a,\"[{,\\": [1, 2]}"#, 3));
        assert!(!has_few_values(br#"{"a,\"[{,\\": [1, 2]}"#, 2));
    }
}
