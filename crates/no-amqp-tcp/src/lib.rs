//! Stands in for `amq-protocol-tcp`, which `amq-protocol` always depends on but only re-exports.
//!
//! The original connects clients. It would add two more crates to the build, and the network features of `rustix`.
