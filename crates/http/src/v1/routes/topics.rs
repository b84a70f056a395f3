//! Topics and subscriptions.

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::Broker;
use restante_proto::NameKind;
use restante_proto::sharing::ClientUpdate;
use restante_proto::{Id, Name};

use crate::v1::extract::{ClientPath, FilterPath, Json, TopicPath};
use crate::v1::model::{
    CreateTopicRequest, CreateTopicResponse, Subscriber, Subscribers, Subscriptions, Topic, Topics, name_of,
};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// Lists topics in name order.
#[utoipa::path(
    get, path = "/v1/topics", tag = "topics", operation_id = "listTopics",
    params(
        ("after" = Option<String>, Query, description = "Return only names after this one.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 1000),
    ),
    responses(
        (status = 200, description = "A page of topics.", body = Topics),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has more than 255 bytes.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn list(Extension(broker): Extension<Broker>, query: Query) -> Result<Reply, Problem> {
    let session = broker.connect()?;
    let after = query.name("after")?;
    let limit = query.limit()?;
    let (rows, more) = session.topics(after.as_ref(), limit).await?;
    let topics =
        rows.into_iter().map(|row| Topic { name: row.name.to_string(), subscribers: row.subscribers }).collect();
    Ok(Reply::json(StatusCode::OK, &Topics { topics, more }))
}

/// Creates a topic. Idempotent: an existing topic keeps its subscribers.
#[utoipa::path(
    post, path = "/v1/topics", tag = "topics", operation_id = "createTopic",
    request_body(content = CreateTopicRequest, content_type = "application/json"),
    responses(
        (status = 200, description = "The topic already existed.", body = CreateTopicResponse),
        (status = 201, description = "The topic was created.", body = CreateTopicResponse),
        (status = 400, description = "Invalid request body.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "The request body is too large.", body = Problem, content_type = "application/problem+json"),
        (status = 415, description = "Unsupported content type.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_topics`: the cluster's topic limit is reached.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn create(
    Extension(broker): Extension<Broker>,
    Json(body, _permit): Json<CreateTopicRequest>,
) -> Result<Reply, Problem> {
    let session = broker.connect()?;
    let created = session.create_topic(&name_of(NameKind::Topic, "name", &body.name)?).await?;
    let status = if created { StatusCode::CREATED } else { StatusCode::OK };
    Ok(Reply::json(status, &CreateTopicResponse { name: body.name.clone(), created }))
}

/// Deletes a topic. Messages already published stay in the subscribers' inboxes.
#[utoipa::path(
    delete, path = "/v1/topics/{topic}", tag = "topics", operation_id = "deleteTopic",
    params(("topic" = String, Path, description = "The topic's name.", pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,11}$", min_length = 1, max_length = 255)),
    responses(
        (status = 204, description = "The topic was deleted."),
        (status = 404, description = "`no_such_topic`", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn delete(
    Extension(broker): Extension<Broker>,
    TopicPath(topic): TopicPath,
) -> Result<Reply, Problem> {
    let session = broker.connect()?;
    session.delete_topic(&topic).await?;
    Ok(Reply::no_content())
}

/// Lists a topic's direct subscribers in registration order. Clients that match it by a filter are not included.
#[utoipa::path(
    get, path = "/v1/topics/{topic}/subscribers", tag = "topics", operation_id = "listSubscribers",
    params(
        ("topic" = String, Path, description = "The topic's name.", pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,11}$", min_length = 1, max_length = 255),
        ("after" = Option<u64>, Query, description = "Continue after this registration, the last one of the previous page.", minimum = 0),
        ("limit" = Option<u32>, Query, description = "Page size. Defaults to 100.", minimum = 1, maximum = 1000),
    ),
    responses(
        (status = 200, description = "A page of subscribers.", body = Subscribers),
        (status = 409, description = "`registration_ended`: start again without `after`.", body = Problem, content_type = "application/problem+json"),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_topic`", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn subscribers(
    Extension(broker): Extension<Broker>,
    TopicPath(topic): TopicPath,
    query: Query,
) -> Result<Reply, Problem> {
    let session = broker.connect()?;
    let after = query.integer("after")?.map(Id);
    let limit = query.limit()?;
    let (rows, more) = session.subscribers(&topic, after, limit).await?;
    // A restore renews all ids, so an unknown one says nothing about where the previous page ended.
    if after.is_some_and(|after| !session.has_registration(after)) {
        let detail = "the registration in `after` has ended; list the subscribers again from the start";
        return Err(Problem::new(StatusCode::CONFLICT, "registration_ended", detail));
    }
    let subscriber = |row: restante_proto::client::Subscriber| Subscriber {
        client: row.name.to_string(),
        registration: row.registration.0,
    };
    Ok(Reply::json(StatusCode::OK, &Subscribers { subscribers: rows.into_iter().map(subscriber).collect(), more }))
}

/// Subscribes a client to a topic. Later messages go to its inbox even while it is offline. Idempotent.
#[utoipa::path(
    put, path = "/v1/topics/{topic}/subscribers/{name}", tag = "topics", operation_id = "addSubscriber",
    params(
        ("topic" = String, Path, description = "The topic's name.", pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,11}$", min_length = 1, max_length = 255),
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
    ),
    responses(
        (status = 204, description = "The client is subscribed."),
        (status = 404, description = "`no_such_topic`, `not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 409, description = "`topic_full`: the topic's subscriber limit is reached.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_subscriptions`: the client's subscription limit is reached.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn add_subscriber(
    Extension(broker): Extension<Broker>,
    TopicPath(topic): TopicPath,
    ClientPath(client): ClientPath,
) -> Result<Reply, Problem> {
    let session = broker.connect()?;
    session.update_client(&client, ClientUpdate::Subscribe(&topic)).await?;
    Ok(Reply::no_content())
}

/// Unsubscribes a client from a topic. Idempotent.
#[utoipa::path(
    delete, path = "/v1/topics/{topic}/subscribers/{name}", tag = "topics", operation_id = "removeSubscriber",
    params(
        ("topic" = String, Path, description = "The topic's name.", pattern = "^[^.*>\\x00-\\x1f\\x7f-\\x9f]*([.][^.*>\\x00-\\x1f\\x7f-\\x9f]*){0,11}$", min_length = 1, max_length = 255),
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
    ),
    responses(
        (status = 204, description = "The client is not subscribed."),
        (status = 404, description = "`no_such_topic`, `not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn remove_subscriber(
    Extension(broker): Extension<Broker>,
    TopicPath(topic): TopicPath,
    ClientPath(client): ClientPath,
) -> Result<Reply, Problem> {
    let session = broker.connect()?;
    session.update_client(&client, ClientUpdate::Unsubscribe(&topic)).await?;
    Ok(Reply::no_content())
}

/// Lists the topics and filters that a client is subscribed to.
#[utoipa::path(
    get, path = "/v1/clients/{name}/subscriptions", tag = "topics", operation_id = "listSubscriptions",
    params(("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255)),
    responses(
        (status = 200, description = "The client's topics and filters.", body = Subscriptions),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn subscriptions(
    Extension(broker): Extension<Broker>,
    ClientPath(client): ClientPath,
) -> Result<Reply, Problem> {
    let session = broker.connect()?;
    let (topics, filters) = session.subscriptions(&client).await?;
    let topics = topics.iter().map(Name::to_string).collect();
    Ok(Reply::json(StatusCode::OK, &Subscriptions { topics, filters }))
}

/// Subscribes a client to every topic that matches a filter, including topics created later. `*` matches one level and
/// a final `>` matches one or more. Idempotent.
#[utoipa::path(
    put, path = "/v1/clients/{name}/subscriptions/{filter}", tag = "topics", operation_id = "subscribe",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("filter" = String, Path, description = "The percent-encoded filter, such as `orders.*.eu` or `orders.>`.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 255),
    ),
    responses(
        (status = 204, description = "The client is subscribed."),
        (status = 400, description = "Invalid filter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has more than 255 bytes.", body = Problem, content_type = "application/problem+json"),
        (status = 429, description = "`too_many_subscriptions`: the client's subscription limit is reached.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn subscribe(
    Extension(broker): Extension<Broker>,
    ClientPath(client): ClientPath,
    FilterPath(filter): FilterPath,
) -> Result<Reply, Problem> {
    let session = broker.connect()?;
    session.update_client(&client, ClientUpdate::SubscribeFilter(validate_filter(&filter)?)).await?;
    Ok(Reply::no_content())
}

/// Removes a filter subscription. Idempotent.
#[utoipa::path(
    delete, path = "/v1/clients/{name}/subscriptions/{filter}", tag = "topics", operation_id = "unsubscribe",
    params(
        ("name" = String, Path, description = "The client's name.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("filter" = String, Path, description = "The percent-encoded filter.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 255),
    ),
    responses(
        (status = 204, description = "The client is not subscribed."),
        (status = 400, description = "Invalid filter.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`not_registered`", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has more than 255 bytes.", body = Problem, content_type = "application/problem+json"),
        (status = 503, description = "Temporarily unavailable. Retry after `Retry-After` seconds.", body = Problem, content_type = "application/problem+json"),
        (status = 504, description = "Outcome unknown. Retrying is safe.", body = Problem, content_type = "application/problem+json"),
    ),
)]
pub(super) async fn unsubscribe(
    Extension(broker): Extension<Broker>,
    ClientPath(client): ClientPath,
    FilterPath(filter): FilterPath,
) -> Result<Reply, Problem> {
    let session = broker.connect()?;
    session.update_client(&client, ClientUpdate::UnsubscribeFilter(validate_filter(&filter)?)).await?;
    Ok(Reply::no_content())
}

fn validate_filter(filter: &str) -> Result<&str, Problem> {
    NameKind::Filter.check(filter).map(|()| filter).map_err(|reason| Problem::bad_name(&reason, &reason))
}
