//! Benchmark workloads, shared by `restante bench` and the comparison with other brokers in `benches/peers`.
//!
//! A [`Bench`] runs one [`Workload`]. It reaches the broker through a [`Target`], and its processes through a
//! [`Cluster`]. Each sender and recipient has a connection of its own, so the workloads measure what an application
//! would see. Every message has a unique id, and each result counts those that were lost or duplicated.
//!
//! In results, `confirm` is publish ack latency, `e2e` is delivery latency, and `broker` means server.

mod clock;
mod common;
mod latency;
mod ledger;
mod meter;
mod pacer;
mod payload;
mod plan;
pub mod report;
mod restante;
mod sender;
mod sink;
mod target;
mod workloads;

pub use common::Progress;
pub use latency::Latency;
pub use meter::{Meter, Usage};
pub use payload::{HEADER_BYTES, Id, PayloadGenerator};
pub use plan::{BATCH_PAIRS, BATCHES_IN_FLIGHT, Plan, WORKER_PREFETCH, WORKERS, Workload};
pub use restante::{PERMISSIONS, Restante};
pub use restante_proto::Name;
pub use sink::Sink;
pub use target::{BatchAck, Cluster, ConsumerTask, Producer, PublishAck, Target};
pub use workloads::Bench;
