//! Verifies the certificates of clients.
//!
//! rustls validates the path of a version 3 certificate. Many installed devices have one of version 1, which has no
//! extensions to interpret: it is accepted within its validity period if a trusted CA has signed it directly.

use std::collections::BTreeSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use x509_parser::certificate::X509Certificate;
use x509_parser::x509::X509Version;

use super::TlsError;
use super::certificate::{flaw, is_issued_by, unsupported, verify_tls12_signature, verify_tls13_signature};
use super::pem::{CertificateId, Pem, parse, provider, validity};

tokio::task_local! {
    /// Receives the certificate of the current handshake. rustls drops one that is refused, and an error that carried it
    /// would change the alert that the client gets.
    pub(super) static PRESENTED: Arc<OnceLock<Vec<u8>>>;
}

/// The subject and the issuer of a certificate, for the log. They are truncated, because anyone can choose them.
pub(super) fn names(der: &[u8]) -> Option<String> {
    let certificate = CertificateDer::from(der);
    let parsed = parse(&certificate)?;
    let [subject, issuer] = [parsed.subject(), parsed.issuer()].map(|it| it.to_string().replace(char::is_control, " "));
    Some(format!("subject: {subject:.256}; issuer: {issuer:.256}"))
}

#[derive(Debug)]
pub(super) struct ClientVerifier {
    standard: Arc<dyn ClientCertVerifier>,
    cas: Vec<CertificateDer<'static>>,
    revoked: BTreeSet<CertificateId>,
    is_required: bool,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ClientVerifier {
    pub fn new(ca: &Pem, crl: Option<&Pem>, is_required: bool) -> Result<Self, TlsError> {
        let revoked = crl.map(Pem::revoked).transpose()?.unwrap_or_default();
        let mut cas = ca.certificates()?;
        cas.retain(|certificate| !is_revoked(&revoked, certificate));
        let standard = WebPkiClientVerifier::builder_with_provider(ca.roots_of(cas.clone())?, provider())
            .build()
            .map_err(|error| ca.error(format_args!("cannot be used: {error}")))?;
        Ok(Self { standard, cas, revoked, is_required, algorithms: provider().signature_verification_algorithms })
    }

    fn check_direct_issuer(&self, leaf: &X509Certificate<'_>) -> Result<(), Error> {
        let Some(ca) = self.cas.iter().filter_map(parse).find(|ca| is_issued_by(leaf, ca, &self.algorithms)) else {
            return Err(unsupported(
                "has X.509 version 1, and is signed by an unknown CA; add the CA that issued it to client-ca, even if \
                 that is an intermediate CA",
            ));
        };
        if matches!(ca.name_constraints(), Ok(None)) {
            return Ok(());
        }
        Err(unsupported("has X.509 version 1, but its CA has name constraints; reissue it as version 3"))
    }
}

fn is_revoked(revoked: &BTreeSet<CertificateId>, certificate: &CertificateDer<'_>) -> bool {
    // A certificate that cannot be parsed might be on the list.
    !revoked.is_empty()
        && parse(certificate)
            .is_none_or(|parsed| revoked.contains(&(parsed.issuer().as_raw().to_vec(), parsed.raw_serial().to_vec())))
}

fn check_validity(certificate: &CertificateDer<'_>, time: UnixTime) -> Result<(), Error> {
    let at = |seconds| UnixTime::since_unix_epoch(Duration::from_secs(seconds));
    let (from, until) = validity(certificate);
    if time.as_secs() < from {
        Err(CertificateError::NotValidYetContext { time, not_before: at(from) }.into())
    } else if time.as_secs() > until {
        Err(CertificateError::ExpiredContext { time, not_after: at(until) }.into())
    } else {
        Ok(())
    }
}

impl ClientCertVerifier for ClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.is_required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.standard.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        _ = PRESENTED.try_with(|slot| slot.set(end_entity.to_vec()));
        let leaf = parse(end_entity).ok_or(CertificateError::BadEncoding)?;
        if let Some(flaw) = flaw(&leaf) {
            return Err(unsupported(format!("{flaw}, or terminate this client's TLS at a proxy")));
        }
        if leaf.version() == X509Version::V1 && leaf.extensions().is_empty() {
            check_validity(end_entity, now)?;
            self.check_direct_issuer(&leaf)?;
        } else {
            self.standard.verify_client_cert(end_entity, intermediates, now)?;
        }
        if is_revoked(&self.revoked, end_entity) || intermediates.iter().any(|ca| is_revoked(&self.revoked, ca)) {
            return Err(CertificateError::Revoked.into());
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls12_signature(message, certificate, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        verify_tls13_signature(message, certificate, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
