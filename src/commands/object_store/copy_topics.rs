//! `restante object-store copy-topics`.

use clap::Args;
use futures::{StreamExt as _, stream};
use restante_encryption::AgeKeys;
use restante_object_format::{ObjectErrorKind, Store, TopicName};

use super::clusters::Clusters;
use crate::commands::backup::progress_with;
use crate::common::failure::{Exit, Failure};
use crate::common::object_store::{KeyArgs, StoreArgs};
use crate::common::output::{Output, counted};

/// Number of objects that are copied at once.
const COPIES_MAX: usize = 4;

/// Copy the tiered messages of topics to another store, for a restored cluster that will use that one
///
/// Run it after `restante restore`. The source is only read. Objects that the other store has are skipped, so an interrupted
/// copy can be run again. Both stores use the same endpoint, credentials and key.
#[derive(Debug, Args)]
pub struct CopyTopics {
    /// The store of the restored cluster: s3://BUCKET/PREFIX, or a directory
    #[arg(long, value_name = "URL")]
    to: String,
    #[command(flatten)]
    store: StoreArgs,
    /// The cluster whose messages are copied, or the start of its id [default: all]
    #[arg(long, value_name = "ID", help_heading = "Object store")]
    cluster_id: Option<String>,
    #[command(flatten)]
    key: KeyArgs,
    #[command(flatten)]
    output: Output,
}

impl CopyTopics {
    pub async fn run(&self) -> Result<(), Failure> {
        let object_store_endpoint = self.store.object_store_endpoint.clone().filter(|_| self.to.starts_with("s3://"));
        let backend = StoreArgs { object_store: Some(self.to.clone()), object_store_endpoint }.open()?;
        let backend = backend.ok_or_else(|| Failure::new(Exit::Usage, "name the other store with --to"))?;
        let keys = self.key.read()?.map(AgeKeys::into_shared);
        let bar = progress_with("{human_pos} objects copied");
        let mut unreadable = Vec::new();
        for from in Clusters::named_by(&self.store, &self.key).await?.matching(self.cluster_id.as_deref())? {
            let to = Store::new(backend.clone(), keys.clone(), from.cluster());
            to.prepare().await?;
            let all = from.list::<TopicName>(None).await?;
            let present = to.list::<TopicName>(None).await?;
            let absent = stream::iter(all.into_keys().filter(|name| !present.contains_key(name)));
            let mut copies = absent.map(async |name| to.create(name, from.get(name).await?).await).buffered(COPIES_MAX);
            while let Some(copied) = copies.next().await {
                match copied {
                    Ok(_) => bar.inc(1),
                    // A running cluster has deleted it since the listing.
                    Err(error) if error.kind == ObjectErrorKind::Missing => {}
                    Err(error) if error.kind.concerns_object() => unreadable.push(error),
                    Err(error) => return Err(error.into()),
                }
            }
        }
        let copied = bar.position();
        let failed = counted(unreadable.len() as u64, "object");
        drop(bar);
        self.output.print(&serde_json::json!({ "copied": copied }), |_| {
            format!("copied {} to {}", counted(copied, "object"), self.to)
        })?;
        unreadable.pop().map_or(Ok(()), |error| Err(Failure::from(error).context(format!("cannot copy {failed}"))))
    }
}
