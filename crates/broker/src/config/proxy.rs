//! Settings for a server that clients reach through a load balancer, a proxy or a name of its own.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;
use std::sync::Arc;

use ipnet::IpNet;

/// The first segments of the server's own paths, which stay in use beside a base path.
const RESERVED_SEGMENTS: [&str; 8] =
    ["v1", "console", "health", "metrics", "inbox", "register", "share", "check_and_move"];

/// A value that cannot be used for one of this module's settings.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProxySettingError {
    /// Not an item of [`AllowedHosts`].
    #[error("{0:?} is not a host name without scheme or port, e.g. mq.example.com, *.example.com or *")]
    Host(String),
    /// Not an item of [`AllowedOrigins`].
    #[error("{0:?} is not an origin without a path, e.g. http://localhost:8000 or https://*.example.com")]
    Origin(String),
    /// Not a [`BasePath`].
    #[error("{0:?} is not a path such as /restante, whose segments have only letters, digits and - . _ ~")]
    Path(String),
    /// A [`BasePath`] that would hide some of the server's paths.
    #[error("a base path cannot start with /{0}, which the server uses itself")]
    ReservedPath(String),
    /// Not an item of [`TrustedProxies`].
    #[error("{0:?} is not an IP address or a network, e.g. 10.0.0.5 or 10.0.0.0/8")]
    Network(String),
}

/// The host names and web pages that may use the HTTP API.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowLists {
    /// Names for the `Host` header, besides IP addresses, `localhost` and the cluster's own names.
    pub hosts: AllowedHosts,
    /// Origins for the `Origin` header, besides the server's own.
    pub origins: AllowedOrigins,
}

/// Host names, parsed from a comma-separated list. `*.example.com` matches subdomains at any depth, and `*` every name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowedHosts(Vec<String>);

impl AllowedHosts {
    /// Whether nothing is listed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether `host`, which has no port, is listed.
    pub fn contains(&self, host: &str) -> bool {
        let host = host.trim_end_matches('.').to_ascii_lowercase();
        self.0.iter().any(|pattern| pattern == "*" || matches(pattern, &host))
    }
}

impl FromStr for AllowedHosts {
    type Err = ProxySettingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let host = |given: &str| {
            let host = given.trim_end_matches('.').to_ascii_lowercase();
            let is_valid = host == "*" || is_name(host.strip_prefix("*.").unwrap_or(&host));
            if is_valid { Ok(host) } else { Err(ProxySettingError::Host(given.to_owned())) }
        };
        items(text).map(host).collect::<Result<_, _>>().map(Self)
    }
}

/// Web origins, parsed from a comma-separated list of `scheme://host[:port]`. A host may start with `*.`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct AllowedOrigins(Vec<String>);

impl AllowedOrigins {
    /// Whether nothing is listed.
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the value of an `Origin` header is listed.
    pub fn contains(&self, origin: &str) -> bool {
        self.0.iter().any(|pattern| matches(pattern, origin))
    }
}

impl FromStr for AllowedOrigins {
    type Err = ProxySettingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let origin = |given: &str| {
            let origin = given.trim_end_matches('/').to_ascii_lowercase();
            let (authority, default_port) = match origin.split_once("://") {
                Some(("http", authority)) => (authority, ":80"),
                Some(("https", authority)) => (authority, ":443"),
                _ => ("", ""),
            };
            let authority = authority.strip_prefix("*.").unwrap_or(authority);
            if !is_name(&authority.replace([':', '[', ']'], "")) {
                return Err(ProxySettingError::Origin(given.to_owned()));
            }
            // Browsers omit the default port.
            Ok(origin.strip_suffix(default_port).unwrap_or(&origin).to_owned())
        };
        items(text).map(origin).collect::<Result<_, _>>().map(Self)
    }
}

/// The path under which a proxy publishes the server: empty, or like `/restante`, without a trailing slash.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BasePath(Arc<str>);

impl BasePath {
    /// The path, which is empty if none is set.
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Returns what follows this base path in `path`, or `None` if none is set or `path` is not under it.
    pub fn strip_from<'a>(&self, path: &'a str) -> Option<&'a str> {
        let rest = path.strip_prefix(self.as_str()).filter(|_| !self.0.is_empty())?;
        (rest.is_empty() || rest.starts_with('/')).then_some(rest)
    }
}

impl fmt::Display for BasePath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}

