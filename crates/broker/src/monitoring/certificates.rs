//! Reports the certificates and CAs of this server that have expired or soon will.

use restante_proto::monitoring::cluster::{Problem, Severity};
use restante_proto::{Name, Timestamp};
use restante_runtime::tls::{Expiry, ExpiryStage, ServerTls};

use crate::config::settings::Settings;
use crate::monitoring::health::problem;

/// Bounds the size of a status, because a file can hold any number of CAs.
const PROBLEMS_MAX: usize = 8;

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
        (role, false) => (
            format!("the {} certificate of {name}", if role == "peer" { "peer" } else { "TLS" }),
            format!("Renew it, for example with `restante cert issue server {name}`, and copy the files to {name}."),
        ),
    };
    let (severity, code, state, verb, effect) = match expiry.stage() {
        ExpiryStage::Expired => (Severity::Critical, "certificate_expired", "has expired", "was", "Until then"),
        _ => (Severity::Warning, "certificate_expiring", "expires soon", "is", "Once it has expired"),
    };
    let end = Timestamp(expiry.unix_seconds.saturating_mul(1000));
    let message = format!("{what} {state}: {subject} in {file} {verb} valid until {end}");
    let action = format!("{advice} {effect}, new connections that rely on it can fail. The server needs no restart.");
    problem(severity, code, Some(name), message, action)
}
