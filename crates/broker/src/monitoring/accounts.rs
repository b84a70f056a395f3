//! Finds the limits that the cluster, a namespace or a user has nearly reached, and whatever is suspended or stands still.
//!
//! The result of a scan is reused for a time in proportion to the
//! number of accounts, so polling takes a bounded share of a server's time, and a small cluster is always current.

use crate::metrics::skips::SkippedTarget;
use restante_proto::bridge::BridgeInfo;
use restante_proto::routing::is_reply_queue;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use restante_proto::limits::usage::{AccountUsage, Resource, ShareExceeded, Usage, UsageAnswer, UsageQuery};
use restante_proto::monitoring::cluster::{Health, NamespaceStatus, Problem, Severity};
use restante_proto::queue::controls::QueueProblem;
use restante_proto::request::query::{Answer, Query};
use restante_proto::security::auth::{Actor, Claims, DEFAULT_NAMESPACE, Subject, UserKind};
use restante_proto::security::permission::{Action, Grants, Kind};
use restante_proto::{Name, NamespaceId, Quotas, Time, limits};
use restante_runtime as runtime;
use restante_runtime::Instant;
use restante_state::{Principal, Scan, Standstill};

use crate::metrics::limits::Limit;
use crate::monitoring::bridges;
use crate::monitoring::health::{problem, shell_word};
use crate::monitoring::scan::Scanner;
use crate::monitoring::view::name_worst_warning;
use crate::monitoring::{schedules, standstills};
use crate::replica::Replica;

/// A share rejects whatever would exceed it, so it is rarely used exactly. It is reported from this percentage.
const REPORTED_PERCENT: u128 = 90;
/// Maximum number of problems that are listed. One more gives the number of the rest.
const PROBLEMS_MAX: usize = 20;
/// The code of the problem that stands for those that are not listed.
const MORE_PROBLEMS: &str = "more_problems";

/// How long the result of a scan is reused for each full page of accounts that it has read.
const REUSE_PER_PAGE: Duration = Duration::from_millis(50);
/// Checking the permissions of this many subscriptions counts as reading one account.
const SUBSCRIPTIONS_PER_ACCOUNT: usize = 8;
/// Examining this many idle queues, clients or stopped schedules counts as reading one account.
const OBJECTS_PER_ACCOUNT: usize = 16;

/// What a scan has found.
#[derive(Debug, Clone)]
pub(crate) struct Problems {
    /// The limits of the whole cluster that are nearly reached.
    pub of_cluster: Vec<Problem>,
    /// The problems of single namespaces and users, the worst first.
    pub of_tenants: Vec<Problem>,
}

/// The problems of the last scan, and until when they are reused. Locked while a scan runs.
type LastScan = tokio::sync::Mutex<Option<(Problems, Instant)>>;

/// The recent scans of one server, by namespace. That of the whole cluster has the key `None`.
#[derive(Debug, Default)]
pub(crate) struct AccountScans(Mutex<BTreeMap<Option<NamespaceId>, Arc<LastScan>>>);

impl AccountScans {
    /// The problems of the cluster, of all namespaces and of all users.
    pub async fn cluster_problems(&self, replica: &Replica) -> Problems {
        self.reuse_or(None, scan_cluster(replica)).await
    }

    /// The status of the namespace of `grants`, unless it was deleted.
    pub async fn namespace_status(&self, replica: &Replica, grants: &Grants) -> Option<NamespaceStatus> {
        let scan = async {
            let mut scan = Findings::default();
            scan.add_namespace(&mut Scanner::new(replica, grants), grants).await;
            scan
        };
        // Any other user sees only its own account.
        let mut problems = match grants.is_admin() {
            true => self.reuse_or(Some(grants.namespace()), scan).await.of_tenants,
            false => scan.await.into_problems().of_tenants,
        };
        let info = replica.store.state_machine.lock().namespace_info(grants.namespace())?;
        let (health, headline) = match name_worst_warning(&problems) {
            None => (Health::Healthy, format!("namespace {} needs no attention", info.name)),
            Some(worst) => (Health::Degraded, worst),
        };
        let recent = replica.metrics.limits.recent();
        for (limit, what) in
            [(Limit::NamespaceConnections, "connections"), (Limit::NamespaceRate, "messages per second")]
        {
            if let Some(action) = limit.advice().filter(|_| recent.contains(&(limit, Some(grants.namespace())))) {
                let message = format!("namespace {} has reached its quota of {what} in the last minute", info.name);
                problems.push(problem(Severity::Info, "server_limit_reached", None, message, action));
            }
        }
        Some(NamespaceStatus { namespace: info.name, health, headline, problems, stored_bytes: info.stored_bytes })
    }

