//! The route table and the handlers of `/v1`.

mod admin;
mod clients;
pub(super) mod events;
mod inbox;
mod messages;
mod openapi;
mod presence;
mod requests;
mod retention;
mod topics;
mod websocket;

use axum::Router;
use axum::routing::{any, delete, get, post, put};

pub use self::openapi::openapi_document;
use super::problem::Problem;

/// The routes of `/v1`, without middleware.
pub(crate) fn routes() -> Router {
    Router::new()
        .route("/v1/openapi.json", get(openapi::document))
        .route("/v1/status", get(clients::status))
        .route("/v1/events", get(events::watch))
        .route("/v1/servers", post(admin::add_server))
        .route("/v1/servers/{server}", delete(admin::remove_server))
        .route("/v1/servers/{server}/drain", put(admin::drain).delete(admin::undrain))
        .route("/v1/leader", put(admin::transfer_leadership))
        .route("/v1/quotas/inbox", put(admin::set_inbox_quota))
        .route("/v1/backups", post(admin::backup))
        .route("/v1/presence", get(presence::get))
        .route("/v1/presence/events", get(presence::watch))
        .route("/v1/clients", get(clients::list).post(clients::register))
        .route("/v1/clients/{name}", get(clients::get).delete(clients::deregister))
        .route("/v1/clients/{name}/inbox", get(inbox::get))
        .route("/v1/clients/{name}/inbox/acks", post(inbox::ack))
        .route("/v1/clients/{name}/inbox/consumer", post(inbox::attach).delete(inbox::detach))
        .route("/v1/clients/{name}/inbox/events", get(events::inbox))
        .route("/v1/clients/{name}/inbox/socket", get(websocket::upgrade))
        .route("/v1/clients/{name}/inbox/settings", get(retention::settings).put(retention::set))
        .route("/v1/clients/{name}/inbox/retained", get(retention::retained))
        .route("/v1/clients/{name}/messages/{offset}", get(inbox::message))
        .route("/v1/clients/{name}/subscriptions", get(topics::subscriptions))
        .route("/v1/clients/{name}/subscriptions/{filter}", put(topics::subscribe).delete(topics::unsubscribe))
        .route("/v1/messages", post(messages::send))
        .route("/v1/messages/batch", post(messages::send_batch))
        .route("/v1/requests", post(requests::request))
        .route("/v1/producers", post(messages::open_producer))
        .route("/v1/producers/{producer}", get(messages::get_producer).delete(messages::close_producer))
        .route("/v1/producers/{producer}/receipts", get(messages::receipts))
        .route("/v1/producers/{producer}/{sequence}", put(messages::put))
        .route("/v1/topics", get(topics::list).post(topics::create))
        .route("/v1/topics/{topic}", delete(topics::delete))
        .route("/v1/topics/{topic}/subscribers", get(topics::subscribers))
        .route("/v1/topics/{topic}/subscribers/{name}", put(topics::add_subscriber).delete(topics::remove_subscriber))
        .route("/v1/", any(async || Problem::no_such_path()))
        .route("/v1/{*unknown}", any(async || Problem::no_such_path()))
}
