//! Finds the clusters in a store, and tells them apart.

use std::collections::BTreeMap;
use std::sync::Arc;

use restante_broker::backup::RESTORE_INDEX_GAP;
use restante_encryption::AgeKeys;
use restante_object_format::{
    LogName, ManifestName, ObjectError, ObjectName as _, OriginName, ServerName, Store, Window,
};
use restante_runtime::ObjectStore;
use serde::Serialize;

use crate::common::failure::{Exit, Failure};
use crate::common::object_store::{KeyArgs, StoreArgs};
use crate::common::output::{grouped, print_stderr};

pub const LIST_HINT: &str = "`restante object-store list` shows what can be restored.";
/// Text output describes at most this many problems of a cluster. A wrong key can cause thousands.
const PROBLEMS_SHOWN: usize = 10;

/// The clusters that have objects in a store.
pub struct Clusters {
    pub location: String,
    pub all: Vec<Store>,
}

/// What tells a cluster from the others.
#[derive(Serialize)]
pub struct Identity {
    /// The names of the servers that have used the store.
    servers: Vec<String>,
    pub origin: Option<Origin>,
}

/// What a cluster was restored from. Version 0.2 recorded none of the details.
#[derive(Default, Serialize)]
pub struct Origin {
    cluster: Option<String>,
    /// The log index in that cluster of the restored state.
    index: Option<u64>,
    pub restored_at: Option<String>,
    /// The time of that cluster's last entry in this store, if it has entries that the copy lacks.
    pub continued_until: Option<String>,
}

/// A range of points in a backup.
#[derive(Serialize)]
pub struct Period {
    from: String,
    pub from_index: u64,
    to: String,
    pub to_index: u64,
}

impl Clusters {
    pub async fn open(backend: Arc<dyn ObjectStore>, keys: Option<AgeKeys>) -> Result<Self, Failure> {
        let keys = keys.map(AgeKeys::into_shared);
        let ids = Store::clusters(&*backend).await?;
        let all = ids.into_iter().map(|cluster| Store::new(backend.clone(), keys.clone(), cluster)).collect();
        Ok(Self { location: backend.describe(), all })
    }

    pub async fn named_by(store: &StoreArgs, key: &KeyArgs) -> Result<Self, Failure> {
        let backend = store.open()?.ok_or_else(|| Failure::new(Exit::Usage, "name the store with --object-store"))?;
        Self::open(backend, key.read()?).await
    }

    /// The clusters whose ids begin with `start`. Fails if there is none.
    pub fn matching(&self, start: Option<&str>) -> Result<Vec<Store>, Failure> {
        let location = &self.location;
        let start = start.unwrap_or_default();
        let found = Vec::from_iter(self.all.iter().filter(|it| it.cluster().to_string().starts_with(start)).cloned());
        match found[..] {
            [] if start.is_empty() => Err(Failure::new(Exit::BadData, format!("{location} has no cluster"))),
            [] => Err(Failure::new(Exit::Usage, format!("{location} has no cluster {start}")).hint(LIST_HINT)),
            _ => Ok(found),
        }
    }

    /// Like [`Self::matching`], without the folders that only `copy-topics` has written, unless all are such.
    pub async fn with_backups(&self, start: Option<&str>) -> Result<Vec<Store>, Failure> {
        let matching = self.matching(start)?;
        let mut used = Vec::new();
        for store in &matching {
            let is_used = matching.len() == 1
                || !store.list::<ManifestName>(None).await?.is_empty()
                || !store.list::<ServerName>(None).await?.is_empty()
                || !store.list::<LogName>(None).await?.is_empty();
            used.extend(is_used.then(|| store.clone()));
        }
        Ok(if used.is_empty() { matching } else { used })
    }

    pub async fn identify(&self, store: &Store) -> Result<Identity, ObjectError> {
        let markers = store.list::<ServerName>(None).await?.into_keys().filter(|name| *name != ServerName::ACCEPTED);
        let mut servers = Vec::new();
        for name in BTreeMap::from_iter(markers.map(|name| (name.replica_id, name))).into_values() {
            match store.get_diagnosed(name).await {
                Err(error) if error.kind.concerns_object() => {}
                marker => servers.push(marker?.server.to_string()),
            }
        }
        servers.sort();
        servers.dedup();
        Ok(Identity { servers, origin: self.origin_of(store).await? })
    }

    /// What the cluster of `store` was restored from, if it was.
    pub async fn origin_of(&self, store: &Store) -> Result<Option<Origin>, ObjectError> {
        let Some(name) = store.list::<OriginName>(None).await?.into_keys().next() else {
            let has_jumped = store.list::<ManifestName>(None).await?.keys().any(|it| it.index >= RESTORE_INDEX_GAP);
            return Ok(has_jumped.then(Origin::default));
        };
        let mut continued_until = None;
        if let Some(origin) = self.all.iter().find(|it| it.cluster() == name.cluster_id()) {
            let later = origin.list::<LogName>(None).await?.into_keys();
            continued_until = later.filter(|it| it.last > name.index && it.until.0 > 0).map(|it| it.until).max();
        }
        Ok(Some(Origin {
            cluster: Some(name.cluster_id().to_string()),
            index: Some(name.index),
            restored_at: Some(name.restored_at.to_string()),
            continued_until: continued_until.map(|until| until.to_string()),
        }))
    }
}

impl Identity {
    pub fn text(&self) -> String {
        let origin = self.origin.as_ref().map_or_else(|| "an original".to_owned(), Origin::text);
        if self.servers.is_empty() { origin } else { format!("servers {}; {origin}", self.servers.join(", ")) }
    }
}

impl Origin {
    pub fn text(&self) -> String {
        let Self { cluster: Some(cluster), index: Some(index), restored_at: Some(at), continued_until } = self else {
            return "probably a restored copy, whose origin is not recorded".to_owned();
        };
        let lacks =
            continued_until.as_ref().map(|until| format!("; it lacks what that cluster did from there until {until}"));
        format!("a copy of {cluster} at log index {}, restored at {at}{}", grouped(*index), lacks.unwrap_or_default())
    }
}

impl Period {
    pub fn new(Window { first, last }: &Window) -> Self {
        Self { from: first.1.to_string(), from_index: first.0, to: last.1.to_string(), to_index: last.0 }
    }

    pub fn text(&self) -> String {
        let Self { from, from_index, to, to_index } = self;
        format!("from {from} to {to} (log index {} to {})", grouped(*from_index), grouped(*to_index))
    }
}

/// The first of `problems`, and a line that counts the others.
pub fn abridged(problems: impl ExactSizeIterator<Item = String>) -> impl Iterator<Item = String> {
    let more = problems.len().saturating_sub(PROBLEMS_SHOWN);
    problems.take(PROBLEMS_SHOWN).chain((more > 0).then(|| format!("{} more", grouped(more as u64))))
}

pub fn warn_of_unusable(errors: &[ObjectError]) {
    let describe = |error: &ObjectError| match error.name.split('/').nth(1) {
        Some(LogName::DIRECTORY) => format!("an object of the log: {error}"),
        _ => format!("a snapshot: {error}"),
    };
    abridged(errors.iter().map(describe)).for_each(|line| print_stderr(&format!("warning: skipping {line}")));
}
