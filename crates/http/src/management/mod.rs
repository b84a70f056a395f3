//! The part of RabbitMQ's management API that monitors, autoscalers and provisioning tools use, below `/api`.
//!
//! It only translates. Every read is a query and every change an operation of the caller, so the usual permissions apply. A figure
//! that Restante does not have is left out. `docs/reference/management-api.md` lists the paths.
//!
//! * `access`: authenticates a request for a virtual host, and runs its queries.
//! * `listing`: the parameters that filter, sort and page a listing.
//! * `queues`, `exchanges`, `bindings`, `policies`, `cluster`: the resources.

mod access;
mod bindings;
mod cluster;
mod error;
mod exchanges;
mod fields;
mod listing;
mod policies;
mod queues;

use axum::Router;
use axum::extract::Request;
use axum::http::{Method, StatusCode};
use axum::response::{IntoResponse as _, Response};
use axum::routing::any;
use percent_encoding::percent_decode_str;
use serde_json::Value as Json;

use self::access::{Access, Host};
use self::bindings::Ends;
use self::error::ApiError;
use self::fields::Fields;
use self::listing::Listing;
use crate::transport::context::Context;
use crate::transport::{budget, guard};
use crate::v1::problem::Problem;
use crate::v1::reply::Reply;

/// The resources whose second path segment is a virtual host.
const HOSTED: [&str; 6] = ["queues", "exchanges", "bindings", "policies", "definitions", "vhosts"];

/// What a request has yielded.
enum Answer {
    Object(Json),
    /// The items of a listing that have passed its name filter, and the number of all.
    List(Vec<Json>, usize),
    /// A `PUT` has created something.
    Created,
    Done,
}

impl Answer {
    /// The answer to a declaration, which tells whether the object `existed`.
    fn declared(existed: bool) -> Self {
        if existed { Self::Done } else { Self::Created }
    }

    /// The answer to a deletion, which tells whether the object `existed`.
    fn deleted(existed: bool) -> Result<Self, ApiError> {
        if existed { Ok(Self::Done) } else { Err(ApiError::not_found()) }
    }

    fn list(items: Vec<Json>) -> Self {
        let total = items.len();
        Self::List(items, total)
    }
}

pub(crate) fn router() -> Router {
    Router::new().route("/api/{*path}", any(handle))
}

async fn handle(request: Request) -> Response {
    serve(request).await.into_response()
}

async fn serve(request: Request) -> Result<Reply, ApiError> {
    let (mut head, body) = request.into_parts();
    let context = Context::of(&head).clone();
    context.check_connection_limit(head.uri.path()).map_err(Problem::from)?;
    guard::check_origin(&head, |host| context.allows_host(host)).map_err(Problem::from)?;
    let path = head.uri.path().trim_start_matches("/api/").trim_end_matches('/');
    let segments = path.split('/').map(|segment| percent_decode_str(segment).decode_utf8().map(String::from));
    let segments =
        segments.collect::<Result<Vec<_>, _>>().map_err(|_| ApiError::bad_request("the path must be UTF-8"))?;
    let segments = Vec::from_iter(segments.iter().map(String::as_str));
    let is_hosted = HOSTED.contains(&segments[0]) && (head.method.is_safe() || segments[0] != "vhosts");
    let virtual_host = segments.get(1).copied().filter(|_| is_hosted);
    let access = Access::authenticate(&mut head, virtual_host).await?;
    let caller = access.own.caller.clone();
    let listing = Listing::parse(head.uri.query().unwrap_or_default())?;
    let answer = if head.method.is_safe() {
        tokio::select! {
            biased;
            answer = Box::pin(read(&access, &segments, &listing)) => answer?,
            reason = caller.revoked() => return Err(Problem::from(reason).into()),
        }
    } else {
        let (body, _permit) = budget::read_body(&context.broker, body).await.map_err(Problem::from)?;
        Box::pin(change(&access.own, &head.method, &segments, &listing, Fields::parse(&body)?)).await?
    };
    let json = match answer {
        Answer::Object(object) => listing.select_columns(object),
        Answer::List(items, total) => listing.arrange(items, total)?,
        Answer::Created => return Ok(Reply::bytes(StatusCode::CREATED, "application/json", "")),
        Answer::Done => return Ok(Reply::no_content()),
    };
    let text = json.to_string();
    drop(json);
    // A client that reads a large answer slowly can then be evicted.
    let is_large = text.len() > restante_proto::limits::HTTP_SMALL_BYTES;
    let permit = if is_large { Some(context.broker.reserve_frame(text.len()).await) } else { None };
    context.link.set_recipient(Some(caller));
    Ok(Reply::bytes(StatusCode::OK, "application/json", text).with_permit(permit))
}

