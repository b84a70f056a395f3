//! The properties of the class `basic`, and the header that holds each.

use restante_proto::request::command::CORRELATION_ID;
use restante_proto::routing::headers::{self, CONTENT_TYPE, PRIORITY, TYPES};

/// Stands for a short string among the type letters of [`PROPERTIES`].
pub(super) const SHORT: u8 = 0;

/// The header and the type letter of each property, in the order of a frame.
pub(super) const PROPERTIES: [(&str, u8); 14] = [
    (CONTENT_TYPE, SHORT),
    ("amqp-content-encoding", SHORT),
    (TYPES, b'F'),
    ("amqp-delivery-mode", b'B'),
    (PRIORITY, b'B'),
    (CORRELATION_ID, SHORT),
    ("amqp-reply-to", SHORT),
    ("amqp-expiration", SHORT),
    ("amqp-message-id", SHORT),
    ("amqp-timestamp", b'T'),
    ("amqp-type", SHORT),
    (headers::USER_ID, SHORT),
    ("amqp-app-id", SHORT),
    ("amqp-cluster-id", SHORT),
];

// Positions in `PROPERTIES`.
pub(super) const TABLE: usize = 2;
pub(super) const REPLY_TO: usize = 6;
pub(super) const EXPIRATION: usize = 7;
pub(super) const USER_ID: usize = 11;

/// The table entries with further routing keys. Consumers see only the first.
pub(super) const CC: &str = "CC";
pub(super) const BCC: &str = "BCC";

/// The table entry with the size of a gap. It concerns one delivery, so a publisher's entry of this name is dropped.
pub(super) const MISSED_COUNT: &str = "x-missed-count";

/// The flag of the property at `position`.
pub(super) fn flag(position: usize) -> u16 {
    0x8000 >> position
}
