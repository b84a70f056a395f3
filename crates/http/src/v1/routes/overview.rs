//! Searchable, sorted listings, and the history of the last hour.

use axum::Extension;
use axum::http::StatusCode;
use restante_broker::Caller;
use restante_proto::monitoring::history::{POINTS_MAX, Subject};
use restante_proto::monitoring::overview::{Item, Listing, OverviewQuery, Sort};
use restante_proto::request::query;
use restante_proto::{NameKind, limits};

use super::answers::ask;
use crate::v1::model::{ClientOverview, ClientRow, History, Matches, QueueOverview, QueueRow, TopicOverview, TopicRow};
use crate::v1::problem::Problem;
use crate::v1::query::Query;
use crate::v1::reply::Reply;

/// The query parameters that all overviews have.
#[cfg(test)]
#[derive(utoipa::IntoParams)]
#[into_params(parameter_in = Query)]
#[allow(dead_code, reason = "only describes the parameters; they are parsed by `parse`")]
struct OverviewParams {
    /// Defaults to `asc` for `name`, and to `desc` otherwise. Ties are in name order.
    #[param(pattern = "^(asc|desc)$")]
    order: Option<String>,
    /// Only names that contain this text, ignoring ASCII case.
    search: Option<String>,
    /// Only items that hold messages.
    backlog: Option<bool>,
    /// Number of items to skip.
    #[param(minimum = 0, maximum = 100_000)]
    offset: Option<u32>,
    /// Page size. Defaults to 100.
    #[param(minimum = 1, maximum = 500)]
    limit: Option<u32>,
}

