//! What a server finds on its disk when it starts as a member: its log, its checkpoint, and the state in it.

use std::sync::Arc;

use super::Settings;
use super::ending::StartError;
use super::restored;
use crate::raft::{self, CheckpointMeta, LogId};
use restante_proto::frame;
use restante_proto::peer::Founding;
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_state::PostOffice;
use restante_storage::{Checkpoint, Log, LogSettings, MetaKey, Seed};

/// A log and a checkpoint that fit together.
#[derive(Debug)]
pub struct Stored {
    /// The log.
    pub log: Log,
    /// Counts the server's lives with this log: batches of an earlier one are told from this one's.
    pub boot: u64,
    /// The state up to some entry, on disk.
    pub checkpoint: Checkpoint,
    /// The same in memory.
    pub post_office: PostOffice,
}

impl Stored {
    /// Opens what is there, and begins another life with it. `seed`: the state that the directory was made with;
    /// `founding`: how the cluster was founded, if this disk was there.
    ///
    /// # Errors
    /// [`StartError::Damaged`], after which the directory is to be set aside; the disk's.
    pub async fn open(
        disk: Arc<dyn Disk>,
        settings: &Settings,
        seed: Option<&Seed>,
        founding: Option<Founding>,
    ) -> Result<Self, StartError> {
        let here = disk.clone();
        if runtime::blocking(move || here.list("log")).await?.is_empty() {
            return Err(StartError::Damaged("this disk has an identity, and its log is gone".to_owned()));
        }
        let log = Log::open(disk.clone(), log_settings(settings)).await?;
        if let Some(seed) = seed {
            restored::begin_log(&log, seed).await?;
        }
        let boot = match log.get(MetaKey::Boot) {
            Some(bytes) => raft::link::take::<u64>(&bytes)? + 1,
            None => 1,
        };
        log.put(MetaKey::Boot, frame::encode(&boot)).await?;
        let cache_bytes = settings.checkpoint_cache_bytes;
        let loaded = runtime::blocking(move || {
            let checkpoint = Checkpoint::open_with_cache(disk, cache_bytes)?;
            restored::found(&checkpoint, founding.as_ref())?;
            let post_office = raft::load(&checkpoint)?;
            Ok::<_, StartError>((checkpoint, post_office))
        });
        let loaded = loaded.await.and_then(|(checkpoint, post_office)| {
            check_reach(&log, &checkpoint)?;
            Ok((checkpoint, post_office))
        });
        if loaded.is_err() {
            // It may be making a segment, and the directory may be about to belong to another log.
            log.end().await;
        }
        let (checkpoint, post_office) = loaded?;
        Ok(Self { log, boot, checkpoint, post_office })
    }
}

pub(super) fn log_settings(settings: &Settings) -> LogSettings {
    LogSettings {
        segment_bytes: settings.segment_bytes,
        cache_bytes: settings.log_cache_bytes,
        shard: 0,
        reserve_bytes: settings.disk_reserve_bytes,
    }
}

/// Whether checkpoint and log together reach back to the beginning: the log is cleaned only up to a checkpoint that is
/// durable, so one that ends before the log begins is not the one that was there.
fn check_reach(log: &Log, checkpoint: &Checkpoint) -> Result<(), StartError> {
    let Some(purged) = log.get(MetaKey::Purged) else { return Ok(()) };
    let purged: LogId = raft::link::take(&purged)?;
    let covered = match checkpoint.meta()? {
        Some(meta) => CheckpointMeta::decode(&meta)?.applied.map_or(0, |id| id.index),
        None => 0,
    };
    if covered < purged.index {
        let why = format!("the log was cleaned up to entry {}, and the checkpoint ends at {covered}", purged.index);
        return Err(StartError::Damaged(why));
    }
    Ok(())
}