    async fn reuse_or(&self, key: Option<NamespaceId>, scan: impl Future<Output = Findings>) -> Problems {
        let is_fresh = |(_, until): &(Problems, Instant)| runtime::now() < *until;
        let entry = {
            let mut all = self.0.lock();
            all.retain(|_, entry| {
                Arc::strong_count(entry) > 1 || entry.try_lock().is_ok_and(|last| last.as_ref().is_some_and(is_fresh))
            });
            all.entry(key).or_default().clone()
        };
        let mut last = entry.lock().await;
        if let Some((problems, _)) = last.as_ref().filter(|last| is_fresh(last)) {
            return problems.clone();
        }
        let scan = scan.await;
        let until = runtime::now() + REUSE_PER_PAGE * (scan.accounts / limits::ACCOUNTS_PER_PAGE_MAX) as u32;
        last.insert((scan.into_problems(), until)).0.clone()
    }
}

async fn scan_cluster(replica: &Replica) -> Findings {
    let (namespaces, quotas): (Vec<_>, _) = {
        let state = replica.store.state_machine.lock();
        (state.namespaces().collect(), *state.quotas())
    };
    let mut scan = Findings { sole_namespace: (namespaces.len() == 1).then_some(quotas), ..Findings::default() };
    let mut scanner = Scanner::for_server(replica);
    for id in &namespaces {
        scan.add_namespace(&mut scanner, &Grants::unrestricted(*id)).await;
    }
    // The limits of the only namespace are those of the cluster, and are already reported.
    if namespaces.len() > 1 {
        for (kind, used) in std::mem::take(&mut scan.totals) {
            scan.check(Holder::Cluster, (kind, used, cluster_limit(kind, &quotas)));
        }
    }
    scan
}

fn cluster_limit(kind: Option<Resource>, quotas: &Quotas) -> Option<u64> {
    kind.map_or(quotas.storage_bytes, |kind| kind.cluster_limit(quotas))
}

fn principal(namespace: NamespaceId, account: &AccountUsage) -> Principal {
    let subject = account.user.as_ref().map(|user| Subject {
        namespace: if user.is_foreign { NamespaceId::DEFAULT } else { namespace },
        name: user.name.clone(),
        kind: user.id.map_or(UserKind::External(Claims::permanent(Vec::new())), UserKind::Stored),
    });
    Principal::of(&Actor { namespace, subject: subject.map(Arc::new) })
}

async fn read(scanner: &mut Scanner<'_>, grants: &Grants, query: UsageQuery) -> Option<UsageAnswer> {
    match scanner.run(Scan::query(grants, &Query::Usage(query), Time(0), 0)).await {
        Ok((Answer::Usage(answer), _)) => Some(answer),
        _ => None,
    }
}

/// A kind of object, or `None` for bytes of storage, with the amount that is held and its limit.
type Amount = (Option<Resource>, u64, Option<u64>);

fn amounts(usage: &Usage) -> impl Iterator<Item = Amount> {
    let kinds = usage.kinds.iter().map(|kind| (Some(kind.kind), kind.count, kind.limit));
    std::iter::once((None, usage.stored_bytes, usage.storage_limit)).chain(kinds)
}

/// Whom a problem concerns.
#[derive(Debug, Clone, Copy)]
enum Holder<'a> {
    Cluster,
    Namespace { namespace: &'a Name, storage_quota: Option<u64> },
    User { namespace: &'a Name, user: &'a Name },
}

