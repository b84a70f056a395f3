//! Generates the OpenAPI document from the handlers and their types, and checks that `openapi.json` is that document.
//!
//! The server embeds the file, so that only this crate's tests compile the code that utoipa derives.

use utoipa::OpenApi;
use utoipa::openapi::path::{Operation, ParameterBuilder, ParameterIn};
use utoipa::openapi::{RefOr, Schema};

use super::{
    access, admin, bridges, clients, controls, cursors, delayed, deliveries, events, frames, inbox, inbox_socket,
    job_recovery, job_search, jobs, leases, messages, mqtt, overview, presence, queue_socket, queues, releases, replay,
    requests, retention, routing, schedules, topics, usage, why, workers,
};
use crate::v1::model;

#[derive(OpenApi)]
#[openapi(
    info(
        title = "Restante",
        description = "A durable message broker. Clients register under a name and exchange messages through \
             inboxes, work queues and topics. Any server can serve any client. Names and topic filters \
             have at most 255 bytes of UTF-8, although their schemas can only count characters. Percent-encode them \
             in paths and queries. POST, PUT, PATCH and DELETE reject query parameters that are not listed.\n\n\
             To try a work queue, execute these in turn: **queues** `PUT /v1/queues/{queue}`, then \
             `POST /v1/queues/{queue}/messages`, **leases** `POST /v1/queues/{queue}/receive`, and with the `lease` \
             of that response `POST /v1/leases/{lease}/ack`.",
    ),
    paths(
        messages::send,
        messages::send_batch,
        requests::request,
        delayed::list,
        delayed::cancel,
        messages::send_to_client,
        inbox::get,
        events::inbox,
        inbox_socket::upgrade,
        inbox::message,
        inbox::ack,
        deliveries::ack,
        deliveries::nack,
        inbox::purge,
        inbox::attach,
        inbox::detach,
        retention::settings,
        retention::set,
        retention::stats,
        retention::set_retry,
        retention::retained,
        why::inbox,
        messages::open_producer,
        messages::get_producer,
        messages::put,
        messages::put_batch,
        messages::receipts,
        messages::close_producer,
        queues::list,
        queues::create,
        queues::get,
        queues::update,
        queues::pause,
        queues::delete,
        messages::send_to_queue,
        queues::peek,
        queues::purge,
        queues::delete_message,
        queues::redrive,
        queues::consumers,
        why::queue, controls::pause, controls::resume, controls::mute, controls::unmute, workers::list, workers::disconnect,
        topics::queue_subscriptions,
        topics::subscribe_queue,
        topics::unsubscribe_queue,
        leases::receive,
        queue_socket::upgrade,
        leases::ack,
        leases::ack_many,
        leases::nack,
        leases::extend,
        leases::progress,
        job_search::list, job_search::count, job_search::change, job_search::tasks,
        jobs::get, jobs::find, jobs::result, jobs::dependencies, jobs::cancel, jobs::run, jobs::run_retries,
        why::job, job_recovery::requeue, job_recovery::retry,
        releases::list, releases::announce, releases::declare_queue, releases::declare_schedule, releases::finish,
        releases::activate, releases::delete,
        schedules::list, schedules::put, schedules::get, schedules::pause, schedules::resume, schedules::run,
        schedules::delete,
        bridges::list, bridges::put, bridges::get, bridges::pause, bridges::resume, bridges::delete, bridges::remotes,
        why::bridge,
        topics::list,
        topics::create,
        topics::get,
        messages::publish,
        topics::topic_subscriptions,
        topics::delete,
        topics::subscribers,
        topics::add_subscriber,
        topics::remove_subscriber,
        topics::subscriptions,
        topics::subscribe,
        topics::unsubscribe,
        replay::retain,
        replay::stop_retaining,
        replay::read,
        replay::events,
        replay::purge,
        cursors::list,
        cursors::get,
        cursors::move_to,
        cursors::delete,
        cursors::open,
        cursors::read,
        cursors::commit,
        routing::exchanges, routing::declare_exchange, routing::exchange, routing::delete_exchange, routing::publish,
        routing::bindings, routing::bind, routing::unbind, routing::queue, routing::declare_queue,
        routing::override_arguments, routing::connections, routing::close_connection, routing::dry_run,
        mqtt::sessions, mqtt::end_session, mqtt::list_retained, mqtt::get_retained, mqtt::delete_retained,
        clients::list,
        clients::register,
        clients::get,
        clients::deregister,
        overview::queues,
        overview::topics,
        overview::clients,
        overview::history,
        presence::get,
        presence::watch,
        clients::cluster,
        clients::status,
        events::watch,
        admin::add_server, admin::remove_server, admin::drain, admin::undrain, admin::transfer_leadership,
        admin::set_voters,
        admin::resume,
        admin::quotas, admin::update_quotas, admin::totals, admin::backup,
        usage::get, usage::accounts, usage::objects, usage::delete, usage::status,
    ),
    components(schemas(model::status::TrafficSample, model::Message, frames::ClientFrameSchema, model::QueueClientFrame)),
    tags(
        (name = "messages", description = "Sending."),
        (name = "inbox", description = "Receiving and acking."),
        (name = "producers", description = "Sends deduplicated by sequence."),
        (name = "queues", description = "Work queues, which competing consumers share."),
        (name = "leases", description = "Receiving from a queue, acking and nacking."),
        (name = "jobs", description = "Searching, following and changing the messages of a queue."),
        (name = "schedules", description = "Messages that the cluster sends by a cron expression or at an interval."),
        (name = "releases", description = "The releases of applications, which declare queue settings and schedules."),
        (name = "topics", description = "Topics and subscriptions."),
        (name = "replay", description = "Retained topics and their cursors."),
        (name = "bridges", description = "Carrying messages to or from another cluster or an MQTT broker."),
        (name = "amqp", description = "The exchanges, bindings, declared queues and connections of AMQP clients."),
        (name = "mqtt", description = "The sessions and retained messages of MQTT clients."),
        (name = "clients", description = "Registration and presence."),
        (name = "usage", description = "What a namespace and its users store."),
        (name = "cluster", description = "Status, events, administration and backups."),
    ),
)]
struct Document;

