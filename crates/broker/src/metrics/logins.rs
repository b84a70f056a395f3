//! Counts logins and denials.

use prometheus_client::metrics::counter::Counter;
use restante_proto::ErrorCode;
use restante_proto::security::auth::AuthFailure;

use crate::request_error::RequestError;

/// What a client presented to log in.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum LoginMethod {
    None,
    Token,
    Session,
    Ticket,
    Password,
    Certificate,
    Jwt,
    Anonymous,
}

const METHODS: [&str; 8] = ["none", "token", "session", "ticket", "password", "certificate", "jwt", "anonymous"];
const OUTCOMES: [&str; 4] = ["accepted", "rejected", "throttled", "unavailable"];

impl LoginMethod {
    pub fn name(self) -> &'static str {
        METHODS[self as usize]
    }
}

/// The counters of authentication and permissions.
#[derive(Debug, Default)]
pub struct Logins {
    by_method: [[Counter; OUTCOMES.len()]; METHODS.len()],
    /// Operations that were rejected for lack of a permission.
    pub denials: Counter,
    /// Audit events that were not written, because one address or user caused too many.
    pub audit_events_dropped: Counter,
}

impl Logins {
    pub(crate) fn count<T>(&self, method: LoginMethod, result: &Result<T, RequestError>) {
        let outcome = match result {
            Ok(_) => 0,
            Err(RequestError::Rejected(ErrorCode::Unauthenticated(AuthFailure::Throttled { .. }))) => 2,
            Err(RequestError::Rejected(_)) => 1,
            Err(_) => 3,
        };
        self.by_method[method as usize][outcome].inc();
    }

    /// The number of logins for each method and outcome.
    pub fn counts(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
        METHODS.into_iter().zip(&self.by_method).flat_map(|(method, counters)| {
            OUTCOMES.into_iter().zip(counters).map(move |(outcome, counter)| (method, outcome, counter.get()))
        })
    }
}
