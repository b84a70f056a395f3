//! Parsers for argument values: addresses, ports, durations, sizes, headers, topics and places in a topic.

use std::collections::BTreeSet;
use std::fmt;
use std::net::IpAddr;
use std::str::FromStr;
use std::time::Duration;

use restante_proto::limits;
use restante_proto::messaging::mqtt_topic::respell;
use restante_proto::messaging::retention::Start;
use restante_proto::messaging::topic::Spelling;
use restante_proto::routing::Value;
use restante_proto::{BadName, Name, NameKind, Offset, ServerAddress, Timestamp};
use restante_runtime as runtime;

use crate::common::output::print_stderr;

/// A list of server addresses: `HOST:PORT,…`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Servers(pub Vec<String>);

impl FromStr for Servers {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let servers = text.split(',').map(|s| address(s.trim())).collect::<Result<Vec<_>, _>>()?;
        Ok(Self(servers))
    }
}

/// All servers of a cluster, `NAME=HOST:PORT,…`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ClusterList(pub Vec<ServerAddress>);

impl FromStr for ClusterList {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let mut servers = Vec::new();
        let mut names = BTreeSet::new();
        let mut addresses = BTreeSet::new();
        for part in text.split(',') {
            let ServerAddress { name, address } = server(part)?;
            if !names.insert(name.clone()) {
                return Err(format!("two servers are named {name}"));
            }
            if !addresses.insert(address.clone()) {
                return Err(format!("two servers have the address {address}"));
            }
            servers.push(ServerAddress { name, address });
        }
        Ok(Self(servers))
    }
}

/// Parses `NAME=HOST:PORT`.
pub fn server(text: &str) -> Result<ServerAddress, String> {
    let (name, at) =
        text.trim().split_once('=').ok_or_else(|| format!("{text:?} is not NAME=HOST:PORT, e.g. a=127.0.0.1:8080"))?;
    Ok(ServerAddress { name: Name::server(name).map_err(|e| e.to_string())?, address: address(at)? })
}

/// A list of distinct local ports: `8080,8081,…`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Ports(pub Vec<u16>);

impl FromStr for Ports {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        let mut ports = Vec::new();
        for part in text.split(',') {
            let port = port(part.trim())?;
            if ports.contains(&port) {
                return Err(format!("port {port} is listed twice"));
            }
            ports.push(port);
        }
        Ok(Self(ports))
    }
}

fn port(text: &str) -> Result<u16, String> {
    text.parse().ok().filter(|p| *p != 0).ok_or_else(|| format!("{text:?} is not a port: use 1 to 65535"))
}

/// Parses the label of a zone, which is spelled like the name of a server.
pub fn zone(text: &str) -> Result<Name, String> {
    Name::server(text).map_err(|_| format!("{text:?} is not a zone: use 1 to 64 letters, digits, `.`, `_` and `-`"))
}

/// Validates a `HOST:PORT` address.
pub fn address(text: &str) -> Result<String, String> {
    let (host, port_text) =
        text.rsplit_once(':').ok_or_else(|| format!("{text:?} is not HOST:PORT, e.g. 127.0.0.1:8080"))?;
    port(port_text)?;
    let bare_ipv6 = host.contains(':') && !(host.starts_with('[') && host.ends_with(']'));
    if host.is_empty() || bare_ipv6 || host.contains(char::is_whitespace) {
        return Err(format!("{text:?} is not HOST:PORT, e.g. 127.0.0.1:8080 or [::1]:8080"));
    }
    if text.len() > limits::ADDRESS_BYTES_MAX {
        return Err(format!("an address can be at most {} bytes long, not {}", limits::ADDRESS_BYTES_MAX, text.len()));
    }
    Ok(text.to_owned())
}

/// Whether the host of a `HOST:PORT` address is `localhost` or a loopback IP address.
pub fn is_loopback(address: &str) -> bool {
    let host = address.rsplit_once(':').map_or(address, |(host, _)| host);
    let host = host.trim_start_matches('[').trim_end_matches(']');
    host.eq_ignore_ascii_case("localhost") || host.parse::<IpAddr>().is_ok_and(|ip| ip.to_canonical().is_loopback())
}

