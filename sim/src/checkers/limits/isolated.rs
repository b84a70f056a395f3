//! P7 (bounded): slow and greedy clients slow only themselves. On a healthy cluster, a well-behaved client beside them
//! is not rejected for capacity, starved or disconnected.

use std::time::Duration;

/// What became of one attempt by the well-behaved client.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Attempt {
    /// The server handled the request.
    Served,
    /// The server answered `busy`.
    Busy,
    /// There was no answer within this time.
    Starved(Duration),
    /// The connection broke although the server is ready.
    Disconnected,
    /// The server does not serve any client, for example because it was removed.
    Unavailable,
}

/// Checks the attempts to `what` at `server`. The client retries only after a broken connection, since a single one can
/// have other causes.
///
/// # Errors
/// The client suffered for what others did.
pub(crate) fn check(server: &str, what: &str, attempts: &[Attempt]) -> Result<(), String> {
    let outcome = match attempts.last() {
        None | Some(Attempt::Served | Attempt::Unavailable) => return Ok(()),
        Some(Attempt::Busy) => "was rejected as busy".to_owned(),
        Some(Attempt::Starved(waited)) => format!("got no answer within {waited:?}"),
        Some(Attempt::Disconnected) => format!("was disconnected {} times", attempts.len()),
    };
    Err(format!("beside slow and greedy clients of {server}, a well-behaved client that tried to {what} {outcome}"))
}

#[cfg(test)]
mod tests {
    use super::Attempt::*;
    use super::*;

    #[test]
    fn well_behaved_client_must_be_served_by_a_ready_server() {
        let check = |attempts: &[Attempt]| check("a", "read", attempts);
        assert!(check(&[Served]).is_ok() && check(&[Disconnected, Served]).is_ok() && check(&[Unavailable]).is_ok());
        assert!(check(&[Busy]).unwrap_err().ends_with("tried to read was rejected as busy"));
        assert!(check(&[Starved(Duration::from_secs(5))]).unwrap_err().ends_with("no answer within 5s"));
        assert!(check(&[Disconnected; 3]).unwrap_err().ends_with("disconnected 3 times"));
    }
}
