//! Encrypts objects and backup files with [age](https://age-encryption.org).
//!
//! Only the CLI depends on this crate. The broker uses [`AgeKeys`] through the trait [`restante_object_format::Keys`], so
//! the simulator is built without `age`.

mod files;
mod keys;
#[cfg(test)]
mod tests;

pub use files::{EncryptingDisk, open_file};
pub use keys::{AgeKeys, BadKeys};
