//! The further users who have repeated a shared object.
//!
//! The object may act with the permissions of any of them, so it lasts when one user is disabled or deleted.

use restante_proto::security::auth::Actor;
use serde::{Deserialize, Serialize};

use crate::entry::actor::{Acting, Principal};

/// Maximum number of owners of a binding, and of [`CoOwners`]. One more replaces the latest, so that temporary users cannot
/// displace the first ones.
pub(crate) const OWNERS_MAX: usize = 8;

/// They need no account, because nothing is charged to them.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename = "Declarers")]
pub(crate) struct CoOwners(pub Vec<Actor>);

impl CoOwners {
    /// Only the user of `acting`.
    pub fn only(acting: &Acting) -> Self {
        Self(vec![acting.actor.clone()])
    }

    /// Adds a user, and drops those that `is_valid` rejects.
    pub fn with(&self, acting: &Acting, is_valid: impl Fn(&Actor) -> bool) -> Self {
        let others = self.0.iter().filter(|it| Principal::of(it) != acting.principal && is_valid(it));
        Self(others.take(OWNERS_MAX - 1).chain([&acting.actor]).cloned().collect())
    }

    /// Whether `acting` is neither among them nor the `owner`.
    pub fn lack(&self, acting: &Acting, owner: Principal) -> bool {
        acting.principal != owner && !self.0.contains(&acting.actor)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, user: Principal) -> bool {
        self.0.iter().any(|it| Principal::of(it) == user)
    }

    /// Puts `heir` in the place of the users that `leaves` selects, and keeps each user once.
    pub fn replace(&mut self, leaves: impl Fn(&Actor) -> bool, heir: &Actor) {
        for actor in std::mem::take(&mut self.0) {
            let actor = if leaves(&actor) { heir.clone() } else { actor };
            if !self.0.contains(&actor) {
                self.0.push(actor);
            }
        }
    }
}
