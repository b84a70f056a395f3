//! Sends, resends, relayed publishes and request/reply.

mod relay;
pub(crate) mod request_reply;
mod resend;
pub(crate) mod send;
