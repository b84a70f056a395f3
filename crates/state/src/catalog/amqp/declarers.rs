//! The further users who have declared an exchange with an alternate, or a queue with a dead-letter exchange.
//!
//! Such a route may use the permissions of any of them, so it lasts when an application changes its user and the old one is deleted.

use restante_proto::security::auth::Actor;
use serde::{Deserialize, Serialize};

use crate::entry::actor::{Acting, Principal};

/// Maximum number of owners of a binding, and of [`Declarers`]. One more replaces the latest, so that temporary users cannot
/// displace the first ones.
pub(crate) const OWNERS_MAX: usize = 8;

/// They need no account, because nothing is charged to them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Declarers(pub Vec<Actor>);

impl Declarers {
    /// Adds a user, and drops those that `is_valid` rejects.
    pub fn with(&self, acting: &Acting, is_valid: impl Fn(&Actor) -> bool) -> Self {
        let others = self.0.iter().filter(|it| Principal::of(it) != acting.principal && is_valid(it));
        Self(others.take(OWNERS_MAX - 1).chain([&acting.actor]).cloned().collect())
    }

    /// Whether `acting` is neither among them nor the `owner`.
    pub fn lack(&self, acting: &Acting, owner: Principal) -> bool {
        acting.principal != owner && !self.0.contains(&acting.actor)
    }
}
