//! The interface to an object store, such as S3.

use std::fmt::Debug;
use std::io;

use crate::BoxFuture;

/// A store of immutable objects with names such as `a/b/c`.
///
/// A request may take any time. One that fails or is dropped may still take effect, even later. Every method fails with
/// [`io::ErrorKind::PermissionDenied`] if the store rejects the credentials.
pub trait ObjectStore: Debug + Send + Sync + 'static {
    /// Stores an object atomically, unless its name is taken. It is durable on success.
    ///
    /// # Errors
    /// [`io::ErrorKind::AlreadyExists`] if the name is taken, or another request is storing it.
    fn create(&self, name: &str, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>>;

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
