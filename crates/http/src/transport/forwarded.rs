//! What a trusted proxy says about the client of a request.

use std::net::{IpAddr, SocketAddr};

use axum::http::HeaderMap;
use restante_broker::TrustedProxies;

/// The contents of `X-Forwarded-For` and `X-Forwarded-Proto`. Empty unless a trusted proxy sent them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Forwarded {
    pub client: Option<IpAddr>,
    /// Whether the client connected to the proxy over TLS.
    pub is_secure: bool,
}

impl Forwarded {
    /// Reads the headers of a request that came from `peer` (`host:port`).
    pub fn read(headers: &HeaderMap, peer: &str, proxies: &TrustedProxies) -> Self {
        if !proxies.contains_peer(peer) {
            return Self::default();
        }
        // Each proxy appends its own peer. The entries before the last untrusted one are the client's own claims.
        let mut client = None;
        for address in entries(headers, "x-forwarded-for").rev().map_while(parse_address) {
            client = Some(address);
            if !proxies.contains(address) {
                break;
            }
        }
        let scheme = entries(headers, "x-forwarded-proto").next().unwrap_or_default();
        Self { client, is_secure: scheme.eq_ignore_ascii_case(b"https") || scheme.eq_ignore_ascii_case(b"wss") }
    }
}

/// The comma-separated entries of all headers with this name.
fn entries<'a>(headers: &'a HeaderMap, name: &'static str) -> impl DoubleEndedIterator<Item = &'a [u8]> {
    let lines = headers.get_all(name).into_iter();
    lines.flat_map(|line| line.as_bytes().split(|byte| *byte == b',')).map(<[u8]>::trim_ascii)
}

/// Parses an IP address, to which some proxies add the port.
fn parse_address(entry: &[u8]) -> Option<IpAddr> {
    let text = std::str::from_utf8(entry).ok()?;
    text.parse().ok().or_else(|| text.parse().ok().map(|address: SocketAddr| address.ip()))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn read(peer: &str, name: &'static str, lines: &[&str]) -> Forwarded {
        let mut headers = HeaderMap::new();
        for line in lines {
            headers.append(name, line.parse().unwrap());
        }
        Forwarded::read(&headers, peer, &"10.0.0.0/8".parse().unwrap())
    }

    #[test]
    fn client_is_the_last_address_that_is_not_a_trusted_proxy() {
        let client = |lines| read("10.0.0.1:1", "x-forwarded-for", lines).client.map(|ip| ip.to_string());
        assert_eq!(client(&["203.0.113.9, 192.0.2.1, 10.0.0.2"]).unwrap(), "192.0.2.1");
        assert_eq!(client(&["203.0.113.9", "[2001:db8::1]:4000"]).unwrap(), "2001:db8::1");
        assert_eq!(client(&["10.0.0.3, 10.0.0.2"]).unwrap(), "10.0.0.3");
        assert_eq!(client(&["203.0.113.9, unknown, 10.0.0.2"]).unwrap(), "10.0.0.2");
        assert_eq!(client(&[]), None);
    }

    #[test]
    fn only_a_trusted_proxy_is_believed() {
        assert!(read("10.0.0.1:1", "x-forwarded-proto", &["HTTPS, http"]).is_secure);
        assert!(!read("10.0.0.1:1", "x-forwarded-proto", &["http"]).is_secure);
        assert_eq!(read("192.0.2.1:1", "x-forwarded-proto", &["https"]), Forwarded::default());
        assert_eq!(read("192.0.2.1:1", "x-forwarded-for", &["203.0.113.9"]), Forwarded::default());
    }
}
