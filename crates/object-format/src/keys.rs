//! The interface to the operator's encryption keys. `restante-encryption` implements it.

use std::fmt::Debug;
use std::io;

use crate::error::ObjectError;

/// The first bytes of an encrypted object or backup file.
pub const AGE_MAGIC: &[u8] = b"age-encryption.org/";

/// Keys that encrypt and decrypt objects. Two sets are equal if their public keys are.
pub trait Keys: Debug + Send + Sync {
    /// The public keys, starting with the one that encrypts.
    fn public(&self) -> &[String];

    /// Encrypts `plain` with the first key. The result starts with [`AGE_MAGIC`].
    ///
    /// # Errors
    /// Fails if that key cannot encrypt.
    fn encrypt(&self, plain: &[u8]) -> io::Result<Vec<u8>>;

    /// Whether `object` is encrypted for the first key.
    fn is_current(&self, object: &[u8]) -> bool;

    /// Verifies and decrypts the object `name`.
    ///
    /// # Errors
    /// [`ObjectError`] if it is damaged, or encrypted for none of these keys.
    fn decrypt(&self, name: &str, object: &[u8]) -> Result<Vec<u8>, ObjectError>;
}

impl PartialEq for dyn Keys {
    fn eq(&self, other: &Self) -> bool {
        self.public() == other.public()
    }
}

impl Eq for dyn Keys {}
