//! Presence for sessionless consumers that hold a stream: a WebSocket or server-sent events.

use std::sync::Arc;

use restante_proto::permission::{Action, Kind};
use restante_proto::{Epoch, Name, RegistrationId};

use crate::api::error::RequestError;
use crate::api::inbox::Attachment;
use crate::api::session::Session;
use crate::random::new_request_id;
use crate::registry::SessionRegistry;

/// Keeps the client of a sessionless consumer online at this server. Hold it while the consumer's stream is open.
///
/// The client goes offline when the last guard is dropped, when the consumer detaches or is fenced, and when the leader
/// finds this server down.
pub struct OnlineGuard {
    registry: Arc<SessionRegistry>,
    /// `None` if the caller may not consume from that inbox.
    consumer: Option<(RegistrationId, Epoch)>,
}

impl Drop for OnlineGuard {
    fn drop(&mut self) {
        if let Some(consumer) = self.consumer {
            self.registry.close_stream(consumer);
        }
    }
}

impl Session {
    /// Attaches a consumer that reads over a stream, fencing the current one. A client that was online stays online.
    /// Fails if `registration` is given and has ended.
    pub async fn attach_stream(
        &self,
        name: &Name,
        registration: Option<RegistrationId>,
        prefetch: u32,
    ) -> Result<(Attachment, OnlineGuard), RequestError> {
        let server = Some(self.node.replica.me.name.as_str());
        let attached = self.attach_with(name, new_request_id(), (registration, None), prefetch, server).await?;
        Ok((attached, self.open_stream((attached.registration, attached.epoch))))
    }

    /// Records that the attached consumer with this registration and epoch reads over a stream. It does nothing
    /// unless this server knows the inbox and the caller may consume from it.
    pub fn open_stream(&self, consumer: (RegistrationId, Epoch)) -> OnlineGuard {
        let (registry, grants) = (self.node.registry.clone(), self.caller.grants());
        // Holding the state lock ensures that the registry sees every later change of presence.
        let state = self.state();
        let inbox = state.consumer(consumer.0).filter(|inbox| {
            inbox.namespace == grants.namespace() && grants.allows(Action::Consume, Kind::Client, &inbox.name)
        });
        if let Some(inbox) = &inbox {
            let is_known = inbox.online && inbox.epoch == consumer.1 && inbox.server == self.node.replica.me.name;
            registry.open_stream(consumer, is_known);
        }
        OnlineGuard { registry, consumer: inbox.map(|_| consumer) }
    }
}
