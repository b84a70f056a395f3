//! What every command handler is given, and how it fails.

use std::io;

use bytes::Bytes;
use restante_proto::{ErrorCode, Id, NamespaceId, Origin};

use super::actor::{Acting, Principal};
use super::effect::Effect;

/// Why a request or a query has no successful response.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    /// It was rejected.
    #[error(transparent)]
    Rejected(#[from] ErrorCode),
    /// The checkpoint could not be read.
    #[error(transparent)]
    Read(#[from] io::Error),
}

/// The callback that receives effects.
pub(crate) type EffectSink<'a> = &'a mut dyn FnMut(Effect);

/// The log entry, origin and actor of the command being applied.
#[derive(Clone, Copy)]
pub(crate) struct CommandContext<'a> {
    pub entry: &'a Bytes,
    pub origin: Origin,
    /// The id for whatever the command creates.
    pub id: Id,
    pub acting: &'a Acting,
    /// Whether the command's batch is [stale](batch::BatchHeader::formed_at).
    pub is_stale: bool,
}

impl CommandContext<'_> {
    /// The namespace of the command's names.
    pub fn namespace(self) -> NamespaceId {
        self.acting.actor.namespace
    }

    /// The account that the command's new objects are charged to, with its namespace.
    pub fn account(self) -> (NamespaceId, Principal) {
        (self.namespace(), self.principal())
    }

    pub fn principal(self) -> Principal {
        self.acting.principal
    }
}
