//! Internal objects: registrations and producers that implement other features, and that users never see.
//!
//! Each kind has a reserved part of its identifier space, so every layer recognises one without a lookup.
//!
//! - A **reply inbox** receives the replies to one requester. Its name ends in `.replies-` and 16 hexadecimal digits.
//! - The **anonymous sender** owns the producers of those who send without registering. Its name is [`ANONYMOUS`].
//! - An **internal producer** is opened by a server for a sender that has no producer of its own. The top 47 bits of
//!   the request id that opens it are set.

use crate::limits;
use crate::types::{BadName, Name, RequestId};

/// The sender's name for messages from a process that has not registered. Opening a producer for it always works, but
/// it cannot be registered or sent to.
pub const ANONYMOUS: &str = "anonymous";

/// Separates the requester's name from the random suffix in the name of a reply inbox.
const REPLY_INFIX: &str = ".replies-";
/// Hexadecimal digits in the random suffix.
const REPLY_DIGITS: usize = 16;

/// The lowest request id that opens an internal producer. A random id is this large with probability 2^-47.
pub const INTERNAL_REQUEST_ID_MIN: RequestId = RequestId::MAX << 81;

/// Builds the name of a reply inbox for the requester `from`.
///
/// # Errors
/// Never fails in practice, because `from` is valid and is truncated to fit.
pub fn reply_name(from: &Name, random: u64) -> Result<Name, BadName> {
    let suffix = format!("{REPLY_INFIX}{random:016x}");
    let prefix = &from[..from.floor_char_boundary(limits::NAME_BYTES_MAX - suffix.len())];
    Name::new(&format!("{prefix}{suffix}"))
}

/// The requester's name, possibly truncated, if `name` is that of a reply inbox.
pub fn requester_of(name: &str) -> Option<&str> {
    let (rest, random) = name.split_at_checked(name.len().checked_sub(REPLY_DIGITS)?)?;
    rest.strip_suffix(REPLY_INFIX).filter(|_| random.bytes().all(|byte| byte.is_ascii_hexdigit()))
}

/// Whether `name` is reserved for a reply inbox.
pub fn is_reply_name(name: &str) -> bool {
    requester_of(name).is_some()
}

/// Spells a user's name as one segment of the name of a client or a queue. Different users get different segments. None
/// has a slash, or reads as the name of a dead-letter queue, a reply inbox, a shared subscription or an assigned client.
pub(crate) fn escape_segment(user: &str) -> String {
    let mut segment = user.replace('%', "%25").replace('/', "%2F");
    if segment.starts_with('$') {
        segment.replace_range(..1, "%24");
    }
    if let Some(dot) = segment.strip_suffix(".dlq").or_else(|| requester_of(&segment)).map(str::len) {
        segment.replace_range(dot..=dot, "%2E");
    }
    segment
}

/// Turns a random id into a request id that opens an internal producer.
pub fn internal_request_id(id: RequestId) -> RequestId {
    id | INTERNAL_REQUEST_ID_MIN
}

/// Whether `request_id` opens an internal producer.
pub fn is_internal_request_id(request_id: RequestId) -> bool {
    request_id >= INTERNAL_REQUEST_ID_MIN
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_generated_names_are_reply_names() {
        let name = |from: &str| reply_name(&Name::new(from).expect("a name"), 7).expect("a name");
        assert_eq!(requester_of(&name("alice")), Some("alice"));
        assert_eq!(requester_of(&name(&"x".repeat(255))), Some(&*"x".repeat(230)));
        assert_eq!(requester_of(&name(&"€".repeat(85))), Some(&*"€".repeat(76)));
        for ordinary in ["alice", "alice.replies-7", "alice.replies-000000000000000g", "0000000000000000", "ééééééééx"]
        {
            assert!(!is_reply_name(ordinary), "{ordinary}");
        }
    }
}