/// Reads [`OverviewParams`], `name` and `sort`. `own_sort` is the order that only this listing has.
fn parse(query: &Query, listing: Listing, own_sort: Option<(&'static str, Sort)>) -> Result<OverviewQuery, Problem> {
    let common = [("name", Sort::Name), ("depth", Sort::Depth), ("age", Sort::Age), ("rate", Sort::Rate)];
    let (words, sorts): (Vec<_>, Vec<_>) = common.into_iter().chain(own_sort).unzip();
    let chosen = query.choice("sort", &words)?.and_then(|chosen| words.iter().position(|word| *word == chosen));
    let defaults = OverviewQuery::new(listing, sorts[chosen.unwrap_or(0)]);
    let offset = query.integer("offset")?.unwrap_or(0);
    if offset > limits::OVERVIEW_OFFSET_MAX.into() {
        let why = format!("must be at most {}; narrow the search or reverse the order", limits::OVERVIEW_OFFSET_MAX);
        return Err(Problem::invalid_field("offset", why));
    }
    Ok(OverviewQuery {
        name: query.name_of(if listing == Listing::Topics { NameKind::Filter } else { NameKind::Client }, "name")?,
        search: query.text("search")?.unwrap_or_default().to_owned(),
        has_backlog: query.flag("backlog")?,
        descending: query.choice("order", &["asc", "desc"])?.map_or(defaults.descending, |order| order == "desc"),
        offset: offset as u32,
        limit: query.listing_limit()?,
        ..defaults
    })
}

async fn fetch<T>(
    caller: &Caller,
    query: OverviewQuery,
    row: impl Fn(Item) -> Option<T>,
) -> Result<(Matches, Vec<T>), Problem> {
    let overview = ask!(caller.connect()?, Overview, query::Query::Overview(query))?;
    Ok((Matches::from(&overview), overview.items.into_iter().filter_map(row).collect()))
}

/// Searches and sorts the queues that the caller may monitor. `stall` sorts by the consumer that is most stuck.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/overview/queues", tag = "queues", operation_id = "getQueueOverview",
    params(
        ("sort" = Option<String>, Query, description = "What to sort by. Defaults to `name`.", pattern = "^(name|depth|age|rate|stall)$"),
        ("dead_letter" = Option<bool>, Query, description = "Only dead-letter queues, or only the others."),
        ("name" = Option<String>, Query, description = "Only this queue.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        OverviewParams,
    ),
    responses(
        (status = 200, description = "A page of queues.", body = QueueOverview),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn queues(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let mut request = parse(&query, Listing::Queues, Some(("stall", Sort::Stall)))?;
    request.is_dead_letter_queue = query.choice("dead_letter", &["true", "false"])?.map(|word| word == "true");
    let (matches, items) = fetch(&caller, request, QueueRow::new).await?;
    Ok(Reply::json(StatusCode::OK, &QueueOverview { matches, items }))
}

/// Searches and sorts the topics that the caller may monitor. `lag` sorts by the cursor that is furthest behind.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/overview/topics", tag = "topics", operation_id = "getTopicOverview",
    params(
        ("sort" = Option<String>, Query, description = "What to sort by. Defaults to `name`.", pattern = "^(name|depth|age|rate|lag)$"),
        ("name" = Option<String>, Query, description = "Only this topic.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        OverviewParams,
    ),
    responses(
        (status = 200, description = "A page of topics.", body = TopicOverview),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn topics(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let request = parse(&query, Listing::Topics, Some(("lag", Sort::Lag)))?;
    let (matches, items) = fetch(&caller, request, TopicRow::new).await?;
    Ok(Reply::json(StatusCode::OK, &TopicOverview { matches, items }))
}

/// Searches and sorts the clients that the caller may monitor. `rate` includes what they send.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/overview/clients", tag = "clients", operation_id = "getClientOverview",
    params(
        ("sort" = Option<String>, Query, description = "What to sort by. Defaults to `name`.", pattern = "^(name|depth|age|rate)$"),
        ("name" = Option<String>, Query, description = "Only this client.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        OverviewParams,
    ),
    responses(
        (status = 200, description = "A page of clients.", body = ClientOverview),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn clients(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let request = parse(&query, Listing::Clients, None)?;
    let (matches, items) = fetch(&caller, request, |item| ClientRow::new(item, caller.broker().stamp())).await?;
    Ok(Reply::json(StatusCode::OK, &ClientOverview { matches, items }))
}

/// Returns rates, backlog and latency over the last hour, in intervals of 10 seconds. All servers give the same answer.
///
/// By default it covers the inboxes and queues of the caller's namespace, which needs `monitor` on all of them. `scope`,
/// `queue`, `topic` and `client` exclude each other.
#[cfg_attr(test, utoipa::path(
    get, path = "/v1/history", tag = "cluster", operation_id = "getHistory",
    params(
        ("scope" = Option<String>, Query, description = "`cluster` covers all namespaces, and needs `monitor cluster`.", pattern = "^(namespace|cluster)$"),
        ("queue" = Option<String>, Query, description = "Only this queue.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("topic" = Option<String>, Query, description = "Only this topic.", pattern = "^(([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*])[.])*([^.*>\\x00-\\x1f\\x7f-\\x9f]*|[*>])$", min_length = 1, max_length = 4096),
        ("client" = Option<String>, Query, description = "Only this client and its inbox.", pattern = "^[^\\x00-\\x1f\\x7f-\\x9f]+$", min_length = 1, max_length = 255),
        ("points" = Option<u32>, Query, description = "Number of intervals. Defaults to 360.", minimum = 1, maximum = 360),
    ),
    responses(
        (status = 200, description = "The history.", body = History),
        (status = 400, description = "Invalid query.", body = Problem, content_type = "application/problem+json"),
        (status = 413, description = "`too_large`: a name has too many bytes.", body = Problem, content_type = "application/problem+json"),
        (status = 404, description = "`no_such_queue`, `no_such_topic`, `not_registered`", body = Problem, content_type = "application/problem+json"),
    ),
))]
pub(super) async fn history(Extension(caller): Extension<Caller>, query: Query) -> Result<Reply, Problem> {
    let scope = |word| if word == "cluster" { Subject::Cluster } else { Subject::Namespace };
    let subjects = [
        query.choice("scope", &["namespace", "cluster"])?.map(scope),
        query.name("queue")?.map(Subject::Queue),
        query.name_of(NameKind::Filter, "topic")?.map(Subject::Topic),
        query.name("client")?.map(Subject::Client),
    ];
    let mut subjects = subjects.into_iter().flatten();
    let subject = subjects.next().unwrap_or(Subject::Namespace);
    if subjects.next().is_some() {
        return Err(Problem::invalid("`scope`, `queue`, `topic` and `client` exclude each other; use one").at("scope"));
    }
    let points = query.count("points", POINTS_MAX as usize)?.map_or(POINTS_MAX, |points| points as u32);
    let history = ask!(caller.connect()?, History, query::Query::History { subject, points })?;
    Ok(Reply::json(StatusCode::OK, &History::from(history)))
}