impl Holder<'_> {
    fn name(self) -> String {
        match self {
            Self::Cluster => "the cluster".to_owned(),
            Self::Namespace { namespace, .. } => format!("namespace {namespace}"),
            Self::User { namespace, user } => format!("user {user} of namespace {namespace}"),
        }
    }

    /// The flag that selects the holder's namespace in a command, if one is needed.
    fn namespace_flag(self) -> String {
        match self {
            Self::Namespace { namespace, .. } | Self::User { namespace, .. }
                if namespace.as_str() != DEFAULT_NAMESPACE =>
            {
                format!(" --namespace {namespace}")
            }
            _ => String::new(),
        }
    }
}

fn offline_session_full(name: &Name, is_group: bool, namespace: Holder<'_>) -> Problem {
    let what = if is_group { "group" } else { "session" };
    let flag = namespace.namespace_flag();
    let message =
        format!("the offline MQTT {what} {name} in {} has skipped messages in the last minute", namespace.name());
    let ending = if is_group { "the sessions of its members" } else { "it" };
    let action = format!(
        "If it is no longer needed, end {ending} with `restante mqtt end-session{flag}`. To store more, raise --offline-bytes with \
         `restante quota set`, and --offline-session-bytes if that is set."
    );
    problem(Severity::Info, "offline_session_full", None, message, action)
}

/// The number of copies that are held for `target`, if it has no other messages. Consuming makes no room then.
async fn only_held_copies(scanner: &mut Scanner<'_>, grants: &Grants, target: &SkippedTarget) -> Option<u64> {
    let query = if target.is_queue { Query::Queue(target.name.clone()) } else { Query::Inbox(target.name.clone()) };
    let stats = match scanner.run(Scan::query(grants, &query, scanner.replica.estimated_time(), 0)).await.ok()?.0 {
        Answer::Queue(queue) => queue.stats,
        Answer::Inbox(inbox) => inbox.stats,
        _ => return None,
    };
    (stats.held() == 0 && stats.suspended > 0).then_some(stats.suspended)
}

fn messages_skipped(
    SkippedTarget { name, is_queue, is_suspended, .. }: &SkippedTarget,
    namespace: Holder<'_>,
    muted: bool,
    only_held: Option<u64>,
) -> Problem {
    let kind = if *is_queue { "queue" } else { "inbox" };
    let flag = namespace.namespace_flag();
    let (reason, action) = match (is_suspended, only_held) {
        (true, _) => (
            "a subscription or a binding is suspended",
            format!(
                "No owner of that route has its permissions. `restante {kind} subscriptions {name}{flag}` and \
                 `restante binding list{flag}` show the owners. Repeat the route as a user who has them."
            ),
        ),
        (false, Some(held)) => (
            "its held copies have used their share",
            format!(
                "It has nothing to consume, but holds copies ({held}) for a disabled or expired owner. Enable that owner, have it \
                 log in, or hand its routes over with `restante user hand-over{flag}`. To hold more, raise --offline-bytes or \
                 --storage-bytes with `restante quota set`."
            ),
        ),
        (false, None) => (
            "it is full or has used its share",
            format!(
                "Consume faster, or raise its limits; see `restante {kind} show {name}{flag}`. Someone who may manage the topic or \
                 the exchange can make publishers wait instead. Copies that are held for a disabled or expired owner are limited by \
                 a share of --offline-bytes."
            ),
        ),
    };
    let message =
        format!("the {kind} {name} in {} has missed messages in the last minute, because {reason}", namespace.name());
    let severity = if muted { Severity::Info } else { Severity::Warning };
    let problem = problem(severity, QueueProblem::MessagesSkipped.code(), None, message, action);
    Problem { queue: is_queue.then(|| name.clone()), muted, ..problem }
}

/// The place of a problem in the list, the worst first: by whether it is muted, by severity, by whom it concerns, and by kind.
type Rank = (bool, Reverse<Severity>, u8, Option<QueueProblem>);

