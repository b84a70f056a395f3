//! Who this server is among the others.

use restante_proto::peer::{Hello, Purpose};
use restante_proto::{self as proto, ClusterId, Incarnation, Name};

/// Who this server is, as it says in every hello.
#[derive(Debug, Clone)]
pub struct Me {
    /// Its cluster.
    pub cluster: ClusterId,
    /// Its name.
    pub name: Name,
    /// Its incarnation.
    pub incarnation: Incarnation,
}

impl Me {
    /// The hello to `to`.
    pub fn hello(&self, to: Incarnation, purpose: Purpose) -> Hello {
        Hello {
            version: proto::PEER_VERSION,
            purpose,
            cluster: Some(self.cluster),
            name: self.name.clone(),
            from: Some(self.incarnation),
            to: Some(to),
        }
    }
}
