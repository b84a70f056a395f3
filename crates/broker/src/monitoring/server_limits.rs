//! Reports the limits of this server that clients have reached recently.

use std::collections::BTreeMap;

use restante_proto::messaging::sharing::Recipients;
use restante_proto::monitoring::cluster::{Problem, Severity};
use restante_proto::routing::is_reply_queue;
use restante_proto::wire::client::SendFailure;
use restante_proto::{FeatureLevel, NamespaceId, SendRejection};

use crate::metrics::limits::{Limit, WaitingAcks};
use crate::monitoring::health::problem;
use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// Bounds the size of a status.
const PROBLEMS_MAX: usize = 16;

/// One problem per recently reached limit and namespace. They do not lower the cluster's health,
/// because other users are still served.
pub(crate) fn reached_server_limits(replica: &Replica, registry: &SessionRegistry) -> Vec<Problem> {
    let server = &replica.me.name;
    let describe = |(limit, namespace): (Limit, Option<NamespaceId>)| {
        let who = describe_clients(replica, namespace);
        let message = format!("{who} reached the limit {} on {server} in the last minute", limit.name());
        Some(problem(Severity::Info, "server_limit_reached", Some(server), message, limit.advice()?))
    };
    let recent = replica.metrics.limits.recent().into_iter();
    recent.filter_map(describe).take(PROBLEMS_MAX).chain(waiting_acks(replica, registry)).collect()
}

fn describe_clients(replica: &Replica, namespace: Option<NamespaceId>) -> String {
    let name = namespace.and_then(|id| Some(replica.store.state_machine.lock().namespace(id)?.0.clone()));
    name.map_or_else(|| "clients".to_owned(), |name| format!("namespace {name}"))
}

/// One problem per namespace with AMQP connections whose acks wait behind blocked publishes. It explains the oldest of those.
fn waiting_acks(replica: &Replica, registry: &SessionRegistry) -> Vec<Problem> {
    let server = &replica.me.name;
    let mut namespaces = BTreeMap::new();
    for (connection, WaitingAcks { namespace, reason, .. }) in replica.metrics.limits.waiting_acks() {
        let (count, ..) = namespaces.entry(namespace).or_insert((0, connection, reason));
        *count += 1;
    }
    let describe = |(namespace, (count, connection, reason))| {
        let action = match reason {
            SendFailure::Blocked(_) if replica.check_feature_level(FeatureLevel::V0_5).is_err() => {
                "Make room with another consumer, or raise the limit. The publishes before an ack may exceed a limit only once \
                 the upgrade is finished."
            }
            SendFailure::Blocked(_) => {
                "The publishes need more than their acks would free, and the margin is used up. Make room with another consumer, \
                 or raise the limit."
            }
            _ => "Free disk space, or purge a queue. The acks follow once the publishes are stored.",
        };
        let who = describe_clients(replica, Some(namespace));
        let (actor, to) = registry.blocked.find(connection).unzip();
        let user = actor.and_then(|it| it.subject).map_or_else(String::new, |it| format!(" of user {}", it.name));
        let cause = match (&reason, to) {
            // The name of a reply queue is the right to send to it.
            (SendFailure::Blocked(SendRejection::QueueFull), Some(Recipients::Queue(queue)))
                if !is_reply_queue(&queue) =>
            {
                format!("the queue {queue} is full")
            }
            (SendFailure::Blocked(SendRejection::QueueFull), _) => "a queue is full".to_owned(),
            _ => reason.to_string(),
        };
        let others = if count > 1 { format!(", and {} more", count - 1) } else { String::new() };
        let message = format!(
            "an AMQP client{user} in {who} has acks that wait behind its own blocked publishes (connection {connection} on \
             server {server}{others}), because {cause}"
        );
        problem(Severity::Info, "acks_waiting", Some(server), message, action)
    };
    namespaces.into_iter().take(PROBLEMS_MAX).map(describe).collect()
}
