//! How a server with an empty disk gets a replica id: by bootstrapping a cluster or by joining one.
//!
//! A cluster is bootstrapped only when **every** listed server reports a disk that never belonged to a cluster. The
//! server whose name sorts first writes the bootstrap record (all names, replica ids and disk ids) to its disk. The
//! others adopt the record when they probe any server that has it and find their own disk id in it. A disk that is in
//! no record joins instead: the log allocates a replica id, and the leader adds it as a learner and later swaps it for
//! the server's old replica.
//!
//! All initial members start as voters. The first leader demotes those beyond the configured number.
//!
//! A server with quarantined data does not count as empty, so it blocks bootstrap. The one exception: if at least half
//! of the servers in its record still have their original disks and belong to no cluster, no quorum ever adopted it.
//!
//! Servers restored from a backup bootstrap like empty ones, provided that all hold the same backup. A restored
//! directory never joins an existing cluster, because that would discard its contents.
//!
//! An empty directory may also be a mount point without its volume. So empty servers bootstrap no cluster beside an object
//! store that holds an earlier one, unless the operator has allowed it in the directory's [`Preparation`].

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto as proto;
use restante_proto::wire::peer;
use restante_proto::wire::peer::{
    Bootstrap, BootstrapMember, BootstrapRecord, BootstrapReply, Hello, InitialSettings, Purpose,
};
use restante_proto::{ClusterId, Name, RequestId, ServerAddress, Timestamp};
use restante_runtime as runtime;
use restante_runtime::{Host, Probe};
use restante_storage::{DataDirectory, Identity, Intent, Preparation, RestoreInfo};

use crate::cluster::earlier::EarlierClusters;
use crate::config::settings::{START_GRACE, Settings};
use crate::error::ServerError;
use crate::raft::link::{LinkError, PeerLink};

/// How often the other servers are probed.
const PROBE_INTERVAL: Duration = Duration::from_millis(100);
/// Time before problems are logged. Servers that start together need a moment to find each other.
const QUIET_TIME: Duration = Duration::from_secs(2);
/// For how many probe timeouts all other servers must report being empty before a quarantined bootstrap record counts as
/// unused. By then any probe answered before the quarantine has timed out or been acted on.
const UNUSED_RECORD_GRACE_TIMEOUTS: u32 = 3;
const JOIN_TIMEOUT: Duration = Duration::from_secs(5);
/// A join takes a commit, so its timeout doubles up to this each time that it was too short.
const JOIN_TIMEOUT_MAX: Duration = Duration::from_secs(80);

/// What a server without a replica id reports about itself.
#[derive(Debug, Clone, Default)]
pub(crate) struct BootstrapState {
    /// The id of its data directory.
    pub disk: RequestId,
    /// Whether the directory holds quarantined data.
    pub quarantined: bool,
    /// The bootstrap record in the quarantined data, if any.
    pub bootstrap_record: Option<BootstrapRecord>,
    /// The backup it was restored from ([`RestoreInfo::key`]), if any.
    pub backup: Option<u128>,
    /// Why it cannot proceed, one sentence per problem.
    pub problems: Vec<String>,
}

/// What a server knows while it has no replica id.
pub(crate) struct Bootstrapper {
    settings: Settings,
    host: Host,
    /// `None` unless [`find_identity`] is running.
    state: Mutex<Option<BootstrapState>>,
    /// Addresses that peers announced, where they differ from the configured ones.
    announced_addresses: Mutex<Vec<ServerAddress>>,
    /// The disks with which listed servers have probed this one during its current round of probes.
    probing_disks: Mutex<BTreeMap<Name, RequestId>>,
    /// The other servers known to the last quarantined replica.
    pub known_servers: Mutex<Vec<ServerAddress>>,
}

