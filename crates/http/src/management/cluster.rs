//! `/api/overview`, `/api/nodes`, `/api/feature-flags`, `/api/whoami` and `/api/definitions`.

use restante_proto::monitoring::cluster::ServerView;
use restante_proto::routing::{RESERVED_PREFIX, RoutingAnswer, RoutingQuery};
use serde_json::{Value as Json, json};

use super::access::{Access, Host, PAGE_SIZE, unexpected_answer};
use super::bindings::Ends;
use super::error::ApiError;
use super::fields::without_nulls;
use super::listing::{Listing, check_count};
use super::queues::{Figures, Pages};
use super::{bindings, exchanges, policies, queues};

/// The release of RabbitMQ whose API this one follows. Tools refuse to start without a version.
const API_VERSION: &str = "4.2.5";

async fn count_connections(host: &Host) -> Result<usize, ApiError> {
    let mut count = 0;
    let mut after = None;
    loop {
        let query = RoutingQuery::Connections { after, limit: PAGE_SIZE };
        let RoutingAnswer::Connections(page, more) = host.ask_routing(query).await? else {
            return Err(unexpected_answer());
        };
        count += page.len();
        if !more {
            return Ok(count);
        }
        after = page.last().map(|connection| connection.id);
    }
}

/// The totals of what the caller may monitor.
pub(super) async fn overview(access: &Access) -> Result<Json, ApiError> {
    let mut figures = Figures::default();
    let mut queues = 0;
    let mut exchanges = 0;
    let mut connections = 0;
    for host in access.hosts().await? {
        let mut pages = Pages::default();
        while let Some(page) = pages.next(&host).await? {
            page.iter().for_each(|queue| figures.add(&queue.stats));
            queues += page.len();
        }
        exchanges += exchanges::list(&host).await?.len();
        connections += count_connections(&host).await?;
    }
    Ok(json!({
        "product_name": "Restante",
        "product_version": env!("CARGO_PKG_VERSION"),
        "rabbitmq_version": API_VERSION,
        "management_version": API_VERSION,
        "cluster_name": "restante",
        "node": access.own.caller.broker().settings().name.as_str(),
        "disable_stats": false,
        "message_stats": figures.message_stats(),
        "queue_totals": {
            "messages": figures.ready + figures.unacked,
            "messages_ready": figures.ready,
            "messages_unacknowledged": figures.unacked,
        },
        "object_totals": {
            "queues": queues,
            "exchanges": exchanges,
            "consumers": figures.consumers,
            "connections": connections,
        },
    }))
}

fn node_json(server: &ServerView) -> Json {
    let details = server.details.as_ref();
    let memory = details.and_then(|it| it.memory.as_ref());
    without_nulls(json!({
        "name": server.name.as_str(),
        "type": "disc",
        "running": details.is_some(),
        "being_drained": server.drained,
        "uptime": details.map(|it| it.uptime_ms),
        "mem_limit": memory.map(|it| it.limit_bytes),
        "disk_free": details.and_then(|it| it.disk.as_ref()?.free_bytes),
        "disk_free_alarm": details.map(|_| server.impairments.contains(&restante_proto::monitoring::health::Impairment::DiskFull)),
    }))
}

pub(super) async fn nodes(host: &Host) -> Result<Vec<Json>, ApiError> {
    Ok(host.caller.cluster(false).await?.servers.iter().map(node_json).collect())
}

pub(super) async fn node(host: &Host, name: &str) -> Result<Json, ApiError> {
    nodes(host).await?.into_iter().find(|node| node["name"] == name).ok_or_else(ApiError::not_found)
}

/// Telegraf requests this for every node. A server does not measure the memory of its process, so there is no figure. Telegraf
/// skips an absent `memory`, but reports an error for one without a total.
pub(super) async fn memory(host: &Host, name: &str) -> Result<Json, ApiError> {
    node(host, name).await?;
    Ok(json!({}))
}

/// NServiceBus 11.2 starts only if `stream_queue` is enabled, which it takes as a sign of RabbitMQ 3.10. It declares no stream.
pub(super) fn feature_flags() -> Vec<Json> {
    let flags = [
        ("quorum_queue", "Queues of the type quorum"),
        ("stream_queue", "Listed for clients that use it to detect a version. Restante refuses to declare streams"),
    ];
    flags.map(|(name, desc)| json!({ "name": name, "desc": desc, "state": "enabled", "stability": "required" })).into()
}

pub(super) async fn whoami(host: &Host) -> Result<Json, ApiError> {
    let identity = host.identity().await?;
    let tag = match (identity.administers_cluster, identity.monitors_cluster) {
        (true, _) => "administrator",
        (false, true) => "monitoring",
        (false, false) => "management",
    };
    Ok(without_nulls(json!({ "name": identity.user.as_deref(), "tags": [tag] })))
}

/// Keeps only these fields of each object.
fn narrow(objects: Vec<Json>, fields: &[&str]) -> impl Iterator<Item = Json> {
    objects.into_iter().map(move |object| {
        without_nulls(Json::Object(fields.iter().map(|name| ((*name).to_owned(), object[name].clone())).collect()))
    })
}

/// What `restante amqp import` reads, without users and permissions. `names_hosts` is `false` for the export of one virtual host.
pub(super) async fn definitions(access: &Access, names_hosts: bool) -> Result<Json, ApiError> {
    const RESOURCE: &[&str] = &["name", "vhost", "type", "durable", "auto_delete", "internal", "arguments"];
    const BINDING: &[&str] = &["source", "vhost", "destination", "destination_type", "routing_key", "arguments"];
    let [mut hosts, mut queues, mut exchanges, mut bindings, mut policies]: [Vec<Json>; 5] = Default::default();
    let is_declarable =
        |it: &Json| it["name"].as_str().is_some_and(|it| !it.is_empty() && !it.starts_with(RESERVED_PREFIX));
    for host in access.hosts().await? {
        hosts.push(policies::virtual_host(&host).await?);
        let mut found = Vec::new();
        queues::list(&host, &Listing::parse("")?, &mut found).await?;
        found.retain(|queue| is_declarable(queue) && queue["exclusive"] == false);
        let names = std::collections::BTreeSet::from_iter(found.iter().map(|queue| queue["name"].to_string()));
        queues.extend(narrow(found, RESOURCE));
        exchanges.extend(narrow(exchanges::list(&host).await?, RESOURCE).filter(is_declarable));
        let is_exported =
            |it: &Json| it["destination_type"] != "queue" || names.contains(&it["destination"].to_string());
        bindings.extend(narrow(bindings::list_added(&host, &Ends::default()).await?, BINDING).filter(is_exported));
        policies.append(&mut policies::list(&host).await?);
        check_count(queues.len() + exchanges.len() + bindings.len())?;
    }
    if !names_hosts {
        let all = [&mut queues, &mut exchanges, &mut bindings, &mut policies].into_iter().flatten();
        all.filter_map(Json::as_object_mut).for_each(|object| _ = object.remove("vhost"));
    }
    Ok(without_nulls(json!({
        "product_name": "Restante",
        "product_version": env!("CARGO_PKG_VERSION"),
        "rabbitmq_version": API_VERSION,
        "vhosts": names_hosts.then_some(hosts),
        "queues": queues,
        "exchanges": exchanges,
        "bindings": bindings,
        "policies": policies,
    })))
}
