//! Topics and subscriptions.

use restante_proto::command::Command;
use restante_proto::sharing::ClientUpdate;
use restante_proto::{ErrorCode, Name};

use crate::api::access::Request;
use crate::api::error::RequestError;
use crate::api::session::Session;
use crate::random::new_request_id;

impl Session {
    /// Creates a topic. Returns `false` if it already exists.
    pub async fn create_topic(&self, topic: &Name) -> Result<bool, RequestError> {
        let request_id = new_request_id();
        match self.propose(request_id, &Command::CreateTopic { request_id, topic }).await {
            Ok(_) => Ok(true),
            Err(RequestError::Rejected(ErrorCode::TopicExists)) => Ok(false),
            Err(failure) => Err(failure),
        }
    }

    /// Deletes a topic.
    pub async fn delete_topic(&self, topic: &Name) -> Result<(), RequestError> {
        let request_id = new_request_id();
        self.propose(request_id, &Command::DeleteTopic { request_id, topic }).await.map(drop)
    }

    /// Returns the topics and filters that a client subscribes to.
    pub async fn subscriptions(&self, name: &Name) -> Result<(Vec<Name>, Vec<String>), RequestError> {
        self.read_barrier(Request::DescribeClient(name)).await?;
        let subscriptions = self.state().subscriptions(self.namespace(), name);
        subscriptions
            .map(|(_, topics, filters)| (topics, filters))
            .ok_or(RequestError::Rejected(ErrorCode::NotRegistered))
    }

    /// Changes a client's subscriptions or inbox settings. Idempotent.
    pub async fn update_client(&self, name: &Name, change: ClientUpdate<'_>) -> Result<(), RequestError> {
        // The local revision may be stale. The rejection then carries the current one.
        let mut expected = self.state().revision(self.namespace(), name).unwrap_or(0);
        // This server's commands are applied in the order in which it proposes them, so it is one writer.
        let origin = self.node.registry.lock().batcher.origin;
        let writer = origin.replica_id.rotate_left(32) ^ origin.boot;
        // Retry until the deadline: each conflict means that a concurrent update succeeded.
        while !self.is_expired() {
            let request_id = new_request_id();
            match self.propose(request_id, &Command::UpdateClient { request_id, name, expected, writer, change }).await
            {
                Ok(_) => return Ok(()),
                Err(RequestError::Rejected(ErrorCode::RevisionMismatch { current })) => expected = current,
                Err(failure) => return Err(failure),
            }
        }
        Err(RequestError::Busy)
    }
}