impl Bootstrapper {
    pub fn new(settings: Settings, host: Host) -> Self {
        Self {
            settings,
            host,
            state: Mutex::default(),
            announced_addresses: Mutex::default(),
            probing_disks: Mutex::default(),
            known_servers: Mutex::default(),
        }
    }

    /// The progress of bootstrapping or joining, or `None` if neither is in progress.
    pub fn state(&self) -> Option<BootstrapState> {
        self.state.lock().clone()
    }

    /// Answers a peer's bootstrap request while this server belongs to no cluster.
    pub fn answer(&self, peer_name: &Name, request: &Bootstrap) -> BootstrapReply {
        let Some(state) = self.state() else {
            return BootstrapReply::Rejected("the server is still starting".to_owned());
        };
        let Bootstrap::Probe { disk: peer_disk, servers, .. } = request else {
            return BootstrapReply::Rejected("the server does not belong to a cluster yet".to_owned());
        };
        if let Some(announced) = servers.iter().find(|server| server.name == *peer_name) {
            note_address(self, announced);
        }
        let disk = state.disk;
        let servers = self.settings.servers();
        if servers.iter().any(|server| server.name == *peer_name) {
            self.probing_disks.lock().insert(peer_name.clone(), *peer_disk);
        }
        match state.backup {
            _ if state.quarantined => BootstrapReply::Quarantined,
            Some(backup) => BootstrapReply::Restored { disk, servers, backup },
            None => BootstrapReply::Empty { disk, servers, supported: self.settings.max_feature_level },
        }
    }
}

