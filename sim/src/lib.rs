//! Deterministic simulation of Restante's servers and clients.
//!
//! A [`plan::Plan`] describes one run as text: the cluster, the workload and the faults. [`run::run`] executes it on
//! turmoil's hosts, with a simulated [`env::network`], an [`env::disk`] per server and a runtime for tasks, timers and
//! random numbers. A [`scenario::Scenario`] supplies the software on the hosts and its oracle; Restante's are the
//! `cluster` and the [`checkers`]. Clients record a [`history`] for the oracle. Every event is hashed into the
//! [`trace`], so two runs of a plan can be compared.
//!
//! ```
//! use restante_sim::{plan::Plan, run::{Verdict, run}, trace::TraceOutput, cluster::Cluster};
//!
//! // Three servers by default; `a` loses power for one second.
//! let plan: Plan = "seed 7\noperations 60\nduration 2s\nat 900ms for 1s crash a".parse().expect("a plan");
//! let outcome = run(&plan, &Cluster, TraceOutput::Discard);
//! assert_eq!(outcome.verdict, Verdict::Passed);
//! // A printed plan includes the defaults and parses back to the same plan.
//! assert_eq!(plan.to_string().parse(), Ok(plan));
//! ```
//!
//! Each module uses only those after it in this table.
//!
//! | module | responsibility |
//! |---|---|
//! | `main`, `cli` | the command line |
//! | `cluster` | Restante's scenario: the real servers and their operator |
//! | `workload` | draws the clients' calls, and records them |
//! | `transport` | translates a call into each protocol |
//! | [`checkers`] | Restante's oracle, which follows the reference model |
//! | [`report`], [`timeline`], [`recording`] | a run in detail, as text or as an HTML page |
//! | [`search`] | parallel runs, shrinking and the proptest strategy |
//! | [`explanation`] | what led to a failure |
//! | [`run`] | starts hosts, injects faults and steps through the stages |
//! | [`coverage`] | what runs have executed |
//! | [`scenario`] | the interface to the software under test |
//! | [`history`] | the clients' journal and the model's ledger |
//! | [`env`](mod@env) | the simulated runtime, clocks, network and disks |
//! | [`plan`] | the plan, its text, and its generation from a seed |
//! | [`verdict`], [`guarantee`] | the possible results of a run |
//! | [`observed`], [`trace`], [`rng`] | the hosts' events, their hash, and labelled RNGs |

// The cluster scenario is slow to compile, and neither the unit tests nor the fuzz targets need it.
#![cfg_attr(any(test, not(feature = "cluster")), allow(dead_code, reason = "used only by the cluster scenario"))]

pub mod checkers;
#[cfg(all(feature = "cluster", not(test)))]
pub mod cluster;
pub mod coverage;
pub mod env;
pub mod explanation;
pub mod guarantee;
pub mod history;
pub mod observed;
pub mod plan;
pub mod recording;
pub mod report;
pub mod rng;
pub mod run;
pub mod scenario;
pub mod search;
pub mod timeline;
pub mod trace;
#[cfg(all(feature = "cluster", not(test)))]
pub mod transport;
pub mod verdict;
#[cfg(all(feature = "cluster", not(test)))]
pub mod workload;
