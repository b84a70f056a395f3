//! The operator's encryption keys, in the format of [age](https://age-encryption.org).

use std::fmt;
use std::io::{self, Read, Write};
use std::sync::Arc;

use age::secrecy::ExposeSecret as _;
use age::stream::{StreamReader, StreamWriter};
use age::{DecryptError, Decryptor, Encryptor, pq, x25519};
use restante_object_format::{Keys, ObjectError, ObjectErrorKind};

/// The identities of a key file. The first one encrypts and all of them decrypt, so that keys can be rotated.
#[derive(Clone)]
pub struct AgeKeys(Arc<Inner>);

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

impl AgeKeys {
    /// Parses an identity file, such as `age-keygen` writes.
    ///
    /// # Errors
    /// [`BadKeys`] unless each line is empty, a comment, or an X25519 or post-quantum identity.
    pub fn parse(text: &str) -> Result<Self, BadKeys> {
        let mut identities = Vec::<Box<dyn age::Identity + Send + Sync>>::new();
        let mut public = Vec::new();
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

    /// Shares these keys with a store or a broker.
    pub fn into_shared(self) -> Arc<dyn Keys> {
        Arc::new(self)
    }

    /// Starts to encrypt to `output`.
    pub(crate) fn writer<W: Write>(&self, output: W) -> io::Result<StreamWriter<W>> {
        let recipient: &dyn age::Recipient = &*self.0.recipient;
        Encryptor::with_recipients(std::iter::once(recipient)).map_err(io::Error::other)?.wrap_output(output)
    }

    /// Starts to decrypt the object or file `name`.
    pub(crate) fn reader<R: Read>(&self, name: &str, input: R) -> Result<StreamReader<R>, ObjectError> {
        let identities = self.0.identities.iter().map(|identity| &**identity as &dyn age::Identity);
        Decryptor::new(input).and_then(|decryptor| decryptor.decrypt(identities)).map_err(|error| match error {
            DecryptError::NoMatchingKeys => ObjectErrorKind::WrongKey.of(name, ""),
            _ => ObjectErrorKind::Damaged.of(name, "its encryption header is invalid"),
        })
    }
}

impl Keys for AgeKeys {
    fn public(&self) -> &[String] {
        &self.0.public
    }

    fn encrypt(&self, plain: &[u8]) -> io::Result<Vec<u8>> {
        // age adds a header of under 2 KiB, and 16 bytes per 64 KiB.
        let mut writer = self.writer(Vec::with_capacity(2048 + plain.len() + plain.len() / 4096))?;
        writer.write_all(plain)?;
        writer.finish()
    }

    fn is_current(&self, object: &[u8]) -> bool {
        let first = self.0.identities.iter().take(1).map(|identity| &**identity as &dyn age::Identity);
        Decryptor::new(object).and_then(|decryptor| decryptor.decrypt(first)).is_ok()
    }

    fn decrypt(&self, name: &str, object: &[u8]) -> Result<Vec<u8>, ObjectError> {
        let mut plain = Vec::with_capacity(object.len());
        let read = self.reader(name, object)?.read_to_end(&mut plain);
        read.map(|_| plain).map_err(|_| ObjectErrorKind::Damaged.of(name, "its authentication tag does not match"))
    }
}

impl fmt::Debug for AgeKeys {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AgeKeys").field("count", &self.0.public.len()).finish()
    }
}