/// Probes the other servers until this disk has an identity. Returns `None` if the disk id is retired and must be
/// renewed.
pub(crate) async fn find_identity(
    server: &Bootstrapper,
    directory: &DataDirectory,
) -> Result<Option<Identity>, ServerError> {
    let disk = directory.disk_id();
    let me = BootstrapState {
        disk,
        quarantined: directory.has_quarantined_data(),
        bootstrap_record: directory.quarantined_bootstrap().cloned(),
        backup: directory.restore_info().map(RestoreInfo::key),
        problems: Vec::new(),
    };
    let name = &server.settings.name;
    let servers = server.settings.servers();
    let mut logged = BTreeSet::new();
    let started = runtime::now();
    let mut rounds = 0;
    let mut unused_since = None;
    let mut join_timeout = JOIN_TIMEOUT;
    let mut earlier = EarlierClusters::default();
    let since =
        |first: &mut Option<_>| runtime::now().saturating_duration_since(*first.get_or_insert_with(runtime::now));
    *server.state.lock() = Some(me.clone());
    loop {
        let mut others: Vec<_> =
            servers.iter().filter(|s| s.name != *name).map(|s| probe_address(server, s, rounds)).collect();
        let configured = others.len();
        // The settings may be outdated, so also probe servers that the quarantined disk knew. They count only as
        // members to join through, never for bootstrap.
        let known: Vec<_> =
            server.known_servers.lock().iter().filter(|known| !others.contains(known)).cloned().collect();
        others.extend(known);
        let probe = Bootstrap::Probe { disk, servers: servers.clone(), is_secured: server.settings.auth.is_some() };
        let probe = &probe;
        let servers = &servers;
        let probes = others.iter().enumerate().map(|(at, other)| async move {
            let answer = call_peer(&server.host, name, other, probe, server.settings.request_timeout()).await;
            if at < configured && answer.is_ok() && !servers.contains(other) {
                runtime::probe(Probe::AnnouncedAddressAnswered);
            }
            let counts = at < configured || matches!(answer, Ok(BootstrapReply::Member { .. }));
            counts.then_some((other, answer))
        });
        server.probing_disks.lock().clear();
        let mut answers: Vec<_> = futures::future::join_all(probes).await.into_iter().flatten().collect();
        answers.retain(|(other, answer)| !is_from_lost_disk(server, &other.name, answer));
        let secured = answers.iter().find(|(_, answer)| matches!(answer, Ok(BootstrapReply::AuthenticationRequired)));
        if let Some((other, _)) = secured {
            return Err(ServerError::AuthenticationRequired { peer: other.name.to_string() });
        }
        let mut problems = Vec::new();
        let decided = decide(name, &me, servers, &answers, rounds, &mut problems);
        let is_quiet = runtime::now() < started + QUIET_TIME;
        let decided = match find_obstacle(server, &me, &decided, is_quiet, &mut earlier).await {
            Some(obstacle) => {
                problems.push(obstacle);
                Decision::Wait
            }
            None => decided,
        };
        if !matches!(decided, Decision::Bootstrap(_)) {
            unused_since = None;
        }
        let grace = server.settings.request_timeout() * UNUSED_RECORD_GRACE_TIMEOUTS;
        let identity = match decided {
            Decision::Adopt(identity) => Some(identity),
            Decision::Bootstrap(_) if me.quarantined && since(&mut unused_since) < grace => None,
            Decision::Bootstrap(members) => {
                let cluster = ClusterId(rand::RngExt::random(&mut runtime::rng()));
                let replica_id = members.iter().find(|f| f.server.name == *name).map_or(0, |f| f.replica_id);
                let bootstrap_record = BootstrapRecord {
                    members,
                    settings: initial_settings(&server.settings, &answers),
                    created_at: Timestamp(runtime::unix_millis()),
                };
                runtime::probe(Probe::ClusterBootstrapped);
                match directory.restore_info() {
                    None => tracing::info!(%cluster, "all listed servers are empty; bootstrapping a cluster"),
                    Some(restore_info) => {
                        runtime::probe(Probe::ClusterRestored);
                        let RestoreInfo { backup, from, .. } = restore_info;
                        tracing::info!(%cluster, %from, backup = format!("{backup:032x}"), "bootstrapping a cluster from a restored backup");
                    }
                }
                Some(Identity { cluster, name: name.clone(), replica_id, bootstrap: Some(bootstrap_record) })
            }
            Decision::Join(member) => {
                let join = Bootstrap::Join { disk, address: server.settings.address().to_owned() };
                match call_peer(&server.host, name, &member, &join, join_timeout).await {
                    Ok(BootstrapReply::Joined { cluster, replica_id }) => {
                        runtime::probe(Probe::ReplicaJoined);
                        tracing::info!(%cluster, replica_id, "joining a cluster with a new disk");
                        Some(Identity { cluster, name: name.clone(), replica_id, bootstrap: None })
                    }
                    // The disk joined and its server was removed before the reply arrived.
                    Ok(BootstrapReply::Retired) => return Ok(None),
                    Ok(BootstrapReply::Rejected(reason)) => {
                        let advice = match me.quarantined {
                            true => "",
                            false => {
                                ". The data directory is empty: if its volume is not mounted, mount it and restart"
                            }
                        };
                        problems.push(format!("{} rejected the join request: {reason}{advice}", member.name));
                        None
                    }
                    Ok(other) => {
                        problems
                            .push(format!("{} sent an unexpected reply to the join request: {other:?}", member.name));
                        None
                    }
                    Err(error) => {
                        if error.kind() == io::ErrorKind::TimedOut {
                            join_timeout = JOIN_TIMEOUT_MAX.min(join_timeout * 2);
                        }
                        problems.push(format!("joining through {} failed: {error}", member.name));
                        None
                    }
                }
            }
            Decision::AwaitRecord | Decision::Wait => None,
        };
        if let Some(identity) = identity {
            // Stop reporting an empty disk now, although the identity is not written yet.
            *server.state.lock() = None;
            return Ok(Some(identity));
        }
        rounds += 1;
        if !is_quiet {
            for problem in &problems {
                // Servers are started one after another, and a new one is added after its start.
                let is_routine = runtime::now() < started + START_GRACE
                    && (problem.starts_with("cannot reach") || problem.contains("rejected the join request"));
                // Log each problem once at each level. Members are tried in turn, so the same rejections recur until this
                // server is added.
                match (logged.insert((is_routine, problem.clone())), is_routine) {
                    (true, true) => tracing::info!("waiting to bootstrap or join a cluster: {problem}"),
                    (true, false) => tracing::warn!("waiting to bootstrap or join a cluster: {problem}"),
                    (false, _) => {}
                }
            }
        }
        *server.state.lock() = Some(BootstrapState { problems, ..me.clone() });
        runtime::sleep(PROBE_INTERVAL).await;
    }
}

