//! Runs Restante's real servers and clients on simulated hosts.
//!
//! Servers and clients are the production code on a simulated runtime. Their settings, such as sizes and timeouts, come
//! from the plan.

mod continuous_backup;
mod decoder;
mod operator;
mod recovery;
mod restore;
mod two_sites;

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt as _;
use futures::future::{Either, select};
use rand::Rng as _;
use rand::seq::SliceRandom as _;
use restante_broker::{
    AuthSettings, BatchLimits, ObjectStoreSettings, PasswordCost, PoolSizes, Remote, RemoteGrant, RemoteSecret,
    ServerError, Settings, hash_token,
};
use restante_model::Model;
use restante_object_format::RetryPolicy;
use restante_proto::bridge::RemoteKind;
use restante_proto::{BadName, Name, Quotas, ServerAddress};
use restante_runtime::event::{Resources, ServerSet};
use restante_runtime::{BoxFuture, Disk};
use restante_storage::{OpenError, is_message_segment, is_sorted_file};

use crate::env::disk::Drive;
use crate::env::object_store::Objects;
use crate::env::offline::OfflineRuntime;
use crate::history::{Applied, Journal};
use crate::plan::{Feature, HUB, Plan, SITE};
use crate::rng::seeded_rng;
use crate::scenario::{
    AdminQueue, ClientContext, ClusterView, ExitError, FrameDecoder, Oracle, Recovery, Restored, Scenario,
    ServerContext, address, addresses,
};
use crate::{checkers, workload};

/// Short enough that an abandoned backup is released within a run.
const BACKUP_IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Short enough that a run uploads its log many times.
const BACKUP_INTERVAL: Duration = Duration::from_millis(400);
/// Shortened like the interval of the backup, so that a run of seconds reaches both limits.
const STORE_RETRY: RetryPolicy = RetryPolicy { timeout: Duration::from_millis(200), delay_max: Duration::from_secs(2) };

/// The scenario that runs a Restante cluster with the generated workload.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cluster;

impl Scenario for Cluster {
    fn variant(&self, plan: &Plan) -> Option<Box<dyn Scenario>> {
        (plan.mix.two_sites > 0).then(|| Box::new(two_sites::TwoSites::default()) as _)
    }

    fn oracle(&self, plan: &Plan, journal: &Journal) -> Box<dyn Oracle> {
        checkers::oracle(plan, journal)
    }

    fn server(&self, ctx: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
        Box::pin(async { serve(settings(&ctx.plan, &ctx.name, &ctx.cluster)?, ctx).await })
    }

