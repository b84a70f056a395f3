//! Reads, writes and lists the objects of one cluster.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;
use restante_proto::{ClusterId, Name};
use restante_runtime as runtime;
use restante_runtime::{Instant, ObjectStore};

use crate::envelope::{decode, encode};
use crate::error::{ObjectError, ObjectErrorKind};
use crate::formats::{ServerMarker, TopicMessages};
use crate::keys::Keys;
use crate::names::{ObjectName, ServerName, TopicName};
use crate::retry::RetryPolicy;

/// The objects of one cluster. Clones share their counters. Requests are retried by a [`RetryPolicy`].
#[derive(Debug, Clone)]
pub struct Store {
    backend: Arc<dyn ObjectStore>,
    keys: Option<Arc<dyn Keys>>,
    cluster: ClusterId,
    transferred: Arc<Transferred>,
    retry: RetryPolicy,
    /// For each type of [`Request`], since when all have failed.
    outages: Arc<[Mutex<Option<Instant>>; 4]>,
}

#[derive(Clone, Copy)]
enum Request {
    Put,
    Get,
    List,
    Delete,
}

/// Counters of a [`Store`].
#[derive(Debug, Default)]
pub struct Transferred {
    /// Bytes that were stored.
    pub uploaded: AtomicU64,
    /// Bytes that were received.
    pub downloaded: AtomicU64,
    /// Requests that failed.
    pub failures: AtomicU64,
}

impl Store {
    /// Opens the objects of `cluster`, without a request. New ones are encrypted if there are `keys`.
    pub fn new(backend: Arc<dyn ObjectStore>, keys: Option<Arc<dyn Keys>>, cluster: ClusterId) -> Self {
        Self { backend, keys, cluster, transferred: Arc::default(), retry: RetryPolicy::LONG, outages: Arc::default() }
    }

    /// A clone that retries by `retry`. The default is [`RetryPolicy::LONG`].
    #[must_use]
    pub fn with_retry(&self, retry: RetryPolicy) -> Self {
        Self { retry, ..self.clone() }
    }

