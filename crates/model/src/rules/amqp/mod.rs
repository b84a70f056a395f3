//! The rules of AMQP: connections, exchanges, bindings and declared queues.

mod connections;
mod declarations;
mod exchange_sends;
mod lengths;
mod matching;
mod rerouting;
mod routing;