/// The longest accepted duration. Longer ones could overflow in time arithmetic.
const DURATION_MAX: Duration = Duration::from_secs(100 * 365 * 24 * 60 * 60);

/// Parses a non-zero duration with a unit, such as `50ms`.
pub fn duration(text: &str) -> Result<Duration, String> {
    let duration =
        humantime::parse_duration(text).map_err(|e| format!("{e}; include a unit, e.g. 50ms, 10s or 5min"))?;
    if duration.is_zero() {
        Err("must be greater than zero".to_owned())
    } else if duration > DURATION_MAX {
        Err("must be shorter than 100 years".to_owned())
    } else {
        Ok(duration)
    }
}

/// Parses a range of durations, such as `150ms..300ms`.
pub fn duration_range(text: &str) -> Result<(Duration, Duration), String> {
    let (from, to) = text.split_once("..").ok_or("expected MIN..MAX, e.g. 150ms..300ms")?;
    let from = duration(from.trim())?;
    let to = duration(to.trim())?;
    if from < to { Ok((from, to)) } else { Err("MAX must be longer than MIN".to_owned()) }
}

/// A size in bytes. Its `Display` output parses back to the same value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Size(pub u64);

impl FromStr for Size {
    type Err = String;
    fn from_str(text: &str) -> Result<Self, String> {
        bytes(text).map(Self)
    }
}

impl fmt::Display for Size {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (unit, bytes) in [("GiB", 1 << 30), ("MiB", 1 << 20), ("KiB", 1 << 10)] {
            if self.0 > 0 && self.0.is_multiple_of(bytes) {
                return write!(f, "{}{unit}", self.0 / bytes);
            }
        }
        write!(f, "{}B", self.0)
    }
}

/// Parses a size: `65536`, `64KiB`, `1.5GiB`, `100MB`.
fn bytes(text: &str) -> Result<u64, String> {
    let wrong = || format!("{text:?} is not a size: use bytes, or a number with KiB, MiB, GiB, kB, MB or GB");
    let unit_at = text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len());
    let (number, unit) = text.split_at(unit_at);
    let unit = match unit.trim().to_ascii_lowercase().as_str() {
        "" | "b" => 1_u64,
        "kib" | "k" => 1 << 10,
        "mib" | "m" => 1 << 20,
        "gib" | "g" => 1 << 30,
        "tib" | "t" => 1 << 40,
        "kb" => 1_000,
        "mb" => 1_000_000,
        "gb" => 1_000_000_000,
        "tb" => 1_000_000_000_000,
        _ => return Err(wrong()),
    };
    if let Ok(whole) = number.parse::<u64>() {
        return whole.checked_mul(unit).ok_or_else(wrong);
    }
    let bytes = number.parse::<f64>().map_err(|_| wrong())? * unit as f64;
    // `f64` cannot represent every integer above 2^53.
    if bytes < (1_u64 << 53) as f64 { Ok(bytes as u64) } else { Err(wrong()) }
}

/// Parses a `NAME=VALUE` header.
pub fn header(text: &str) -> Result<(String, String), String> {
    match text.split_once('=') {
        Some((name, value)) if !name.is_empty() => Ok((name.to_owned(), value.to_owned())),
        _ => Err("expected NAME=VALUE, e.g. --header kind=greeting".to_owned()),
    }
}

/// Parses a `NAME=VALUE` argument of a queue or a binding. A value that is not a JSON integer, boolean, string or null is text.
pub fn argument(text: &str) -> Result<(String, Value), String> {
    let (name, text) =
        header(text).map_err(|_| "expected NAME=VALUE, with one such pair for each argument".to_owned())?;
    let value = match serde_json::from_str(&text) {
        Ok(serde_json::Value::Null) => Value::Void,
        Ok(serde_json::Value::Bool(value)) => Value::Bool(value),
        Ok(serde_json::Value::String(quoted)) => Value::Text(quoted),
        Ok(other) if let Some(integer) = other.as_i64() => Value::Integer(integer),
        _ => Value::Text(text),
    };
    Ok((name, value))
}

