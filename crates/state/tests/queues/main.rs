//! Checks queues, retained topics and the limits of work by example. `crates/model` has the generated histories.

mod cluster;
mod continuations;
mod dispatch;
mod fixture;
mod incidents;
mod jobs;
mod monitoring;
mod quotas;
mod relations;
mod releases;
mod rules;
mod schedules;
mod settings;
mod standstills;
mod tasks;
mod work;
mod workers;
