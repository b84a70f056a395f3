//! Makes backups while others send, at the pace of whoever writes them down. What each is good for is judged by the runner. Some are
//! forgotten half-way, by a program that goes on with other things.

use std::time::Duration;

use rand::RngExt;
use restante_client::{BackupError, Client, Error};
use restante_proto::Refusal;

use super::client::{again, sleep_in_faults};
use crate::history::{Backup, What};
use crate::scenario::{ClientSeat, Stage};

pub(super) async fn run(mut seat: ClientSeat, client: Client) -> Result<(), String> {
    loop {
        let pause = Duration::from_millis(seat.random.random_range(200..5000));
        sleep_in_faults(&seat.stages, pause).await;
        // It is made of a state that is up to date, which goes through the log, and nothing is to be written while the cluster heals.
        if seat.stages.have_reached(Stage::Core) {
            return Ok(());
        }
        let question = seat.journal.next_question();
        seat.journal.write(&seat.process, What::SavingBackup { question });
        match save(&mut seat, &client).await {
            Ok(Some(bytes)) => {
                seat.journal.write(&seat.process, What::SavedBackup { question, backup: Backup::new(bytes) });
            }
            Ok(None) => {}
            // Its server died, stands still, has no disk for it, or has others to make: another one is begun some time later.
            Err(BackupError::Client(Error::Refused(
                Refusal::BackupEnded { .. }
                | Refusal::TooManyBackups { .. }
                | Refusal::NoLeader
                | Refusal::DiskFull
                | Refusal::Stopping,
            ))) => {}
            Err(BackupError::Client(error)) => again("making a backup", error).await?,
            Err(error) => return Err(format!("making a backup: {error}")),
        }
    }
}

/// `None` if it is forgotten.
async fn save(seat: &mut ClientSeat, client: &Client) -> Result<Option<Vec<u8>>, BackupError> {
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
