//! What commands and timers do. A function that fails has changed nothing, unless it says otherwise.

mod amqp;
mod bridges;
mod cluster;
mod delivery;
mod destinations;
mod entries;
mod jobs;
pub(crate) mod kept;
mod mqtt;
mod previous;
mod requests;
mod sending;
mod timers;
mod validation;
mod work;

pub(crate) use self::amqp::policies::applicable;