/// Returns why the empty directory must not be taken for a new disk or a new cluster, as `decided` would, and what to do.
async fn find_obstacle(
    server: &Bootstrapper,
    me: &BootstrapState,
    decided: &Decision,
    is_quiet: bool,
    earlier: &mut EarlierClusters,
) -> Option<String> {
    let name = &server.settings.name;
    // The mark is read each time, because the operator may change it while the server waits.
    let intent = async || {
        let Some(disk) = server.host.disk.clone() else { return Ok(None) };
        let preparation = runtime::blocking(move || Preparation::read(&*disk)).await;
        let preparation =
            preparation.map_err(|error| format!("cannot tell whether the data directory is prepared: {error}"))?;
        Ok::<_, String>(preparation.filter(|it| it.server == *name).map(|it| it.intent))
    };
    let check_store = async |earlier: &mut EarlierClusters| {
        let store = server.host.object_store.as_deref().filter(|_| me.backup.is_none())?;
        match intent().await {
            Ok(Some(Intent::NewCluster)) => None,
            Ok(_) => earlier.obstacle(store, &server.settings.servers().first()?.name).await,
            Err(error) => Some(error),
        }
    };
    match decided {
        Decision::Bootstrap(_) => check_store(earlier).await,
        // The first server decides. The others look too, so that their logs say why it does not.
        Decision::AwaitRecord if !is_quiet => check_store(earlier).await,
        Decision::Join(member) if !me.quarantined => match intent().await {
            Ok(Some(Intent::FirstStart)) => Some(format!(
                "this is the first start of a folder from `restante init`, but {} belongs to a cluster that was bootstrapped \
                 without it. If the volume of {name} is not mounted, mount it and restart. If the disk is new, run `restante \
                 prepare --config FILE` on {name}",
                member.name
            )),
            other => other.err(),
        },
        _ => None,
    }
}

/// Whether `peer` has lost the disk from which it gave `answer`. This server has then told the new disk that it is empty,
/// so the peer may bootstrap again, and adopting the old record would leave the two in different clusters.
fn is_from_lost_disk(server: &Bootstrapper, peer: &Name, answer: &io::Result<BootstrapReply>) -> bool {
    let Ok(BootstrapReply::Member { bootstrap: Some(record), .. }) = answer else { return false };
    let Some(disk) = server.probing_disks.lock().get(peer).copied() else { return false };
    let is_lost = record.members.iter().any(|member| member.server.name == *peer && member.disk != disk);
    if is_lost {
        runtime::probe(Probe::OutdatedBootstrapRecordIgnored);
    }
    is_lost
}

fn initial_settings(own: &Settings, answers: &[(&ServerAddress, io::Result<BootstrapReply>)]) -> InitialSettings {
    let levels = answers.iter().filter_map(|(_, answer)| match answer {
        Ok(BootstrapReply::Empty { supported, .. }) => Some(*supported),
        _ => None,
    });
    let feature_level = levels.fold(own.max_feature_level, Ord::min);
    InitialSettings { quotas: own.quotas, feature_level, max_voters: own.max_voters.unwrap_or_default() }
}

