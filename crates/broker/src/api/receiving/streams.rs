//! Presence for sessionless consumers that hold a stream: a WebSocket or server-sent events.

use std::sync::Arc;

use restante_proto::messaging::consumer::{Attached, ConsumerLink, Transport};
use restante_proto::security::permission::{Action, Kind};
use restante_proto::{Epoch, Name, RegistrationId};

use crate::api::session::RequestSession;
use crate::random::new_request_id;
use crate::registry::SessionRegistry;
use crate::registry::streams::Streams;
use crate::request_error::RequestError;

/// Keeps the client of a sessionless consumer online at this server. Hold it while the consumer's stream is open.
///
/// The client goes offline when the last guard is dropped, when the consumer detaches or is fenced, and when the leader
/// finds this server down.
pub struct OnlineGuard {
    registry: Arc<SessionRegistry>,
    /// `None` if the caller may not consume from that inbox.
    link: Option<ConsumerLink>,
}

impl Drop for OnlineGuard {
    fn drop(&mut self) {
        if let Some(link) = self.link {
            self.registry.close_stream(link);
        }
    }
}

impl RequestSession {
    /// Attaches a consumer that reads over a stream, fencing the current one. A client that was online stays online.
    /// Fails if `registration` is given and has ended.
    pub async fn attach_stream(
        &self,
        name: &Name,
        registration: Option<RegistrationId>,
        prefetch: u32,
    ) -> Result<(Attached, OnlineGuard), RequestError> {
        let stream = Transport::Stream(self.node.replica.me.name.as_str());
        let attached = self.attach_with(name, new_request_id(), (registration, None), prefetch, stream).await?;
        let online = self.open_stream((attached.link.consumer, attached.link.epoch));
        Ok((attached, online))
    }

    /// Records that the attached consumer with this registration and epoch reads over a stream. It does nothing
    /// unless this server knows the inbox and the caller may consume from it.
    pub fn open_stream(&self, (consumer, epoch): (RegistrationId, Epoch)) -> OnlineGuard {
        let link = ConsumerLink { consumer, epoch, connection: 0 };
        let registry = self.node.registry.clone();
        let grants = self.caller.grants();
        // Holding the state lock ensures that the registry sees every later change of presence.
        let state = self.state();
        let inbox = state.consumer(consumer).filter(|inbox| {
            inbox.namespace == grants.namespace() && grants.allows(Action::Consume, Kind::Client, &inbox.name)
        });
        if let Some(inbox) = &inbox {
            let is_known = inbox.online && inbox.epoch == epoch && inbox.server == self.node.replica.me.name;
            let author = self.author().clone();
            let name = inbox.name.clone();
            registry.open_stream(link, Streams { count: 1, author, name, request_id: new_request_id() }, is_known);
        }
        OnlineGuard { registry, link: inbox.map(|_| link) }
    }
}