#[derive(Debug, Default)]
struct Findings {
    /// The problems of the whole cluster. There is at most one for each kind of limit.
    of_cluster: Vec<Problem>,
    /// The first problems of namespaces, users and queues, in order.
    of_tenants: Vec<(Rank, Problem)>,
    /// Number of the problems of tenants that are not listed, and the highest of their severities.
    unlisted: (usize, Option<Severity>),
    /// Number of accounts and namespaces that were read.
    accounts: usize,
    /// The sums over the namespaces. See [`Amount`].
    totals: BTreeMap<Option<Resource>, u64>,
    /// The cluster's quotas, in a scan of a cluster that has only one namespace.
    sole_namespace: Option<Quotas>,
}

impl Findings {
    async fn add_namespace(&mut self, scanner: &mut Scanner<'_>, grants: &Grants) {
        let replica = scanner.replica;
        let Some(info) = replica.store.state_machine.lock().namespace_info(grants.namespace()) else { return };
        let Some(UsageAnswer::Namespace(usage)) = read(scanner, grants, UsageQuery::Namespace).await else { return };
        let namespace = &info.name;
        let whole = Holder::Namespace { namespace, storage_quota: info.quotas.storage_bytes };
        for amount in amounts(&usage) {
            *self.totals.entry(amount.0).or_default() += amount.1;
            self.check(whole, amount);
        }
        let is_visible = |it: &SkippedTarget| {
            grants.allows(Action::Monitor, if it.is_queue { Kind::Queue } else { Kind::Client }, &it.name)
        };
        for target in replica.metrics.mqtt.offline_skips.recent(grants.namespace()).into_iter().filter(is_visible) {
            self.add(whole, || offline_session_full(&target.name, target.is_queue, whole));
        }
        let replica_time = replica.estimated_time();
        for target in replica.metrics.skips.recent(grants.namespace()).into_iter().filter(is_visible) {
            // The name of a reply queue is the right to send to it.
            if !is_reply_queue(&target.name) {
                let is_muted = target.is_queue
                    && replica.store.state_machine.lock().is_muted(
                        grants.namespace(),
                        &target.name,
                        QueueProblem::MessagesSkipped,
                        replica_time,
                    );
                let only_held = only_held_copies(scanner, grants, &target).await;
                self.add(whole, || messages_skipped(&target, whole, is_muted, only_held));
            }
        }
        self.add_stopped_jobs(scanner, grants, namespace).await;
        // In a full namespace every share is 0, so only the largest holders are named.
        let is_full = usage.storage_limit.is_some_and(|limit| usage.stored_bytes >= limit);
        let named_from = if is_full { usage.stored_bytes / 4 } else { 0 };
        let rejected = replica.metrics.limits.rejected_senders();
        self.accounts += 1;
        let mut after = None;
        let limit = limits::ACCOUNTS_PER_PAGE_MAX as u32;
        while let Some(UsageAnswer::Accounts(page)) = read(scanner, grants, UsageQuery::Accounts { after, limit }).await
        {
            for account in &page.items {
                let holder = account.user.as_ref().map_or(whole, |user| Holder::User { namespace, user: &user.name });
                self.add_account(holder, account, named_from);
                if !rejected.is_empty()
                    && let Some(exceeded) = rejected.get(&principal(grants.namespace(), account))
                {
                    self.add_rejection(holder, *exceeded);
                }
            }
            let Some(last) = page.items.last().filter(|_| page.more) else { return };
            after = Some(last.user.clone());
        }
    }

