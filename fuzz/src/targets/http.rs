//! Fuzzes the parsers of the unversioned HTTP routes. The first input line is the request target; the rest is the body.

use restante_http::legacy::{Fields, parse_peek_query};
use restante_proto::{Name, Offset, limits};

/// Parses `data` as an HTTP request.
pub fn http(data: &[u8]) {
    let line = data.split(|byte| *byte == b'\n').next().unwrap_or_default();
    let body = data.get(line.len() + 1..).unwrap_or_default();
    if let Some((_, query)) = String::from_utf8_lossy(line).split_once('?')
        && let Ok(options) = parse_peek_query(query)
    {
        assert!(options.wait <= limits::HTTP_WAIT_MAX);
    }
    fields(body);
}

fn fields(body: &[u8]) {
    let Ok(fields) = Fields::parse(body) else { return };
    for name in [fields.client(), fields.sender(), fields.receiver()].into_iter().flatten() {
        assert!(Name::is_valid(&name));
    }
    if let Ok(message) = fields.message() {
        assert!(message.len() <= limits::PAYLOAD_BYTES_MAX);
    }
    let _ = (fields.target_server(), fields.new_target_server());
    for field in ["registration", "epoch", "up_to"] {
        assert_eq!(fields.required_integer(field).ok(), fields.integer(field).ok().flatten());
    }
    let up_to = Offset(fields.integer("up_to").ok().flatten().unwrap_or(0));
    if let Ok(ranges) = fields.ranges(up_to) {
        assert!(ranges.len() <= limits::ACK_RANGES_MAX);
        let all: Vec<u64> = ranges.iter().flat_map(|(from, to)| [from.0, to.0]).collect();
        assert!(all.is_sorted() && all.first().is_none_or(|first| *first > up_to.0), "{all:?}");
    }
}
