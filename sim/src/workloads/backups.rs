//! Backup workload: downloads backups under load, sometimes slowly, and abandons some half-way. The runner checks their
//! contents.

use std::time::Duration;

use rand::RngExt;
use restante_client::{BackupError, Client, Error};
use restante_proto::ErrorCode;

use super::client::{backoff_or_fail, sleep_in_faults};
use crate::history::{Backup, Observation};
use crate::scenario::{ClientContext, Stage};

pub(super) async fn run(mut ctx: ClientContext, client: Client) -> Result<(), String> {
    loop {
        let pause = Duration::from_millis(ctx.rng.random_range(200..5000));
        sleep_in_faults(&ctx.stages, pause).await;
        if ctx.stages.have_reached(Stage::Core) {
            return Ok(());
        }
        let request = ctx.journal.next_request();
        ctx.journal.write(&ctx.process, Observation::SavingBackup { request });
        match save(&mut ctx, &client).await {
            Ok(Some(bytes)) => {
                ctx.journal.write(&ctx.process, Observation::SavedBackup { request, backup: Backup::new(bytes) });
            }
            Ok(None) => {}
            // The server crashed, is paused, has a full disk or is busy with other backups. The next iteration starts a
            // new backup.
            Err(BackupError::Client(Error::Rejected(
                ErrorCode::BackupAborted { .. }
                | ErrorCode::TooManyBackups { .. }
                | ErrorCode::NoLeader
                | ErrorCode::DiskFull
                | ErrorCode::Stopping,
            ))) => {}
            Err(BackupError::Client(error)) => backoff_or_fail("taking a backup", error).await?,
            Err(error) => return Err(format!("taking a backup: {error}")),
        }
    }
}

/// Downloads one backup. Returns `None` if it was abandoned on purpose.
async fn save(ctx: &mut ClientContext, client: &Client) -> Result<Option<Vec<u8>>, BackupError> {
    let delay_ms = if ctx.rng.random_bool(0.3) { ctx.rng.random_range(1..500) } else { 0 };
    let abandons = ctx.rng.random_bool(0.3);
    let (mut backup, mut bytes) = (client.admin().backup().await?, Vec::new());
    while let Some(part) = backup.next().await? {
        if abandons {
            return Ok(None);
        }
        bytes.extend_from_slice(&part);
        sleep_in_faults(&ctx.stages, Duration::from_millis(delay_ms)).await;
    }
    Ok(Some(bytes))
}
