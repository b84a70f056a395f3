//! [`StateMachine`](crate::StateMachine): the crate's public interface.

pub(crate) mod access;
mod connections;
mod monitoring;
mod queries;
pub(crate) mod state;