fn build() -> utoipa::openapi::OpenApi {
    let mut document = access::complete_document(Document::openapi());
    for item in document.paths.paths.values_mut() {
        let operations = [&mut item.get, &mut item.post, &mut item.put, &mut item.patch, &mut item.delete];
        for operation in operations.into_iter().flatten() {
            prepare_for_reading(operation);
            remove_null_body(operation);
        }
    }
    let schemas = &mut document.components.as_mut().unwrap().schemas;
    let rates = schemas.remove("Rates").unwrap();
    let retry = schemas["RetryPolicy"].clone();
    flatten(schemas.get_mut("Stats").unwrap(), "rates", rates);
    flatten(schemas.get_mut("QueueSettings").unwrap(), "retry", retry);
    document
}

/// Replaces the property `member` by the properties of its schema `inner`, as `restante_proto` does in JSON.
fn flatten(outer: &mut RefOr<Schema>, member: &str, inner: RefOr<Schema>) {
    let (RefOr::T(Schema::Object(outer)), RefOr::T(Schema::Object(inner))) = (outer, inner) else {
        panic!("{member} is not an object in an object");
    };
    outer.properties.retain(|name, _| name != member);
    outer.properties.extend(inner.properties);
    outer.required.retain(|name| name != member);
    outer.required.extend(inner.required);
}

/// utoipa describes an optional request body as one that may be `null`. openapi-python-client then fails to omit it.
fn remove_null_body(operation: &mut Operation) {
    for body in operation.request_body.iter_mut() {
        let RefOr::T(body) = body else { continue };
        for content in body.content.values_mut() {
            if let RefOr::T(content) = content
                && let Some(RefOr::T(Schema::OneOf(choice))) = &content.schema
            {
                content.schema = choice.items.iter().find(|item| matches!(item, RefOr::Ref(_))).cloned();
            }
        }
    }
}

/// Values for path parameters, which fit the examples of the request bodies. The API browser fills them in.
const PATH_EXAMPLES: [(&str, &str); 11] = [
    ("name", "alice"),
    ("queue", "jobs"),
    ("exchange", "orders"),
    ("topic", "orders.new"),
    ("filter", "orders.*"),
    ("cursor", "billing"),
    ("schedule", "nightly"),
    ("bridge", "up"),
    ("user", "alice"),
    ("role", "worker"),
    ("namespace", "shop"),
];

/// Shortens an operation's summary to one sentence, and gives its path parameters examples.
fn prepare_for_reading(operation: &mut Operation) {
    let paragraph = operation.summary.take().unwrap_or_default().replace('\n', " ");
    let (first, rest) = paragraph.split_once(". ").unwrap_or((paragraph.trim_end_matches('.'), ""));
    let description = format!("{rest}\n\n{}", operation.description.take().unwrap_or_default());
    operation.summary = Some(first.to_owned());
    operation.description = Some(description.trim().to_owned()).filter(|text| !text.is_empty());
    for parameter in operation.parameters.iter_mut().flatten() {
        if let RefOr::T(parameter) = parameter
            && parameter.parameter_in == ParameterIn::Path
            && let Some((_, example)) = PATH_EXAMPLES.iter().find(|(name, _)| *name == parameter.name)
        {
            *parameter = ParameterBuilder::from(parameter.clone()).example(Some((*example).into())).build();
        }
    }
}

