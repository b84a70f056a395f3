//! The interface to an object store, such as S3.

use std::fmt::{self, Debug};
use std::io;

use crate::BoxFuture;

/// A store of immutable objects with names such as `a/b/c`.
///
/// A request may take any time. One that fails or is dropped may still take effect, even later. Every method fails with
/// [`io::ErrorKind::PermissionDenied`] if the store rejects the credentials, and with a [`Misconfigured`] as the inner
/// error if another setting is wrong. No method retries.
pub trait ObjectStore: Debug + Send + Sync + 'static {
    /// Stores an object atomically, unless its name is taken. It is durable on success. A store without conditional
    /// writes replaces the other object instead.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] if the name is taken, or another request is storing it.
    fn create(&self, name: &str, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>>;

    /// Stores an object atomically, whether or not its name is taken.
    fn replace(&self, name: &str, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>>;

    /// Whether there is an object with that name.
    fn contains(&self, name: &str) -> BoxFuture<'_, io::Result<bool>>;

    /// Whether the store is a directory. Requests to one are free, and succeed on the mount point once it is unmounted.
    fn is_directory(&self) -> bool;

    /// Creates the store if it is a directory that does not exist. No other request does, so they fail once it is gone.
    fn prepare(&self) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// Downloads an object.
    ///
    /// # Errors
    /// [`io::ErrorKind::NotFound`] if there is none with that name.
    fn get(&self, name: &str) -> BoxFuture<'_, io::Result<Vec<u8>>>;

    /// Lists the objects whose names start with `directory` and a slash, and sort after `after`, in any order.
    /// Unless `after` is empty, some services return too many or too few.
    fn list(&self, directory: &str, after: &str) -> BoxFuture<'_, io::Result<Vec<ObjectInfo>>>;

    /// Lists what the names of the objects have before their first slash, in any order.
    fn directories(&self) -> BoxFuture<'_, io::Result<Vec<String>>>;

    /// Deletes objects. A missing one is not an error.
    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, io::Result<()>>;

    /// Frees what uploads to `directory` left behind when their process was killed. Listings do not show that.
    fn remove_unfinished(&self, _directory: &str) -> BoxFuture<'_, io::Result<()>> {
        Box::pin(std::future::ready(Ok(())))
    }

    /// The store's URL or path, for messages.
    fn describe(&self) -> String;
}

/// An object in a listing.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct ObjectInfo {
    /// Its whole name.
    pub name: String,
    /// Its size in bytes.
    pub bytes: u64,
}

/// The setting that made a request fail, with what the store or the system said.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Misconfigured {
    /// The bucket or the directory does not exist.
    Location(String),
    /// The bucket is in another region.
    Region(String),
    /// The service's TLS certificate was rejected.
    Certificate(String),
}

impl fmt::Display for Misconfigured {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Self::Location(detail) | Self::Region(detail) | Self::Certificate(detail)) = self;
        f.write_str(detail)
    }
}

impl std::error::Error for Misconfigured {}