    fn client(&self, ctx: ClientContext) -> BoxFuture<'static, Result<(), String>> {
        Box::pin(workload::run(ctx).map(Ok))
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
        Some(settings.and_then(|settings| OfflineRuntime::run(seed, recovery::restart(disk, settings, is_committed))))
    }

    fn restore_backup(&self, backup: &[u8], seed: u64, plan: &Plan) -> Option<Result<Restored, String>> {
        let settings = settings(plan, "new", &["new".to_owned()]);
        Some(settings.and_then(|settings| OfflineRuntime::run(seed, restore::begin_with(backup, &settings))))
    }

    fn backed_up(&self, objects: Objects, state: &Model) -> Option<u64> {
        Some(OfflineRuntime::run(0, continuous_backup::last_index(objects, state)))
    }

    fn restore_points(
        &self,
        objects: Objects,
        ledger: &[Arc<Applied>],
        seed: u64,
        plan: &Plan,
    ) -> Result<Vec<Restored>, String> {
        let settings = settings(plan, "new", &["new".to_owned()])?;
        OfflineRuntime::run(seed, continuous_backup::restore_points(objects, ledger, &settings))
    }

    /// Returns the server that currently claims leadership in the highest term.
    fn leader(&self, view: &ClusterView) -> Option<String> {
        let leaders = view.observed.iter().filter_map(|(host, state)| Some((state.leads?, host)));
        leaders.max().map(|(_, host)| host.clone())
    }

    fn operator(&self, ctx: ClientContext, tasks: AdminQueue) -> BoxFuture<'static, Result<(), String>> {
        operator::start(ctx, tasks)
    }

    /// Bootstrap needs all initial servers. Once any entry is applied, a majority has joined and can bring in the rest.
    fn is_bootstrapped(&self, view: &ClusterView) -> bool {
        view.observed.values().any(|state| state.applied.is_some())
    }

    fn is_member(&self, view: &ClusterView, server: &str) -> bool {
        latest_servers(view).is_some_and(|servers| servers.listed.iter().any(|name| name == server))
    }

    /// Checks that the Raft membership matches the server list and that all healthy members have applied the same
    /// entries, which implies equal states.
    fn check_converged(&self, view: &ClusterView) -> Result<(), String> {
        let Some(reference) = most_advanced_server(view) else { return Ok(()) };
        let Some(servers) = latest_servers(view) else { return Err(format!("{reference} has applied nothing")) };
        // A membership change does not have to finish while some servers are unhealthy.
        let all_healthy = view.healthy.len() == view.plan.server_hosts().len();
        if all_healthy {
            checkers::consensus::voters::check_settled(&view.plan, servers)?;
        }
        let expected = view.observed.get(reference).and_then(|state| state.applied);
        for server in members(view).filter(|member| view.healthy.contains(member)) {
            let votes = servers.voters.contains(server);
            let Some(state) = view.observed.get(server).filter(|it| it.is_member && it.is_voter == votes) else {
                return Err(format!("{server} is not a {}", if votes { "voter" } else { "non-voter" }));
            };
            if all_healthy && let Some(resources) = &state.resources {
                if let count @ 1.. = resources.removed_servers_with_clients {
                    return Err(format!("clients are assigned to {count} servers that are not in the cluster"));
                }
                // By now every backup has been completed or abandoned.
                if let count @ 1.. = resources.backups {
                    return Err(format!("{server} still holds {count} abandoned backups"));
                }
            }
            let Some(applied) = state.applied else { return Err(format!("{server} has applied nothing")) };
            if Some(applied) != expected {
                return Err(format!("{server} has applied {applied:?}, but {reference} has applied {expected:?}"));
            }
        }
        Ok(())
    }

    fn check_replaced(&self, view: &ClusterView, down: &[String]) -> Result<(), String> {
        latest_servers(view)
            .map_or(Ok(()), |it| checkers::consensus::voters::check_replaced(&view.plan, it, &view.healthy, down))
    }

    /// Checks that healthy members hold no leaked resources. Removed servers are skipped because their state may be
    /// arbitrarily stale.
    fn check_released(&self, view: &ClusterView) -> Result<(), String> {
        let healthy = members(view).filter(|member| view.healthy.contains(member));
        let reports = healthy.filter_map(|it| Some((it, view.observed.get(it)?.resources.as_ref()?)));
        for (server, resources) in reports {
            // Clients would not reveal this, because they fail over to another server.
            if resources.lost_leader_contact {
                return Err(format!("{server} still has no contact with the leader and cannot serve clients"));
            }
            if let Some((name, count)) = leaked_resource(resources) {
                return Err(format!(
                    "{server} has no clients but still holds resources: its `{name}` count is {count}"
                ));
            }
        }
        Ok(())
    }

    /// Skips servers that are not members, or that may have stopped compacting because of damage.
    fn check_space(&self, view: &ClusterView, server: &str, drive: &Drive) -> Result<(), String> {
        let is_member = members(view).any(|member| member == server);
        let resources = view.observed.get(server).and_then(|state| state.resources.as_ref());
        let Some(resources) = resources.filter(|_| is_member && drive.is_intact()) else { return Ok(()) };
        let on_disk = drive.file_bytes(is_message_segment);
        let sorted = drive.file_bytes(is_sorted_file);
        checkers::limits::storage::check_space(on_disk, resources, view.plan.mix.message_segment_bytes)
            .and_then(|()| checkers::limits::storage::check_sorted_space(sorted, resources, view.plan.sorted_sizes().1))
            .map_err(|reason| format!("{server} does not give back disk space: {reason}"))
    }
}

