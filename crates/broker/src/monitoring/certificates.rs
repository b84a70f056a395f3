//! Reports the certificates and CAs that have expired or soon will.

use restante_proto::monitoring::cluster::{Problem, Severity};
use restante_proto::{Name, Timestamp};
use restante_runtime::tls::{CertificateProblem, Expiry, ExpiryStage, ServerTls, TlsError};

use crate::config::settings::Settings;
use crate::monitoring::health::problem;
use crate::raft::link::LinkError;

/// Bounds the size of a status, because a file can hold any number of CAs.
const PROBLEMS_MAX: usize = 8;
const EXPIRED: &str = "certificate_expired";
const EFFECT: &str = "New connections that rely on an expired certificate fail. Replacing it needs no restart.";

/// One problem per certificate that needs attention, the earliest first.
pub(crate) fn certificate_problems(settings: &Settings) -> Vec<Problem> {
    let due = Expiry::due(settings.tls.as_ref().map(ServerTls::expiries).unwrap_or_default());
    due.iter().take(PROBLEMS_MAX).map(|expiry| describe(&settings.name, expiry)).collect()
}

fn describe(name: &Name, expiry: &Expiry) -> Problem {
    let Expiry { file, subject, .. } = expiry;
    let replace_ca =
        format!("Add its successor to {file}, reissue the certificates that it has signed, and then remove it.");
    let (what, advice) = match (expiry.role, expiry.is_ca) {
        ("client_ca", _) => (format!("a CA certificate that {name} trusts for clients"), replace_ca),
        ("peer_ca", _) => (format!("a CA certificate that {name} trusts for servers"), replace_ca),
        (_, true) => (format!("an intermediate CA certificate of {name}"), format!("Put a renewed chain into {file}.")),
        (role, false) => {
            (format!("the {} certificate of {name}", if role == "peer" { "peer" } else { "TLS" }), renewal(name))
        }
    };
    let (severity, code, state, verb) = match expiry.stage() {
        ExpiryStage::Expired => (Severity::Critical, EXPIRED, "has expired", "was"),
        _ => (Severity::Warning, "certificate_expiring", "expires soon", "is"),
    };
    let end = Timestamp(expiry.unix_seconds.saturating_mul(1000));
    let message = format!("{what} {state}: {subject} in {file} {verb} valid until {end}");
    problem(severity, code, Some(name), message, format!("{advice} {EFFECT}"))
}

/// The problem of the server `name`, if a connection to it has failed with `error` because its certificate has expired. It cannot
/// report that itself, since a report needs a new connection.
pub(crate) fn expired_peer(name: &Name, error: &LinkError) -> Option<Problem> {
    let LinkError::Io(error) = error else { return None };
    let Some(error @ TlsError::Untrusted(CertificateProblem::Expired(_))) = TlsError::of(error) else { return None };
    let message = format!("{name} accepts no new connections: {error}");
    Some(problem(Severity::Critical, EXPIRED, Some(name), message, format!("{} {EFFECT}", renewal(name))))
}

fn renewal(name: &Name) -> String {
    format!("Renew it, for example with `restante cert issue server {name}`, and copy the files to {name}.")
}
