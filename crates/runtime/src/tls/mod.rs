//! TLS on top of any [`Network`](crate::Network), with rustls.
//!
//! A client wraps its network in a `TlsNetwork`, configured by a `ClientTls`. A server passes accepted connections to a
//! `ServerTls`. Both pick up changed certificate files without a restart. These types need the `tls` feature; the types
//! that describe a connection or an error do not.
//!
//! The write half of a TLS connection buffers: data is sure to reach the socket only after a flush.
//!
//! TLS never runs in a simulation, because its randomness does not come from the [`Runtime`](crate::Runtime).

#[cfg(feature = "tls")]
mod certificate;
#[cfg(feature = "tls")]
mod client;
#[cfg(feature = "tls")]
mod client_verifier;
mod error;
#[cfg(feature = "tls")]
mod expiry;
#[cfg(feature = "tls")]
mod pem;
#[cfg(feature = "tls")]
mod server;
#[cfg(feature = "tls")]
mod stream;
#[cfg(all(test, feature = "tls"))]
mod tests;
#[cfg(feature = "tls")]
mod verify;

#[cfg(feature = "tls")]
pub use self::{
    client::{ClientTls, TlsNetwork, connect_unverified},
    expiry::{Expiry, ExpiryStage},
    server::{CertificateLogin, ClientAuth, ClientFiles, IdentityFiles, PeerFiles, ServerFiles, ServerTls, Trust},
    verify::describe as describe_certificate,
};
pub use error::{CertificateProblem, TlsError};

/// What the TLS handshake established about the other end of a connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsInfo {
    /// The other end's certificate, if it presented one that identifies it.
    pub certificate: Option<VerifiedCertificate>,
}

/// Starts a serial number whose next 8 bytes are the time of issue, in big-endian milliseconds since the Unix epoch.
/// X.509 has no field for that time, and the start of the validity is usually backdated.
pub const TIMED_SERIAL_PREFIX: &[u8] = b"RSTT";

/// A certificate that a trusted CA signed, and whose private key the other end holds.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct VerifiedCertificate {
    /// The subject's common name (CN). Empty unless the subject has exactly one.
    pub common_name: String,
    /// When the certificate was issued, in milliseconds since the Unix epoch: the time in its
    /// [serial number](TIMED_SERIAL_PREFIX), or else the start of its validity.
    pub issued_at_ms: u64,
    /// When the certificate expires, in milliseconds since the Unix epoch.
    pub expires_at_ms: u64,
    /// Whether it was verified as a server's certificate. Otherwise it was verified against the CA for clients.
    pub is_server: bool,
    /// The SHA-256 hash of its public key, which a renewal may keep.
    pub key: [u8; 32],
    /// Whether an MQTT client logs in with it even if it also sends a password.
    pub overrides_password: bool,
}

/// Returns whether a connection that starts with these bytes starts a TLS handshake.
pub fn is_handshake(first: &[u8]) -> bool {
    first.starts_with(&[0x16, 0x03])
}
