//! Deterministic simulation of Restante's servers and clients.
//!
//! A [`plan::Plan`] describes one run as text: the cluster, the workload and the faults. [`run::run`] executes it on
//! turmoil's hosts, with a simulated [`env::network`], an [`env::disk`] per server and a runtime for tasks, timers and
//! random numbers. A [`scenario::Scenario`] supplies the software on the hosts and its oracle; Restante's are the
//! `workloads` and the [`checkers`]. Clients record a [`history`] for the oracle. Every event is hashed into the
//! [`trace`], so two runs of a plan can be compared.
//!
//! ```
//! use restante_sim::{plan::Plan, run::{Verdict, run}, trace::TraceOutput, workloads::Cluster};
//!
//! // Three servers by default; `a` loses power for one second.
//! let plan: Plan = "seed 7\nmessages 20\nat 900ms for 1s crash a".parse().expect("a plan");
//! let outcome = run(&plan, &Cluster, TraceOutput::Discard);
//! assert_eq!(outcome.verdict, Verdict::Passed);
//! // A printed plan includes the defaults and parses back to the same plan.
//! assert_eq!(plan.to_string().parse(), Ok(plan));
//! ```
//!
//! For debugging, [`recording`] captures a run in detail. [`report::text`] prints the recording as text and
//! [`report`] renders it as an HTML page.

// The cluster scenario is slow to compile, and neither the unit tests nor the fuzz targets need it.
#![cfg_attr(any(test, not(feature = "cluster")), allow(dead_code, reason = "used only by the cluster scenario"))]

pub mod checkers;
pub mod env;
pub mod guarantee;
pub mod history;
pub mod observed;
pub mod options;
pub mod plan;
pub mod recording;
pub mod report;
pub mod rng;
pub mod run;
pub mod scenario;
pub mod search;
pub mod timeline;
pub mod toy;
pub mod trace;
pub mod verdict;
#[cfg(all(feature = "cluster", not(test)))]
pub mod workloads;
