//! Runs a session on a socket and connects it to the application's futures.

mod background;
pub(crate) mod dialer;
pub(crate) mod driver;
pub(crate) mod send_waiter;
pub(crate) mod shared;
mod waitlist;
