//! The id that ties a request to its log lines: `X-Request-Id`, else the trace id of `traceparent`, else one generated
//! by the server. The response echoes it.

use axum::http::header::{HeaderMap, HeaderValue};

pub(crate) const HEADER: &str = "x-request-id";
/// Maximum length of an id supplied by the client.
const BYTES_MAX: usize = 128;

/// Returns the id supplied by the client, if it is valid.
pub(crate) fn from_headers(headers: &HeaderMap) -> Option<String> {
    let own = headers.get(HEADER).and_then(|value| value.to_str().ok());
    let own = own.filter(|text| (1..=BYTES_MAX).contains(&text.len()) && text.bytes().all(|b| b.is_ascii_graphic()));
    own.map(str::to_owned).or_else(|| trace_of(headers.get("traceparent")?))
}

/// Extracts the trace id from a W3C Trace Context header: `VERSION-TRACE-PARENT-FLAGS`.
pub(crate) fn trace_of(value: &HeaderValue) -> Option<String> {
    let mut parts = value.to_str().ok()?.split('-');
    let version = parts.next()?;
    let trace = parts.next()?;
    let hex = |text: &str| text.bytes().all(|byte| byte.is_ascii_hexdigit());
    let good =
        version.len() == 2 && trace.len() == 32 && hex(version) && hex(trace) && trace.bytes().any(|b| b != b'0');
    good.then(|| trace.to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(name: &'static str, value: &str) -> Option<String> {
        let mut headers = HeaderMap::new();
        headers.insert(name, value.parse().unwrap());
        from_headers(&headers)
    }

    #[test]
    fn valid_request_id_is_reused() {
        assert_eq!(of(HEADER, "order-17"), Some("order-17".to_owned()));
        for error in ["", "two words", &"x".repeat(BYTES_MAX + 1)] {
            assert_eq!(of(HEADER, error), None, "{error}");
        }
        let trace = "4bf92f3577b34da6a3ce929d0e0e4736";
        assert_eq!(of("traceparent", &format!("00-{trace}-00f067aa0ba902b7-01")), Some(trace.to_owned()));
        for error in ["00-00000000000000000000000000000000-00f067aa0ba902b7-01", "00-short-00f067aa0ba902b7-01", "x"] {
            assert_eq!(of("traceparent", error), None, "{error}");
        }
    }
}