/// Writes the document with one line for each parameter, response and property, which keeps its diffs short.
fn to_text(document: &utoipa::openapi::OpenApi) -> String {
    const INDENT_MAX: usize = 10;
    let mut text = String::new();
    for line in document.to_pretty_json().unwrap().lines() {
        let content = line.trim_start();
        if line.len() - content.len() + usize::from(content.starts_with(['}', ']'])) > INDENT_MAX {
            text.pop();
            text.extend([content, "\n"]);
        } else {
            text.extend([line, "\n"]);
        }
    }
    // The descriptions of the types of `restante_proto` are written for Rust.
    let text = text
        .replace("[`Schedule::missed_after_ms`]", "`missed_after_ms`")
        .replace("[`crate::limits::QUEUE_POLLERS_MAX`]", &restante_proto::limits::QUEUE_POLLERS_MAX.to_string());
    assert_eq!(text.lines().find(|line| line.contains("[`")), None, "a description has a rustdoc link");
    text.replace("`None`", "`null`")
}

mod tests {
    use std::collections::BTreeSet;

    use axum::body::Body;
    use axum::http::{Method, Request, StatusCode};
    use restante_proto::limits;
    use serde_json::json;
    use tower_service::Service as _;

    use super::*;
    use crate::v1::routes::query_parameters;

    #[test]
    #[allow(clippy::disallowed_methods, reason = "a test writes its own file")]
    fn embedded_document_is_current() {
        let generated = to_text(&build());
        if std::env::var_os("RESTANTE_WRITE_GOLDEN").is_some() {
            return std::fs::write(concat!(env!("CARGO_MANIFEST_DIR"), "/openapi.json"), generated).unwrap();
        }
        let fix = "RESTANTE_WRITE_GOLDEN=1 cargo test -p restante-http embedded_document";
        assert!(generated == crate::OPENAPI_DOCUMENT, "crates/http/openapi.json is out of date; run `{fix}`");
    }

    #[tokio::test]
    async fn document_matches_the_routes() {
        let document = serde_json::to_value(build()).unwrap();
        assert_eq!(document["openapi"], "3.1.0");
        let mut router = crate::v1::routes();
        let mut operations = 0;
        for (path, item) in document["paths"].as_object().unwrap() {
            // No route accepts TRACE, so the router lists the path's methods without running a handler.
            let request = Request::trace(path.replace(['{', '}'], "")).body(Body::empty()).unwrap();
            let response = router.call(request).await.unwrap();
            assert_eq!(response.status(), StatusCode::METHOD_NOT_ALLOWED, "{path}");
            let allow = response.headers()["allow"].to_str().unwrap().to_lowercase();
            let routed: BTreeSet<&str> = allow.split(',').filter(|method| *method != "head").collect();
            let documented: BTreeSet<&str> = item.as_object().unwrap().keys().map(String::as_str).collect();
            assert_eq!(routed, documented, "{path}");
            operations += documented.len();
        }
        assert_eq!(operations, 196, "the number of documented operations changed");
    }

    #[test]
    fn every_operation_that_checks_its_query_documents_400() {
        let document = serde_json::to_value(build()).unwrap();
        for (path, item) in document["paths"].as_object().unwrap() {
            for (method, operation) in item.as_object().unwrap().iter().filter(|(method, _)| *method != "get") {
                assert!(operation["responses"]["400"].is_object(), "{method} {path}");
            }
        }
        assert_eq!(query_parameters(&Method::POST, "/v1/queues/{queue}/receive").unwrap(), ["wait"]);
    }

    /// `tests/interop/generated-clients.sh` runs the generators. This catches the known causes without them.
    #[test]
    fn document_avoids_what_breaks_client_generators() {
        fn check(value: &serde_json::Value, path: &str) {
            assert!(!value["items"].is_boolean(), "{path} is a tuple");
            let members = value["oneOf"].as_array().into_iter().flatten().filter_map(|member| member.as_object());
            let references: Vec<_> = members.filter(|member| member.contains_key("$ref")).collect();
            assert!(references.len() < 2 || references.iter().all(|it| it.len() == 1), "{path} describes a variant");
            for (kind, content) in value["content"].as_object().into_iter().flatten() {
                assert!(content["schema"].is_object(), "{path} has no schema for {kind}");
            }
            value.as_object().into_iter().flatten().for_each(|(name, inner)| check(inner, &format!("{path}/{name}")));
            value.as_array().into_iter().flatten().for_each(|inner| check(inner, path));
        }
        check(&serde_json::to_value(build()).unwrap(), "#");
    }