    /// Adds the schedules that have stopped, the work that stands still, and the problems of bridges.
    async fn add_stopped_jobs(&mut self, scanner: &mut Scanner<'_>, grants: &Grants, name: &Name) {
        let namespace = Holder::Namespace { namespace: name, storage_quota: None };
        let mut examined = 0;
        let stopped = Scan::stopped_schedules(grants, |name, stop, step| {
            examined += 1;
            if schedules::is_reported(stop, step) {
                self.add(namespace, || schedules::describe(name, stop, &namespace.name(), &namespace.namespace_flag()));
            }
        });
        // The server reports a failure to read in its disk condition.
        let _ = scanner.run(stopped).await;
        let add_standstill = |standstill: Standstill| {
            let rank = (standstill.is_muted, Reverse(standstills::severity(&standstill)), 1, Some(standstill.problem));
            self.add_ranked(name, rank, || standstills::describe(standstill, name));
        };
        let now = scanner.replica.estimated_time();
        examined += scanner.run(Scan::standstills(grants, now, add_standstill)).await.unwrap_or(0) as usize;
        let utc = scanner.replica.clock.utc();
        let add_bridge = |bridge: BridgeInfo| {
            examined += 1;
            bridges::problems(&bridge, name, utc).into_iter().for_each(|problem| self.add(namespace, || problem));
        };
        let _ = bridges::visit_bridges(scanner, grants, add_bridge).await;
        self.accounts += examined / OBJECTS_PER_ACCOUNT;
    }

    /// A large message is rejected long before 90 % of a share are used.
    fn add_rejection(&mut self, sender: Holder<'_>, exceeded: ShareExceeded) {
        self.add(sender, || {
            let message = format!("a send of {} was rejected in the last minute: {exceeded}", sender.name());
            problem(
                Severity::Info,
                "quota_reached",
                None,
                message,
                format!("Run `restante usage{}`.", sender.namespace_flag()),
            )
        });
    }

    /// The account's storage is reported only from `named_from` bytes on.
    fn add_account(&mut self, holder: Holder<'_>, account: &AccountUsage, named_from: u64) {
        let subscriptions = account.usage.kinds.iter().find(|held| held.kind == Resource::Subscriptions);
        self.accounts += 1 + subscriptions.map_or(0, |held| held.count as usize / SUBSCRIPTIONS_PER_ACCOUNT);
        amounts(&account.usage)
            .filter(|(kind, used, _)| kind.is_some() || *used >= named_from)
            .for_each(|amount| self.check(holder, amount));
        for (count, what, kind, effect) in [
            (
                account.suspended_objects,
                "subscriptions, bindings or dead-letter routes",
                Resource::Subscriptions.name(),
                "The copies for its subscriptions and bindings are held while it is only disabled or expired, and skipped otherwise. ",
            ),
            (account.suspended_messages, "delayed messages", Resource::DelayedMessages.name(), ""),
        ] {
            if count > 0 {
                self.add(holder, || {
                    let message = format!(
                        "{} has suspended {what} ({count}), because it is disabled, expired or lacks their permissions",
                        holder.name()
                    );
                    let owner = match holder {
                        Holder::User { user, .. } => shell_word(user),
                        _ => "NAME".to_owned(),
                    };
                    let flag = holder.namespace_flag();
                    let action = format!(
                        "{effect}Enable it, or give the permissions back; a user of an identity provider must log in again. Or keep \
                         them working with `restante user hand-over {owner} --to USER{flag}`. Or find them with \
                         `restante usage list {kind}{flag}`, and delete them."
                    );
                    problem(Severity::Warning, "suspended", None, message, action)
                });
            }
        }
    }

