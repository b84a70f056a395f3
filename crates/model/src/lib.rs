//! The reference model: an executable specification of the replicated state and of the gate.
//!
//! [`Model::apply`] follows any log and explains each entry as [`Step`]s with [`Event`]s. [`Model::answer`] answers
//! queries, and [`Model::meets`] decides what a user may do. The model handles one message at a time and finds
//! everything by scanning. It takes types, encodings, the syntax of names and limits from `restante-proto`, and shares
//! no code with the state machine. A clone takes constant time, so a checker can keep the state after every entry.
//!
//! | module | contents |
//! |---|---|
//! | `state` | the data, all of it public |
//! | `rules` | what commands and timers do, one file per concept; start at `entries` |
//! | `answers` | what queries return |
//! | `permissions`, `logins`, [`needs`] | the gate |
//! | `event` | what the model reports |
//! | [`conformance`] | compares the state machine with the model |
//! | [`differential`] | generates histories for that comparison |
//!
//! # Work that spans entries
//!
//! The state machine reports where it has stopped and resumed each kind of [`Work`], and [`Model::apply_reported`] does
//! exactly that part of it. `rules/work.rs` has the rules that those reports must keep.
//!
//! # What is not modelled
//!
//! - **Work limits that are never lowered, and large capacity limits.** These are: an ack of more than a prefetch window,
//!   1,024 idle producers or reassigned clients per command, 20,000 forgotten results per entry, and the limits on
//!   settlements and resent receipts. The model does all that at once, and knows no fixed limit of 4,096 objects
//!   or more. A log that reaches one is reported as a mismatch. `crates/state/tests` covers
//!   them by example.
//! - **What a server measures or buffers**: rates, histories, the window of presence events, and the size of a page in
//!   bytes. See [`normalize`].
//! - **Standstills**, which depend on what one server has observed. `crates/state/tests` covers them by example.
//! - **The cursor of a search.** [`Model::search`] has the jobs of all its pages.

mod answers;
#[cfg(feature = "conformance")]
pub mod conformance;
#[cfg(feature = "conformance")]
pub mod differential;
mod display;
mod event;
mod filters;
mod holdings;
mod logins;
pub mod needs;
mod permissions;
mod rules;
mod state;
mod table;

pub use answers::{Messages, normalize};
pub use event::*;
pub use filters::covers;
pub use holdings::{Budget, Holding};
pub use needs::Need;
pub use permissions::Grant;
pub use state::*;
pub use table::Table;