/// Chooses the address to probe: the configured one, alternating with the one that the server announced.
///
/// The bootstrapping server may restart at a new address before any other server has adopted its record.
fn probe_address(server: &Bootstrapper, configured: &ServerAddress, round: u32) -> ServerAddress {
    let announced = server.announced_addresses.lock();
    let announced = announced.iter().find(|announced| announced.name == configured.name && round % 2 == 1);
    announced.unwrap_or(configured).clone()
}

/// Remembers the address that a peer announced, if it differs from the configured one.
fn note_address(server: &Bootstrapper, peer_server: &ServerAddress) {
    let moved = server
        .settings
        .servers()
        .iter()
        .any(|known| known.name == peer_server.name && known.address != peer_server.address);
    let mut announced = server.announced_addresses.lock();
    announced.retain(|announced| announced.name != peer_server.name);
    if moved {
        announced.push(peer_server.clone());
    }
}

/// The conclusion drawn from one round of probes.
#[derive(Debug, PartialEq, Eq)]
enum Decision {
    /// Another server has a bootstrap record that includes this disk.
    Adopt(Identity),
    /// All servers are empty, and this one writes the bootstrap record.
    Bootstrap(Vec<BootstrapMember>),
    /// All servers are empty, and another one writes the bootstrap record.
    AwaitRecord,
    /// A cluster exists without this disk: join through this member.
    Join(ServerAddress),
    Wait,
}

fn decide(
    name: &Name,
    me: &BootstrapState,
    servers: &[ServerAddress],
    answers: &[(&ServerAddress, io::Result<BootstrapReply>)],
    round: u32,
    problems: &mut Vec<String>,
) -> Decision {
    let disk = me.disk;
    let mut empty = vec![(name.clone(), disk)];
    let mut members = Vec::new();
    for (other, answer) in answers {
        // Servers can bootstrap together only if they start from the same state.
        let their_backup = match answer {
            Ok(BootstrapReply::Restored { backup, .. }) => Some(*backup),
            _ => None,
        };
        match answer {
            Ok(BootstrapReply::Member { cluster, bootstrap: bootstrap_record }) => {
                let initial_members = bootstrap_record.iter().flat_map(|bootstrap_record| &bootstrap_record.members);
                if let Some(me) = initial_members.into_iter().find(|f| f.server.name == *name && f.disk == disk) {
                    return Decision::Adopt(Identity {
                        cluster: *cluster,
                        name: name.clone(),
                        replica_id: me.replica_id,
                        bootstrap: bootstrap_record.clone(),
                    });
                }
                members.push(*other);
            }
            Ok(
                BootstrapReply::Empty { disk, servers: theirs, .. }
                | BootstrapReply::Restored { disk, servers: theirs, .. },
            ) => {
                if theirs == servers && their_backup == me.backup {
                    empty.push((other.name.clone(), *disk));
                } else if theirs == servers {
                    problems.push(format!("{} {}", other.name, describe_backup_mismatch(their_backup, me.backup)));
                } else {
                    problems.push(format!(
                        "{} has a different server list ({}): start all servers with the same --cluster",
                        other.name,
                        theirs.iter().map(|s| format!("{}={}", s.name, s.address)).collect::<Vec<_>>().join(",")
                    ));
                }
            }
            Ok(BootstrapReply::Quarantined) => problems.push(format!(
                "{} has quarantined data, so a cluster already existed: a majority of its members \
                     must be running",
                other.name
            )),
            Ok(BootstrapReply::Rejected(reason)) => problems.push(format!("{}: {reason}", other.name)),
            Ok(BootstrapReply::Joined { .. } | BootstrapReply::Retired | BootstrapReply::AuthenticationRequired) => {
                problems.push(format!("{} sent an unexpected reply to a probe", other.name))
            }
            Err(error) => problems.push(format!("cannot reach {} at {}: {error}", other.name, other.address)),
        }
    }
    if let (Some(member), Some(_)) = (members.first(), me.backup) {
        problems.push(format!(
            "{} at {} already belongs to a cluster, but this server holds a restored backup, which \
                 can only bootstrap a new one. Check the addresses; to join that cluster, start with an \
                 empty data directory",
            member.name, member.address
        ));
        return Decision::Wait;
    }
    if !members.is_empty() {
        // Rotate through the members: one of them may be partitioned from the rest.
        return Decision::Join(members[round as usize % members.len()].clone());
    }
    if me.quarantined
        && !me
            .bootstrap_record
            .as_ref()
            .is_some_and(|bootstrap_record| was_never_adopted(bootstrap_record, name, &empty))
    {
        problems.push(
            "this server has quarantined data, so it can join a cluster but not bootstrap one. If no other server \
             has the data, rescue it with `restante backup --from DIR/quarantine/NAME --allow-damaged`. If the \
             cluster never existed or is abandoned, move quarantine/ out of the data directory and restart"
                .to_owned(),
        );
        return Decision::Wait;
    }
    if empty.len() == servers.len() && servers.first().is_some_and(|first| first.name == *name) {
        let disk_of = |name: &Name| empty.iter().find(|(n, _)| n == name).map_or(0, |(_, disk)| *disk);
        let initial_members = servers.iter().zip(1..).map(|(server, replica_id)| BootstrapMember {
            server: server.clone(),
            replica_id,
            disk: disk_of(&server.name),
        });
        return Decision::Bootstrap(initial_members.collect());
    }
    if empty.len() == servers.len() { Decision::AwaitRecord } else { Decision::Wait }
}

