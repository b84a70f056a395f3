//! The flags of `restante serve` for tiered topics and the continuous backup.

use std::time::Duration;

use clap::Args;
use restante_broker::ObjectStoreSettings;
use restante_encryption::AgeKeys;

use crate::common::failure::Failure;
use crate::common::object_store::{KeyArgs, StoreArgs};
use crate::common::values::{self, Size};

/// The store, its key, and how much stays on the disk.
#[derive(Debug, Args)]
#[command(next_help_heading = "Object store")]
pub struct ObjectStoreArgs {
    #[command(flatten)]
    pub store: StoreArgs,
    #[command(flatten)]
    key: KeyArgs,
    /// How much all retained topics together keep on the disk. Beyond that, the oldest messages of the largest move to the
    /// object store [default: 1/8 of the volume, at most 1GiB]
    #[arg(long, value_name = "SIZE", env = "RESTANTE_LOCAL_TOPIC_BYTES")]
    local_topic_bytes: Option<Size>,
    /// How far back the continuous backup can restore, or `off` for no continuous backup
    #[arg(long, value_name = "DURATION", env = "RESTANTE_BACKUP_RETENTION", default_value = "7d", value_parser = retention)]
    backup_retention: Retention,
    /// How much log to keep for the continuous backup while the object store is slow or away. Beyond that, the backup has a
    /// gap [default: 1/8 of the volume, at most 4GiB]
    #[arg(long, value_name = "SIZE", env = "RESTANTE_BACKUP_LOG_BYTES")]
    backup_log_bytes: Option<Size>,
}

#[derive(Debug, Clone, Copy)]
struct Retention(Option<Duration>);

fn retention(text: &str) -> Result<Retention, String> {
    (text != "off")
        .then(|| values::duration(text))
        .transpose()
        .map(Retention)
        .map_err(|error| format!("{error}; or use `off`"))
}

impl ObjectStoreArgs {
    /// Applies the flags that were given, and checks the location of the store.
    pub fn apply(&self, settings: &mut ObjectStoreSettings) -> Result<(), Failure> {
        self.store.open()?;
        settings.keys = self.key.read()?.map(AgeKeys::into_shared);
        settings.local_topic_bytes = self.local_topic_bytes.map_or(settings.local_topic_bytes, |size| size.0);
        settings.backup_retention = self.backup_retention.0;
        settings.backup_log_bytes = self.backup_log_bytes.map_or(settings.backup_log_bytes, |size| size.0);
        Ok(())
    }
}