/// Returns the first non-zero resource counter of a server in a quiet cluster whose clients have all left.
fn leaked_resource(resources: &Resources) -> Option<(&'static str, u64)> {
    let named = [
        ("clients", resources.clients as u64),
        ("backups", resources.backups as u64),
        ("removed_servers_with_clients", resources.removed_servers_with_clients as u64),
    ];
    named.into_iter().chain(resources.others.iter().copied()).find(|(_, count)| *count > 0)
}

/// Returns the healthy server that has applied the most.
fn most_advanced_server(view: &ClusterView) -> Option<&String> {
    view.healthy.iter().max_by_key(|host| view.observed.get(*host)?.applied.map(|applied| applied.index))
}

/// Returns the most recent membership that a healthy server knows.
fn latest_servers(view: &ClusterView) -> Option<&ServerSet> {
    view.observed.get(most_advanced_server(view)?)?.servers.as_ref()
}

/// The voters and non-voters.
fn members(view: &ClusterView) -> impl Iterator<Item = &String> {
    latest_servers(view).into_iter().flat_map(|servers| servers.voters.iter().chain(&servers.learners))
}

/// Runs one server process until it is shut down or fails.
fn serve(settings: Settings, ctx: ServerContext) -> BoxFuture<'static, Result<(), ExitError>> {
    Box::pin(async move {
        let settings = Settings { max_feature_level: ctx.max_feature_level, ..settings };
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
    let bad = |error: BadName| error.to_string();
    let mut settings = Settings::new(Name::new(name).map_err(bad)?, address(name), cluster.map_err(bad)?);
    if let Some(timeout) = &plan.election_timeout {
        settings.election_timeout = ((*timeout.start()).into(), (*timeout.end()).into());
        settings.heartbeat = (settings.election_timeout.0 / 3).max(Duration::from_millis(1));
    }
    settings.zone = plan.zone_of(name).map(|zone| Name::server(&zone)).transpose().map_err(bad)?;
    settings.max_voters = Some(plan.voters);
    settings.voter_timeout = Duration::from_millis(plan.mix.voter_timeout_ms);
    settings.max_payload = plan.mix.max_payload as usize;
    settings.segment_bytes = plan.segment_bytes;
    settings.checkpoint_interval_bytes = plan.segment_bytes * 2;
    settings.log_entries_kept = plan.retain_entries;
    settings.unflushed_bytes = plan.payload_cache;
    settings.log_bytes_kept = plan.segment_bytes / 2;
    // Limit a follower's unwritten appends to half a WAL segment, as in production. Plans without a full disk skip
    // this, because their tiny segments would prevent pipelined appends.
    if plan.fills_disks() {
        settings.append_bytes = settings.append_bytes.min(plan.segment_bytes as usize / 2);
        settings.ballast_bytes = plan.mix.ballast_kib.saturating_mul(1024);
    }
    settings.checkpoint_min_bytes = plan.mix.checkpoint_min_bytes;
    settings.idle_delay = Duration::from_millis(plan.mix.idle_delay_ms);
    settings.run_cache_bytes = plan.cache_bytes;
    settings.log_cache_bytes = plan.cache_bytes;
    settings.checkpoint.cache_bytes = usize::try_from(plan.cache_bytes).unwrap_or(usize::MAX);
    if plan.mix.message_segment_bytes < settings.checkpoint.segment_bytes {
        settings.checkpoint.segment_bytes = plan.mix.message_segment_bytes;
        // Compacting a segment takes several steps, and segments are closed and opened again.
        settings.checkpoint.compaction_step_bytes = plan.mix.message_segment_bytes.div_ceil(2);
        settings.checkpoint.open_files = 2;
        // A block holds a few records, and a merge takes several steps.
        (settings.checkpoint.block_bytes, settings.checkpoint.sorted_file_bytes) = plan.sorted_sizes();
        settings.checkpoint.filter_page_bytes = 32;
        settings.checkpoint.batch_bytes = plan.sorted_sizes().0 * 8;
    }
    settings.max_pending_bytes = usize::try_from(plan.mix.max_pending_bytes).unwrap_or(usize::MAX);
    settings.batch_commands = usize::try_from(plan.mix.max_batch).unwrap_or(usize::MAX);
    settings.quotas = plan.quotas();
    settings.connections = usize::try_from(plan.mix.max_connections).unwrap_or(usize::MAX);
    settings.snapshot_chunk_bytes = usize::try_from(plan.mix.snapshot_chunk).unwrap_or(usize::MAX);
    // Each block of a backup takes a round trip, so a backup must have only a few.
    settings.backup_chunk_bytes = plan.mix.snapshot_chunk.max(16 * plan.payload.end()).clamp(2048, 256 << 10) as usize;
    settings.batch_limits = BatchLimits::capped_at(usize::try_from(plan.mix.read_batch_bytes).unwrap_or(usize::MAX));
    if plan.mix.work_limit > 0 {
        settings.work_limits = restante_broker::WorkLimits::capped_at(plan.mix.work_limit);
    }
    if plan.mix.fanout_limit > 0 {
        settings.work_limits = settings.work_limits.with_fanout(plan.mix.fanout_limit);
    }
    if plan.mix.slow_clients > 0 {
        settings.batch_limits.pools = PoolSizes::capped_at(workload::POOL_BYTES);
    }
    settings.auth = plan.has(Feature::Users).then(auth_settings);
    if plan.has(Feature::Bridges) {
        settings.remotes = vec![hub(plan, name).map_err(bad)?];
    }
    settings.mqtt.topic_aliases = (seeded_rng(plan.seed, &format!("topic aliases of {name}")).next_u32() % 4) as u16;
    settings.scrub_period = Duration::from_millis(plan.mix.scrub_ms);
    settings.backup_idle_timeout = BACKUP_IDLE_TIMEOUT;
    settings.object_store = ObjectStoreSettings {
        // The sizes of encrypted objects are random.
        keys: None,
        local_topic_bytes: plan.mix.local_topic_bytes,
        backup_retention: Some(Duration::from_millis(plan.mix.backup_retention_ms))
            .filter(|it| plan.mix.object_bytes > 0 && !it.is_zero()),
        backup_log_bytes: plan.mix.backup_log_bytes,
        backup_interval: BACKUP_INTERVAL,
        retry: STORE_RETRY,
        object_bytes: plan.mix.object_bytes,
    };
    if plan.mix.mismatched_quotas > 0 && plan.servers.iter().any(|other| other.as_str() < name) {
        settings.quotas = Quotas { inbox_messages: 2, producer_max_in_flight: 3, ..settings.quotas };
    }
    Ok(settings)
}

/// The remote of [`Feature::Bridges`] on `server`: another namespace of the same cluster.
fn hub(plan: &Plan, server: &str) -> Result<Remote, BadName> {
    let mut all = Vec::from_iter(plan.server_hosts().iter().flat_map(|server| addresses(plan, server)));
    all.shuffle(&mut seeded_rng(plan.seed, &format!("remote of {server}")));
    Ok(Remote {
        namespace: Some(Name::new(HUB)?),
        secret: plan.has(Feature::Users).then(|| RemoteSecret::Value(workload::admin_token())),
        allows_plaintext_credentials: true,
        grants: vec![RemoteGrant { namespace: Name::new(SITE)?, user: None }],
        ..Remote::new(Name::new(HUB)?, RemoteKind::Restante, all)
    })
}

/// Authentication with the cheapest password hashes, which take no simulated time whatever they cost.
fn auth_settings() -> AuthSettings {
    AuthSettings {
        admin_token_hash: Some(hash_token(&workload::admin_token())),
        password_cost: PasswordCost::MIN,
        ..AuthSettings::default()
    }
}
