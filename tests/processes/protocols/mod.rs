//! AMQP, MQTT, and the rules that hold on every protocol.

mod amqp;
mod costs;
mod features;
mod formats;
pub(super) mod mqtt;
