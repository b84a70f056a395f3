//! Tests with the certificates in `tests/certificates`, which OpenSSL has made.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier as _;
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, ServerConfig};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::certificate::server_flaw;
use super::client::server_name;
use super::client_verifier::ClientVerifier;
use super::pem::{Pem, Source, provider};
use super::verify::{AnyCertificate, explain};

fn file(name: &str) -> Pem {
    Source::File(Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/certificates").join(name)).read().unwrap()
}

#[test]
fn client_certificates_are_accepted_or_refused_with_a_reason() {
    for (name, ca, year, expected) in [
        ("version-1.pem", "ca.pem", 2050, "accepted"),
        ("version-3.pem", "ca.pem", 2050, "accepted"),
        ("version-1.pem", "ca.pem", 2000, "is not valid before"),
        ("version-1.pem", "ca.pem", 2300, "expired on"),
        // The two CAs have the same name.
        ("constrained.pem", "ca.pem", 2050, "unknown CA"),
        ("constrained.pem", "constrained-ca.pem", 2050, "name constraints"),
        ("revoked.pem", "ca.pem", 2050, "revoked"),
        ("sha1.pem", "ca.pem", 2050, "SHA-1"),
        ("small-key.pem", "ca.pem", 2050, "fewer than 2048 bits"),
        ("ca.pem", "ca.pem", 2050, "CA:FALSE"),
    ] {
        let verifier = ClientVerifier::new(&file(ca), Some(&file("crl.pem")), true).unwrap();
        let now = UnixTime::since_unix_epoch(Duration::from_secs((year - 1970) * 365 * 86_400));
        let outcome = match verifier.verify_client_cert(&file(name).certificates().unwrap()[0], &[], now) {
            Ok(_) => "accepted".to_owned(),
            Err(error) => explain(std::io::Error::other(error)).to_string(),
        };
        assert!(outcome.contains(expected), "{name} in {year}: {outcome}");
    }
}

#[test]
fn unusable_files_are_explained() {
    let error = |certificate: &str, key: &str| file(certificate).with_key(&file(key)).unwrap_err().to_string();
    assert!(error("version-1.pem", "encrypted.key").contains("is encrypted"));
    assert!(error("ca.pem", "leaf.key").contains("is not the key"));
    assert!(file("ca.pem").revoked().unwrap_err().to_string().contains("no certificate revocation list"));
    assert!(file("empty-crl.pem").revoked().unwrap().is_empty());
    let flaw = |name: &str| server_flaw(&file(name).certificates().unwrap()[0]);
    assert!(flaw("version-1.pem").unwrap().contains("version 1"));
    assert_eq!(flaw("version-3.pem"), None);
}

#[test]
fn slow_key_exchange_is_offered_last() {
    use rustls::NamedGroup::{X25519, secp256r1, secp384r1};
    assert_eq!(Vec::from_iter(provider().kx_groups.iter().map(|group| group.name())), [X25519, secp256r1, secp384r1]);
}

#[tokio::test]
async fn version_1_certificate_needs_its_key_in_both_tls_versions() {
    let genuine = file("version-1.pem").with_key(&file("leaf.key")).unwrap();
    let stolen = Arc::new(CertifiedKey::new(file("other-key.pem").certificates().unwrap(), genuine.key.clone()));
    for version in rustls::ALL_VERSIONS {
        for (identity, is_accepted) in [(&genuine, true), (&stolen, false)] {
            let server = ServerConfig::builder_with_provider(provider())
                .with_protocol_versions(&[*version])
                .unwrap()
                .with_client_cert_verifier(Arc::new(ClientVerifier::new(&file("ca.pem"), None, true).unwrap()))
                .with_cert_resolver(Arc::new(SingleCertAndKey::from(genuine.clone())));
            let client = ClientConfig::builder_with_provider(provider())
                .with_safe_default_protocol_versions()
                .unwrap()
                .dangerous()
                .with_custom_certificate_verifier(Arc::new(AnyCertificate::new()))
                .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(identity.clone())));
            let (near, far) = tokio::io::duplex(1 << 16);
            let connecting = TlsConnector::from(Arc::new(client)).connect(server_name("localhost").unwrap(), near);
            let accepting = TlsAcceptor::from(Arc::new(server)).accept(far);
            let (_connected, accepted) = futures::future::join(connecting, accepting).await;
            assert_eq!(accepted.is_ok(), is_accepted, "{version:?}");
        }
    }
}
