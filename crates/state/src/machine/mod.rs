//! [`StateMachine`](crate::StateMachine): the crate's public interface.

pub(crate) mod access;
mod monitoring;
mod queries;
pub(crate) mod state;
