//! The streams over which sessionless consumers read from this server.
//!
//! This server knows which streams it holds, and keeps the replicated state in step: it reports each one that opens or
//! closes, and reports an open one again whenever the state takes its client offline. That happens when the leader
//! mistakes this server for down, and when the consumer closes a second stream on another server.

use restante_proto::command::Command;
use restante_proto::{Epoch, RegistrationId};

use crate::registry::consumers::Attachment;
use crate::registry::{RegistryState, SessionRegistry};

impl SessionRegistry {
    /// Records a new stream of a consumer, and reports it unless it `is_known` to the state.
    pub fn open_stream(&self, consumer: (RegistrationId, Epoch), is_known: bool) {
        let mut registry = self.lock();
        *registry.streams.entry(consumer).or_default() += 1;
        if !is_known {
            registry.report_stream(consumer);
            self.forward.notify_one();
        }
    }

    /// Records the end of a stream, and reports it if it was the consumer's last one here.
    pub fn close_stream(&self, consumer @ (registration, epoch): (RegistrationId, Epoch)) {
        let mut registry = self.lock();
        let RegistryState { streams, batcher, server_name: server, .. } = &mut *registry;
        let Some(count) = streams.get_mut(&consumer) else { return };
        *count -= 1;
        if *count == 0 {
            streams.remove(&consumer);
            batcher.push(&Command::ConsumerLost { registration, epoch, server });
            self.forward.notify_one();
        }
    }
}

impl RegistryState {
    /// Whether a consumer of the inbox has a session or a stream here.
    pub(super) fn is_connected(&self, registration: RegistrationId) -> bool {
        self.consumers.contains_key(&registration) || self.newest_stream(registration).is_some()
    }

    /// The inboxes whose consumers have a session or a stream here.
    pub fn connected_inboxes(&self) -> Vec<RegistrationId> {
        let sessions =
            self.consumers.iter().filter(|(_, consumer)| matches!(consumer.attachment, Attachment::Inbox(_)));
        sessions.map(|(inbox, _)| *inbox).chain(self.streams.keys().map(|(inbox, _)| *inbox)).collect()
    }

    /// Handles the state taking a client offline. The state ignores the report if the consumer is no longer attached.
    pub(super) fn on_offline(&mut self, registration: RegistrationId) {
        if let Some(consumer) = self.newest_stream(registration) {
            self.report_stream(consumer);
        }
    }

    /// Reports all streams again, because a snapshot may hide that their clients went offline.
    pub(super) fn report_all_streams(&mut self) {
        let consumers: Vec<_> = self.streams.keys().copied().collect();
        consumers.into_iter().for_each(|consumer| self.report_stream(consumer));
    }

    fn newest_stream(&self, registration: RegistrationId) -> Option<(RegistrationId, Epoch)> {
        let epochs = (registration, Epoch(0))..=(registration, Epoch(u64::MAX));
        self.streams.range(epochs).next_back().map(|(consumer, _)| *consumer)
    }

    fn report_stream(&mut self, (registration, epoch): (RegistrationId, Epoch)) {
        self.batcher.push(&Command::StreamOpened { registration, epoch, server: &self.server_name });
    }
}
