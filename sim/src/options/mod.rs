//! Option coverage: every field of every operation, on every protocol, must be drawn by some workload.
//!
//! An *option* is one way to fill in one field, such as `native Attach.Attach.resumes.None` or
//! `GET /v1/clients query.local=true`. The set of all options is derived from the protocol's types and from the OpenAPI
//! document, so a new field is missing until a workload sends it. The options that were drawn are read from the bytes
//! that clients write, by the network that [`tap`] returns. Like probes, they do not affect the trace hash.

mod http;
mod native;
mod tap;

use std::collections::BTreeSet;
use std::sync::LazyLock;

pub use self::native::{command_samples, request_samples};
pub use self::tap::tap;
use crate::trace::coverage::Coverage;

static ALL: LazyLock<BTreeSet<String>> = LazyLock::new(|| native::all().into_iter().chain(http::all()).collect());

/// All options, in name order.
pub fn all() -> impl ExactSizeIterator<Item = &'static str> {
    ALL.iter().map(String::as_str)
}

/// The options that none of the runs in `coverage` drew, in name order.
pub fn missing(coverage: &Coverage) -> Vec<&'static str> {
    all().filter(|option| !coverage.options.contains(option)).collect()
}

/// Returns the option called `name`, if there is one.
fn find(name: &str) -> Option<&'static str> {
    ALL.get(name).map(String::as_str)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn options_are_derived_for_every_protocol() {
        let listed = all().collect::<Vec<_>>().join("\n");
        for option in [
            "native Attach.Attach.resumes.None",
            "native Attach.Attach.resumes.Some.Id",
            "native Goodbye",
            "native ChangeMembership.change.RemoveServer.force.false",
            "native ChangeMembership.change.RemoveServer.force.true",
            "native SendWithOptions.options.SendOptions.receipt.true",
            "native SendWithOptions.options.SendOptions.priority",
            "native SendWithOptions.to.AckAndSend.AckAndSend.results.ResultHeader.options.SendOptions.mandatory.true",
            "native SendWithOptions.to.Broadcast",
            "native Operate.operation.SetInbox.settings.InboxSettings.overflow.DropOldest",
            "POST /v1/backups",
            "POST /v1/messages header.idempotency-key",
            "POST /v1/messages query.receipt=delivered",
            "POST /v1/messages body.ttl_ms absent",
            "POST /v1/messages/batch body.messages[].to.all=clients",
            "GET /v1/clients query.local=false",
            "WebSocket ack frame.ranges[].from",
            "WebSocket send frame.headers.*",
            "WebSocket send frame.idempotency_key absent",
            "POST /share body.message_base64",
            "any route header.traceparent",
        ] {
            assert!(find(option).is_some(), "{option} is not among\n{listed}");
        }
        assert_eq!(missing(&Coverage::default()).len(), all().len());
    }
}