/// Validates a routing key or a binding key.
pub fn routing_key(text: &str) -> Result<String, &'static str> {
    (text.len() <= restante_proto::limits::ROUTING_KEY_BYTES_MAX)
        .then(|| text.to_owned())
        .ok_or("expected at most 255 bytes")
}

/// Parses a topic, or a filter with wildcards.
pub fn filter(text: &str) -> Result<Name, BadName> {
    NameKind::Topic.parse(text).or_else(|_| NameKind::Filter.parse(text))
}

/// Warns if a topic or a filter has what MQTT reads as a wildcard or a separator. It is valid, but names another topic.
pub fn warn_of_mqtt_spelling(filter: &str) {
    if let Some(native) = with_native_wildcards(filter) {
        print_stderr(&format!(
            "warning: # and + are not wildcards here, so {filter} matches only a topic of that name; did you mean '{native}'?"
        ));
    } else if let Some(native) = with_native_separators(filter) {
        print_stderr(&format!("warning: / does not separate levels here; for MQTT's {filter}, write '{native}'"));
    }
}

/// The native spelling of an MQTT topic with several levels.
fn with_native_separators(topic: &str) -> Option<String> {
    respell(topic, Spelling::Mqtt).ok().filter(|_| topic.contains('/'))
}

/// The native spelling of a filter that has MQTT's wildcards, whether its levels are separated by dots or by slashes.
fn with_native_wildcards(filter: &str) -> Option<String> {
    let levels: Vec<&str> = filter.split(['.', '/']).collect();
    let native = |level| match level {
        "+" => "*",
        "#" => ">",
        text => text,
    };
    let converted: Vec<&str> = levels.iter().copied().map(native).collect();
    (converted != levels).then(|| converted.join("."))
}

/// Parses a timestamp in RFC 3339, or a date, which means its start in UTC.
pub fn instant(text: &str) -> Result<Timestamp, &'static str> {
    let parsed = text.parse().or_else(|_| format!("{text}T00:00:00Z").parse());
    parsed.map_err(|_| "expected a date such as 2030-01-31, or a timestamp in RFC 3339 such as 2030-01-31T09:00:00Z")
}

/// Parses an [`instant`], or a duration before now by this machine's clock.
pub fn past(text: &str) -> Result<Timestamp, &'static str> {
    let ago = |age: Duration| Timestamp(runtime::unix_millis().saturating_sub(age.as_millis() as u64));
    let parsed = instant(text).or_else(|_| duration(text).map(ago));
    parsed.map_err(
        |_| "expected an age such as 1h, a date such as 2030-01-31, or a timestamp such as 2030-01-31T09:00:00Z",
    )
}

/// Parses where to start in a retained topic: `earliest`, `latest`, an offset, or a [`past`] time.
pub fn start(text: &str) -> Result<Start, &'static str> {
    match (text, text.parse(), past(text)) {
        ("earliest", ..) => Ok(Start::Earliest),
        ("latest", ..) => Ok(Start::Latest),
        (_, Ok(offset @ 1..), _) => Ok(Start::Offset(Offset(offset))),
        (_, _, Ok(instant)) => Ok(Start::Time(instant)),
        _ => Err("expected earliest, latest, an offset from 1, an age such as 1h, a date such as 2030-01-31, \
                  or a timestamp such as 2030-01-31T09:00:00Z"),
    }
}