async fn read(access: &Access, path: &[&str], listing: &Listing) -> Result<Answer, ApiError> {
    let own = &access.own;
    Ok(match *path {
        ["overview"] => Answer::Object(cluster::overview(access).await?),
        ["nodes"] => Answer::list(cluster::nodes(own).await?),
        ["nodes", name] => Answer::Object(cluster::node(own, name).await?),
        ["nodes", name, "memory"] => Answer::Object(cluster::memory(own, name).await?),
        ["feature-flags"] => Answer::list(cluster::feature_flags()),
        // Restante has no federation.
        ["federation-links"] => Answer::list(Vec::new()),
        ["whoami"] => Answer::Object(cluster::whoami(own).await?),
        ["vhosts", _] => Answer::Object(policies::virtual_host(own).await?),
        ["definitions"] | ["definitions", _] => Answer::Object(cluster::definitions(access, path.len() == 1).await?),
        [kind @ ("queues" | "exchanges" | "bindings" | "policies" | "vhosts"), ref rest @ ..] if rest.len() <= 1 => {
            let mut items = Vec::new();
            let mut total = 0;
            for host in access.hosts().await? {
                total += match kind {
                    "queues" => queues::list(&host, listing, &mut items).await?,
                    "exchanges" => listing.add_matching(exchanges::list(&host).await?, &mut items)?,
                    "bindings" => listing.add_matching(bindings::list(&host, Ends::default()).await?, &mut items)?,
                    "policies" => listing.add_matching(policies::list(&host).await?, &mut items)?,
                    _ => listing.add_matching(vec![policies::virtual_host(&host).await?], &mut items)?,
                };
            }
            Answer::List(items, total)
        }
        ["queues", _, name] => Answer::Object(queues::get(own, name).await?),
        ["queues", _, name, "bindings"] => Answer::list(bindings::list(own, Ends::to("q", name)?).await?),
        ["exchanges", _, name] => Answer::Object(exchanges::get(own, name).await?),
        ["exchanges", _, name, "bindings", "source"] => Answer::list(bindings::list(own, Ends::from(name)?).await?),
        ["exchanges", _, name, "bindings", "destination"] => {
            Answer::list(bindings::list(own, Ends::to("e", name)?).await?)
        }
        ["bindings", _, "e", source, kind, target] => {
            Answer::list(bindings::list(own, Ends::between(source, kind, target)?).await?)
        }
        ["bindings", _, "e", source, kind, target, key] => {
            Answer::Object(bindings::get(own, Ends::between(source, kind, target)?, key).await?)
        }
        ["policies", _, name] => Answer::Object(policies::get(own, name).await?),
        _ => return Err(ApiError::unsupported(&Method::GET, path)),
    })
}

async fn change(
    host: &Host,
    method: &Method,
    path: &[&str],
    query: &Listing,
    body: Fields,
) -> Result<Answer, ApiError> {
    match (method.as_str(), path) {
        ("PUT", ["queues", _, name]) => queues::declare(host, name, body).await,
        ("DELETE", ["queues", _, name]) => queues::delete(host, name, query).await,
        ("DELETE", ["queues", _, name, "contents"]) => queues::purge(host, name).await,
        ("PUT", ["exchanges", _, name]) => exchanges::declare(host, name, body).await,
        ("DELETE", ["exchanges", _, name]) => exchanges::delete(host, name, query).await,
        ("POST", ["bindings", _, "e", source, kind, target]) => {
            bindings::add(host, Ends::between(source, kind, target)?, body).await
        }
        ("DELETE", ["bindings", _, "e", source, kind, target, key]) => {
            bindings::delete(host, Ends::between(source, kind, target)?, key).await
        }
        ("PUT", ["policies", _, name]) => policies::set(host, name, body).await,
        ("DELETE", ["policies", _, name]) => policies::delete(host, name).await,
        _ => Err(ApiError::unsupported(method, path)),
    }
}
