//! Says whether the rules of the previous release still apply. No other module compares feature levels.

use restante_proto::FeatureLevel;

use crate::Model;

impl Model {
    /// Whether the cluster is at the level of 0.4, as it is during a rolling upgrade.
    pub(crate) fn is_before_0_5(&self) -> bool {
        self.feature_level < FeatureLevel::V0_5
    }
}
