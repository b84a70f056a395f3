//! Warns of flags that are not in force, because the replicated state has another value.

use restante_proto::limits::quota::ClusterQuota;
use restante_proto::monitoring::cluster::VoterCount;
use restante_proto::{FeatureLevel, Quotas};

use crate::replica::Replica;

/// Compares the flags with the state after a start, and again whenever the state's values change.
#[derive(Debug, Default)]
pub(crate) struct IgnoredFlags {
    quotas: Option<Quotas>,
    level: FeatureLevel,
    max_voters: Option<VoterCount>,
}

impl IgnoredFlags {
    pub fn tick(&mut self, replica: &Replica) {
        let (quotas, level, max_voters) = {
            let state = replica.store.state_machine.lock();
            // A state that does not know this replica yet may have outdated values.
            if state.declared_level(replica.me.replica_id).is_none() {
                return;
            }
            (*state.quotas(), state.feature_level(), state.max_voters())
        };
        if self.quotas.replace(quotas) != Some(quotas) {
            for flag in &replica.settings.quota_flags {
                warning(quotas, *flag).into_iter().for_each(|text| tracing::warn!("{text}"));
            }
        }
        if self.max_voters.replace(max_voters) != Some(max_voters)
            && let Some(flag) = replica.settings.max_voters.filter(|flag| *flag != max_voters)
        {
            tracing::warn!(
                "--voters {flag} is not in force: it applies only to a new cluster, and this cluster's number is \
                 {max_voters}; run `restante server voters {flag}`, or remove the flag"
            );
        }
        let max = replica.settings.max_feature_level;
        if std::mem::replace(&mut self.level, level) != level && level > max {
            tracing::warn!(
                "--max-feature-level {max} has no effect: the cluster is already at feature level {level}, which cannot \
                 be lowered; remove the flag"
            );
        }
    }
}

/// Describes the difference between a flag and the cluster's quotas, if there is one.
fn warning(quotas: Quotas, flag: ClusterQuota) -> Option<String> {
    let name = flag.flag();
    let value = flag.flag_value();
    let actual = quotas.all().into_iter().find(|quota| quota.flag() == name && quotas.with(&[flag]) != quotas)?;
    Some(format!(
        "--{name} {value} is not in force: quota flags apply only to a new cluster, and this cluster's quota is {}; run \
         `restante quota set --{name} {value}`, or remove the flag",
        actual.flag_value()
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_flag_that_differs_is_reported() {
        let quotas = Quotas { clients: 5, ..Quotas::default() };
        assert_eq!(quotas.all().map(|flag| warning(quotas, flag)), [const { None }; 12]);
        let text = warning(quotas, ClusterQuota::Clients(9)).unwrap();
        assert!(text.contains("quota is 5; run `restante quota set --clients 9`"), "{text}");
    }
}
