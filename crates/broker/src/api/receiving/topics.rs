//! Topics and subscriptions.

use restante_proto::messaging::sharing::Address;
use restante_proto::request::operation::Operation;
use restante_proto::{ErrorCode, Name};

use crate::api::security::access::Request;
use crate::api::session::RequestSession;
use crate::monitoring::scan::Scanner;
use crate::request_error::RequestError;

impl RequestSession {
    /// Returns the topics and filters that a client subscribes to.
    pub async fn subscriptions(&self, name: &Name) -> Result<(Vec<Name>, Vec<String>), RequestError> {
        self.read_barrier(Request::DescribeClient(name)).await?;
        let mut scanner = Scanner::new(&self.node.replica, &*self.grants()?);
        let read = scanner.item(|state, step| {
            let subscriptions = state.subscriptions(self.namespace(), name);
            Ok(subscriptions.inspect(|(topics, filters)| step.spend((topics.len() + filters.len()) as u64)))
        });
        let subscriptions = read.await.map_err(|_| RequestError::Unavailable(ErrorCode::Stopping))?;
        subscriptions.ok_or(RequestError::Rejected(ErrorCode::NotRegistered))
    }

    /// Unsubscribes a client from a topic. Unlike [`Operation::Unsubscribe`] alone, it fails if the topic is missing.
    pub async fn remove_subscriber(&self, topic: &Name, client: Name) -> Result<(), RequestError> {
        self.operate(Operation::Unsubscribe { subscriber: Address::Inbox(client), filter: topic.clone() }).await?;
        let exists = self.state().has_topic(self.namespace(), topic);
        if exists { Ok(()) } else { Err(RequestError::Rejected(ErrorCode::NoSuchTopic)) }
    }
}
