//! The [`ObjectStore`] of a real server: a bucket of an S3-compatible service, or a directory.
//!
//! Requests run on a thread of their own, so that signing and encrypting large objects never delays the server's tasks.
//! The only conditional request is a `PUT` with `If-None-Match: *`, because services disagree on the others.

#![allow(clippy::disallowed_methods, reason = "this crate implements a runtime trait on the operating system")]

mod directory;
mod error;
mod profile;
mod s3;
#[cfg(test)]
mod tests;
mod transport;

use std::future::Future;
use std::io;
use std::path::PathBuf;
use std::sync::Arc;

use futures::{StreamExt as _, TryStreamExt as _, stream};
use object_store::path::Path;
use object_store::{GetOptions, GetRange, ObjectMeta, ObjectStoreExt as _, PutMode};
use restante_runtime::{BoxFuture, ObjectInfo, ObjectStore};
use tokio::runtime::Runtime;
use tokio::sync::Semaphore;

use crate::error::to_io_error;
use crate::s3::Bucket;

/// Maximum number of downloads in progress, and of other requests. One that hangs keeps its memory, and in a directory also
/// a thread. Clients cause downloads, so those must not keep the backup from writing.
const REQUESTS_MAX: usize = 32;

type Client = Arc<dyn object_store::ObjectStore>;

/// The location of a store is invalid.
#[derive(Debug, thiserror::Error)]
#[error("invalid object store {location}: {reason}")]
pub struct BadLocation {
    location: String,
    reason: String,
}

#[derive(Debug, Clone)]
enum Backend {
    S3(Arc<Bucket>),
    /// Opened for each request, so that a server starts although the directory is unavailable.
    Directory(PathBuf),
}

/// An S3 bucket or a directory.
#[derive(Debug)]
pub struct RealObjectStore {
    location: String,
    backend: Backend,
    /// `None` only while it is dropped.
    runtime: Option<Runtime>,
    downloads: Arc<Semaphore>,
    requests: Arc<Semaphore>,
}

impl RealObjectStore {
    /// Prepares to use `location`, which is `s3://BUCKET/PREFIX` or the path of a directory, without contacting it.
    ///
    /// The region and the credentials of a bucket come from the `AWS_*` environment variables, `~/.aws` or the machine's role.
    /// `endpoint` is the URL of a service other than AWS, and defaults to `AWS_ENDPOINT_URL`.
    ///
    /// # Errors
    /// [`BadLocation`] for another scheme, an invalid bucket, prefix or endpoint, or an endpoint for a directory.
    pub fn new(location: &str, endpoint: Option<&str>) -> Result<Self, BadLocation> {
        let bad = |reason: &dyn ToString| BadLocation { location: location.to_owned(), reason: reason.to_string() };
        let backend = match location.split_once("://") {
            Some(("s3", rest)) => Backend::S3(Arc::new(Bucket::new(rest, endpoint).map_err(|reason| bad(&reason))?)),
            Some(_) => return Err(bad(&"use s3://BUCKET/PREFIX or the path of a directory")),
            None if endpoint.is_some() => return Err(bad(&"a directory has no endpoint; use s3://BUCKET/PREFIX")),
            None => Backend::Directory(std::path::absolute(location).map_err(|error| bad(&error))?),
        };
        let mut builder = tokio::runtime::Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).thread_name("object-store").enable_all().build();
        Ok(Self {
            location: location.to_owned(),
            backend,
            runtime: Some(runtime.map_err(|error| bad(&error))?),
            downloads: Arc::new(Semaphore::new(REQUESTS_MAX)),
            requests: Arc::new(Semaphore::new(REQUESTS_MAX)),
        })
    }

    /// Runs `work` to its end on the store's thread, even if the returned future is dropped.
    fn spawn<T: Send + 'static>(
        &self,
        permits: &Arc<Semaphore>,
        work: impl Future<Output = io::Result<T>> + Send + 'static,
    ) -> BoxFuture<'_, io::Result<T>> {
        let permits = permits.clone();
        Box::pin(async move {
            let permit = permits.acquire_owned().await.map_err(io::Error::other)?;
            let runtime = self.runtime.as_ref().ok_or_else(|| io::Error::other("the object store is closed"))?;
            let task = runtime.spawn(async move {
                let _permit = permit;
                work.await
            });
            task.await.map_err(io::Error::other)?
        })
    }

    fn put(&self, name: &str, bytes: Vec<u8>, mode: PutMode) -> BoxFuture<'_, io::Result<()>> {
        let path = Path::from(name);
        let backend = self.backend.clone();
        self.request(&self.requests, async move |client: Client| match backend {
            Backend::S3(bucket) => bucket.put(&path, bytes.into(), mode).await,
            Backend::Directory(_) => client.put_opts(&path, bytes.into(), mode.into()).await.map(drop),
        })
    }

    fn request<T, F>(
        &self,
        permits: &Arc<Semaphore>,
        request: impl FnOnce(Client) -> F + Send + 'static,
    ) -> BoxFuture<'_, io::Result<T>>
    where
        T: Send + 'static,
        F: Future<Output = object_store::Result<T>> + Send,
    {
        let backend = self.backend.clone();
        self.spawn(permits, async move {
            let client = match backend {
                Backend::S3(bucket) => bucket.client.clone(),
                Backend::Directory(path) => tokio::task::spawn_blocking(move || directory::client(&path)).await??,
            };
            request(client).await.map_err(to_io_error)
        })
    }
}

