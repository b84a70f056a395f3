//! Error responses, as `docs/reference/http-api.md` describes them.

use restante_proto::SendAck;
use restante_proto::messaging::sharing::Recipients;
use serde_json::{Value, json};

use super::decode::{items, require, text, variant};
use crate::history::{Failure, Known};

/// The status of each code. All others are 429 if they start with `too_many`, and else 409.
const STATUSES: [(u64, &str); 15] = [
    (400, "invalid invalid_setting"),
    (401, "unauthenticated"),
    (403, "permission_denied not_owner other_namespace"),
    (404, "invalid not_found not_registered not_retained no_such_client no_such_queue no_such_topic"),
    (404, "no_such_cursor no_such_server no_such_message no_such_session no_last_value"),
    (404, "no_such_job no_such_schedule no_such_release no_such_key"),
    (408, "slow_body ping_timeout"),
    (409, "too_many_inboxes too_many_scheduled too_many_servers too_many_dependents share_exceeded"),
    (410, "producer_closed"),
    (413, "too_large"),
    (422, "key_reused"),
    (429, "throttled quota_exceeded share_exceeded backpressure"),
    (502, "object_unreadable"),
    (
        503,
        "no_leader permissions_changed stopping drained disk_full busy too_many_connections too_many_push_connections \
         backup_aborted consumer_detached object_store_unavailable",
    ),
    (504, "unknown no_reply permissions_changed"),
];

/// Why a request has no successful response.
#[derive(Debug)]
pub(super) enum Error {
    Problem(Problem),
    Failure(Failure),
}

impl Error {
    /// The code of an error response that describes all attempts, or an empty string.
    pub fn code(&self) -> &str {
        match self {
            Self::Problem(problem) if !problem.follows_unknown => problem.code(),
            _ => "",
        }
    }
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        Self::Failure(failure)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        match error {
            Error::Problem(problem) => problem.failure(),
            Error::Failure(failure) => failure,
        }
    }
}

/// An `application/problem+json` object.
#[derive(Debug)]
pub(super) struct Problem {
    pub json: Value,
    /// Whether an earlier attempt may have taken effect.
    pub follows_unknown: bool,
}

impl Problem {
    /// Checks that the status, the code and the outcome agree.
    pub fn parse(json: Value) -> Result<Self, Failure> {
        let problem = Self { json, follows_unknown: false };
        let status = problem.status();
        let code = problem.code();
        let listed = STATUSES.iter().filter(|(_, codes)| codes.split(' ').any(|it| it == code));
        let is_listed = listed.map(|(listed, _)| *listed == status).max();
        let default = if code.starts_with("too_many") { 429 } else { 409 };
        require(is_listed.unwrap_or(status == default), "an error code has its documented status", &problem.json)?;
        let is_consistent = match problem.outcome() {
            "nothing_done" => status != 504,
            "rejected" | "answered_before" => status < 500,
            outcome => outcome == "unknown" && !matches!(status, 429 | 503),
        };
        require(is_consistent, "the outcome of an error agrees with its status", &problem.json)?;
        Ok(problem)
    }

    pub fn status(&self) -> u64 {
        self.json["status"].as_u64().unwrap_or(0)
    }

    pub fn code(&self) -> &str {
        text(&self.json["code"])
    }

    pub fn outcome(&self) -> &str {
        text(&self.json["outcome"])
    }

    /// Whether nothing was done, and another server may take the request.
    pub fn is_transient(&self) -> bool {
        matches!(self.status(), 408 | 503)
    }

    pub fn failure(&self) -> Failure {
        match self.follows_unknown || self.outcome() == "unknown" {
            true => Failure::Unknown(self.to_string()),
            false => self.cause(),
        }
    }

    /// The failure that the code stands for, whatever the outcome.
    pub fn cause(&self) -> Failure {
        Failure::Rejected(Known::partly(match self.code() {
            "permissions_changed" => json!("PermissionsChanged"),
            _ if self.is_transient() => return Failure::Unavailable(self.to_string()),
            "unknown" => return Failure::Unknown(self.to_string()),
            "producer_closed" => return Failure::Closed(self.to_string()),
            "invalid" | "too_large" | "expired" | "redrive_into_itself" => return Failure::Invalid(self.to_string()),
            // A batch has become too long, because its limit was lowered during the request.
            "too_many_in_flight" | "gap" => return Failure::Invalid(self.to_string()),
            "epoch_mismatch" => json!({ "EpochMismatch": { "current": self.json["epoch"] } }),
            code @ ("throttled" | "other_namespace") => json!({ "Unauthenticated": variant(code) }),
            "share_exceeded" => self.share_exceeded(),
            "wrong_job_state" => json!({ "WrongJobState": { "state": self.json["job_state"] } }),
            code @ ("locked" | "exclusive_use") => json!({ "Routing": variant(code) }),
            "not_granted" => json!("InvalidSetting"),
            code => json!(variant(code)),
        }))
    }

    /// The legacy routes do not say which limit was reached.
    fn share_exceeded(&self) -> Value {
        let Some(scope) = self.json["scope"].as_str().map(variant) else { return json!("ShareExceeded") };
        let resource = self.json["kind"].as_str().filter(|kind| *kind != "storage-bytes");
        json!({ "ShareExceeded": { "resource": resource, "scope": scope, "limit": self.json["limit"] } })
    }

    /// The outcome of a send that got this error.
    pub fn rejection(&self, to: Option<&Recipients>) -> Result<Known<SendAck>, Failure> {
        if self.outcome() != "rejected" || self.follows_unknown {
            return Err(self.failure());
        }
        let relation = |problem: &str| json!({ "Relation": { "job": self.json["job"], "problem": problem } });
        let rejection = match (self.code(), to) {
            ("recipients", Some(Recipients::Clients(names))) => {
                let bits = |code: &str| -> u64 {
                    let is_listed =
                        |name| items(&self.json["recipients"]).contains(&json!({ "name": name, "code": code }));
                    names.iter().enumerate().map(|(index, name)| u64::from(is_listed(name)) << index).sum()
                };
                json!({ "Recipients": { "unknown": bits("no_such_client"), "full": bits("inbox_full") } })
            }
            ("share_exceeded", _) => self.share_exceeded(),
            ("no_such_job", _) => relation("Missing"),
            ("dependency_cycle", _) => relation("Cycle"),
            (code, _) if self.json["job"].is_u64() => relation(&variant(code)),
            (code, _) => json!(variant(code)),
        };
        Ok(Known::partly(json!({ "outcome": { "Rejected": rejection } })))
    }
}

impl std::fmt::Display for Problem {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} {}: {}", self.status(), self.code(), text(&self.json["detail"]))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contradictory_errors_are_malformed() {
        let parse = |status: u16, code: &str, outcome: &str| {
            Problem::parse(json!({ "status": status, "code": code, "outcome": outcome }))
        };
        assert!(parse(503, "busy", "nothing_done").is_ok());
        assert!(parse(503, "busy", "unknown").is_err());
        assert!(parse(504, "unknown", "nothing_done").is_err());
        assert!(parse(503, "inbox_full", "nothing_done").is_err());
    }
}
