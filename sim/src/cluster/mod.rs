//! The real thing: Restante's own servers and clients on the simulated hosts.
//!
//! The servers are [`restante_broker::run`] and the clients use [`restante_client`], as in production; only the
//! world that they stand on is another one. What they are told (sizes, timeouts) comes from the plan.

mod api;
mod asking;
mod backups;
mod by_hand;
mod caretaker;
mod client;
mod console;
mod feed;
mod frames;
mod http;
mod http_reader;
mod line;
mod locker;
mod onlooker;
mod operator;
mod page;
mod reader;
mod renewal;
mod requests;
mod restart;
mod restored;
mod sender;
mod sharing;
mod socket_reader;
mod visitor;
mod web_socket;
mod wild;

use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use rand::Rng as _;
use restante_broker::{Portions, ServerError, Settings};
use restante_proto::{Name, Quotas, ServerAddress};
use restante_runtime::{BoxFuture, Disk};
use restante_storage::OpenError;

use crate::aside::Aside;
use crate::context;
use crate::plan::Plan;
use crate::random::stream;
use crate::record::Interpreter;
use crate::scenario::{ClientSeat, Ending, OperatorSeat, Restart, Restored, Scenario, ServerSeat, View};

const PORT: u16 = 8080;
/// A backup that nobody asks for any more ends within a run.
const BACKUP_IDLE: Duration = Duration::from_secs(3);

/// Servers and clients of Restante.
#[derive(Debug, Clone, Copy, Default)]
pub struct Cluster;