    fn check(&mut self, holder: Holder<'_>, (kind, used, limit): Amount) {
        let is_near = |limit: &u64| used > 0 && u128::from(used) * 100 >= u128::from(*limit) * REPORTED_PERCENT;
        let Some(limit) = limit.filter(is_near) else { return };
        // At the cluster's own limit the oldest results are forgotten early, and nothing is rejected.
        if kind == Some(Resource::OperationResults) && limit == limits::REQUEST_RESULTS_MAX {
            return;
        }
        let is_of_cluster = matches!(holder, Holder::Namespace { .. })
            && self.sole_namespace.is_some_and(|quotas| cluster_limit(kind, &quotas) == Some(limit));
        self.add(if is_of_cluster { Holder::Cluster } else { holder }, || {
            let (what, unit) = kind.map_or(("storage", " bytes"), |kind| (kind.name(), ""));
            let verb = if used >= limit { "has reached" } else { "has nearly reached" };
            let message =
                format!("{} {verb} its limit of {}: {used} of {limit}{unit}", holder.name(), what.replace('-', " "));
            let raise = match (holder, kind) {
                (Holder::User { .. }, _) => " A user may hold three quarters of what the other users leave.",
                (Holder::Namespace { storage_quota, .. }, None) if storage_quota == Some(limit) => {
                    " An administrator of the cluster can raise the quota with `restante namespace set`."
                }
                (_, None | Some(Resource::Clients)) => {
                    " An administrator of the cluster can raise the quota with `restante quota set`."
                }
                _ => "",
            };
            let free = match kind {
                Some(Resource::OperationResults) => "make fewer changes until results expire",
                _ => "free some",
            };
            let action =
                format!("See who holds what with `restante usage{}`, and {free}.{raise}", holder.namespace_flag());
            problem(Severity::Warning, "quota_reached", None, message, action)
        });
    }

    fn add(&mut self, holder: Holder<'_>, describe: impl FnOnce() -> Problem) {
        let problem = describe();
        let (namespace, class) = match holder {
            Holder::Cluster => return self.of_cluster.push(problem),
            Holder::Namespace { namespace, .. } => (namespace, 0),
            Holder::User { namespace, .. } => (namespace, 2),
        };
        self.add_ranked(namespace, (problem.muted, Reverse(problem.severity), class, None), || problem);
    }

    /// Adds a problem of a tenant. It is described only if it is among the first.
    fn add_ranked(&mut self, namespace: &Name, rank: Rank, describe: impl FnOnce() -> Problem) {
        let position = self.of_tenants.partition_point(|(other, _)| *other <= rank);
        if position < PROBLEMS_MAX {
            self.of_tenants.insert(position, (rank, Problem { namespace: Some(namespace.clone()), ..describe() }));
            self.truncate(PROBLEMS_MAX);
        } else {
            self.omit(rank);
        }
    }

    fn truncate(&mut self, count: usize) {
        while self.of_tenants.len() > count
            && let Some((rank, _)) = self.of_tenants.pop()
        {
            self.omit(rank);
        }
    }

    fn omit(&mut self, (_, Reverse(severity), ..): Rank) {
        let (count, worst) = self.unlisted;
        self.unlisted = (count + 1, worst.max(Some(severity)));
    }

    fn into_problems(mut self) -> Problems {
        self.truncate(PROBLEMS_MAX.saturating_sub(self.of_cluster.len()));
        let mut of_tenants = Vec::from_iter(self.of_tenants.into_iter().map(|(_, problem)| problem));
        if let (count, Some(severity)) = self.unlisted {
            let message = format!("more problems are not listed: {count}");
            let action =
                "They are listed once those above are resolved or muted. The status of a namespace lists only its own.";
            let position = of_tenants.partition_point(|it| it.severity >= severity && !it.muted);
            of_tenants.insert(position, problem(severity, MORE_PROBLEMS, None, message, action));
        }
        Problems { of_cluster: self.of_cluster, of_tenants }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn limits_are_reported_from_90_percent_and_users_cannot_hide_the_cluster() {
        let namespace = &Name::new("acme").unwrap();
        let user = &Name::new("ann").unwrap();
        let mut scan = Findings::default();
        for used in 0..130 {
            scan.check(Holder::User { namespace, user }, (None, used, Some(100)));
        }
        scan.check(Holder::Cluster, (Some(Resource::LastValues), 5, Some(5)));
        let Problems { of_cluster, of_tenants } = scan.into_problems();
        assert_eq!(of_cluster.len(), 1);
        let messages: Vec<_> = of_cluster.into_iter().chain(of_tenants).map(|problem| problem.message).collect();
        assert_eq!(messages[0], "the cluster has reached its limit of last values: 5 of 5");
        assert_eq!(messages[1], "user ann of namespace acme has nearly reached its limit of storage: 90 of 100 bytes");
        assert_eq!(messages[PROBLEMS_MAX..], ["more problems are not listed: 21"]);
    }
}
