//! Reads certificates and keys in PEM format.

use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;

use super::TlsError;

/// Where PEM text comes from.
#[derive(Clone, PartialEq, Eq)]
pub(super) enum Source {
    File(PathBuf),
    Memory(Vec<u8>),
}

/// Shows no contents, because they may be a private key.
impl fmt::Debug for Source {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::File(path) => write!(f, "{}", path.display()),
            Self::Memory(_) => f.write_str("the PEM text"),
        }
    }
}

impl Source {
    #[expect(clippy::disallowed_methods, reason = "certificates are outside the data directory, and never simulated")]
    pub fn read(&self) -> Result<Pem, TlsError> {
        let origin = format!("{self:?}");
        let text = match self {
            Self::File(path) => {
                std::fs::read(path).map_err(|error| TlsError::Config(format!("cannot read {origin}: {error}")))?
            }
            Self::Memory(text) => text.clone(),
        };
        Ok(Pem { origin, text })
    }
}

/// The contents of a [`Source`] at one time.
#[derive(Clone, PartialEq, Eq)]
pub(super) struct Pem {
    pub origin: String,
    text: Vec<u8>,
}

impl Pem {
    pub fn error(&self, problem: impl fmt::Display) -> TlsError {
        TlsError::Config(format!("{} {problem}", self.origin))
    }

    /// Returns the certificates, of which there is at least one.
    pub fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, TlsError> {
        match CertificateDer::pem_slice_iter(&self.text).collect::<Result<Vec<_>, _>>() {
            Ok(found) if found.is_empty() => Err(self.error("contains no certificate in PEM format")),
            Ok(found) if found.iter().all(|certificate| parse(certificate).is_some()) => Ok(found),
            // The parser's error quotes the file, which may also hold a key.
            _ => Err(self.error("contains an incomplete or malformed certificate")),
        }
    }

    /// Returns the certificates as trust anchors.
    pub fn roots(&self) -> Result<Arc<RootCertStore>, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in self.certificates()? {
            roots.add(certificate).map_err(|error| self.error(format_args!("contains an unusable CA: {error}")))?;
        }
        Ok(Arc::new(roots))
    }

    /// Combines this certificate chain with its private key.
    pub fn with_key(&self, key: &Self) -> Result<Arc<CertifiedKey>, TlsError> {
        let chain = self.certificates()?;
        let private = PrivateKeyDer::from_pem_slice(&key.text)
            .map_err(|_| key.error("contains no complete, unencrypted private key in PEM format"))?;
        CertifiedKey::from_der(chain, private, &provider()).map(Arc::new).map_err(|error| match error {
            rustls::Error::InconsistentKeys(_) => {
                key.error(format_args!("is not the key of the first certificate in {}", self.origin))
            }
            other => self.error(format_args!("cannot be used with {}: {other}", key.origin)),
        })
    }
}

/// Returns the cryptography to use. The process-wide default is left to the application.
#[allow(deprecated, reason = "ring has no post-quantum key exchange, but is far smaller to build than aws-lc-rs")]
pub(super) fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    // Prefer AES-128, which is faster than AES-256 and as strong as the key exchange.
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    Arc::new(provider)
}

pub(super) fn parse<'a>(certificate: &'a CertificateDer<'_>) -> Option<X509Certificate<'a>> {
    x509_parser::parse_x509_certificate(certificate).ok().map(|(_, parsed)| parsed)
}

/// Returns the first and last second at which `certificate` is valid, since the Unix epoch.
pub(super) fn validity(certificate: &CertificateDer<'_>) -> (u64, u64) {
    let seconds = |time: ASN1Time| u64::try_from(time.timestamp()).unwrap_or(0);
    parse(certificate)
        .map_or((0, 0), |parsed| (seconds(parsed.validity().not_before), seconds(parsed.validity().not_after)))
}

/// Formats seconds since the Unix epoch as a date and time.
pub(super) fn date(seconds: u64) -> String {
    let time = i64::try_from(seconds).ok().and_then(|seconds| ASN1Time::from_timestamp(seconds).ok());
    time.map_or_else(|| format!("Unix time {seconds}"), |time| time.to_string())
}
