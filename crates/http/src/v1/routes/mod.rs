//! The route table and the handlers of `/v1`.

mod access;
mod admin;
mod answers;
mod bridges;
mod clients;
mod controls;
mod cursors;
mod delayed;
mod deliveries;
#[cfg(test)]
#[path = "../../../tests/openapi/document.rs"]
mod document;
pub(super) mod events;
mod frames;
mod inbox;
mod inbox_socket;
mod job_recovery;
mod job_search;
mod jobs;
mod leases;
mod messages;
mod mqtt;
mod openapi;
mod overview;
mod presence;
mod queue_socket;
mod queues;
mod releases;
mod replay;
mod requests;
mod retention;
mod routing;
mod schedules;
mod socket;
mod topics;
mod usage;
mod why;
mod workers;

use axum::Router;
use axum::routing::any;

pub use self::openapi::OPENAPI_DOCUMENT;
pub(super) use self::openapi::query_parameters;
use super::handler::{Routes, delete, get, patch, post, put};
use super::problem::Problem;

/// The routes of `/v1`, without middleware.
pub(crate) fn routes() -> Router {
    let no_such_path = any(async || Problem::no_such_path());
    Routes::default()
        .route("/v1/openapi.json", get(openapi::document))
        .route("/v1/cluster", get(clients::cluster))
        .route("/v1/status", get(clients::status))
        .route("/v1/events", get(events::watch))
        .route("/v1/servers", post(admin::add_server))
        .route("/v1/servers/{server}", delete(admin::remove_server))
        .route("/v1/servers/{server}/drain", put(admin::drain).delete(admin::undrain))
        .route("/v1/leader", put(admin::transfer_leadership))
        .route("/v1/voters", put(admin::set_voters))
        .route("/v1/resume", post(admin::resume))
        .route("/v1/quotas", get(admin::quotas).patch(admin::update_quotas))
        .route("/v1/totals", get(admin::totals))
        .route("/v1/status/namespace", get(usage::status))
        .route("/v1/usage", get(usage::get))
        .route("/v1/usage/accounts", get(usage::accounts))
        .route("/v1/usage/objects", get(usage::objects).delete(usage::delete))
        .route("/v1/backups", post(admin::backup))
        .route("/v1/history", get(overview::history))
        .route("/v1/overview/queues", get(overview::queues))
        .route("/v1/overview/topics", get(overview::topics))
        .route("/v1/overview/clients", get(overview::clients))
        .route("/v1/presence", get(presence::get))
        .route("/v1/presence/events", get(presence::watch))
        .route("/v1/clients", get(clients::list).post(clients::register))
        .route("/v1/clients/{name}", get(clients::get).delete(clients::deregister))
        .route("/v1/clients/{name}/inbox", get(inbox::get))
        .route("/v1/clients/{name}/inbox/acks", post(inbox::ack))
        .route("/v1/clients/{name}/inbox/consumer", post(inbox::attach).delete(inbox::detach))
        .route("/v1/clients/{name}/inbox/events", get(events::inbox))
        .route("/v1/clients/{name}/inbox/settings", get(retention::settings).put(retention::set))
        .route("/v1/clients/{name}/inbox/retained", get(retention::retained))
        .route("/v1/clients/{name}/inbox/retry", patch(retention::set_retry))
        .route("/v1/clients/{name}/inbox/stats", get(retention::stats))
        .route("/v1/clients/{name}/inbox/why", get(why::inbox))
        .route("/v1/clients/{name}/messages", post(messages::send_to_client).delete(inbox::purge))
        .route("/v1/clients/{name}/messages/{offset}", get(inbox::message))
        .route("/v1/clients/{name}/messages/{offset}/ack", post(deliveries::ack))
        .route("/v1/clients/{name}/messages/{offset}/nack", post(deliveries::nack))
        .route("/v1/clients/{name}/subscriptions", get(topics::subscriptions))
        .route("/v1/clients/{name}/subscriptions/{filter}", put(topics::subscribe).delete(topics::unsubscribe))
        .route("/v1/messages", post(messages::send))
        .route("/v1/messages/batch", post(messages::send_batch))
        .route("/v1/requests", post(requests::request))
        .route("/v1/delayed", get(delayed::list).delete(delayed::cancel))
        .route("/v1/exchanges", get(routing::exchanges))
        .route(
            "/v1/exchanges/{exchange}",
            put(routing::declare_exchange).get(routing::exchange).delete(routing::delete_exchange),
        )
        .route("/v1/exchanges/{exchange}/messages", post(routing::publish))
        .route("/v1/dry-run", post(routing::dry_run))
        .route("/v1/bindings", get(routing::bindings).post(routing::bind))
        .route("/v1/bindings/{binding}", delete(routing::unbind))
        .route("/v1/queues/{queue}/declaration", get(routing::queue).put(routing::declare_queue))
        .route("/v1/queues/{queue}/overrides", put(routing::override_arguments))
        .route("/v1/amqp/connections", get(routing::connections))
        .route("/v1/amqp/connections/{connection}", delete(routing::close_connection))
        .route("/v1/mqtt/sessions", get(mqtt::sessions))
        .route("/v1/mqtt/sessions/{name}", delete(mqtt::end_session))
        .route("/v1/mqtt/retained", get(mqtt::list_retained).delete(mqtt::delete_retained))
        .route("/v1/mqtt/retained/{topic}", get(mqtt::get_retained))
        .route("/v1/producers", post(messages::open_producer))
        .route("/v1/producers/{producer}", get(messages::get_producer).delete(messages::close_producer))
        .route("/v1/producers/{producer}/receipts", get(messages::receipts))
        .route("/v1/producers/{producer}/{sequence}", put(messages::put))
        .route("/v1/producers/{producer}/{sequence}/batch", put(messages::put_batch))
        .route("/v1/queues", get(queues::list))
        .route("/v1/queues/{queue}", put(queues::create).get(queues::get).patch(queues::update).delete(queues::delete))
        .route("/v1/queues/{queue}/messages", post(messages::send_to_queue).get(queues::peek).delete(queues::purge))
        .route("/v1/queues/{queue}/messages/{offset}", delete(queues::delete_message))
        .route("/v1/queues/{queue}/receive", post(leases::receive))
        .route("/v1/queues/{queue}/pause", post(queues::pause))
        .route("/v1/queues/{queue}/pauses", put(controls::pause).delete(controls::resume))
        .route("/v1/queues/{queue}/mutes", put(controls::mute).delete(controls::unmute))
        .route("/v1/queues/{queue}/why", get(why::queue))
        .route("/v1/queues/{queue}/tasks", get(job_search::tasks))
        .route("/v1/queues/{queue}/job-counts", get(job_search::count))
        .route("/v1/queues/{queue}/job-actions", post(job_search::change))
        .route("/v1/queues/{queue}/jobs", get(job_search::list))
        .route("/v1/queues/{queue}/jobs/{job}", get(jobs::get))
        .route("/v1/queues/{queue}/jobs/{job}/dependencies", get(jobs::dependencies))
        .route("/v1/queues/{queue}/jobs/{job}/result", get(jobs::result))
        .route("/v1/queues/{queue}/jobs/{job}/cancel", post(jobs::cancel))
        .route("/v1/queues/{queue}/jobs/{job}/run", post(jobs::run))
        .route("/v1/queues/{queue}/jobs/{job}/requeue", post(job_recovery::requeue))
        .route("/v1/queues/{queue}/jobs/{job}/retry", post(job_recovery::retry))
        .route("/v1/queues/{queue}/jobs/{job}/why", get(why::job))
        .route("/v1/queues/{queue}/retries/run", post(jobs::run_retries))
        .route("/v1/queues/{queue}/redrive", post(queues::redrive))
        .route("/v1/queues/{queue}/consumers", get(queues::consumers))
        .route("/v1/queues/{queue}/consumers/{consumer}", delete(workers::disconnect))
        .route("/v1/queues/{queue}/subscriptions", get(topics::queue_subscriptions))
        .route(
            "/v1/queues/{queue}/subscriptions/{filter}",
            put(topics::subscribe_queue).delete(topics::unsubscribe_queue),
        )
        .route("/v1/workers", get(workers::list))
        .route("/v1/jobs/{job}", get(jobs::find))
        .route("/v1/leases/ack", post(leases::ack_many))
        .route("/v1/leases/{lease}/ack", post(leases::ack))
        .route("/v1/leases/{lease}/nack", post(leases::nack))
        .route("/v1/leases/{lease}/extend", post(leases::extend))
        .route("/v1/leases/{lease}/progress", post(leases::progress))
        .route("/v1/releases", get(releases::list).post(releases::announce))
        .route("/v1/releases/{release}", delete(releases::delete))
        .route("/v1/releases/{release}/activate", post(releases::activate))
        .route("/v1/releases/{release}/finish", post(releases::finish))
        .route("/v1/releases/{release}/queues/{queue}", put(releases::declare_queue))
        .route("/v1/releases/{release}/schedules/{schedule}", put(releases::declare_schedule))
        .route("/v1/schedules", get(schedules::list))
        .route("/v1/schedules/{schedule}", put(schedules::put).get(schedules::get).delete(schedules::delete))
        .route("/v1/schedules/{schedule}/pause", post(schedules::pause))
        .route("/v1/schedules/{schedule}/resume", post(schedules::resume))
        .route("/v1/schedules/{schedule}/run", post(schedules::run))
        .route("/v1/bridges", get(bridges::list))
        .route("/v1/bridges/{bridge}", put(bridges::put).get(bridges::get).delete(bridges::delete))
        .route("/v1/bridges/{bridge}/pause", post(bridges::pause))
        .route("/v1/bridges/{bridge}/resume", post(bridges::resume))
        .route("/v1/bridges/{bridge}/why", get(why::bridge))
        .route("/v1/remotes", get(bridges::remotes))
        .route("/v1/topics", get(topics::list).post(topics::create))
        .route("/v1/topics/{topic}", get(topics::get).delete(topics::delete))
        .route("/v1/topics/{topic}/retention", put(replay::retain).delete(replay::stop_retaining))
        .route("/v1/topics/{topic}/messages", post(messages::publish).get(replay::read).delete(replay::purge))
        .route("/v1/topics/{topic}/events", get(replay::events))
        .route("/v1/topics/{topic}/cursors", get(cursors::list))
        .route("/v1/topics/{topic}/cursors/{cursor}", get(cursors::get).put(cursors::move_to).delete(cursors::delete))
        .route("/v1/topics/{topic}/cursors/{cursor}/open", post(cursors::open))
        .route("/v1/topics/{topic}/cursors/{cursor}/messages", get(cursors::read))
        .route("/v1/topics/{topic}/cursors/{cursor}/commit", post(cursors::commit))
        .route("/v1/topics/{topic}/subscriptions", get(topics::topic_subscriptions))
        .route("/v1/topics/{topic}/subscribers", get(topics::subscribers))
        .route("/v1/topics/{topic}/subscribers/{name}", put(topics::add_subscriber).delete(topics::remove_subscriber))
        .into_router()
        .merge(access::routes())
        // An upgrade takes the whole request, and its response is not a `Reply`.
        .route("/v1/clients/{name}/inbox/socket", axum::routing::get(inbox_socket::upgrade))
        .route("/v1/queues/{queue}/socket", axum::routing::get(queue_socket::upgrade))
        .route("/v1/", no_such_path.clone())
        .route("/v1/{*unknown}", no_such_path)
}
