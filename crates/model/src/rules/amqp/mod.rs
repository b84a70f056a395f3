//! The rules of AMQP: connections, exchanges, bindings and declared queues.

mod connections;
mod declarations;
mod dry_run;
mod exchange_sends;
pub(super) mod lengths;
pub(crate) mod matching;
mod overdraft;
mod parked;
pub(crate) mod policies;
mod rerouting;
mod routing;