    /// Lists the clusters that have objects in `backend`.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn clusters(backend: &dyn ObjectStore) -> Result<Vec<ClusterId>, ObjectError> {
        RetryPolicy::FIRST_CONTACT.run(&Mutex::default(), || Self::clusters_once(backend)).await
    }

    /// Like [`Self::clusters`], without retries.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn clusters_once(backend: &dyn ObjectStore) -> Result<Vec<ClusterId>, ObjectError> {
        let names =
            backend.directories().await.map_err(|error| ObjectError::of_request(&backend.describe(), &error))?;
        Ok(Self::parse_clusters(&names))
    }

    fn parse_clusters(names: &[String]) -> Vec<ClusterId> {
        let parse =
            |name: &String| u128::from_str_radix(name, 16).ok().map(ClusterId).filter(|id| id.to_string() == *name);
        let mut clusters: Vec<_> = names.iter().filter_map(parse).collect();
        clusters.sort_by_key(|cluster| cluster.0);
        clusters
    }

    /// Opens the objects of every other cluster in the same store.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn others(&self) -> Result<Vec<Self>, ObjectError> {
        let names = self.request(Request::List, &self.backend.describe(), || self.backend.directories()).await?;
        let others = Self::parse_clusters(&names).into_iter().filter(|cluster| *cluster != self.cluster);
        Ok(others.map(|cluster| Self { cluster, ..self.clone() }).collect())
    }

    /// The cluster whose objects these are.
    pub fn cluster(&self) -> ClusterId {
        self.cluster
    }

    /// The counters.
    pub fn transferred(&self) -> &Transferred {
        &self.transferred
    }

    /// The whole name of an object.
    pub fn name_of<N: ObjectName>(&self, name: N) -> String {
        format!("{}/{}/{}", self.cluster, N::DIRECTORY, name.path())
    }

    fn failed(&self, name: &str, error: &io::Error) -> ObjectError {
        self.transferred.failures.fetch_add(1, Ordering::Relaxed);
        ObjectError::of_request(name, error)
    }

    async fn request<T, F: Future<Output = io::Result<T>>>(
        &self,
        request: Request,
        name: &str,
        send: impl Fn() -> F,
    ) -> Result<T, ObjectError> {
        let attempt = || async { send().await.map_err(|error| self.failed(name, &error)) };
        self.retry.run(&self.outages[request as usize], attempt).await
    }

    async fn encode<N: ObjectName>(&self, name: N, contents: N::Contents) -> Result<Vec<u8>, ObjectError> {
        let path = self.name_of(name);
        let keys = self.keys.clone();
        let object = runtime::blocking(move || encode(&path, &contents, keys.as_deref())).await;
        object.map_err(|error| self.failed(&self.name_of(name), &error))
    }

    /// Stores an object unless its name is taken. In that case, returns the one that is there, which an earlier attempt
    /// of this call may have stored.
    ///
    /// # Errors
    /// [`ObjectError`] if a request fails, or the other object is unreadable. This one may still be stored.
    pub async fn create<N: ObjectName>(
        &self,
        name: N,
        contents: N::Contents,
    ) -> Result<Option<N::Contents>, ObjectError> {
        let path = self.name_of(name);
        let object = self.encode(name, contents).await?;
        let create =
            || async { unless(io::ErrorKind::AlreadyExists, self.backend.create(&path, object.clone()).await) };
        if self.request(Request::Put, &path, create).await?.is_none() {
            // S3 also reports a conflict while the other upload is in progress, and that one may yet fail.
            return self.get(name).await.map(Some);
        }
        self.transferred.uploaded.fetch_add(object.len() as u64, Ordering::Relaxed);
        Ok(None)
    }

    /// Stores a marker again, so that a lifecycle rule counts its age from now.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn renew(&self, name: ServerName, marker: ServerMarker) -> Result<(), ObjectError> {
        let path = self.name_of(name);
        let object = self.encode(name, marker).await?;
        self.request(Request::Put, &path, || self.backend.replace(&path, object.clone())).await
    }

    /// Declares that this is the cluster's store, although it lacks objects that the cluster has stored.
    ///
    /// # Errors
    /// [`ObjectError`] if a request fails.
    pub async fn accept(&self) -> Result<(), ObjectError> {
        let marker = ServerMarker { server: Name::new("accepted").expect("the name is valid"), keys: Vec::new() };
        self.prepare().await?;
        self.with_retry(RetryPolicy::FIRST_CONTACT).renew(ServerName::ACCEPTED, marker).await
    }

    /// Whether an object exists.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn contains<N: ObjectName>(&self, name: N) -> Result<bool, ObjectError> {
        let path = self.name_of(name);
        self.request(Request::Get, &path, || self.backend.contains(&path)).await
    }

    /// See [`ObjectStore::is_directory`].
    pub fn is_directory(&self) -> bool {
        self.backend.is_directory()
    }

    /// Downloads and verifies an object.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails, or the object is missing or unreadable.
    pub async fn get<N: ObjectName>(&self, name: N) -> Result<N::Contents, ObjectError> {
        let path = self.name_of(name);
        let keys = self.keys.clone();
        let get = || async { unless(io::ErrorKind::NotFound, self.backend.get(&path).await) };
        let object =
            self.request(Request::Get, &path, get).await?.ok_or_else(|| ObjectErrorKind::Missing.of(&path, ""))?;
        self.transferred.downloaded.fetch_add(object.len() as u64, Ordering::Relaxed);
        runtime::blocking(move || decode(&path, object, keys.as_deref())).await
    }

    /// Like [`Self::get`], for a caller that may do without the object. If the request fails although the store answers
    /// another, the error is [`ObjectErrorKind::Inaccessible`].
    ///
    /// # Errors
    /// As for [`Self::get`].
    pub async fn get_diagnosed<N: ObjectName>(&self, name: N) -> Result<N::Contents, ObjectError> {
        let has_failed = |error: &ObjectError| !error.kind.concerns_object();
        let error = match self.get(name).await {
            Err(error) if has_failed(&error) => error,
            result => return result,
        };
        let once = self.with_retry(RetryPolicy { timeout: std::time::Duration::ZERO, ..self.retry });
        let once = Self { outages: Arc::default(), ..once };
        // Any name serves, because "missing" is an answer too.
        if once.get(ServerName::ACCEPTED).await.is_err_and(|error| has_failed(&error)) {
            return Err(error);
        }
        // An outage may have ended just now.
        match once.get(name).await {
            Err(error) if has_failed(&error) => Err(ObjectError { kind: ObjectErrorKind::Inaccessible, ..error }),
            result => result,
        }
    }

    /// Whether an object is encrypted as a new one would be. Downloads it if there are keys.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn has_current_key<N: ObjectName>(&self, name: N) -> Result<bool, ObjectError> {
        let path = self.name_of(name);
        let Some(keys) = &self.keys else { return Ok(true) };
        Ok(keys.is_current(&self.request(Request::Get, &path, || self.backend.get(&path)).await?))
    }

    /// Like [`Self::get`], and falls back on the other clusters. A restored cluster reads the objects of its origin until
    /// it has copied them. The random part of the name identifies them.
    ///
    /// # Errors
    /// As for [`Self::get`].
    pub async fn get_inherited(&self, name: TopicName) -> Result<TopicMessages, ObjectError> {
        let mut error = match self.get(name).await {
            Err(error) if error.kind.concerns_object() => error,
            own => return own,
        };
        for other in self.others().await? {
            match other.get(name).await {
                Err(ObjectError { kind: ObjectErrorKind::Missing, .. }) => {}
                Err(unreadable) if unreadable.kind.concerns_object() => error = unreadable,
                inherited => return inherited,
            }
        }
        Err(error)
    }

    /// Lists the objects of one kind that sort after `after`, with their sizes in bytes. With `after`, some services
    /// leave out objects.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn list<N: ObjectName>(&self, after: Option<N>) -> Result<BTreeMap<N, u64>, ObjectError> {
        let directory = format!("{}/{}", self.cluster, N::DIRECTORY);
        let after = after.map(|after| self.name_of(after)).unwrap_or_default();
        let mut objects = self.request(Request::List, &directory, || self.backend.list(&directory, &after)).await?;
        objects.retain(|object| object.name > after);
        let parse = |name: &str| N::parse(name.strip_prefix(&directory)?.strip_prefix('/')?);
        Ok(objects.iter().filter_map(|object| Some((parse(&object.name)?, object.bytes))).collect())
    }

    /// Deletes objects.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails. Any of them may still be deleted.
    pub async fn delete<N: ObjectName>(&self, names: Vec<N>) -> Result<(), ObjectError> {
        let names: Vec<_> = names.into_iter().map(|name| self.name_of(name)).collect();
        let Some(first) = names.first().cloned() else { return Ok(()) };
        self.request(Request::Delete, &first, || self.backend.delete(names.clone())).await
    }

    /// See [`ObjectStore::prepare`].
    ///
    /// # Errors
    /// [`ObjectError`] if the directory cannot be created.
    pub async fn prepare(&self) -> Result<(), ObjectError> {
        self.backend.prepare().await.map_err(|error| self.failed(&self.cluster.to_string(), &error))
    }

    /// See [`ObjectStore::remove_unfinished`].
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn remove_unfinished(&self) -> Result<(), ObjectError> {
        let directory = self.cluster.to_string();
        self.backend.remove_unfinished(&directory).await.map_err(|error| self.failed(&directory, &error))
    }
}

/// Turns an error of the `expected` kind into `None`, because it is an answer and must not be retried.
fn unless<T>(expected: io::ErrorKind, result: io::Result<T>) -> io::Result<Option<T>> {
    result.map(Some).or_else(|error| if error.kind() == expected { Ok(None) } else { Err(error) })
}
