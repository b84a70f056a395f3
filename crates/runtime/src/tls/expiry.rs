//! When a server's certificates and CAs expire, and from when that needs attention.

use rustls::pki_types::CertificateDer;

use super::TlsError;
use super::pem::{Pem, date, parse, validity};

/// Warnings start this long before a certificate expires, or in the last quarter of its life if that is shorter. Tools that
/// renew short-lived certificates usually do so after half or two thirds of their life.
const WARNING_SECONDS: u64 = 30 * 24 * 3600;

/// How close a certificate is to its end.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExpiryStage {
    /// Its end is far off.
    Valid,
    /// It is in its last 30 days, and in the last quarter of its life.
    Expiring,
    /// Its end has passed.
    Expired,
}

/// The validity of one certificate in a server's files.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Expiry {
    /// The file's role: `server`, `client_ca`, `peer` or `peer_ca`.
    pub role: &'static str,
    /// The file's path.
    pub file: String,
    /// The certificate's subject, such as `CN=a`.
    pub subject: String,
    /// Whether it belongs to a CA: one that the server trusts, or an intermediate one that it presents.
    pub is_ca: bool,
    /// The last second at which it is valid, since the Unix epoch.
    pub unix_seconds: u64,
    pub(super) valid_from: u64,
}

impl Expiry {
    /// Lists the certificates of a chain that the server presents.
    pub(super) fn of_chain(role: &'static str, pem: &Pem) -> Result<Vec<Self>, TlsError> {
        Ok(pem.certificates()?.iter().enumerate().map(|(index, der)| Self::new(role, pem, der, index > 0)).collect())
    }

    /// Lists the CAs that the server trusts, except those that the file also has with the same key and a later end.
    pub(super) fn of_trusted(role: &'static str, pem: &Pem) -> Result<Vec<Self>, TlsError> {
        let all = pem.certificates()?;
        let identity = |der| parse(der).map(|it| (it.subject().as_raw().to_vec(), it.public_key().raw.to_vec()));
        let mut latest = Vec::from_iter(all.iter().map(|der| (identity(der), Self::new(role, pem, der, true))));
        latest.sort_by_cached_key(|(identity, expiry)| (identity.clone(), std::cmp::Reverse(expiry.unix_seconds)));
        latest.dedup_by(|one, other| one.0 == other.0);
        Ok(latest.into_iter().map(|(_, expiry)| expiry).collect())
    }

    fn new(role: &'static str, pem: &Pem, der: &CertificateDer<'_>, is_ca: bool) -> Self {
        let (valid_from, unix_seconds) = validity(der);
        let subject = parse(der).map(|parsed| parsed.subject().to_string()).unwrap_or_default();
        Self { role, file: pem.origin.clone(), subject, is_ca, unix_seconds, valid_from }
    }

    /// How close the certificate is to its end, by this machine's clock.
    pub fn stage(&self) -> ExpiryStage {
        self.stage_at(crate::unix_millis() / 1000)
    }

    fn stage_at(&self, now: u64) -> ExpiryStage {
        let notice = WARNING_SECONDS.min(self.unix_seconds.saturating_sub(self.valid_from) / 4);
        match self.unix_seconds.checked_sub(now) {
            None => ExpiryStage::Expired,
            Some(left) if left <= notice => ExpiryStage::Expiring,
            Some(_) => ExpiryStage::Valid,
        }
    }

    /// Keeps those of `expiries` that need attention, the earliest first. A certificate with several roles is kept once.
    pub fn due(mut expiries: Vec<Self>) -> Vec<Self> {
        expiries.retain(|expiry| expiry.stage() != ExpiryStage::Valid);
        expiries.sort_by_cached_key(|expiry| (expiry.unix_seconds, expiry.file.clone(), expiry.subject.clone()));
        expiries.dedup_by_key(|expiry| (expiry.unix_seconds, expiry.file.clone(), expiry.subject.clone()));
        expiries
    }

    /// Logs that the certificate has expired or soon will.
    pub(super) fn log(&self) {
        let Self { file, subject, .. } = self;
        let end = date(self.unix_seconds);
        match self.stage() {
            ExpiryStage::Valid => {}
            ExpiryStage::Expiring => {
                tracing::warn!(file, subject, expires = end, "a TLS certificate expires soon; replace it")
            }
            ExpiryStage::Expired => {
                tracing::error!(file, subject, expired = end, "a TLS certificate has expired; replace it")
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::ExpiryStage::{Expired, Expiring, Valid};
    use super::*;

    #[test]
    fn notice_is_30_days_or_a_quarter_of_a_shorter_life() {
        const HOUR: u64 = 3600;
        for (life_hours, notice_hours) in [(365 * 24, 30 * 24), (90 * 24, 540), (24, 6)] {
            let end = life_hours * HOUR;
            let expiry = Expiry {
                role: "server",
                file: String::new(),
                subject: String::new(),
                is_ca: false,
                unix_seconds: end,
                valid_from: 0,
            };
            let start = end - notice_hours * HOUR;
            let stages = [start - 1, start, end, end + 1].map(|now| expiry.stage_at(now));
            assert_eq!(stages, [Valid, Expiring, Expiring, Expired], "a life of {life_hours} hours");
        }
    }
}
