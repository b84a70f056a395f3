//! Reads, writes and lists the objects of one cluster.

use std::collections::BTreeMap;
use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use restante_proto::ClusterId;
use restante_runtime as runtime;
use restante_runtime::ObjectStore;

use crate::envelope::{decode, encode};
use crate::error::{ObjectError, ObjectErrorKind};
use crate::formats::TopicMessages;
use crate::keys::Keys;
use crate::names::{ObjectName, TopicName};

/// The objects of one cluster. Clones share their counters.
#[derive(Debug, Clone)]
pub struct Store {
    backend: Arc<dyn ObjectStore>,
    keys: Option<Arc<dyn Keys>>,
    cluster: ClusterId,
    transferred: Arc<Transferred>,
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
        Self { backend, keys, cluster, transferred: Arc::default() }
    }

    /// Lists the clusters that have objects in `backend`.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn clusters(backend: &dyn ObjectStore) -> Result<Vec<ClusterId>, ObjectError> {
        let names =
            backend.directories().await.map_err(|error| ObjectError::of_request(&backend.describe(), &error))?;
        let parse =
            |name: &String| u128::from_str_radix(name, 16).ok().map(ClusterId).filter(|id| id.to_string() == *name);
        let mut clusters: Vec<_> = names.iter().filter_map(parse).collect();
        clusters.sort_by_key(|cluster| cluster.0);
        Ok(clusters)
    }

    /// Opens the objects of every other cluster in the same store.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn others(&self) -> Result<Vec<Self>, ObjectError> {
        let others = Self::clusters(&*self.backend).await?.into_iter().filter(|cluster| *cluster != self.cluster);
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

    /// Stores an object unless its name is taken. In that case, returns the one that is there.
    ///
    /// # Errors
    /// [`ObjectError`] if a request fails, or the other object is unreadable. This one may still be stored.
    pub async fn create<N: ObjectName>(
        &self,
        name: N,
        contents: N::Contents,
    ) -> Result<Option<N::Contents>, ObjectError> {
        let (path, keys) = (self.name_of(name), self.keys.clone());
        let own_path = path.clone();
        let object = runtime::blocking(move || encode(&own_path, &contents, keys.as_deref())).await;
        let object = object.map_err(|error| self.failed(&path, &error))?;
        let bytes = object.len() as u64;
        match self.backend.create(&path, object).await {
            Ok(()) => {
                self.transferred.uploaded.fetch_add(bytes, Ordering::Relaxed);
                Ok(None)
            }
            // S3 also reports a conflict while the other upload is in progress, and that one may yet fail.
            Err(error) if error.kind() == io::ErrorKind::AlreadyExists => self.get(name).await.map(Some),
            Err(error) => Err(self.failed(&path, &error)),
        }
    }

    /// Downloads and verifies an object.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails, or the object is missing or unreadable.
    pub async fn get<N: ObjectName>(&self, name: N) -> Result<N::Contents, ObjectError> {
        let (path, keys) = (self.name_of(name), self.keys.clone());
        let object = self.backend.get(&path).await.map_err(|error| match error.kind() {
            io::ErrorKind::NotFound => ObjectErrorKind::Missing.of(&path, ""),
            _ => self.failed(&path, &error),
        })?;
        self.transferred.downloaded.fetch_add(object.len() as u64, Ordering::Relaxed);
        runtime::blocking(move || decode(&path, object, keys.as_deref())).await
    }

    /// Whether an object is encrypted as a new one would be. Downloads it if there are keys.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn has_current_key<N: ObjectName>(&self, name: N) -> Result<bool, ObjectError> {
        let (path, Some(keys)) = (self.name_of(name), &self.keys) else { return Ok(true) };
        Ok(keys.is_current(&self.backend.get(&path).await.map_err(|error| self.failed(&path, &error))?))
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

    /// Lists the objects of one kind that sort after `after`, with their sizes in bytes.
    ///
    /// # Errors
    /// [`ObjectError`] if the request fails.
    pub async fn list<N: ObjectName>(&self, after: Option<N>) -> Result<BTreeMap<N, u64>, ObjectError> {
        let directory = format!("{}/{}", self.cluster, N::DIRECTORY);
        let after = after.map(|after| self.name_of(after)).unwrap_or_default();
        let objects = self.backend.list(&directory, &after).await.map_err(|error| self.failed(&directory, &error))?;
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
        self.backend.delete(names).await.map_err(|error| self.failed(&first, &error))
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
