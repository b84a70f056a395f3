//! The leases of one shared subscription.
//!
//! An MQTT client cannot extend a lease, and an MQTT 3 client cannot even limit how many messages wait in its socket. So
//! the server renews the leases for as long as the client may still be working towards them.

use restante_broker::AdapterConsumer;
use restante_proto::messaging::session::Source;

/// The consumer of a shared subscription.
#[derive(Debug)]
pub(super) struct Shared {
    pub source: Source,
    /// After the client has unsubscribed, the consumer only waits for the acks of what was sent.
    pub is_subscribed: bool,
    pub leases: AdapterConsumer,
}

impl Shared {
    /// Tells the queue to lease no more.
    pub fn unsubscribe(&mut self) {
        self.is_subscribed = false;
        self.leases.set_prefetch(0);
    }

    /// Whether the client has unsubscribed, and all leases have ended or have their settlements submitted.
    pub fn is_drained(&self) -> bool {
        !self.is_subscribed && !self.leases.has_open_leases() && !self.leases.has_changes()
    }
}
