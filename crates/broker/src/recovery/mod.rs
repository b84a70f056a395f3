//! Recovers a member's WAL, checkpoint and state at startup.

mod restored;

use std::sync::Arc;

use restante_proto::wire::frame;
use restante_runtime as runtime;
use restante_runtime::Disk;
use restante_state::StateMachine;
use restante_storage::{Ballast, Checkpoint, Identity, MetaKey, RestoreInfo, Wal, WalSettings};

use crate::config::settings::Settings;
use crate::error::StartError;
use crate::raft;
use crate::raft::{CheckpointMeta, LogId};

use self::restored::{bootstrap_restored, initialize_log};

/// A WAL and checkpoint that are consistent with each other.
#[derive(Debug)]
pub struct RecoveredState {
    /// The write-ahead log.
    pub log: Wal,
    /// Counts starts with this WAL, to tell this run's batches from earlier ones.
    pub boot: u64,
    /// The checkpoint on disk.
    pub checkpoint: Checkpoint,
    /// The state loaded from the checkpoint.
    pub state_machine: StateMachine,
    /// What the WAL and the checkpoint fall back on when the disk is full.
    pub ballast: Ballast,
}

impl RecoveredState {
    /// Opens the WAL and checkpoint and increments the boot counter. `restore_info` is the backup that the directory
    /// was restored from.
    ///
    /// # Errors
    /// [`StartError::Damaged`] if the directory must be quarantined, or an I/O error.
    pub async fn open(
        disk: Arc<dyn Disk>,
        settings: &Settings,
        restore_info: Option<&RestoreInfo>,
        identity: &Identity,
    ) -> Result<Self, StartError> {
        let here = disk.clone();
        if runtime::blocking(move || here.list("log")).await?.is_empty() {
            return Err(StartError::Damaged("the data directory has an identity but no WAL".to_owned()));
        }
        let ballast = match settings.ballast_bytes {
            0 => Ballast::empty(disk),
            _ => runtime::blocking(move || Ballast::open(disk)).await,
        };
        let log = Wal::open(ballast.protected_disk(), log_settings(settings)).await?;
        if let Some(restore_info) = restore_info {
            initialize_log(&log, restore_info).await?;
        }
        let boot = match log.get(MetaKey::Boot) {
            Some(bytes) => raft::link::decode_payload::<u64>(&bytes)? + 1,
            None => 1,
        };
        log.put(MetaKey::Boot, frame::encode(&boot)).await?;
        let checkpoint_settings = settings.checkpoint;
        let work_limits = settings.work_limits;
        let identity = identity.clone();
        let revokes_credentials = restore_info.is_some_and(|info| info.revokes_credentials);
        let disk = ballast.extended_disk();
        let loaded = runtime::blocking(move || {
            let checkpoint = Checkpoint::open_with(disk, checkpoint_settings)?;
            bootstrap_restored(&checkpoint, &identity, revokes_credentials)?;
            let mut state_machine = raft::load(&checkpoint)?;
            state_machine.init_id_base(identity.cluster.id_base());
            state_machine.set_work_limits(work_limits);
            Ok::<_, StartError>((checkpoint, state_machine))
        });
        let loaded = loaded.await.and_then(|(checkpoint, state_machine)| {
            check_no_gap(&log, &checkpoint)?;
            Ok((checkpoint, state_machine))
        });
        if loaded.is_err() {
            // Stop the WAL, which may be preallocating a segment, before the directory is reused.
            log.release().await;
        }
        let (checkpoint, state_machine) = loaded?;
        Ok(Self { log, boot, checkpoint, state_machine, ballast })
    }
}

pub(crate) fn log_settings(settings: &Settings) -> WalSettings {
    WalSettings {
        segment_bytes: settings.segment_bytes,
        cache_bytes: settings.log_cache_bytes,
        shard: 0,
        reserve_bytes: settings.disk_reserve_bytes,
    }
}

/// Checks that the checkpoint covers everything purged from the WAL. Purging follows a durable checkpoint, so a gap
/// means that the checkpoint was lost or replaced.
fn check_no_gap(log: &Wal, checkpoint: &Checkpoint) -> Result<(), StartError> {
    let Some(purged) = log.get(MetaKey::Purged) else { return Ok(()) };
    let purged: LogId = raft::format::decode(&purged)?;
    let covered = match checkpoint.meta()? {
        Some(meta) => CheckpointMeta::decode(&meta)?.applied.map_or(0, |id| id.index),
        None => 0,
    };
    if covered < purged.index {
        let reason =
            format!("the WAL was truncated up to entry {}, but the checkpoint ends at entry {covered}", purged.index);
        return Err(StartError::Damaged(reason));
    }
    Ok(())
}
