//! `/v1`: everything for programs of any language, in HTTP and JSON. `docs/api.md` tells about it, and the document at
//! `/v1/openapi.json`, which is made of the code, has the details.
//!
//! * [`route`] and [`query`]: what a request asks for. Pure.
//! * [`model`] and [`report`]: the JSON; [`problem`]: errors; [`reply`]: answers.
//! * [`clients`], [`messages`], [`inbox`], [`channels`]: what is asked at once; [`events`] and [`socket`]: what goes on.
//! * [`openapi`]: the document.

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
use super::{Afterwards, guard, intake, pages};
use restante_broker::Desk;
use restante_broker::metrics::limits::Limit;
use restante_proto::limits;

/// Answers a request whose path begins with `/v1/`. What is to go on over the connection afterwards is left in `afterwards`.
pub(super) async fn answer(desk: &Desk, request: Request<Incoming>, afterwards: &Afterwards) -> Reply {
    let wants_events = wants_events(request.headers());
    let answered = try_answer(desk, request, afterwards).await;
    answered.unwrap_or_else(|problem| refused(problem, wants_events))
}

/// Whether it is a browser's `EventSource` that asks.
pub(super) fn wants_events(headers: &HeaderMap) -> bool {
    headers.get(ACCEPT).and_then(|kinds| kinds.to_str().ok()).is_some_and(|kinds| kinds.contains("text/event-stream"))
}

/// The answer that says what is wrong. An `EventSource` that gets another status than 200 never comes again by itself, although this may
/// be a server that has just started. So it is told of what passes by an event, and comes again behind it.
pub(super) fn refused(problem: Problem, wants_events: bool) -> Reply {
    if wants_events && problem.passes() { events::end(&problem) } else { problem.into() }
}

async fn try_answer(desk: &Desk, mut request: Request<Incoming>, afterwards: &Afterwards) -> Result<Reply, Problem> {
    let path = request.uri().path().to_owned();
    let behind = path.strip_prefix("/v1/").unwrap_or_default();
    let route = match Route::parse(request.method().as_str(), behind) {
        Ok(route) => route,
        Err(BadRoute::Path(problem)) => return Err(problem),
        Err(BadRoute::Method(allow)) => return Ok(Reply::method_not_allowed(allow)),
    };
    let query = Query::read(request.uri().query());
    if let Route::InboxSocket(name) = &route {
        // By HTTP/1.0, as some proxies speak it, nothing can be upgraded, whatever the headers say.
        if request.version() == Version::HTTP_10 || !hyper_tungstenite::is_upgrade_request(&request) {
            return Err(socket::upgrade_required());
        }
        // Before it attaches: whoever is told that the request is wrong has changed nothing.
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
            | Route::Acknowledge(_)
            | Route::Attach(_)
            | Route::OpenStream
            | Route::Put(..)
            | Route::CreateChannel
            | Route::SetInbox(_)
    );
    let (bytes, room) = if takes_body {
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
    // To collect receipts is to have them forgotten.
    if matches!(route, Route::Receipts(_)) && query.whole("collected")?.is_some() && guard::is_from_elsewhere(&head) {
        return Err(guard::BadHead::Origin("unnamed".to_owned()).into());
    }
    let visit = desk.visit()?;
    let answered = match &route {
        Route::Clients => clients::list(&visit, &query).await,
        Route::Register => clients::register(&visit, &read(&bytes)?).await,
        Route::Client(name) => clients::get(&visit, name).await,
        Route::Deregister(name) => clients::deregister(&visit, name, &query).await,
        Route::Send => messages::send(&visit, &head, &query, &bytes).await,
        Route::Request => requests::request(&visit, &query, read(&bytes)?, (bytes, room)).await,
        Route::SendBatch => messages::send_batch(&visit, &head, &read(&bytes)?).await,
        Route::Inbox(name) => inbox::get(&visit, name, &query).await,
        Route::Message(name, position) => inbox::message(&visit, name, *position).await,
        Route::Acknowledge(name) => inbox::acknowledge(&visit, name, &read(&bytes)?).await,
        Route::Attach(name) => inbox::attach(&visit, name, &read(&bytes)?).await,
        Route::Detach(name) => inbox::detach(&visit, name, &query).await,
        Route::OpenStream => messages::open_stream(&visit, &read(&bytes)?).await,
        Route::Stream(stream) => messages::get_stream(&visit, *stream).await,
        Route::CloseStream(stream) => messages::close_stream(&visit, *stream).await,
        Route::Put(stream, number) => messages::put(&visit, (*stream, *number), &head, &query, &bytes).await,
        Route::Receipts(stream) => messages::receipts(&visit, *stream, &query).await,
        Route::Channels => channels::list(&visit, &query).await,
        Route::CreateChannel => channels::create(&visit, &read(&bytes)?).await,
        Route::DeleteChannel(channel) => channels::delete(&visit, channel).await,
        Route::Members(channel) => channels::members(&visit, channel, &query).await,
        Route::Join(channel, client) => channels::join(&visit, channel, client).await,
        Route::Leave(channel, client) => channels::leave(&visit, channel, client).await,
        Route::Enlisted(client) => channels::enlisted(&visit, client).await,
        Route::Subscribe(client, pattern) => channels::subscribe(&visit, client, pattern).await,
        Route::Unsubscribe(client, pattern) => channels::unsubscribe(&visit, client, pattern).await,
        Route::InboxSettings(name) => keeping::settings(&visit, name).await,
        Route::SetInbox(name) => keeping::set(&visit, name, &read(&bytes)?).await,
        Route::History(name) => keeping::history(&visit, name, &query).await,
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

/// Reads a body of JSON.
fn read<T: DeserializeOwned>(body: &[u8]) -> Result<T, Problem> {
    // A list would be taken for the fields in their order.
    if body.iter().find(|byte| !byte.is_ascii_whitespace()) != Some(&b'{') {
        return Err(Problem::invalid("the body is no JSON object"));
    }
    if !has_few_values(body, limits::JSON_VALUES_MAX) {
        return Err(Problem::invalid(format!("the body has more than {} values", limits::JSON_VALUES_MAX)));
    }
    serde_json::from_slice(body).map_err(|error| Problem::invalid(format!("the body is not understood: {error}")))
}

/// Whether a text of JSON has at most so many values, about. One may be three bytes long, and takes a hundred times that when it is
/// read.
fn has_few_values(json: &[u8], most: usize) -> bool {
    if json.len() <= most {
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
    values <= most
}

#[cfg(test)]
mod tests {
    use super::*;
    use restante_proto::Refusal;

    #[test]
    fn an_event_source_is_told_of_what_passes_in_a_way_that_lets_it_come_again() {
        let status = |refusal: Refusal, wants_events| refused(refusal.into(), wants_events).into_response().status();
        assert_eq!(status(Refusal::NoLeader, false), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(status(Refusal::NoLeader, true), StatusCode::OK);
        assert_eq!(status(Refusal::NotRegistered, true), StatusCode::NOT_FOUND, "it would come for ever");
        let mut headers = HeaderMap::new();
        assert!(!wants_events(&headers));
        headers.insert(ACCEPT, "text/event-stream".parse().unwrap());
        assert!(wants_events(&headers));
    }

    #[test]
    fn values_are_counted_and_what_is_in_texts_is_none() {
        assert!(has_few_values(br#"{"a,\"[{,\\": [1, 2]}"#, 3));
        assert!(!has_few_values(br#"{"a,\"[{,\\": [1, 2]}"#, 2));
    }
}
