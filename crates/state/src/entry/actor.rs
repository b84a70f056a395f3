//! On whose behalf a command is applied, and what that actor owns.
//!
//! The broker checks permissions before a command enters the log. It can only check names, because a lagging server
//! does not know every id. So the state machine checks ids: it records who made each producer, consumer and cursor, and
//! to any other actor they do not exist.

use restante_proto::messaging::internal::{internal_request_id, is_internal_request_id};
use restante_proto::security::auth::{Actor, UserKind};
use restante_proto::{NamespaceId, RequestId};
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// A hash of an [`Actor`]'s namespace and user. It is 0 for the default namespace without a user.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
// The alignment of a `u128` would add padding to every stored object that has an owner.
#[repr(Rust, packed(8))]
pub struct Principal(pub u128);

impl Principal {
    /// The principal of `actor`. A change of roles does not change it, but creating the user again does.
    pub fn of(actor: &Actor) -> Self {
        let namespace = actor.namespace.0.to_le_bytes();
        Self(match &actor.subject {
            None if actor.namespace == NamespaceId::DEFAULT => 0,
            None => secure_hash(&[&namespace]),
            Some(subject) => {
                let id = if let UserKind::Stored(id) = subject.kind { id } else { u64::MAX };
                secure_hash(&[
                    &namespace,
                    &subject.namespace.0.to_le_bytes(),
                    &id.to_le_bytes(),
                    subject.name.as_bytes(),
                ])
            }
        })
    }

    /// Maps a request id to one that no other principal can produce. That of an internal producer stays one.
    pub(crate) fn scope(self, request_id: RequestId) -> RequestId {
        if self == Self::default() {
            return request_id;
        }
        let scoped = secure_hash(&[&self.0.to_le_bytes(), &request_id.to_le_bytes()]) >> 1;
        if is_internal_request_id(request_id) { internal_request_id(scoped) } else { scoped }
    }

    /// Like [`Self::scope`], for the request id of a consumer of `queue`. The broker has checked the permission for that
    /// name, so the request must not find a consumer of another queue.
    pub(crate) fn scope_consumer(self, queue: &str, request_id: RequestId) -> RequestId {
        if self == Self::default() {
            return request_id;
        }
        secure_hash(&[&self.0.to_le_bytes(), &request_id.to_le_bytes(), queue.as_bytes()]) >> 1
    }
}

/// The first 128 bits of the SHA-256 hash of `parts`, concatenated. Use it wherever one user could harm another by
/// constructing a collision.
pub(crate) fn secure_hash(parts: &[&[u8]]) -> u128 {
    let hash = parts.iter().fold(Sha256::new(), |hasher, part| hasher.chain_update(part)).finalize();
    hash[..16].iter().fold(0, |value, byte| value << 8 | u128::from(*byte))
}

/// The actor of the commands that are being applied.
#[derive(Debug)]
pub(crate) struct Acting {
    pub actor: Actor,
    pub principal: Principal,
}

impl Acting {
    pub fn new(actor: Actor) -> Self {
        Self { principal: Principal::of(&actor), actor }
    }

    /// The owner of a cursor or reply inbox that the actor makes. Without a user, it has none.
    pub fn as_owner(&self) -> Option<Principal> {
        self.actor.subject.as_ref().map(|_| self.principal)
    }

    /// Whether the actor may use a cursor or reply inbox that has this owner.
    pub fn may_use(&self, owner: Option<Principal>) -> bool {
        owner.zip(self.as_owner()).is_none_or(|(owner, user)| owner == user)
    }
}