impl Scenario for Cluster {
    fn server(&self, seat: ServerSeat) -> BoxFuture<'static, Result<(), Ending>> {
        start_server(seat)
    }

    fn client(&self, seat: ClientSeat) -> BoxFuture<'static, Result<(), String>> {
        client::start(seat)
    }

    fn interpreter(&self) -> Box<dyn Interpreter> {
        Box::new(frames::Frames::default())
    }

    fn restart(
        &self,
        disk: Arc<dyn Disk>,
        server: &str,
        plan: &Plan,
        is_committed: &dyn Fn(u64, u64) -> bool,
    ) -> Option<Result<Restart, String>> {
        let seed = stream(plan.seed, &format!("restarts of {server}")).next_u64();
        let settings = settings(plan, server, &plan.servers);
        Some(settings.and_then(|settings| Aside::run(seed, restart::restart(disk, settings, is_committed))))
    }

    fn begin_with(&self, backup: &[u8], seed: u64, plan: &Plan) -> Option<Result<Restored, String>> {
        let settings = settings(plan, "new", &["new".to_owned()]);
        Some(settings.and_then(|settings| Aside::run(seed, restored::begin_with(backup, &settings))))
    }

    /// Whoever said last that it leads, in the highest term in which anybody did.
    fn leader(&self, view: &View) -> Option<String> {
        let leads = |((host, kind), detail): (&(String, &'static str), &String)| {
            let term = detail.strip_prefix("term=")?.strip_suffix(" role=leader")?.parse::<u64>().ok()?;
            (*kind == "role").then(|| (term, host.clone()))
        };
        view.observed.iter().filter_map(leads).max().map(|(_, host)| host)
    }

    fn operator(&self, seat: OperatorSeat) -> BoxFuture<'static, Result<(), String>> {
        operator::start(seat)
    }

    /// It takes all founders to found a cluster. Once anybody has applied an entry, a majority belongs to it and tells the others.
    fn is_founded(&self, view: &View) -> bool {
        view.observed.keys().any(|(_, kind)| *kind == "apply")
    }

    fn lists(&self, view: &View, server: &str) -> bool {
        let lists =
            |detail: &String| field(detail, "listed").is_some_and(|names| names.split(',').any(|n| n == server));
        who_knows(view).and_then(|(_, host)| view.observed.get(&(host.clone(), "servers"))).is_some_and(lists)
    }

    /// The membership is what the list of servers says, and all that vote and are healthy have applied the same entries. Together
    /// with what Raft promises: their states are equal.
    fn settled(&self, view: &View) -> Result<(), String> {
        let applied = |server: &str| view.observed.get(&(server.to_owned(), "apply"));
        let Some((_, knows)) = who_knows(view) else { return Ok(()) };
        let Some(servers) = view.observed.get(&(knows.clone(), "servers")) else {
            return Err(format!("{knows} has applied nothing"));
        };
        let names = |what: &str| -> Vec<&str> {
            field(servers, what)
                .into_iter()
                .flat_map(|names| names.split(','))
                .filter(|name| !name.is_empty())
                .collect()
        };
        let voters = names("voters");
        // A membership need not come about while some servers are still out of order.
        let all = view.healthy.len() == view.plan.server_hosts().len();
        let done = sorted(names("listed")) == sorted(voters.clone()) && names("learners").is_empty();
        if all && (!done || field(servers, "joint") == Some("true")) {
            return Err(format!("the membership is not what was asked for: {servers}"));
        }
        for server in voters.iter().filter(|voter| view.healthy.iter().any(|name| name == *voter)) {
            let standing =
                view.observed.get(&((*server).to_owned(), "standing")).map_or("is no member", String::as_str);
            if !standing.ends_with(" votes=true") {
                return Err(format!("{server} does not vote: {standing}"));
            }
            let under_way = view.observed.get(&((*server).to_owned(), "under-way"));
            let left = |what: &str| under_way.and_then(|told| field(told, what)).filter(|count| all && *count != "0");
            if let Some(strays) = left("strays") {
                return Err(format!("clients are at home at {strays} servers that do not belong to the cluster"));
            }
            // Whoever wanted one has it by now, or has given it up.
            if let Some(backups) = left("backups") {
                return Err(format!("{server} keeps {backups} backups for nobody"));
            }
            match applied(server) {
                None => return Err(format!("{server} has applied nothing")),
                here if here != applied(knows) => {
                    let [here, there] = [here, applied(knows)].map(|applied| applied.map_or("nothing", String::as_str));
                    return Err(format!("{server} is at {here} and {knows} at {there}"));
                }
                Some(_) => {}
            }
        }
        Ok(())
    }

    /// Of servers that were removed nobody knows what they have heard.
    fn deserted(&self, view: &View) -> Result<(), String> {
        let servers = who_knows(view).and_then(|(_, knows)| view.observed.get(&(knows.clone(), "servers")));
        let voters = servers.and_then(|servers| field(servers, "voters")).unwrap_or_default();
        for server in view.healthy.iter().filter(|server| voters.split(',').any(|voter| voter == *server)) {
            let under_way = view.observed.get(&(server.clone(), "under-way"));
            // Clients do not notice: they go to another one.
            if under_way.is_some_and(|told| field(told, "out-of-touch") == Some("1")) {
                return Err(format!("{server} is still out of touch with the leader, and would serve nobody"));
            }
            if let Some((left, all)) = under_way.and_then(|all| Some((left_behind(all)?, all))) {
                return Err(format!("{server} holds {left} for nobody ({all})"));
            }
        }
        Ok(())
    }
}

/// What a server has under way for nobody. While it takes somebody for attached, a connection may be half open: the other end is gone,
/// and what told of that was lost.
fn left_behind(under_way: &str) -> Option<&str> {
    let is_zero = |word: &str| word.ends_with("=0");
    let mut words = under_way.split(' ');
    let attached = words.by_ref().take(2).any(|word| !is_zero(word));
    words.find(|word| !attached && !is_zero(word))
}

