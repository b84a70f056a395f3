//! Which connections a server accepts, and on which port.

use restante_runtime::tls::ServerTls;

use crate::config::listener::ClientProtocol;
use crate::config::settings::{Settings, SettingsError};

/// Slots for connections that have not authenticated, as a fraction of the connection limit, and their bounds.
const UNAUTHENTICATED_DIVISOR: usize = 4;
const UNAUTHENTICATED_MIN: usize = 64;
const UNAUTHENTICATED_MAX: usize = 4096;

/// A separate port for connections between servers.
///
/// A server has one address, which clients and servers learn in the same way. Its peer port is on the same host, at a
/// distance that is the same for the whole cluster.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PeerPort {
    /// What is added to the port in a server's address to get its peer port.
    pub offset: u16,
    /// The listen address, as `host:port`.
    pub listen: String,
}

impl PeerPort {
    /// Adds `offset` to the port of `address` (`host:port`).
    ///
    /// # Errors
    /// [`SettingsError::PeerPort`] if the result is no port.
    pub fn address(address: &str, offset: u16) -> Result<String, SettingsError> {
        let shifted = address.rsplit_once(':').and_then(|(host, port)| {
            let port = port.parse::<u16>().ok()?.checked_add(offset)?;
            Some(format!("{host}:{port}"))
        });
        shifted.ok_or_else(|| SettingsError::PeerPort { address: address.to_owned(), offset })
    }
}

impl Settings {
    /// The server's certificates, if clients must use TLS on the main port.
    pub fn client_tls(&self) -> Option<&ServerTls> {
        self.tls.as_ref().filter(|tls| tls.is_for_clients(None))
    }

    /// Whether clients must use TLS on the listener with this index, or on the main port for `None`.
    pub fn requires_tls(&self, listener: Option<usize>) -> bool {
        self.tls.as_ref().is_some_and(|tls| tls.is_for_clients(listener))
    }

    /// Whether the listener with this index, or the main port for `None`, serves `protocol`.
    pub fn serves(&self, listener: Option<usize>, protocol: ClientProtocol) -> bool {
        listener.is_none_or(|index| self.listeners.get(index).is_some_and(|it| it.protocols.contains(&protocol)))
    }

    /// The server's certificates, if other servers must use mutual TLS.
    pub fn peer_tls(&self) -> Option<&ServerTls> {
        self.tls.as_ref().filter(|tls| tls.is_for_peers())
    }

    /// How many connections may be waiting to authenticate, in addition to [`Self::connections`].
    pub fn unauthenticated_connections(&self) -> usize {
        match self.auth {
            Some(_) => (self.connections / UNAUTHENTICATED_DIVISOR).clamp(UNAUTHENTICATED_MIN, UNAUTHENTICATED_MAX),
            None => 0,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peer_address_keeps_the_host() {
        assert_eq!(PeerPort::address("a.example:8080", 1).as_deref(), Ok("a.example:8081"));
        assert_eq!(PeerPort::address("[::1]:443", 10_000).as_deref(), Ok("[::1]:10443"));
        assert!(PeerPort::address("a:65535", 1).is_err());
    }
}
