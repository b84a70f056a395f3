//! The OpenAPI document, generated from the handlers and their types.

use utoipa::OpenApi;

use super::{channels, clients, events, inbox, keeping, messages, model, presence, report, requests, socket};
use restante_broker::metrics::chronicle::ServerEvent;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Restante",
        description = "A durable message broker. Clients register under a name and exchange messages through \
             inboxes and topics. Any server can serve any client.",
    ),
    paths(
        messages::send,
        messages::send_batch,
        requests::request,
        inbox::get,
        events::inbox,
        socket::prepare,
        inbox::message,
        inbox::ack,
        inbox::attach,
        inbox::detach,
        keeping::settings,
        keeping::set,
        keeping::retained,
        messages::open_producer,
        messages::get_producer,
        messages::put,
        messages::receipts,
        messages::close_producer,
        channels::list,
        channels::create,
        channels::delete,
        channels::subscribers,
        channels::add_subscriber,
        channels::remove_subscriber,
        channels::subscriptions,
        channels::subscribe,
        channels::unsubscribe,
        clients::list,
        clients::register,
        clients::get,
        clients::deregister,
        presence::get,
        presence::watch,
        clients::status,
        events::watch,
    ),
    components(schemas(ServerEvent, report::TrafficSample, model::Message)),
    tags(
        (name = "messages", description = "Sending."),
        (name = "inbox", description = "Receiving and acking."),
        (name = "producers", description = "Sends deduplicated by sequence."),
        (name = "topics", description = "Topics and subscriptions."),
        (name = "clients", description = "Registration and presence."),
        (name = "cluster", description = "Server status and events."),
    ),
)]
struct Document;

/// Returns the document as JSON.
pub(super) fn document() -> String {
    Document::openapi().to_json().unwrap_or_else(|error| {
        tracing::error!(%error, "cannot serialize the OpenAPI document");
        "{}".to_owned()
    })
}

#[cfg(test)]
mod tests {
    use super::super::route::{BadRoute, Route};
    use super::*;

    #[test]
    fn document_matches_the_routes() {
        let document: serde_json::Value = serde_json::from_str(&document()).unwrap();
        assert_eq!(document["openapi"], "3.1.0");
        let mut operations = 0;
        for (path, item) in document["paths"].as_object().unwrap() {
            let concrete = path
                .replace("{name}", "bob")
                .replace("{stream}", "7")
                .replace("{number}", "1")
                .replace("{position}", "3")
                .replace("{channel}", "orders")
                .replace("{pattern}", "orders.%3E");
            let behind = concrete.strip_prefix("/v1/").unwrap();
            for method in ["GET", "POST", "PUT", "DELETE", "PATCH"] {
                let documented = item.get(method.to_lowercase()).is_some();
                let routed = Route::parse(method, behind);
                assert_eq!(routed.is_ok(), documented, "{method} {path}: {routed:?}");
                if !documented {
                    assert!(matches!(routed, Err(BadRoute::Method(_))), "{method} {path}: {routed:?}");
                }
                operations += usize::from(documented);
            }
        }
        assert_eq!(operations, 35, "the number of documented operations changed");
    }
}
