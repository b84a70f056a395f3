//! Runs Restante's real servers and clients on simulated hosts.
//!
//! Servers and clients are the production code on a simulated runtime. Their settings, such as sizes and timeouts, come
//! from the plan.

mod backups;
mod client;
mod console_events;
mod consumer;
mod decoder;
mod failover;
mod fanout;
mod fuzz;
mod health;
mod http;
mod http_consumer;
mod http_v1;
mod inbox_viewer;
mod operator;
mod presence;
mod producer;
mod queries;
mod raw_connection;
mod raw_protocol;
mod read_your_writes;
mod recovery;
mod request_reply;
mod reregister;
mod restore;
mod sse;
mod websocket;
mod websocket_consumer;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use rand::Rng as _;
use restante_broker::{BatchLimits, ServerError, Settings};
use restante_proto::{Name, Quotas, ServerAddress};
use restante_runtime::{BoxFuture, Disk};
use restante_storage::OpenError;

use crate::env::context;
use crate::env::offline::OfflineWorld;
use crate::plan::Plan;
use crate::recording::FrameDecoder;
use crate::rng::seeded_rng;
use crate::scenario::{
    ClientContext, ClusterView, ExitError, OperatorContext, Recovery, Restored, Scenario, ServerContext,
};

const PORT: u16 = 8080;
/// Short enough that an abandoned backup is released within a run.
const BACKUP_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// The scenario that runs a Restante cluster with all client workloads.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cluster;

impl Scenario for Cluster {
    fn server(&self, ctx: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
        start_server(ctx)
    }

    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, Result<(), String>> {
        client::start(ctx)
    }

    fn decoder(&self) -> Box<dyn FrameDecoder> {
        Box::new(decoder::FrameInterpreter::default())
    }

    fn restart(
        &self,
        disk: Arc<dyn Disk>,
        server: &str,
        plan: &Plan,
        is_committed: &dyn Fn(u64, u64) -> bool,
    ) -> Option<Result<Recovery, String>> {
        let seed = seeded_rng(plan.seed, &format!("restarts of {server}")).next_u64();
        let settings = settings(plan, server, &plan.servers);
        Some(settings.and_then(|settings| OfflineWorld::run(seed, recovery::restart(disk, settings, is_committed))))
    }

    fn restore_backup(&self, backup: &[u8], seed: u64, plan: &Plan) -> Option<Result<Restored, String>> {
        let settings = settings(plan, "new", &["new".to_owned()]);
        Some(settings.and_then(|settings| OfflineWorld::run(seed, restore::begin_with(backup, &settings))))
    }

    /// Returns the server that currently claims leadership in the highest term.
    fn leader(&self, view: &ClusterView) -> Option<String> {
        let leads = |((host, kind), detail): (&(String, &'static str), &String)| {
            let term = detail.strip_prefix("term=")?.strip_suffix(" role=leader")?.parse::<u64>().ok()?;
            (*kind == "role").then(|| (term, host.clone()))
        };
        view.observed.iter().filter_map(leads).max().map(|(_, host)| host)
    }

    fn operator(&self, ctx: OperatorContext) -> BoxFuture<'static, Result<(), String>> {
        operator::start(ctx)
    }

    /// Bootstrap needs all initial servers. Once any entry is applied, a majority has joined and can bring in the rest.
    fn is_bootstrapped(&self, view: &ClusterView) -> bool {
        view.observed.keys().any(|(_, kind)| *kind == "apply")
    }

    fn is_member(&self, view: &ClusterView, server: &str) -> bool {
        let lists =
            |detail: &String| field(detail, "listed").is_some_and(|names| names.split(',').any(|n| n == server));
        most_advanced_server(view)
            .and_then(|(_, host)| view.observed.get(&(host.clone(), "servers")))
            .is_some_and(lists)
    }

