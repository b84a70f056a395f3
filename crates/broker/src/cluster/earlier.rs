//! Looks for an earlier cluster in the object store, before empty servers bootstrap a new one.
//!
//! If all volumes are missing at once, the store is the only witness of the real cluster.

use std::time::Duration;

use restante_object_format::{ObjectErrorKind, Store};
use restante_proto::Name;
use restante_runtime as runtime;
use restante_runtime::{Instant, ObjectStore};

/// How long a finding against the bootstrap stands before the store is listed again. Services charge for listings.
const FINDING_LIFETIME: Duration = Duration::from_secs(2);
/// Maximum number of cluster ids in a message.
const NAMED_CLUSTERS_MAX: usize = 3;

/// The search for earlier clusters, with its last finding.
#[derive(Debug, Default)]
pub(super) struct EarlierClusters {
    finding: Option<(Instant, String)>,
}

impl EarlierClusters {
    /// Returns why the server `first` must not bootstrap a cluster beside `store`, and what to do. Returns `None` only
    /// after a fresh listing.
    pub async fn obstacle(&mut self, store: &dyn ObjectStore, first: &Name) -> Option<String> {
        if self.finding.as_ref().is_none_or(|(at, _)| runtime::now() >= *at + FINDING_LIFETIME) {
            self.finding = find(store, first).await.map(|finding| (runtime::now(), finding));
        }
        self.finding.as_ref().map(|(_, finding)| finding.clone())
    }
}

async fn find(store: &dyn ObjectStore, first: &Name) -> Option<String> {
    let location = store.describe();
    let consent =
        format!("To start a new, empty cluster nevertheless, run `restante prepare --new-cluster` on {first}");
    match Store::clusters_once(store).await {
        Ok(clusters) if clusters.is_empty() => None,
        Ok(clusters) => {
            let ids = Vec::from_iter(clusters.iter().take(NAMED_CLUSTERS_MAX).map(ToString::to_string)).join(", ");
            Some(format!(
                "every data directory is empty, but the object store {location} holds an earlier cluster ({ids}). If the \
                 volumes are not mounted, mount them and restart the servers. If they are lost, run `restante restore`. \
                 {consent}"
            ))
        }
        // A new cluster creates its directory, and reports a missing bucket.
        Err(error) if error.kind == ObjectErrorKind::NoStore => None,
        // The detail is left out, because it may differ with each request, and each new problem is logged.
        Err(error) => {
            tracing::debug!(%error, "cannot list the object store");
            Some(format!(
                "every data directory is empty, and the object store {location} may hold an earlier cluster, but {}. {} \
                 {consent}",
                error.kind,
                error.kind.action()
            ))
        }
    }
}
