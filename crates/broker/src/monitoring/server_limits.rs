//! Reports the limits of this server that clients have reached recently.

use restante_proto::NamespaceId;
use restante_proto::monitoring::cluster::{Problem, Severity};

use crate::metrics::limits::Limit;
use crate::monitoring::health::problem;
use crate::replica::Replica;

/// Bounds the size of a status.
const PROBLEMS_MAX: usize = 16;

/// One problem per recently reached limit and namespace. They do not lower the cluster's health,
/// because other users are still served.
pub(crate) fn reached_server_limits(replica: &Replica) -> Vec<Problem> {
    let server = &replica.me.name;
    let describe = |(limit, namespace): (Limit, Option<NamespaceId>)| {
        let name = namespace.and_then(|id| Some(replica.store.state_machine.lock().namespace(id)?.0.clone()));
        let who = name.map_or_else(|| "clients".to_owned(), |name| format!("namespace {name}"));
        let message = format!("{who} reached the limit {} on {server} in the last minute", limit.name());
        Some(problem(Severity::Info, "server_limit_reached", Some(server), message, limit.advice()?))
    };
    let recent = replica.metrics.limits.recent().into_iter();
    recent.filter_map(describe).take(PROBLEMS_MAX).collect()
}
