//! Gathers the reports of all servers for a view of the cluster.
//!
//! A report is requested on a [`Purpose::Bootstrap`] connection, which a server accepts in every state. The requests
//! leave no trace in what Raft knows about its peers, so monitoring cannot influence an election.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use restante_proto::client::{Status, StatusDetail};
use restante_proto::cluster::{ClusterView, Report};
use restante_proto::peer::{self, Hello, Purpose};
use restante_proto::{PEER_VERSIONS, Scope, ServerAddress, Timestamp};
use restante_runtime as runtime;

use crate::lifecycle::process::Process;
use crate::monitoring::status::{member_report, startup_report};
use crate::monitoring::view::{EVENTS_MAX, Survey, add_problems};
use crate::raft::link::Link;

/// How long a server may take to compute the digest of a large state.
const DIGEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Returns the view from a survey that starts after this call.
pub(crate) async fn cluster_view(process: &Process, digest: bool) -> ClusterView {
    // Boxed, so that callers do not pay for the size of this future.
    let mut view = process.surveys.view(digest, Box::pin(survey(process, digest))).await;
    // The accounts are replicated, so only this server reads them.
    if let Some(node) = process.node() {
        add_problems(&mut view, Box::pin(process.account_scans.cluster_problems(&node.replica)).await);
    }
    view
}

/// This server's report, with the optional parts that `detail` selects. It has no events.
pub(crate) async fn local_report(process: &Process, detail: StatusDetail) -> Report {
    let mut report = match process.node() {
        Some(node) => member_report(&node.replica, &node.registry, &node.status_probe, detail).await,
        None => startup_report(&process.settings, process.disk.clone(), process.bootstrapper.state(), detail).await,
    };
    report.uptime_ms = runtime::now().saturating_duration_since(process.started_at).as_millis() as u64;
    report
}

/// This server's contribution to a survey.
pub(crate) async fn full_report(process: &Process, digest: bool) -> Report {
    let mut report = local_report(process, StatusDetail { disk: true, digest }).await;
    // Counting the queues' messages takes time in proportion to their number, so a plain status omits it.
    if let Some((totals, node)) = report.totals.as_mut().zip(process.node()) {
        totals.queue_backlog = node.replica.store.state_machine.lock().queue_backlog();
    }
    let events = process.metrics.events.latest(EVENTS_MAX).into_iter();
    report.events = events.map(|event| event.reported_by(&process.settings.name)).collect();
    report
}

async fn survey(process: &Process, digest: bool) -> Survey {
    let own = full_report(process, digest).await;
    let mut asked = BTreeSet::from([own.status.server.clone()]);
    let mut survey = Survey { own, others: Vec::new(), failures: BTreeMap::new(), now: Timestamp(0) };
    // The second round asks the servers that only a more current list has.
    for _ in 0..2 {
        let unasked = survey.listed().iter().filter(|row| asked.insert(row.server.name.clone()));
        let servers: Vec<ServerAddress> = unasked.map(|row| row.server.clone()).collect();
        let requests = servers.iter().map(|server| request_report(process, &survey.own.status, server, digest));
        let answers = futures::future::join_all(requests).await;
        for (ServerAddress { name, .. }, answer) in servers.into_iter().zip(answers) {
            match answer {
                Ok(report) => survey.others.push(report),
                Err(reason) => drop(survey.failures.insert(name, reason)),
            }
        }
    }
    Survey { now: Timestamp(runtime::unix_millis()), ..survey }
}

/// Returns the report of `server`, or the reason for a failure.
async fn request_report(
    process: &Process,
    own: &Status,
    ServerAddress { name, address }: &ServerAddress,
    digest: bool,
) -> Result<Report, String> {
    let hello = Hello {
        versions: PEER_VERSIONS,
        shard: Scope::DEFAULT.shard,
        purpose: Purpose::Bootstrap,
        cluster: None,
        name: own.server.clone(),
        from: None,
        to: None,
    };
    let timeout = process.settings.request_timeout() * 3 / 2;
    let timed_out = |timeout| format!("no response within {timeout:?}");
    let opened = runtime::timeout(timeout, Link::open(&*process.host.network, name, address, &hello)).await;
    let mut link = opened.map_err(|_| timed_out(timeout))?.map_err(|error| error.to_string())?;
    let timeout = if digest { DIGEST_TIMEOUT } else { timeout };
    let answer = runtime::timeout(timeout, link.request::<_, Report>(peer::REPORT, &digest, peer::REPORT_REPLY)).await;
    let report = answer.map_err(|_| timed_out(timeout))?.map_err(|error| error.to_string())?;
    if report.status.server != *name {
        return Err(format!("the server at {address} is {}", report.status.server));
    }
    match report.status.cluster.zip(own.cluster) {
        Some((theirs, ours)) if theirs != ours => Err(format!("the server at {address} belongs to cluster {theirs}")),
        _ => Ok(report),
    }
}
