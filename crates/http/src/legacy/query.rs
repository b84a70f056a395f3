//! The query string of `GET /inbox/NAME`.

use std::time::Duration;

use restante_broker::PeekOptions;
use restante_proto::{Epoch, Id, Offset, limits};

/// An invalid query parameter.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("query parameter `{name}` {reason}")]
pub struct QueryError {
    name: String,
    reason: &'static str,
}

/// Parses the query of `GET /inbox/NAME`. Unknown parameters are ignored, and `wait` is capped rather than rejected.
///
/// # Errors
/// If a value is invalid, or `after` or `epoch` is given without `registration`.
pub fn parse_peek_query(query: &str) -> Result<PeekOptions, QueryError> {
    let error = |name: &str, reason| QueryError { name: name.to_owned(), reason };
    let mut options = PeekOptions::default();
    let mut registration = None;
    let mut epoch = None;
    for pair in query.split('&') {
        let (name, value) = pair.split_once('=').unwrap_or((pair, ""));
        let integer = || value.parse::<u64>().map_err(|_| error(name, "must be a non-negative integer"));
        match name {
            "after" => options.after = Offset(integer()?),
            "limit" => match usize::try_from(integer()?).unwrap_or(usize::MAX) {
                0 => return Err(error(name, "must be at least 1")),
                limit => options.limit = limit,
            },
            "wait" => {
                let seconds = value.parse::<f64>().ok().filter(|seconds| seconds.is_finite() && *seconds >= 0.0);
                let seconds = seconds.ok_or_else(|| error(name, "must be a number of seconds"))?;
                options.wait = Duration::from_secs_f64(seconds.min(limits::HTTP_WAIT_MAX.as_secs_f64()));
            }
            "registration" => registration = Some(Id(integer()?)),
            "epoch" => epoch = Some(Epoch(integer()?)),
            _ => {}
        }
    }
    if registration.is_none() && epoch.is_some() {
        return Err(error("epoch", "requires `registration`"));
    }
    if registration.is_none() && options.after > Offset(0) {
        return Err(error("after", "requires the `registration` of the response that the offset came from"));
    }
    options.registration = registration;
    options.consumer = registration.zip(epoch);
    Ok(options)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn query_selects_what_to_peek() {
        let wait = Duration::from_millis(1500);
        let consumer = Some((Id(5), Epoch(1)));
        let all =
            PeekOptions { after: Offset(3), limit: 2, wait, consumer, registration: Some(Id(5)), is_stream: false };
        assert_eq!(parse_peek_query("after=3&limit=2&wait=1.5&registration=5&epoch=1&_=9"), Ok(all));
        assert_eq!(parse_peek_query("wait=1e300").map(|options| options.wait), Ok(limits::HTTP_WAIT_MAX));
        assert_eq!(parse_peek_query("&&"), Ok(PeekOptions::default()));
        for invalid in
            ["after=x", "after=-1", "wait=-1", "wait=NaN", "limit=", "limit=0", "epoch=1", "after=1", "after"]
        {
            assert!(parse_peek_query(invalid).is_err(), "{invalid}");
        }
    }
}
