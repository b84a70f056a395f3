//! [`StateMachine`](crate::StateMachine): the crate's public interface.

pub(crate) mod access;
pub(crate) mod monitoring;
mod queries;
pub(crate) mod state;