impl Drop for RealObjectStore {
    fn drop(&mut self) {
        self.runtime.take().into_iter().for_each(Runtime::shutdown_background);
    }
}

impl ObjectStore for RealObjectStore {
    fn prepare(&self) -> BoxFuture<'_, io::Result<()>> {
        let Backend::Directory(path) = self.backend.clone() else { return Box::pin(std::future::ready(Ok(()))) };
        self.spawn(&self.requests, async move { tokio::task::spawn_blocking(move || directory::create(&path)).await? })
    }

    fn create(&self, name: &str, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        self.put(name, bytes, PutMode::Create)
    }

    fn replace(&self, name: &str, bytes: Vec<u8>) -> BoxFuture<'_, io::Result<()>> {
        self.put(name, bytes, PutMode::Overwrite)
    }

    fn contains(&self, name: &str) -> BoxFuture<'_, io::Result<bool>> {
        let path = Path::from(name);
        self.request(&self.requests, async move |client: Client| match client.head(&path).await {
            Err(object_store::Error::NotFound { .. }) => Ok(false),
            result => result.map(|_| true),
        })
    }

    fn is_directory(&self) -> bool {
        matches!(self.backend, Backend::Directory(_))
    }

    fn get(&self, name: &str) -> BoxFuture<'_, io::Result<Vec<u8>>> {
        let path = Path::from(name);
        self.request(&self.downloads, move |client| download(client, path))
    }

    fn list(&self, directory: &str, after: &str) -> BoxFuture<'_, io::Result<Vec<ObjectInfo>>> {
        let prefix = Path::from(directory);
        let after = Some(after).filter(|after| !after.is_empty()).map(Path::from);
        self.request(&self.requests, async move |client: Client| {
            let objects = match &after {
                Some(after) => client.list_with_offset(Some(&prefix), after),
                None => client.list(Some(&prefix)),
            };
            let info = |ObjectMeta { location, size, .. }| ObjectInfo { name: location.into(), bytes: size };
            objects.map_ok(info).try_collect().await
        })
    }

    fn directories(&self) -> BoxFuture<'_, io::Result<Vec<String>>> {
        self.request(&self.requests, async |client: Client| {
            Ok(client.list_with_delimiter(None).await?.common_prefixes.into_iter().map(String::from).collect())
        })
    }

    fn delete(&self, names: Vec<String>) -> BoxFuture<'_, io::Result<()>> {
        self.request(&self.requests, async move |client: Client| {
            let mut results = client.delete_stream(stream::iter(names).map(|name| Ok(Path::from(name))).boxed());
            while let Some(result) = results.next().await {
                match result {
                    Ok(_) | Err(object_store::Error::NotFound { .. }) => {}
                    Err(error) => return Err(error),
                }
            }
            Ok(())
        })
    }

    fn remove_unfinished(&self, directory: &str) -> BoxFuture<'_, io::Result<()>> {
        let Backend::Directory(root) = &self.backend else { return Box::pin(std::future::ready(Ok(()))) };
        let path = root.join(directory);
        self.spawn(&self.requests, async move {
            tokio::task::spawn_blocking(move || directory::remove_staged(&path)).await?
        })
    }

    fn describe(&self) -> String {
        self.location.clone()
    }
}

/// Downloads an object. A transfer that breaks after some progress continues from there.
async fn download(client: Client, path: Path) -> object_store::Result<Vec<u8>> {
    let mut response = client.get(&path).await?;
    if matches!(response.payload, object_store::GetResultPayload::File(..)) {
        return Ok(response.bytes().await?.into());
    }
    let version = response.meta.e_tag.clone();
    let mut bytes = Vec::new();
    loop {
        let start = bytes.len();
        let received = response.into_stream().map_ok(|chunk| bytes.extend_from_slice(&chunk)).try_collect::<()>().await;
        let Err(error) = received else { return Ok(bytes) };
        if bytes.len() == start {
            return Err(error);
        }
        let rest = GetOptions { range: Some(GetRange::Offset(bytes.len() as u64)), ..GetOptions::default() };
        response = client.get_opts(&path, rest).await.ok().filter(|rest| rest.meta.e_tag == version).ok_or(error)?;
    }
}
