//! Deterministic simulation of Restante's servers and clients.
//!
//! A [`plan::Plan`] describes one run as text: the cluster, the workload and the faults. [`run::run`] executes it on
//! turmoil's [`network`], with a simulated [`disk`] per server and a simulated runtime for tasks, timers and random
//! numbers. A [`scenario::Scenario`] supplies the software on the hosts. Clients record a [`history`], which the
//! [`oracle`] checks against the guarantees. Every event is hashed into the [`trace`], so two runs of a plan can be
//! compared.
//!
//! ```
//! use restante_sim::{cluster::Cluster, plan::Plan, run::{Verdict, run}, trace::TraceOutput};
//!
//! // Three servers by default; `a` loses power for one second.
//! let plan: Plan = "seed 7\nmessages 20\nat 900ms for 1s crash a".parse().expect("a plan");
//! let outcome = run(&plan, &Cluster, TraceOutput::Discard);
//! assert_eq!(outcome.verdict, Verdict::Passed);
//! // A printed plan includes the defaults and parses back to the same plan.
//! assert_eq!(plan.to_string().parse(), Ok(plan));
//! ```
//!
//! For debugging, [`record`] captures a run in detail. [`explain`] prints the recording as text and [`report`] renders
//! it as an HTML page.

// The cluster scenario is slow to compile, and neither the unit tests nor the fuzz targets need it.
#![cfg_attr(any(test, not(feature = "cluster")), allow(dead_code, reason = "used only by the cluster scenario"))]

#[cfg(all(feature = "cluster", not(test)))]
mod aside;
pub mod check;
#[cfg(all(feature = "cluster", not(test)))]
pub mod cluster;
mod context;
pub mod disk;
pub mod explain;
pub mod failure;
pub mod history;
pub mod network;
pub mod oracle;
pub mod plan;
pub mod random;
pub mod reach;
pub mod record;
pub mod report;
pub mod run;
pub mod scenario;
pub mod search;
mod send_key;
pub mod shrink;
pub mod story;
pub mod symptom;
pub mod toy;
pub mod trace;
pub mod world;
