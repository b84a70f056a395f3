//! [`StateMachine`](crate::StateMachine): the crate's public interface.

mod access;
mod monitoring;
mod queries;
pub(crate) mod state;
