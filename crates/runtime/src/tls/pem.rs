//! Reads certificates and keys in PEM format.

use std::collections::BTreeSet;
use std::fmt;
use std::path::PathBuf;
use std::sync::Arc;

use rustls::RootCertStore;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject as _;
use rustls::pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};
use rustls::sign::CertifiedKey;
use x509_parser::certificate::X509Certificate;
use x509_parser::time::ASN1Time;

use super::TlsError;

/// A certificate's issuer and serial number, as they are encoded.
pub(super) type CertificateId = (Vec<u8>, Vec<u8>);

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
            Ok(found) if found.is_empty() => {
                Err(self.error("contains no certificate in PEM format; convert DER with `openssl x509 -inform DER`"))
            }
            Ok(found) if found.iter().all(|certificate| parse(certificate).is_some()) => Ok(found),
            // The parser's error quotes the file, which may also hold a key.
            _ => Err(self.error("contains an incomplete or malformed certificate")),
        }
    }

    /// Returns the certificates as trust anchors.
    pub fn roots(&self) -> Result<Arc<RootCertStore>, TlsError> {
        self.roots_of(self.certificates()?)
    }

    /// Returns some of the certificates as trust anchors.
    pub fn roots_of(&self, certificates: Vec<CertificateDer<'static>>) -> Result<Arc<RootCertStore>, TlsError> {
        let mut roots = RootCertStore::empty();
        for certificate in certificates {
            roots.add(certificate).map_err(|error| self.error(format_args!("contains an unusable CA: {error}")))?;
        }
        Ok(Arc::new(roots))
    }

    /// Combines this certificate chain with its private key.
    pub fn with_key(&self, key: &Self) -> Result<Arc<CertifiedKey>, TlsError> {
        let chain = self.certificates()?;
        // Both PKCS #8 and OpenSSL's traditional format say so in a header.
        let text = String::from_utf8_lossy(&key.text);
        let is_encrypted = text.contains("BEGIN ENCRYPTED") || text.contains("4,ENCRYPTED");
        let encrypted = "is encrypted; decrypt it with `openssl pkey -in FILE -out NEW-FILE`";
        let unusable = |problem: &str| key.error(if is_encrypted { encrypted } else { problem });
        let private = PrivateKeyDer::from_pem_slice(&key.text)
            .map_err(|_| unusable("contains no complete, unencrypted private key in PEM format"))?;
        let private = provider().key_provider.load_private_key(private).map_err(|_| {
            unusable(
                "holds a key that is too small or of an unsupported type; reissue the certificate from the same CA \
                 with RSA of 2048 to 4096 bits, ECDSA P-256 or P-384, or Ed25519",
            )
        })?;
        // rustls would compare the keys only for a version 3 certificate.
        let certified = chain.first().and_then(parse).map(|leaf| leaf.public_key().raw.to_vec());
        if certified != private.public_key().map(|public| public.to_vec()) {
            return Err(key.error(format_args!(
                "is not the key of the first certificate in {}; use the matching key, and put the certificate before \
                 its CAs",
                self.origin
            )));
        }
        Ok(Arc::new(CertifiedKey::new(chain, private)))
    }

    /// Returns the entries of the certificate revocation lists, of which there is at least one. rustls would refuse the
    /// version 1 lists that `openssl ca` writes.
    pub fn revoked(&self) -> Result<BTreeSet<CertificateId>, TlsError> {
        let malformed = || self.error("contains an incomplete or malformed certificate revocation list");
        let lists = CertificateRevocationListDer::pem_slice_iter(&self.text).collect::<Result<Vec<_>, _>>();
        let lists = lists.map_err(|_| malformed())?;
        if lists.is_empty() {
            return Err(self.error("contains no certificate revocation list in PEM format"));
        }
        let mut revoked = BTreeSet::new();
        for list in &lists {
            let (_, list) = x509_parser::parse_x509_crl(list).map_err(|_| malformed())?;
            for entry in list.iter_revoked_certificates() {
                revoked.insert((list.issuer().as_raw().to_vec(), entry.raw_serial().to_vec()));
            }
        }
        Ok(revoked)
    }
}

/// Returns the cryptography to use. The process-wide default is left to the application.
#[allow(deprecated, reason = "ring has no post-quantum key exchange, but is far smaller to build than aws-lc-rs")]
pub(super) fn provider() -> Arc<CryptoProvider> {
    let mut provider = rustls::crypto::ring::default_provider();
    // Prefer AES-128, which is faster than AES-256 and as strong as the key exchange.
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != rustls::CipherSuite::TLS13_AES_128_GCM_SHA256);
    // `ALL_KX_GROUPS` of rustls 0.23.49 starts with P-384, which takes `ring` many times longer than the other groups.
    provider.kx_groups.sort_by_key(|group| group.name() == rustls::NamedGroup::secp384r1);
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
