//! Checks queues, retained topics and the limits of work by example. `crates/model` has the generated histories.

mod cluster;
mod fixture;
mod monitoring;
mod rules;
mod settings;
mod work;
