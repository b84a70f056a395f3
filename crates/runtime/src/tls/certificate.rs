//! Checks on a single certificate that also work for X.509 version 1, which rustls does not parse.

use std::sync::Arc;

use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::{WebPkiSupportedAlgorithms, verify_tls13_signature_with_raw_key};
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, SubjectPublicKeyInfoDer};
use rustls::{CertificateError, DigitallySignedStruct, Error, OtherError, PeerMisbehaved};
use x509_parser::asn1_rs::{Any, FromDer as _};
use x509_parser::certificate::X509Certificate;
use x509_parser::public_key::PublicKey;
use x509_parser::x509::X509Version;

use super::CertificateProblem;
use super::pem::parse;

/// The size of the smallest RSA modulus, and so of the smallest RSA signature, that `ring` verifies.
const RSA_BYTES_MIN: usize = 256;
/// The encodings of 1.2.840.113549.1.1 and 1.2.840.10045.4, under which RFC 3279 numbers the signature algorithms.
const RSA_OID_PREFIX: &[u8] = &[0x2a, 0x86, 0x48, 0x86, 0xf7, 0x0d, 0x01, 0x01];
const ECDSA_OID_PREFIX: &[u8] = &[0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04];

/// Returns an error that is reported as [`CertificateProblem::Unsupported`].
pub(super) fn unsupported(text: impl Into<String>) -> Error {
    CertificateError::Other(OtherError(Arc::new(CertificateProblem::Unsupported(text.into())))).into()
}

/// Says why `leaf` cannot be verified as a client's or a server's certificate, whichever CA has signed it.
pub(super) fn flaw(leaf: &X509Certificate<'_>) -> Option<&'static str> {
    let has_small_key =
        matches!(leaf.public_key().parsed(), Ok(PublicKey::RSA(key)) if key.modulus.len() < RSA_BYTES_MIN);
    let algorithm = leaf.signature_algorithm.algorithm.as_bytes();
    Some(match (algorithm.strip_prefix(RSA_OID_PREFIX), algorithm.strip_prefix(ECDSA_OID_PREFIX)) {
        (Some([4]), _) => "is signed with MD5, which can be forged; reissue it with SHA-256",
        (Some([5]), _) | (_, Some([1])) => "is signed with SHA-1, which can be forged; reissue it with SHA-256",
        _ if has_small_key => "has an RSA key of fewer than 2048 bits; reissue it with a larger key",
        (Some(_), _) if leaf.signature_value.data.len() < RSA_BYTES_MIN => {
            "is signed with an RSA key of fewer than 2048 bits; reissue it from a CA with a larger key"
        }
        _ if leaf.is_ca() => "is a CA certificate; reissue it with basicConstraints=CA:FALSE",
        _ => return None,
    })
}

/// Like [`flaw`], for a server's certificate, which must also name its hosts.
pub(super) fn server_flaw(leaf: &CertificateDer<'_>) -> Option<&'static str> {
    let leaf = parse(leaf)?;
    let text = if leaf.version() == X509Version::V1 {
        "has X.509 version 1, and so no subject alternative name; reissue it from the same CA with \
         subjectAltName=DNS:HOST"
    } else {
        "has no subject alternative name; reissue it from the same CA with subjectAltName=DNS:HOST"
    };
    let has_no_names = matches!(leaf.subject_alternative_name(), Ok(None));
    flaw(&leaf).or(has_no_names.then_some(text))
}

/// Returns the contents of the element at `index` of a DER sequence.
fn element(sequence: &[u8], index: usize) -> Option<&[u8]> {
    let mut rest = Any::from_der(sequence).ok()?.1.data;
    for _ in 0..index {
        rest = Any::from_der(rest).ok()?.0;
    }
    Some(Any::from_der(rest).ok()?.1.data)
}

/// Whether the key of `signer` is one for `algorithm`, and has made `signature`.
fn has_signed(
    signer: &X509Certificate<'_>,
    algorithm: &dyn SignatureVerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    let key = signer.public_key();
    element(key.raw, 0).is_some_and(|id| *id == *algorithm.public_key_alg_id())
        && algorithm.verify_signature(&key.subject_public_key.data, message, signature).is_ok()
}

/// Whether `certificate` names `ca` as its issuer and bears its signature.
pub(super) fn is_issued_by(
    certificate: &X509Certificate<'_>,
    ca: &X509Certificate<'_>,
    algorithms: &WebPkiSupportedAlgorithms,
) -> bool {
    let Some(id) = element(certificate.as_raw(), 1) else { return false };
    let signed: &[u8] = certificate.tbs_certificate.as_ref();
    certificate.issuer().as_raw() == ca.subject().as_raw()
        && algorithms.all.iter().any(|algorithm| {
            *id == *algorithm.signature_alg_id()
                && has_signed(ca, *algorithm, signed, &certificate.signature_value.data)
        })
}

/// Verifies the signature of a TLS 1.2 handshake.
pub(super) fn verify_tls12_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let Some(signer) = parse(certificate).filter(|parsed| parsed.version() == X509Version::V1) else {
        return rustls::crypto::verify_tls12_signature(message, certificate, signature, algorithms);
    };
    let found = algorithms.mapping.iter().find(|(scheme, _)| *scheme == signature.scheme);
    let (_, candidates) = found.ok_or(PeerMisbehaved::SignedHandshakeWithUnadvertisedSigScheme)?;
    if candidates.iter().any(|algorithm| has_signed(&signer, *algorithm, message, signature.signature())) {
        Ok(HandshakeSignatureValid::assertion())
    } else {
        Err(CertificateError::BadSignature.into())
    }
}

/// Verifies the signature of a TLS 1.3 handshake.
pub(super) fn verify_tls13_signature(
    message: &[u8],
    certificate: &CertificateDer<'_>,
    signature: &DigitallySignedStruct,
    algorithms: &WebPkiSupportedAlgorithms,
) -> Result<HandshakeSignatureValid, Error> {
    let Some(signer) = parse(certificate).filter(|parsed| parsed.version() == X509Version::V1) else {
        return rustls::crypto::verify_tls13_signature(message, certificate, signature, algorithms);
    };
    let key = SubjectPublicKeyInfoDer::from(signer.public_key().raw);
    verify_tls13_signature_with_raw_key(message, &key, signature, algorithms)
}
