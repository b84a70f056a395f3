//! The operator's encryption keys, in the format of [age](https://age-encryption.org).

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;

use age::secrecy::ExposeSecret as _;
use age::stream::{StreamReader, StreamWriter};
use age::{DecryptError, Decryptor, Encryptor, pq, x25519};

use crate::error::{ObjectError, ObjectErrorKind};

/// The first bytes of everything that age has encrypted.
pub(crate) const AGE_MAGIC: &[u8] = b"age-encryption.org/";

/// The identities of a key file. The first one encrypts and all of them decrypt, so that keys can be rotated.
#[derive(Clone)]
pub struct Keys(Arc<Inner>);

struct Inner {
    identities: Vec<Box<dyn age::Identity + Send + Sync>>,
    recipient: Box<dyn age::Recipient + Send + Sync>,
    /// The public key of each identity.
    public: Vec<String>,
}

/// A key file is invalid. The message never has a part of a key.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BadKeys {
    /// It has only comments and empty lines.
    #[error("it has no key")]
    Empty,
    /// This line, counting from 1, is not an identity.
    #[error("line {0} is not an age identity, which starts with AGE-SECRET-KEY-")]
    Line(usize),
}

impl Keys {
    /// Parses an identity file, such as `age-keygen` writes.
    ///
    /// # Errors
    /// [`BadKeys`] unless each line is empty, a comment, or an X25519 or post-quantum identity.
    pub fn parse(text: &str) -> Result<Self, BadKeys> {
        let (mut identities, mut public) = (Vec::<Box<dyn age::Identity + Send + Sync>>::new(), Vec::new());
        let mut recipient: Option<Box<dyn age::Recipient + Send + Sync>> = None;
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if let Ok(identity) = line.parse::<x25519::Identity>() {
                public.push(identity.to_public().to_string());
                recipient.get_or_insert_with(|| Box::new(identity.to_public()));
                identities.push(Box::new(identity));
            } else if let Ok(identity) = line.parse::<pq::Identity>() {
                public.push(identity.to_public().to_string());
                recipient.get_or_insert_with(|| Box::new(identity.to_public()));
                identities.push(Box::new(identity));
            } else if !line.is_empty() && !line.starts_with('#') {
                return Err(BadKeys::Line(number));
            }
        }
        Ok(Self(Arc::new(Inner { identities, recipient: recipient.ok_or(BadKeys::Empty)?, public })))
    }

    /// Returns the text of a key file with a new post-quantum identity, from the operating system's randomness.
    pub fn generate() -> String {
        format!(
            "# An age identity for Restante. Keep it secret.\n{}\n",
            pq::Identity::generate().to_string().expose_secret()
        )
    }

    /// The public keys, starting with the one that encrypts.
    pub fn public(&self) -> &[String] {
        &self.0.public
    }

    pub(crate) fn encrypt<W: Write>(&self, output: W) -> io::Result<StreamWriter<W>> {
        let recipient: &dyn age::Recipient = &*self.0.recipient;
        Encryptor::with_recipients(std::iter::once(recipient)).map_err(io::Error::other)?.wrap_output(output)
    }
}

/// Starts to decrypt the object or file `name`.
pub(crate) fn decrypt<R: Read>(keys: Option<&Keys>, name: &str, input: R) -> Result<StreamReader<R>, ObjectError> {
    let keys = keys.ok_or_else(|| ObjectErrorKind::NoKey.of(name, ""))?;
    let identities = keys.0.identities.iter().map(|identity| &**identity as &dyn age::Identity);
    Decryptor::new(input).and_then(|decryptor| decryptor.decrypt(identities)).map_err(|error| match error {
        DecryptError::NoMatchingKeys => ObjectErrorKind::WrongKey.of(name, ""),
        _ => ObjectErrorKind::Damaged.of(name, "its encryption header is invalid"),
    })
}

impl fmt::Debug for Keys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Keys").field("count", &self.0.public.len()).finish()
    }
}

impl PartialEq for Keys {
    fn eq(&self, other: &Self) -> bool {
        self.public() == other.public()
    }
}

impl Eq for Keys {}
