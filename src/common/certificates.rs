//! Creates CAs and certificates, with the extensions that strict verifiers demand. Keys are ECDSA P-256.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::time::Duration;

use clap::ValueEnum;
use rand::RngExt as _;
use rcgen::{
    BasicConstraints, CertificateParams, CidrSubnet, DistinguishedName, DnType, ExtendedKeyUsagePurpose,
    GeneralSubtree, IsCa, Issuer, KeyPair, KeyUsagePurpose, NameConstraints,
};
use restante_runtime::tls::TIMED_SERIAL_PREFIX;
use time::OffsetDateTime;

use crate::common::failure::{Exit, Failure};

const CA_LIFETIME: Duration = Duration::from_secs(3650 * 24 * 3600);
/// A certificate is valid from this long before it was issued, because other machines' clocks may be behind.
const BACKDATING: Duration = Duration::from_secs(3600);
const CERTIFICATE_START: &str = "-----BEGIN CERTIFICATE-----";

/// Whose certificates a CA signs. Servers and clients have separate CAs, so that a client cannot pass as a server.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum CaKind {
    /// The CA that signs the servers' certificates
    Server,
    /// The CA that signs client certificates
    Client,
}

impl CaKind {
    pub fn name(self) -> &'static str {
        match self {
            Self::Server => "server",
            Self::Client => "client",
        }
    }
}

/// A certificate and its private key, both in PEM format.
pub struct Identity {
    pub certificate: String,
    pub key: String,
}

impl Identity {
    /// Creates a CA.
    pub fn new_ca(kind: CaKind) -> Result<Self, Failure> {
        // Verifiers look a CA up by its name, so each gets its own.
        let name = format!("Restante {} CA {:08x}", kind.name(), restante_runtime::rng().random::<u32>());
        let key = generate_key()?;
        Ok(Self { certificate: ca_params(&name)?.self_signed(&key)?.pem(), key: key.serialize_pem() })
    }

    /// Returns another certificate for this CA's name and key, which vouches only for TLS servers at `hosts` and their subdomains.
    ///
    /// A browser would trust the CA's own certificate for every site. That one has no such limit, so that a server can be added
    /// without giving every client a new file.
    pub fn limited_to(&self, hosts: &BTreeSet<String>) -> Result<String, Failure> {
        let unreadable =
            || Failure::new(Exit::Usage, "the certificate of the servers' CA is unreadable, or has no common name");
        let (_, pem) = x509_parser::pem::parse_x509_pem(self.certificate.as_bytes()).map_err(|_| unreadable())?;
        let ca = pem.parse_x509().map_err(|_| unreadable())?;
        let name = ca.subject().iter_common_name().find_map(|name| name.as_str().ok()).ok_or_else(unreadable)?;
        let mut params = ca_params(name)?;
        params.not_before = ca.validity().not_before.to_datetime();
        params.not_after = ca.validity().not_after.to_datetime();
        // The default is derived from the key, and browsers reject two certificates with one issuer and serial number.
        params.serial_number = Some(restante_runtime::rng().random::<u64>().into());
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
        params.name_constraints = Some(name_constraints(hosts));
        Ok(params.self_signed(&KeyPair::from_pem(&self.key)?)?.pem())
    }

    /// Issues a certificate from this CA. `hosts` are the DNS names and IP addresses for which it is valid.
    pub fn issue(&self, kind: CaKind, name: &str, hosts: Vec<String>, lifetime: Duration) -> Result<Self, Failure> {
        let issuer = Issuer::from_ca_cert_pem(&self.certificate, KeyPair::from_pem(&self.key)?)?;
        // OpenSSL applies name constraints to a common name that looks like a host's.
        let name = if kind == CaKind::Server { &format!("server {name}") } else { name };
        let mut params = params(name, hosts, lifetime)?;
        // Servers compare this time with the deletion of an earlier user of the same name.
        let now = restante_runtime::unix_millis();
        let random = restante_runtime::rng().random::<u64>();
        params.serial_number = Some([TIMED_SERIAL_PREFIX, &now.to_be_bytes(), &random.to_be_bytes()].concat().into());
        params.is_ca = IsCa::ExplicitNoCa;
        params.use_authority_key_identifier_extension = true;
        params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
        params.extended_key_usages = vec![match kind {
            CaKind::Server => ExtendedKeyUsagePurpose::ServerAuth,
            CaKind::Client => ExtendedKeyUsagePurpose::ClientAuth,
        }];
        let key = generate_key()?;
        Ok(Self { certificate: params.signed_by(&key, &issuer)?.pem(), key: key.serialize_pem() })
    }

