//! Who is at the other end of a connection, and when the connection must close because of that.

use std::time::Duration;

use parking_lot::Mutex;
use restante_broker::{Caller, NamespacePermit, RequestError};
use restante_proto::NamespaceId;
use restante_runtime as runtime;
use restante_runtime::{TlsInfo, WatchSender};

/// How long a revoked client has to read why its connection ends.
const REVOCATION_GRACE: Duration = Duration::from_millis(500);

/// The state that the requests of one connection share. Behind a proxy, each may come from another user.
pub(crate) struct ConnectionState {
    /// The remote address, as `host:port`.
    pub remote: String,
    pub tls: Option<TlsInfo>,
    /// Counts the connection towards the quota of the namespace of its latest request.
    permit: Mutex<Option<(NamespaceId, NamespacePermit)>>,
    /// The caller of the latest response, until the next request arrives.
    recipient: WatchSender<Option<Caller>>,
}

impl ConnectionState {
    pub fn new(remote: String, tls: Option<TlsInfo>) -> Self {
        let (recipient, _) = runtime::watch(None);
        Self { remote, tls, permit: Mutex::new(None), recipient }
    }

    /// Counts the connection for the namespace of `caller`. Fails if that has too many connections.
    pub fn admit(&self, caller: &Caller) -> Result<(), RequestError> {
        let namespace = caller.grants().namespace();
        let mut permit = self.permit.lock();
        if permit.as_ref().is_none_or(|(counted, _)| *counted != namespace) {
            *permit = Some((namespace, caller.count_connection()?));
        }
        Ok(())
    }

    /// Records whose response, stream or WebSocket the connection carries from now on.
    pub fn set_recipient(&self, caller: Option<Caller>) {
        self.recipient.send_if_modified(|recipient| {
            let is_changed = recipient.is_some() || caller.is_some();
            *recipient = caller;
            is_changed
        });
    }

    /// Completes when the connection must be dropped, because its recipient was revoked.
    ///
    /// Streams end by themselves and say why. This covers idle connections, downloads, and clients that do not read.
    pub async fn revoked(&self) {
        let mut recipient = self.recipient.subscribe();
        loop {
            let caller = recipient.borrow_and_update().clone();
            let revoked = async {
                let Some(caller) = caller else { return std::future::pending().await };
                caller.revoked().await;
                runtime::sleep(REVOCATION_GRACE).await;
            };
            tokio::select! {
                biased;
                _ = recipient.changed() => {}
                () = revoked => return,
            }
        }
    }
}
