//! Why an object cannot be read or written.

use std::io;

use restante_runtime::Misconfigured;

/// A failed request to the object store.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{name}: {kind}{}{detail}", if detail.is_empty() { "" } else { ": " })]
pub struct ObjectError {
    /// The object, or the directory that was listed.
    pub name: String,
    /// The cause.
    pub kind: ObjectErrorKind,
    /// What the store or the decoder said, if anything. It may name the bucket, so it is only for operators.
    pub detail: String,
}

/// The cause of an [`ObjectError`].
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum ObjectErrorKind {
    /// The store is unreachable, or has answered with an error. A retry may succeed.
    #[error("the request to the object store failed")]
    Unavailable,
    /// The store has no space.
    #[error("the object store is full")]
    Full,
    /// The store rejects the credentials, or they lack a permission.
    #[error("the object store denied access")]
    Denied,
    /// There is no such bucket or directory.
    #[error("the object store does not exist")]
    NoStore,
    /// The request was signed for, or sent to, another region than the bucket's.
    #[error("the bucket is in another region")]
    WrongRegion,
    /// The service's TLS certificate was rejected.
    #[error("the certificate of the object store is not trusted")]
    Untrusted,
    /// There is no such object.
    #[error("the object is missing")]
    Missing,
    /// The object is not what was written.
    #[error("the object is damaged")]
    Damaged,
    /// The object is encrypted, and there is no key.
    #[error("it is encrypted, and no --encryption-key is set")]
    NoKey,
    /// The object is encrypted for another key.
    #[error("it is encrypted with another key than --encryption-key")]
    WrongKey,
    /// A newer version has written the object.
    #[error("it was written by a newer version")]
    NewerFormat,
    /// Requests for the object keep failing while others work, as with a bad sector or an archived object.
    #[error("the object store does not return this object")]
    Inaccessible,
}

impl ObjectErrorKind {
    /// What an operator can do, as a sentence.
    pub fn action(self) -> &'static str {
        match self {
            Self::Unavailable => "Check that the object store is up, and that its location and endpoint are right.",
            Self::Full => "Free space in the object store, or lower --backup-retention.",
            Self::Denied => "Check the credentials, and that they may get, put, list and delete objects.",
            Self::NoStore => {
                "Check --object-store. Create the bucket, or mount the directory. If it replaces a cluster's store, also run \
                 `restante object-store accept`."
            }
            Self::WrongRegion => "Set AWS_REGION to the region of the bucket.",
            Self::Untrusted => {
                "Set AWS_CA_BUNDLE to a PEM file with the certificate of the store's CA. The store's own certificate must be \
                 current, and name the endpoint's host."
            }
            Self::Missing | Self::Damaged => "Put the object back from a copy or an earlier version of the bucket.",
            Self::NoKey | Self::WrongKey => {
                "Add the key that it was written with to the file of --encryption-key, which may have several."
            }
            Self::Inaccessible => {
                "Check the permissions and the storage class of the object, or put it back from a copy."
            }
            Self::NewerFormat => "Use that version.",
        }
    }

    /// Whether the store has answered, and the fault lies with this one object, so that others may be readable.
    pub fn concerns_object(self) -> bool {
        matches!(
            self,
            Self::Missing | Self::Damaged | Self::NoKey | Self::WrongKey | Self::NewerFormat | Self::Inaccessible
        )
    }

    /// An error of this kind for the object or file `name`. `detail` may be empty.
    pub fn of(self, name: &str, detail: impl ToString) -> ObjectError {
        ObjectError { name: name.to_owned(), kind: self, detail: detail.to_string() }
    }
}

impl ObjectError {
    /// Classifies the error of a request for `name`. Only a download can find that an object is missing.
    pub(crate) fn of_request(name: &str, error: &io::Error) -> Self {
        let kind = match (error.kind(), error.get_ref().and_then(|inner| inner.downcast_ref())) {
            (_, Some(Misconfigured::Location(_))) => ObjectErrorKind::NoStore,
            (_, Some(Misconfigured::Region(_))) => ObjectErrorKind::WrongRegion,
            (_, Some(Misconfigured::Certificate(_))) => ObjectErrorKind::Untrusted,
            (io::ErrorKind::PermissionDenied, _) => ObjectErrorKind::Denied,
            (io::ErrorKind::StorageFull, _) => ObjectErrorKind::Full,
            _ => ObjectErrorKind::Unavailable,
        };
        kind.of(name, error)
    }
}
