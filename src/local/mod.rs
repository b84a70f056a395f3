//! Child processes: the local servers of `cluster`, `demo` and `bench`, and the programs that handle messages.

pub mod parent;
pub mod process;
pub mod program;
pub mod servers;
mod subprocesses;