impl FromStr for BasePath {
    type Err = ProxySettingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let path = text.strip_suffix('/').unwrap_or(text);
        if path.is_empty() {
            return Ok(Self::default());
        }
        let is_segment = |segment: &str| !matches!(segment, "." | "..") && is_name(&segment.replace('~', "-"));
        let segments = path.strip_prefix('/').filter(|segments| segments.split('/').all(is_segment));
        match segments.and_then(|segments| segments.split('/').next()) {
            None => Err(ProxySettingError::Path(text.to_owned())),
            Some(first) if RESERVED_SEGMENTS.contains(&first) => Err(ProxySettingError::ReservedPath(first.to_owned())),
            Some(_) => Ok(Self(path.into())),
        }
    }
}

/// The proxies that may state a client's address, parsed from a comma-separated list of IP addresses and networks.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TrustedProxies(Vec<IpNet>);

impl TrustedProxies {
    /// Whether `address` is that of a trusted proxy.
    pub fn contains(&self, address: IpAddr) -> bool {
        self.0.iter().any(|network| network.contains(&address.to_canonical()))
    }

    /// Whether a connection from `peer` (`host:port`) comes from a trusted proxy.
    pub fn contains_peer(&self, peer: &str) -> bool {
        !self.0.is_empty() && peer.parse::<SocketAddr>().is_ok_and(|peer| self.contains(peer.ip()))
    }
}

impl FromStr for TrustedProxies {
    type Err = ProxySettingError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let network = |given: &str| {
            let parsed = given.parse().or_else(|_| given.parse::<IpAddr>().map(|ip| ip.to_canonical().into()));
            parsed.map_err(|_| ProxySettingError::Network(given.to_owned()))
        };
        items(text).map(network).collect::<Result<_, _>>().map(Self)
    }
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

fn is_name(text: &str) -> bool {
    !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b".-_".contains(&byte))
}

/// Whether `text` equals `pattern`, in which a `*` stands for one or more labels of a host name.
fn matches(pattern: &str, text: &str) -> bool {
    match pattern.split_once('*') {
        Some((start, end)) => text.strip_prefix(start).and_then(|rest| rest.strip_suffix(end)).is_some_and(is_name),
        None => pattern == text,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn wildcard_host_matches_only_subdomains() {
        let hosts: AllowedHosts = "MQ.internal, *.example.com".parse().unwrap();
        for allowed in ["mq.internal", "Mq.Internal.", "a.example.com", "a.b.example.com"] {
            assert!(hosts.contains(allowed), "{allowed}");
        }
        for other in ["example.com", "badexample.com", "a.example.com.evil", "evil/.example.com", "a.mq.internal"] {
            assert!(!hosts.contains(other), "{other}");
        }
        assert!("*".parse::<AllowedHosts>().unwrap().contains("any.name"));
        assert!("".parse::<AllowedHosts>().unwrap().is_empty());
        for invalid in ["https://mq", "mq:8080", "*example.com", "a.*.com"] {
            assert!(invalid.parse::<AllowedHosts>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn origin_matches_by_scheme_host_and_port() {
        let origins: AllowedOrigins = "http://LOCALHOST:8000/,https://*.example.com:443,http://[::1]".parse().unwrap();
        for allowed in ["http://localhost:8000", "https://app.example.com", "http://[::1]"] {
            assert!(origins.contains(allowed), "{allowed}");
        }
        for other in ["http://localhost", "http://app.example.com", "https://app.example.com:8443", "null"] {
            assert!(!origins.contains(other), "{other}");
        }
        for invalid in ["*", "https://*", "localhost:8000", "http://host/path", "ftp://host"] {
            assert!(invalid.parse::<AllowedOrigins>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn base_path_is_stripped_at_a_segment_boundary() {
        let base: BasePath = "/apps/mq/".parse().unwrap();
        let stripped = ["/apps/mq", "/apps/mq/v1/status", "/apps/mqtt", "/v1/status"].map(|path| base.strip_from(path));
        assert_eq!(stripped, [Some(""), Some("/v1/status"), None, None]);
        assert_eq!("/".parse::<BasePath>().unwrap().strip_from("/v1"), None);
        for invalid in ["mq", "//mq", "/a/../b", "/a b", "/a;b", "/a?b", "/v1", "/health/mq"] {
            assert!(invalid.parse::<BasePath>().is_err(), "{invalid}");
        }
    }

    #[test]
    fn proxies_are_addresses_or_networks() {
        let proxies: TrustedProxies = "10.0.0.0/8,192.0.2.1,fd00::/8".parse().unwrap();
        let peers = ["10.9.9.9:1", "[::ffff:192.0.2.1]:1", "[fd00::1]:1", "192.0.2.2:1", "host:1"];
        assert_eq!(peers.map(|peer| proxies.contains_peer(peer)), [true, true, true, false, false]);
        assert!("proxy.example.com".parse::<TrustedProxies>().is_err());
    }
}
