//! Drives the [comparison](crate::raft::Comparison) of effect hashes, and acts on what it finds.

use restante_proto::monitoring::cluster::Severity;
use restante_runtime as runtime;
use restante_runtime::{Event, Probe};

use crate::raft::Finding;
use crate::replica::Replica;

/// Takes the next step of the comparison. A server that has diverged halts, which makes it hand over its clients and the
/// leadership. It keeps voting, because its log is sound.
pub(super) async fn compare_effect_hashes(replica: &Replica) {
    let membership = replica.membership();
    let name = &replica.me.name;
    let (before, finding) = {
        let mut comparison = replica.store.comparison.lock();
        let before = comparison.finding().clone();
        let verified = comparison.verified();
        comparison.step(runtime::now(), replica.me.replica_id, membership.membership().get_joint_config());
        if comparison.verified() != verified {
            runtime::probe(Probe::EffectHashVerified);
        }
        (before, comparison.finding().clone())
    };
    let (severity, code, message) = match (before, finding) {
        (Finding::Diverged(before), Finding::Diverged(location)) if before.is_exact || !location.is_exact => return,
        (_, Finding::Diverged(location)) => {
            replica.store.halt_if_diverged();
            replica.store.mark_diverged(location).await;
            let message = format!("the state of {name} diverged {location}: it differs from that of a majority");
            (Severity::Critical, "state_diverged", message)
        }
        (Finding::None, Finding::Disputed { index, .. }) => {
            let message = format!("the states of the servers differed at log entry {index}: no majority agreed");
            (Severity::Critical, "state_disputed", message)
        }
        (Finding::Disputed { .. }, Finding::None) => {
            return replica.record(
                Severity::Info,
                "state_verified",
                name,
                format!("a majority agreed with {name} again"),
            );
        }
        _ => return,
    };
    runtime::observe(|| Event::StatesDiffer { reason: message.clone() });
    replica.record(severity, code, name, message);
}
