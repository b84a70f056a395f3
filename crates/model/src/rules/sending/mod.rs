//! How messages are accepted: producers, sends, delays and delivery receipts.

pub(super) mod delays;
mod gaps;
mod held;
pub(super) mod producers;
mod receipts;
pub(super) mod sends;
