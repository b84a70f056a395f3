//! Verifies the certificates of servers, and explains why a handshake failed.

use sha2::{Digest, Sha256};
use std::io;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::{verify_server_cert_signed_by_trust_anchor, verify_server_name};
use rustls::crypto::WebPkiSupportedAlgorithms;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    AlertDescription, CertificateError, DigitallySignedStruct, DistinguishedName, Error, InvalidMessage, RootCertStore,
    SignatureScheme,
};

use super::certificate::{server_flaw, unsupported, verify_tls12_signature, verify_tls13_signature};
use super::pem::{date, parse, provider, validity};
use super::{CertificateProblem, TIMED_SERIAL_PREFIX, TlsError, VerifiedCertificate};

/// A client that trusts more CAs than this, such as the system's, does not name them in its handshake.
const NAMED_CAS_MAX: usize = 4;

/// Admits a connecting server. It presents the certificate with which it also accepts connections, so this verifies
/// the serverAuth usage where the standard verifier would verify clientAuth.
#[derive(Debug)]
pub(super) struct PeerVerifier {
    roots: Arc<RootCertStore>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl PeerVerifier {
    pub fn new(roots: Arc<RootCertStore>) -> Self {
        Self { roots, algorithms: provider().signature_verification_algorithms }
    }
}

impl ClientCertVerifier for PeerVerifier {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let parsed = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        // Path validation accepts a certificate that lists no usage at all, as many clients' certificates do.
        let is_for_servers = parse(end_entity).is_some_and(
            |certificate| matches!(certificate.extended_key_usage(), Ok(Some(usage)) if usage.value.server_auth),
        );
        if is_for_servers { Ok(ClientCertVerified::assertion()) } else { Err(CertificateError::InvalidPurpose.into()) }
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

/// Verifies a server as rustls does. It also names the trusted CAs to the server, which may have several certificates.
#[derive(Debug)]
pub(super) struct ServerVerifier {
    roots: Arc<RootCertStore>,
    names: Option<Vec<DistinguishedName>>,
    algorithms: WebPkiSupportedAlgorithms,
}

impl ServerVerifier {
    pub fn new(roots: Arc<RootCertStore>) -> Self {
        let names = (1..=NAMED_CAS_MAX).contains(&roots.len()).then(|| roots.subjects());
        Self { roots, names, algorithms: provider().signature_verification_algorithms }
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if let Some(flaw) = server_flaw(end_entity) {
            return Err(unsupported(flaw));
        }
        let parsed = ParsedCertificate::try_from(end_entity)?;
        verify_server_cert_signed_by_trust_anchor(&parsed, &self.roots, intermediates, now, self.algorithms.all)?;
        verify_server_name(&parsed, server_name)?;
        Ok(ServerCertVerified::assertion())
    }

