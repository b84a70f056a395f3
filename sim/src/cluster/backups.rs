//! Backup workload: downloads backups under load, sometimes slowly, and abandons some half-way. The runner checks their
//! contents.

use std::time::Duration;

use rand::RngExt;
use restante_client::{BackupError, Client, Error};
use restante_proto::ErrorCode;

use super::client::{again, sleep_in_faults};
use crate::history::{Backup, ScenarioName};
use crate::scenario::{ClientContext, Stage};

pub(super) async fn run(mut seat: ClientContext, client: Client) -> Result<(), String> {
    loop {
        let pause = Duration::from_millis(seat.random.random_range(200..5000));
        sleep_in_faults(&seat.stages, pause).await;
        // A backup starts with a read barrier, which writes a log entry, and the log must stay idle while the cluster
        // heals.
        if seat.stages.have_reached(Stage::Core) {
            return Ok(());
        }
        let question = seat.journal.next_question();
        seat.journal.write(&seat.process, ScenarioName::SavingBackup { question });
        match save(&mut seat, &client).await {
            Ok(Some(bytes)) => {
                seat.journal.write(&seat.process, ScenarioName::SavedBackup { question, backup: Backup::new(bytes) });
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
            Err(BackupError::Client(error)) => again("taking a backup", error).await?,
            Err(error) => return Err(format!("taking a backup: {error}")),
        }
    }
}

/// Downloads one backup. Returns `None` if it was abandoned on purpose.
async fn save(seat: &mut ClientContext, client: &Client) -> Result<Option<Vec<u8>>, BackupError> {
    let slow = if seat.random.random_bool(0.3) { seat.random.random_range(1..500) } else { 0 };
    let forgets = seat.random.random_bool(0.3);
    let (mut backup, mut bytes) = (client.backup().await?, Vec::new());
    while let Some(part) = backup.next().await? {
        if forgets {
            return Ok(None);
        }
        bytes.extend_from_slice(&part);
        sleep_in_faults(&seat.stages, Duration::from_millis(slow)).await;
    }
    Ok(Some(bytes))
}
