//! [`StateMachine`](crate::StateMachine): the crate's public interface.

pub(crate) mod access;
mod monitoring;
pub(crate) mod pause;
mod queries;
pub(crate) mod state;
