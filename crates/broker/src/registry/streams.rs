//! The streams over which polling consumers read from this server.
//!
//! This server knows which streams it holds, and keeps the replicated state in step: it reports each one that opens or
//! closes, and reports an open one again whenever the state takes its client offline. That happens when the leader
//! mistakes this server for down, and when the consumer closes a second stream on another server.

use restante_proto::messaging::consumer::{Attach, ConsumerLink, ConsumerSource, Transport};
use restante_proto::{Name, RegistrationId, RequestId};

use crate::registry::author::Author;
use crate::registry::{RegistryState, SessionRegistry};

/// The open streams of one consumer, and what it takes to resume that consumer here.
pub(crate) struct Streams {
    pub count: usize,
    pub author: Author,
    pub name: Name,
    pub request_id: RequestId,
}

impl SessionRegistry {
    /// Records new streams of a consumer, and resumes it here unless the link `is_known` to the state.
    pub fn open_stream(&self, link: ConsumerLink, new: Streams, is_known: bool) {
        let mut registry = self.lock();
        registry.streams.entry(link).and_modify(|streams| streams.count += new.count).or_insert(new);
        if !is_known {
            registry.resume_streams(Some(link.consumer));
            self.forward.notify_one();
        }
    }

    /// Records the end of a stream, and reports it if it was the consumer's last one here.
    pub fn close_stream(&self, link: ConsumerLink) {
        let mut registry = self.lock();
        let Some(streams) = registry.streams.get_mut(&link) else { return };
        streams.count -= 1;
        if streams.count == 0 {
            registry.streams.remove(&link);
            registry.report_lost([link], false);
            self.forward.notify_one();
        }
    }
}

impl RegistryState {
    /// Resumes the consumers that stream from one inbox, or from any. The state rejects those that have ended.
    pub(super) fn resume_streams(&mut self, inbox: Option<RegistrationId>) {
        let streams =
            self.streams.range(ConsumerLink { consumer: inbox.unwrap_or_default(), ..ConsumerLink::default() }..);
        for (link, streams) in streams.take_while(|(link, _)| inbox.is_none_or(|inbox| inbox == link.consumer)) {
            let source = ConsumerSource::Inbox { registration: None };
            let attach =
                Attach::new(streams.request_id, &streams.name, source, Transport::Stream(&self.server_name), 0);
            self.batcher.push_as(&streams.author, &Attach { resumes: Some(link.consumer), ..attach }.at(link.epoch));
        }
    }
}