/// Who of the healthy has applied most knows who belongs to the cluster. Up to which index, and who.
fn who_knows(view: &View) -> Option<(Option<u64>, &String)> {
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

/// Boxed here, while the world is a parameter: of a concrete one rustc cannot show that the future is `Send`
/// (<https://github.com/rust-lang/rust/issues/102211>).
fn start_server(seat: ServerSeat) -> BoxFuture<'static, Result<(), Ending>> {
    Box::pin(async move {
        let settings = settings(&seat.plan, &seat.name, &seat.cluster)?;
        let ServerSeat { host, shutdown, begin, retired, .. } = seat;
        let stop = shutdown.clone();
        if let Either::Right(_) = select(Box::pin(begin.raised()), Box::pin(stop.raised())).await {
            return Ok(());
        }
        let stop = shutdown.clone();
        match restante_server::run(settings, host, async move { stop.raised().await }).await {
            Err(ServerError::Retired(_)) => {
                // Its process has ended, and its machine stands there.
                retired.raise();
                shutdown.raised().await;
                Ok(())
            }
            ended => ended.map_err(|error| match error {
                ServerError::Disk(_) | ServerError::Data(OpenError::Io(_)) => Ending::Disk(error.to_string()),
                other => Ending::Other(other.to_string()),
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
    settings.election_timeout = ((*plan.election.start()).into(), (*plan.election.end()).into());
    settings.heartbeat = (settings.election_timeout.0 / 3).max(Duration::from_millis(1));
    settings.segment_bytes = plan.segment;
    settings.checkpoint_log_bytes = plan.segment * 2;
    settings.log_entries_kept = plan.keep;
    settings.body_memory_bytes = plan.memory;
    settings.log_cache_bytes = plan.cache;
    settings.checkpoint_cache_bytes = usize::try_from(plan.cache).unwrap_or(usize::MAX);
    settings.pending_bytes = usize::try_from(plan.mix.pending).unwrap_or(usize::MAX);
    settings.batch_commands = usize::try_from(plan.mix.batch).unwrap_or(usize::MAX);
    settings.quotas.inbox_messages = plan.mix.inbox;
    settings.quotas.inbox_bytes = plan.mix.room;
    settings.quotas.streams_per_client = u32::try_from(plan.mix.streams).unwrap_or(u32::MAX);
    settings.quotas.stream_idle_ms = plan.mix.idle;
    settings.quotas.stream_window = u32::try_from(plan.mix.window).unwrap_or(u32::MAX);
    settings.connections = usize::try_from(plan.mix.connections).unwrap_or(usize::MAX);
    settings.snapshot_chunk_bytes = usize::try_from(plan.mix.chunk).unwrap_or(usize::MAX);
    settings.portions = Portions::of(usize::try_from(plan.mix.portion).unwrap_or(usize::MAX));
    settings.scrub_period = Duration::from_millis(plan.mix.scrub);
    settings.backup_idle = BACKUP_IDLE;
    if plan.mix.unalike > 0 && plan.servers.iter().any(|other| other.as_str() < name) {
        settings.quotas = Quotas { inbox_messages: 2, stream_window: 3, ..settings.quotas };
    }
    Ok(settings)
}

/// Wherever a server may be: a client that was away while all of them moved knows none.
fn addresses(plan: &Plan, server: &str) -> Vec<String> {
    let moves = if plan.mix.moves > 0 { 2 } else { 0 };
    (0..=moves).map(|by| format!("{server}:{}", PORT + by)).collect()
}

/// Where a server is now, as whoever runs it would say. Those that were told before have to find out.
fn address(server: &str) -> String {
    format!("{server}:{}", PORT + context::with(|run| run.moved(server)).unwrap_or(0))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn in_the_end_whoever_votes_is_in_touch() {
        let judge = |under_way: &str| {
            let told = [("apply", "index=3"), ("servers", "voters=a"), ("under-way", under_way)];
            let observed = told.map(|(kind, detail)| (("a".to_owned(), kind), detail.to_owned())).into();
            Cluster.deserted(&View { observed, plan: Arc::default(), healthy: vec!["a".to_owned()] })
        };
        assert_eq!(judge("sessions=1 requests=0 out-of-touch=0"), Ok(()));
        assert!(judge("sessions=1 requests=0 out-of-touch=1").is_err());
    }
}