/// Whether no quorum ever had `bootstrap_record`, so that nothing was ever committed: at least half of its servers
/// still have their original disks and belong to no cluster.
fn was_never_adopted(bootstrap_record: &BootstrapRecord, me: &Name, empty: &[(Name, RequestId)]) -> bool {
    let others = bootstrap_record.members.iter().filter(|initial_member| initial_member.server.name != *me);
    let untouched = others.filter(|other| empty.contains(&(other.server.name.clone(), other.disk))).count();
    untouched > 0 && 2 * untouched >= bootstrap_record.members.len()
}

/// Explains why two servers with different initial states cannot bootstrap together.
fn describe_backup_mismatch(theirs: Option<u128>, mine: Option<u128>) -> String {
    match (theirs, mine) {
        (Some(theirs), Some(mine)) => format!(
            "was restored from a different backup ({theirs:032x}; this server has {mine:032x}): \
                 restore the same file on all servers, using the same version, and with --paused and \
                 --revoke-credentials on all or none"
        ),
        (Some(_), None) => {
            "was restored from a backup, but this server was not: restore the same backup here".to_owned()
        }
        (None, _) => {
            "is empty, but this server was restored from a backup: restore the same backup on all servers".to_owned()
        }
    }
}

/// Sends one bootstrap request to `other`, identifying as `me`.
pub(crate) async fn call_peer(
    host: &Host,
    me: &Name,
    other: &ServerAddress,
    request: &Bootstrap,
    timeout: Duration,
) -> io::Result<BootstrapReply> {
    let hello = Hello {
        versions: proto::PEER_VERSIONS,
        shard: proto::Scope::DEFAULT.shard,
        purpose: Purpose::Bootstrap,
        cluster: None,
        name: me.clone(),
        from: None,
        to: None,
    };
    let call = async {
        let mut link = match PeerLink::open_within(timeout, &*host.network, &other.name, &other.address, &hello).await?
        {
            Ok(link) => link,
            Err(LinkError::Io(error)) => return Some(Err(error)),
            Err(other) => return Some(Err(io::Error::other(other))),
        };
        let left = (timeout - link.connect_time).max(link.connect_time);
        runtime::timeout(left, link.request(peer::BOOTSTRAP, request, peer::BOOTSTRAP_REPLY)).await.ok()
    };
    match call.await {
        Some(result) => result,
        None => Err(io::Error::new(
            io::ErrorKind::TimedOut,
            format!(
                "timed out after {timeout:?}; if it is running and reachable, raise --election-timeout to five round trips"
            ),
        )),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn servers() -> Vec<ServerAddress> {
        ["a", "b", "c"]
            .iter()
            .map(|n| ServerAddress { name: Name::new(n).unwrap(), address: format!("{n}:1") })
            .collect()
    }

    fn empty(disk: RequestId) -> io::Result<BootstrapReply> {
        Ok(BootstrapReply::Empty { disk, servers: servers(), supported: Default::default() })
    }

    fn decision(name: &str, quarantined: bool, answers: Vec<io::Result<BootstrapReply>>) -> (Decision, Vec<String>) {
        decision_with(name, quarantined, None, answers)
    }

    fn decision_with(
        name: &str,
        quarantined: bool,
        backup: Option<u128>,
        answers: Vec<io::Result<BootstrapReply>>,
    ) -> (Decision, Vec<String>) {
        let servers = servers();
        let name = Name::new(name).unwrap();
        let others: Vec<_> = servers.iter().filter(|s| s.name != name).collect();
        let answers: Vec<_> = others.into_iter().zip(answers).collect();
        let mut problems = Vec::new();
        let me = BootstrapState { disk: 7, quarantined, backup, ..BootstrapState::default() };
        let decision = decide(&name, &me, &servers, &answers, 0, &mut problems);
        (decision, problems)
    }

    fn restored(disk: RequestId, backup: u128) -> io::Result<BootstrapReply> {
        Ok(BootstrapReply::Restored { disk, servers: servers(), backup })
    }

    #[test]
    fn restored_servers_bootstrap_only_from_the_same_backup_and_never_join() {
        let decide = |backup, answers| decision_with("a", false, backup, answers);
        let (decided, _) = decide(Some(5), vec![restored(8, 5), restored(9, 5)]);
        let Decision::Bootstrap(initial_members) = decided else { panic!("{decided:?}") };
        assert_eq!(
            initial_members.iter().map(|f| (f.replica_id, f.disk)).collect::<Vec<_>>(),
            [(1, 7), (2, 8), (3, 9)]
        );
        for (mine, answers, problem) in [
            (Some(5), vec![restored(8, 5), empty(9)], "c is empty"),
            (Some(5), vec![restored(8, 6), restored(9, 5)], "b was restored from a different backup"),
            (None, vec![empty(8), restored(9, 5)], "c was restored from a backup, but this server was not"),
        ] {
            let (decided, problems) = decide(mine, answers);
            assert_eq!(decided, Decision::Wait);
            assert!(problems[0].contains(problem), "{problems:?}");
        }
        let member = |disk| {
            let initial_member = BootstrapMember { server: servers()[0].clone(), replica_id: 1, disk };
            let bootstrap_record = BootstrapRecord {
                members: vec![initial_member],
                settings: Default::default(),
                created_at: Default::default(),
            };
            Ok(BootstrapReply::Member { cluster: ClusterId(1), bootstrap: Some(bootstrap_record) })
        };
        assert!(matches!(decide(Some(5), vec![restored(8, 5), member(7)]).0, Decision::Adopt(_)));
        let (decided, problems) = decide(Some(5), vec![restored(8, 5), member(6)]);
        assert_eq!(decided, Decision::Wait, "a restored server never joins");
        assert!(problems[0].contains("already belongs to a cluster"), "{problems:?}");
    }

    #[test]
    fn first_server_bootstraps_only_when_all_are_empty() {
        let (decided, _) = decision("a", false, vec![empty(8), empty(9)]);
        let Decision::Bootstrap(initial_members) = decided else { panic!("{decided:?}") };
        assert_eq!(
            initial_members.iter().map(|f| (f.replica_id, f.disk)).collect::<Vec<_>>(),
            [(1, 7), (2, 8), (3, 9)]
        );
        assert_eq!(decision("b", false, vec![empty(8), empty(9)]).0, Decision::AwaitRecord);
        let silent = || Err(io::Error::from(io::ErrorKind::ConnectionRefused));
        assert_eq!(decision("a", false, vec![empty(8), silent()]).0, Decision::Wait);
        assert_eq!(decision("a", false, vec![empty(8), Ok(BootstrapReply::Quarantined)]).0, Decision::Wait);
        assert_eq!(decision("a", true, vec![empty(8), empty(9)]).0, Decision::Wait);
    }

    #[test]
    fn unadopted_bootstrap_record_can_be_replaced() {
        let initial_member =
            |(server, disk): (ServerAddress, RequestId)| BootstrapMember { server, replica_id: 1, disk };
        let members = servers().into_iter().zip([7, 8, 9]).map(initial_member).collect();
        let bootstrap_record =
            Some(BootstrapRecord { members, settings: Default::default(), created_at: Default::default() });
        let me = BootstrapState { disk: 17, quarantined: true, bootstrap_record, ..BootstrapState::default() };
        let name = Name::new("a").unwrap();
        let servers = servers();
        let others = || servers.iter().filter(|s| s.name != name);
        let decide = |answers: Vec<io::Result<BootstrapReply>>| {
            decide(&name, &me, &servers, &others().zip(answers).collect::<Vec<_>>(), 0, &mut Vec::new())
        };
        assert!(
            matches!(decide(vec![empty(8), empty(9)]), Decision::Bootstrap(initial_members) if initial_members[0].disk == 17)
        );
        assert_eq!(decide(vec![empty(8), empty(10)]), Decision::Wait, "c may have lost a disk that adopted the record");
        assert_eq!(decide(vec![empty(8), Err(io::ErrorKind::ConnectionRefused.into())]), Decision::Wait);
    }

    #[test]
    fn half_of_the_original_disks_prove_that_a_record_was_never_adopted() {
        let disks: Vec<_> = ["a", "b", "c", "d", "e"].map(|it| Name::new(it).unwrap()).into_iter().zip(1..).collect();
        let member = |(name, disk): &(Name, RequestId)| {
            let server = ServerAddress { name: name.clone(), address: String::new() };
            BootstrapMember { server, replica_id: 1, disk: *disk }
        };
        let members = disks.iter().map(member).collect();
        let record = BootstrapRecord { members, settings: Default::default(), created_at: Default::default() };
        assert!(was_never_adopted(&record, &disks[0].0, &disks[2..]));
        assert!(!was_never_adopted(&record, &disks[0].0, &disks[3..]));
    }

    #[test]
    fn mismatched_server_lists_block_bootstrap() {
        let other =
            Ok(BootstrapReply::Empty { disk: 9, servers: servers()[..2].to_vec(), supported: Default::default() });
        let (decided, problems) = decision("a", false, vec![empty(8), other]);
        assert_eq!(decided, Decision::Wait);
        assert!(problems[0].contains("--cluster"), "{problems:?}");
    }

    #[test]
    fn adopts_a_record_with_its_own_disk_and_joins_otherwise() {
        let record = |disk| {
            let server = servers()[0].clone();
            Ok(BootstrapReply::Member {
                cluster: ClusterId(1),
                bootstrap: Some(BootstrapRecord {
                    members: vec![BootstrapMember { server, replica_id: 1, disk }],
                    settings: Default::default(),
                    created_at: Default::default(),
                }),
            })
        };
        assert!(matches!(decision("a", false, vec![empty(8), record(7)]).0, Decision::Adopt(i) if i.replica_id == 1));
        assert!(matches!(decision("a", false, vec![empty(8), record(6)]).0, Decision::Join(s) if &*s.name == "c"));
        assert!(matches!(decision("a", true, vec![record(6), empty(9)]).0, Decision::Join(s) if &*s.name == "b"));
    }
}