    /// The schema attributes take only literals, so a changed limit does not reach the document by itself.
    #[test]
    fn document_states_the_limits() {
        let document = serde_json::to_value(Document::openapi()).unwrap();
        let level = r"[^.*>\x00-\x1f\x7f-\x9f]*";
        let topic = format!("^{level}([.]{level}){{0,{}}}$", limits::TOPIC_LEVELS_MAX - 1);
        for (keyword, expected) in [
            ("CreateTopicRequest/properties/name/pattern", json!(topic)),
            ("ToTopic/properties/topic/pattern", json!(topic)),
            ("ClientName/maxLength", json!(limits::NAME_BYTES_MAX)),
            ("ClientNames/maxItems", json!(limits::RECIPIENTS_MAX)),
            ("Message/properties/payload/maxLength", json!(limits::PAYLOAD_BYTES_MAX)),
            ("Part/properties/priority/maximum", json!(limits::PRIORITY_MAX)),
            ("QueueSettingsRequest/properties/lease_ms/maximum", json!(limits::LEASE_MS_MAX)),
            ("ReceiveRequest/properties/lease_ms/maximum", json!(limits::LEASE_MS_MAX)),
            ("ReceiveRequest/properties/max_messages/maximum", json!(limits::HTTP_INBOX_MESSAGES_MAX)),
            ("ExtendRequest/properties/lease_ms/maximum", json!(limits::LEASE_MS_MAX)),
            ("AckAndSendRequest/properties/send/maxItems", json!(limits::RESULTS_MAX)),
            ("AckLeaseRequest/properties/send/maxItems", json!(limits::RESULTS_MAX)),
            ("WaitRequest/properties/depends_on/maxItems", json!(limits::DEPENDS_ON_MAX)),
            ("WaitRequest/properties/expects/maximum", json!(limits::EXPECTED_JOBS_MAX)),
            ("PauseRequest/properties/duration_ms/maximum", json!(limits::PAUSE_MS_MAX)),
            ("JobActionRequest/properties/jobs/maxItems", json!(limits::HTTP_BATCH_MAX)),
            ("JobFilterRequest/properties/text/maxLength", json!(limits::SHORT_ERROR_BYTES)),
            ("RateLimitRequest/properties/count/maximum", json!(limits::RATE_COUNT_MAX)),
            ("RateLimitRequest/properties/per_ms/maximum", json!(limits::RATE_PERIOD_MS_MAX)),
            ("ScheduleRequest/properties/cron/maxLength", json!(limits::CRON_BYTES_MAX)),
            ("ScheduleRequest/properties/every_ms/minimum", json!(limits::SCHEDULE_INTERVAL_MS_MIN)),
            ("ScheduleRequest/properties/every_ms/maximum", json!(limits::SCHEDULE_INTERVAL_MS_MAX)),
            ("BridgeFrom/properties/topics/maxItems", json!(limits::BRIDGE_FILTERS_MAX)),
            ("CommitRequest/properties/send/maxItems", json!(limits::RESULTS_MAX)),
            ("AckLeasesRequest/properties/leases/maxItems", json!(limits::HTTP_BATCH_MAX)),
            ("Batch/properties/messages/maxItems", json!(limits::HTTP_BATCH_MAX)),
            ("ProducerBatch/properties/messages/maxItems", json!(limits::HTTP_BATCH_MAX)),
            ("SettleFrame/properties/settlements/maxItems", json!(limits::SETTLEMENTS_MAX)),
            ("PrefetchRequest/properties/limit/maximum", json!(limits::PREFETCH_MAX)),
            ("AckRequest/properties/ranges/maxItems", json!(limits::ACK_RANGES_MAX)),
            ("AttachRequest/properties/prefetch/maximum", json!(limits::PREFETCH_MAX)),
            ("InboxSettingsRequest/properties/retain_messages/maximum", json!(limits::RETAINED_MESSAGES_MAX)),
        ] {
            assert_eq!(document.pointer(&format!("/components/schemas/{keyword}")), Some(&expected), "{keyword}");
        }
    }
}
