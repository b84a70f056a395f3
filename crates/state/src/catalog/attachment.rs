//! The record of an attached consumer, and the rule by which it changes. See [`restante_proto::messaging::consumer`].

use restante_proto::messaging::consumer::{Attach, ConsumerLink, Transport};
use restante_proto::{Epoch, ErrorCode, Id, Name, RequestId, limits};
use serde::{Deserialize, Serialize};

use crate::entry::context::EffectSink;
use crate::entry::effect::Effect;

/// How the consumer of an inbox, a queue or a cursor is attached.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct Attachment {
    /// The request id of its `Attach`, scoped to its principal.
    pub request_id: RequestId,
    pub prefetch: u32,
    /// Whether it gets its messages over its connection only. Otherwise it polls at any server.
    pub is_pushed: bool,
    /// The server that holds its connection, while it has one.
    pub server: Option<Name>,
    /// The [`Attach::connection`] of its latest connection.
    pub connection: u32,
}

/// What an accepted `Attach` does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Admission {
    New,
    Resumed,
}

impl Attachment {
    /// The attachment of a consumer that has no connection.
    pub fn polling(request_id: RequestId, prefetch: u32) -> Self {
        let prefetch = prefetch.clamp(1, limits::PREFETCH_MAX);
        Self { request_id, prefetch, is_pushed: false, server: None, connection: 0 }
    }

    /// The attachment that `attach` asks for, under its scoped request id.
    pub fn requested(request_id: RequestId, attach: &Attach<'_>) -> Result<Self, ErrorCode> {
        let server = attach.transport.server().map(Name::server).transpose();
        Ok(Self {
            is_pushed: matches!(attach.transport, Transport::Push(_)),
            server: server.map_err(|bad| ErrorCode::Malformed(bad.to_string()))?,
            connection: attach.connection,
            ..Self::polling(request_id, attach.prefetch)
        })
    }

    /// Decides on this requested attachment, given the source's epoch and the attachment that it may resume.
    pub fn admit(&self, attach: &Attach<'_>, epoch: Epoch, current: Option<&Self>) -> Result<Admission, ErrorCode> {
        let resumes_by_epoch = !self.is_pushed && attach.resumes.is_some() && attach.expected == epoch;
        let is_same =
            |it: &&Self| it.is_pushed == self.is_pushed && (it.request_id == self.request_id || resumes_by_epoch);
        match current.filter(is_same) {
            Some(current) if self.connection < current.connection => Err(ErrorCode::AttachedElsewhere),
            Some(_) => Ok(Admission::Resumed),
            None if attach.expected != epoch => Err(ErrorCode::EpochMismatch { current: epoch }),
            None if attach.resumes.is_some() => Err(ErrorCode::ConsumerEnded),
            None => Ok(Admission::New),
        }
    }

    /// Moves the consumer to the connection of a copy that has resumed it.
    pub fn resume(&mut self, copy: Self) {
        self.server = copy.server;
        self.connection = copy.connection;
    }

    /// Whether messages can reach the consumer now.
    pub fn is_receiving(&self) -> bool {
        !self.is_pushed || self.server.is_some()
    }

    /// The latest link of the consumer, which has this id and epoch.
    pub fn link(&self, consumer: Id, epoch: Epoch) -> ConsumerLink {
        ConsumerLink { consumer, epoch, connection: self.connection }
    }
}

/// Ends the link of the consumer with this id and epoch, if it has one, and tells its server.
pub(crate) fn disconnect(attachment: &mut Attachment, id: Id, epoch: Epoch, emit: EffectSink<'_>) {
    if let Some(server) = attachment.server.take() {
        emit(Effect::ConsumerDetached { link: attachment.link(id, epoch), server });
    }
}
