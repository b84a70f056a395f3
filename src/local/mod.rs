//! Local servers that run as child processes, for `cluster`, `demo` and `bench`.

pub mod process;
pub mod servers;