    /// Checks that the Raft membership matches the server list and that all healthy voters have applied the same
    /// entries, which implies equal states.
    fn check_converged(&self, view: &ClusterView) -> Result<(), String> {
        let applied = |server: &str| view.observed.get(&(server.to_owned(), "apply"));
        let Some((_, reference)) = most_advanced_server(view) else { return Ok(()) };
        let Some(servers) = view.observed.get(&(reference.clone(), "servers")) else {
            return Err(format!("{reference} has applied nothing"));
        };
        let names = |what: &str| -> Vec<&str> {
            field(servers, what)
                .into_iter()
                .flat_map(|names| names.split(','))
                .filter(|name| !name.is_empty())
                .collect()
        };
        let voters = names("voters");
        // A membership change does not have to finish while some servers are unhealthy.
        let all = view.healthy.len() == view.plan.server_hosts().len();
        let done = sorted(names("listed")) == sorted(voters.clone()) && names("learners").is_empty();
        if all && (!done || field(servers, "joint") == Some("true")) {
            return Err(format!("the requested membership change did not finish: {servers}"));
        }
        for server in voters.iter().filter(|voter| view.healthy.iter().any(|name| name == *voter)) {
            let member_status =
                view.observed.get(&((*server).to_owned(), "standing")).map_or("not a member", String::as_str);
            if !member_status.ends_with(" votes=true") {
                return Err(format!("{server} is not a voter: {member_status}"));
            }
            let in_flight = view.observed.get(&((*server).to_owned(), "under-way"));
            let left =
                |what: &str| in_flight.and_then(|detail| field(detail, what)).filter(|count| all && *count != "0");
            if let Some(strays) = left("strays") {
                return Err(format!("clients are assigned to {strays} servers that are not in the cluster"));
            }
            // By now every backup has been completed or abandoned.
            if let Some(backups) = left("backups") {
                return Err(format!("{server} still holds {backups} abandoned backups"));
            }
            match applied(server) {
                None => return Err(format!("{server} has applied nothing")),
                here if here != applied(reference) => {
                    let [here, there] =
                        [here, applied(reference)].map(|applied| applied.map_or("nothing", String::as_str));
                    return Err(format!("{server} has applied {here}, but {reference} has applied {there}"));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Checks that healthy voters hold no leaked resources. Removed servers are skipped because their state may be
    /// arbitrarily stale.
    fn check_released(&self, view: &ClusterView) -> Result<(), String> {
        let servers =
            most_advanced_server(view).and_then(|(_, reference)| view.observed.get(&(reference.clone(), "servers")));
        let voters = servers.and_then(|servers| field(servers, "voters")).unwrap_or_default();
        for server in view.healthy.iter().filter(|server| voters.split(',').any(|voter| voter == *server)) {
            let in_flight = view.observed.get(&(server.clone(), "under-way"));
            // Clients would not reveal this, because they fail over to another server.
            if in_flight.is_some_and(|detail| field(detail, "out-of-touch") == Some("1")) {
                return Err(format!("{server} still has no contact with the leader and cannot serve clients"));
            }
            if let Some((left, all)) = in_flight.and_then(|all| Some((leaked_resource(all)?, all))) {
                return Err(format!("{server} has no clients but still holds {left} ({all})"));
            }
        }
        Ok(())
    }
}

/// Returns the first non-zero resource counter of a server that has no clients. While a session or consumer is attached
/// nothing counts as leaked, because its connection may be half open.
fn leaked_resource(in_flight: &str) -> Option<&str> {
    let is_zero = |word: &str| word.ends_with("=0");
    let mut words = in_flight.split(' ');
    let attached = words.by_ref().take(2).any(|word| !is_zero(word));
    words.find(|word| !attached && !is_zero(word))
}

/// Returns the applied index and name of the healthy server that has applied the most. Its membership is the most
/// recent.
fn most_advanced_server(view: &ClusterView) -> Option<(Option<u64>, &String)> {
    let index = |host: &String| field(view.observed.get(&(host.clone(), "apply"))?, "index")?.parse::<u64>().ok();
    view.healthy.iter().map(|host| (index(host), host)).max_by_key(|(index, _)| *index)
}

fn field<'a>(detail: &'a str, name: &str) -> Option<&'a str> {
    detail.split(' ').find_map(|word| word.strip_prefix(name)?.strip_prefix('='))
}

fn sorted(mut names: Vec<&str>) -> Vec<&str> {
    names.sort_unstable();
    names
}

/// Runs one server process until it is shut down or fails.
fn start_server(ctx: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
    Box::pin(async move {
        let settings = settings(&ctx.plan, &ctx.name, &ctx.cluster)?;
        let ServerContext { host, shutdown, start: begin, retired, .. } = ctx;
        let stop = shutdown.clone();
        if let Either::Right(_) = select(Box::pin(begin.raised()), Box::pin(stop.raised())).await {
            return Ok(());
        }
        let stop = shutdown.clone();
        match restante_server::run(settings, host, async move { stop.raised().await }).await {
            Err(ServerError::Retired(_)) => {
                // A retired server exits, but its host stays up.
                retired.raise();
                shutdown.raised().await;
                Ok(())
            }
            ended => ended.map_err(|error| match error {
                ServerError::Disk(_) | ServerError::Data(OpenError::Io(_)) => ExitError::Disk(error.to_string()),
                other => ExitError::Other(other.to_string()),
            }),
        }
    })
}

fn settings(plan: &Plan, name: &str, cluster: &[String]) -> Result<Settings, String> {
    let cluster: Result<Vec<_>, _> = cluster
        .iter()
        .map(|server| Name::new(server).map(|name| ServerAddress { name, address: address(server) }))
        .collect();
    let bad = |error: restante_proto::BadName| error.to_string();
    let mut settings = Settings::new(Name::new(name).map_err(bad)?, address(name), cluster.map_err(bad)?);
    settings.election_timeout = ((*plan.election_timeout.start()).into(), (*plan.election_timeout.end()).into());
    settings.heartbeat = (settings.election_timeout.0 / 3).max(Duration::from_millis(1));
    settings.segment_bytes = plan.segment_bytes;
    settings.checkpoint_interval_bytes = plan.segment_bytes * 2;
    settings.log_entries_kept = plan.retain_entries;
    settings.payload_cache_bytes = plan.payload_cache;
    settings.log_cache_bytes = plan.cache_bytes;
    settings.checkpoint_cache_bytes = usize::try_from(plan.cache_bytes).unwrap_or(usize::MAX);
    settings.max_pending_bytes = usize::try_from(plan.mix.max_pending_bytes).unwrap_or(usize::MAX);
    settings.batch_commands = usize::try_from(plan.mix.max_batch).unwrap_or(usize::MAX);
    settings.quotas.inbox_messages = plan.mix.inbox_messages;
    settings.quotas.inbox_bytes = plan.mix.inbox_bytes;
    settings.quotas.producers_per_client = u32::try_from(plan.mix.producers_per_client).unwrap_or(u32::MAX);
    settings.quotas.producer_idle_ms = plan.mix.producer_idle_ms;
    settings.quotas.producer_max_in_flight = u32::try_from(plan.mix.max_in_flight).unwrap_or(u32::MAX);
    settings.connections = usize::try_from(plan.mix.max_connections).unwrap_or(usize::MAX);
    settings.snapshot_chunk_bytes = usize::try_from(plan.mix.snapshot_chunk).unwrap_or(usize::MAX);
    settings.batch_limits = BatchLimits::capped_at(usize::try_from(plan.mix.read_batch_bytes).unwrap_or(usize::MAX));
    settings.scrub_period = Duration::from_millis(plan.mix.scrub_ms);
    settings.backup_idle_timeout = BACKUP_IDLE_TIMEOUT;
    if plan.mix.mismatched_quotas > 0 && plan.servers.iter().any(|other| other.as_str() < name) {
        settings.quotas = Quotas { inbox_messages: 2, producer_max_in_flight: 3, ..settings.quotas };
    }
    Ok(settings)
}

/// All addresses that a server may have during the run. A client that was down while every server moved would otherwise
/// know none.
fn addresses(plan: &Plan, server: &str) -> Vec<String> {
    let moves = if plan.mix.port_change > 0 { 2 } else { 0 };
    (0..=moves).map(|by| format!("{server}:{}", PORT + by)).collect()
}

/// A server's current address.
fn address(server: &str) -> String {
    format!("{server}:{}", PORT + context::with(|run| run.port_offset(server)).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn voters_must_regain_leader_contact() {
        let verify = |in_flight: &str| {
            let told = [("apply", "index=3"), ("servers", "voters=a"), ("under-way", in_flight)];
            let observed = told.map(|(kind, detail)| (("a".to_owned(), kind), detail.to_owned())).into();
            Cluster.check_released(&ClusterView { observed, plan: Arc::default(), healthy: vec!["a".to_owned()] })
        };
        assert_eq!(verify("sessions=1 requests=0 out-of-touch=0"), Ok(()));
        assert!(verify("sessions=1 requests=0 out-of-touch=1").is_err());
    }
}
