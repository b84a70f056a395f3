//! The one place in which the model asks for the rules of an earlier release.

use restante_proto::FeatureLevel;

use crate::Model;

impl Model {
    /// Whether the rules of 0.2 for deaths, refunds, replays, dead letters, wills and the details of jobs apply. An upgrade under traffic cannot avoid those.
    pub(crate) fn follows_previous_release(&self) -> bool {
        self.feature_level < FeatureLevel::V0_3
    }

    /// Whether the rules of 0.3 for routes and their owners apply. Its traffic cannot avoid those either.
    pub fn follows_release_0_3(&self) -> bool {
        self.feature_level < FeatureLevel::V0_4
    }
}
