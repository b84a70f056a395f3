//! Lets the server of a session's connection finish before another connection takes the session over.
//!
//! Many clients send their last publishes and a DISCONNECT, and connect to another server without waiting. If the takeover
//! reached the log first, it would discard those publishes and publish the will. The request changes nothing at a
//! connection that stays open, so one that arrives late does no harm.

use std::time::Duration;

use restante_proto::wire::peer::{self, Purpose};
use restante_proto::{Name, NamespaceId, RegistrationId};
use restante_runtime as runtime;
use tokio::sync::Semaphore;

use crate::registry::SessionRegistry;
use crate::replica::Replica;

/// How long a takeover waits for the old server.
pub(crate) const FINISH_TIMEOUT: Duration = Duration::from_secs(1);
/// Maximum number of requests to other servers at a time. More could crowd out the other connections between servers.
const REQUESTS_MAX: usize = 16;

/// One server's requests to finish a connection's input.
pub(crate) struct Takeovers(Semaphore);

impl Default for Takeovers {
    fn default() -> Self {
        Self(Semaphore::new(REQUESTS_MAX))
    }
}

impl Takeovers {
    /// Waits until what the current connection of `client` has received is applied, or its server has failed to answer.
    pub async fn prepare(&self, replica: &Replica, registry: &SessionRegistry, namespace: NamespaceId, client: &str) {
        let found = replica.store.state_machine.lock().client(namespace, client);
        let Some(old) = found.filter(|client| client.online) else { return };
        let finished = async {
            match old.server == replica.me.name {
                true => registry.finish_input(old.registration).await,
                false => _ = self.request(replica, &old.server, old.registration).await,
            }
        };
        // A server that does not answer in time loses what it has not committed, as it would in a crash.
        let _ = runtime::timeout(FINISH_TIMEOUT + replica.verdict().commit_allowance, Box::pin(finished)).await;
    }

    async fn request(&self, replica: &Replica, server: &Name, inbox: RegistrationId) -> Option<()> {
        let _permit = self.0.acquire().await.ok()?;
        let id = replica.store.state_machine.lock().server(server)?.replica_id?;
        let member = replica.member(id)?;
        let mut link = replica.dialer.link(&member, Some(id), Purpose::FinishInput).await.ok()?;
        link.request(peer::FINISH_INPUT, &inbox, peer::FINISH_INPUT_REPLY).await.ok()
    }
}