/// Borrows names or other strings as a list of `&str`.
pub fn strs(items: &[impl std::ops::Deref<Target = str>]) -> Vec<&str> {
    items.iter().map(|item| &**item).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn filters_may_be_plain_topics() {
        assert!(["orders.new", "orders.*", "orders.>"].into_iter().all(|text| filter(text).is_ok()));
        assert!(filter("or>").is_err());
    }

    #[test]
    fn starts_are_words_offsets_instants_or_ages() {
        assert_eq!(start("latest"), Ok(Start::Latest));
        assert_eq!(start("17"), Ok(Start::Offset(Offset(17))));
        assert_eq!(start("1970-01-01T00:00:01Z"), Ok(Start::Time(Timestamp(1000))));
        assert_eq!(start("1970-01-02"), Ok(Start::Time(Timestamp(86_400_000))));
        assert!(matches!(start("1h"), Ok(Start::Time(instant)) if instant.0 > 0));
        assert!(["0", "-1", "-1h", "yesterday", "2030-02-30"].into_iter().all(|text| start(text).is_err()));
    }

    #[test]
    fn mqtt_wildcards_are_recognized_with_either_separator() {
        assert_eq!(with_native_wildcards("orders.#").as_deref(), Some("orders.>"));
        assert_eq!(with_native_wildcards("sensors/+/t").as_deref(), Some("sensors.*.t"));
        assert!(
            ["orders.>", "a/b", "c++.news", "issue.#7"].into_iter().all(|text| with_native_wildcards(text).is_none())
        );
    }

    #[test]
    fn addresses_have_a_host_and_a_port() {
        for valid in ["127.0.0.1:8080", "localhost:1", "[::1]:8080", "server-1.example:65535"] {
            assert_eq!(address(valid).as_deref(), Ok(valid));
        }
        for bad in ["", "8080", "127.0.0.1", ":8080", "host:0", "host:65536", "host:http", "::1:8080", "a b:1"] {
            assert!(address(bad).is_err(), "{bad}");
        }
        assert!(address(&format!("{}:1", "h".repeat(300))).is_err());
    }

    #[test]
    fn detects_loopback_addresses() {
        for inside in ["127.0.0.1:1", "127.8.9.1:1", "localhost:1", "[::1]:1", "[::ffff:127.0.0.1]:1"] {
            assert!(is_loopback(inside), "{inside}");
        }
        for outside in ["0.0.0.0:1", "10.0.0.1:1", "[::]:1", "example.org:1", "localhost.example.org:1"] {
            assert!(!is_loopback(outside), "{outside}");
        }
    }

    #[test]
    fn cluster_list_rejects_duplicates() {
        let list: ClusterList = "a=127.0.0.1:1, b=127.0.0.1:2".parse().unwrap();
        assert_eq!(list.0.len(), 2);
        assert_eq!(list.0[1].name.as_str(), "b");
        for bad in ["", "a", "a=1", "a=h:1,a=h:2", "a=h:1,b=h:1", "a=h:1,", "ä=h:1"] {
            assert!(bad.parse::<ClusterList>().is_err(), "{bad}");
        }
    }

    #[test]
    fn port_list_rejects_duplicates() {
        assert_eq!("1, 2,65535".parse(), Ok(Ports(vec![1, 2, 65535])));
        for bad in ["", "0", "1,1", "1,,2", "65536", "-1"] {
            assert!(bad.parse::<Ports>().is_err(), "{bad}");
        }
    }

    #[test]
    fn durations_need_a_unit_and_an_order() {
        assert_eq!(duration("50ms"), Ok(Duration::from_millis(50)));
        assert!(duration("50").is_err());
        assert!(duration("0s").is_err());
        assert!(duration("99y").is_ok() && duration("100y").is_err());
        assert_eq!(duration_range("150ms..300ms"), Ok((Duration::from_millis(150), Duration::from_millis(300))));
        for bad in ["150ms", "300ms..150ms", "1s..1s", "..", "1..2"] {
            assert!(duration_range(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn sizes_accept_binary_and_decimal_units() {
        assert_eq!(bytes("0"), Ok(0));
        assert_eq!(bytes("64KiB"), Ok(65536));
        assert_eq!(bytes("1.5 GiB"), Ok(3 << 29));
        assert_eq!(bytes("100MB"), Ok(100_000_000));
        for size in [0, 1, 1000, 1 << 10, 3 << 20, 1 << 30, (1 << 30) + 1] {
            assert_eq!(Size(size).to_string().parse(), Ok(Size(size)), "a displayed size parses back");
        }
        for bad in ["", "MiB", "1 parsec", "-1", "1e9", "1.2.3", "99999999999999999999", "18014398509481984TiB"] {
            assert!(bytes(bad).is_err(), "{bad}");
        }
    }

    #[test]
    fn slashes_suggest_the_native_topic() {
        assert_eq!(with_native_separators("h/t").as_deref(), Some("h.t"));
        assert_eq!(with_native_separators("h.t"), None);
    }
}
