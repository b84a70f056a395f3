//! `restante object-store accept`.

use clap::Args;
use restante_object_format::Store;
use restante_proto::ClusterId;

use crate::commands::status::{View, Viewer};
use crate::common::connection::Connection;
use crate::common::failure::{Exit, Failure};
use crate::common::object_store::StoreArgs;
use crate::common::output::Output;

/// Let a cluster use a store that replaces its own
///
/// Once a cluster has had a store, it writes to no other, which might be an empty mount point. After this command, the servers
/// that have this store as their --object-store start a new backup in it. Tiered messages that it lacks stay unreadable. A
/// complete copy of the old store needs no acceptance. For a directory, run this as the servers' user.
#[derive(Debug, Args)]
pub struct Accept {
    /// The cluster's id [default: that of the running cluster]
    #[arg(long, value_name = "ID", value_parser = cluster_id)]
    cluster_id: Option<ClusterId>,
    #[command(flatten)]
    store: StoreArgs,
    #[command(flatten)]
    output: Output,
}

fn cluster_id(text: &str) -> Result<ClusterId, &'static str> {
    let id = u128::from_str_radix(text, 16).ok().map(ClusterId);
    id.filter(|id| id.to_string() == text).ok_or("expected the whole id, as in `restante status --json`")
}

impl Accept {
    pub async fn run(&self, connection: &Connection) -> Result<(), Failure> {
        let backend = self.store.open()?.ok_or_else(|| {
            Failure::new(Exit::Usage, "name the store with --object-store")
                .hint("`restante status` shows the servers'.")
        })?;
        let cluster = match self.cluster_id {
            Some(cluster) => Some(cluster),
            None => match Viewer::new(connection).fetch(false).await? {
                View::Cluster(view) => view.cluster,
                View::Namespace(_) => None,
            },
        };
        let cluster = cluster.ok_or_else(|| {
            Failure::new(Exit::Usage, "the servers did not tell the cluster's id").hint("Pass it as --cluster-id.")
        })?;
        let location = backend.describe();
        Store::new(backend, None, cluster).accept().await?;
        self.output.print(&serde_json::json!({ "cluster": cluster.to_string(), "object_store": location }), |_| {
            format!(
                "accepted {location} for the cluster {cluster}; servers that have this store use it within two minutes"
            )
        })
    }
}
