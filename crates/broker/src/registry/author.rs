//! On whose behalf a command is batched.
//!
//! Clients choose request ids and can guess producer ids. So every route is keyed by a [`Principal`] as well,
//! and an id that belongs to another principal matches nothing.

use std::sync::Arc;

use bytes::BytesMut;
use restante_proto::request::command::Command;
use restante_proto::security::auth::Actor;
use restante_proto::{NamespaceId, ProducerId, RequestId};
use restante_state::Principal;

use crate::pool::Account;

/// A request, and who made it.
pub(crate) type RequestKey = (Principal, RequestId);
/// A producer, and who claims to own it.
pub(crate) type ProducerKey = (Principal, ProducerId);

/// An [`Actor`] with its principal and its encoded [`Command::ActAs`]. It is cheap to clone.
#[derive(Debug, Clone, Default)]
pub(crate) struct Author(Option<Arc<Encoded>>);

#[derive(Debug)]
struct Encoded {
    namespace: NamespaceId,
    principal: Principal,
    frame: Box<[u8]>,
}

impl Author {
    /// The server itself, which is the actor at the start of every batch.
    pub const SERVER: &'static Self = &Self(None);

    pub fn new(actor: &Actor) -> Self {
        if *actor == Actor::default() {
            return Self(None);
        }
        let mut frame = BytesMut::new();
        Command::ActAs(actor.clone()).put(&mut frame, &[]);
        let namespace = actor.namespace;
        let principal = Principal::of(actor);
        Self(Some(Arc::new(Encoded { namespace, principal, frame: frame[..].into() })))
    }

    pub fn principal(&self) -> Principal {
        self.0.as_ref().map_or_else(Principal::default, |encoded| encoded.principal)
    }

    pub fn namespace(&self) -> NamespaceId {
        self.0.as_ref().map_or(NamespaceId::DEFAULT, |encoded| encoded.namespace)
    }

    /// Whom the limits of this server charge.
    pub fn account(&self) -> Account {
        Account { namespace: self.namespace(), user: self.principal() }
    }

    /// Whether both stand for the same actor. Two logins with one principal may still claim different roles.
    pub fn is_same_actor(&self, other: &Self) -> bool {
        match (&self.0, &other.0) {
            (Some(ours), Some(theirs)) => Arc::ptr_eq(ours, theirs) || ours.frame == theirs.frame,
            (ours, theirs) => ours.is_none() && theirs.is_none(),
        }
    }

    /// Appends the frame that makes this the actor of the following commands.
    pub fn put(&self, buffer: &mut BytesMut) {
        match &self.0 {
            Some(encoded) => buffer.extend_from_slice(&encoded.frame),
            None => Command::ActAs(Actor::default()).put(buffer, &[]),
        }
    }

    /// The size of what [`Self::put`] appends.
    pub fn frame_bytes(&self) -> usize {
        // The variant, the namespace and the missing subject take one byte each.
        self.0.as_ref().map_or(restante_proto::wire::frame::HEADER_BYTES + 3, |encoded| encoded.frame.len())
    }
}