    /// Returns the key followed by the certificate, for storing both in one file.
    pub fn to_pem(&self) -> String {
        format!("{}{}", self.key, self.certificate)
    }

    /// The inverse of [`Self::to_pem`].
    pub fn from_pem(text: &str) -> Option<Self> {
        let (key, certificate) = text.split_at(text.find(CERTIFICATE_START)?);
        Some(Self { certificate: certificate.to_owned(), key: key.to_owned() })
    }
}

/// The default of rcgen 0.14.12 is P-384, with which `ring` takes many times longer for a handshake. A change of leader needs
/// dozens of handshakes at once, and a fleet of devices thousands.
fn generate_key() -> Result<KeyPair, rcgen::Error> {
    KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
}

fn ca_params(name: &str) -> Result<CertificateParams, Failure> {
    let mut params = params(name, Vec::new(), CA_LIFETIME)?;
    params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
    params.key_usages = vec![KeyUsagePurpose::KeyCertSign, KeyUsagePurpose::CrlSign];
    Ok(params)
}

/// Permits only `hosts`. A kind of name that the constraints do not mention would be unrestricted, so both kinds appear.
fn name_constraints(hosts: &BTreeSet<String>) -> NameConstraints {
    let network = |address: IpAddr, prefix| GeneralSubtree::IpAddress(CidrSubnet::from_addr_prefix(address, prefix));
    let subtree = |host: &String| match host.parse() {
        Ok(address @ IpAddr::V4(_)) => network(address, 32),
        Ok(address @ IpAddr::V6(_)) => network(address, 128),
        Err(_) => GeneralSubtree::DnsName(host.clone()),
    };
    let mut permitted_subtrees = Vec::from_iter(hosts.iter().map(subtree));
    let mut excluded_subtrees = Vec::new();
    let is_address = |host: &String| host.parse::<IpAddr>().is_ok();
    if hosts.iter().all(is_address) {
        // RFC 6761 reserves this domain.
        permitted_subtrees.push(GeneralSubtree::DnsName("invalid".to_owned()));
    }
    if !hosts.iter().any(is_address) {
        excluded_subtrees.extend([network(Ipv4Addr::UNSPECIFIED.into(), 0), network(Ipv6Addr::UNSPECIFIED.into(), 0)]);
    }
    NameConstraints { permitted_subtrees, excluded_subtrees }
}

fn params(name: &str, hosts: Vec<String>, lifetime: Duration) -> Result<CertificateParams, Failure> {
    let now = OffsetDateTime::UNIX_EPOCH + Duration::from_secs(restante_runtime::unix_millis() / 1000);
    let mut params = CertificateParams::new(hosts)?;
    params.distinguished_name = DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, name);
    params.not_before = now - BACKDATING;
    params.not_after = now + lifetime;
    Ok(params)
}

impl From<rcgen::Error> for Failure {
    fn from(error: rcgen::Error) -> Self {
        Self::new(Exit::Failed, format!("cannot create a certificate: {error}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_are_p256() {
        let ca = Identity::new_ca(CaKind::Server).unwrap();
        let issued = ca.issue(CaKind::Server, "a", Vec::new(), BACKDATING).unwrap();
        for Identity { key, .. } in [ca, issued] {
            assert_eq!(KeyPair::from_pem(&key).unwrap().algorithm(), &rcgen::PKCS_ECDSA_P256_SHA256);
        }
    }
}
