//! TLS errors that name their cause.

use std::io;

/// A TLS failure that a retry does not fix: a file or setting has to change on one side.
///
/// A connection reports it inside an [`io::Error`]; see [`TlsError::of`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum TlsError {
    /// A certificate, key or CA cannot be read or used. The text names the file.
    #[error("{0}")]
    Config(String),
    /// This side rejected the other side's certificate.
    #[error("its TLS certificate {0}")]
    Untrusted(CertificateProblem),
    /// The other side rejected this side's certificate.
    #[error("it rejected our TLS certificate, which {0}")]
    Rejected(CertificateProblem),
    /// The other side presented no certificate, but needs one.
    #[error(
        "it presented no TLS certificate, but needs one; give it one from a CA that this port trusts, or use another port"
    )]
    NoCertificate,
    /// This side presented no certificate, but needs one.
    #[error("it requires a TLS client certificate, and none was presented")]
    CertificateRequired,
    /// The other side answered the handshake in plain text.
    #[error("it does not use TLS on this port; connect without TLS, or give the server a certificate")]
    NotTls,
    /// The two sides have no protocol version or algorithm in common.
    #[error(
        "it has no TLS version or algorithm in common with us ({0}); TLS 1.2 or 1.3 is required, with ECDHE and \
         AES-GCM or ChaCha20. Update it, or terminate its TLS at a proxy"
    )]
    Incompatible(String),
}

/// Why a certificate was rejected. Details are known only to the side that rejected it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum CertificateProblem {
    /// No trusted CA signed it.
    #[error("is signed by an unknown CA; check that both sides use the same CA certificate")]
    UnknownCa,
    /// The current time is outside its validity period.
    #[error("{}; renew it, or correct the clock", .0.as_deref().unwrap_or("has expired or is not valid yet"))]
    Expired(Option<String>),
    /// It does not list the host name or IP address that was dialed.
    #[error("{}", .0.as_deref().unwrap_or("is not valid for the host name that was dialed, or is malformed"))]
    WrongHost(Option<String>),
    /// It is a client's certificate where a server's is needed, or the reverse.
    #[error("has the wrong extended key usage: a server needs serverAuth, and a client needs clientAuth")]
    WrongUsage,
    /// It is on a certificate revocation list.
    #[error("has been revoked; issue a new one")]
    Revoked,
    /// Its form or one of its algorithms is not accepted. The text says which, and what to do.
    #[error("{0}")]
    Unsupported(String),
    /// Any other reason.
    #[error("is invalid ({0}); inspect it with `openssl x509 -text`, and see the log of the side that refused it")]
    Other(String),
}

impl TlsError {
    /// Returns the TLS error inside `error`, or `None` for an ordinary I/O error, which may be transient.
    ///
    /// Check the errors of reads as well as of `connect`: in TLS 1.3 the server verifies a client's certificate after
    /// the client's handshake has finished.
    pub fn of(error: &io::Error) -> Option<&Self> {
        error.get_ref()?.downcast_ref()
    }
}

impl From<TlsError> for io::Error {
    fn from(error: TlsError) -> Self {
        Self::new(io::ErrorKind::InvalidData, error)
    }
}
