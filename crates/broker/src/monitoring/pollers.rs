//! Reports this server's [pollers](crate::registry::pollers) to the other servers. Without pollers it sends nothing.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use restante_proto::ReplicaId;
use restante_proto::wire::peer::{self, PollerReport, Purpose};
use restante_runtime as runtime;

use crate::raft::Member;
use crate::registry::SessionRegistry;
use crate::registry::pollers::REPORT_LIFETIME;
use crate::replica::Replica;

/// The shortest interval between reports.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// An unchanged report is repeated after this long, for servers that have missed it or have restarted.
const REPEAT_INTERVAL: Duration = Duration::from_secs(4);
/// Timeout for one report to another server.
const REPORT_TIMEOUT: Duration = Duration::from_secs(2);

const _: () = assert!(
    2 * (REPEAT_INTERVAL.as_secs() + REPORT_INTERVAL.as_secs() + REPORT_TIMEOUT.as_secs()) < REPORT_LIFETIME.as_secs(),
    "one lost report must not hide a worker"
);

/// Sends the list of pollers to every other member when it changes, and repeats it while it is not empty.
pub(crate) async fn report_pollers(replica: Arc<Replica>, registry: Arc<SessionRegistry>) {
    let mut sent = Vec::new();
    let mut repeat_at = runtime::now();
    loop {
        if sent.is_empty() {
            registry.pollers.arrived.notified().await;
        }
        let report = registry.pollers.report();
        if report != sent || runtime::now() >= repeat_at {
            sent = report;
            repeat_at = runtime::now() + REPEAT_INTERVAL;
            let stored = replica.membership();
            let others = stored.membership().nodes().filter(|(id, _)| **id != replica.me.replica_id);
            join_all(others.map(|(id, member)| send_report(&replica, *id, member, &sent))).await;
        }
        runtime::sleep(REPORT_INTERVAL).await;
    }
}

async fn send_report(replica: &Replica, id: ReplicaId, member: &Member, report: &[PollerReport]) {
    let call = async {
        let mut link = replica.dialer.link(member, Some(id), Purpose::LeaderRequest).await.map_err(io::Error::other)?;
        link.request::<_, ()>(peer::POLLERS, &report, peer::POLLERS).await
    };
    if let Err(error) = runtime::timeout(REPORT_TIMEOUT, call).await.unwrap_or_else(|late| Err(late.into())) {
        tracing::debug!(server = %member.name, %error, "cannot report the pollers");
    }
}