    fn root_hint_subjects(&self) -> Option<&[DistinguishedName]> {
        self.names.as_deref()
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

/// Accepts any server that holds the key of the certificate which it presents.
#[derive(Debug)]
pub(super) struct AnyCertificate {
    algorithms: WebPkiSupportedAlgorithms,
}

impl AnyCertificate {
    pub fn new() -> Self {
        Self { algorithms: provider().signature_verification_algorithms }
    }
}

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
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

/// Describes a DER certificate that a handshake has verified. It verifies nothing itself.
pub fn describe(der: &[u8], is_server: bool) -> VerifiedCertificate {
    let certificate = &CertificateDer::from(der);
    let common_name = parse(certificate).and_then(|parsed| {
        let mut names = parsed.subject().iter_common_name();
        let only = names.next().filter(|_| names.next().is_none())?;
        only.as_str().ok().map(str::to_owned)
    });
    let (not_before, not_after) = validity(certificate);
    let stated = parse(certificate)
        .and_then(|parsed| parsed.raw_serial().strip_prefix(TIMED_SERIAL_PREFIX)?.first_chunk().copied());
    let expires_at_ms = not_after.saturating_mul(1000);
    let stated = stated.map(u64::from_be_bytes).filter(|at| *at <= expires_at_ms);
    let issued_at_ms = stated.unwrap_or(not_before.saturating_mul(1000));
    VerifiedCertificate {
        common_name: common_name.unwrap_or_default(),
        issued_at_ms,
        expires_at_ms,
        is_server,
        key: Sha256::digest(parse(certificate).map_or(der, |parsed| parsed.tbs_certificate.subject_pki.raw)).into(),
        overrides_password: false,
    }
}

/// Like [`explain`], for an error during the handshake.
pub(super) fn explain_handshake(error: io::Error) -> io::Error {
    match rustls_error(&error) {
        Some(Error::InvalidMessage(InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion)) => {
            TlsError::NotTls.into()
        }
        _ => explain(error),
    }
}

/// Replaces a rustls error by a [`TlsError`] if a retry would fail in the same way.
pub(super) fn explain(error: io::Error) -> io::Error {
    let explained = match rustls_error(&error) {
        Some(Error::InvalidCertificate(error)) => Some(TlsError::Untrusted(problem(error))),
        Some(Error::NoCertificatesPresented) => Some(TlsError::NoCertificate),
        Some(Error::PeerIncompatible(reason)) => Some(TlsError::Incompatible(format!("{reason:?}"))),
        Some(Error::AlertReceived(alert)) => explain_alert(*alert),
        _ => None,
    };
    explained.map_or(error, io::Error::from)
}

fn rustls_error(error: &io::Error) -> Option<&Error> {
    error.get_ref()?.downcast_ref()
}

fn explain_alert(alert: AlertDescription) -> Option<TlsError> {
    Some(TlsError::Rejected(match alert {
        // A signature fails to verify if the other side trusts a different CA of the same name.
        AlertDescription::UnknownCA | AlertDescription::DecryptError => CertificateProblem::UnknownCa,
        AlertDescription::CertificateExpired => CertificateProblem::Expired(None),
        AlertDescription::BadCertificate => CertificateProblem::WrongHost(None),
        AlertDescription::UnsupportedCertificate => CertificateProblem::WrongUsage,
        AlertDescription::CertificateRevoked => CertificateProblem::Revoked,
        AlertDescription::CertificateUnknown => CertificateProblem::Other(format!("alert {alert:?}")),
        AlertDescription::CertificateRequired => return Some(TlsError::CertificateRequired),
        AlertDescription::HandshakeFailure | AlertDescription::ProtocolVersion => {
            return Some(TlsError::Incompatible(format!("alert {alert:?}")));
        }
        _ => return None,
    }))
}

pub(super) fn problem(error: &CertificateError) -> CertificateProblem {
    match error {
        CertificateError::UnknownIssuer | CertificateError::BadSignature => CertificateProblem::UnknownCa,
        CertificateError::Expired | CertificateError::NotValidYet => CertificateProblem::Expired(None),
        CertificateError::ExpiredContext { not_after, .. } => {
            CertificateProblem::Expired(Some(format!("expired on {}", date(not_after.as_secs()))))
        }
        CertificateError::NotValidYetContext { not_before, .. } => {
            CertificateProblem::Expired(Some(format!("is not valid before {}", date(not_before.as_secs()))))
        }
        CertificateError::NotValidForName => CertificateProblem::WrongHost(None),
        CertificateError::NotValidForNameContext { expected, presented } => {
            // The names are formatted like `DnsName("example.com")` and `IpAddress(10.0.0.1)`.
            let bare = |name: &String| {
                name.split_once('(').map_or(name.as_str(), |(_, inner)| inner).trim_matches(['"', ')']).to_owned()
            };
            let names: Vec<String> = presented.iter().map(bare).collect();
            let names = if names.is_empty() { "no name at all".to_owned() } else { names.join(", ") };
            let expected = expected.to_str();
            CertificateProblem::WrongHost(Some(format!("is not valid for the host name {expected}, but for {names}")))
        }
        CertificateError::InvalidPurpose | CertificateError::InvalidPurposeContext { .. } => {
            CertificateProblem::WrongUsage
        }
        CertificateError::Revoked => CertificateProblem::Revoked,
        CertificateError::UnsupportedSignatureAlgorithmContext { .. }
        | CertificateError::UnsupportedSignatureAlgorithmForPublicKeyContext { .. } => CertificateProblem::Unsupported(
            "or one of its CAs uses an unsupported algorithm, such as SHA-1 or P-521; reissue it with SHA-256 and RSA, \
             P-256 or P-384"
                .to_owned(),
        ),
        CertificateError::Other(other) => match other.0.downcast_ref::<CertificateProblem>() {
            Some(problem) => problem.clone(),
            // rustls does not export the type of its verifier's errors.
            None if format!("{:?}", other.0) == "UnsupportedCertVersion" => CertificateProblem::Unsupported(
                "or an intermediate CA has X.509 version 1; trust that CA directly, or reissue it as version 3".to_owned(),
            ),
            None => CertificateProblem::Other(other.0.to_string()),
        },
        other => CertificateProblem::Other(other.to_string()),
    }
}
