//! Topics and subscriptions.

use std::collections::BTreeMap;

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::{Caller, RequestError};
use restante_proto::messaging::sharing::Address;
use restante_proto::request::operation::Operation;
use restante_proto::request::query;
use restante_proto::{ErrorCode, Id, Name, NameKind, limits};

use super::answers::ask;
use crate::v1::extract::{ClientPath, FilterPath, Json, QueuePath, TopicOrFamilyPath, TopicPath};
use crate::v1::model::{
    CreateTopicRequest, CreateTopicResponse, Subscriber, Subscribers, SubscriptionPage, Subscriptions, Topic, Topics,
    name_of,
};
use crate::v1::problem::Problem;
use crate::v1::query::{Query, parse_digits};
use crate::v1::reply::Reply;

/// Lists topics in name order.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/topics", tag = "topics", operation_id = "listTopics",
    params(
        ("after" = Option<String>, Query, description = "Return only names after this one.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 1000),
    ),
    responses(
        (status = 200, description = "A page of topics.", body = Topics),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn list(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let after = query.name_of(NameKind::Filter, "after")?;
    let limit = query.limit()? as u32;
    let query::Page { items: rows, more } = ask!(session, Topics, query::Query::Topics { after, limit })?;
    let topics = rows.into_iter().map(Topic::from).collect();
    Ok(Reply::json(StatusCode::OK, &Topics { topics, more }))
}

/// Creates a topic. Idempotent: an existing topic keeps its subscribers.
#[cfg_attr(test, utoipa::path(
    post, path = "/v1/topics", tag = "topics", operation_id = "createTopic",
    request_body(content = CreateTopicRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The topic already existed.", body = CreateTopicResponse),
        (status = 201, description = "The topic was created.", body = CreateTopicResponse),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_topics`: the cluster's topic limit is reached.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn create(
    Extension(caller): Extension<Caller>,
    Json(body, _permit): Json<CreateTopicRequest>,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let topic = name_of(NameKind::Topic, "name", &body.name)?;
    let created = match session.operate(Operation::CreateTopic { topic }).await {
        Err(RequestError::Rejected(ErrorCode::TopicExists)) => false,
        result => result.map(|_| true)?,
    };
    let status = if created { StatusCode::CREATED } else { StatusCode::OK };
    Ok(Reply::json(status, &CreateTopicResponse { name: body.name.clone(), created }))
}

/// Returns a topic, with its retention and statistics if it is retained.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/topics/{topic}", tag = "topics", operation_id = "getTopic",
    params(("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096)),
    responses(
        (status = 200, description = "The topic.", body = query::TopicDetails),
        (status = 404, description = "`no_such_topic`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn get(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    Ok(Reply::json(StatusCode::OK, &ask!(session, Topic, query::Query::Topic(topic))?))
}

/// Deletes a topic with its retained messages and cursors. Copies in the subscribers' inboxes and queues stay.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/topics/{topic}", tag = "topics", operation_id = "deleteTopic",
    params(("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096)),
    responses(
        (status = 204, description = "The topic was deleted."),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_topic`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn delete(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    session.operate(Operation::DeleteTopic { topic }).await?;
    Ok(Reply::no_content())
}

/// Lists the clients that subscribe to a topic by name, in registration order. For queues and filters too, use
/// `…/subscriptions`.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/topics/{topic}/subscribers", tag = "topics", operation_id = "listSubscribers",
    params(
        ("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("after" = Option<u64>, Query, description = "Continue after this registration, the last one of the previous page.", minimum = 0),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 1000),
    ),
    responses(
        (status = 200, description = "A page of subscribers.", body = Subscribers),
        (status = 409, description = "`registration_ended`: start again without `after`.", body = Problem, content_type = "application/problem+json"),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_topic`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn subscribers(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    query: Query,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let after = query.integer("after")?.map(Id);
    let limit = query.limit()? as u32;
    let query::Page { items: rows, more } =
        ask!(session, Subscribers, query::Query::Subscribers { topic, after, limit }).map_err(|problem| {
            let detail = "the registration in `after` has ended; list the subscribers again from the start";
            if &*problem.code == "registration_ended" { Problem::conflict(&problem.code, detail) } else { problem }
        })?;
    let subscriber = |row: restante_proto::wire::client::Subscriber| Subscriber {
        client: row.name.to_string(),
        registration: row.registration.0,
    };
    Ok(Reply::json(StatusCode::OK, &Subscribers { subscribers: rows.into_iter().map(subscriber).collect(), more }))
}

/// Subscribes a client to a topic, which is created if it is missing, or changes the policy of that subscription.
/// Later messages go to its inbox even while it is offline. Idempotent.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/topics/{topic}/subscribers/{name}", tag = "topics", operation_id = "addSubscriber",
    params(
        ("topic" = String, Path, description = "The topic's name.", pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,127}$", min_length = 1, max_length = 4096),
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("when_full" = Option<String>, Query, description = "Whether a publish skips the inbox or is rejected if that is full. If omitted, a subscription that exists keeps its policy, and a new one skips.", pattern = "^(skip|reject)$"),
    ),
    responses(
        (status = 204, description = "The client is subscribed."),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`topic_full`: the topic's subscriber limit is reached.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_subscriptions`, `too_many_topics`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn add_subscriber(
    Extension(caller): Extension<Caller>,
    TopicPath(topic): TopicPath,
    ClientPath(client): ClientPath,
    query: Query,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let subscriber = Address::Inbox(client);
    let when_full = query.when_full()?;
    session.operate(Operation::SetSubscription { subscriber, filter: topic, when_full }).await?;
    Ok(Reply::no_content())
}

/// Unsubscribes a client from a topic. Idempotent.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/topics/{topic}/subscribers/{name}", tag = "topics", operation_id = "removeSubscriber",
    params(
        ("topic" = String, Path, description = "The topic's name.", pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,127}$", min_length = 1, max_length = 4096),
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
    ),
    responses(
        (status = 204, description = "The client is not subscribed."),
        (status = 400, description = "Unknown query parameter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_topic`, `not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn remove_subscriber(
    Extension(caller): Extension<Caller>,
    TopicPath(topic): TopicPath,
    ClientPath(client): ClientPath,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    session.remove_subscriber(&topic, client).await?;
    Ok(Reply::no_content())
}

/// Lists the topics and filters that a client is subscribed to.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/clients/{name}/subscriptions", tag = "topics", operation_id = "listSubscriptions",
    params(("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The client's topics and filters.", body = Subscriptions),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn subscriptions(
    Extension(caller): Extension<Caller>,
    ClientPath(client): ClientPath,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let (topics, filters) = session.subscriptions(&client).await?;
    let topics = topics.iter().map(Name::to_string).collect();
    let mut when_full = BTreeMap::new();
    let mut after = None;
    loop {
        let of = Address::Inbox(client.clone());
        let limit = limits::QUERY_RESULTS_MAX as u32;
        let page = ask!(session, Subscriptions, query::Query::Subscriptions { of, after, limit })?;
        for item in &page.items {
            // An inbox and its MQTT session can subscribe to the same filter. `reject` then wins, as it does for a publish.
            let policy = when_full.entry(item.filter.to_string()).or_insert(item.when_full);
            *policy = item.when_full.min(*policy);
        }
        after = page.items.last().filter(|_| page.more).map(|last| (last.subscriber_id, last.filter.clone()));
        if after.is_none() {
            return Ok(Reply::json(StatusCode::OK, &Subscriptions { topics, filters, when_full }));
        }
    }
}

/// Subscribes a client to every topic that matches a filter, including topics created later. `*` matches one level and
/// a final `>` matches one or more. Idempotent.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/clients/{name}/subscriptions/{filter}", tag = "topics", operation_id = "subscribe",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("filter" = String, Path, description = "The percent-encoded filter, such as `orders.*.eu` or `orders.>`.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("when_full" = Option<String>, Query, description = "Whether a publish skips the inbox or is rejected if that is full. If omitted, a subscription that exists keeps its policy, and a new one skips.", pattern = "^(skip|reject)$"),
    ),
    responses(
        (status = 204, description = "The client is subscribed."),
        (status = 400, description = "Invalid filter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_subscriptions`: the client's subscription limit is reached.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn subscribe(
    Extension(caller): Extension<Caller>,
    ClientPath(client): ClientPath,
    FilterPath(filter): FilterPath,
    query: Query,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let subscriber = Address::Inbox(client);
    let when_full = query.when_full()?;
    session.operate(Operation::SetSubscription { subscriber, filter, when_full }).await?;
    Ok(Reply::no_content())
}

/// Removes a filter subscription. Idempotent.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/clients/{name}/subscriptions/{filter}", tag = "topics", operation_id = "unsubscribe",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("filter" = String, Path, description = "The percent-encoded filter.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
    ),
    responses(
        (status = 204, description = "The client is not subscribed."),
        (status = 400, description = "Invalid filter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn unsubscribe(
    Extension(caller): Extension<Caller>,
    ClientPath(client): ClientPath,
    FilterPath(filter): FilterPath,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    session.operate(Operation::Unsubscribe { subscriber: Address::Inbox(client), filter }).await?;
    Ok(Reply::no_content())
}

/// Lists the subscriptions of inboxes and queues that match a topic, by name or by a filter. The topic need not exist.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/topics/{topic}/subscriptions", tag = "topics", operation_id = "listTopicSubscriptions",
    params(
        ("topic" = String, Path, description = "The topic's name, or the filter of a retained family.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("after" = Option<String>, Query, description = "The `next` of the previous page.", pattern = "^[0-9]{1,19}:((([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])+([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])|[^.*>\\x00-\\x1f\\x7f-\\x9f]+|[*>])$"),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of subscriptions.", body = SubscriptionPage),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`invalid`: the topic's name is invalid.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn topic_subscriptions(
    Extension(caller): Extension<Caller>,
    TopicOrFamilyPath(topic): TopicOrFamilyPath,
    query: Query,
) -> Result<Reply, Problem> {
    list_subscriptions(&caller, Address::Topic(topic), &query).await
}

/// Lists a queue's subscriptions.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/queues/{queue}/subscriptions", tag = "queues", operation_id = "listQueueSubscriptions",
    params(
        ("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("after" = Option<String>, Query, description = "The `next` of the previous page.", pattern = "^[0-9]{1,19}:((([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])+([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])|[^.*>\\x00-\\x1f\\x7f-\\x9f]+|[*>])$"),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 500),
    ),
    responses(
        (status = 200, description = "A page of subscriptions.", body = SubscriptionPage),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn queue_subscriptions(
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
    query: Query,
) -> Result<Reply, Problem> {
    list_subscriptions(&caller, Address::Queue(queue), &query).await
}

async fn list_subscriptions(caller: &Caller, of: Address, query: &Query) -> Result<Reply, Problem> {
    let parse_after = |text: &str| {
        let parts = text.split_once(':').and_then(|(id, filter)| Some((Id(parse_digits(id)?), filter)));
        let (id, filter) =
            parts.ok_or_else(|| Problem::invalid_field("after", "must be the `next` of the previous page"))?;
        Ok::<_, Problem>((id, name_of(NameKind::Filter, "after", filter)?))
    };
    let after = query.exact_text("after")?.map(parse_after).transpose()?;
    let limit = query.listing_limit()?;
    let session = caller.connect()?;
    let page = ask!(session, Subscriptions, query::Query::Subscriptions { of, after, limit })?;
    Ok(Reply::json(StatusCode::OK, &SubscriptionPage::from(page)))
}

/// Subscribes a queue to a topic or a filter, or changes the policy of that subscription. The queue's consumers then
/// share the topic's messages as a group. Idempotent.
#[cfg_attr(test, utoipa::path(
    put, path = "/v1/queues/{queue}/subscriptions/{filter}", tag = "queues", operation_id = "subscribeQueue",
    params(
        ("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("filter" = String, Path, description = "A percent-encoded topic or filter, such as `orders.new` or `orders.>`.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("when_full" = Option<String>, Query, description = "Whether a publish skips the queue or is rejected if that is full. If omitted, a subscription that exists keeps its policy. A new one rejects while one of its owners may manage the topic, and otherwise keeps the messages beyond the queue's limits, up to the cluster's.", pattern = "^(skip|reject)$"),
    ),
    responses(
        (status = 204, description = "The queue is subscribed."),
        (status = 400, description = "Invalid request.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`topic_full`: the topic's subscriber limit is reached.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_subscriptions`, `too_many_topics`", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn subscribe_queue(
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
    FilterPath(filter): FilterPath,
    query: Query,
) -> Result<Reply, Problem> {
    let session = caller.connect()?;
    let subscriber = Address::Queue(queue);
    let when_full = query.when_full()?;
    session.operate(Operation::SetSubscription { subscriber, filter, when_full }).await?;
    Ok(Reply::no_content())
}

/// Removes a queue's subscription. Idempotent.
#[cfg_attr(test, utoipa::path(
    delete, path = "/v1/queues/{queue}/subscriptions/{filter}", tag = "queues", operation_id = "unsubscribeQueue",
    params(
        ("queue" = String, Path, description = "The queue's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("filter" = String, Path, description = "A percent-encoded topic or filter, such as `orders.new` or `orders.>`.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
    ),
    responses(
        (status = 204, description = "The queue is not subscribed."),
        (status = 400, description = "Invalid filter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn unsubscribe_queue(
    Extension(caller): Extension<Caller>,
    QueuePath(queue): QueuePath,
    FilterPath(filter): FilterPath,
) -> Result<Reply, Problem> {
    caller.connect()?.operate(Operation::Unsubscribe { subscriber: Address::Queue(queue), filter }).await?;
    Ok(Reply::no_content())
}
